//! Flow keys that one shard publishes for the others.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::key::FlowKey;
use crate::core::collections::map::{self, SeededMap};

/// A set that all clones share. Each call takes a lock, so the packets of an established flow should not need one.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedFlowKeys(Arc<Mutex<SeededMap<FlowKey, ()>>>);

impl SharedFlowKeys {
    /// Keys the hash, unless the set is in use. Containers choose the flow keys, and must not make them collide.
    pub(crate) fn seed(&self, seed: u64) {
        let mut keys = self.lock();
        if keys.is_empty() {
            *keys = map::map(seed);
        }
    }

    pub(crate) fn insert(&self, key: FlowKey) {
        self.lock().insert(key, ());
    }

    pub(crate) fn remove(&self, key: &FlowKey) {
        self.lock().remove(key);
    }

    pub(crate) fn contains(&self, key: &FlowKey) -> bool {
        self.lock().contains_key(key)
    }

    fn lock(&self) -> MutexGuard<'_, SeededMap<FlowKey, ()>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
