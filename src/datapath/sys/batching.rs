//! Measures a thread's load, and gives the thread the policy SCHED_BATCH while [`BatchRule`] expects a gain from it.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

use super::batch_rule::{BATCH_REVIEW_INTERVAL, BatchRule, WorkPeriod};
use super::priority::{self, ForwardingPolicy};

/// For how long a thread has had the policy SCHED_BATCH. Other threads read it.
#[derive(Clone, Debug, Default)]
pub struct BatchingTime(Arc<AtomicU64>);

impl BatchingTime {
    pub fn get(&self) -> Duration {
        Duration::from_micros(self.0.load(Relaxed))
    }

    fn add(&self, time: Duration) {
        self.0.fetch_add(time.as_micros() as u64, Relaxed);
    }
}

/// It measures and changes the calling thread, so each thread needs its own.
#[derive(Debug)]
pub(crate) struct Batching {
    rule: BatchRule,
    period: WorkPeriod,
    period_start: Instant,
    cpu_time_at_start: Duration,
    /// What this thread has set. `None` once the kernel has refused a change.
    policy: Option<ForwardingPolicy>,
    pub(crate) time: BatchingTime,
}

impl Batching {
    /// `min_batch` is the mean number of items for each wait that a single client does not reach.
    pub(crate) fn new(min_batch: usize) -> Batching {
        Batching {
            rule: BatchRule::new(min_batch),
            period: WorkPeriod::default(),
            period_start: Instant::now(),
            cpu_time_at_start: thread_cpu_time(),
            policy: Some(ForwardingPolicy::Preempting),
            time: BatchingTime::default(),
        }
    }

    /// Counts frames, or events of sockets.
    pub(crate) fn add_items(&mut self, items: usize) {
        self.period.items += items;
    }

    /// Calls `wait` with `timeout`, or with a shorter one. `None` means forever.
    pub(crate) fn wait<T>(&mut self, timeout: Option<Duration>, wait: impl FnOnce(Option<Duration>) -> T) -> T {
        if timeout == Some(Duration::ZERO) {
            return wait(timeout);
        }
        let start = Instant::now();
        if start >= self.period_start + BATCH_REVIEW_INTERVAL {
            self.review(start);
        }

        // A thread whose traffic has stopped must wake once more, or its next frame would find it batching.
        let limit = self.rule.is_batching().then_some(BATCH_REVIEW_INTERVAL);
        let result = wait(timeout.into_iter().chain(limit).min());
        self.period.add_wait(start.elapsed());
        result
    }

    /// Ends the period, and follows the rule's decision.
    #[cold]
    fn review(&mut self, now: Instant) {
        let cpu_time = thread_cpu_time();
        let mut period = mem::take(&mut self.period);
        period.length = now - mem::replace(&mut self.period_start, now);
        period.cpu_time = cpu_time.saturating_sub(mem::replace(&mut self.cpu_time_at_start, cpu_time));
        self.rule.record_period(&period);
        if self.policy == Some(ForwardingPolicy::Batching) {
            self.time.add(period.length);
        }

        let wanted = if self.rule.is_batching() { ForwardingPolicy::Batching } else { ForwardingPolicy::Preempting };
        let Some(current) = self.policy.filter(|current| *current != wanted) else { return };
        match priority::change_policy(current, wanted) {
            Ok(policy) => self.policy = Some(policy),
            Err(e) => {
                tracing::debug!("cannot change the thread's scheduling policy: {e}");
                self.policy = None;
            }
        }
    }
}

fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    fn is_sched_batch() -> bool {
        priority::own_attributes().unwrap().sched_policy == libc::SCHED_BATCH as u32
    }

    #[test]
    fn a_busy_thread_batches_and_wakes_to_stop_when_it_is_idle() {
        let thread = thread::spawn(|| {
            priority::raise_for_forwarding();
            let mut batching = Batching::new(1);
            assert_eq!(batching.wait(None, |timeout| timeout), None);

            // The period is said to last as long as the thread has worked, however busy the machine is.
            let cpu_time_at_end = thread_cpu_time() + BATCH_REVIEW_INTERVAL;
            while thread_cpu_time() < cpu_time_at_end {
                batching.add_items(100);
            }
            batching.review(batching.period_start + BATCH_REVIEW_INTERVAL);
            assert!(is_sched_batch());

            while let Some(timeout) = batching.wait(None, |timeout| timeout) {
                thread::sleep(timeout);
            }
            assert!(!is_sched_batch());
            assert!(batching.time.get() > Duration::ZERO);
        });
        thread.join().unwrap();
    }
}
