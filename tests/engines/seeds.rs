//! The seeds of the tests of Compose, and draws from them.

use std::ops::Range;

use rand_chacha::ChaCha8Rng;
use rand_core::Rng;

/// The seeds in `VXMESH_COMPOSE_SEEDS`, such as `3,7`, or else the `default`.
pub(crate) fn chosen_seeds(default: Range<u64>) -> Vec<u64> {
    match std::env::var("VXMESH_COMPOSE_SEEDS") {
        Ok(list) => list.split(',').map(|seed| seed.parse().unwrap()).collect(),
        Err(_) => default.collect(),
    }
}

pub(crate) fn below(rng: &mut ChaCha8Rng, limit: usize) -> usize {
    rng.next_u32() as usize % limit
}

pub(crate) fn pick<T: Copy>(rng: &mut ChaCha8Rng, choices: &[T]) -> T {
    choices[below(rng, choices.len())]
}
