//! The underlay's MTU. A routed host has its address on `lo`, a dummy interface, a bridge or a veth that no packet
//! leaves by, so the MTU is that of the routes.

use std::net::IpAddr;

use ipnet::IpNet;

use super::interfaces::{HOST_TAP_NAME, InterfaceSnapshot, best_route};
use crate::host::net::netlink::{KernelLink, KernelRoute};

/// Asks the kernel for the route from a VTEP to a peer. The tables alone do not tell: a policy rule may lead the
/// packets to a VPN's table, or reserve that table for other traffic.
pub(super) type RouteLookup<'a> = &'a dyn Fn(IpAddr, IpAddr) -> Option<KernelRoute>;

impl InterfaceSnapshot {
    /// The MTU from `vtep`, which `own` has, to the peers. `None` while a routed host has no routes.
    pub(super) fn mtu(
        &self,
        vtep: IpAddr,
        own: &KernelLink,
        peers: &[IpAddr],
        look_up: RouteLookup<'_>,
    ) -> Option<u32> {
        // The kernel has no unicast route to a peer on this same host, and a sandbox may not answer at all.
        let route_to = |peer: &IpAddr| look_up(vtep, *peer).or_else(|| best_route(&self.routes, *peer).copied());
        let to_peers: Vec<KernelRoute> = peers.iter().filter_map(route_to).collect();

        let is_own = |route: &&KernelRoute| route.index == Some(own.index);
        let by_own = match peers {
            [] => self.largest_mtu(self.all_routes.iter().filter(is_own).filter(|route| leads_to_others(route, vtep))),
            _ => self.largest_mtu(to_peers.iter().filter(is_own)),
        };
        if by_own.is_some() {
            return by_own;
        }

        let routed = self.largest_mtu(to_peers.iter()).or_else(|| self.uplink_mtu(vtep));
        match own.dead_end {
            true => routed,
            // A VPN's interface may not have its routes yet.
            false => Some(routed.map_or(own.mtu, |mtu| mtu.min(own.mtu))),
        }
    }

    /// The largest, because path MTU probes find the smaller ones to single peers.
    fn largest_mtu<'a>(&self, routes: impl Iterator<Item = &'a KernelRoute>) -> Option<u32> {
        routes.filter_map(|route| self.mtu_by(route)).max()
    }

    /// The MTU of the default route, or the smallest of the other routes.
    fn uplink_mtu(&self, vtep: IpAddr) -> Option<u32> {
        let routes = self.routes.iter().filter(|route| leads_to_others(route, vtep));
        let uplinks = routes.filter_map(|route| Some((route, self.mtu_by(route)?)));
        let (_, mtu) = uplinks.min_by_key(|(route, mtu)| match route.destination.prefix_len() {
            0 => (false, route.metric),
            _ => (true, *mtu),
        })?;
        Some(mtu)
    }

    /// The largest packet that leaves the host by a route, if any does. dhcpcd and router advertisements put the
    /// network's MTU on the routes, and leave the interface at 1500.
    fn mtu_by(&self, route: &KernelRoute) -> Option<u32> {
        let link = self.link(route.index?).filter(|link| !link.dead_end && link.name != HOST_TAP_NAME)?;
        Some(route.mtu.map_or(link.mtu, |mtu| mtu.min(link.mtu)))
    }
}

/// The kernel gives an IPv6 interface routes to fe80::/64 and to its own /128, which lead to no peer.
fn leads_to_others(route: &KernelRoute, vtep: IpAddr) -> bool {
    let to = route.destination;
    let link_local = matches!(to, IpNet::V6(net) if net.addr().is_unicast_link_local());
    to.addr().is_ipv6() == vtep.is_ipv6() && !link_local && to != IpNet::from(vtep)
}
