//! `vxmesh endpoint`: ls and inspect, and the way to drain and undrain.

use clap::{Args, Subcommand};

use super::endpoint_drain::{EndpointDrainArgs, EndpointUndrainArgs};
use super::objects::{self, InspectFormatArg, ListArgs};
use crate::api::{self, EndpointFilter, Holder, Sandbox};
use crate::cli::args::{parse, ports};
use crate::cli::output::container_names::engine_names;
use crate::cli::output::{self, row};
use crate::client::Client;

/// List, inspect and drain endpoints
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  vxmesh endpoint ls --network web
  vxmesh endpoint inspect box1")]
pub(in crate::cli) enum EndpointCommand {
    #[command(alias = "list")]
    Ls(EndpointLsArgs),
    /// Show endpoint details as a JSON array
    #[command(after_help = "\
Examples:
  vxmesh endpoint inspect box1
  vxmesh endpoint inspect box1 --format table")]
    Inspect {
        /// Names, ids or unique id prefixes
        #[arg(required = true, value_name = "ENDPOINT")]
        endpoints: Vec<String>,
        #[command(flatten)]
        output: InspectFormatArg,
    },
    Drain(EndpointDrainArgs),
    Undrain(EndpointUndrainArgs),
}

/// List endpoints on all hosts
///
/// PORTS shows ports published with `attach --publish`. For service ports, see `vxmesh service ls`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh endpoint ls
  vxmesh endpoint ls --here
  vxmesh endpoint ls --all
  vxmesh endpoint ls --filter node=host-b --filter service=shop
  vxmesh endpoint ls --network web --format json")]
pub(in crate::cli) struct EndpointLsArgs {
    /// List only endpoints on this network
    #[arg(long)]
    network: Option<String>,
    /// List only endpoints in this network namespace
    #[arg(long, value_name = "NAME|PATH", value_parser = parse::netns)]
    netns: Option<String>,
    /// List only this host's endpoints
    #[arg(long)]
    here: bool,
    /// Include endpoints on hosts that do not answer
    #[arg(short, long, conflicts_with = "here")]
    all: bool,
    #[command(flatten)]
    listing: ListArgs,
}

impl EndpointCommand {
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        match self {
            EndpointCommand::Ls(verb) => verb.run(client),
            EndpointCommand::Inspect { endpoints, output } => {
                objects::inspect(|name| client.endpoint(name), &endpoints, &output, summary)
            }
            EndpointCommand::Drain(verb) => verb.run(client),
            EndpointCommand::Undrain(verb) => verb.run(client),
        }
    }
}

impl EndpointLsArgs {
    fn run(self, client: &Client) -> anyhow::Result<()> {
        let EndpointLsArgs { network, netns, here, all, mut listing } = self;
        listing.resolve_nodes(client)?;
        let endpoints = client.endpoints(&EndpointFilter { network, netns, here, away: all })?;
        listing.show(endpoints, |endpoints| Ok(table(endpoints, &listing)))
    }
}

fn table(endpoints: &[api::Endpoint], listing: &ListArgs) -> String {
    let mut header = vec!["ENDPOINT ID", "NAME", "NETWORK", "SERVICE", "ADDRESSES", "HELD BY"];
    // The other columns fill a terminal of 80, and most ports are published by services.
    let has_ports = endpoints.iter().any(|endpoint| !endpoint.published.is_empty());
    if has_ports {
        header.push("PORTS");
    }

    let engine_names = engine_names(endpoints);
    let rows = endpoints.iter().map(|endpoint| {
        let service = output::list(endpoint.service.iter().map(|service| &service.name));
        let addresses = output::list(endpoint.addresses.iter().map(|address| address.addr()));
        let place = short_place(&endpoint.holder);
        let place = if endpoint.away { output::highlight(place + ", away") } else { place };

        let name = engine_names.get(endpoint.id.as_str()).copied().unwrap_or(&endpoint.name);
        let mut cells = row([&listing.id(&endpoint.id), name, &endpoint.network, &service, &addresses, &place]);
        if has_ports {
            // `closed` is about this host, and the endpoint may be on another one.
            cells.push(ports::shown(&endpoint.published, &[]));
        }
        cells
    });
    output::table(&header, rows)
}

/// The host that has an endpoint, or the sandbox on this host without its directory.
fn short_place(holder: &Holder) -> String {
    match holder {
        Holder::Local { sandbox: Sandbox::Netns(netns), .. } => {
            format!("netns {}", netns.rsplit('/').next().unwrap_or_default())
        }
        Holder::Local { sandbox: Sandbox::Pid(pid), .. } => format!("pid {pid}"),
        _ => place(holder),
    }
}

/// Where an endpoint is, in a few words.
fn place(holder: &Holder) -> String {
    match holder {
        Holder::Local { sandbox: Sandbox::Netns(netns), ifname, .. } => {
            format!("netns {netns} {ifname}")
        }
        Holder::Local { sandbox: Sandbox::Pid(pid), ifname, .. } => format!("pid {pid} {ifname}"),
        Holder::Local { sandbox: Sandbox::Tap(tap), .. } => format!("tap {tap}"),
        Holder::Remote { node, .. } => node.clone(),
        Holder::Later(holder) => api::as_it_came(holder),
    }
}

/// Formats an endpoint for the terminal, with a row for each property.
fn summary(details: &api::EndpointDetails) -> String {
    let api::EndpointDetails { endpoint, labels, rate, out_of_rotation } = details;
    // The holder is the host that has the endpoint. It is away if it does not answer.
    let away = if endpoint.away { ", away" } else { "" };
    let mut rows = vec![
        row(["NAME", &endpoint.name]),
        row(["ID", &endpoint.id]),
        row(["NETWORK", &endpoint.network]),
        row(["CREATED", &endpoint.created]),
        row(["MAC", &endpoint.mac.to_string()]),
        row(["ADDRESSES", &output::list(&endpoint.addresses)]),
        row(["GATEWAYS", &output::list(&endpoint.gateways)]),
        row(["ALIASES", &output::list(&endpoint.aliases)]),
        row(["PORTS", &ports::shown(&endpoint.published, &endpoint.closed)]),
        row(["HELD BY", &(place(&endpoint.holder) + away)]),
    ];

    // The following rows appear only if they have a value. ALLOWED lists the addresses that the container may use
    // besides its own.
    if !endpoint.allowed.is_empty() {
        rows.push(row(["ALLOWED", &output::list(&endpoint.allowed)]));
    }
    if !rate.is_unlimited() {
        rows.push(row(["RATE", &rate.to_string()]));
    }
    rows.extend(labels.iter().map(|(key, value)| row(["LABEL", &format!("{key}={value}")])));
    if let Some(api::Membership { name, weight, state, .. }) = &endpoint.service {
        rows.push(row(["SERVICE", &format!("{name}, weight {weight}, {}", state.name())]));
    }
    rows.extend(out_of_rotation.iter().map(|why| row(["ROTATION", &format!("takes no new clients: {why}")])));
    if let Holder::Local { tap, .. } = &endpoint.holder {
        rows.push(row(["TAP", tap]));
    }
    rows.extend(endpoint.warnings.iter().map(|warning| row(["WARNING", warning])));

    output::columns("", rows)
}
