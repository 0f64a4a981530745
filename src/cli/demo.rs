//! `vxmesh demo`: options of the demo in [`crate::lab::demo`].

use clap::Args;

use crate::lab;

/// Show what vxmesh does, on this machine, in half a minute
///
/// Makes three hosts with a real daemon each and twelve containers, all of them
/// network namespaces without a name: nothing outside of them is touched, and
/// nothing is left behind, also after Ctrl-C. Needs root, or user namespaces
/// and a /dev/net/tun that this user may open.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  sudo vxmesh demo
  sudo vxmesh demo --keep")]
pub(super) struct DemoArgs {
    /// Leave the lab up with steady traffic until Ctrl-C, and print the command that opens its web UI
    #[arg(long)]
    keep: bool,
}

impl DemoArgs {
    pub(super) fn run(self) -> anyhow::Result<()> {
        lab::demo::run(self.keep)
    }
}
