//! Health checks of service backends: when each is due, and which state follows from its result.
//!
//! A new backend is checked at once, then at its interval. While its state is unknown, checks are at most a second
//! apart, so that clients do not wait long for the first healthy backend. One success makes a backend [`Ready`],
//! and `retries` consecutive failures make it [`Unhealthy`].
//!
//! ```text
//! follow -> due -> start -> (test, within the timeout) -> heard -> a new standing
//! ```
//!
//! [`Ready`]: BackendHealth::Ready
//! [`Unhealthy`]: BackendHealth::Unhealthy

use std::collections::BTreeMap;
use std::time::Duration;

use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::balance::BackendHealth;

use crate::tables::{Health, Probe};

/// The longest interval while the state of a backend is unknown.
const STARTING_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Schedules the health checks of a host's backends. `K` identifies a backend.
#[derive(Debug)]
pub struct HealthScheduler<K> {
    all: BTreeMap<K, BackendCheckState>,
}

#[derive(Debug)]
struct BackendCheckState {
    health: Health,
    standing: BackendHealth,
    /// Consecutive failures.
    failures: u8,
    due: Now,
    running: bool,
}

/// A health check to run now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthCheckAttempt<K> {
    pub backend: K,
    pub probe: Probe,
    pub timeout: Duration,
}

impl<K> Default for HealthScheduler<K> {
    fn default() -> HealthScheduler<K> {
        HealthScheduler { all: BTreeMap::new() }
    }
}

impl<K: Clone + Ord> HealthScheduler<K> {
    /// Replaces the list of backends, each with its health check and its state.
    pub fn follow(&mut self, now: Now, backends: impl IntoIterator<Item = (K, Health, BackendHealth)>) {
        let mut before = std::mem::take(&mut self.all);
        for (backend, health, standing) in backends {
            let test = match before.remove(&backend) {
                Some(known) if known.health == health => BackendCheckState { standing, ..known },
                // The result of a running check does not count for a changed one.
                _ => BackendCheckState { health, standing, failures: 0, due: now, running: false },
            };
            self.all.insert(backend, test);
        }
    }

    pub fn due(&self) -> Option<Now> {
        self.all.values().filter(|t| !t.running).map(|t| t.due).min()
    }

    /// Starts the checks that are due. Pass each result to [`heard`](HealthScheduler::heard).
    pub fn start(&mut self, now: Now) -> Vec<HealthCheckAttempt<K>> {
        let due = self.all.iter_mut().filter(|(_, t)| !t.running && t.due <= now);
        due.map(|(backend, test)| {
            test.running = true;
            test.due = now + test.pace();
            let timeout = Duration::from_millis(test.health.timeout_ms.into());
            HealthCheckAttempt { backend: backend.clone(), probe: test.health.probe.clone(), timeout }
        })
        .collect()
    }

    /// Records the result of a check. Returns the backend's new state if it changes.
    pub fn heard(&mut self, attempt: &HealthCheckAttempt<K>, well: bool) -> Option<BackendHealth> {
        let test = self.all.get_mut(&attempt.backend)?;
        if !test.running || test.health.probe != attempt.probe {
            return None;
        }
        test.running = false;
        let standing = if well {
            test.failures = 0;
            BackendHealth::Ready
        } else {
            test.failures = test.failures.saturating_add(1);
            if test.failures < test.health.retries {
                return None;
            }
            BackendHealth::Unhealthy
        };
        if test.standing == standing || test.standing == BackendHealth::Draining {
            return None;
        }
        test.standing = standing;
        Some(standing)
    }
}

impl BackendCheckState {
    fn pace(&self) -> Duration {
        let interval = Duration::from_millis(self.health.interval_ms.into());
        match self.standing {
            BackendHealth::Starting => interval.min(STARTING_CHECK_INTERVAL),
            _ => interval,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    fn health() -> Health {
        Health { probe: Probe::Tcp(80), interval_ms: 5000, timeout_ms: 700, retries: 3 }
    }

    /// A single backend with this state.
    fn one(standing: BackendHealth) -> HealthScheduler<u8> {
        let mut tests = HealthScheduler::default();
        tests.follow(MS(100), [(7, health(), standing)]);
        tests
    }

    /// Makes the next test when it is due. Returns the time, and the new state.
    fn next(tests: &mut HealthScheduler<u8>, well: bool) -> (Duration, Option<BackendHealth>) {
        let due = tests.due().unwrap();
        let attempts = tests.start(due);
        assert_eq!(attempts, [HealthCheckAttempt { backend: 7, probe: Probe::Tcp(80), timeout: MS(700) }]);
        assert_eq!(tests.start(due + MS(60_000)), [], "one at a time");
        (due, tests.heard(&attempts[0], well))
    }

    #[test]
    fn the_first_success_counts_and_then_failures_in_a_row() {
        let mut tests = one(BackendHealth::Starting);
        assert_eq!(next(&mut tests, false), (MS(100), None));
        assert_eq!(next(&mut tests, true), (MS(1100), Some(BackendHealth::Ready)));
        // This test was planned before the first success, so it comes after a second.
        assert_eq!(next(&mut tests, false), (MS(2100), None));
        assert_eq!(next(&mut tests, false), (MS(7100), None));
        assert_eq!(next(&mut tests, true), (MS(12_100), None), "it was ready all the time");
        assert_eq!(next(&mut tests, false).1, None);
        assert_eq!(next(&mut tests, false).1, None);
        assert_eq!(next(&mut tests, false).1, Some(BackendHealth::Unhealthy));
        assert_eq!(next(&mut tests, false).1, None);
        assert_eq!(next(&mut tests, true).1, Some(BackendHealth::Ready));
    }

    #[test]
    fn what_never_was_well_is_unhealthy_in_the_end() {
        let mut tests = one(BackendHealth::Starting);
        let heard: Vec<_> = (0..4).map(|_| next(&mut tests, false).1).collect();
        assert_eq!(heard, [None, None, Some(BackendHealth::Unhealthy), None]);
    }

    #[test]
    fn one_that_drains_keeps_draining() {
        let mut tests = one(BackendHealth::Draining);
        for well in [true, false, false, false, true] {
            assert_eq!(next(&mut tests, well).1, None);
        }
    }

    #[test]
    fn what_is_gone_or_tested_otherwise_is_not_heard_of() {
        let mut tests = one(BackendHealth::Ready);
        let old = tests.start(MS(100)).remove(0);
        let http = Health { probe: Probe::Http { port: 80, path: "/up".into() }, ..health() };
        tests.follow(MS(200), [(7, http.clone(), BackendHealth::Ready)]);
        assert_eq!(tests.heard(&old, false), None);
        let new = tests.start(MS(200)).remove(0);
        assert_eq!(new.probe, http.probe, "the new test is made at once");
        assert_eq!(tests.heard(&old, false), None);
        tests.follow(MS(300), []);
        assert_eq!(tests.heard(&new, false), None);
        assert_eq!(tests.due(), None);
    }

    #[test]
    fn a_change_of_another_backend_changes_nothing() {
        let mut tests = one(BackendHealth::Ready);
        for _ in 0..2 {
            next(&mut tests, false);
        }
        tests.follow(MS(300), [(3, health(), BackendHealth::Ready), (7, health(), BackendHealth::Ready)]);
        let attempts = tests.start(MS(60_000));
        assert_eq!(attempts.len(), 2);
        assert_eq!(tests.heard(&attempts[1], false), Some(BackendHealth::Unhealthy), "the third");
        assert_eq!(tests.heard(&attempts[0], false), None);
    }
}
