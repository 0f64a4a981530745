//! Grace periods for the endpoints of unreachable nodes. Users and DNS do not see them, but the node may come back.
//!
//! | silent for less than | the node's endpoints |
//! | --- | --- |
//! | five minutes | keep their flows, since the host may only have paused |
//! | a day | prevent the removal of their network |
//! | any time | keep their addresses, until the node is removed |

use std::time::Duration;

use super::local::GRACE;
use super::{Machine, Output};
use crate::core::Now;
use crate::core::cluster::entry::{EndpointBody, NodeId};
use crate::core::tables::Id;

/// How long a node may be silent before flows to its endpoints end.
const SILENCE: Duration = Duration::from_secs(5 * 60);
/// How long a silent node's endpoints prevent the removal of their network.
const PATIENCE: Duration = Duration::from_secs(24 * 3600);

impl Machine {
    /// Returns a network's hidden endpoints that still prevent its removal: their nodes have been silent for
    /// less than a day. The time before this node's start does not count.
    pub fn hidden_endpoints(&self, now: Now, network: &Id) -> impl Iterator<Item = (NodeId, &EndpointBody)> {
        let network = *network;
        let recent = move |node: &NodeId| !self.is_visible(now, node) && self.silence(now, node) < PATIENCE;
        self.endpoints()
            .filter(move |(node, of, ..)| *of == network && recent(node))
            .map(|(node, _, _, body)| (node, body))
    }

    /// Whether a member does not answer, but may only have paused: the data plane keeps the
    /// member's endpoints, and nobody else sees them.
    pub fn is_silent(&self, now: Now, id: &NodeId) -> bool {
        self.local.admitted.contains_key(id) && !self.is_visible(now, id) && self.silence(now, id) < SILENCE
    }

    /// How long a node has been silent. The time before this node's start does not count.
    pub(super) fn silence(&self, now: Now, id: &NodeId) -> Duration {
        now.saturating_sub(self.down_since(id).unwrap_or(self.local.started))
    }

    /// Emits an output when a grace period has expired, which changes [`Machine::is_silent`] without any other event.
    pub(super) fn review_silence(&mut self, now: Now) {
        if self.next_silence.is_some_and(|at| at <= now) {
            self.local.outputs.push_back(Output::Visible);
            self.expect_silence(now);
        }
    }

    /// Schedules the next [`Machine::review_silence`].
    pub(super) fn expect_silence(&mut self, now: Now) {
        let unheard = [self.local.started + GRACE, self.local.started + SILENCE];
        let down = self.local.down.values().map(|since| *since + SILENCE);
        self.next_silence = unheard.into_iter().chain(down).filter(|at| *at > now).min();
    }
}
