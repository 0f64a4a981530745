//! Raises the [`HistoryFloor`], so that the tables follow the size of the living cluster.
//!
//! A member verifies each decision by the one before it. The floor therefore never passes a removal that a member has
//! not settled, and a host that was off catches up. A host that holds the floor down for too long is removed.

use std::time::Duration;

use vxmesh_datapath::core::Now;

use super::ClusterState;
use crate::cluster::entry::NodeId;
use crate::cluster::extensions;
use crate::cluster::replica::{HistoryFloor, MIN_KEPT_DECISIONS};

const HISTORY_REVIEW_INTERVAL: Duration = Duration::from_secs(10);
/// The floor rises by at least this many decisions at a time.
const HISTORY_FLOOR_STEP: u64 = 16;
/// How long the floor waits after the last member has caught up. That member may have admitted others, or kept a
/// removed node's networks, and anti-entropy needs some rounds to tell.
const HISTORY_FLOOR_DELAY: Duration = Duration::from_secs(60);
/// More pins would not fit into an entry, nor their decisions into the answer to a join.
const MAX_PINNED_DECISIONS: usize = 3000;
/// A silent member that has missed this many removals is removed too. Their records take about a quarter of the longest
/// answer to a join.
pub(super) const MAX_MISSED_REMOVALS: usize = 512;
/// How long such a member must have been silent, however fast the others come and go.
const LAGGING_MEMBER_SILENCE: Duration = Duration::from_secs(3600);

impl ClusterState {
    pub(super) fn review_history(&mut self, now: Now) {
        if now < self.next_history_review {
            return;
        }
        self.next_history_review = now + HISTORY_REVIEW_INTERVAL;
        let is_long = self.local.replica.next_decision() > MIN_KEPT_DECISIONS;
        let may_write = !self.local.store_failed && self.removed_by().is_none() && !self.has_missed_history();
        if !is_long || !may_write {
            return;
        }
        let present = self.local.replica.floor_in_effect();
        let floor = self.higher_floor(now, present.decision).unwrap_or(present);
        if floor != self.local.replica.history_floor() {
            self.write(now, HistoryFloor::KEY, Some(extensions::body(&floor)));
        }
        self.remove_lagging(now);
    }

    /// The next floor, if it is due and this node is the one to write it.
    fn higher_floor(&mut self, now: Now, present: u64) -> Option<HistoryFloor> {
        let replica = &self.local.replica;
        let settled = replica.members().map(|id| replica.settled_by(&id)).min()?;
        let highest = settled.min(replica.next_decision().saturating_sub(MIN_KEPT_DECISIONS));

        // The delay of a floor runs from when all members have first allowed it, and only while they still do.
        let worthwhile = present + HISTORY_FLOOR_STEP..=highest;
        self.allowed_floor.take_if(|(floor, _)| !worthwhile.contains(floor));
        if self.allowed_floor.is_none() && !worthwhile.is_empty() {
            self.allowed_floor = Some((highest, now));
        }

        let (decision, since) = self.allowed_floor?;
        if now < since + HISTORY_FLOOR_DELAY || !self.is_first_voter() {
            return None;
        }
        let floor = replica.floor_at(decision);
        if floor.pinned.len() <= MAX_PINNED_DECISIONS { Some(floor) } else { None }
    }

    fn remove_lagging(&mut self, now: Now) {
        let replica = &self.local.replica;
        let mut removals = replica.decisions().filter(|(_, decision)| !decision.change.removed.is_empty());
        let Some((number, _)) = removals.nth(MAX_MISSED_REMOVALS - 1) else { return };
        let lagging: Vec<NodeId> = replica.others().filter(|id| replica.settled_by(id) < number).collect();
        drop(removals);
        self.remove_silent(now, lagging, LAGGING_MEMBER_SILENCE);
    }

    /// Whether the cluster has forgotten decisions that this node lacks, so that it cannot follow later ones. This
    /// happens to a node of which the others have heard too late. All members that answer must bear the floor out,
    /// because any one of them can write it.
    pub fn has_missed_history(&self) -> bool {
        let replica = &self.local.replica;
        let floor = replica.history_floor().decision;
        if floor <= replica.next_decision() {
            return false;
        }
        let up = self.up();
        !up.is_empty() && up.iter().all(|id| replica.settled_by(id) >= floor)
    }
}
