//! `vxmesh demo`: options of the demo in [`crate::lab::demo`].

use clap::{ArgAction, Args};

use crate::lab::demo::{self, DemoDetail};

/// Run a 15-second demo on this machine
///
/// Runs a small web shop on three hosts with real daemons and twelve containers, all in anonymous network namespaces.
/// Nothing outside them is touched or left behind, even after Ctrl-C. Requires either root, or user namespaces and
/// access to /dev/net/tun.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  sudo vxmesh demo
  sudo vxmesh demo --keep
  sudo vxmesh demo --verbose")]
pub(in crate::cli) struct DemoArgs {
    /// Keep the demo running until Ctrl-C, with traffic to watch in the web UI
    #[arg(long)]
    keep: bool,
    /// Show every command and check; repeat to also log to stderr
    #[arg(short, long, action = ArgAction::Count)]
    verbose: u8,
}

impl DemoArgs {
    pub(in crate::cli) fn run(self) -> anyhow::Result<()> {
        demo::run_with(self.keep, if self.verbose == 0 { DemoDetail::Story } else { DemoDetail::Full })
    }
}
