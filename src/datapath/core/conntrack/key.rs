//! Flow keys: the 5-tuple within a network.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use crate::wire::frame::protocol;
use crate::wire::vxlan::Vni;

/// The VNI and 5-tuple of a flow as its container sees it. Both directions have the same key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct FlowKey {
    /// The container's network.
    pub vni: Vni,
    /// TCP, UDP or ICMP. For ICMP echo, the identifier is the requester's port, and the other port is 0.
    pub protocol: u8,
    /// The container, or the virtual IP that a client has connected to.
    pub inside: SocketAddr,
    /// The peer.
    pub outside: SocketAddr,
}

impl FlowKey {
    /// The flow's container or virtual IP.
    pub(crate) fn container(&self) -> (Vni, IpAddr) {
        (self.vni, self.inside.ip())
    }

    /// Whether the flow is TCP or UDP, and not ICMP echo.
    pub(crate) fn is_connection(&self) -> bool {
        matches!(self.protocol, protocol::TCP | protocol::UDP)
    }
}

/// An address in 16 bytes. IPv4 addresses are stored as IPv6 multicast addresses, which no flow
/// has.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct PackedIp(u128);

const PACKED_IPV4_PREFIX: u128 = 0xff << 120;

impl From<IpAddr> for PackedIp {
    fn from(ip: IpAddr) -> PackedIp {
        match ip {
            IpAddr::V4(ip) => PackedIp(PACKED_IPV4_PREFIX | u128::from(ip.to_bits())),
            IpAddr::V6(ip) => PackedIp(ip.to_bits()),
        }
    }
}

impl From<PackedIp> for IpAddr {
    fn from(PackedIp(bits): PackedIp) -> IpAddr {
        match u32::try_from(bits ^ PACKED_IPV4_PREFIX) {
            Ok(bits) => Ipv4Addr::from_bits(bits).into(),
            Err(_) => Ipv6Addr::from_bits(bits).into(),
        }
    }
}

/// The VNI and 5-tuple of one direction of a flow, packed for hashing.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct FlowTuple {
    source: PackedIp,
    destination: PackedIp,
    /// VNI, protocol, source port and destination port.
    rest: u64,
}

impl FlowTuple {
    pub(crate) fn new(vni: Vni, protocol: u8, (source, destination): (IpAddr, IpAddr), ports: (u16, u16)) -> FlowTuple {
        FlowTuple::of(vni, protocol, (source.into(), destination.into()), ports)
    }

    pub(crate) fn between(vni: Vni, protocol: u8, (from, to): (SocketAddr, SocketAddr)) -> FlowTuple {
        FlowTuple::new(vni, protocol, (from.ip(), to.ip()), (from.port(), to.port()))
    }

    pub(crate) fn of(
        vni: Vni,
        protocol: u8,
        (source, destination): (PackedIp, PackedIp),
        ports: (u16, u16),
    ) -> FlowTuple {
        let rest =
            u64::from(vni.get()) << 40 | u64::from(protocol) << 32 | u64::from(ports.0) << 16 | u64::from(ports.1);
        FlowTuple { source, destination, rest }
    }
}
