//! Detects that the edge process, the holder or the context process has ended, or hangs: frozen, traced, blocked in the
//! kernel, or in an endless loop.
//!
//! The probe is a message without effect that carries the write end of a pipe. The process closes a descriptor that it
//! has no use for, and the read end then reports POLLHUP.

use std::io::{self, PipeReader};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

/// Just under the interval of the jobs. Commands check the edge too, and a burst must not use up the checks.
const MIN_LIVENESS_CHECK_INTERVAL: Duration = Duration::from_millis(900);
/// Checks are counted instead of time, because the clock also runs while the daemon or the whole host is paused.
const MAX_MISSED_LIVENESS_CHECKS: u32 = 5;

#[derive(Debug, Default)]
pub(crate) struct ProcessLiveness {
    /// The read end of the latest probe.
    probe: Option<PipeReader>,
    checked: Option<Instant>,
    missed_checks: u32,
}

impl ProcessLiveness {
    /// Passes a new probe to `send` if the last one was read. Returns whether the process hangs.
    pub(crate) fn check(&mut self, now: Instant, send: impl FnOnce(BorrowedFd<'_>) -> io::Result<()>) -> bool {
        let is_answered = self.probe.as_ref().map(is_hung_up);
        if is_answered == Some(true) {
            self.missed_checks = 0;
        }

        if self.checked.is_none_or(|checked| now.saturating_duration_since(checked) >= MIN_LIVENESS_CHECK_INTERVAL) {
            self.checked = Some(now);
            // A full socket is a missed check too. Other errors are the daemon's, and say nothing about the process.
            let is_missed = is_answered == Some(false)
                || self.send_probe(send).is_err_and(|e| e.kind() == io::ErrorKind::WouldBlock);
            self.missed_checks = self.missed_checks.saturating_add(is_missed.into());
        }
        self.missed_checks >= MAX_MISSED_LIVENESS_CHECKS
    }

    fn send_probe(&mut self, send: impl FnOnce(BorrowedFd<'_>) -> io::Result<()>) -> io::Result<()> {
        self.probe = None;
        let (read, write) = io::pipe()?;
        send(write.as_fd())?;
        self.probe = Some(read);
        Ok(())
    }
}

/// Whether the other end of a socket or pipe is closed.
pub(crate) fn is_hung_up(line: &impl AsFd) -> bool {
    hangs_up_within(line, PollTimeout::ZERO)
}

/// Waits until the other end is closed, and returns whether it is.
pub(crate) fn hangs_up_within(line: &impl AsFd, timeout: PollTimeout) -> bool {
    // poll(2) reports POLLHUP even if no events are requested.
    let mut lines = [PollFd::new(line.as_fd(), PollFlags::empty())];
    poll(&mut lines, timeout).is_ok_and(|closed| closed > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_five_checks_a_second_apart_are_a_hang() {
        let mut unread = Vec::new();
        let mut send = |probe: BorrowedFd<'_>| probe.try_clone_to_owned().map(|probe| unread.push(probe));
        let (mut liveness, start) = (ProcessLiveness::default(), Instant::now());
        let mut check = |second| liveness.check(start + Duration::from_secs(second), &mut send);
        assert_eq!([0; 20].map(&mut check), [false; 20], "a burst of commands");
        assert_eq!([600, 601, 602, 603, 604].map(check), [false, false, false, false, true], "after a pause");
    }
}
