//! Finds the hosts, gateways and resolvers that a route to a network's subnet would shadow.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use vxmesh_controlplane::dns::forward;
use vxmesh_datapath::wire::protocol::Protocol;

use crate::daemon::shared::state::DaemonShared;
use crate::host::inspect::upstream::{self, UpstreamRole};
use crate::host::net::netlink::RouteExcerpt;
use crate::host::sandbox::sockets::listening_in;

/// Finds those overlay `subnets` to which the host must not get a route, because it would shadow a machine that the
/// host needs: a cluster member, another VTEP, or the host's gateway or DNS server. Returns each with a message for the
/// user. Blocks.
pub(super) fn find(shared: &DaemonShared, subnets: &[IpNet], routes: &RouteExcerpt) -> BTreeMap<IpNet, String> {
    // The addresses that the host must still reach, each with the words that precede it in the message.
    let mut machines: Vec<(IpAddr, String)> = Vec::new();
    let upstream = upstream::find(routes, &shared.dns.resolvers());
    for (ip, role) in upstream.into_iter().filter(|(ip, _)| is_inside(subnets, ip)) {
        match role {
            UpstreamRole::Gateway => machines.push((ip, "the gateway".to_owned())),
            // The host deliberately uses a DNS server inside the overlay, such as a Pi-hole container, and so needs the
            // route.
            UpstreamRole::Resolver if answers_dns(shared, ip) => {}
            UpstreamRole::Resolver => machines.push((ip, "the DNS server".to_owned())),
        }
    }

    let state = shared.lock();
    for node in state.nodes().filter(|node| is_inside(subnets, &node.vtep)) {
        machines.push((node.vtep, format!("host {} at", node.name)));
    }
    for vtep in state.node.tables.all_foreign().filter(|vtep| is_inside(subnets, vtep)) {
        machines.push((vtep, "the VTEP".to_owned()));
    }

    let mut reasons = BTreeMap::new();
    for subnet in subnets {
        if let Some((ip, what)) = machines.iter().find(|(ip, _)| subnet.contains(ip)) {
            let why = format!(
                "a route to that subnet would cut off {what} {ip}; recreate the network with a different --subnet"
            );
            reasons.insert(*subnet, why);
        }
    }
    reasons
}

fn is_inside(subnets: &[IpNet], ip: &IpAddr) -> bool {
    subnets.iter().any(|subnet| subnet.contains(ip))
}

/// Whether the host means a DNS server of the network itself: the gateway's, or a container here such as Pi-hole. That
/// a container has the address says nothing, because the first one of 10.0.0.0/24 gets that of a cloud's resolver.
fn answers_dns(shared: &DaemonShared, ip: IpAddr) -> bool {
    let attachment = {
        let state = shared.lock();
        let mut pools = state.node.tables.networks().flat_map(|network| &network.pools);
        if pools.any(|pool| pool.gateway == ip) {
            return true;
        }
        let holder = state.endpoints_here().find(|endpoint| endpoint.addresses.contains(&ip));
        holder.and_then(|endpoint| state.node.attachments.get(&endpoint.id)).cloned()
    };

    let sockets = attachment.and_then(|place| listening_in(&place, Protocol::Udp).ok());
    let server = forward::at(ip);
    sockets.iter().flatten().any(|at| *at == server || (at.port() == server.port() && at.ip().is_unspecified()))
}
