//! Flow keys that one shard publishes for the others.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::key::FlowKey;
use crate::core::collections::map::{self, SeededMap};

/// A multiset that all clones share. A key stays until each table that has inserted it has removed it.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedFlowKeys {
    counts: Arc<Mutex<SeededMap<FlowKey, usize>>>,
    /// How many keys have ever left the set.
    removals: Arc<AtomicU64>,
    /// The keys that this clone has found while `removals` was `removals_seen`. Their next packets need no lock.
    found: SeededMap<FlowKey, ()>,
    removals_seen: u64,
}

impl SharedFlowKeys {
    /// Keys the hash, unless the set is in use. Containers choose the flow keys, and must not make them collide.
    pub(crate) fn seed(&mut self, seed: u64) {
        self.found = map::map(seed);
        let mut counts = self.lock();
        if counts.is_empty() {
            *counts = map::map(seed);
        }
    }

    pub(crate) fn insert(&self, key: FlowKey) {
        *self.lock().entry(key).or_default() += 1;
    }

    pub(crate) fn remove(&self, key: &FlowKey) {
        let mut counts = self.lock();
        let Some(count) = counts.get_mut(key) else { return };
        *count -= 1;
        if *count == 0 {
            counts.remove(key);
            self.removals.fetch_add(1, Relaxed);
        }
    }

    /// A key that is not in the set takes the lock each time, so do not ask for each packet of such a flow.
    pub(crate) fn contains(&mut self, key: &FlowKey) -> bool {
        let removals = self.removals.load(Relaxed);
        if removals != self.removals_seen {
            self.removals_seen = removals;
            self.found.clear();
        }
        if self.found.contains_key(key) {
            return true;
        }

        let is_shared = self.lock().contains_key(key);
        if is_shared {
            self.found.insert(*key, ());
        }
        is_shared
    }

    fn lock(&self) -> MutexGuard<'_, SeededMap<FlowKey, usize>> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
