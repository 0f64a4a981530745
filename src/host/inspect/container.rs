//! Reads a container's interfaces, routes, sockets and counters from its kernel, for `explain` and `status`. Use it on
//! a thread in the container's namespace.

use std::fs;
use std::net::IpAddr;

use vxmesh_controlplane::compact::{CollectBTree, OrderBy};
use vxmesh_controlplane::tables::EndpointRecord;
use vxmesh_datapath::wire::protocol::Protocol;

use super::probe::source_address;
use super::sock_diag;
use crate::api::probe::{ContainerState, InterfaceState, ListeningSocket, UdpCounters};
use crate::host::error::Error;
use crate::host::net::netlink::{KernelLink, Netlink};
use crate::host::sandbox::sockets;

/// The sockets that are reported. Those at other ports are only hints.
const MAX_REPORTED_LISTENERS: usize = 64;
/// The packet sockets that are looked at. gVisor has one for each interface and channel.
const MAX_PACKET_SOCKETS: usize = 200;

/// Where a container's kernel sends packets to an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RouteExit {
    /// The address is the container's own.
    Loopback,
    Interface(String),
    NoRoute,
    /// There is a route, but the kernel does not say which.
    Unknown,
}

pub(crate) struct ContainerKernel {
    netlink: Netlink,
    links: Vec<KernelLink>,
    addresses: Vec<(u32, IpAddr)>,
}

impl ContainerKernel {
    pub(crate) fn open() -> Result<ContainerKernel, Error> {
        let netlink = Netlink::open()?;
        let addresses = netlink.addresses()?.iter().map(|address| (address.index, address.net.addr())).collect();
        Ok(ContainerKernel { links: netlink.links()?, addresses, netlink })
    }

    /// The state of an endpoint's interface. `index` is the ifindex, if vxmesh has put the interface there itself.
    pub(crate) fn interface(&self, endpoint: &EndpointRecord, index: Option<u32>) -> InterfaceState {
        let link = self.link_of(endpoint, index);
        let changed_mac = link.and_then(|link| link.mac).filter(|mac| *mac != endpoint.mac);

        InterfaceState {
            name: link.map(|link| link.name.clone()),
            is_up: link.is_some_and(|link| link.up),
            other_mac: changed_mac.map(|mac| mac.to_string()),
            lost: endpoint.addresses.iter().copied().filter(|ip| !self.has_address(*ip)).collect(),
        }
    }

    /// Finds an endpoint's interface by its ifindex, else by its MAC, else by an address. Engines and users rename
    /// interfaces.
    fn link_of(&self, endpoint: &EndpointRecord, index: Option<u32>) -> Option<&KernelLink> {
        if let Some(link) = self.links.iter().find(|link| Some(link.index) == index) {
            return Some(link);
        }
        if let Some(link) = self.links.iter().find(|link| link.mac == Some(endpoint.mac)) {
            return Some(link);
        }
        self.links.iter().find(|link| {
            self.addresses.iter().any(|(ifindex, ip)| *ifindex == link.index && endpoint.addresses.contains(ip))
        })
    }

    fn has_address(&self, ip: IpAddr) -> bool {
        self.addresses.iter().any(|(_, own)| *own == ip)
    }

    pub(crate) fn exit(&self, to: IpAddr) -> RouteExit {
        if to.is_loopback() || to.is_unspecified() || self.has_address(to) {
            return RouteExit::Loopback;
        }
        if source_address(to).is_err() {
            return RouteExit::NoRoute;
        }

        let index = self.netlink.ifindex_towards(to);
        let link = self.links.iter().find(|link| Some(link.index) == index);
        link.map_or(RouteExit::Unknown, |link| RouteExit::Interface(link.name.clone()))
    }

    /// Collects for `explain` what could keep the container from serving `clients` at `port`: its listening sockets,
    /// those at `port` first, and the clients to which its routes do not lead through `interface`.
    pub(crate) fn state(
        &self,
        interface: InterfaceState,
        (port, protocol): (u16, Protocol),
        clients: &[IpAddr],
    ) -> Result<ContainerState, Error> {
        let mut listeners = listeners(protocol)?;
        listeners.order_by_key(|socket| (socket.at.port() != port, socket.at));
        listeners.truncate(MAX_REPORTED_LISTENERS);

        // `exit` looks up the route to a client. Note the wrong interface that it leaves by, or `None` without a route.
        let misrouted = clients.iter().filter_map(|client| match self.exit(*client) {
            RouteExit::NoRoute => Some((*client, None)),
            RouteExit::Interface(name) if Some(&name) != interface.name.as_ref() => Some((*client, Some(name))),
            _ => None,
        });
        Ok(ContainerState {
            misrouted: misrouted.into_map(),
            interface,
            listeners,
            udp: udp_counters(),
            // The daemon fills this in if a rate limit delays the container's frames.
            held_back: None,
        })
    }
}

/// The container's listening sockets, up to a bound.
fn listeners(protocol: Protocol) -> Result<Vec<ListeningSocket>, Error> {
    match sock_diag::listeners(protocol) {
        Ok(listeners) => Ok(listeners),
        // Fall back to /proc/net, which lacks the backlog and IPV6_V6ONLY.
        Err(_) => Ok(sockets::listening_here(protocol)?.into_iter().map(ListeningSocket::from).collect()),
    }
}

/// The container's listening sockets. `None` if there are too many to know them all.
pub(crate) fn all_listeners(protocol: Protocol) -> Result<Option<Vec<ListeningSocket>>, Error> {
    Ok(Some(listeners(protocol)?).filter(|all| all.len() < sock_diag::MAX_DIAG_SOCKETS))
}

/// The endpoint whose interface has lost its address and has a packet socket, as gVisor leaves it. Each endpoint comes
/// with its ifindex, as for [`ContainerKernel::interface`].
pub(crate) fn taken_by_userspace<'a>(
    endpoints: &[(&'a EndpointRecord, Option<u32>)],
) -> Result<Option<&'a EndpointRecord>, Error> {
    let with_packet_socket = sockets::ifindexes_with_packet_socket(MAX_PACKET_SOCKETS)?;
    if with_packet_socket.is_empty() {
        return Ok(None);
    }

    let kernel = ContainerKernel::open()?;
    for &(endpoint, index) in endpoints {
        let InterfaceState { name, lost, .. } = kernel.interface(endpoint, index);
        let link = kernel.links.iter().find(|link| Some(&link.name) == name.as_ref());
        let has_packet_socket = link.is_some_and(|link| with_packet_socket.contains(&link.index));
        if has_packet_socket && lost.first() == endpoint.addresses.first() {
            return Ok(Some(endpoint));
        }
    }
    Ok(None)
}

/// The counters of UDP over IPv4, and over IPv6.
fn udp_counters() -> [Option<UdpCounters>; 2] {
    [udp_counters_in("snmp", udp4_counter), udp_counters_in("snmp6", udp6_counter)]
}

fn udp_counters_in(file: &str, counter: fn(&str, &str) -> Option<u64>) -> Option<UdpCounters> {
    let text = fs::read_to_string(format!("/proc/thread-self/net/{file}")).ok()?;
    Some(UdpCounters { read: counter(&text, "InDatagrams")?, overflows: counter(&text, "RcvbufErrors")? })
}

/// IPv4 has a line of names and one of values.
fn udp4_counter(snmp: &str, name: &str) -> Option<u64> {
    let mut lines = snmp.lines().filter(|line| line.starts_with("Udp:"));
    let names = lines.next()?.split_whitespace();
    let values = lines.next()?.split_whitespace();
    let (_, value) = names.zip(values).find(|(column, _)| *column == name)?;
    value.parse().ok()
}

/// IPv6 has a line for each counter.
fn udp6_counter(snmp6: &str, name: &str) -> Option<u64> {
    snmp6.lines().find_map(|line| line.strip_prefix("Udp6")?.strip_prefix(name)?.trim().parse().ok())
}
