//! Says how long one of dockerd's lists of containers may be used.
//!
//! With containerd's image store, each listed container costs dockerd several milliseconds of CPU time. So a list is
//! fetched again after an event that concerns it, often just after dockerd's start, and otherwise seldom.

use std::time::{Duration, Instant};

/// A fault that has no event shows after this time at the latest.
const QUIET_LIFETIME: Duration = Duration::from_secs(59);
/// A little less than the jobs' interval of 5 s, so that each of their rounds has a new list.
const POLLED_LIFETIME: Duration = Duration::from_secs(4);
/// dockerd sends some events, such as `connect`, before its lists show the change.
pub(super) const EVENT_SETTLING_TIME: Duration = Duration::from_secs(2);
/// A dockerd that has just started gives containers up, or takes them off their networks, without an event.
const START_SETTLING_TIME: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct ListSchedule {
    /// Lists from before this are outdated.
    changed_at: Option<Instant>,
    /// Lists from before this may have missed a change.
    settled_at: Option<Instant>,
}

impl ListSchedule {
    pub(super) fn on_dockerd_start(&mut self, now: Instant) {
        self.changed_at = Some(now);
        self.settled_at = Some(now + START_SETTLING_TIME);
    }

    /// Makes all lists so far unusable, as after an event.
    pub(super) fn outdate_lists(&mut self, now: Instant) {
        self.changed_at = Some(now);
        self.settled_at = self.settled_at.max(Some(now + EVENT_SETTLING_TIME));
    }

    /// Whether a list that dockerd was asked for at `asked_at` can stand in for a new one.
    pub(super) fn is_current(&self, asked_at: Instant, now: Instant) -> bool {
        let is_outdated = Some(asked_at) <= self.changed_at;
        let lifetime = if Some(asked_at) < self.settled_at { POLLED_LIFETIME } else { QUIET_LIFETIME };
        !is_outdated && now < asked_at + lifetime
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds since dockerd's start at which a job that runs every 5 s fetches a list. `happen` gets each second.
    fn fetches(happen: impl Fn(&mut ListSchedule, u64, Instant)) -> Vec<u64> {
        let start = Instant::now();
        let mut schedule = ListSchedule::default();
        schedule.on_dockerd_start(start);

        let mut fetched = vec![5];
        for second in 6..=200 {
            let now = start + Duration::from_secs(second);
            let asked_at = start + Duration::from_secs(fetched[fetched.len() - 1]);
            if second % 5 == 0 && !schedule.is_current(asked_at, now) {
                fetched.push(second);
            }
            happen(&mut schedule, second, now);
        }
        fetched
    }

    #[test]
    fn lists_are_polled_after_dockerds_start_and_then_once_a_minute() {
        assert_eq!(fetches(|_, _, _| {}), [5, 10, 15, 20, 25, 30, 90, 150]);
    }

    #[test]
    fn an_event_outdates_the_list_and_one_that_was_fetched_right_after_it() {
        for (at, expected) in [(41, &[45, 105, 165][..]), (44, &[45, 50, 110, 170])] {
            let fetched = fetches(|schedule, second, now| {
                if second == at {
                    schedule.outdate_lists(now);
                }
            });
            assert_eq!(fetched[6..], *expected, "an event at {at} s");
        }
    }
}
