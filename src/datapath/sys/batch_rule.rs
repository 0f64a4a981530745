//! Decides whether a thread that carries frames preempts other programs when it wakes. This is a pure function of what
//! the thread has seen.
//!
//! Preempting keeps the latency low. But under load, the thread then interrupts the very program that feeds it, once
//! for each packet, and never gets a batch. So a busy thread tries to do without, and goes on like that as long as:
//!
//! 1. **It stays busy.** Beside programs that want all cores, it gets only a small share.
//! 2. **Batches form.** A single client waits for each response, and gains nothing.
//! 3. **It gets a core soon.** A program that feeds it soon waits for the responses. Any other uses its whole slice,
//!    and a quiet neighbour would wait for that too.

use std::time::Duration;

/// The least time between two decisions. It spans several slices of other programs.
pub(super) const BATCH_REVIEW_INTERVAL: Duration = Duration::from_millis(25);

/// From this share of a core, a thread is busy.
const MIN_BUSY_PERCENT: u32 = 30;
/// With less work in a period, the CPU time went to something else, such as a new plan.
const MIN_BUSY_ITEMS: usize = 32;
/// A server answers a burst of requests within this time.
const MAX_SHORT_WAIT: Duration = Duration::from_micros(2500);
/// The share of a period that longer waits may take.
const MAX_LONG_WAITS_PERCENT: u32 = 20;
/// Each failed attempt doubles the pause before the next one, up to this. Attempts then take 3 % of the time.
const MAX_ATTEMPT_PAUSE: Duration = Duration::from_millis(800);

/// What a thread has done since the last decision.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WorkPeriod {
    pub(super) length: Duration,
    pub(super) cpu_time: Duration,
    /// Frames, or events of sockets.
    pub(super) items: usize,
    waits: usize,
    /// The sum of the waits above [`MAX_SHORT_WAIT`].
    long_waits: Duration,
}

impl WorkPeriod {
    /// `length` includes the wait for a core.
    pub(super) fn add_wait(&mut self, length: Duration) {
        self.waits += 1;
        if length > MAX_SHORT_WAIT {
            self.long_waits += length;
        }
    }

    fn is_busy(&self) -> bool {
        self.items >= MIN_BUSY_ITEMS && self.cpu_time * 100 >= self.length * MIN_BUSY_PERCENT
    }

    fn has_waited_long(&self) -> bool {
        self.long_waits * 100 > self.length * MAX_LONG_WAITS_PERCENT
    }
}

/// A thread's recent history.
#[derive(Clone, Copy, Debug)]
pub(super) struct BatchRule {
    /// The mean number of items for each wait that counts as a batch.
    min_batch: usize,
    is_batching: bool,
    /// What is left of the pause after a failed attempt.
    pause_left: Duration,
    /// The pause after the next failure.
    next_pause: Duration,
}

impl BatchRule {
    pub(super) fn new(min_batch: usize) -> BatchRule {
        BatchRule { min_batch, is_batching: false, pause_left: Duration::ZERO, next_pause: Duration::ZERO }
    }

    /// Whether the thread should let other programs finish, instead of preempting them.
    pub(super) fn is_batching(&self) -> bool {
        self.is_batching
    }

    pub(super) fn record_period(&mut self, period: &WorkPeriod) {
        if !self.is_batching {
            self.pause_left = self.pause_left.saturating_sub(period.length);
            self.is_batching = self.pause_left.is_zero() && period.is_busy();
            return;
        }

        let has_batches = period.items >= self.min_batch * period.waits;
        if period.is_busy() && has_batches && !period.has_waited_long() {
            self.next_pause /= 2;
        } else {
            self.is_batching = false;
            self.pause_left = self.next_pause;
            self.next_pause = (self.next_pause * 2).clamp(2 * BATCH_REVIEW_INTERVAL, MAX_ATTEMPT_PAUSE);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN_BATCH: usize = 6;

    /// A period with this share of a core, these frames, and this many waits, of which `long_waits` last 4 ms.
    fn period(cpu_percent: u32, items: usize, waits: usize, long_waits: usize) -> WorkPeriod {
        let length = BATCH_REVIEW_INTERVAL;
        let mut period = WorkPeriod { length, cpu_time: length * cpu_percent / 100, items, ..WorkPeriod::default() };
        for wait in 0..waits {
            period.add_wait(Duration::from_micros(if wait < long_waits { 4000 } else { 50 }));
        }
        period
    }

    /// The share of 1,000 periods in which the thread batches. The load looks different while it does.
    fn batching_share(rule: &mut BatchRule, preempting: WorkPeriod, batching: WorkPeriod) -> f64 {
        let mut periods = 0;
        for _ in 0..1000 {
            rule.record_period(if rule.is_batching() { &batching } else { &preempting });
            periods += u32::from(rule.is_batching());
        }
        f64::from(periods) / 1000.0
    }

    #[test]
    fn many_clients_are_batched_until_they_stop() {
        let mut rule = BatchRule::new(MIN_BATCH);
        assert_eq!(batching_share(&mut rule, period(60, 500, 400, 0), period(45, 1200, 20, 1)), 1.0);

        rule.record_period(&period(0, 0, 1, 1));
        assert!(!rule.is_batching());
    }

    #[test]
    fn a_thread_that_is_not_busy_with_traffic_never_stops_preempting() {
        let beside_busy_loops = period(15, 300, 50, 0);
        let building_a_plan = period(90, 3, 3, 0);
        for load in [beside_busy_loops, building_a_plan] {
            assert_eq!(batching_share(&mut BatchRule::new(MIN_BATCH), load, load), 0.0, "{load:?}");
        }
    }

    #[test]
    fn attempts_that_gain_nothing_or_delay_frames_become_rare() {
        let one_client = period(55, 200, 200, 0);
        let behind_whole_slices = period(40, 600, 20, 2);
        let with_a_small_share = period(10, 600, 20, 0);
        for batching in [one_client, behind_whole_slices, with_a_small_share] {
            let share = batching_share(&mut BatchRule::new(MIN_BATCH), period(55, 200, 200, 0), batching);
            assert!(0.0 < share && share < 0.04, "{batching:?}: {share}");
        }
    }

    #[test]
    fn an_idle_second_ends_the_pause_after_failed_attempts() {
        let mut rule = BatchRule::new(MIN_BATCH);
        let one_client = period(55, 200, 200, 0);
        batching_share(&mut rule, one_client, one_client);

        rule.record_period(&WorkPeriod { length: Duration::from_secs(1), ..WorkPeriod::default() });
        rule.record_period(&period(60, 500, 400, 0));
        assert!(rule.is_batching());
    }
}
