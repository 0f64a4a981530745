//! Reads the parts of a packet that balancing needs: ports, TCP flags and numbers, fragments.

use crate::core::conntrack::TcpSegment;
use crate::wire::frame::{IpFragment, Net, View, protocol};

/// A packet as balancing needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransportPacket {
    /// A whole packet or a first fragment, with ports.
    Headed {
        /// Source and destination port.
        ports: (u16, u16),
        /// The TCP header; `None` for other transports.
        segment: Option<TcpSegment>,
        /// The IP fragment's position; `None` for a whole packet.
        piece: Option<IpFragment>,
    },
    /// A fragment without the transport's header.
    Later(IpFragment),
    /// Too short for a transport header.
    Short,
    /// Any transport that is not balanced.
    Other,
}

impl TransportPacket {
    /// Reads what flow tracking needs of a TCP, UDP or SCTP packet, above all its ports. For a packet without them, the
    /// variant says why. `view` must be of this `frame`.
    pub fn read(frame: &[u8], view: &View) -> TransportPacket {
        // The least length of the transport header, in bytes.
        let header = match view.protocol {
            _ if !matches!(view.net, Net::V4 | Net::V6) => return TransportPacket::Other,
            protocol::TCP => 20,
            protocol::UDP => 8,
            protocol::SCTP => 12,
            _ => return TransportPacket::Other,
        };

        // Of a fragmented packet, only the first fragment has the ports.
        let piece = view.piece(frame);
        if let Some(piece) = piece.filter(|piece| !piece.is_first()) {
            return TransportPacket::Later(piece);
        }
        let Some(transport) = frame.get(view.l4..view.end).filter(|t| t.len() >= header) else {
            return TransportPacket::Short;
        };

        let source_port = u16::from_be_bytes([transport[0], transport[1]]);
        let destination_port = u16::from_be_bytes([transport[2], transport[3]]);
        let segment = match view.protocol {
            protocol::TCP => TcpSegment::read(transport, view.end.saturating_sub(view.payload)),
            _ => None,
        };
        TransportPacket::Headed { ports: (source_port, destination_port), segment, piece }
    }
}
