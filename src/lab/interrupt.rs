//! Handles SIGINT, SIGTERM and SIGHUP on a thread with sigwait(3), so that the lab can be cleaned up first.

use std::io;
use std::thread;

use nix::sys::signal::{SigSet, Signal};

/// SIGINT, SIGTERM and SIGHUP, blocked.
#[derive(Debug)]
pub struct BlockedSignals(SigSet);

impl BlockedSignals {
    /// Blocks the signals in the calling thread, and in all threads that it starts later.
    pub fn hold() -> io::Result<BlockedSignals> {
        let signals = SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP]);
        signals.thread_block()?;
        Ok(BlockedSignals(signals))
    }

    /// Calls `react` on a new thread when a signal arrives.
    pub(crate) fn on_arrival(self, react: impl FnOnce() + Send + 'static) {
        thread::spawn(move || {
            // `wait` only fails for a set without valid signals.
            if self.0.wait().is_ok() {
                react();
            }
        });
    }
}
