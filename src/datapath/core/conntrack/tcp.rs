//! The TCP state machine of a middlebox: it follows the flags, and checks no sequence numbers.

use serde::{Deserialize, Serialize};

use crate::wire::frame::tcp::{ACK, FIN, FLAGS, RST, SYN};

/// The fields of a TCP header that conntrack reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TcpSegment {
    pub flags: u8,
    pub sequence: u32,
    pub acknowledged: u32,
    /// Bytes of payload.
    pub len: u32,
}

impl TcpSegment {
    pub(crate) fn read(tcp: &[u8], len: usize) -> Option<TcpSegment> {
        let header = tcp.first_chunk::<20>()?;
        let sequence = u32::from_be_bytes([header[4], header[5], header[6], header[7]]);
        let acknowledged = u32::from_be_bytes([header[8], header[9], header[10], header[11]]);
        Some(TcpSegment { flags: header[FLAGS], sequence, acknowledged, len: len as u32 })
    }

    /// A SYN with this sequence number.
    pub(crate) fn opening(sequence: u32) -> TcpSegment {
        TcpSegment { flags: SYN, sequence, acknowledged: 0, len: 0 }
    }

    /// Whether this is a SYN without ACK, RST or FIN.
    pub fn opens(&self) -> bool {
        self.flags & (SYN | ACK | RST | FIN) == SYN
    }

    pub(crate) fn syn(&self) -> bool {
        self.flags & SYN != 0
    }

    pub fn fin(&self) -> bool {
        self.flags & FIN != 0
    }

    pub(crate) fn ack(&self) -> bool {
        self.flags & ACK != 0
    }

    pub(crate) fn rst(&self) -> bool {
        self.flags & RST != 0
    }

    /// The sequence number after this segment. SYN and FIN count as one byte each.
    pub(crate) fn end(&self) -> u32 {
        let len = self.len.wrapping_add(u32::from(self.syn())).wrapping_add(u32::from(self.fin()));
        self.sequence.wrapping_add(len)
    }

    /// Sequence number, acknowledgement number and flags of an ACK that does not acknowledge this SYN. It stands for
    /// the challenge ACK (RFC 5961 section 4) of a server that already has a connection with these ports.
    pub(crate) fn of_another(&self) -> (u32, u32, u8) {
        (0, self.sequence, ACK)
    }

    /// Sequence number, acknowledgement number and flags of the reset that answers a segment
    /// without a connection (RFC 9293 section 3.10.7.1).
    pub fn refusal(&self) -> (u32, u32, u8) {
        if self.ack() { (self.acknowledged, 0, RST) } else { (0, self.end(), RST | ACK) }
    }
}

/// The end of a connection that has sent a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FlowSide {
    Client,
    Server,
}

/// A [`TcpState`] without its FINs. Saved flows contain it, so the variants are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum TcpPhase {
    /// SYN_SENT: the server has not answered.
    Opening,
    /// SYN_RECV: the server has sent its SYN-ACK.
    Answered,
    /// ESTABLISHED, or half-closed.
    Open,
    /// Both sides have sent FIN, or one side RST.
    Closed,
}

/// The state of a tracked connection, in one byte.
///
/// Bits are only ever set, so a closed connection still shows how far its handshake got. A new connection with the
/// same ports needs a new state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TcpState(u8);

// Saved flows and return paths contain the two FIN bits, so their values are frozen.
const CLIENT_FIN: u8 = 1;
const SERVER_FIN: u8 = 2;
const BOTH_FINS: u8 = CLIENT_FIN | SERVER_FIN;
const SYN_ACK_SEEN: u8 = 4;
const HANDSHAKE_DONE: u8 = 8;
const TCP_CLOSED: u8 = 16;

impl TcpState {
    pub(crate) const SYN_SENT: TcpState = TcpState(0);
    pub(crate) const SYN_RECV: TcpState = TcpState(SYN_ACK_SEEN);
    pub(crate) const ESTABLISHED: TcpState = TcpState(SYN_ACK_SEEN | HANDSHAKE_DONE);
    /// The bits that [`TcpState::fins`] uses.
    pub(crate) const FIN_MASK: u8 = BOTH_FINS;

    /// The inverse of [`TcpState::phase`] and [`TcpState::fins`]. Ignores the other bits of `fins`.
    pub(crate) fn restore(phase: TcpPhase, fins: u8) -> TcpState {
        let mut state = match phase {
            TcpPhase::Opening => TcpState::SYN_SENT,
            TcpPhase::Answered => TcpState::SYN_RECV,
            TcpPhase::Open => TcpState::ESTABLISHED,
            TcpPhase::Closed => TcpState(TcpState::ESTABLISHED.0 | TCP_CLOSED),
        };
        state.add_fins(fins & BOTH_FINS);
        state
    }

    /// Advances the state by a segment.
    #[inline]
    pub(crate) fn see(&mut self, sender: FlowSide, segment: &TcpSegment) {
        match (sender, segment.flags & (SYN | ACK)) {
            (FlowSide::Client, ACK) if self.is_answered() => self.0 |= HANDSHAKE_DONE,
            (FlowSide::Server, flags) if flags == SYN | ACK => self.0 |= SYN_ACK_SEEN,
            _ => {}
        }
        if segment.fin() {
            self.see_fin(sender);
        }
        if segment.rst() {
            self.close();
        }
    }

    #[inline]
    pub(crate) fn see_fin(&mut self, sender: FlowSide) {
        self.add_fins(if sender == FlowSide::Client { CLIENT_FIN } else { SERVER_FIN });
    }

    #[inline]
    fn add_fins(&mut self, fins: u8) {
        self.0 |= fins;
        if self.is_time_wait() {
            self.close();
        }
    }

    /// Skips the rest of the handshake.
    #[inline]
    pub(crate) fn establish(&mut self) {
        self.0 |= TcpState::ESTABLISHED.0;
    }

    /// Closes the connection as an RST does: without TIME-WAIT.
    #[inline]
    pub(crate) fn close(&mut self) {
        self.0 |= TCP_CLOSED;
    }

    pub(crate) fn phase(self) -> TcpPhase {
        match self.is_half_open() {
            true if self.is_answered() => TcpPhase::Answered,
            true => TcpPhase::Opening,
            false if self.is_closed() => TcpPhase::Closed,
            false => TcpPhase::Open,
        }
    }

    /// The sides that have sent FIN: 1 for the client, 2 for the server.
    #[inline]
    pub(crate) fn fins(self) -> u8 {
        self.0 & BOTH_FINS
    }

    /// Whether the server has accepted the connection, which may have closed since.
    #[inline]
    pub(crate) fn is_answered(self) -> bool {
        self.0 & SYN_ACK_SEEN != 0
    }

    /// Whether the client still waits for the server's first answer.
    #[inline]
    pub(crate) fn is_opening(self) -> bool {
        self.0 & (SYN_ACK_SEEN | TCP_CLOSED) == 0
    }

    /// Whether the handshake is still under way.
    #[inline]
    pub(crate) fn is_half_open(self) -> bool {
        self.0 & (HANDSHAKE_DONE | TCP_CLOSED) == 0
    }

    /// Whether any side has sent FIN or RST.
    #[inline]
    pub(crate) fn is_closing(self) -> bool {
        self.0 & (BOTH_FINS | TCP_CLOSED) != 0
    }

    /// Whether both sides have sent FIN, or one side RST.
    #[inline]
    pub(crate) fn is_closed(self) -> bool {
        self.0 & TCP_CLOSED != 0
    }

    /// Whether both sides have sent FIN, so that one of them holds the ports in TIME-WAIT.
    #[inline]
    pub(crate) fn is_time_wait(self) -> bool {
        self.fins() == BOTH_FINS
    }
}

#[cfg(test)]
mod tests {
    use super::FlowSide::{Client, Server};
    use super::*;

    const HANDSHAKE: [(FlowSide, u8); 3] = [(Client, SYN), (Server, SYN | ACK), (Client, ACK)];

    fn after(mut state: TcpState, segments: &[(FlowSide, u8)]) -> TcpState {
        for &(sender, flags) in segments {
            state.see(sender, &TcpSegment { flags, sequence: 0, acknowledged: 0, len: 0 });
        }
        state
    }

    #[test]
    fn the_handshake_needs_its_three_steps_in_order() {
        let phases = [1, 2, 3].map(|steps| after(TcpState::SYN_SENT, &HANDSHAKE[..steps]).phase());
        assert_eq!(phases, [TcpPhase::Opening, TcpPhase::Answered, TcpPhase::Open]);
        let strays = [(Client, ACK), (Client, SYN | ACK), (Server, ACK), (Server, SYN)];
        assert_eq!(after(TcpState::SYN_SENT, &strays), TcpState::SYN_SENT);
    }

    #[test]
    fn only_fins_of_both_sides_lead_to_time_wait() {
        let half = after(TcpState::ESTABLISHED, &[(Client, FIN | ACK), (Client, FIN | ACK)]);
        assert!(half.is_closing() && !half.is_closed());
        let (closed, reset) = (after(half, &[(Server, FIN | ACK)]), after(half, &[(Server, RST)]));
        assert!(closed.is_closed() && closed.is_time_wait());
        assert!(reset.is_closed() && !reset.is_time_wait());
    }

    #[test]
    fn a_refused_connection_stays_closed_and_unanswered() {
        let refused = after(TcpState::SYN_SENT, &[(Server, RST | ACK)]);
        assert!(!refused.is_answered() && !refused.is_opening() && !refused.is_half_open());
        assert_eq!(after(refused, &HANDSHAKE).phase(), TcpPhase::Closed);
    }

    #[test]
    fn the_saved_form_keeps_the_phase_and_the_fins() {
        for phase in [TcpPhase::Opening, TcpPhase::Answered, TcpPhase::Open, TcpPhase::Closed] {
            for (sender, fins) in [(Client, 1), (Server, 2)] {
                let state = after(TcpState::restore(phase, !TcpState::FIN_MASK), &[(sender, FIN)]);
                assert_eq!((state.phase(), state.fins()), (phase, fins));
                assert_eq!(TcpState::restore(phase, fins), state);
            }
        }
    }
}
