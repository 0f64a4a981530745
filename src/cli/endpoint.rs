//! `vxmesh endpoint`: ls and inspect.

use clap::{Args, Subcommand};

use super::output::{self, Format, FormatArg, JsonFormatArg};
use super::{parse, ports};
use crate::api::{self, EndpointFilter, Holder, Sandbox};
use crate::client::{Client, encode, path};

/// List and show endpoints
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  vxmesh endpoint ls --network web
  vxmesh endpoint inspect box1")]
pub(super) enum Endpoint {
    #[command(alias = "list")]
    Ls(Ls),
    Inspect(Inspect),
}

/// List the endpoints of all hosts
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh endpoint ls
  vxmesh endpoint ls --here
  vxmesh endpoint ls --all
  vxmesh endpoint ls --network web --format json")]
pub(super) struct Ls {
    /// List this network's endpoints only
    #[arg(long)]
    network: Option<String>,
    /// List endpoints in this network namespace only
    #[arg(long, value_name = "NAME|PATH", value_parser = parse::netns)]
    netns: Option<String>,
    /// List this host's endpoints only
    #[arg(long)]
    here: bool,
    /// List also endpoints on hosts that do not answer
    #[arg(short, long, conflicts_with = "here")]
    all: bool,
    /// Print ids only
    #[arg(short, long)]
    quiet: bool,
    /// Print whole ids
    #[arg(long)]
    no_trunc: bool,
    #[command(flatten)]
    output: FormatArg,
}

/// Show endpoints in full, as a JSON array
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh endpoint inspect box1
  vxmesh endpoint inspect box1 --format table")]
pub(super) struct Inspect {
    /// Names, ids or unambiguous beginnings of ids
    #[arg(required = true, value_name = "ENDPOINT")]
    endpoints: Vec<String>,
    #[command(flatten)]
    output: JsonFormatArg,
}

impl Endpoint {
    pub(super) fn run(self, client: &Client) -> anyhow::Result<()> {
        match self {
            Endpoint::Ls(verb) => verb.run(client),
            Endpoint::Inspect(verb) => verb.run(client),
        }
    }
}

impl Ls {
    fn run(self, client: &Client) -> anyhow::Result<()> {
        let Ls { network, netns, here, all, .. } = &self;
        let filter = EndpointFilter {
            network: network.clone(),
            netns: netns.clone(),
            here: *here,
            away: *all,
        };
        let endpoints = list(client, &filter)?;
        let id = |id: &str| if self.no_trunc { id.to_owned() } else { output::short(id) };
        if self.quiet {
            let ids: Vec<String> = endpoints.iter().map(|e| id(&e.id)).collect();
            return output::names(&ids, self.output.format);
        }
        if self.output.format == Format::Json {
            return output::json(&endpoints);
        }
        output::print(&output::table(
            &["ENDPOINT ID", "NAME", "NETWORK", "SERVICE", "ADDRESSES", "HELD BY"],
            endpoints.iter().map(|e| {
                vec![
                    id(&e.id),
                    e.name.clone(),
                    e.network.clone(),
                    output::list(e.service.iter().map(|s| &s.name)),
                    output::list(e.addresses.iter().map(|address| address.addr())),
                    match e.away {
                        true => output::bad(short_place(&e.holder) + ", away"),
                        false => short_place(&e.holder),
                    },
                ]
            }),
        ))
    }
}

/// The endpoints that pass a filter.
pub(super) fn list(client: &Client, filter: &EndpointFilter) -> anyhow::Result<Vec<api::Endpoint>> {
    let text = |key: &str, value: &Option<String>| {
        value.as_ref().map(|value| format!("{key}={}", encode(value)))
    };
    let flag = |key: &str, set: bool| set.then(|| format!("{key}=true"));
    let conditions = [
        text("network", &filter.network),
        text("netns", &filter.netns),
        flag("here", filter.here),
        flag("away", filter.away),
    ];
    let conditions: Vec<String> = conditions.into_iter().flatten().collect();
    let query = if conditions.is_empty() { "" } else { "?" };
    client.get(&(path(&["endpoints"]) + query + &conditions.join("&")))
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

impl Inspect {
    fn run(self, client: &Client) -> anyhow::Result<()> {
        let inspected = output::each(&self.endpoints, |endpoint| {
            client.get::<api::Endpoint>(&path(&["endpoints", endpoint]))
        });
        output::inspected(self.output.format, inspected, summary)
    }
}

/// An endpoint on a few lines.
fn summary(e: &api::Endpoint) -> String {
    let row = |key: &str, value: String| vec![key.to_owned(), value];
    let mut rows = vec![
        row("NAME", e.name.clone()),
        row("ID", e.id.clone()),
        row("NETWORK", e.network.clone()),
        row("CREATED", e.created.clone()),
        row("MAC", e.mac.to_string()),
        row("ADDRESSES", output::list(&e.addresses)),
        row("GATEWAYS", output::list(&e.gateways)),
        row("ALIASES", output::list(&e.aliases)),
        row("PORTS", ports::shown(&e.published, &e.closed)),
        row("HELD BY", place(&e.holder) + if e.away { ", away" } else { "" }),
    ];
    if !e.allowed.is_empty() {
        rows.push(row("ALLOWED", output::list(&e.allowed)));
    }
    if let Some(s) = &e.service {
        rows.push(row("SERVICE", format!("{}, weight {}, {}", s.name, s.weight, s.state.name())));
    }
    if let Holder::Local { tap, .. } = &e.holder {
        rows.push(row("TAP", tap.clone()));
    }
    rows.extend(e.warnings.iter().map(|w| row("WARNING", w.clone())));
    output::columns("", rows)
}
