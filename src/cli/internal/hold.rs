//! `vxmesh hold`: the file descriptor store, a process that keeps TAPs and sockets open while the daemon restarts.

use std::io::stdin;
use std::os::fd::AsFd;

use anyhow::Context;
use clap::Args;

use super::sighup;
use crate::engine::docker::context;
use crate::host::process::fd_store;

/// Keep this host's interfaces and sockets open for the next daemon
///
/// Each daemon starts this process. The next daemon connects to the socket on stdin. If no daemon connects, the process
/// exits ten seconds after its own daemon exits.
#[derive(Debug, Args)]
#[command(
    hide = true,
    after_help = "\
Examples:
  systemctl restart vxmesh"
)]
pub(in crate::cli) struct HoldArgs {
    /// Only serve the Docker context's socket, even while no daemon is running
    #[arg(long)]
    listener: bool,
}

impl HoldArgs {
    pub(in crate::cli) fn run(self) -> anyhow::Result<()> {
        sighup::ignore()?;
        if self.listener {
            return context::process::run().context("cannot serve the Docker context's socket");
        }

        // The daemon executes /proc/self/exe, so the process would be named "exe".
        rustix::thread::set_name(fd_store::HOLDER_NAME).context("cannot set the process name")?;
        fd_store::hold(stdin().as_fd()).context("cannot keep TAPs and sockets open for the next daemon")
    }
}
