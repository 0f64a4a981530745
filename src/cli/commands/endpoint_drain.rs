//! `vxmesh endpoint drain` and `vxmesh endpoint undrain`.

use anyhow::ensure;
use clap::Args;
use vxmesh_controlplane::tables::listed;

use super::node_drain::direct_connections;
use crate::api;
use crate::cli::args::parse;
use crate::cli::output::{self, FormatArg};
use crate::client::Client;

/// Take containers out of rotation, and wait for their requests
///
/// Services, DNS names and proxies that read Docker's API from vxmesh send the containers no new clients, on all hosts
/// and networks. The command returns when they have no request under way. If connections remain after the timeout, it
/// lists them and exits with status 1. It never resets one.
///
/// The containers stay drained until `vxmesh endpoint undrain`, or until their next start. Clients on Docker's bridge
/// cannot be drained.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh endpoint drain shop-web-1 shop-web-2
  vxmesh endpoint drain shop-web-1 --drain 60")]
pub(in crate::cli) struct EndpointDrainArgs {
    /// Docker's names or ids, or those of endpoints
    #[arg(required = true, value_name = "CONTAINER")]
    containers: Vec<String>,
    /// Seconds to wait for open connections [default: 10]
    #[arg(long, value_name = "SECONDS", value_parser = parse::drain)]
    drain: Option<u32>,
    /// Drain even the last ready replica
    #[arg(short, long)]
    force: bool,
    #[command(flatten)]
    output: FormatArg,
}

/// Put drained containers back into rotation
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh endpoint undrain shop-web-1 shop-web-2")]
pub(in crate::cli) struct EndpointUndrainArgs {
    /// Docker's names or ids, or those of endpoints
    #[arg(required = true, value_name = "CONTAINER")]
    containers: Vec<String>,
    #[command(flatten)]
    output: FormatArg,
}

impl EndpointDrainArgs {
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        let request = api::ContainerDrain { containers: self.containers, drain: self.drain, force: self.force };
        let drained = output::with_progress("Draining", || client.drain_containers(&request))?;

        output::report("warning", &drained.warnings);
        self.output.line(&drained, &one_per_line(&drained.containers))?;

        // A container's connection through a virtual IP is also among the direct ones.
        let busy = drained.busy.iter().filter(|name| drained.direct.iter().all(|open| open.backend != **name));
        let mut open: Vec<String> = drained.direct.iter().map(direct_connections).collect();
        open.extend(busy.map(|name| format!("a service or a published port -> {name}")));
        ensure!(
            open.is_empty(),
            "connections are still open ({}): drain again to wait longer, or stop the containers to cut them",
            listed(open)
        );
        ensure!(
            drained.missing.is_empty(),
            "the containers are drained, but may still have clients ({}): drain again, with a longer --drain",
            listed(drained.missing.iter().map(|host| format!("host {}: {}", host.node_name, host.reason)))
        );
        Ok(())
    }
}

impl EndpointUndrainArgs {
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        let names = client.undrain_containers(&api::ContainerUndrain { containers: self.containers })?;
        self.output.line(&names, &one_per_line(&names))
    }
}

fn one_per_line(names: &[String]) -> String {
    Vec::from_iter(names.iter().map(|name| output::escape_control(name))).join("\n")
}
