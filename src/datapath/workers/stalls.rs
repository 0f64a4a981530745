//! Finds containers that receive slowly.
//!
//! A write to a TAP runs the container's network stack within the worker's system call. No other method is as fast, but
//! a container can make its stack slow, and then all other containers wait (head-of-line blocking). The worker
//! therefore times each write. A slow container is switched to threaded NAPI (`daemon::endpoints::napi`).
//!
//! [`TapStalls`] belong to a TAP, and the [`TapWriteTimer`] to a worker.

use std::time::{Duration, Instant};

use rustix::time::ClockId;

use crate::core::Now;
use crate::core::plan::PortId;

/// A write that takes this long for each 64 KiB is a stall. A super-frame of that size takes some ten microseconds.
const STALL_THRESHOLD: Duration = Duration::from_micros(500);
/// A container is slow if its stalls within [`STALL_WINDOW`] add up to this.
const MAX_STALL_TIME: Duration = Duration::from_millis(50);
const STALL_WINDOW: Duration = Duration::from_secs(1);
/// Writes may keep the worker for this long in one turn.
const MAX_WRITE_TIME_PER_TURN: Duration = Duration::from_millis(1);

/// Reading the thread's CPU time costs a system call. Unless there has been a suspicious stall within
/// [`STALL_WINDOW`], a reading may be this old.
const MAX_CPU_READING_AGE: Duration = Duration::from_millis(5);
/// Stalls below [`MAX_CPU_READING_AGE`] that are this far apart cannot add up to [`MAX_STALL_TIME`], so they are not
/// suspicious. Any host preempts a write now and then, and each time would cost a second of system calls.
const HARMLESS_STALL_INTERVAL: Duration = Duration::from_millis(100);

/// The stalls of one TAP within a window.
#[derive(Clone, Copy, Debug)]
pub(super) struct TapStalls {
    since: Instant,
    total: Duration,
    reported: bool,
}

impl TapStalls {
    pub(super) fn new(now: Instant) -> TapStalls {
        TapStalls { since: now, total: Duration::ZERO, reported: false }
    }

    /// Records a stall. `true` once, when the container has become slow.
    fn record(&mut self, now: Instant, took: Duration) -> bool {
        if now - self.since > STALL_WINDOW + took {
            *self = TapStalls { since: now - took, total: Duration::ZERO, ..*self };
        }
        self.total += took;
        let slow = self.total >= MAX_STALL_TIME && !self.reported;
        self.reported |= slow;
        slow
    }
}

/// Times the writes to all TAPs.
#[derive(Debug, Default)]
pub(super) struct TapWriteTimer {
    /// How long the writes of this turn have taken.
    spent: Duration,
    /// The last reading of the thread's CPU time, and when it was taken.
    reading: Option<(Duration, Now)>,
    /// When the turn began.
    began: Now,
    /// Until then, each turn reads the CPU time.
    sample_until: Now,
    /// When the turn of the last stall began.
    last_stall: Option<Now>,
    slow: Vec<PortId>,
}

impl TapWriteTimer {
    pub(super) fn start_turn(&mut self, now: Now) {
        self.spent = Duration::ZERO;
        self.began = now;
        if now < self.sample_until || self.reading.is_none_or(|(_, at)| now > at + MAX_CPU_READING_AGE) {
            self.reading = Some((thread_cpu_time(), now));
        }
    }

    /// Records a write of `bytes` that began at `start` and has just ended.
    #[inline]
    pub(super) fn record(&mut self, id: PortId, stalls: &mut TapStalls, start: Instant, bytes: usize) {
        let now = Instant::now();
        let took = now - start;
        self.spent += took;
        if is_stall(took, bytes) {
            // On a busy host, the thread may have been preempted. Only CPU time counts against the container.
            let (reading, at) = self.reading.unwrap_or_default();
            let worked = thread_cpu_time().saturating_sub(reading + self.began.saturating_sub(at));
            self.sample_if_suspicious(took);
            if stalls.record(now, took.min(worked)) {
                self.slow.push(id);
            }
        }
    }

    /// Has each turn read the CPU time for a while, if stalls like this one could make a container slow.
    fn sample_if_suspicious(&mut self, took: Duration) {
        let last_stall = self.last_stall.replace(self.began);
        let is_frequent = last_stall.is_some_and(|at| self.began < at + HARMLESS_STALL_INTERVAL);
        if is_frequent || took >= MAX_CPU_READING_AGE {
            self.sample_until = self.began + took + STALL_WINDOW;
        }
    }

    /// Whether the writes of this turn have taken [`MAX_WRITE_TIME_PER_TURN`].
    pub(super) fn is_over(&self) -> bool {
        self.spent >= MAX_WRITE_TIME_PER_TURN
    }

    /// Containers that have become slow since the last call.
    pub(super) fn take_slow(&mut self) -> Vec<PortId> {
        std::mem::take(&mut self.slow)
    }
}

#[inline]
fn is_stall(took: Duration, bytes: usize) -> bool {
    took >= STALL_THRESHOLD && took >= STALL_THRESHOLD * (bytes >> 16) as u32
}

/// CLOCK_THREAD_CPUTIME_ID.
fn thread_cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_is_slow_once() {
        let start = Instant::now();
        let mut stalls = TapStalls::new(start);
        let slow: Vec<u32> = (0..20)
            .filter(|n| stalls.record(start + Duration::from_millis(u64::from(*n) * 100), MAX_STALL_TIME / 5))
            .collect();
        assert_eq!(slow, [4]);
    }

    #[test]
    fn a_big_tcp_frame_may_take_as_long_as_the_frames_that_it_replaces() {
        assert!(is_stall(STALL_THRESHOLD, 64) && is_stall(STALL_THRESHOLD, 65_549));
        assert!(!is_stall(6 * STALL_THRESHOLD, 500_000) && is_stall(7 * STALL_THRESHOLD, 500_000));
    }

    #[test]
    fn only_long_or_frequent_stalls_have_each_turn_read_the_cpu_time() {
        let ms = Duration::from_millis;
        for (took, interval, is_sampling) in [(ms(4), ms(100), false), (ms(1), ms(99), true), (ms(5), ms(500), true)] {
            let mut timer = TapWriteTimer::default();
            for turn in 1..=3 {
                timer.start_turn(interval * turn);
                timer.sample_if_suspicious(took);
            }
            assert_eq!(timer.sample_until > timer.began, is_sampling, "{took:?} each {interval:?}");
        }
    }

    #[test]
    fn one_long_write_is_enough() {
        let start = Instant::now();
        let took = Duration::from_secs(3);
        assert!(TapStalls::new(start).record(start + took, took));
    }

    #[test]
    fn rare_stalls_are_forgotten() {
        let start = Instant::now();
        let mut stalls = TapStalls::new(start);
        for n in 0..100 {
            assert!(!stalls.record(start + STALL_WINDOW / 2 * n, MAX_STALL_TIME / 5), "after {n}");
        }
    }
}
