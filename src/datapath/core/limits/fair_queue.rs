//! Active queue management under overload: approximate fair dropping, with CoDel's notion of a standing queue.
//!
//! Frames from all other hosts wait in one FIFO queue, so a flood from one container would delay everybody's
//! frames. While the queueing delay stays above its target, each sender gets a quota of frames per window, and only
//! senders above the quota lose frames. Dropping a frame costs far less than delivering it, so the queue drains.

use std::hash::Hash;
use std::time::Duration;

use crate::core::Now;
use crate::core::collections::map::{self, SeededMap};

/// The target queueing delay. One bulk TCP stream keeps a queue of 4 to 6 ms, and a worker that was descheduled for
/// some milliseconds finds a longer one.
const TARGET_QUEUE_DELAY: Duration = Duration::from_millis(10);
/// How often the quota is adapted.
const FAIR_SHARE_WINDOW: Duration = Duration::from_millis(5);
/// The smallest quota, in frames per window: 6,400 a second.
const MIN_FAIR_SHARE: u32 = 32;

/// The per-sender quotas of one queue.
#[derive(Debug)]
pub struct FairShare<K> {
    /// The quota, in frames per sender and window; `None` while there is no overload.
    share: Option<u32>,
    /// The frames of each sender in this window. Empty while there is no overload.
    taken: SeededMap<K, u32>,
    /// The largest number in `taken`.
    max: u32,
    /// The minimum queueing delay in this window. As in CoDel, a burst that drains does not raise it.
    waited: Duration,
    window_ends: Now,
}

impl<K: Hash + Eq> FairShare<K> {
    /// Starts without limits. `seed` keys the hash table.
    pub fn new(seed: u64) -> FairShare<K> {
        FairShare { share: None, taken: map::map(seed), max: 0, waited: Duration::MAX, window_ends: Now::ZERO }
    }

    /// Whether there is an overload.
    #[inline]
    pub(crate) fn is_limiting(&self) -> bool {
        self.share.is_some()
    }

    /// Whether to accept a frame of this sender. Costs nothing while there is no overload.
    #[inline]
    pub fn admit(&mut self, sender: impl FnOnce() -> K) -> bool {
        self.share.is_none_or(|share| self.take(sender(), share))
    }

    fn take(&mut self, sender: K, share: u32) -> bool {
        let taken = self.taken.entry(sender).or_default();
        let admitted = *taken < share;
        *taken += u32::from(admitted);
        self.max = self.max.max(*taken);
        admitted
    }

    /// Records the queueing delay of the newest frame just dequeued; zero if the queue is empty.
    pub(crate) fn record_delay(&mut self, now: Now, waited: Duration) {
        self.waited = self.waited.min(waited);
        if now < self.window_ends {
            return;
        }

        self.share = self.next_share(self.waited > TARGET_QUEUE_DELAY);
        self.taken.clear();
        self.max = 0;
        self.waited = Duration::MAX;
        self.window_ends = now + FAIR_SHARE_WINDOW;
    }

    fn next_share(&self, late: bool) -> Option<u32> {
        match self.share {
            // The first window only measures the senders' rates.
            None if late => Some(u32::MAX),
            None => None,
            // A lone sender delays only itself.
            Some(u32::MAX) if self.taken.len() < 2 => None,
            Some(share) if late => Some((share.min(self.max) / 4 * 3).max(MIN_FAIR_SHARE)),
            // All senders are far below the quota.
            Some(share) if self.max < share / 2 => None,
            Some(share) => Some(share.saturating_add(share / 8)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A queue that is served at a fixed speed, and two senders.
    struct FairQueueSim {
        fair: FairShare<&'static str>,
        now: Now,
        /// The arrival and the sender of each waiting frame.
        queue: std::collections::VecDeque<(Now, &'static str)>,
        served: SeededMap<&'static str, u32>,
        dropped: SeededMap<&'static str, u32>,
        longest: Duration,
    }

    /// Frames served in a millisecond. Dropping is ten times as fast.
    const SERVED: u32 = 200;

    impl FairQueueSim {
        fn new() -> FairQueueSim {
            let queue = std::collections::VecDeque::new();
            let (served, dropped) = (map::map(1), map::map(2));
            let fair = FairShare::new(3);
            FairQueueSim { fair, now: Now::ZERO, queue, served, dropped, longest: Duration::ZERO }
        }

        /// Lets these frames arrive, and one millisecond pass.
        fn step(&mut self, frames: &[(&'static str, u32)]) {
            self.now += Duration::from_millis(1);
            for (sender, count) in frames {
                self.queue.extend((0..*count).map(|_| (self.now, *sender)));
            }
            let mut time = SERVED * 10;
            let mut newest = self.now;
            while time >= 10
                && let Some((came, sender)) = self.queue.pop_front()
            {
                newest = came;
                let admitted = self.fair.admit(|| sender);
                time -= if admitted { 10 } else { 1 };
                let count = if admitted { &mut self.served } else { &mut self.dropped };
                *count.entry(sender).or_default() += 1;
                self.longest = self.longest.max(self.now - came);
            }
            let waited = if self.queue.is_empty() { Duration::ZERO } else { self.now - newest };
            self.fair.record_delay(self.now, waited);
        }
    }

    #[test]
    fn a_flood_loses_frames_and_its_neighbour_loses_none() {
        let mut lab = FairQueueSim::new();
        for _ in 0..300 {
            lab.step(&[("flood", 500), ("victim", 2)]);
        }
        assert_eq!(lab.dropped.get("victim"), None);
        assert!(lab.dropped["flood"] > 50_000, "{:?}", lab.dropped);
        // The host still does nearly all that it can.
        assert!(lab.served["flood"] > 300 * SERVED / 2, "{:?}", lab.served);
        lab.longest = Duration::ZERO;
        for _ in 0..300 {
            lab.step(&[("flood", 500), ("victim", 2)]);
        }
        assert!(lab.longest < Duration::from_millis(40), "{:?}", lab.longest);
    }

    #[test]
    fn nobody_is_limited_where_the_host_keeps_up() {
        let mut lab = FairQueueSim::new();
        for n in 0..1000 {
            // Bursts that take 5 ms, and full load on average.
            lab.step(&[("burst", if n % 5 == 0 { 5 * SERVED } else { 0 })]);
        }
        assert!(lab.dropped.is_empty(), "{:?}", lab.dropped);
    }

    #[test]
    fn a_lone_sender_is_not_limited() {
        let mut lab = FairQueueSim::new();
        for _ in 0..300 {
            lab.step(&[("flood", 500)]);
        }
        assert!(lab.dropped.is_empty(), "{:?}", lab.dropped);
    }

    #[test]
    fn shares_end_with_the_overload() {
        let mut lab = FairQueueSim::new();
        for _ in 0..100 {
            lab.step(&[("flood", 500), ("victim", 2)]);
        }
        assert!(lab.fair.share.is_some());
        for _ in 0..300 {
            lab.step(&[("calm", 10)]);
        }
        assert_eq!(lab.fair.share, None);
        assert!(lab.fair.taken.is_empty());
    }

    #[test]
    fn one_long_wait_is_no_overload() {
        let mut fair = FairShare::new(1);
        for n in 0..100 {
            // A worker that had to wait for its core finds old frames, then none.
            fair.record_delay(Duration::from_millis(n), Duration::from_millis(n % 3 * 20));
            assert!(fair.admit(|| 1));
        }
        assert_eq!(fair.share, None);
    }
}
