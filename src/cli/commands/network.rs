//! `vxmesh network`: create, update, ls, inspect, rm, prune, connect, disconnect, verify.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Write};
use std::net::IpAddr;

use clap::{Args, Subcommand};
use ipnet::IpNet;
use vxmesh_datapath::wire::vxlan::Vni;

use super::connect::{NetworkConnectArgs, NetworkDisconnectArgs};
use super::objects::{self, InspectFormatArg, ListArgs};
use super::policy::{self, RuleFlags};
use super::verify::NetworkVerifyArgs;
use crate::api;
use crate::cli::args::filter::DRIVER_NAMES;
use crate::cli::args::parse;
use crate::cli::output::{self, FormatArg, row};
use crate::client::Client;
use crate::engine::dual_stack;

/// Create, change, list and remove networks
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  vxmesh network create web --subnet 10.1.0.0/24
  vxmesh network ls
  vxmesh network inspect web
  vxmesh network rm web")]
pub(in crate::cli) enum NetworkCommand {
    Create(NetworkCreateArgs),
    Update(NetworkUpdateArgs),
    /// List networks
    #[command(alias = "list")]
    #[command(after_help = "\
Examples:
  vxmesh network ls
  vxmesh network ls --format json
  vxmesh network ls --filter label=team=video --format '{{.Name}}'
  vxmesh network ls -q --no-trunc")]
    Ls(ListArgs),
    /// Show network details in the JSON format of `docker network inspect`
    #[command(after_help = "\
Examples:
  vxmesh network inspect web
  vxmesh network inspect web -f '{{range .IPAM.Config}}{{.Subnet}} {{end}}'
  vxmesh network inspect web db --format table")]
    Inspect {
        /// Names, ids or unique id prefixes
        #[arg(required = true, value_name = "NETWORK")]
        names: Vec<String>,
        #[command(flatten)]
        output: InspectFormatArg,
    },
    /// Remove networks that have no endpoints
    #[command(alias = "remove")]
    #[command(after_help = "\
Examples:
  vxmesh network rm web
  vxmesh network rm web db")]
    Rm {
        /// Names, ids or unique id prefixes
        #[arg(required = true, value_name = "NETWORK")]
        names: Vec<String>,
        #[command(flatten)]
        output: FormatArg,
    },
    /// Remove all networks that have no endpoints
    #[command(after_help = "\
Examples:
  vxmesh network prune
  vxmesh network prune --force")]
    Prune {
        /// Do not prompt for confirmation; implied without a terminal
        #[arg(short, long)]
        force: bool,
        #[command(flatten)]
        output: FormatArg,
    },
    Connect(NetworkConnectArgs),
    Disconnect(NetworkDisconnectArgs),
    Verify(NetworkVerifyArgs),
}

/// Create a network
///
/// A network is an L2 segment with one VNI and one or more IPv4 or IPv6 subnets, available on every host. Prints the
/// new network's id.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh network create web
  vxmesh network create web --subnet 10.1.0.0/24 --subnet fd00:1::/64 --vni 4096
  vxmesh network create db --subnet 10.2.0.0/16 --ip-range 10.2.1.0/24 --internal
  vxmesh network create agents --allow pypi.org:443,files.pythonhosted.org:443
  vxmesh network create ledger --opt encrypted
  vxmesh network create media --opt multicast=true --label team=video")]
pub(in crate::cli) struct NetworkCreateArgs {
    /// The name: up to 63 letters, digits, `_`, `.` and `-`, starting with a letter or digit
    name: String,
    /// A subnet (repeatable) [default: a free /24 from 10.0.0.0/8]
    #[arg(long, value_name = "CIDR", value_parser = parse::subnet)]
    subnet: Vec<IpNet>,
    /// A subnet's gateway address [default: its first address]
    #[arg(long, value_name = "IP", value_parser = parse::address)]
    gateway: Vec<IpAddr>,
    /// Allocate addresses only from this part of a subnet
    #[arg(long, value_name = "CIDR", value_parser = parse::subnet)]
    ip_range: Option<IpNet>,
    /// Enable both IPv4 and IPv6 [default IPv6 subnet: a random /64 from fd00::/8]
    #[arg(long)]
    ipv6: bool,
    /// The VXLAN Network Identifier [default: a free VNI, starting at 4096]
    #[arg(long, value_name = "N", value_parser = parse::vni)]
    vni: Option<Vni>,
    /// The MTU inside the network [default: the largest that fits the underlay]
    #[arg(long, value_name = "N")]
    mtu: Option<u16>,
    /// Block all traffic to and from external networks and the hosts
    ///
    /// The network provides no default route or egress. It cannot be reached through published ports or by processes on
    /// the hosts. Containers that are only on internal networks cannot resolve external names.
    #[arg(long)]
    internal: bool,
    /// A network option: `encrypted` encrypts all traffic between hosts; `multicast` forwards broadcast and multicast
    /// to all hosts on the network
    ///
    /// Choose encryption when you create the network. It cannot be changed later. Hosts encrypt every frame of an
    /// encrypted network and drop plaintext frames. Keys are negotiated over the VXLAN port. If two hosts cannot
    /// negotiate keys, no traffic passes between them, and `vxmesh status` says why. Encryption lowers the containers'
    /// MTU by 26 to 41 bytes.
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse::key_value)]
    opt: Vec<(String, String)>,
    /// A label, for use in filters and scripts
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse::key_value)]
    label: Vec<(String, String)>,
    /// Accepted for Docker compatibility; every listed driver name selects vxmesh
    #[arg(short, long, value_parser = DRIVER_NAMES)]
    driver: Option<String>,
    /// Accepted for Docker compatibility; every network is attachable
    #[arg(long)]
    attachable: bool,
    #[command(flatten)]
    rules: RuleFlags,
    #[command(flatten)]
    output: FormatArg,
}

/// Update a network, even while it is in use
///
/// Running containers keep their addresses and reach new subnets through the gateway. New containers get an address
/// from an added subnet when the first subnet is full, or on request with `--ip`. Concurrent updates from different
/// hosts are merged. If two updates conflict, the same update wins everywhere. Docker's containers get no addresses
/// from an added subnet. Prints the network's name.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh network update web --subnet 10.1.1.0/24
  vxmesh network update web --label team=shop --label-rm owner
  vxmesh network update agents --allow github.com:443 --rule-rm pypi.org:443")]
pub(in crate::cli) struct NetworkUpdateArgs {
    /// The network's name, id or unique id prefix
    network: String,
    /// A subnet to add (repeatable)
    #[arg(long, value_name = "CIDR", value_parser = parse::subnet)]
    subnet: Vec<IpNet>,
    /// A new subnet's gateway address [default: its first address]
    #[arg(long, value_name = "IP", value_parser = parse::address, requires = "subnet")]
    gateway: Vec<IpAddr>,
    /// A label to add or replace (repeatable)
    #[arg(long, alias = "label-add", value_name = "KEY=VALUE", value_parser = parse::key_value)]
    label: Vec<(String, String)>,
    /// A label to remove (repeatable)
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    #[command(flatten)]
    rules: RuleFlags,
    /// A rule to remove, by target or id (repeatable)
    #[arg(long, aliases = ["allow-rm", "deny-rm"], value_name = "TARGET|ID")]
    rule_rm: Vec<String>,
    #[command(flatten)]
    output: FormatArg,
}

impl NetworkCommand {
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        match self {
            NetworkCommand::Create(verb) => verb.run(client),
            NetworkCommand::Update(verb) => verb.run(client),
            NetworkCommand::Ls(listing) => ls(client, &listing),
            NetworkCommand::Connect(verb) => verb.run(client),
            NetworkCommand::Disconnect(verb) => verb.run(client),
            NetworkCommand::Verify(verb) => verb.run(client),
            NetworkCommand::Inspect { names, output } => {
                objects::inspect(|name| client.network(name), &names, &output, summary)
            }
            NetworkCommand::Rm { names, output } => remove(client, &names, &output),
            NetworkCommand::Prune { force, output } => prune(client, force, &output),
        }
    }
}

impl NetworkCreateArgs {
    fn run(self, client: &Client) -> anyhow::Result<()> {
        let request = api::NetworkCreate {
            name: self.name,
            subnets: self.subnet,
            gateways: self.gateway,
            ip_range: self.ip_range,
            vni: self.vni,
            mtu: self.mtu,
            internal: self.internal,
            options: BTreeMap::from_iter(self.opt),
            labels: BTreeMap::from_iter(self.label),
            ..Default::default()
        };

        let rules = self.rules.specs();
        let network = if self.ipv6 {
            dual_stack::create(client, request, &rules)?
        } else {
            client.create_network_with_rules(&request, &rules)?
        };
        output::report("warning", &network.warnings);
        self.output.line(&network, &network.id)
    }
}

impl NetworkUpdateArgs {
    fn run(self, client: &Client) -> anyhow::Result<()> {
        let request = api::NetworkUpdate {
            subnets_add: self.subnet,
            gateways: self.gateway,
            labels_add: BTreeMap::from_iter(self.label),
            labels_rm: self.label_rm,
        };
        let rules = api::PolicyChange { add: self.rules.specs(), remove: self.rule_rm, ..Default::default() };
        let changes_rules = !(rules.add.is_empty() && rules.remove.is_empty());

        // An engine's network refuses updates, but may have rules.
        let network = match changes_rules && request == api::NetworkUpdate::default() {
            true => client.network(&self.network)?,
            false => client.update_network(&self.network, &request)?,
        };
        output::report("warning", &network.warnings);
        if changes_rules {
            policy::change(client, &api::PolicyChange { subject: Some(format!("network:{}", network.id)), ..rules })?;
        }
        self.output.line(&network, &network.name)
    }
}

fn remove(client: &Client, networks: &[String], output: &FormatArg) -> anyhow::Result<()> {
    let (removed, result) = output::each(networks, |name| {
        client.remove_network(name)?;
        Ok(name.to_owned())
    });
    output::names(&removed, output.format).and(result)
}

fn ls(client: &Client, listing: &ListArgs) -> anyhow::Result<()> {
    let networks = client.networks()?;
    listing.show(networks, |networks| table(client, listing, networks))
}

fn table(client: &Client, listing: &ListArgs, networks: &[api::Network]) -> anyhow::Result<String> {
    let endpoints = client.endpoints(&api::EndpointFilter::default())?;
    let rows = networks.iter().map(|network| {
        let subnets = output::list(network.ipam.config.iter().map(|pool| pool.subnet));
        let count = endpoints.iter().filter(|endpoint| endpoint.network_id == network.id).count();
        let vni = network.vni.to_string();
        vec![listing.id(&network.id), network.name.clone(), vni, subnets, network.mtu.to_string(), count.to_string()]
    });
    Ok(output::table(&["NETWORK ID", "NAME", "VNI", "SUBNETS", "MTU", "ENDPOINTS"], rows))
}

/// Formats a network for the terminal: a row for each property, and then one for each of its endpoints on this host.
fn summary(network: &api::Network) -> String {
    let pools = &network.ipam.config;
    let mut rows = vec![
        row(["NAME", &network.name]),
        row(["ID", &network.id]),
        row(["CREATED", &network.created]),
        row(["VNI", &network.vni.to_string()]),
        row(["MTU", &network.mtu.to_string()]),
        row(["SUBNETS", &output::list(pools.iter().map(|pool| pool.subnet))]),
        row(["GATEWAYS", &output::list(pools.iter().map(|pool| pool.gateway))]),
        row(["INTERNAL", &network.internal.to_string()]),
        row(["OPTIONS", &pairs(&network.options)]),
        row(["LABELS", &pairs(&network.labels)]),
        row(["PEERS", &output::list(network.peers.iter().map(|peer| peer.ip))]),
    ];

    for container in network.containers.values() {
        let ips = [&container.ipv4_address, &container.ipv6_address];
        let ips = output::list(ips.into_iter().filter(|ip| !ip.is_empty()));
        rows.push(row(["ENDPOINT", &format!("{} {} {ips}", container.name, container.mac_address)]));
    }
    output::columns("", rows)
}

fn pairs(map: &BTreeMap<String, String>) -> String {
    output::list(map.iter().map(|(key, value)| format!("{key}={value}")))
}

fn prune(client: &Client, force: bool, output: &FormatArg) -> anyhow::Result<()> {
    if !force && io::stdin().is_terminal() && !confirmed()? {
        return Ok(());
    }
    let pruned = client.prune_networks()?;
    output::names(&pruned.networks, output.format)
}

fn confirmed() -> io::Result<bool> {
    let mut stderr = io::stderr();
    write!(stderr, "This will remove all networks without endpoints. Continue? [y/N] ")?;
    stderr.flush()?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
