//! The laboratory: namespaces, daemons in them, checked transfers, raw frames.
//!
//! All names contain the process id and a number, so that tests can run in parallel. Everything is
//! removed when its owner is dropped, also while a failed test unwinds.

mod ability;
pub(crate) mod capture;
pub(crate) mod client_hello;
pub(crate) mod cluster;
pub(crate) mod dns;
pub(crate) mod edge;
pub(crate) mod fabric;
pub(crate) mod faulty_cable;
pub(crate) mod frames;
pub(crate) mod host;
pub(crate) mod http;
pub(crate) mod internet;
pub(crate) mod lab;
pub(crate) mod machine;
pub(crate) mod netns;
pub(crate) mod pages;
pub(crate) mod problems;
pub(crate) mod raw;
pub(crate) mod transfer;
pub(crate) mod zone_server;

use std::io;
use std::time::{Duration, Instant};

pub(crate) use ability::{root, skip, tool};

/// Long enough for anything that should happen at once, on a busy machine.
pub(crate) const SHORT_WAIT: Duration = Duration::from_secs(20);

/// Long enough for probes, suspicions and repairs.
pub(crate) const CONVERGENCE_WAIT: Duration = Duration::from_secs(60);

/// Waits until `condition` holds, and panics with `what` if it never does.
pub(crate) fn wait_until(what: &str, condition: impl FnMut() -> bool) {
    assert!(holds_within(SHORT_WAIT, condition), "not within {SHORT_WAIT:?}: {what}");
}

/// Returns whether `condition` holds before `limit` has passed.
pub(crate) fn holds_within(limit: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let end = Instant::now() + limit;
    loop {
        if condition() {
            return true;
        }
        if Instant::now() >= end {
            return false;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Calls `receive` again if it was interrupted. The kernel does not resume receives with a timeout after this process
/// was stopped, as a paused machine or container does.
pub(crate) fn resumed<T>(mut receive: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match receive() {
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            received => return received,
        }
    }
}

/// Skips the test unless `$check` is `Ok`.
macro_rules! need {
    ($check:expr) => {
        if let Err(why) = $check {
            return $crate::common::skip(&why);
        }
    };
}
