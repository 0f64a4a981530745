//! Receives UDP datagrams in batches: `recvmmsg` with UDP_GRO.

use std::io::IoSliceMut;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};

use nix::cmsg_space;
use nix::errno::Errno;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, MultiHeaders, RecvMsg, SockaddrStorage, recvmmsg};

/// Messages that one call takes.
pub(super) const UDP_PROXY_RECV_BATCH: usize = 32;
/// No UDP payload is longer.
const UDP_PROXY_SLOT_LEN: usize = 1 << 16;
/// The most segments of one UDP_SEGMENT send that every kernel takes (UDP_MAX_SEGMENTS).
const UDP_PROXY_MAX_SEGMENTS: usize = 64;
/// The longest UDP payload of an IPv4 packet.
const MAX_UDP_PAYLOAD_V4: usize = 65_507;

/// The buffers of one `recvmmsg`.
#[derive(Debug, Default)]
pub(super) struct UdpRecvBuffers(Vec<u8>);

/// A received message: one datagram, or several of equal size.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReceivedDatagrams<'a> {
    pub(super) from: SocketAddr,
    pub(super) bytes: &'a [u8],
    /// The length of each datagram but the last, which may be shorter.
    pub(super) segment_size: usize,
    pub(super) hop_limit: Option<u8>,
    /// DSCP and ECN: the TOS of IPv4, or the traffic class of IPv6.
    pub(super) tos: u8,
    /// The address that the datagram was sent to.
    pub(super) local_ip: Option<IpAddr>,
}

impl UdpRecvBuffers {
    pub(super) fn new() -> UdpRecvBuffers {
        UdpRecvBuffers(vec![0; UDP_PROXY_SLOT_LEN * UDP_PROXY_RECV_BATCH])
    }

    /// Receives a batch. Fewer than [`UDP_PROXY_RECV_BATCH`] messages mean that the queue is empty.
    pub(super) fn receive(&mut self, socket: &OwnedFd) -> Result<Vec<ReceivedDatagrams<'_>>, Errno> {
        // The kernel changes the headers, so each call needs fresh ones.
        let space = cmsg_space!(i32, i32, i32, libc::in6_pktinfo);
        let mut headers = MultiHeaders::<SockaddrStorage>::preallocate(UDP_PROXY_RECV_BATCH, Some(space));
        let mut slots: Vec<[IoSliceMut<'_>; 1]> =
            self.0.chunks_mut(UDP_PROXY_SLOT_LEN).map(|slot| [IoSliceMut::new(slot)]).collect();
        let messages = recvmmsg(socket.as_raw_fd(), &mut headers, &mut slots, MsgFlags::MSG_DONTWAIT, None)?;

        // The messages borrow the buffers, so their bytes can only be attached in a second pass.
        let heads: Vec<_> = messages.map(|message| (head(&message), message.bytes)).collect();
        // `collect` reuses the allocation of `heads`, which a loop with `push` would not.
        let with_slots = heads.into_iter().zip(self.0.chunks(UDP_PROXY_SLOT_LEN));
        let arrivals =
            with_slots.filter_map(|((head, length), slot)| Some(ReceivedDatagrams { bytes: &slot[..length], ..head? }));
        Ok(arrivals.collect())
    }
}

/// Parses a message's address and control messages. `bytes` stays empty, because the message still borrows them.
fn head(message: &RecvMsg<'_, '_, SockaddrStorage>) -> Option<ReceivedDatagrams<'static>> {
    let from = address(message.address.as_ref()?)?;
    let mut head =
        ReceivedDatagrams { from, bytes: &[], segment_size: message.bytes, hop_limit: None, tos: 0, local_ip: None };

    for control in message.cmsgs().ok()? {
        match control {
            ControlMessageOwned::UdpGroSegments(size @ 1..) => head.segment_size = size as usize,
            ControlMessageOwned::Ipv4Ttl(hops) | ControlMessageOwned::Ipv6HopLimit(hops) => {
                head.hop_limit = u8::try_from(hops).ok();
            }
            ControlMessageOwned::Ipv4PacketInfo(info) => {
                head.local_ip = Some(info.ipi_addr.s_addr.to_ne_bytes().into());
            }
            ControlMessageOwned::Ipv6PacketInfo(info) => {
                head.local_ip = Some(info.ipi6_addr.s6_addr.into());
            }
            ControlMessageOwned::Ipv4Tos(tos) => head.tos = tos,
            ControlMessageOwned::Ipv6TClass(class) => head.tos = class as u8,
            _ => {}
        }
    }
    Some(head)
}

/// The address in a message's header.
pub(super) fn address(name: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = name.as_sockaddr_in().map(|name| SocketAddr::V4((*name).into()));
    v4.or_else(|| name.as_sockaddr_in6().map(|name| SocketAddr::V6((*name).into())))
}

/// Splits arrivals into groups that can each be one UDP_SEGMENT send. The datagrams of a group have the same sender,
/// marks and size; the last may be shorter.
pub(super) fn groups<'a>(
    mut arrivals: &'a [ReceivedDatagrams<'a>],
) -> impl Iterator<Item = &'a [ReceivedDatagrams<'a>]> {
    std::iter::from_fn(move || {
        let (group, rest) = arrivals.split_at_checked(group_length(arrivals))?;
        arrivals = rest;
        if group.is_empty() { None } else { Some(group) }
    })
}

/// Counts how many of the first arrivals can leave together in one UDP_SEGMENT send: at least one, if there is any.
///
/// An arrival is one received message: a single datagram, or several of `segment_size` bytes that UDP_GRO has joined.
fn group_length(arrivals: &[ReceivedDatagrams<'_>]) -> usize {
    let Some(first) = arrivals.first() else { return 0 };
    let max_bytes = MAX_UDP_PAYLOAD_V4.min(UDP_PROXY_MAX_SEGMENTS * first.segment_size);

    let mut count = 1;
    let mut bytes = first.bytes.len();
    for next in &arrivals[1..] {
        let has_same_header = next.from == first.from
            && next.hop_limit == first.hop_limit
            && next.tos == first.tos
            && next.local_ip == first.local_ip;
        // Only the last datagram may be shorter, so nothing can follow a short one.
        let ends_with_full_segment = first.segment_size > 0 && bytes.is_multiple_of(first.segment_size);
        let len = next.bytes.len();
        let fits_one_segment = (1..=first.segment_size).contains(&len) && len <= next.segment_size;
        let has_fitting_size = fits_one_segment || next.segment_size == first.segment_size;

        bytes += len;
        if !(has_same_header && ends_with_full_segment && has_fitting_size && bytes <= max_bytes) {
            break;
        }
        count += 1;
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arrival(from: u16, length: usize, size: usize) -> ReceivedDatagrams<'static> {
        static BYTES: [u8; 70_000] = [0; 70_000];
        let from = ([10, 1, 0, 2], from).into();
        ReceivedDatagrams {
            from,
            bytes: &BYTES[..length],
            segment_size: size,
            hop_limit: Some(64),
            tos: 0,
            local_ip: None,
        }
    }

    fn lengths(arrivals: &[(u16, usize, usize)]) -> Vec<usize> {
        let arrivals: Vec<_> = arrivals.iter().map(|(f, l, s)| arrival(*f, *l, *s)).collect();
        groups(&arrivals).map(<[_]>::len).collect()
    }

    #[test]
    fn datagrams_of_one_size_leave_together() {
        assert_eq!(lengths(&[(1, 64, 64); 32]), [32]);
        assert_eq!(lengths(&[(1, 64, 64), (1, 64, 64), (2, 64, 64)]), [2, 1]);
        // A shorter datagram ends its group. A longer one begins the next group.
        assert_eq!(lengths(&[(1, 64, 64), (1, 9, 9), (1, 9, 9), (1, 64, 64)]), [2, 1, 1]);
        assert_eq!(lengths(&[(1, 1000, 100), (1, 250, 100), (1, 100, 100)]), [2, 1]);
        assert_eq!(lengths(&[(1, 100, 100), (1, 50, 20)]), [1, 1], "two of 20 and one of 10");
        assert_eq!(lengths(&[(1, 0, 0), (1, 0, 0), (1, 5, 5), (1, 0, 0)]), [1, 1, 1, 1]);
    }

    #[test]
    fn datagrams_with_other_marks_leave_apart() {
        let arrivals = [0xb8, 0xb8, 0xba, 0xbb].map(|tos| ReceivedDatagrams { tos, ..arrival(1, 64, 64) });
        assert_eq!(groups(&arrivals).map(<[_]>::len).collect::<Vec<_>>(), [2, 1, 1]);
    }

    #[test]
    fn a_group_is_no_longer_than_the_kernel_takes() {
        assert_eq!(lengths(&[(1, 320, 10), (1, 320, 10), (1, 10, 10)]), [2, 1]);
        assert_eq!(lengths(&[(1, 30_000, 30_000); 5]), [2, 2, 1]);
    }
}
