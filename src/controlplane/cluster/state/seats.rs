//! Who may become a voter, as far as this node is concerned.
//!
//! A compromised member can admit fake members to gain a quorum (a Sybil attack). The number of voters therefore grows
//! only by members that have passed a probation, in which everybody sees them. The seat of a lost voter is filled at
//! once, by the longest-serving member: hosts that live for hours would otherwise lose their quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use vxmesh_datapath::core::Now;

use super::ClusterContext;
use crate::cluster::entry::{EntryKey, NodeId};
use crate::compact::CollectBTree;

/// How long voters must have known a member before it may take a new seat.
const VOTER_PROBATION: Duration = Duration::from_secs(24 * 3600);
/// New members skip the probation for this long after a node is first joined by another.
pub(super) const CLUSTER_SETUP_PERIOD: Duration = Duration::from_secs(3600);
/// New members of a young cluster vote within this time, so a longer wait is the probation.
pub(super) const VOTE_EXPECTED_WITHIN: Duration = Duration::from_secs(60);
/// How long the seat of a lost voter waits for a member. A cluster that has shrunk for good must not keep open seats.
const VACANCY_LIFETIME: Duration = Duration::from_secs(3600);
/// Members that this node has known for this long come first. The version of an admission can be backdated.
const SENIORITY_PERIOD: Duration = Duration::from_secs(3600);

/// The voters' seats, and those that are vacant.
#[derive(Debug, Default)]
pub(super) struct VoterSeats {
    /// Until when new members vote at once; [`Now::MAX`] while this node is alone.
    pub(super) setup_end: Now,
    voters: BTreeSet<NodeId>,
    /// The number of voters before the latest losses.
    seats: usize,
    vacant_until: Now,
    /// Members that have lost their seats, and when. Their probation begins anew: otherwise a compromised voter could
    /// fall silent, leave its seat to a fake member, return, and repeat that.
    unseated: BTreeMap<NodeId, Now>,
    /// The members that this node vouches for only because seats are vacant.
    pub(super) stand_ins: BTreeSet<NodeId>,
}

impl VoterSeats {
    /// Call this after each decision.
    pub(super) fn update(&mut self, local: &ClusterContext, now: Now) {
        let voters = local.voters();
        if now >= self.vacant_until {
            self.seats = self.voters.len();
        }
        if voters.len() < self.voters.len() {
            self.vacant_until = now + VACANCY_LIFETIME;
        }
        self.seats = self.seats.max(voters.len());
        self.unseated.extend(self.voters.difference(&voters).map(|id| (*id, now)));
        self.unseated.retain(|id, _| local.replica.is_member(id));
        self.voters = voters;
    }

    /// A node that has just joined takes its cluster for young, until it gets no vote. As a stand-in, it would
    /// otherwise let all members skip the probation.
    pub(super) fn review_setup(&mut self, local: &ClusterContext, now: Now) {
        if !self.voters.contains(&local.me()) && now >= local.started + VOTE_EXPECTED_WITHIN {
            self.setup_end = self.setup_end.min(now);
        }
    }

    pub(super) fn has_passed_probation(&self, local: &ClusterContext, now: Now, id: &NodeId) -> bool {
        let since = self.unseated.get(id).or(local.admitted.get(id));
        now < self.setup_end || since.is_some_and(|since| now >= *since + VOTER_PROBATION)
    }

    /// One member for each vacant seat. All voters must choose the same, so the order of admission decides.
    pub(super) fn choose_stand_ins(&self, local: &ClusterContext, now: Now) -> BTreeSet<NodeId> {
        let vacant = self.seats.saturating_sub(self.voters.len());
        if vacant == 0 || now >= self.vacant_until {
            return BTreeSet::new();
        }
        let mut candidates = candidates(local, &self.voters);
        candidates.sort_by_cached_key(|id| {
            let is_new = local.admitted.get(id).is_none_or(|since| now < *since + SENIORITY_PERIOD);
            (is_new, local.replica.entry(&EntryKey::Member(*id)).map(|admission| admission.version), *id)
        });
        candidates.into_iter().take(vacant).into_set()
    }
}

/// The other members that are up, do not vote, and mean to stay and to vote.
pub(super) fn candidates(local: &ClusterContext, voters: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let mut candidates = local.up();
    candidates.retain(|id| {
        let is_staying = local.replica.node(id).is_some_and(|node| !node.leaving);
        !voters.contains(id) && is_staying && !local.abstains(id)
    });
    candidates
}
