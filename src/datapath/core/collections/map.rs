//! Hash maps with keys that attackers may choose.
//!
//! The seed is random for each daemon and comes from outside, so that nobody can make keys collide
//! on purpose. Never iterate over these maps where the order is visible.

/// A map whose hash is keyed by the seed given to [`map`].
pub type SeededMap<K, V> = std::collections::HashMap<K, V, foldhash::fast::FixedState>;

/// An empty map keyed by `seed`.
pub fn map<K, V>(seed: u64) -> SeededMap<K, V> {
    SeededMap::with_hasher(foldhash::fast::FixedState::with_seed(seed))
}
