//! Finds the hosts, gateways and resolvers that a route to a network's subnet would shadow.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;

use crate::core::compact::CollectBTree;
use crate::core::dns::forward;
use crate::daemon::state::DaemonShared;
use crate::host::error::Error;
use crate::host::netlink::Netlink;
use crate::host::sockets::listening_in;
use crate::host::upstream::{self, UpstreamRole};
use crate::wire::protocol::Protocol;

/// The subnets that contain a member, a foreign VTEP, a gateway or a DNS server of this host, each with the reason
/// why it gets no route. Blocks.
pub(super) fn find(shared: &DaemonShared, subnets: &[IpNet]) -> Result<BTreeMap<IpNet, String>, Error> {
    let is_inside = |ip: &IpAddr| subnets.iter().any(|net| net.contains(ip));
    let mut upstream = shared.own.run(|| upstream::find(&Netlink::open()?, &shared.dns.resolvers()))?;
    upstream.retain(|ip, kind| is_inside(ip) && !(*kind == UpstreamRole::Resolver && answers_dns(shared, *ip)));
    let mut machines: Vec<(IpAddr, String)> = Vec::new();
    machines.extend(upstream.into_iter().map(|(ip, kind)| match kind {
        UpstreamRole::Gateway => (ip, "the gateway".to_owned()),
        UpstreamRole::Resolver => (ip, "the DNS server".to_owned()),
    }));
    let state = shared.lock();
    let members = state.nodes().filter(|node| is_inside(&node.vtep));
    machines.extend(members.map(|node| (node.vtep, format!("host {} at", node.name))));
    let foreign = state.host.tables.all_foreign().filter(is_inside);
    machines.extend(foreign.map(|ip| (ip, "the VTEP".to_owned())));
    let reason = |net: &IpNet| {
        let (ip, what) = machines.iter().find(|(ip, _)| net.contains(ip))?;
        let why = format!("a route there would hide {what} {ip}; create the network again with another --subnet");
        Some((*net, why))
    };
    Ok(subnets.iter().filter_map(reason).into_map())
}

/// Whether the host means a DNS server of the network itself: the gateway's, or a container here such as Pi-hole. That
/// a container has the address says nothing, because the first one of 10.0.0.0/24 gets that of a cloud's resolver.
fn answers_dns(shared: &DaemonShared, ip: IpAddr) -> bool {
    let attachment = {
        let state = shared.lock();
        let mut pools = state.host.tables.networks().flat_map(|network| &network.pools);
        if pools.any(|pool| pool.gateway == ip) {
            return true;
        }
        let holder = state.endpoints_here().find(|endpoint| endpoint.addresses.contains(&ip));
        holder.and_then(|endpoint| state.host.attachments.get(&endpoint.id)).cloned()
    };
    let sockets = attachment.and_then(|place| listening_in(&place, Protocol::Udp).ok());
    let server = forward::at(ip);
    sockets.iter().flatten().any(|at| *at == server || (at.port() == server.port() && at.ip().is_unspecified()))
}
