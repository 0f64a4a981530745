//! The servers that this host depends on: its gateways and DNS servers. A cloud has them in subnets to which the host
//! has only a default route, so the routing table does not show that these subnets are in use.

use std::collections::BTreeMap;
use std::net::IpAddr;

use vxmesh_controlplane::compact::CollectBTree;

use crate::host::dns;
use crate::host::net::netlink::RouteExcerpt;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UpstreamRole {
    Gateway,
    Resolver,
}

/// The gateways, the host's DNS servers, and those of `--dns`.
pub(crate) fn find(routes: &RouteExcerpt, dns: &[IpAddr]) -> BTreeMap<IpAddr, UpstreamRole> {
    let resolvers = dns::host_resolvers().into_iter().chain(dns.iter().copied());
    let resolvers = resolvers.map(|ip| (ip, UpstreamRole::Resolver));
    let gateways = routes.gateways().into_iter().map(|ip| (ip, UpstreamRole::Gateway));
    resolvers.chain(gateways).into_map()
}
