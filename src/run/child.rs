//! An init as `vxmesh run` sees it.
//!
//! They talk over a unix socket. Each byte to the init is a signal for its program, but for the first, which starts the
//! program. The init answers with the status of wait(2) whenever the program stops or ends.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};

use anyhow::{Context, bail};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal, killpg, raise};
use nix::sys::signalfd::{SfdFlags, SignalFd, siginfo};
use nix::unistd::{getpgrp, tcgetpgrp, tcsetpgrp};

use crate::host::sandbox::netns::Namespace;

const PASSED_SIGNALS: [Signal; 11] = [
    Signal::SIGHUP,
    Signal::SIGINT,
    Signal::SIGQUIT,
    Signal::SIGTERM,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
    Signal::SIGALRM,
    Signal::SIGWINCH,
    Signal::SIGTSTP,
    Signal::SIGTTIN,
    Signal::SIGTTOU,
];
const TERMINATING_SIGNALS: [i32; 4] = [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGTERM];

/// Dropping it ends all processes of the init's PID namespace.
#[derive(Debug)]
pub(super) struct InitChild {
    process: Child,
    control: UnixStream,
    /// Whether a signal has asked the program to exit. It may have handled that, and exited with any status.
    pub(super) was_told_to_exit: bool,
}

pub(super) fn init_command() -> Command {
    let mut command = Command::new("/proc/self/exe");
    // Not "vxmesh": an init that `pkill -f "vxmesh run"` hits would conclude that its program has the signal too.
    command.arg0("init").arg("run-init");
    command
}

/// Keeps the signals that are meant for the command from the calling thread, and from those that it starts.
pub(super) fn block_signals() -> nix::Result<SigSet> {
    let signals = SigSet::from_iter(PASSED_SIGNALS);
    signals.thread_block().map(|()| signals)
}

/// Holds back the signals that would end this process, until it is dropped.
pub(super) struct CaughtSignals {
    blocked: SigSet,
    pending: SignalFd,
}

impl CaughtSignals {
    /// After a failure, the signals keep their effect.
    pub(super) fn new() -> Option<CaughtSignals> {
        // The kernel queues a blocked signal even if it is ignored, as SIGHUP is under nohup(1).
        let status = fs::read_to_string("/proc/self/status").ok()?;
        let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
        let ignored = u64::from_str_radix(mask.trim(), 16).ok()?;

        let mut blocked = SigSet::empty();
        for number in TERMINATING_SIGNALS {
            if (ignored >> (number - 1)) & 1 == 0 {
                blocked.add(Signal::try_from(number).ok()?);
            }
        }
        let pending = SignalFd::with_flags(&blocked, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK).ok()?;
        blocked.thread_block().ok()?;
        Some(CaughtSignals { blocked, pending })
    }

    /// The number of a signal that has arrived. Never waits.
    pub(super) fn take(&self) -> Option<i32> {
        let signal = self.pending.read_signal().ok().flatten()?;
        Some(signal.ssi_signo.cast_signed())
    }
}

impl Drop for CaughtSignals {
    fn drop(&mut self) {
        _ = self.blocked.thread_unblock();
    }
}

/// The terminal's signals go to the whole process group. A hangup may go to the session's leader only.
pub(super) fn is_from_terminal(signal: &siginfo) -> bool {
    signal.ssi_code == libc::SI_KERNEL && signal.ssi_signo != libc::SIGHUP as u32
}

impl InitChild {
    /// Starts an init as the first process of a new PID namespace in `namespace`, and waits until it has connected to
    /// `socket`. The init gets `options`, and holds `program` back until [`InitChild::start`]. With a `log`, as for the
    /// private daemon, both are detached from the terminal and write to that file.
    pub(super) fn spawn(
        namespace: &Namespace,
        socket: &Path,
        options: &[OsString],
        program: &[OsString],
        environment: &[(&str, String)],
        log: Option<File>,
    ) -> anyhow::Result<InitChild> {
        let listener = UnixListener::bind(socket)?;

        let mut command = init_command();
        command.arg("--control").arg(socket).args(options).arg("--").args(program);
        command.envs(environment.iter().cloned());
        if let Some(log) = log {
            command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).process_group(0);

            // The user's variables are meant for the command. They could configure the daemon, or make it report to
            // systemd.
            command.env_clear();
        }

        let spawned = namespace.run_io(|| {
            unshare(CloneFlags::CLONE_NEWPID)?;
            command.spawn()
        });
        let mut process = spawned.context("cannot start a process in a PID namespace")?;

        // accept(2) alone would wait for ever for an init that ends before it connects.
        while poll(&mut [PollFd::new(listener.as_fd(), PollFlags::POLLIN)], 100_u8).unwrap_or(0) == 0 {
            if let Some(status) = process.try_wait()? {
                bail!("the first process of the PID namespace exited with {status}");
            }
        }
        fs::remove_file(socket)?;
        Ok(InitChild { process, control: listener.accept()?.0, was_told_to_exit: false })
    }

    /// An init that has failed does not hear this. Its status tells.
    pub(super) fn start(&self) {
        self.send(0);
    }

    fn send(&self, signal: u8) {
        _ = (&self.control).write_all(&[signal]);
    }

    /// Whether the program has ended.
    pub(super) fn has_ended(&self) -> bool {
        poll(&mut [PollFd::new(self.control.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO) == Ok(1)
    }

    /// Starts the program, and stands in for it until it ends: it gets this process's signals, and stops this process
    /// when it stops. Before and after that, Ctrl-C ends this process itself.
    pub(super) fn run(&mut self) -> anyhow::Result<ExitStatus> {
        let blocked = block_signals()?;
        let signals = SignalFd::with_flags(&blocked, SfdFlags::SFD_CLOEXEC)?;
        let terminal = File::open("/dev/tty").ok().filter(|terminal| tcgetpgrp(terminal) == Ok(getpgrp()));
        self.start();

        let status = loop {
            let status = self.next_status(&signals)?;
            let Some(signal) = status.stopped_signal() else { break status };
            // Stop as the program has. When this process is continued, so is the program.
            raise_unblocked(signal);
            self.send(libc::SIGCONT as u8);
        };

        // An interactive shell has taken the terminal. It cannot give it back, since it cannot see this process group.
        if let Some(terminal) = terminal.filter(is_abandoned) {
            _ = tcsetpgrp(terminal, getpgrp());
        }
        blocked.thread_unblock()?;
        Ok(status)
    }

    /// Waits until the program stops or ends, and passes signals on to it meanwhile.
    fn next_status(&mut self, signals: &SignalFd) -> anyhow::Result<ExitStatus> {
        loop {
            let mut ready = [self.control.as_fd(), signals.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
            match poll(&mut ready, PollTimeout::NONE) {
                Err(Errno::EINTR) => continue,
                polled => polled?,
            };
            let has_signal = ready[1].any() == Some(true);
            if !has_signal {
                return Ok(self.read_status()?);
            }

            let signal = signals.read_signal()?.context("a signal was lost")?;
            self.was_told_to_exit |= TERMINATING_SIGNALS.contains(&signal.ssi_signo.cast_signed());
            // The program is in this process group, and has got the terminal's signals already.
            if !is_from_terminal(&signal) {
                self.send(signal.ssi_signo as u8);
            }
        }
    }

    /// The status that the init reports, or the init's own if it has ended without a report.
    fn read_status(&mut self) -> io::Result<ExitStatus> {
        let mut report = [0; 4];
        match (&self.control).read_exact(&mut report) {
            Ok(()) => Ok(ExitStatus::from_raw(i32::from_ne_bytes(report))),
            Err(error) if matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) => {
                self.process.wait()
            }
            Err(error) => Err(error),
        }
    }
}

/// Whether the terminal's foreground process group has no process left that could get a signal.
fn is_abandoned(terminal: &File) -> bool {
    tcgetpgrp(terminal).is_ok_and(|group| killpg(group, None).is_err())
}

impl Drop for InitChild {
    fn drop(&mut self) {
        _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

/// Lets a signal take its default action on this process.
fn raise_unblocked(signal: i32) {
    let Ok(signal) = Signal::try_from(signal) else { return };
    let alone = SigSet::from(signal);
    _ = raise(signal).and_then(|()| alone.thread_unblock()).and_then(|()| alone.thread_block());
}

/// A shell ends a script only if its child has died of SIGINT, so a status of 130 is not the same.
pub(super) fn exit_as(status: ExitStatus) -> ! {
    if let Some(signal) = status.signal() {
        // The command has written its own core dump.
        _ = prctl::set_dumpable(false);
        raise_unblocked(signal);
    }
    std::process::exit(status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1))
}
