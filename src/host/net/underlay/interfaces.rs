//! A snapshot of the kernel's interfaces, addresses and routes.

use std::cmp::Reverse;
use std::net::IpAddr;

use ipnet::IpNet;

use crate::host::error::Error;
use crate::host::net::netlink::{KernelAddress, KernelLink, KernelRoute, Netlink, RouteWatch};

/// The TAP through which the host's own processes reach containers.
pub const HOST_TAP_NAME: &str = "vxmesh0";

#[derive(Debug)]
pub(super) struct InterfaceSnapshot {
    pub(super) links: Vec<KernelLink>,
    pub(super) addresses: Vec<KernelAddress>,
    /// Of the main table. These and `all_routes` are an excerpt, which is complete only for the peers.
    pub(super) routes: Vec<KernelRoute>,
    /// All tables. A VPN or a second network card often has one of its own.
    pub(super) all_routes: Vec<KernelRoute>,
}

impl InterfaceSnapshot {
    pub(super) fn read(
        netlink: &Netlink,
        watch: &mut RouteWatch,
        peers: &[IpAddr],
    ) -> Result<InterfaceSnapshot, Error> {
        let links = netlink.links()?;
        let addresses = netlink.addresses()?;

        // With the host's own addresses, so that the route to one of them does not stand for all of its interface.
        let own = addresses.iter().filter(|address| address.global).map(|address| address.net.addr());
        let destinations: Vec<IpNet> = own.chain(peers.iter().copied()).map(IpNet::from).collect();
        let routes = watch.around(netlink, &destinations)?;
        Ok(InterfaceSnapshot {
            links,
            addresses,
            routes: routes.of_main_table(),
            all_routes: routes.of_all_tables().collect(),
        })
    }

    pub(super) fn link(&self, index: u32) -> Option<&KernelLink> {
        self.links.iter().find(|link| link.index == index)
    }

    pub(super) fn has_carrier(&self, index: u32) -> bool {
        self.link(index).is_some_and(|link| link.carrier)
    }

    /// Unnumbered links share one address: one with a carrier is preferred.
    pub(super) fn address(&self, ip: IpAddr) -> Option<&KernelAddress> {
        let all = self.addresses.iter().filter(|a| a.net.addr() == ip);
        all.min_by_key(|a| !self.has_carrier(a.index))
    }

    /// The interface to a destination, by the longest prefix in the main table.
    pub(super) fn link_towards(&self, to: IpAddr) -> Option<&KernelLink> {
        self.link(best_route(&self.routes, to)?.index?)
    }
}

/// The route to a destination with the longest prefix, and then the lowest metric.
pub(super) fn best_route(routes: &[KernelRoute], to: IpAddr) -> Option<&KernelRoute> {
    let matching = routes.iter().filter(|route| route.destination.contains(&to));
    matching.min_by_key(|route| (Reverse(route.destination.prefix_len()), route.metric))
}
