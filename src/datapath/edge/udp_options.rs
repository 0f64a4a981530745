//! Options of UDP sockets, and the kernel's choice of a source address.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;

use nix::errno::Errno;
use nix::sys::socket::{setsockopt, sockopt};
use rustix::net::sockopt::{
    Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, ip_mtu, ipv6_mtu, set_ip_mtu_discover, set_ipv6_mtu_discover,
};
use rustix::net::{SocketType, connect};

use super::socket;
use crate::core::edge::fragmentation::Fragmentation;

/// Enables UDP_GRO, the error queue (IP_RECVERR), the TTL and the marks. A published port also needs IP_PKTINFO, to
/// reply from the address that the client has sent to.
pub(super) fn prepare_outer(socket: &OwnedFd, v6: bool, published: bool) -> Result<(), Errno> {
    if v6 {
        setsockopt(socket, sockopt::Ipv6RecvErr, &true)?;
        setsockopt(socket, sockopt::Ipv6RecvHopLimit, &true)?;
        setsockopt(socket, sockopt::Ipv6RecvPacketInfo, &published)?;
    } else {
        setsockopt(socket, sockopt::Ipv4RecvErr, &true)?;
        setsockopt(socket, sockopt::Ipv4RecvTtl, &true)?;
        setsockopt(socket, sockopt::Ipv4PacketInfo, &published)?;
    }
    // UDP_GRO came with Linux 5.0.
    let _ = setsockopt(socket, sockopt::UdpGroSegment, &true);
    receive_marks(socket, v6)
}

/// Asks for the DSCP and ECN bits of each datagram.
pub(super) fn receive_marks(socket: &OwnedFd, v6: bool) -> Result<(), Errno> {
    match v6 {
        true => setsockopt(socket, sockopt::Ipv6RecvTClass, &true),
        false => setsockopt(socket, sockopt::IpRecvTos, &true),
    }
}

/// Sets IP_MTU_DISCOVER. IPv4 has no control message for the DF of one datagram.
pub(super) fn set_fragmentation(socket: &OwnedFd, v6: bool, fragmentation: Fragmentation) -> rustix::io::Result<()> {
    let modes = match fragmentation {
        Fragmentation::AsNeeded => (Ipv4PathMtuDiscovery::WANT, Ipv6PathMtuDiscovery::WANT),
        Fragmentation::Forbidden => (Ipv4PathMtuDiscovery::DO, Ipv6PathMtuDiscovery::DO),
        // Routers never fragment IPv6, so the socket must go on learning the path MTU.
        Fragmentation::Allowed => (Ipv4PathMtuDiscovery::DONT, Ipv6PathMtuDiscovery::WANT),
    };
    if v6 { set_ipv6_mtu_discover(socket, modes.1) } else { set_ip_mtu_discover(socket, modes.0) }
}

/// The host's address on the route to a peer.
pub(super) fn source_for(peer: SocketAddr) -> Option<IpAddr> {
    Some(socket::address(&routed(peer)?)?.ip())
}

/// The MTU of the host's route to a peer.
pub(super) fn mtu_for(peer: SocketAddr) -> Option<u32> {
    let socket = routed(peer)?;
    if peer.is_ipv6() { ipv6_mtu(&socket).ok() } else { ip_mtu(&socket).ok() }
}

/// connect(2) of a UDP socket looks up the route, and sends nothing.
fn routed(peer: SocketAddr) -> Option<OwnedFd> {
    let socket = socket::open(peer.is_ipv6(), SocketType::DGRAM).ok()?;
    connect(&socket, &peer).ok().map(|()| socket)
}
