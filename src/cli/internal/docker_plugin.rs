//! `vxmesh docker-plugin`: the process of Docker's managed plug-in.

use std::path::PathBuf;

use clap::Args;

use crate::engine::docker::driver::relay;

/// Relay dockerd's plug-in requests to the daemon
///
/// dockerd runs this in the plug-in that `vxmesh install docker` creates.
#[derive(Debug, Args)]
#[command(
    hide = true,
    after_help = "\
Examples:
  vxmesh docker-plugin /run/docker/plugins/vxmesh.sock /daemon/vxmesh.sock"
)]
pub(in crate::cli) struct DockerPluginArgs {
    /// The socket that dockerd connects to
    listen: PathBuf,
    /// The daemon's socket for Docker
    daemon: PathBuf,
}

impl DockerPluginArgs {
    pub(in crate::cli) fn run(self) -> anyhow::Result<()> {
        relay::run(&self.listen, &self.daemon)
    }
}
