//! `vxmesh service`: create, update, ls, ps, inspect, rm.

use std::collections::BTreeMap;

use anyhow::bail;
use clap::{Args, Subcommand};
use vxmesh_controlplane::tables::{PortClosedReason, parse_seconds};

use super::objects::{self, InspectFormatArg, ListArgs, TableFormatArg};
use crate::api;
use crate::cli::args::parse;
use crate::cli::args::ports::{
    self, PUBLISH_HELP, PUBLISH_LONG_HELP, PUBLISH_VALUE_NAME, PublishSpec, UnpublishSpec, ports, targets,
};
use crate::cli::args::service_text::{self as text, affinity, health, or_none};
use crate::cli::output::container_names::ContainerNames;
use crate::cli::output::{self, FormatArg, row};
use crate::client::Client;

/// Manage services: a DNS name and load-balanced virtual IPs for a set of endpoints
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  vxmesh service create shop --network web --health http:8080/ready
  vxmesh attach web --netns box1 --service shop
  vxmesh service ls
  vxmesh service update shop --network-add backend --weight box1=3
  vxmesh service rm shop")]
pub(in crate::cli) enum ServiceCommand {
    Create(ServiceCreateArgs),
    Update(ServiceUpdateArgs),
    /// List services
    ///
    /// BACKENDS shows how many of a service's endpoints are ready, out of the total.
    #[command(alias = "list")]
    #[command(after_help = "\
Examples:
  vxmesh service ls
  vxmesh service ls --format json
  vxmesh service ls -q --no-trunc")]
    Ls(ListArgs),
    /// List service backends with their hosts and states
    #[command(after_help = "\
Examples:
  vxmesh service ps shop
  vxmesh service ps shop --format '{{.Name}} {{.Node}}'")]
    Ps {
        /// Names, ids or unique id prefixes
        #[arg(required = true, value_name = "SERVICE")]
        services: Vec<String>,
        #[command(flatten)]
        output: TableFormatArg,
    },
    /// Show service details as a JSON array
    #[command(after_help = "\
Examples:
  vxmesh service inspect shop
  vxmesh service inspect shop --format table")]
    Inspect {
        /// Names, ids or unique id prefixes
        #[arg(required = true, value_name = "SERVICE")]
        services: Vec<String>,
        #[command(flatten)]
        output: InspectFormatArg,
    },
    /// Remove services
    ///
    /// The services' names and virtual IPs are removed immediately. Their endpoints stay attached and keep their own
    /// names and addresses.
    #[command(alias = "remove")]
    #[command(after_help = "\
Examples:
  vxmesh service rm shop
  vxmesh service rm $(vxmesh service ls -q)")]
    Rm {
        /// Names, ids or unique id prefixes
        #[arg(required = true, value_name = "SERVICE")]
        services: Vec<String>,
        #[command(flatten)]
        output: FormatArg,
    },
}

/// Create a service
///
/// The service is available on every host, and any host can update it. Add endpoints with `vxmesh attach --service`.
/// The service's name resolves to a load-balanced virtual IP on each network. With `--endpoint-mode dnsrr`, it resolves
/// to all ready endpoints instead. `tasks.NAME` always resolves to the ready endpoints. Prints the new service's id.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh service create shop --network web
  vxmesh service create shop --network web --health http:8080/ready,interval=2s,retries=2
  vxmesh service create cache --network web --network backend --scheduler maglev
  vxmesh service create sidecar --network web --prefer-local
  vxmesh service create login --network web --affinity client-ip:600 --drain 30
  vxmesh service create peers --network web --endpoint-mode dnsrr --alias seeds
  vxmesh service create dns --network web --publish 5353:53/udp --publish 53")]
pub(in crate::cli) struct ServiceCreateArgs {
    /// The name: up to 63 letters, digits, `_` and `-`, starting and ending with a letter or digit
    #[arg(required_unless_present = "name_option")]
    name: Option<String>,
    /// The service's name as an option, for Docker compatibility
    #[arg(long = "name", value_name = "NAME")]
    name_option: Option<String>,
    /// A network for the service, by name or id (repeatable)
    #[arg(long, value_name = "NETWORK", required = true)]
    network: Vec<String>,
    /// What the service's name resolves to: a virtual IP on each network, or the endpoints' addresses
    #[arg(long, value_enum, value_name = "MODE", default_value_t)]
    endpoint_mode: api::Mode,
    /// The load-balancing algorithm for new connections: round robin, consistent hashing by flow (Maglev) or least
    /// connections
    #[arg(long, value_enum, value_name = "SCHEDULER", default_value_t)]
    scheduler: api::Scheduler,
    /// Session affinity: keep a client on the same backend for this long after its last new connection [default: 10800
    /// seconds, if no number is given]
    #[arg(long, value_name = "client-ip[:SECONDS]", value_parser = affinity)]
    affinity: Option<u32>,
    #[arg(long, value_name = HEALTH_VALUE_NAME, value_parser = health, help = HEALTH_HELP)]
    health: Option<api::Health>,
    /// How long a detach waits for open connections to finish
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds, default_value_t = 10)]
    drain: u32,
    /// Prefer ready backends on the client's own host; in dnsrr mode, DNS returns those backends
    #[arg(long)]
    prefer_local: bool,
    /// An additional DNS name, which need not be unique (repeatable)
    #[arg(long, value_name = "NAME")]
    alias: Vec<String>,
    #[arg(long, short, value_name = PUBLISH_VALUE_NAME, value_parser = ports)]
    #[arg(help = PUBLISH_HELP, long_help = PUBLISH_LONG_HELP)]
    publish: Vec<PublishSpec>,
    #[command(flatten)]
    output: FormatArg,
}

const HEALTH_VALUE_NAME: &str = "tcp:PORT|http:PORT/PATH[,interval=…,timeout=…,retries=…]";
const HEALTH_HELP: &str = "A health check, run by each endpoint's host; only healthy endpoints get traffic \
    [default options: interval=5s,timeout=2s,retries=3]";

/// Update a service
///
/// Omitted settings stay unchanged. Concurrent updates from different hosts are merged. If two updates conflict, the
/// same update wins everywhere.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh service update shop --network-add backend --network-rm web
  vxmesh service update shop --endpoint-mode dnsrr
  vxmesh service update shop --health tcp:8080,interval=1s --affinity none
  vxmesh service update shop --weight box1=3 --weight box2=0
  vxmesh service update shop --publish-add 443:8443 --publish-rm 8080")]
pub(in crate::cli) struct ServiceUpdateArgs {
    /// The service's name, id or unique id prefix
    service: String,
    /// A network to add the service to (repeatable)
    #[arg(long, value_name = "NETWORK")]
    network_add: Vec<String>,
    /// A network to remove the service from (repeatable)
    #[arg(long, value_name = "NETWORK")]
    network_rm: Vec<String>,
    /// What the service's name resolves to
    #[arg(long, value_enum, value_name = "MODE")]
    endpoint_mode: Option<api::Mode>,
    /// The load-balancing algorithm for new connections
    #[arg(long, value_enum, value_name = "SCHEDULER")]
    scheduler: Option<api::Scheduler>,
    /// Session affinity: keep a client on the same backend; `none` disables it
    #[arg(long, value_name = "client-ip[:SECONDS]|none", value_parser = or_none(affinity))]
    affinity: Option<text::ValueOrNone<u32>>,
    /// Replace the whole health check; `none` disables it
    #[arg(long, value_name = HEALTH_VALUE_NAME, value_parser = or_none(health))]
    health: Option<text::ValueOrNone<api::Health>>,
    /// How long a detach waits for open connections to finish
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
    drain: Option<u32>,
    /// Prefer ready backends on the client's own host; `=false` disables this
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    prefer_local: Option<bool>,
    /// A DNS alias to add (repeatable)
    #[arg(long, value_name = "NAME")]
    alias_add: Vec<String>,
    /// A DNS alias to remove (repeatable)
    #[arg(long, value_name = "NAME")]
    alias_rm: Vec<String>,
    #[arg(long, value_name = PUBLISH_VALUE_NAME, value_parser = ports)]
    #[arg(help = PUBLISH_HELP, long_help = PUBLISH_LONG_HELP)]
    publish_add: Vec<PublishSpec>,
    /// Unpublish by container port, such as 8443 for the mapping 443:8443 (repeatable)
    #[arg(long, value_name = "TARGET[/PROTOCOL]", value_parser = targets)]
    publish_rm: Vec<UnpublishSpec>,
    /// A backend's load-balancing weight, by name or container id; 0 means no traffic (repeatable)
    #[arg(long, value_name = "ENDPOINT=N", value_parser = parse::weight)]
    weight: Vec<(String, u16)>,
    #[command(flatten)]
    output: FormatArg,
}

impl ServiceCommand {
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        match self {
            ServiceCommand::Create(verb) => verb.run(client),
            ServiceCommand::Update(verb) => verb.run(client),
            ServiceCommand::Ls(listing) => ls(client, &listing),
            ServiceCommand::Ps { services, output } => ps(client, &services, &output),
            ServiceCommand::Inspect { services, output } => {
                objects::inspect(|name| client.service(name), &services, &output, |service| summary(client, service))
            }
            ServiceCommand::Rm { services, output } => remove(client, &services, &output),
        }
    }
}

fn remove(client: &Client, services: &[String], output: &FormatArg) -> anyhow::Result<()> {
    let (removed, result) = output::each(services, |name| {
        let changed = client.remove_service(name)?;
        output::report("note", &changed.notes);
        Ok(name.to_owned())
    });
    output::names(&removed, output.format).and(result)
}

impl ServiceCreateArgs {
    /// Runs `service create`: asks the daemon to create a service, which is a load-balanced name for containers that
    /// are attached later, and prints its id.
    fn run(self, client: &Client) -> anyhow::Result<()> {
        // The name is either positional or given by `--name`. Both together are the habit of `docker service create
        // --name NAME IMAGE`, where the positional argument is an image.
        if let (Some(image), Some(name)) = (&self.name, &self.name_option) {
            bail!(
                "vxmesh does not start containers: omit {image:?}, and add running containers with `vxmesh attach \
                 NETWORK --pid PID --service {name}`"
            );
        }

        let request = api::ServiceCreate {
            name: self.name.or(self.name_option).expect("clap demands one of both"),
            networks: self.network,
            mode: self.endpoint_mode,
            scheduler: self.scheduler,
            affinity: self.affinity,
            health: self.health,
            drain: Some(self.drain),
            aliases: self.alias,
            published: PublishSpec::all(self.publish)?,
        };
        let mut request = api::ServiceCreateDetails::from(request);
        request.prefer_local = self.prefer_local;
        let details = client.create_service(&request)?;

        // Hosts open published ports only for TCP and UDP. Warn of ports with another protocol.
        let closed = request.service.published.into_iter().filter(|port| !port.protocol.opens_on_hosts());
        for range in api::PortRange::join(closed) {
            let why = PortClosedReason::Protocol(range.first.protocol);
            anstream::eprintln!("warning: published port {range} is closed: {why}");
        }
        self.output.line(&details, &details.service.id)
    }
}

impl ServiceUpdateArgs {
    fn run(self, client: &Client) -> anyhow::Result<()> {
        let request = api::ServiceUpdate {
            networks_add: self.network_add,
            networks_rm: self.network_rm,
            mode: self.endpoint_mode,
            scheduler: self.scheduler,
            affinity: self.affinity.map(|change| change.0),
            health: self.health.map(|change| change.0),
            drain: self.drain,
            aliases_add: self.alias_add,
            aliases_rm: self.alias_rm,
            published_add: PublishSpec::all(self.publish_add)?,
            published_rm: self.publish_rm.into_iter().flat_map(|UnpublishSpec(all)| all).collect(),
            weights: BTreeMap::from_iter(self.weight),
        };
        let mut request = api::ServiceUpdateDetails::from(request);
        request.prefer_local = self.prefer_local;

        let details = client.update_service(&self.service, &request)?;
        self.output.line(&details, &details.service.name)
    }
}

fn ls(client: &Client, listing: &ListArgs) -> anyhow::Result<()> {
    let services = client.services()?;
    listing.show(services, |services| {
        let header = ["ID", "NAME", "BACKENDS", "VIRTUAL IPS", "NETWORKS", "PORTS"];
        let table = output::table(&header, services.iter().map(|details| ls_row(details, listing)));
        let closed_ports = services.iter().map(|details| (&details.service.name, &details.service.closed));
        Ok(table + &ports::closed_on_this_host(closed_ports))
    })
}

fn ls_row(
    api::ServiceDetails { service, opened_by_docker, .. }: &api::ServiceDetails,
    listing: &ListArgs,
) -> Vec<String> {
    let vips = output::list(service.networks.iter().flat_map(|network| &network.vips));
    let networks = output::list(service.networks.iter().map(|network| &network.name));
    let ports = with_ports_of_docker(ports::open(&service.published, &service.closed), opened_by_docker);
    vec![listing.id(&service.id), service.name.clone(), ready(service), vips, networks, ports]
}

fn ps(client: &Client, names: &[String], format: &TableFormatArg) -> anyhow::Result<()> {
    let (services, result) = output::each(names, |name| Ok(client.service(name)?.service));
    if services.is_empty() {
        return result;
    }
    let backends: Vec<_> = services.into_iter().flat_map(|service| service.backends).collect();
    format.show(&backends, backend_table(client, &backends)).and(result)
}

/// Adds the ports that Docker opens to the cell with those of vxmesh.
fn with_ports_of_docker(cell: String, opened_by_docker: &[api::KnownOrLater<api::Published>]) -> String {
    if opened_by_docker.is_empty() {
        return cell;
    }

    let of_docker = format!("{} (opened by Docker)", ports::open(opened_by_docker, &[]));
    if cell == ports::open(&[], &[]) { of_docker } else { format!("{cell}; {of_docker}") }
}

/// The number of endpoints that take traffic, and of all endpoints.
fn ready(service: &api::Service) -> String {
    let ready = format!("{}/{}", service.ready, service.backends.len());
    if service.ready < service.backends.len() { output::highlight(ready) } else { ready }
}

/// Formats a load-balanced service for the terminal: a row for each property, and below them a table of its backends.
fn summary(
    client: &Client,
    api::ServiceDetails { service, prefer_local, opened_by_docker }: &api::ServiceDetails,
) -> String {
    let mut rows = vec![
        row(["NAME", &service.name]),
        row(["ID", &service.id]),
        row(["CREATED", &service.created]),
        row(["MODE", &service.mode.show(|mode| mode.name().to_owned())]),
    ];

    // Only a virtual IP has a scheduler and session affinity.
    if service.mode == api::Mode::Vip {
        let scheduler = service.scheduler.show(|scheduler| scheduler.name().to_owned());
        let affinity = service.affinity.map_or("-".to_owned(), |seconds| format!("client-ip:{seconds}"));
        rows.push(row(["SCHEDULER", &scheduler]));
        rows.push(row(["AFFINITY", &affinity]));
    }
    if *prefer_local {
        rows.push(row(["PREFER", "local"]));
    }

    let health = service.health.as_ref().map_or("-".to_owned(), |health| health.show(text::health_check));
    let published = with_ports_of_docker(ports::shown(&service.published, &service.closed), opened_by_docker);
    rows.extend([
        row(["HEALTH", &health]),
        row(["DRAIN", &format!("{} s", service.drain)]),
        row(["ALIASES", &output::list(&service.aliases)]),
        row(["PORTS", &published]),
    ]);

    for network in &service.networks {
        rows.push(row(["NETWORK", &format!("{} {}", network.name, output::list(&network.vips))]));
    }
    rows.push(row(["BACKENDS", &ready(service)]));
    rows.extend(service.warnings.iter().map(|warning| row(["WARNING", warning])));

    let page = output::columns("", rows);
    if service.backends.is_empty() {
        return page;
    }
    page + "\n" + &backend_table(client, &service.backends)
}

fn backend_table(client: &Client, backends: &[api::Backend]) -> String {
    let names = ContainerNames::of(client, backends.iter().map(|backend| backend.name.as_str()));

    // `--weight` accepts the id, but not a name that two replicas share. It comes last, since scripts count columns.
    let header = ["NAME", "NETWORK", "ADDRESSES", "HOST", "WEIGHT", "STATE", "REASON", "ENDPOINT ID"];
    let rows = backends.iter().map(|backend| {
        vec![
            names.name(&backend.name).to_owned(),
            backend.network.clone(),
            output::list(&backend.addresses),
            backend.node.clone(),
            backend.weight.to_string(),
            match backend.state {
                api::BackendState::Unhealthy | api::BackendState::Away => output::highlight(backend.state.name()),
                state => state.name().to_owned(),
            },
            backend.reason.clone().unwrap_or_default(),
            output::short(&backend.id),
        ]
    });
    output::table(&header, rows)
}
