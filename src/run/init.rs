//! `vxmesh run-init`: the first process of a PID namespace of `vxmesh run`. [`super::child`] has the protocol.
//!
//! Two short-lived helpers share the verb: `--map-ids` and `--survey`.

use std::ffi::{OsStr, OsString};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, exit};
use std::thread;

use anyhow::Context;
use clap::Args;
use nix::sys::prctl;
use nix::sys::signal::SigSet;
use nix::unistd::Pid;
use rustix::io::Errno;
use rustix::process::{WaitOptions, wait};

use super::signal_relay::SignalRelay;
use super::survey::HostSurvey;
use super::{capabilities, child, mounts, process_ids, sandbox};
use crate::host::os::stderr;

/// The statuses of a shell.
pub(super) const PROGRAM_UNUSABLE: i32 = 126;
pub(super) const PROGRAM_NOT_FOUND: i32 = 127;

/// Be the first process of a PID namespace of `vxmesh run`
#[derive(Debug, Args)]
#[command(
    hide = true,
    after_help = "\
Examples:
  vxmesh run --learn -- true"
)]
pub(crate) struct InitArgs {
    /// Only write the id maps of the parent's new user namespace
    #[arg(long)]
    map_ids: bool,
    /// Only print what the command's init must know of the host
    #[arg(long)]
    survey: bool,
    /// The socket of `vxmesh run`
    #[arg(long, value_name = "PATH", required_unless_present_any = ["map_ids", "survey"])]
    control: Option<PathBuf>,
    /// Hide unix sockets from the program, and give it no capabilities
    #[arg(long)]
    confine: bool,
    /// Do not hide this socket
    #[arg(long, value_name = "PATH")]
    keep_socket: Vec<PathBuf>,
    /// Close all other unix sockets of the host with Landlock
    #[arg(long)]
    strict_sockets: bool,
    /// Give processes the ids after this one
    #[arg(long, value_name = "PID")]
    last_pid: Option<u32>,
    /// The program, and its arguments
    #[arg(last = true)]
    program: Vec<OsString>,
}

impl InitArgs {
    /// Runs the hidden verb `run-init`, by which `run` starts three kinds of child processes.
    pub(crate) fn run(self) -> anyhow::Result<()> {
        // `--survey` prints what the sandbox must know about the host, such as the unix sockets to hide.
        if self.survey {
            return HostSurvey::print();
        }
        match &self.control {
            Some(socket) => self.run_as_pid_1(socket),
            // That leaves `--map-ids`, which writes uid_map and gid_map for the parent's new user namespace.
            None => capabilities::map_parents_ids(),
        }
    }

    /// Acts as the init of a new PID namespace, for one program: the user's command (with `--confine`), or its private
    /// daemon. Starts the program when `run` says so over `socket`, and reports there when it stops or ends.
    fn run_as_pid_1(&self, socket: &Path) -> anyhow::Result<()> {
        anyhow::ensure!(std::process::id() == 1, "this command is internal: use `vxmesh run` instead");
        let (name, arguments) = self.program.split_first().context("the program is missing")?;
        let mut command = Command::new(name);
        command.args(arguments);

        // Block the signals that are meant for the program. `SignalRelay` passes them on.
        let original_mask = SigSet::thread_get_mask()?;
        let blocked = child::block_signals()?;
        let control = UnixStream::connect(socket)?;
        // Keep the program from using ptrace(2) on this process, which keeps its capabilities.
        prctl::set_dumpable(false)?;
        mounts::mount_own_proc()?;
        // Give each run other pids. /tmp is shared, so parallel runs would collide in files such as `/tmp/x.$$`.
        if let Some(last_pid) = self.last_pid {
            process_ids::continue_after(last_pid);
        }

        if self.confine {
            self.enter_sandbox(socket)?;
            // The user's command gets its signals unblocked again. The private daemon keeps them blocked, so that it
            // outlasts the command when systemd sends SIGTERM to all processes.
            set_signal_mask(&mut command, original_mask);
        }

        // Wait for the byte by which `run` starts the program. End of file means that `run` has given up.
        if (&control).read(&mut [0])? == 0 {
            return Ok(());
        }
        let relay = SignalRelay::new(blocked)?;
        let pid = spawn_or_exit(&mut command, name);

        // Each further byte is the number of a signal, which a thread passes on to the program.
        let signal_requests = control.try_clone()?;
        thread::Builder::new().spawn(move || relay.run(signal_requests, Pid::from_raw(pid.cast_signed())))?;
        reap_until_end(pid, &control)
    }

    /// Hides the host's unix sockets and the state of `run`, and restricts the programs that this thread starts.
    fn enter_sandbox(&self, control_socket: &Path) -> anyhow::Result<()> {
        let state_directory = control_socket.parent().unwrap_or(control_socket);
        sandbox::mount(state_directory, &self.keep_socket)?;
        sandbox::restrict(self.strict_sockets, &self.keep_socket)
    }
}

/// Starts the program, and returns its process id. If that fails, exits with the status that a shell would give.
fn spawn_or_exit(command: &mut Command, name: &OsStr) -> u32 {
    match command.spawn() {
        Ok(child) => child.id(),
        Err(error) => {
            stderr::print_error(&format!("cannot run {name:?}: {error}"));
            exit(if error.kind() == ErrorKind::NotFound { PROGRAM_NOT_FOUND } else { PROGRAM_UNUSABLE })
        }
    }
}

/// Reaps children until `program` ends, and writes each of its wait(2) statuses to `control`.
fn reap_until_end(program: u32, mut control: &UnixStream) -> anyhow::Result<()> {
    // Orphans become this process's children too.
    loop {
        match wait(WaitOptions::UNTRACED) {
            Ok(Some((pid, status))) if pid.as_raw_nonzero().get().cast_unsigned() == program => {
                let reported = control.write_all(&status.as_raw().to_ne_bytes());
                if reported.is_err() || !status.stopped() {
                    return Ok(());
                }
            }
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

fn set_signal_mask(command: &mut Command, mask: SigSet) {
    // SAFETY: between fork(2) and execve(2), this only calls pthread_sigmask(3), which is async-signal-safe.
    unsafe { command.pre_exec(move || Ok(mask.thread_set_mask()?)) };
}
