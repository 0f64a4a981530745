//! `vxmesh node drain` and `vxmesh node update`.

use anyhow::{Context, ensure};
use clap::{Args, ValueEnum};
use vxmesh_controlplane::tables::listed;

use crate::api;
use crate::cli::args::parse;
use crate::cli::output::{self, FormatArg};
use crate::client::Client;

/// Drain a host's backends before shutting it down
///
/// The host's backends get no new connections. The command waits for open connections to finish, and resets any still
/// open after the timeout (--drain, or the service's setting). Containers stay attached. Ports with `mode=host` close;
/// other published ports stay open and forward to backends on other hosts.
///
/// The host's other containers leave DNS names and proxies' routes if they have a replica, and are waited for too.
/// Direct connections to a container's own address are listed after the timeout, but not reset.
///
/// The host stays drained, even across restarts, until you run `vxmesh node update --availability active`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh node drain
  vxmesh node drain host-b --drain 60")]
pub(in crate::cli) struct NodeDrainArgs {
    /// A name, id or unique id prefix [default: this host]
    #[arg(value_name = "NODE")]
    node: Option<String>,
    /// Seconds to wait for open connections [default: each service's setting, else 10]
    #[arg(long, value_name = "SECONDS", value_parser = parse::drain)]
    drain: Option<u32>,
    #[command(flatten)]
    output: FormatArg,
}

/// Change a host's availability
///
/// `drain` works like `vxmesh node drain`, but neither waits for open connections nor resets them. `active` lets the
/// host's backends receive new connections again.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh node update --availability drain host-b
  vxmesh node update --availability active host-b")]
pub(in crate::cli) struct NodeUpdateArgs {
    /// A name, id or unique id prefix [default: this host]
    #[arg(value_name = "NODE")]
    node: Option<String>,
    /// Whether the host's backends get new connections
    #[arg(long, value_enum)]
    availability: NodeAvailability,
    #[command(flatten)]
    output: FormatArg,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum NodeAvailability {
    Active,
    Drain,
}

impl NodeDrainArgs {
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        let node = named_or_own(client, self.node)?;
        let request = api::NodeDrain { drain: self.drain };
        let details = output::with_progress("Draining", || client.drain_node(&node, &request))?;

        let drained = &details.node;
        if !drained.reset.is_empty() {
            let warning = format!("connections to {} did not finish in time and were reset", listed(&drained.reset));
            anstream::eprintln!("warning: {}", output::escape_control(&warning));
        }
        if !details.direct.is_empty() {
            let open = listed(details.direct.iter().map(direct_connections));
            output::report(
                "warning",
                &[format!("direct connections did not finish in time and are still open: {open}")],
            );
        }
        warn_of_closed_services(client, &drained.name);
        self.output.line(&details, &output::escape_control(&drained.name))?;

        ensure!(
            drained.missing.is_empty(),
            "host {} is drained, but {} may still have connections to its backends: check `vxmesh status` and try \
             again",
            drained.name,
            listed(drained.missing.iter().map(|host| &host.node_name))
        );
        Ok(())
    }
}

impl NodeUpdateArgs {
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        let request = api::NodeUpdate { drained: Some(self.availability == NodeAvailability::Drain) };
        let node = client.update_node(&named_or_own(client, self.node)?, &request)?;
        if self.availability == NodeAvailability::Drain {
            warn_of_closed_services(client, &node.name);
        }
        self.output.line(&node, &output::escape_control(&node.name))
    }
}

pub(super) fn direct_connections(open: &api::DirectConnections) -> String {
    format!("{} -> {}:{}", open.client, open.backend, open.port)
}

/// Names the services that have no ready backend because `host` is drained. A failure to list them is ignored, since
/// the exit status tells of the drain.
fn warn_of_closed_services(client: &Client, host: &str) {
    let is_drained = |backend: &api::Backend| backend.node == host && backend.state == api::BackendState::Draining;
    let services = client.services().unwrap_or_default().into_iter().map(|details| details.service);
    let closed = services.filter(|service| service.ready == 0 && service.backends.iter().any(is_drained));
    let names: Vec<String> = closed.map(|service| service.name).collect();
    if !names.is_empty() {
        output::report("warning", &[format!("these services have no ready backend left: {}", names.join(", "))]);
    }
}

/// The node that the user has named, or else this host's id.
fn named_or_own(client: &Client, node: Option<String>) -> anyhow::Result<String> {
    if let Some(node) = node {
        return Ok(node);
    }
    client
        .nodes()?
        .into_iter()
        .map(|details| details.node)
        .find(|node| node.this)
        .map(|node| node.id)
        .context("this host is not in the list of members: specify a host")
}
