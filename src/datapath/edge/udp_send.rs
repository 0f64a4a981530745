//! Sends UDP datagrams in batches: `sendmsg` with UDP GSO (UDP_SEGMENT).

use std::io::IoSlice;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::{ControlMessage, MsgFlags, SockaddrStorage, sendmsg};

use super::udp_recv::ReceivedDatagrams;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct UdpSendOptions {
    pub(super) to: SocketAddr,
    /// The source address (IP_PKTINFO).
    pub(super) source: Option<IpAddr>,
    pub(super) hop_limit: Option<u8>,
}

/// What became of the datagrams of one [`send`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct UdpSendResult {
    pub(super) sent: usize,
    pub(super) lost: usize,
    /// Why the last lost datagram was refused.
    pub(super) error: Option<Errno>,
}

impl UdpSendResult {
    fn count(&mut self, datagrams: usize, result: Result<(), Errno>) {
        match result {
            Ok(()) => self.sent += datagrams,
            Err(error) => {
                self.lost += datagrams;
                self.error = Some(error);
            }
        }
    }
}

/// Sends a group of proxied datagrams with the DSCP and ECN that they came with. If `joined`, it first tries one
/// UDP_SEGMENT send, and otherwise sends them one by one. Never waits: what the kernel refuses is lost.
pub(super) fn send(
    socket: &OwnedFd,
    group: &[ReceivedDatagrams<'_>],
    way: UdpSendOptions,
    joined: bool,
) -> UdpSendResult {
    let mut outcome = UdpSendResult::default();
    let Some(first) = group.first() else { return outcome };

    let count = group.iter().flat_map(datagrams).count();
    if joined && count > 1 {
        let iov: Vec<_> = group.iter().map(|arrival| IoSlice::new(arrival.bytes)).collect();
        let result = send_once(socket, &iov, first.segment_size, first.tos, way);
        // Success and a full buffer are final. Any other error may be an earlier datagram's, or mean that the route
        // does not support GSO, so the datagrams are then tried one by one.
        if is_final(result) {
            outcome.count(count, result);
            return outcome;
        }
    }

    for datagram in group.iter().flat_map(datagrams) {
        let iov = [IoSlice::new(datagram)];
        let mut result = send_once(socket, &iov, datagram.len(), first.tos, way);
        // With IP_RECVERR, an ICMP error about an earlier datagram fails the next send, once. An error that repeats
        // is this host's own.
        if !is_final(result) {
            result = send_once(socket, &iov, datagram.len(), first.tos, way);
        }
        outcome.count(1, result);
    }
    outcome
}

/// Whether another attempt is of no use: the send has succeeded, or the buffer is full.
#[inline]
fn is_final(result: Result<(), Errno>) -> bool {
    matches!(result, Ok(()) | Err(Errno::EAGAIN | Errno::ENOBUFS))
}

/// Splits a UDP_GRO message. An empty datagram is one too.
fn datagrams<'a>(arrival: &ReceivedDatagrams<'a>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let empty = if arrival.bytes.is_empty() { Some(arrival.bytes) } else { None };
    arrival.bytes.chunks(arrival.segment_size.max(1)).chain(empty)
}

/// Sends the UDP payload in `iov` with one non-blocking sendmsg(2). If it has more than `size` bytes, the kernel cuts
/// it into datagrams of that size (UDP_SEGMENT). `way` has the destination, and optionally the source address and the
/// hop limit.
fn send_once(socket: &OwnedFd, iov: &[IoSlice<'_>], size: usize, tos: u8, way: UdpSendOptions) -> Result<(), Errno> {
    // Control messages only borrow their values, so these must outlive `controls`.
    let segment_size = size as u16;
    let hop_limit = way.hop_limit.map(libc::c_int::from);
    let traffic_class = libc::c_int::from(tos);
    let source = way.source.map(SourcePktinfo::of);

    let mut controls = Vec::new();
    let bytes: usize = iov.iter().map(|iovec| iovec.len()).sum();
    if bytes > size {
        controls.push(ControlMessage::UdpGsoSegments(&segment_size));
    }
    if let Some(hop_limit) = &hop_limit {
        controls.push(match way.to {
            SocketAddr::V4(_) => ControlMessage::Ipv4Ttl(hop_limit),
            SocketAddr::V6(_) => ControlMessage::Ipv6HopLimit(hop_limit),
        });
    }
    if tos != 0 {
        controls.push(match way.to {
            SocketAddr::V4(_) => ControlMessage::Ipv4Tos(&tos),
            SocketAddr::V6(_) => ControlMessage::Ipv6TClass(&traffic_class),
        });
    }
    if let Some(source) = &source {
        controls.push(source.control());
    }

    let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
    let to = SockaddrStorage::from(way.to);
    sendmsg(socket.as_raw_fd(), iov, &controls, flags, Some(&to)).map(drop)
}

/// A source address, as the control message IP_PKTINFO or IPV6_PKTINFO.
pub(super) enum SourcePktinfo {
    V4(libc::in_pktinfo),
    V6(libc::in6_pktinfo),
}

impl SourcePktinfo {
    pub(super) fn of(ip: IpAddr) -> SourcePktinfo {
        match ip {
            IpAddr::V4(ip) => SourcePktinfo::V4(libc::in_pktinfo {
                ipi_ifindex: 0,
                ipi_spec_dst: libc::in_addr { s_addr: u32::from_ne_bytes(ip.octets()) },
                ipi_addr: libc::in_addr { s_addr: 0 },
            }),
            IpAddr::V6(ip) => {
                let ip = libc::in6_addr { s6_addr: ip.octets() };
                SourcePktinfo::V6(libc::in6_pktinfo { ipi6_addr: ip, ipi6_ifindex: 0 })
            }
        }
    }

    pub(super) fn control(&self) -> ControlMessage<'_> {
        match self {
            SourcePktinfo::V4(info) => ControlMessage::Ipv4PacketInfo(info),
            SourcePktinfo::V6(info) => ControlMessage::Ipv6PacketInfo(info),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::time::Duration;

    use nix::sys::socket::{setsockopt, sockopt};

    use super::*;

    #[test]
    fn a_datagram_leaves_in_spite_of_an_earlier_ones_error() {
        let [sender, receiver, closed] = [(); 3].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        let [from, to, nobody] = [&sender, &receiver, &closed].map(|s| s.local_addr().unwrap());
        // A connected socket takes no datagrams of others, and keeps the port from other tests.
        closed.connect(to).unwrap();
        setsockopt(&sender, sockopt::Ipv4RecvErr, &true).unwrap();
        receiver.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        for (bytes, joined) in [(&b"full"[..], true), (b"", true), (b"full", false)] {
            sender.send_to(b"refused", nobody).unwrap();
            let arrival =
                ReceivedDatagrams { from, bytes, segment_size: bytes.len(), hop_limit: None, tos: 0, local_ip: None };
            let way = UdpSendOptions { to, source: None, hop_limit: None };
            let group = &[arrival; 2][..if joined { 1 } else { 2 }];
            let result = send(&sender.try_clone().unwrap().into(), group, way, joined);
            assert_eq!(result, UdpSendResult { sent: group.len(), lost: 0, error: None });
            group.iter().for_each(|_| assert_eq!(receiver.recv(&mut [0; 8]).unwrap(), bytes.len()));
        }
    }
}
