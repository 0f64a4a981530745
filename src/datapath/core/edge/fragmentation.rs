//! Carries a container's DF bit to the edge process.
//!
//! A UDP socket does not tell whether a datagram had DF, so the switch says it by the source port in the edge's
//! namespace.

use super::EDGE_FLOW_PORT;

/// What happens to a datagram above the path MTU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub(crate) enum Fragmentation {
    /// It is fragmented, and smaller ones have DF (IP_PMTUDISC_WANT). For senders that no ICMP error can reach.
    AsNeeded = EDGE_FLOW_PORT,
    /// Its sender gets "fragmentation needed" or "packet too big" (IP_PMTUDISC_DO; RFC 4787, REQ-13).
    Forbidden = 2003,
    /// This host or a router fragments it (IP_PMTUDISC_DONT).
    Allowed = 2004,
}

impl Fragmentation {
    pub(crate) fn source_port(self) -> u16 {
        self as u16
    }

    pub(crate) fn of_source_port(port: u16) -> Fragmentation {
        let mut known = [Fragmentation::Forbidden, Fragmentation::Allowed].into_iter();
        known.find(|known| known.source_port() == port).unwrap_or(Fragmentation::AsNeeded)
    }
}
