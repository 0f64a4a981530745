//! The SWIM datagram: a header, and piggybacked membership updates.
//!
//! The encoding is postcard's. Between header and updates is their count, as a big-endian u16. A member takes about 44
//! bytes with an IPv4 address, so some 25 fit into a datagram.

use foca::{Header, Member, Message};

use super::SwimPeer;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SwimPacket {
    /// The message, with sender and receiver.
    pub header: Header<SwimPeer>,
    /// Piggybacked membership updates.
    pub news: Vec<Member<SwimPeer>>,
}

impl SwimPacket {
    /// Decodes a packet. `None` if the bytes are not exactly one packet of a kind that is in use.
    pub fn decode(bytes: &[u8]) -> Option<SwimPacket> {
        let (header, rest) = postcard::take_from_bytes::<Header<SwimPeer>>(bytes).ok()?;
        match header.message {
            Message::Broadcast => return None,
            // These have no list of updates, not even an empty one.
            Message::Announce | Message::TurnUndead => {
                return if rest.is_empty() { Some(SwimPacket { header, news: Vec::new() }) } else { None };
            }
            _ => {}
        }

        let (count, mut rest) = rest.split_first_chunk::<2>()?;
        let mut news = Vec::new();
        for _ in 0..u16::from_be_bytes(*count) {
            let (member, after) = postcard::take_from_bytes(rest).ok()?;
            news.push(member);
            rest = after;
        }
        if rest.is_empty() { Some(SwimPacket { header, news }) } else { None }
    }

    /// Returns the bytes for [`SwimPacket::decode`].
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = encoded(&self.header);
        if !matches!(self.header.message, Message::Announce | Message::TurnUndead) {
            // The number fits: a packet comes from a datagram or has one item, never 2^16.
            bytes.extend((self.news.len() as u16).to_be_bytes());
            for member in &self.news {
                bytes.extend(encoded(member));
            }
        }
        bytes
    }

    /// Returns the peer that the header names besides sender and receiver.
    pub(super) fn third(&self) -> Option<&SwimPeer> {
        match &self.header.message {
            Message::PingReq { target, .. } | Message::IndirectAck { target, .. } => Some(target),
            Message::IndirectPing { origin, .. } | Message::ForwardedAck { origin, .. } => Some(origin),
            _ => None,
        }
    }
}

fn encoded<T: serde::Serialize>(item: &T) -> Vec<u8> {
    postcard::to_vec(item).expect("structs of numbers fit into a buffer that grows")
}
