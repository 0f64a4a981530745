//! Sends messages to other hosts, and handles send errors: falls back from UDP GSO, fragments, or counts the drop.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use socket2::Socket;

use super::counters::Counters;
use super::gso_paths::GsoPaths;
use super::mmsg::{self, UdpSendMessage};
use super::source_ports::SourcePorts;
use super::udp::{self, VXLAN_PORT_SOCKET};
use crate::core::Now;
use crate::core::seal::{SealDatagram, SendMode};
use crate::core::stats::drops::DropReason;
use crate::core::uplink::backlog::{BacklogWatch, StandingBacklog};
use crate::wire::ecn::Ecn;

/// UDP_MAX_SEGMENTS of the oldest kernels with UDP_SEGMENT.
const MAX_UDP_GSO_SEGMENTS: usize = 64;
/// The longest UDP payload over IPv4.
pub(super) const MAX_UDP_GSO_BYTES: usize = 65_507;

#[derive(Default)]
struct TransmitOutcome {
    /// Messages that the kernel took.
    sent: usize,
    /// The numbers of datagrams above the path MTU.
    too_big: Vec<usize>,
}

/// A shard's sending half of the underlay.
pub(super) struct UnderlaySender {
    /// One socket for each source port. All shards share them.
    sockets: Arc<SourcePorts>,
    /// The socket at the VXLAN port.
    receiver: Arc<Socket>,
    port: u16,
    paths: GsoPaths,
    counters: Arc<Counters>,
    watch: Box<BacklogWatch>,
    /// Until the end of the batch.
    pub(super) backlogs: Vec<StandingBacklog>,
    /// The longest UDP_SEGMENT message. It is shorter while the uplink's queues send.
    pub(super) message_bytes: usize,
}

impl UnderlaySender {
    pub(super) fn new(
        sockets: Arc<SourcePorts>,
        receiver: Arc<Socket>,
        port: u16,
        paths: GsoPaths,
        counters: Arc<Counters>,
    ) -> UnderlaySender {
        let watch = Box::default();
        let backlogs = Vec::new();
        let message_bytes = MAX_UDP_GSO_BYTES;
        UnderlaySender { sockets, receiver, port, paths, counters, watch, backlogs, message_bytes }
    }

    pub(super) fn rebind(&mut self, receiver: Arc<Socket>, sockets: Arc<SourcePorts>) {
        self.receiver = receiver;
        self.sockets = sockets;
    }

    fn with_socket<T>(&self, sender: usize, send: impl FnOnce(&Socket) -> T) -> T {
        // `VXLAN_PORT_SOCKET` is an index behind the last sender, and means the receiving socket.
        self.sockets.with(sender, &self.receiver, send)
    }

    /// See [`udp::send_backlog`].
    pub(super) fn backlog(&self, sender: usize) -> usize {
        self.with_socket(sender, udp::send_backlog)
    }

    /// See [`SourcePorts::close_twin`].
    pub(super) fn close_twin(&self, sender: usize) {
        self.sockets.close_twin(sender);
    }

    /// Sends a datagram from the VXLAN port.
    pub(super) fn send_one(&mut self, now: Now, &SealDatagram { to, ref bytes, mode }: &SealDatagram) {
        let sender = VXLAN_PORT_SOCKET;
        let ecn = Ecn::NotEct;
        let size = bytes.len().max(1);
        let message = UdpSendMessage { sender, to, ecn, bytes, size, first: 0, fragments: true };
        let ttl = match mode {
            SendMode::Deliver => return drop(self.send(now, &[message])),
            SendMode::Trial => None,
            SendMode::Opening(ttl) => Some(ttl),
        };
        if mmsg::send_one(&self.receiver, &message, ttl).is_ok() {
            self.count(&message);
        }
    }

    /// The VTEP's address and port.
    pub(super) fn address(&self, vtep: IpAddr) -> SocketAddr {
        SocketAddr::new(vtep, self.port)
    }

    /// Counts frames that cannot be sent.
    pub(super) fn dropped(&self, reason: DropReason, frames: usize) {
        self.counters.dropped_many(reason, frames);
    }

    /// The most datagrams of `size` bytes in one message to this VTEP.
    pub(super) fn max_segments(&mut self, to: IpAddr, size: usize, now: Now) -> usize {
        if self.paths.segments(to, now) { (self.message_bytes / size.max(1)).clamp(1, MAX_UDP_GSO_SEGMENTS) } else { 1 }
    }

    /// The largest inner IP packet that reaches a VTEP.
    pub(super) fn inner_mtu(&mut self, to: IpAddr, now: Now) -> Option<u16> {
        let address = self.address(to);
        self.paths.inner_mtu(to, now, || udp::path_mtu(address))
    }

    /// Sends all messages in order. Neighbours from one socket share a system call. Counts the datagrams that the
    /// kernel refuses, and returns the numbers ([`UdpSendMessage::first`]) of those above the path MTU.
    pub(super) fn send(&mut self, now: Now, messages: &[UdpSendMessage<'_>]) -> Vec<usize> {
        for message in messages {
            let standing = self.watch.record(now, message.to.ip(), message.sender, message.bytes.len(), || {
                self.sockets.with(message.sender, &self.receiver, udp::send_backlog)
            });
            if let Some(standing) = standing {
                self.record_backlog(message, standing);
            }
        }
        self.transmit(now, messages).too_big
    }

    #[cold]
    fn record_backlog(&mut self, message: &UdpSendMessage<'_>, standing: StandingBacklog) {
        if self.backlogs.last().is_none_or(|last| last.host != standing.host) {
            self.backlogs.push(StandingBacklog { is_behind_nat: message.sender == VXLAN_PORT_SOCKET, ..standing });
        }
    }

    /// Hands messages to the kernel in order, in batches by socket. A message that the kernel refuses does not hold up
    /// the rest. Returns how many were taken, and which datagrams exceed the path MTU.
    fn transmit(&mut self, now: Now, messages: &[UdpSendMessage<'_>]) -> TransmitOutcome {
        let mut outcome = TransmitOutcome::default();
        let mut rest = messages;
        let mut is_retry = false;
        while let Some(first) = rest.first() {
            let same_socket = rest.iter().take_while(|message| message.sender == first.sender).count();
            match self.with_socket(first.sender, |socket| mmsg::send(socket, &rest[..same_socket])) {
                Ok(sent) => {
                    for message in &rest[..sent] {
                        self.count(message);
                    }
                    outcome.sent += sent;
                    rest = &rest[sent..];
                    is_retry = false;
                }

                // The error does not concern this message: EINTR is a signal, and ECONNREFUSED an ICMP error for an
                // earlier message.
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) if e.kind() == io::ErrorKind::ConnectionRefused && !is_retry => is_retry = true,

                Err(e) => {
                    outcome.too_big.extend(self.refused(now, first, &e));
                    rest = &rest[1..];
                    is_retry = false;
                }
            }
        }
        outcome
    }

    /// Sends a refused message in another way, or counts it as dropped. Returns the numbers of the datagrams above the
    /// path MTU.
    fn refused(&mut self, now: Now, message: &UdpSendMessage<'_>, error: &io::Error) -> Vec<usize> {
        if message.datagrams() > 1 && is_about_segmentation(error) {
            return self.send_without_gso(now, message, error);
        }
        // Without root, a flood fills the socket's buffer before its backlog counts as one.
        if error.kind() == io::ErrorKind::WouldBlock {
            let standing = StandingBacklog { host: message.to.ip(), is_behind_nat: false, rate: 0.0, is_flood: true };
            self.record_backlog(message, standing);
        }
        let reason = reason(error);
        if reason == DropReason::TooBig && message.fragments && self.send_in_fragments(message) {
            return Vec::new();
        }
        self.counters.dropped_many(reason, message.datagrams());
        match reason {
            DropReason::TooBig => (message.first..message.first + message.datagrams()).collect(),
            _ => Vec::new(),
        }
    }

    /// Sends a datagram with fragmentation allowed. `false` if the kernel refuses.
    fn send_in_fragments(&self, message: &UdpSendMessage<'_>) -> bool {
        let ip = message.to.ip();
        let sent = self.with_socket(message.sender, |socket| {
            // The socket is shared: another worker may restore IP_MTU_DISCOVER between setsockopt and sendmsg.
            let sent = (0..4).any(|_| {
                udp::allow_fragmentation(socket, ip, true).is_ok()
                    && mmsg::send(socket, std::slice::from_ref(message)).is_ok()
            });
            // Cannot fail: the socket has had these options before.
            let _ = udp::allow_fragmentation(socket, ip, false);
            sent
        });
        if sent {
            self.count(message);
        }
        sent
    }

    /// Sends the datagrams of a refused message one by one. UDP_SEGMENT may fail for a single
    /// destination, because of its NIC or MTU. Segmentation was the cause only if all single
    /// datagrams pass.
    fn send_without_gso(&mut self, now: Now, message: &UdpSendMessage<'_>, error: &io::Error) -> Vec<usize> {
        self.counters.udp_gso_refused.add(1);
        let alone: Vec<UdpSendMessage<'_>> = message.split().collect();
        let TransmitOutcome { sent, too_big } = self.transmit(now, &alone);
        if sent == alone.len() {
            self.paths.refuse(message.to.ip(), now, error);
        }
        too_big
    }

    fn count(&self, message: &UdpSendMessage<'_>) {
        let bytes = message.bytes.len();
        let datagrams = message.datagrams();
        self.counters.udp_sends.add(1);
        self.counters.udp_send_bytes.add(bytes);
        self.counters.udp_datagrams_out.add(datagrams);
        if datagrams > 1 {
            self.counters.udp_gso_sends.add(1);
            self.counters.udp_gso_send_bytes.add(bytes);
        }
    }
}

fn is_about_segmentation(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EIO | libc::EINVAL | libc::EMSGSIZE))
}

fn reason(error: &io::Error) -> DropReason {
    match error.raw_os_error() {
        Some(libc::EMSGSIZE) => DropReason::TooBig,
        Some(libc::EAGAIN | libc::ENOBUFS | libc::ENOMEM) => DropReason::UnderlayFull,
        _ => DropReason::UnderlayUnreachable,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::workers::gso_paths::LastGsoError;
    use crate::workers::udp::{self, UnderlaySockets};

    struct SenderLab {
        sender: UnderlaySender,
        receiver: Arc<Socket>,
        report: LastGsoError,
        counters: Arc<Counters>,
    }

    fn lab() -> SenderLab {
        let underlay = UnderlaySockets::bind([127, 0, 0, 1].into(), 0, 6, false).unwrap();
        let (report, counters) = (LastGsoError::default(), Arc::default());
        let receiver = underlay.receivers[0].clone();
        let paths = GsoPaths::new(false, report.clone());
        let senders = underlay.senders;
        let sender = UnderlaySender::new(senders, receiver.clone(), 0, paths, Arc::clone(&counters));
        SenderLab { sender, receiver, report, counters }
    }

    /// Sends three datagrams of 100 bytes as one message.
    fn send(lab: &mut SenderLab, to: SocketAddr) -> Vec<usize> {
        let (sender, ecn) = (0, Ecn::NotEct);
        let bytes = &[7; 300];
        let message = UdpSendMessage { sender, to, ecn, bytes, size: 100, first: 0, fragments: false };
        lab.sender.send(Duration::ZERO, &[message])
    }

    #[test]
    fn what_the_kernel_does_not_segment_is_sent_one_by_one() {
        let mut lab = lab();
        // A socket without checksums: EINVAL for UDP_SEGMENT, and for nothing else.
        lab.sender.with_socket(0, |s| udp::set(s, libc::SOL_SOCKET, libc::SO_NO_CHECK, 1)).unwrap();
        let to = lab.receiver.local_addr().unwrap().as_socket().unwrap();
        assert!(send(&mut lab, to).is_empty());
        let snapshot = lab.counters.snapshot(0);
        assert_eq!((snapshot.get("udp_sends"), snapshot.get("udp_gso_refused")), (3, 1));
        assert_eq!(lab.sender.max_segments(to.ip(), 100, Duration::from_secs(1)), 1);
        assert_eq!(lab.sender.max_segments(to.ip(), 100, Duration::from_secs(61)), MAX_UDP_GSO_SEGMENTS);
        assert!(lab.report.lock().unwrap().is_none(), "forgotten again");
    }

    #[test]
    fn what_the_kernel_does_not_send_at_all_says_nothing_about_segmentation() {
        let mut lab = lab();
        // A socket bound to the loopback address cannot send to other hosts: the kernel returns
        // EINVAL for every datagram.
        let to: SocketAddr = "192.0.2.1:4789".parse().unwrap();
        assert!(send(&mut lab, to).is_empty());
        let snapshot = lab.counters.snapshot(0);
        assert_eq!(snapshot.get("udp_sends"), 0);
        assert_eq!(snapshot.drops(DropReason::UnderlayUnreachable), 3);
        assert_eq!(lab.sender.max_segments(to.ip(), 100, Duration::ZERO), MAX_UDP_GSO_SEGMENTS);
        assert!(lab.report.lock().unwrap().is_none());
    }
}
