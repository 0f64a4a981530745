//! Passes the signals of `vxmesh run` on to an init's program, unless that has got them by itself.
//!
//! `kill %1` signals a whole process group, and systemd all processes of a unit. Many programs skip their clean-up at
//! a second SIGTERM. A signal does not say to whom else it went, so the init is the witness: what has reached it too
//! was not meant for `vxmesh run` alone.

use std::collections::BTreeMap;
use std::io::Read;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::process::exit;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::{Pid, getpgid};

use super::child::is_from_terminal;

/// systemd signals a unit's main process first, and then the others.
const WITNESS_TIMEOUT: Duration = Duration::from_millis(100);
/// How long `vxmesh run` may take to pass on its copy. After that, the signal was for the init alone.
const WITNESS_LIFETIME: Duration = Duration::from_secs(5);

pub(super) struct SignalRelay {
    blocked: SigSet,
    own_signals: SignalFd,
    /// When the init has got a signal, by its number.
    witnessed_at: BTreeMap<u32, Instant>,
}

impl SignalRelay {
    /// Call this right before the program starts. All threads must have `blocked` these signals.
    pub(super) fn new(blocked: SigSet) -> nix::Result<SignalRelay> {
        let own_signals = SignalFd::with_flags(&blocked, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
        // The program has missed these.
        while own_signals.read_signal()?.is_some() {}
        Ok(SignalRelay { blocked, own_signals, witnessed_at: BTreeMap::new() })
    }

    /// Ends the init when `vxmesh run` has ended.
    pub(super) fn run(mut self, mut orders: UnixStream, program: Pid) -> ! {
        loop {
            let mut ready = [orders.as_fd(), self.own_signals.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
            _ = poll(&mut ready, PollTimeout::NONE);
            let has_order = ready[0].any() != Some(false);
            self.read_own_signals();
            if !has_order {
                continue;
            }

            let mut order = [0];
            if orders.read_exact(&mut order).is_err() {
                exit(1);
            }
            let Ok(signal) = Signal::try_from(i32::from(order[0])) else { continue };

            // An interactive shell, for one, has a process group of its own.
            let is_in_our_group = getpgid(Some(program)) == getpgid(None);
            let has_it_already = is_in_our_group && self.blocked.contains(signal) && self.await_witness(signal);
            if !has_it_already {
                _ = kill(program, signal);
            }
        }
    }

    fn read_own_signals(&mut self) {
        while let Ok(Some(signal)) = self.own_signals.read_signal() {
            if !is_from_terminal(&signal) {
                self.witnessed_at.insert(signal.ssi_signo, Instant::now());
            }
        }
    }

    /// Whether the init has got this signal too.
    fn await_witness(&mut self, signal: Signal) -> bool {
        let deadline = Instant::now() + WITNESS_TIMEOUT;
        loop {
            if self.witnessed_at.remove(&(signal as u32)).is_some_and(|at| at.elapsed() < WITNESS_LIFETIME) {
                return true;
            }
            let Some(time_left) = deadline.checked_duration_since(Instant::now()) else { return false };

            let timeout_ms = time_left.as_millis() as u16 + 1;
            _ = poll(&mut [PollFd::new(self.own_signals.as_fd(), PollFlags::POLLIN)], timeout_ms);
            self.read_own_signals();
        }
    }
}
