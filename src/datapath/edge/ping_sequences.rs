//! Tells flows apart on an ICMP datagram socket (a "ping socket", icmp(7)).
//!
//! The kernel gives all requests of such a socket the same identifier. Each request therefore leaves with a sequence
//! number of the edge's own, which leads back to the flow and to the container's number.

use std::net::IpAddr;

use super::echo::ICMP_ECHO_HEADER_LEN;
use crate::core::edge::EdgeFlowId;
use crate::core::edge::message::{EchoMessage, EdgeReport, MAX_EGRESS_ECHO_LEN, RelayedIcmpError};

/// Where an echo message has its sequence number (RFC 792).
const ECHO_SEQUENCE_OFFSET: usize = 6;

#[derive(Clone, Copy, Debug)]
pub(super) struct SentEcho {
    pub(super) flow: EdgeFlowId,
    pub(super) to: IpAddr,
    /// The container's.
    pub(super) sequence: u16,
}

/// The last 65,536 requests, by the sequence number with which they have left.
#[derive(Debug, Default)]
pub(super) struct PingSequences {
    sent: Vec<SentEcho>,
    next: u16,
}

impl PingSequences {
    /// Returns the sequence number to send.
    pub(super) fn assign(&mut self, echo: SentEcho) -> u16 {
        let sequence = self.next;
        self.next = sequence.wrapping_add(1);
        match self.sent.get_mut(usize::from(sequence)) {
            Some(oldest) => *oldest = echo,
            None => self.sent.push(echo),
        }
        sequence
    }

    /// The request to `to` that an echo message belongs to.
    fn request_of(&self, message: &[u8], to: IpAddr) -> Option<SentEcho> {
        let sequence = u16::from_be_bytes(*message.get(ECHO_SEQUENCE_OFFSET..)?.first_chunk()?);
        self.sent.get(usize::from(sequence)).copied().filter(|sent| sent.to == to)
    }

    /// The kernel has checked the message's type, identifier and checksum.
    pub(super) fn reply(
        &self,
        from: IpAddr,
        ttl: u8,
        traffic_class: u8,
        bytes: &[u8],
    ) -> Option<(SentEcho, EdgeReport)> {
        // A host outside may answer with more than it was sent.
        let sent = self.request_of(bytes, from).filter(|_| bytes.len() <= MAX_EGRESS_ECHO_LEN)?;
        let payload = bytes.get(ICMP_ECHO_HEADER_LEN..)?.to_vec();
        let reply = EchoMessage { ttl, traffic_class, sequence: sent.sequence, payload };
        Some((sent, EdgeReport::EchoReply { flow: sent.flow, reply }))
    }

    /// The socket's queue quotes the whole request. The switch expects the quote to begin with the sequence number.
    pub(super) fn error(&self, to: IpAddr, mut error: RelayedIcmpError) -> Option<(SentEcho, EdgeReport)> {
        let sent = self.request_of(&error.quote, to)?;
        error.quote.splice(..ICMP_ECHO_HEADER_LEN, sent.sequence.to_be_bytes());
        Some((sent, EdgeReport::IcmpError { flow: sent.flow, error }))
    }
}
