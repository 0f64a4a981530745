//! `vxmesh hold`: the file descriptor store, a process that keeps TAPs and sockets open while the daemon restarts.

use std::io::stdin;
use std::os::fd::AsFd;

use anyhow::Context;
use clap::Args;

use super::sighup;
use crate::engine::docker::context;
use crate::host::process::fd_store;

/// Hold this host's interfaces and sockets until the next daemon takes them
///
/// Each daemon starts this process. The standard input is the socket to which the next daemon connects. Without one,
/// the process exits ten seconds after its daemon.
#[derive(Debug, Args)]
#[command(
    hide = true,
    after_help = "\
Examples:
  systemctl restart vxmesh"
)]
pub(in crate::cli) struct HoldArgs {
    /// Serve the socket of Docker's context instead, also while no daemon runs
    #[arg(long)]
    listener: bool,
}

impl HoldArgs {
    pub(in crate::cli) fn run(self) -> anyhow::Result<()> {
        sighup::ignore()?;
        if self.listener {
            return context::process::run().context("cannot serve the socket of Docker's context");
        }

        // The daemon executes /proc/self/exe, so the process would be named "exe".
        rustix::thread::set_name(fd_store::HOLDER_NAME).context("cannot name the process")?;
        fd_store::hold(stdin().as_fd()).context("cannot keep TAPs and sockets open for the next daemon")
    }
}
