//! Reads the parts of a packet that balancing needs: ports, TCP flags and numbers, fragments.

use crate::wire::frame::tcp::{ACK, FIN, FLAGS, RST, SYN};
use crate::wire::frame::{Net, Piece, View, protocol};

/// The header of a TCP segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segment {
    /// Its flags.
    pub flags: u8,
    /// Its sequence number.
    pub sequence: u32,
    /// Its acknowledgement number.
    pub acknowledged: u32,
    /// Bytes of payload.
    pub len: u32,
}

impl Segment {
    fn read(tcp: &[u8], len: usize) -> Option<Segment> {
        let header = tcp.first_chunk::<20>()?;
        let number = |at: usize| u32::from_be_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
        let (sequence, acknowledged) = (number(4), number(8));
        Some(Segment { flags: header[FLAGS], sequence, acknowledged, len: len as u32 })
    }

    /// A SYN with this sequence number.
    pub(super) fn opening(sequence: u32) -> Segment {
        Segment { flags: SYN, sequence, acknowledged: 0, len: 0 }
    }

    /// Whether the segment opens a connection.
    pub fn opens(&self) -> bool {
        self.flags & (SYN | ACK | RST | FIN) == SYN
    }

    pub(super) fn syn(&self) -> bool {
        self.flags & SYN != 0
    }

    /// Whether the sender closes its direction.
    pub fn fin(&self) -> bool {
        self.flags & FIN != 0
    }

    pub(super) fn ack(&self) -> bool {
        self.flags & ACK != 0
    }

    /// Whether the segment resets the connection.
    pub fn rst(&self) -> bool {
        self.flags & RST != 0
    }

    /// The sequence number after this segment. SYN and FIN count as one byte each.
    pub(super) fn end(&self) -> u32 {
        let len = self.len.wrapping_add(u32::from(self.syn())).wrapping_add(u32::from(self.fin()));
        self.sequence.wrapping_add(len)
    }

    /// The same numbers for an answer that acknowledges other bytes: the container has another
    /// connection with the ports of this SYN.
    pub fn of_another(&self) -> (u32, u32, u8) {
        (0, self.sequence, ACK)
    }

    /// Sequence number, acknowledgement number and flags of the reset that answers a segment
    /// without a connection (RFC 9293 section 3.10.7.1).
    pub fn refusal(&self) -> (u32, u32, u8) {
        if self.ack() { (self.acknowledged, 0, RST) } else { (0, self.end(), RST | ACK) }
    }
}

/// A packet as balancing needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packet {
    /// A whole packet or a first fragment, with ports.
    Headed {
        /// Source and destination port.
        ports: (u16, u16),
        /// The TCP header; `None` for other transports.
        segment: Option<Segment>,
        /// The fragment header; `None` for a whole packet.
        piece: Option<Piece>,
    },
    /// A fragment without the transport's header.
    Later(Piece),
    /// Too short for a transport header.
    Short,
    /// Any transport that is not balanced.
    Other,
}

impl Packet {
    /// Looks at a packet. `view` must be of this `frame`.
    pub fn read(frame: &[u8], view: &View) -> Packet {
        let header = match view.protocol {
            _ if !matches!(view.net, Net::V4 | Net::V6) => return Packet::Other,
            protocol::TCP => 20,
            protocol::UDP => 8,
            protocol::SCTP => 12,
            _ => return Packet::Other,
        };
        let piece = view.piece(frame);
        if let Some(piece) = piece.filter(|piece| !piece.is_first()) {
            return Packet::Later(piece);
        }
        let Some(transport) = frame.get(view.l4..view.end).filter(|t| t.len() >= header) else {
            return Packet::Short;
        };
        let port = |at: usize| u16::from_be_bytes([transport[at], transport[at + 1]]);
        let segment = match view.protocol {
            protocol::TCP => Segment::read(transport, view.end.saturating_sub(view.payload)),
            _ => None,
        };
        Packet::Headed { ports: (port(0), port(2)), segment, piece }
    }
}
