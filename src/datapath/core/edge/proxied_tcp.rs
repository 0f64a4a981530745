//! What the switch remembers of a TCP connection between a container and the edge process.
//!
//! The edge's kernel would answer a container whatever has become of the peer outside, so the container's own timeouts
//! would never expire. The switch therefore withholds segments that the peer would not have answered.

use std::time::Duration;

use crate::core::Now;
use crate::core::conntrack::TcpSegment;
use crate::wire::frame::tcp::{ACK, FIN, RST, SYN};

/// TCP_KEEPINTVL is at least a second. A container that sends keepalives faster gets no more probes for that.
const MIN_PEER_PROBE_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(crate) struct ProxiedTcp {
    /// The sequence number of the container's SYN. `None` for ingress, and for connections older than this daemon.
    syn: Option<u32>,
    /// The edge's latest acknowledgement number.
    acknowledged: Option<u32>,
    /// When the container has sent the keepalive that waits for the peer's answer.
    keepalive: Option<Now>,
    /// Whether the container has completed the handshake.
    is_established: bool,
    /// Whether the container has then sent a FIN or an RST, which the edge's kernel acts on by itself.
    is_closed: bool,
    /// Whether the peer has stopped acknowledging data.
    is_stalled: bool,
}

/// What becomes of a container's segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SegmentFate {
    Forward,
    /// A keepalive: it goes on once the peer has answered one of the edge.
    ProbePeer,
    /// The same, and the probe is under way.
    AwaitPeer,
    /// Data for a peer that acknowledges nothing.
    Drop,
}

impl ProxiedTcp {
    pub(crate) fn opened_by(syn: &TcpSegment) -> ProxiedTcp {
        ProxiedTcp { syn: Some(syn.sequence), ..ProxiedTcp::default() }
    }

    /// Whether a segment shows that the container no longer has this connection. A container that gives up connect(2)
    /// sends nothing. It only resets a late SYN-ACK, or uses the port again with another sequence number.
    pub(crate) fn is_abandoned(&self, segment: &TcpSegment) -> bool {
        self.syn.is_some_and(|syn| match segment.opens() {
            true => segment.sequence != syn,
            false => segment.rst() && !self.is_established && segment.sequence.wrapping_sub(syn) <= 1,
        })
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed
    }

    #[inline]
    pub(crate) fn edge_sends(&mut self, segment: &TcpSegment) {
        if segment.ack() {
            self.acknowledged = Some(segment.acknowledged);
        }
    }

    #[inline]
    pub(crate) fn container_sends(&mut self, segment: &TcpSegment, now: Now) -> SegmentFate {
        self.is_established |= segment.flags & (SYN | RST) == 0;
        // RFC 9293 section 3.8.4. Linux probes a zero window with the same segment.
        let is_keepalive = segment.flags & (SYN | ACK | RST | FIN) == ACK
            && segment.len <= 1
            && self.acknowledged == Some(segment.sequence.wrapping_add(1));
        if is_keepalive {
            if self.keepalive.is_some_and(|sent| now < sent + MIN_PEER_PROBE_INTERVAL) {
                return SegmentFate::AwaitPeer;
            }
            self.keepalive = Some(now);
            return SegmentFate::ProbePeer;
        }
        if self.is_stalled && segment.len > 0 && !segment.rst() {
            return SegmentFate::Drop;
        }
        self.is_closed |= self.is_established && (segment.fin() || segment.rst());
        SegmentFate::Forward
    }

    /// Records whether the peer answers. Returns the sequence number of a keepalive that may go on now.
    pub(crate) fn set_peer(&mut self, answers: bool) -> Option<u32> {
        self.is_stalled = !answers;
        self.keepalive.take_if(|_| answers)?;
        Some(self.acknowledged?.wrapping_sub(1))
    }
}
