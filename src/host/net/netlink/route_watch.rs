//! The few routes of the host that matter to the daemon, which are read again only when one of them has changed.
//!
//! A BGP router has a million routes, and the kernel cannot be asked which of them overlap a subnet. One pass over all
//! of them takes a second or two, so neither a timer nor the router's steady churn may cause one.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read};
use std::net::IpAddr;

use ipnet::IpNet;
use nix::sys::socket::{setsockopt, sockopt};
use rtnetlink::packet_core::NetlinkPayload;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::route::RouteMessage;
use socket2::Socket;

use super::routes::{gateways_in, is_in_main_table, route};
use super::socket::{self, KernelEvents, MAX_EVENTS_PER_READ, NETLINK_READ_LEN};
use super::{KernelRoute, Netlink};
use crate::host::error::Error;

/// Room for some ten thousand events between two looks. An overflow costs a pass over all routes.
const ROUTE_EVENT_BUFFER: usize = 4 << 20;

/// Of all tables: the default routes, those that overlap given subnets, and one more for each next hop. The latter show
/// all gateways, and all interfaces that lead somewhere.
#[derive(Debug, Default)]
pub(crate) struct RouteExcerpt {
    /// Sorted and disjoint.
    subnets: Vec<IpNet>,
    /// The interfaces of vxmesh. All their routes are kept, so that those to former subnets can be removed.
    own_ifindexes: Vec<u32>,
    pub(super) messages: Vec<RouteMessage>,
    /// The destination of the route that stands for each next hop.
    next_hops: BTreeMap<NextHop, IpNet>,
}

/// What the many routes of a router have in common.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct NextHop {
    is_ipv6: bool,
    is_in_main_table: bool,
    ifindex: Option<u32>,
    gateways: Vec<IpAddr>,
}

impl NextHop {
    fn of(route: &KernelRoute, message: &RouteMessage) -> NextHop {
        NextHop {
            is_ipv6: route.destination.addr().is_ipv6(),
            is_in_main_table: is_in_main_table(message),
            ifindex: route.index,
            gateways: gateways_in(&message.attributes),
        }
    }
}

impl RouteExcerpt {
    /// Makes one pass over all routes.
    pub(crate) fn read(netlink: &Netlink, subnets: &[IpNet]) -> Result<RouteExcerpt, Error> {
        let own_ifindexes = netlink.links()?.iter().filter(|link| link.is_ours()).map(|link| link.index).collect();
        let subnets = IpNet::aggregate(&subnets.to_vec());
        let mut excerpt = RouteExcerpt { subnets, own_ifindexes, ..RouteExcerpt::default() };
        netlink.visit_routes(&mut |route, message| excerpt.offer(&route, message))?;
        Ok(excerpt)
    }

    pub(crate) fn of_main_table(&self) -> Vec<KernelRoute> {
        self.messages.iter().filter(|message| is_in_main_table(message)).filter_map(route).collect()
    }

    pub(crate) fn of_all_tables(&self) -> impl Iterator<Item = KernelRoute> {
        self.messages.iter().filter_map(route)
    }

    /// The gateways of all routes that do not lead to an interface of vxmesh.
    pub(crate) fn gateways(&self) -> Vec<IpAddr> {
        let others = self.messages.iter().filter(|message| route(message).is_some_and(|route| !self.is_own(&route)));
        others.flat_map(|message| gateways_in(&message.attributes)).collect()
    }

    fn offer(&mut self, route: &KernelRoute, message: RouteMessage) {
        if self.is_asked_for(route) {
            self.messages.push(message);
        } else if let Some(next_hop) = self.new_next_hop(route, &message) {
            self.next_hops.insert(next_hop, route.destination);
            self.messages.push(message);
        }
    }

    fn is_asked_for(&self, route: &KernelRoute) -> bool {
        let to = route.destination;
        let next = self.subnets.partition_point(|subnet| subnet.broadcast() < to.network());
        let overlaps = self.subnets.get(next).is_some_and(|subnet| subnet.network() <= to.broadcast());
        overlaps || route.is_catch_all() || self.is_own(route)
    }

    fn is_own(&self, route: &KernelRoute) -> bool {
        route.index.is_some_and(|index| self.own_ifindexes.contains(&index))
    }

    /// The route's next hop, unless another route stands for it. The fe80::/64 of each new veth leads nowhere.
    fn new_next_hop(&self, route: &KernelRoute, message: &RouteMessage) -> Option<NextHop> {
        let is_link_local = matches!(route.destination, IpNet::V6(net) if net.addr().is_unicast_link_local());
        Some(NextHop::of(route, message)).filter(|next_hop| !is_link_local && !self.next_hops.contains_key(next_hop))
    }

    /// Whether a new pass could give another excerpt after this event.
    fn is_outdated_by(&self, event: &RouteNetlinkMessage) -> bool {
        use RouteNetlinkMessage::{DelAddress, DelLink, DelRoute, NewLink, NewRoute};
        let has_route_by = |ifindex: u32| self.of_all_tables().any(|route| route.index == Some(ifindex));
        match event {
            NewRoute(message) | DelRoute(message) => route(message).is_some_and(|changed| {
                self.is_asked_for(&changed)
                    || self.new_next_hop(&changed, message).is_some()
                    || self.next_hops.values().any(|kept| *kept == changed.destination)
            }),
            // IPv4 routes go with their interface or its address, and get no event of their own.
            NewLink(link) | DelLink(link) => has_route_by(link.header.index),
            DelAddress(address) => has_route_by(address.header.index),
            _ => false,
        }
    }
}

/// A [`RouteExcerpt`] that follows the kernel's events.
#[derive(Debug, Default)]
pub(crate) struct RouteWatch {
    excerpt: RouteExcerpt,
    /// The events since the excerpt was read. `None` once it is outdated, or if the kernel refuses the subscription.
    events: Option<Socket>,
}

impl RouteWatch {
    /// The present routes around `subnets`. Call this in the namespace of `netlink`.
    pub(crate) fn around(&mut self, netlink: &Netlink, subnets: &[IpNet]) -> Result<&RouteExcerpt, Error> {
        if self.is_outdated() || self.excerpt.subnets != IpNet::aggregate(&subnets.to_vec()) {
            // Subscribe first, or a change during the pass could be missed.
            let events = socket::subscribe(KernelEvents::ALL).ok().inspect(enlarge_buffer);
            self.excerpt = RouteExcerpt::read(netlink, subnets)?;
            self.events = events;
        }
        Ok(&self.excerpt)
    }

    /// Whether the last excerpt may be out of date. Does not block.
    pub(crate) fn is_outdated(&mut self) -> bool {
        self.events.take_if(|events| has_event_about(events, &self.excerpt));
        self.events.is_none()
    }
}

fn enlarge_buffer(events: &Socket) {
    // Without CAP_NET_ADMIN, `rmem_max` is the limit.
    if setsockopt(events, sockopt::RcvBufForce, &ROUTE_EVENT_BUFFER).is_err() {
        _ = events.set_recv_buffer_size(ROUTE_EVENT_BUFFER);
    }
}

/// Reads the waiting events until one outdates the excerpt. Lost or unread ones may have done so.
fn has_event_about(mut events: &Socket, excerpt: &RouteExcerpt) -> bool {
    let mut buffer = [0; NETLINK_READ_LEN];
    for _ in 0..MAX_EVENTS_PER_READ {
        let length = match events.read(&mut buffer) {
            Ok(length) => length,
            Err(e) => return e.kind() != ErrorKind::WouldBlock,
        };
        for message in socket::messages(&buffer[..length]) {
            if matches!(message.payload, NetlinkPayload::InnerMessage(event) if excerpt.is_outdated_by(&event)) {
                return true;
            }
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use rtnetlink::RouteMessageBuilder;

    use super::*;

    fn route_via(to: &str, gateway: &str) -> RouteMessage {
        let to: IpNet = to.parse().unwrap();
        let route = RouteMessageBuilder::<IpAddr>::new_static().destination_prefix(to.addr(), to.prefix_len());
        route.gateway(gateway.parse().unwrap()).output_interface(2).build()
    }

    /// Of a router with 2,000 routes by two gateways.
    fn excerpt_of_router() -> RouteExcerpt {
        let subnets = ["fd01::/64", "20.3.7.128/25", "10.1.0.0/24"].map(|net| net.parse().unwrap()).to_vec();
        let mut excerpt = RouteExcerpt { subnets: IpNet::aggregate(&subnets), ..RouteExcerpt::default() };
        for n in 0..2000 {
            let message = route_via(&format!("20.{}.{}.0/24", n / 256, n % 256), ["192.0.2.1", "192.0.2.2"][n % 2]);
            excerpt.offer(&route(&message).unwrap(), message);
        }
        excerpt
    }

    #[test]
    fn of_many_routes_only_the_overlapping_ones_and_one_for_each_gateway_are_kept() {
        let kept = Vec::from_iter(excerpt_of_router().of_all_tables().map(|route| route.destination.to_string()));
        assert_eq!(kept, ["20.0.0.0/24", "20.0.1.0/24", "20.3.7.0/24"]);
    }

    #[test]
    fn a_routers_churn_causes_no_new_pass() {
        let excerpt = excerpt_of_router();
        for (to, gateway, matters) in [
            ("20.5.5.0/24", "192.0.2.1", false),
            ("10.1.1.0/24", "192.0.2.2", false),
            ("fe80::/64", "fe80::1", false),
            ("20.5.5.0/24", "192.0.2.3", true),
            ("20.0.1.0/24", "192.0.2.1", true),
            ("10.1.0.255/32", "192.0.2.1", true),
            ("10.0.0.0/8", "192.0.2.1", true),
            ("128.0.0.0/1", "192.0.2.1", true),
        ] {
            for event in [RouteNetlinkMessage::NewRoute, RouteNetlinkMessage::DelRoute] {
                assert_eq!(excerpt.is_outdated_by(&event(route_via(to, gateway))), matters, "{to} via {gateway}");
            }
        }
    }
}
