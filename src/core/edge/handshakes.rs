//! Ingress TCP handshakes that no container has answered yet, to detect source port collisions.
//!
//! After a restart, the daemon may not know the clients that entered at other hosts before. A new client may then get
//! the source port of such a client. The container answers the new SYN with a challenge ACK (RFC 5961 section 4) for
//! the connection that it has. The new client must get another port, or its RST would end that connection. A switch
//! that knows the earlier client answers the SYN in the same way.

use std::time::Duration;

use super::Flow;
use crate::core::Now;
use crate::core::conntrack::{Ends, INGRESS_SYN_TIMEOUT, Segment};
use crate::core::map::{self, Map};

const MOST: usize = 8192;
/// The minimum time between two searches for expired handshakes.
const PURGE: Duration = Duration::from_secs(1);
/// How far beyond the SYN an ACK still belongs to the new connection. A SYN may be retransmitted while the SYN-ACK is
/// on its way. The container's next segment may then acknowledge the client's first bytes too.
const FIRST_BYTES: u32 = 1 << 20;

#[derive(Debug)]
struct Call {
    at: Now,
    /// The sequence number of the SYN. `None` if the container has a connection with this flow key already.
    syn: Option<u32>,
    /// `None` if the client entered at another host.
    flow: Option<Flow>,
}

/// A bounded table of handshakes, by the flow key that the container sees.
#[derive(Debug)]
pub struct Handshakes {
    calls: Map<Ends, Call>,
    purged: Now,
}

impl Handshakes {
    /// `seed` keys the hash table.
    pub fn new(seed: u64) -> Handshakes {
        Handshakes { calls: map::map(seed), purged: Now::ZERO }
    }

    /// Records a client's SYN on its way to a container.
    pub fn call(&mut self, ends: Ends, syn: &Segment, flow: Option<Flow>, now: Now) {
        if now >= self.purged + PURGE {
            self.purged = now;
            self.calls.retain(|_, call| call.at + INGRESS_SYN_TIMEOUT > now);
        }
        if self.calls.len() < MOST {
            self.calls.insert(ends, Call { at: now, syn: Some(syn.sequence), flow });
        }
    }

    /// Whether a container's segment belongs to an older connection than the handshake with its key. A segment that
    /// acknowledges the SYN removes the handshake.
    pub fn is_strange(&mut self, ends: &Ends, segment: &Segment) -> bool {
        if self.calls.is_empty() || segment.rst() {
            return false;
        }
        let Some(Call { syn: Some(syn), .. }) = self.calls.get(ends) else { return false };
        let bytes = segment.acknowledged.wrapping_sub(syn.wrapping_add(1));
        if bytes < FIRST_BYTES {
            self.calls.remove(ends);
        }
        bytes >= FIRST_BYTES
    }

    /// Marks the key as taken by an older connection. Returns the new client's flow.
    pub fn give_up(&mut self, ends: &Ends) -> Option<Flow> {
        let call = self.calls.get_mut(ends)?;
        call.syn = None;
        call.flow.take()
    }

    /// Whether the container has a connection with this flow key that this daemon does not know.
    pub fn is_taken(&self, ends: &Ends) -> bool {
        !self.calls.is_empty() && self.calls.get(ends).is_some_and(|call| call.syn.is_none())
    }
}
