//! A host without IPv4, as cheap rented servers are. Egress keeps a packet's address family, so the containers of an
//! IPv4 network reach nothing from there, although the host does.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};

use vxmesh_controlplane::tables::listed;
use vxmesh_datapath::core::policy::ANY_PUBLIC_ADDRESS;

use super::state::DaemonShared;
use crate::host::error::Error;
use crate::host::net::netlink::Netlink;

/// Stands for any IPv6 server on the internet in a route lookup. It is in 2000::/3, and has not been allocated.
const ANY_PUBLIC_IPV6_ADDRESS: IpAddr = IpAddr::V6(Ipv6Addr::new(0x3000, 0, 0, 0, 0, 0, 0, 1));

/// The remedy on a host that has only an IPv6 route out.
pub(in crate::daemon) const ADD_IPV6_SUBNET: &str = "add an IPv6 subnet with `vxmesh network update NETWORK --subnet \
     CIDR` and reattach the containers, or give the host an IPv4 default route";

/// The address families in which this host has a route to the internet.
#[derive(Clone, Copy, Debug)]
pub(in crate::daemon) struct RoutesOut {
    pub(in crate::daemon) has_ipv4: bool,
    pub(in crate::daemon) has_ipv6: bool,
}

impl DaemonShared {
    /// Asks the kernel, so that the policy rules of a VPN count. Sends no packet. Blocks.
    pub(in crate::daemon) fn routes_out(&self) -> Result<RoutesOut, Error> {
        self.own.run(|| {
            let netlink = Netlink::open()?;
            Ok(RoutesOut {
                has_ipv4: netlink.ifindex_towards(ANY_PUBLIC_ADDRESS).is_some(),
                has_ipv6: netlink.ifindex_towards(ANY_PUBLIC_IPV6_ADDRESS).is_some(),
            })
        })
    }

    /// The note of `status` on the networks whose containers have only IPv4, if this host has only IPv6. A host without
    /// any route out gets none: it is offline or meant to be closed, and its containers lack nothing that it has.
    pub(in crate::daemon) fn missing_ipv4_note(&self) -> Option<String> {
        let networks = self.networks_with_only_ipv4_egress();
        if networks.is_empty() {
            return None;
        }

        let routes = self.routes_out().ok()?;
        (routes.has_ipv6 && !routes.has_ipv4).then(|| {
            format!(
                "this host has no IPv4 route out, so the IPv4-only containers on {} have no egress here: \
                 {ADD_IPV6_SUBNET}",
                listed(networks)
            )
        })
    }

    /// The names of the networks that have egress, and a container on this host without an IPv6 address.
    fn networks_with_only_ipv4_egress(&self) -> BTreeSet<String> {
        let tables = &self.lock().node.tables;
        let mut names = BTreeSet::new();
        for endpoint in tables.endpoints_here().filter(|endpoint| endpoint.addresses.iter().all(IpAddr::is_ipv4)) {
            if let Some(network) = tables.network_of(endpoint).filter(|network| !network.internal) {
                names.insert(network.name.clone());
            }
        }
        names
    }
}
