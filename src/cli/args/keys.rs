//! Reads single keys from the terminal, between two screens of `top`.

use std::io;
use std::os::fd::AsFd;
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, SigmaskHow, Signal};
use nix::sys::signalfd::SignalFd;
use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};
use nix::unistd::{getpgrp, read, tcgetpgrp};

/// Waits for `time`, unless the user presses q. Returns whether that has happened.
pub(in crate::cli) fn wait_for_quit(time: Duration) -> bool {
    // A job in the background would be stopped for touching the terminal.
    let has_terminal = tcgetpgrp(io::stdin()) == Ok(getpgrp());
    if has_terminal && let Ok(has_quit) = wait_without_line_editing(Instant::now() + time) {
        return has_quit;
    }
    sleep(time);
    false
}

/// Signals are held back until the terminal has its settings again. Ctrl-C would otherwise leave it without echo.
fn wait_without_line_editing(deadline: Instant) -> nix::Result<bool> {
    let usual = tcgetattr(io::stdin())?;
    let mut by_key = usual.clone();
    by_key.local_flags.remove(LocalFlags::ICANON | LocalFlags::ECHO);

    let signals = SigSet::from_iter([Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM, Signal::SIGTSTP]);
    let pending = SignalFd::new(&signals)?;
    let usual_mask = signals.thread_swap_mask(SigmaskHow::SIG_BLOCK)?;

    let has_quit = tcsetattr(io::stdin(), SetArg::TCSANOW, &by_key).and_then(|()| read_keys(deadline, &pending));
    let restored = tcsetattr(io::stdin(), SetArg::TCSANOW, &usual);
    usual_mask.thread_set_mask()?;
    restored.and(has_quit)
}

/// Reads until q, the deadline, or a `pending` signal. Returns whether it was q.
fn read_keys(deadline: Instant, pending: &SignalFd) -> nix::Result<bool> {
    let stdin = io::stdin();
    loop {
        let left =
            PollTimeout::try_from(deadline.saturating_duration_since(Instant::now())).unwrap_or(PollTimeout::MAX);
        let mut sources = [stdin.as_fd(), pending.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        if poll(&mut sources, left)? == 0 || sources[1].any() == Some(true) {
            return Ok(false);
        }

        let mut key = [0];
        match read(&stdin, &mut key)? {
            // The terminal has hung up.
            0 => return Err(Errno::EIO),
            _ if key.eq_ignore_ascii_case(b"q") => return Ok(true),
            _ => {}
        }
    }
}
