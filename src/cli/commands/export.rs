//! `vxmesh export`: prints the file that `vxmesh apply` reads.

use clap::Args;

use super::manifest;
use crate::api::ManifestExport;
use crate::cli::output;
use crate::client::{Client, path};

/// Print the cluster's networks, services and rules as a TOML file for `vxmesh apply`
///
/// The file contains no keys, tokens or ids, so it also works on another cluster. It omits containers and their rules,
/// foreign VTEPs, and Docker Swarm's networks and services.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh export >cluster.toml
  vxmesh export | ssh host-x sudo vxmesh apply -f -")]
pub(in crate::cli) struct ExportArgs {}

impl ExportArgs {
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        let export: ManifestExport = client.get(&path(&["manifest"]))?;
        for warning in &export.warnings {
            anstream::eprintln!("warning: {}", output::escape_control(warning));
        }
        output::print(&manifest::write::file(&export.manifest))
    }
}
