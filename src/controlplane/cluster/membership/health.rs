//! Lifeguard's local health multiplier (arXiv 1707.00788): a node whose probes fail considers that it may be the slow
//! one, and lengthens its timeouts.

use std::collections::BTreeMap;
use std::time::Duration;

use foca::ProbeNumber;
use vxmesh_datapath::core::Now;

use super::SwimPeer;
use crate::cluster::entry::NodeId;

/// From 0 (healthy) to 8, at which all timeouts are nine times as long.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LocalHealth(u8);

impl LocalHealth {
    const WORST: u8 = 8;

    pub(super) fn score(self) -> u8 {
        self.0
    }

    pub(super) fn better(&mut self) {
        self.0 = self.0.saturating_sub(1);
    }

    pub(super) fn worse(&mut self, by: usize) {
        self.0 = usize::from(self.0).saturating_add(by).min(Self::WORST.into()) as u8;
    }

    /// Returns how long to wait where a healthy node would wait for `time`.
    pub(super) fn scale_timeout(self, time: Duration) -> Duration {
        time.saturating_mul(1 + u32::from(self.0))
    }
}

/// The SWIM probe in flight.
#[derive(Clone, Debug)]
pub(super) struct SwimProbe {
    pub(super) peer: SwimPeer,
    pub(super) number: ProbeNumber,
    /// `None` once the ack has been timed.
    sent: Option<Now>,
    pub(super) answered: bool,
    /// The members asked for an indirect probe (ping-req).
    relays: BTreeMap<NodeId, RelayAck>,
}

/// A relay's answer to the ping that goes along with a ping-req. It stands for Lifeguard's nack: if relays answer while
/// the peer does not, the fault is not on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RelayAck {
    /// Expected by then, to judge by the relay's round trips.
    Due(Now),
    Received,
}

impl SwimProbe {
    pub(super) fn new(now: Now, peer: SwimPeer, number: ProbeNumber) -> SwimProbe {
        SwimProbe { peer, number, sent: Some(now), answered: false, relays: BTreeMap::new() }
    }

    /// The round-trip time, if this is the peer's first direct ack of the probe.
    pub(super) fn time_ack(&mut self, now: Now, from: &SwimPeer, number: ProbeNumber) -> Option<Duration> {
        let sent = self.sent.take_if(|_| *from == self.peer && number == self.number)?;
        Some(now.saturating_sub(sent))
    }

    pub(super) fn relayed_by(&mut self, relay: NodeId, ack_due: Now) {
        self.relays.insert(relay, RelayAck::Due(ack_due));
    }

    /// Records an answer. Returns whether the peer itself has answered for the first time.
    pub(super) fn answer(&mut self, from: &SwimPeer, number: ProbeNumber) -> bool {
        if number != self.number {
            return false;
        }
        if let Some(ack) = self.relays.get_mut(&from.id) {
            *ack = RelayAck::Received;
        }
        let first = *from == self.peer && !self.answered;
        self.answered |= first;
        first
    }

    /// Returns how much a failed probe worsens this node's health: the number of relays that did not answer,
    /// or 1 if there were none. Suspects do not count, because their silence is nothing new.
    pub(super) fn health_penalty(&self, now: Now, suspected: impl Fn(&NodeId) -> bool) -> usize {
        if self.relays.is_empty() {
            return usize::from(!suspected(&self.peer.id));
        }

        // The probe of a near peer ends before a far relay can answer. But if no relay has answered, the long round
        // trips may be this node's own fault.
        let has_any_ack = self.relays.values().any(|ack| *ack == RelayAck::Received);
        let silent = self.relays.iter().filter(|(_, ack)| match ack {
            RelayAck::Due(due) => *due <= now || !has_any_ack,
            RelayAck::Received => false,
        });
        silent.filter(|(id, _)| !suspected(id)).count()
    }
}
