//! Decides when tombstones are replaced by lists of keys. A list costs as much gossip as a few entries, so it waits for
//! many tombstones, or for a long time.

use std::time::Duration;

use vxmesh_datapath::core::Now;

use super::ClusterContext;

const TOMBSTONE_REVIEW_INTERVAL: Duration = Duration::from_secs(10);
/// A node collects its tombstones when it has this many, and half as many as live entries.
const MIN_COLLECTED_TOMBSTONES: usize = 16;
/// Fewer tombstones go after this time.
const MAX_TOMBSTONE_AGE: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
pub(super) struct TombstoneCollector {
    next_review: Now,
    /// When a review has first found the present tombstones.
    waiting_since: Option<Now>,
}

impl TombstoneCollector {
    /// Frees the memory of tombstones by replacing them with lists of keys, once they are many or old. `has_synced`
    /// says whether this node has compared its tables with a member's since its start. A node that was restored from a
    /// backup does not know all its own live keys before that.
    pub(super) fn tick(&mut self, local: &mut ClusterContext, now: Now, has_synced: bool) {
        if now < self.next_review || local.store_failed || local.removed_by().is_some() {
            return;
        }
        self.next_review = now + TOMBSTONE_REVIEW_INTERVAL;
        if !has_synced && local.replica.others().next().is_some() {
            return;
        }

        // This node's own tombstones give way to a list of its live keys.
        let (live, tombstones) = local.replica.own_counts();
        if tombstones > 0 {
            self.waiting_since.get_or_insert(now);
        } else {
            self.waiting_since = None;
        }
        let is_old = self.waiting_since.is_some_and(|since| now >= since + MAX_TOMBSTONE_AGE);
        if (is_old || tombstones >= MIN_COLLECTED_TOMBSTONES.max(live / 2)) && local.replica.list_live_keys() {
            self.waiting_since = None;
        }

        // Tombstones that no node owns, such as those of networks, give way to a list of deleted keys. The live member
        // with the lowest id writes it, since two would only write similar lists.
        if local.replica.has_many_unowned_tombstones() && local.membership.up().all(|peer| local.me() < peer.id) {
            local.replica.list_deleted_keys();
        }
    }
}
