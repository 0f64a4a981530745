//! Seeded choices.

use std::collections::BTreeMap;

use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};

pub(crate) struct ChaosRng(ChaCha8Rng);

impl ChaosRng {
    pub(crate) fn new(seed: u64) -> ChaosRng {
        ChaosRng(ChaCha8Rng::seed_from_u64(seed))
    }

    pub(crate) fn below(&mut self, n: usize) -> usize {
        (self.0.next_u64() % n as u64) as usize
    }

    pub(crate) fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }

    pub(crate) fn pick<T>(&mut self, among: impl IntoIterator<Item = T>) -> Option<T> {
        let mut among = Vec::from_iter(among);
        (!among.is_empty()).then(|| among.swap_remove(self.below(among.len())))
    }

    /// Picks one item of each class.
    pub(crate) fn one_of_each<C: Ord, T>(&mut self, items: impl IntoIterator<Item = (C, T)>) -> Vec<T> {
        let mut classes: BTreeMap<C, Vec<T>> = BTreeMap::new();
        for (class, item) in items {
            classes.entry(class).or_default().push(item);
        }
        classes.into_values().filter_map(|items| self.pick(items)).collect()
    }
}
