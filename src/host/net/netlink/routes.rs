//! Reads, adds and removes routes.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::ops::ControlFlow;

use ipnet::IpNet;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteMetric, RouteNextHopAttribute,
    RouteScope, RouteType,
};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use vxmesh_datapath::core::edge;
use vxmesh_datapath::wire::frame::protocol;

use super::{KernelLink, Netlink, errno, reason, refused, socket};
use crate::host::error::{Error, failed};

/// A unicast route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KernelRoute {
    /// The destination; of length 0 for a default route.
    pub destination: IpNet,
    /// The interface that the route leads to.
    pub index: Option<u32>,
    /// The address that packets are sent from, if the route says.
    pub source: Option<IpAddr>,
    /// The metric. The route with the lowest one is used.
    pub metric: u32,
    /// The route's own MTU, if it has one.
    pub mtu: Option<u32>,
}

/// That of 10.0.0.0/8 (RFC 1918), and of fd00::/8, the half of fc00::/7 that RFC 4193 lets sites use.
const WIDEST_PRIVATE_PREFIX_LEN: u8 = 8;

impl KernelRoute {
    /// Whether this is a default route, or stands in for one. A route that is wider than any private range names no
    /// LAN: OpenVPN takes all traffic by 0.0.0.0/1, 128.0.0.0/1, fc00::/7 and others, and leaves the real default route
    /// in place.
    pub(crate) fn is_catch_all(&self) -> bool {
        self.destination.prefix_len() < WIDEST_PRIVATE_PREFIX_LEN
    }
}

/// Above the metrics of an engine's own default routes: 0 with CNI, 100 with netavark, 1024 for IPv6.
const FALLBACK_ROUTE_METRIC: u32 = 2000;
/// DSCP 7, of the pool for experiments (RFC 2474, section 6). A route for it leaves ordinary packets alone.
const MARKER_ROUTE_TOS: u8 = 0x1c;

/// How a container's default route through vxmesh stands to those of its other interfaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DefaultRoutePriority {
    /// There is ours only if there is no other.
    Sole,
    /// Ours is used while there is no other. Podman may add a bridge at any time, and DNATs published ports to the
    /// container's address there. The replies must leave by that bridge, and only its default route leads them there.
    Fallback,
}

impl DefaultRoutePriority {
    /// `container` is the id that an engine's plug-in has given.
    pub(crate) fn of(container: Option<&str>) -> DefaultRoutePriority {
        if container.is_some() { DefaultRoutePriority::Fallback } else { DefaultRoutePriority::Sole }
    }
}

impl Netlink {
    /// The unicast routes of the main table, both families.
    pub fn routes(&self) -> Result<Vec<KernelRoute>, Error> {
        let mut routes = Vec::new();
        self.visit_routes(&mut |route, message| routes.extend(is_in_main_table(&message).then_some(route)))?;
        Ok(routes)
    }

    /// The unicast routes of all tables, the main table first. VPNs such as Tailscale have a table of their own.
    pub(crate) fn all_routes(&self) -> Result<Vec<KernelRoute>, Error> {
        let mut main = Vec::new();
        let mut others = Vec::new();
        self.visit_routes(&mut |route, message| match is_in_main_table(&message) {
            true => main.push(route),
            false => others.push(route),
        })?;

        main.append(&mut others);
        Ok(main)
    }

    /// The interface that the kernel chooses for a unicast or multicast destination, as `ip route get` shows it.
    pub(crate) fn ifindex_towards(&self, to: IpAddr) -> Option<u32> {
        let answer = self.look_up_route(route_query(to))?;
        if !matches!(answer.header.kind, RouteType::Unicast | RouteType::Multicast) {
            return None;
        }
        answer.attributes.iter().find_map(|attribute| match attribute {
            RouteAttribute::Oif(index) => Some(*index),
            _ => None,
        })
    }

    /// The route that this user's UDP datagrams take, after all policy rules, as `ip route get fibmatch` shows it. Its
    /// MTU is the configured one, never a learned path MTU. `from` is the socket's address, if it is bound to one.
    pub(crate) fn udp_route(&self, from: Option<IpAddr>, to: SocketAddr) -> Option<KernelRoute> {
        let mut query = route_query(to.ip());
        query.header.flags = RouteFlags::FibMatch;
        query.attributes.extend([RouteAttribute::IpProtocol(protocol::UDP.into()), RouteAttribute::Dport(to.port())]);
        if let Some(from) = from.filter(|from| from.is_ipv6() == to.is_ipv6()) {
            query.header.source_prefix_length = IpNet::from(from).prefix_len();
            query.attributes.push(RouteAttribute::Source(from.into()));
        }

        // Before Linux 4.13, the kernel ignores RTM_F_FIB_MATCH, and answers with a clone that has the path MTU.
        let answer = self.look_up_route(query).filter(|answer| !answer.header.flags.contains(RouteFlags::Cloned))?;
        route(&answer)
    }

    fn look_up_route(&self, query: RouteMessage) -> Option<RouteMessage> {
        match self.ask(RouteNetlinkMessage::GetRoute(query), 0) {
            Ok(Some(RouteNetlinkMessage::NewRoute(message))) => Some(message),
            _ => None,
        }
    }

    /// Calls `visit` for the unicast routes of all tables and both families, and keeps none: there may be a million.
    pub(super) fn visit_routes(&self, visit: &mut dyn FnMut(KernelRoute, RouteMessage)) -> Result<(), Error> {
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let mut query = RouteMessage::default();
            query.header.address_family = family;

            let dumped = socket::dump(&self.dumps, RouteNetlinkMessage::GetRoute(query), &mut |message| {
                // A kernel without IPv6 answers with the routes of all other families. Clones are cached path MTUs.
                if let RouteNetlinkMessage::NewRoute(message) = message
                    && message.header.address_family == family
                    && !message.header.flags.contains(RouteFlags::Cloned)
                    && let Some(route) = route(&message)
                {
                    visit(route, message);
                }
                ControlFlow::Continue(())
            });
            dumped.map_err(failed("cannot list routes"))?;
        }
        Ok(())
    }

    /// Adds a default route, unless the interface has one. A sandbox on several networks keeps the one of the first
    /// network.
    pub(crate) fn add_default_route(
        &self,
        link: &KernelLink,
        gateway: IpAddr,
        priority: DefaultRoutePriority,
    ) -> Result<(), Error> {
        let everything = IpNet::new_assert(gateway, 0).trunc();
        let mut present = self.routes()?;
        present.retain(|route| route.destination == everything);
        if present.iter().any(|route| route.index == Some(link.index)) {
            return Ok(());
        }

        let mut route = default_route(link, gateway, RouteHeader::RT_TABLE_MAIN.into());
        match priority {
            DefaultRoutePriority::Sole if !present.is_empty() => return Ok(()),
            DefaultRoutePriority::Sole => {}
            DefaultRoutePriority::Fallback => route.attributes.push(RouteAttribute::Priority(FALLBACK_ROUTE_METRIC)),
        }
        match self.wait(self.handle.route().add(route).execute()) {
            Err(e) if errno(&e) != Some(libc::EEXIST) => {
                Err(refused(format!("cannot set the default route of {} to {gateway}", link.name))(e))
            }
            _ => Ok(()),
        }
    }

    /// Adds a route through a gateway, unless there is one to this subnet with this metric. 0 is the kernel's default.
    pub(crate) fn add_route_via(
        &self,
        link: &KernelLink,
        to: IpNet,
        gateway: IpAddr,
        metric: u32,
    ) -> Result<(), Error> {
        match self.wait(self.handle.route().add(via(link, to, gateway).priority(metric).build()).execute()) {
            Err(e) if errno(&e) != Some(libc::EEXIST) => {
                Err(refused(format!("cannot add a route to {to} via {gateway} on {}", link.name))(e))
            }
            _ => Ok(()),
        }
    }

    /// Adds a route to a subnet through an interface of the switch. IPv4 packets have at most `mtu`
    /// bytes there.
    pub(crate) fn add_route(&self, link: &KernelLink, to: IpNet, mtu: u16) -> Result<(), Error> {
        let mut route = to_switch(link, to);
        route.attributes.extend(metrics(to, mtu, None));
        self.put_route(route).map_err(failed(format!("cannot add a route to {to} through {}", link.name)))
    }

    /// As [`Netlink::add_route`], and TCP connections over the route use cubic if the kernel has
    /// it. BBR, the default of many hosts, would be paced by timers.
    pub(crate) fn add_unpaced_route(&self, link: &KernelLink, to: IpNet, mtu: u16) -> Result<(), Error> {
        let mut route = to_switch(link, to);
        let cubic = RouteMetric::CcAlgo("cubic".to_owned());
        route.attributes.extend(metrics(to, mtu, Some(cubic)));
        self.put_route(route).or_else(|_| self.add_route(link, to, mtu))
    }

    /// Makes an interface's new IPv6 address take packets at once. Even without duplicate address detection, the kernel
    /// adds the address's local route in `addrconf_dad_work`, which can take a second while namespaces come and go.
    pub(crate) fn add_local_route(&self, link: &KernelLink, address: Ipv6Addr) {
        let route = route_to(IpAddr::from(address).into())
            .output_interface(link.index)
            .table_id(libc::RT_TABLE_LOCAL.into())
            .kind(RouteType::Local)
            .build();
        // If this fails, the kernel has been faster, or will follow.
        let _ = self.put_route(route);
    }

    /// Adds a route that carries no traffic, but makes an IPv4 subnet look on-link to programs that search for a free
    /// one.
    pub(crate) fn add_marker_route(&self, to: IpNet, metric: u32) -> Result<(), Error> {
        self.put_route(marker_route(to, metric)).map_err(failed(format!("cannot add a route to {to}")))
    }

    pub(crate) fn remove_marker_route(&self, to: IpNet, metric: u32) -> Result<(), Error> {
        let request = self.handle.route().del(marker_route(to, metric)).execute();
        self.wait(request).map_err(refused(format!("cannot remove the route to {to}")))
    }

    pub(crate) fn put_route(&self, route: RouteMessage) -> io::Result<()> {
        self.wait(self.handle.route().add(route).execute()).map_err(reason)
    }
}

fn marker_route(to: IpNet, metric: u32) -> RouteMessage {
    let mut route = route_to(to).kind(RouteType::Throw).scope(RouteScope::Link).priority(metric).build();
    route.header.tos = MARKER_ROUTE_TOS;
    route
}

fn route_query(to: IpAddr) -> RouteMessage {
    RouteMessageBuilder::<IpAddr>::new().destination_prefix(to, IpNet::from(to).prefix_len()).build()
}

/// The start of a static unicast route in the main table.
pub(super) fn route_to(to: IpNet) -> RouteMessageBuilder<IpAddr> {
    RouteMessageBuilder::<IpAddr>::new_static().destination_prefix(to.network(), to.prefix_len())
}

/// A route through a gateway of the destination's family.
pub(super) fn via(link: &KernelLink, to: IpNet, gateway: IpAddr) -> RouteMessageBuilder<IpAddr> {
    route_to(to).output_interface(link.index).gateway(gateway)
}

pub(super) fn default_route(link: &KernelLink, gateway: IpAddr, table: u32) -> RouteMessage {
    via(link, IpNet::new_assert(gateway, 0), gateway).table_id(table).build()
}

/// An onlink route through a fictitious gateway. Without a gateway, each destination would take an entry in the
/// kernel's small neighbour table.
pub(super) fn to_switch(link: &KernelLink, to: IpNet) -> RouteMessage {
    let gateway = if to.addr().is_ipv6() { edge::EDGE_GATEWAY_V6.into() } else { edge::EDGE_GATEWAY_V4.into() };
    via(link, to, gateway).onlink().build()
}

/// The metrics of a route. IPv6 packets have the interface's MTU, which is never below their minimum.
pub(super) fn metrics(to: IpNet, mtu: u16, other: Option<RouteMetric>) -> Option<RouteAttribute> {
    let mut metrics = Vec::new();
    if to.addr().is_ipv4() {
        metrics.push(RouteMetric::Mtu(mtu.into()));
    }
    metrics.extend(other);
    if metrics.is_empty() { None } else { Some(RouteAttribute::Metrics(metrics)) }
}

pub(super) fn is_in_main_table(message: &RouteMessage) -> bool {
    message.header.table == RouteHeader::RT_TABLE_MAIN
}

/// The gateways among a route's attributes. With ECMP, there are several.
pub(super) fn gateways_in(attributes: &[RouteAttribute]) -> Vec<IpAddr> {
    let mut gateways = Vec::new();
    for attribute in attributes {
        match attribute {
            RouteAttribute::Gateway(gateway) => gateways.extend(ip(gateway)),
            RouteAttribute::MultiPath(hops) => {
                gateways.extend(hops.iter().flat_map(|hop| &hop.attributes).filter_map(gateway_of_hop))
            }
            _ => {}
        }
    }
    gateways
}

fn gateway_of_hop(attribute: &RouteNextHopAttribute) -> Option<IpAddr> {
    match attribute {
        RouteNextHopAttribute::Gateway(gateway) => ip(gateway),
        _ => None,
    }
}

/// Reads a route from the kernel's RTM_NEWROUTE message. `None` unless it is a unicast route to an IP prefix. A message
/// without a destination is a default route.
pub(super) fn route(message: &RouteMessage) -> Option<KernelRoute> {
    if message.header.kind != RouteType::Unicast {
        return None;
    }

    let unspecified = match message.header.address_family {
        AddressFamily::Inet6 => IpAddr::from([0u8; 16]),
        _ => IpAddr::from([0; 4]),
    };
    let mut to = unspecified;
    let mut index = None;
    let mut source = None;
    let mut metric = 0;
    let mut mtu = None;
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(destination) => to = ip(destination)?,
            RouteAttribute::Oif(oif) => index = Some(*oif),
            // ECMP: the next hops are equal, so the first one will do.
            RouteAttribute::MultiPath(ways) => index = ways.first().map(|way| way.interface_index),
            RouteAttribute::PrefSource(address) => source = ip(address),
            RouteAttribute::Priority(priority) => metric = *priority,
            RouteAttribute::Metrics(metrics) => mtu = metrics.iter().find_map(mtu_in),
            _ => {}
        }
    }

    let destination = IpNet::new(to, message.header.destination_prefix_length).ok()?;
    Some(KernelRoute { destination, index, source, metric, mtu })
}

fn mtu_in(metric: &RouteMetric) -> Option<u32> {
    match metric {
        RouteMetric::Mtu(mtu @ 1..) => Some(*mtu),
        _ => None,
    }
}

pub(super) fn family(ip: IpAddr) -> AddressFamily {
    if ip.is_ipv6() { AddressFamily::Inet6 } else { AddressFamily::Inet }
}

fn ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(ip) => Some((*ip).into()),
        RouteAddress::Inet6(ip) => Some((*ip).into()),
        _ => None,
    }
}
