//! `vxmesh demo`: options of the demo in [`crate::lab::demo`].

use clap::{ArgAction, Args};

use crate::lab::demo::{self, DemoDetail};

/// Show what vxmesh does, on this machine, in half a minute
///
/// Runs a small shop: three hosts with a real daemon each and twelve containers, all of them
/// network namespaces without a name: nothing outside of them is touched, and
/// nothing is left behind, also after Ctrl-C. Needs root, or user namespaces
/// and a /dev/net/tun that this user may open.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  sudo vxmesh demo
  sudo vxmesh demo --keep
  sudo vxmesh demo --verbose")]
pub(in crate::cli) struct DemoArgs {
    /// Leave the lab up with steady traffic until Ctrl-C, and print the command that opens its web UI
    #[arg(long)]
    keep: bool,
    /// Show every command and check; repeat to log to stderr too
    #[arg(short, long, action = ArgAction::Count)]
    verbose: u8,
}

impl DemoArgs {
    pub(in crate::cli) fn run(self) -> anyhow::Result<()> {
        demo::run_with(self.keep, if self.verbose == 0 { DemoDetail::Story } else { DemoDetail::Full })
    }
}
