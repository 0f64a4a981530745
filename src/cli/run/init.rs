//! `vxmesh run-init`: the first process of a PID namespace of `vxmesh run`. [`super::child`] has the protocol.
//!
//! It needs no care for the terminal's signals: the kernel ignores those to an init that has no handler for them.

use std::ffi::OsString;
use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Command, exit};
use std::thread;

use anyhow::Context;
use clap::Args;
use nix::sys::prctl;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::io::Errno;
use rustix::process::{WaitOptions, wait};

use super::{capabilities, mounts};
use crate::cli::output;

/// The statuses of a shell.
const PROGRAM_UNUSABLE: i32 = 126;
const PROGRAM_NOT_FOUND: i32 = 127;

/// Be the first process of a PID namespace of `vxmesh run`
#[derive(Debug, Args)]
#[command(
    hide = true,
    after_help = "\
Examples:
  vxmesh run --learn -- true"
)]
pub(in crate::cli) struct InitArgs {
    /// Only write the id maps of the parent's new user namespace
    #[arg(long)]
    map_ids: bool,
    /// The socket of `vxmesh run`
    #[arg(long, value_name = "PATH", required_unless_present = "map_ids")]
    control: Option<PathBuf>,
    /// Hide unix sockets from the program, and give it no capabilities
    #[arg(long)]
    confine: bool,
    /// Do not hide this socket
    #[arg(long, value_name = "PATH")]
    keep_socket: Vec<PathBuf>,
    /// The program, and its arguments
    #[arg(last = true)]
    program: Vec<OsString>,
}

impl InitArgs {
    pub(in crate::cli) fn run(self) -> anyhow::Result<()> {
        let Some(socket) = &self.control else { return capabilities::map_parents_ids() };
        anyhow::ensure!(std::process::id() == 1, "this is a part of `vxmesh run`: use that");
        let (name, arguments) = self.program.split_first().context("the program is missing")?;
        let control = UnixStream::connect(socket)?;
        prctl::set_dumpable(false)?;
        mounts::mount_own_proc()?;
        if self.confine {
            mounts::confine(socket.parent().unwrap_or(socket), &self.keep_socket)?;
        }
        if (&control).read(&mut [0])? == 0 {
            return Ok(());
        }
        if self.confine {
            capabilities::withhold().context("cannot keep capabilities from the command")?;
        }
        let program = Command::new(name).args(arguments).spawn().map(|child| child.id()).unwrap_or_else(|e| {
            output::print_error(&format!("cannot run {name:?}: {e}"));
            exit(if e.kind() == ErrorKind::NotFound { PROGRAM_NOT_FOUND } else { PROGRAM_UNUSABLE })
        });
        let orders = control.try_clone()?;
        thread::Builder::new().spawn(move || pass_signals(orders, Pid::from_raw(program.cast_signed())))?;
        // Orphans become this process's children too.
        loop {
            match wait(WaitOptions::UNTRACED) {
                Ok(Some((pid, status))) if pid.as_raw_nonzero().get().cast_unsigned() == program => {
                    if (&control).write_all(&status.as_raw().to_ne_bytes()).is_err() || !status.stopped() {
                        return Ok(());
                    }
                }
                Ok(_) | Err(Errno::INTR) => {}
                Err(e) => return Err(e.into()),
            }
        }
    }
}

fn pass_signals(mut orders: UnixStream, program: Pid) {
    let mut signal = [0];
    while orders.read_exact(&mut signal).is_ok() {
        _ = kill(program, Signal::try_from(i32::from(signal[0])).ok());
    }
    exit(1)
}
