//! Ingress TCP handshakes that no container has answered yet, to detect source port collisions.
//!
//! After a restart, the daemon may not know the clients that entered at other hosts before. A new client may then get
//! the source port of such a client. The container answers the new SYN with a challenge ACK (RFC 5961 section 4) for
//! the connection that it has. The new client must get another port, or its RST would end that connection. A switch
//! that knows the earlier client answers the SYN in the same way.

use std::time::Duration;

use super::EdgeFlowId;
use crate::core::Now;
use crate::core::collections::map::{self, SeededMap};
use crate::core::conntrack::{FlowKey, INGRESS_SYN_TIMEOUT, TcpSegment};

const MAX_INGRESS_HANDSHAKES: usize = 8192;
/// The minimum time between two searches for expired handshakes.
const HANDSHAKE_PURGE_INTERVAL: Duration = Duration::from_secs(1);
/// How far beyond the SYN an ACK still belongs to the new connection. A SYN may be retransmitted while the SYN-ACK is
/// on its way. The container's next segment may then acknowledge the client's first bytes too.
const FIRST_ACK_WINDOW: u32 = 1 << 20;

#[derive(Debug)]
struct IngressHandshake {
    at: Now,
    /// The sequence number of the SYN. `None` if the container has a connection with this flow key already.
    syn: Option<u32>,
    /// `None` if the client entered at another host.
    flow: Option<EdgeFlowId>,
}

/// A bounded table of handshakes, by the flow key that the container sees.
#[derive(Debug)]
pub struct IngressHandshakes {
    pending: SeededMap<FlowKey, IngressHandshake>,
    purged: Now,
}

impl IngressHandshakes {
    /// `seed` keys the hash table.
    pub fn new(seed: u64) -> IngressHandshakes {
        IngressHandshakes { pending: map::map(seed), purged: Now::ZERO }
    }

    /// Records a client's SYN on its way to a container.
    pub fn call(&mut self, flow_key: FlowKey, syn: &TcpSegment, flow: Option<EdgeFlowId>, now: Now) {
        if now >= self.purged + HANDSHAKE_PURGE_INTERVAL {
            self.purged = now;
            self.pending.retain(|_, call| call.at + INGRESS_SYN_TIMEOUT > now);
        }
        if self.pending.len() < MAX_INGRESS_HANDSHAKES {
            self.pending.insert(flow_key, IngressHandshake { at: now, syn: Some(syn.sequence), flow });
        }
    }

    /// Whether a container's segment belongs to an older connection than the handshake with its key. A segment that
    /// acknowledges the SYN removes the handshake.
    pub(crate) fn is_of_older_connection(&mut self, flow_key: &FlowKey, segment: &TcpSegment) -> bool {
        if self.pending.is_empty() || segment.rst() {
            return false;
        }
        let Some(IngressHandshake { syn: Some(syn), .. }) = self.pending.get(flow_key) else { return false };
        let bytes = segment.acknowledged.wrapping_sub(syn.wrapping_add(1));
        if bytes < FIRST_ACK_WINDOW {
            self.pending.remove(flow_key);
        }
        bytes >= FIRST_ACK_WINDOW
    }

    /// Marks the key as taken by an older connection. Returns the new client's flow.
    pub fn give_up(&mut self, flow_key: &FlowKey) -> Option<EdgeFlowId> {
        let call = self.pending.get_mut(flow_key)?;
        call.syn = None;
        call.flow.take()
    }

    /// Whether the container has a connection with this flow key that this daemon does not know.
    pub fn is_taken(&self, flow_key: &FlowKey) -> bool {
        !self.pending.is_empty() && self.pending.get(flow_key).is_some_and(|call| call.syn.is_none())
    }
}
