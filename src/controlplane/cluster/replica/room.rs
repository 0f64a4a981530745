//! Refuses this node's own writes before other nodes would have to evict entries for them, and warns ahead of that.

use super::super::entry::{NodeId, SignedEntry};
use super::budget::{self, BudgetAccount};
use super::{ReplacedEntries, Replica};

/// Own writes may fill this much of the budget. The rest is for what other nodes write at the same time.
const WRITABLE_PERCENT: usize = 80;
/// `status` warns when this much of what may be written is used.
const ROOM_WARNING_PERCENT: usize = 80;

/// A limit for own writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteLimit {
    Pool,
    Total,
}

/// An entry's cost without its version, whose encoding grows by itself. 0 for a tombstone.
fn live_cost(entry: &SignedEntry) -> usize {
    match entry.body {
        Some(_) => budget::cost(&SignedEntry { version: Default::default(), ..entry.clone() }),
        None => 0,
    }
}

fn rounded_megabytes(bytes: usize) -> usize {
    (bytes + (1 << 19)) >> 20
}

impl Replica {
    /// Fails if a change has added what does not fit. `replaced` has the entries from before the change. A change that
    /// needs no more room than before always fits.
    pub(crate) fn check_room(&self, replaced: &ReplacedEntries) -> Result<(), String> {
        let owned_grew = self.has_grown(replaced, true);
        let unowned_grew = self.has_grown(replaced, false);

        for limit in self.reached_limits(100) {
            let applies = match limit {
                // Within its share, a node's own entries take nothing from the pool.
                WriteLimit::Pool => unowned_grew || (owned_grew && self.budget.exceeds_share(&self.me())),
                WriteLimit::Total => owned_grew || unowned_grew,
            };
            if applies {
                return Err(format!("the cluster's tables are full, because {}", self.explain(limit)));
            }
        }
        Ok(())
    }

    /// Whether the changed entries with an owner (`owned`), or those without, need more room than before the change.
    fn has_grown(&self, replaced: &ReplacedEntries, owned: bool) -> bool {
        let mut bytes_before = 0;
        let mut bytes_after = 0;
        for (key, before) in replaced {
            if key.owner().is_some() == owned && !budget::is_essential(key) {
                bytes_before += before.as_ref().map_or(0, live_cost);
                bytes_after += self.entry(key).map_or(0, live_cost);
            }
        }
        bytes_after > bytes_before
    }

    /// A sentence for each limit that is near.
    pub fn room_warnings(&self) -> impl Iterator<Item = String> {
        self.reached_limits(ROOM_WARNING_PERCENT).map(|limit| {
            let (used, room) = self.usage(limit);
            let percent = used / (room / 100).max(1);
            format!("the cluster's tables are {percent} % full, because {}", self.explain(limit))
        })
    }

    /// The limits of which more than `percent` are used.
    fn reached_limits(&self, percent: usize) -> impl Iterator<Item = WriteLimit> {
        [WriteLimit::Pool, WriteLimit::Total].into_iter().filter(move |limit| {
            let (used, room) = self.usage(*limit);
            used > room / 100 * percent
        })
    }

    /// The used bytes, and how many may be.
    fn usage(&self, limit: WriteLimit) -> (usize, usize) {
        let used = self.budget.used(BudgetAccount::Live);
        let limits = self.budget.limits[BudgetAccount::Live as usize];
        match limit {
            WriteLimit::Pool => (used.pool, limits.pool / 100 * WRITABLE_PERCENT),
            WriteLimit::Total => (used.total, limits.total / 100 * WRITABLE_PERCENT),
        }
    }

    fn node_name(&self, id: NodeId) -> String {
        self.node(&id).map_or_else(|| format!("{id:?}"), |node| node.name.clone())
    }

    fn heaviest_author_name(&self, share: usize) -> String {
        self.budget.heaviest_author(share).map(|id| self.node_name(id)).unwrap_or_default()
    }

    /// Says what uses up a limit, and what the user can do.
    fn explain(&self, limit: WriteLimit) -> String {
        let (used, room) = self.usage(limit);
        let taken = format!("use {} of {} MB", rounded_megabytes(used), rounded_megabytes(room));
        match limit {
            WriteLimit::Pool => format!(
                "entries beyond the per-host quota {taken} ({} uses the most): remove unused networks and \
                 services, shorten their labels, or spread containers over more hosts",
                self.heaviest_author_name(self.budget.share)
            ),
            WriteLimit::Total => format!(
                "the entries of all hosts {taken} ({} uses the most): remove unused hosts, networks and \
                 containers, or set up a second cluster",
                self.heaviest_author_name(0)
            ),
        }
    }
}
