//! Connections of clients outside that no container has answered yet.
//!
//! After a restart the daemon does not know the clients who came by way of other hosts before. A new
//! client may then get the port of such a client. The container takes the new SYN for a segment of the
//! connection that it has, and acknowledges other bytes than the SYN. The new client must get another
//! port, or its answer would end the connection. A switch that knows the earlier client answers the SYN
//! in the same way.

use std::time::Duration;

use super::Flow;
use crate::core::Now;
use crate::core::conntrack::{Ends, INGRESS_SYN_TIMEOUT, Segment};
use crate::core::map::{self, Map};

/// All calls that are remembered at a time.
const MOST: usize = 8192;
/// Old calls are looked for this often at most.
const PURGE: Duration = Duration::from_secs(1);
/// A SYN may be repeated while the answer is on its way. Then the next segment of the container may
/// acknowledge the first bytes of the client, too.
const FIRST_BYTES: u32 = 1 << 20;

#[derive(Debug)]
struct Call {
    at: Now,
    /// The sequence number of the SYN. `None` if the container has a connection with these ends
    /// already.
    syn: Option<u32>,
    /// The flow, for a client of this host.
    flow: Option<Flow>,
}

/// A bounded table of calls, by the ends that the container sees.
#[derive(Debug)]
pub struct Handshakes {
    calls: Map<Ends, Call>,
    purged: Now,
}

impl Handshakes {
    /// An empty table. `seed` keys the look-ups.
    pub fn new(seed: u64) -> Handshakes {
        Handshakes { calls: map::map(seed), purged: Now::ZERO }
    }

    /// A client's SYN goes to a container.
    pub fn call(&mut self, ends: Ends, syn: &Segment, flow: Option<Flow>, now: Now) {
        if now >= self.purged + PURGE {
            self.purged = now;
            self.calls.retain(|_, call| call.at + INGRESS_SYN_TIMEOUT > now);
        }
        if self.calls.len() < MOST {
            self.calls.insert(ends, Call { at: now, syn: Some(syn.sequence), flow });
        }
    }

    /// Whether a container's segment is of another connection than the one that a client has just
    /// begun. The answer to the client's SYN ends the question.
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

    /// The container has had a connection with these ends for longer than the client who has just
    /// called. Returns the client's flow.
    pub fn give_up(&mut self, ends: &Ends) -> Option<Flow> {
        let call = self.calls.get_mut(ends)?;
        call.syn = None;
        call.flow.take()
    }

    /// Whether the container has a connection with these ends that this daemon does not know.
    pub fn is_taken(&self, ends: &Ends) -> bool {
        !self.calls.is_empty() && self.calls.get(ends).is_some_and(|call| call.syn.is_none())
    }
}
