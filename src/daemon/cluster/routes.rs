//! Keeps automatically chosen subnets from overlapping the routes of any host of the cluster.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipnet::{IpNet, Ipv4Net};
use vxmesh_controlplane::cluster::rpc::{RpcRequest, RpcResponse};
use vxmesh_controlplane::cluster::state::ClusterState;
use vxmesh_controlplane::tables::listed;

use super::Control;
use crate::daemon::shared::fan_out::fan_out;
use crate::host::error::Error;
use crate::host::inspect::upstream;
use crate::host::net::netlink::{Netlink, RouteExcerpt};
use crate::host::net::underlay;
use crate::host::sandbox::netns::Namespace;
use crate::host::thread_pools::blocking;

const ROUTE_QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// How long all hosts together have to tell their routes.
const ALL_ROUTES_TIMEOUT: Duration = Duration::from_secs(3);
/// The limit of routes in one response.
const MAX_REPORTED_ROUTES: usize = 1000;
/// A cloud VPC is usually a /16, of which a host sees only its own subnet. The rest holds its administrators, and the
/// hosts that will join.
const VPC_PREFIX_LEN: u8 = 16;
/// The fallback if avoiding whole /16s leaves no subnet in the default pool.
const LAN_PREFIX_LEN: u8 = 24;

/// What the cluster's hosts use on the underlay.
struct UnderlayUse {
    /// The destinations of this host's routes.
    own_routes: Vec<IpNet>,
    /// The routes of all hosts, and as routes to one address their addresses, gateways and DNS servers.
    everywhere: Vec<IpNet>,
    /// The pools from which subnets are chosen.
    pools: Vec<Ipv4Net>,
    /// The names of the hosts that have not answered.
    silent: Vec<String>,
}

impl UnderlayUse {
    /// The subnets to keep clear of, with those of these `prefix_lens` around each single address.
    fn subnets_to_avoid(&self, prefix_lens: &[u8]) -> Vec<IpNet> {
        let mut subnets = self.everywhere.clone();
        for prefix_len in prefix_lens {
            subnets.extend(self.everywhere.iter().filter_map(|net| enclosing_subnet(*net, *prefix_len)));
        }

        // A company's route to 10.0.0.0/8 would leave no subnet.
        subnets.retain(|net| !self.pools.iter().any(|pool| net.contains(&IpNet::from(*pool))));
        subnets.extend(&self.own_routes);
        subnets
    }
}

/// A member that is asked for its routes.
struct RoutePeer {
    name: String,
    public_key: [u8; 32],
    address: SocketAddr,
}

/// The other members that are up.
fn route_peers(machine: &ClusterState) -> Vec<RoutePeer> {
    let mut peers = Vec::new();
    for id in &machine.up() {
        if let Some((public_key, address)) = machine.contact(id) {
            peers.push(RoutePeer { name: machine.name_of(id), public_key, address });
        }
    }
    peers
}

impl Control {
    /// The destinations of this host's own routes, without default routes. No network may overlap them.
    pub(in crate::daemon) fn host_routes(&self) -> Result<Vec<IpNet>, Error> {
        // The daemon of `vxmesh run` has no peers and adds no route. Its user cannot choose another subnet, and a VPN's
        // fc00::/7 or a modem's 192.0.0.2/27 overlaps its own.
        if self.options.is_for_run {
            return Ok(Vec::new());
        }
        self.own.run(|| underlay::host_routes(&Netlink::open()?))
    }

    /// Calls `choose` with the subnets that a network must not get unless somebody asks for them: the destinations of
    /// the routes of this host and of all others that answer, and the surroundings of their addresses, gateways and DNS
    /// servers. Returns also a warning that names the hosts that have not answered. Blocks.
    pub(in crate::daemon) fn choose_subnet<T>(
        &self,
        choose: impl Fn(&[IpNet]) -> Result<T, Error>,
    ) -> Result<(T, Option<String>), Error> {
        let used = self.gather_underlay_use()?;
        let chosen = choose(&used.subnets_to_avoid(&[VPC_PREFIX_LEN, LAN_PREFIX_LEN]))
            .or_else(|_| choose(&used.subnets_to_avoid(&[LAN_PREFIX_LEN])))?;
        if used.silent.is_empty() {
            return Ok((chosen, None));
        }

        let warning = format!(
            "the new subnet was chosen without checking the routes of {}, which did not answer: if the subnet overlaps \
             a route there, recreate the network with --subnet",
            listed(&used.silent)
        );
        tracing::warn!("{warning}");
        Ok((chosen, Some(warning)))
    }

    /// Finds the addresses that the cluster's hosts use on their own networks, so that a new overlay subnet can avoid
    /// them. Reads this host's routes, and asks the members that are up for theirs. Blocks.
    fn gather_underlay_use(&self) -> Result<UnderlayUse, Error> {
        // `everywhere` collects what is in use on any host, starting with the VTEPs of members and non-members.
        let (peers, pools, mut everywhere) = {
            let state = self.lock();
            let peers = route_peers(&state.node.machine);
            let pools = state.node.machine.pools().map(|default| default.pools.clone()).unwrap_or_default();
            let vteps = state.nodes().map(|node| node.vtep).chain(state.node.tables.all_foreign());
            (peers, pools, vteps.map(IpNet::from).collect::<Vec<_>>())
        };

        let own_routes = self.host_routes()?;
        // Add this host's addresses, gateways, DNS servers and routes. `self.own` is the daemon's network namespace.
        everywhere.extend(self.own.run(|| in_use(&self.dns.resolvers()))?);

        let calls = peers.iter().map(|peer| self.ask_for_routes(&peer.public_key, peer.address)).collect();
        let answers = self.runtime.block_on(fan_out(calls, ALL_ROUTES_TIMEOUT + self.max_request_slack()));
        let mut silent = Vec::new();
        for (peer, answer) in peers.iter().zip(answers) {
            match answer.flatten() {
                Some(routes) => everywhere.extend(routes),
                None => silent.push(peer.name.clone()),
            }
        }

        // Most hosts have the same routes. Drop the duplicates, because each entry is later compared with the pools
        // from which subnets are chosen, while the state is locked.
        everywhere.sort_unstable();
        everywhere.dedup();
        Ok(UnderlayUse { own_routes, everywhere, pools, silent })
    }

    async fn ask_for_routes(&self, exchange: &[u8; 32], at: SocketAddr) -> Option<Vec<IpNet>> {
        match self.ask_within(exchange, at, &RpcRequest::Routes, ROUTE_QUERY_TIMEOUT).await {
            Some(RpcResponse::Routes(routes)) => Some(routes.into_iter().take(MAX_REPORTED_ROUTES).collect()),
            _ => None,
        }
    }
}

/// Answers another host. `dns` are the servers of `--dns`.
pub(super) async fn tell(dns: Vec<IpAddr>) -> RpcResponse {
    match blocking(move || Namespace::own()?.run(|| in_use(&dns))).await {
        Ok(mut routes) => {
            routes.truncate(MAX_REPORTED_ROUTES);
            RpcResponse::Routes(routes)
        }
        Err(e) => RpcResponse::Refused(e.to_string()),
    }
}

/// This host's gateways, DNS servers and addresses, each as a route to one address, and then its routes.
fn in_use(dns: &[IpAddr]) -> Result<Vec<IpNet>, Error> {
    let netlink = Netlink::open()?;
    let mut links = netlink.links()?;
    links.retain(|link| !link.is_ours());
    let mut addresses = netlink.addresses()?;
    addresses.retain(|address| address.global && links.iter().any(|link| link.index == address.index));
    let own = addresses.iter().map(|address| address.net.addr());
    let single = upstream::find(&RouteExcerpt::read(&netlink, &[])?, dns).into_keys().chain(own).map(IpNet::from);
    Ok(single.chain(underlay::all_host_routes(&netlink)?).collect())
}

/// The subnet of this length around a single IPv4 address. Only IPv4 subnets are chosen automatically.
fn enclosing_subnet(net: IpNet, prefix_len: u8) -> Option<IpNet> {
    let is_single = net.addr().is_ipv4() && net.prefix_len() == net.max_prefix_len();
    if is_single { Some(IpNet::new_assert(net.addr(), prefix_len).trunc()) } else { None }
}
