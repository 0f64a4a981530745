//! Waits for a condition by polling it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::SHORT_WAIT;

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Many conditions start a process, and would take the CPU from the daemons that they wait for.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);

static WAIT_LIMIT_SECONDS: AtomicU64 = AtomicU64::new(SHORT_WAIT.as_secs());

/// Gives [`wait_until`] more time from now on, for a lab with slower programs than vxmesh.
pub(crate) fn raise_wait_limit(limit: Duration) {
    WAIT_LIMIT_SECONDS.fetch_max(limit.as_secs(), Ordering::Relaxed);
}

/// Waits until `condition` holds, and panics with `what` if it never does. Polls back off from 10 to 250 ms.
#[track_caller]
pub fn wait_until(what: &str, condition: impl FnMut() -> bool) {
    let limit = Duration::from_secs(WAIT_LIMIT_SECONDS.load(Ordering::Relaxed));
    assert!(holds_within(limit, condition), "not within {limit:?}: {what}");
}

/// Returns whether `condition` holds before `limit` has passed. Polls back off from 10 to 250 ms.
pub fn holds_within(limit: Duration, mut condition: impl FnMut() -> bool) -> bool {
    poll(limit, MAX_POLL_INTERVAL, &mut condition)
}

/// As [`wait_until`], every 10 ms: for a state that is soon over, or a condition that itself sends or measures traffic.
#[track_caller]
pub fn wait_until_no_backoff(what: &str, condition: impl FnMut() -> bool) {
    assert!(holds_within_no_backoff(SHORT_WAIT, condition), "not within {SHORT_WAIT:?}: {what}");
}

/// As [`holds_within`], every 10 ms. See [`wait_until_no_backoff`].
pub fn holds_within_no_backoff(limit: Duration, mut condition: impl FnMut() -> bool) -> bool {
    poll(limit, MIN_POLL_INTERVAL, &mut condition)
}

fn poll(limit: Duration, max_interval: Duration, condition: &mut dyn FnMut() -> bool) -> bool {
    let deadline = Instant::now() + limit;
    let mut interval = MIN_POLL_INTERVAL;

    loop {
        // Only an attempt that begins after the deadline may fail the wait. One that has hung until then, as a
        // connection over a lossy path can, says nothing about the present.
        let is_last_attempt = Instant::now() >= deadline;
        if condition() {
            return true;
        }
        if is_last_attempt {
            return false;
        }

        let remaining = deadline.saturating_duration_since(Instant::now());
        thread::sleep(interval.min(remaining));
        interval = max_interval.min(2 * interval);
    }
}
