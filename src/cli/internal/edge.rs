//! `vxmesh edge`: runs the edge process, the socket proxy for egress and published ports.

use std::io::stdin;
use std::os::fd::AsFd;
use std::path::PathBuf;

use anyhow::Context;
use clap::Args;
use nix::sys::utsname::uname;
use vxmesh_datapath::edge::{self, EdgeSettings};
use vxmesh_datapath::workers;

use super::sighup;
use crate::cli::output::log;
use crate::host::config::LogFormat;

/// Run the edge process, the proxy for egress and published ports
///
/// The daemon starts and controls this process, so that connections survive daemon restarts. The process drops all
/// privileges and exits when no longer needed. Its leftover socket file is replaced on the next start.
#[derive(Debug, Args)]
#[command(
    hide = true,
    after_help = "\
Examples:
  vxmesh edge --socket /run/vxmesh/edge.sock"
)]
pub(in crate::cli) struct EdgeArgs {
    /// Run as this user [default: vxmesh-edge, or an unused id]
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// The log format
    #[arg(long, value_enum, value_name = "FORMAT", default_value_t = LogFormat::Text)]
    log_format: LogFormat,
    /// Take over from the old edge process, which is connected to stdin
    #[arg(long)]
    take_over: bool,
}

impl EdgeArgs {
    /// `socket` is the global option: the place where the daemon connects.
    pub(in crate::cli) fn run(self, socket: Option<PathBuf>, verbose: u8) -> anyhow::Result<()> {
        sighup::ignore()?;
        log::start(verbose, "info", self.log_format);
        let socket = socket.context("the edge process needs a control socket: pass --socket PATH")?;

        let kernel = uname()?;
        let distrust = workers::gso_distrust(&kernel.release().to_string_lossy());
        let user = self.user.as_deref();
        let old = if self.take_over { Some(stdin().as_fd().try_clone_to_owned()?) } else { None };
        let udp_gso = distrust.or_else(workers::gso_unsupported).is_none();
        Ok(edge::run(EdgeSettings { socket: &socket, user, udp_gso, old })?)
    }
}
