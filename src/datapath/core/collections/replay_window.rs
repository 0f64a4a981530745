//! Anti-replay window: remembers which counters were seen under one sender's key, as a bitmap in a ring of blocks
//! (RFC 6479).

/// Counters in a block.
const REPLAY_BLOCK_BITS: u64 = u64::BITS as u64;

/// A window of `(BLOCKS - 1) * 64` counters. The ring has one block more, because the window can
/// begin inside a block.
#[derive(Clone, Debug)]
pub struct ReplayWindow<const BLOCKS: usize> {
    /// One more than the highest seen counter.
    next: u64,
    seen: [u64; BLOCKS],
}

impl<const BLOCKS: usize> ReplayWindow<BLOCKS> {
    /// Counters that are further than this below the next one count as seen.
    pub const SIZE: u64 = (BLOCKS as u64 - 1) * REPLAY_BLOCK_BITS;

    /// A window in which all counters below `next` are seen, and no others.
    pub fn seen_below(next: u64) -> Self {
        let mut window = ReplayWindow { next, seen: [u64::MAX; BLOCKS] };
        window.seen[Self::place(next)] = bit(next) - 1;
        window
    }

    /// One more than the highest seen counter.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// Whether a counter has not been seen. Counters that are too old to tell count as seen.
    pub fn is_fresh(&self, counter: u64) -> bool {
        // Blocks past that of the highest seen counter still hold bits from the ring's previous lap.
        let begun = counter / REPLAY_BLOCK_BITS < self.next.div_ceil(REPLAY_BLOCK_BITS);
        !begun || self.next.saturating_sub(counter) <= Self::SIZE && self.seen[Self::place(counter)] & bit(counter) == 0
    }

    /// Marks a counter as seen. Returns whether it was fresh.
    pub fn mark(&mut self, counter: u64) -> bool {
        let fresh = self.is_fresh(counter);
        if fresh {
            // Clear the blocks that the window advances into.
            let unbegun = self.next.div_ceil(REPLAY_BLOCK_BITS)..=counter / REPLAY_BLOCK_BITS;
            for block in unbegun.take(BLOCKS) {
                self.seen[Self::place(block * REPLAY_BLOCK_BITS)] = 0;
            }

            self.next = self.next.max(counter.saturating_add(1));
            self.seen[Self::place(counter)] |= bit(counter);
        }
        fresh
    }

    /// The index of a counter's block in the ring.
    fn place(counter: u64) -> usize {
        (counter / REPLAY_BLOCK_BITS % BLOCKS as u64) as usize
    }
}

/// The bit of a counter in its block.
fn bit(counter: u64) -> u64 {
    1 << (counter % REPLAY_BLOCK_BITS)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn follow<const BLOCKS: usize>(first: u64, steps: &[(bool, u64)]) -> Result<(), TestCaseError> {
        let (mut window, mut seen) = (ReplayWindow::<BLOCKS>::seen_below(first), BTreeSet::new());
        for (forward, step) in steps {
            let next = window.next();
            let counter = if *forward { next.saturating_add(*step) } else { next - step.min(&next) };
            let is_new = counter >= first && !seen.contains(&counter);
            let fresh = is_new && u128::from(counter) + u128::from(ReplayWindow::<BLOCKS>::SIZE) >= next.into();
            prop_assert_eq!(window.is_fresh(counter), fresh, "{} at {}", counter, next);
            prop_assert_eq!(window.mark(counter), fresh);
            prop_assert!(!window.is_fresh(counter));
            prop_assert_eq!(window.next(), if fresh { next.max(counter.saturating_add(1)) } else { next });
            seen.insert(counter);
        }
        Ok(())
    }

    proptest! {
        /// Compares the window with a set of all seen counters. The first counter may be any, up to
        /// the last one.
        #[test]
        fn like_a_set(
            first in prop_oneof![0..300u64, any::<u64>(), u64::MAX - 300..=u64::MAX],
            steps in prop::collection::vec((any::<bool>(), 0..300u64), 1..200),
        ) {
            follow::<2>(first, &steps)?;
            follow::<3>(first, &steps)?;
            follow::<17>(first, &steps)?;
        }
    }

    #[test]
    fn what_is_asked_is_not_marked() {
        let mut window = ReplayWindow::<3>::seen_below(0);
        for counter in [0, 127, 128, u64::MAX] {
            assert!(window.is_fresh(counter) && window.is_fresh(counter), "{counter}");
            assert!(window.mark(counter) && !window.mark(counter), "{counter}");
        }
        assert!(!window.is_fresh(129));
    }

    #[test]
    fn a_long_way_forward_leaves_no_old_bits() {
        let mut window = ReplayWindow::<3>::seen_below(0);
        for counter in 0..192 {
            assert!(window.mark(counter));
        }
        assert!(window.mark(1_000));
        for counter in 1_001 - ReplayWindow::<3>::SIZE..1_000 {
            assert!(window.mark(counter), "{counter}");
        }
    }
}
