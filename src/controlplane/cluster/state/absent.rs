//! Grace periods for the endpoints of unreachable nodes. Users and DNS do not see them, but the node may come back.
//!
//! | silent for less than | the node's endpoints |
//! | --- | --- |
//! | five minutes | keep their flows, since the host may only have paused |
//! | a day | prevent the removal of their network |
//! | any time | keep their addresses, names and ports, until the node is removed |

use std::time::Duration;

use vxmesh_datapath::core::Now;

use super::local::STARTUP_GRACE_PERIOD;
use super::{ClusterOutput, ClusterState};
use crate::cluster::entry::{EndpointBody, NodeId};
use crate::tables::Id;

/// After a start, members that have not answered within this time are doubted. A client whose SYN has gone to one of
/// them meanwhile gets another backend with its retransmission, after a second.
pub(super) const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a node may be silent before flows to its endpoints end.
const ABSENT_FLOW_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// How long a silent node's endpoints prevent the removal of their network.
const ABSENT_NETWORK_HOLD: Duration = Duration::from_secs(24 * 3600);

impl ClusterState {
    /// Returns a network's hidden endpoints that still prevent its removal: their nodes have been silent for
    /// less than a day. The time before this node's start does not count.
    pub(crate) fn hidden_endpoints(&self, now: Now, network: &Id) -> impl Iterator<Item = (NodeId, &EndpointBody)> {
        self.endpoints_on(*network)
            .filter(move |(node, ..)| !self.is_visible(now, node) && self.silence(now, node) < ABSENT_NETWORK_HOLD)
            .map(|(node, _, _, body)| (node, body))
    }

    /// Whether a member does not answer, but may only have paused: the data plane keeps the
    /// member's endpoints, and nobody else sees them.
    pub fn is_silent(&self, now: Now, id: &NodeId) -> bool {
        self.local.admitted.contains_key(id) && !self.is_visible(now, id) && self.silence(now, id) < ABSENT_FLOW_TIMEOUT
    }

    /// Whether a member counts as visible only because this node has just started, and is late with its first answer.
    pub(crate) fn is_unheard(&self, now: Now, id: &NodeId) -> bool {
        let has_answered = *id == self.me() || self.is_up(id) || self.early_responders.contains(id);
        self.first_answer_deadline.is_none() && self.is_visible(now, id) && !has_answered
    }

    /// Records a response over TCP. While a start asks for copies of its data directory, it gets no datagrams.
    pub(super) fn record_early_response(&mut self, now: Now, from: NodeId) {
        let is_early = !self.until_known(now).is_zero() && !self.is_up(&from);
        if is_early && self.early_responders.insert(from) && self.first_answer_deadline.is_none() {
            self.local.outputs.push_back(ClusterOutput::Visible);
        }
    }

    /// Emits an output when [`ClusterState::is_unheard`] begins to hold.
    pub(super) fn review_first_answers(&mut self, now: Now) {
        if self.first_answer_deadline.take_if(|deadline| *deadline <= now).is_some() {
            self.local.outputs.push_back(ClusterOutput::Visible);
        }
    }

    /// How long a node has been silent. The time before this node's start does not count.
    pub(super) fn silence(&self, now: Now, id: &NodeId) -> Duration {
        now.saturating_sub(self.down_since(id).unwrap_or(self.local.started))
    }

    /// Emits an output when a grace period has expired, which changes [`ClusterState::is_silent`] without any other
    /// event.
    pub(super) fn review_silence(&mut self, now: Now) {
        if self.next_silence.is_some_and(|at| at <= now) {
            self.local.outputs.push_back(ClusterOutput::Visible);
            self.expect_silence(now);
        }
    }

    /// Schedules the next [`ClusterState::review_silence`].
    pub(super) fn expect_silence(&mut self, now: Now) {
        let unheard = [self.local.started + STARTUP_GRACE_PERIOD, self.local.started + ABSENT_FLOW_TIMEOUT];
        let down = self.local.down.values().map(|since| *since + ABSENT_FLOW_TIMEOUT);
        self.next_silence = unheard.into_iter().chain(down).filter(|at| *at > now).min();
    }
}
