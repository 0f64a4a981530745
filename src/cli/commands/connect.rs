//! `vxmesh network connect` and `disconnect`: `attach` and `detach` in Docker's words.

use std::net::{IpAddr, Ipv6Addr};

use anyhow::ensure;
use clap::Args;
use vxmesh_controlplane::node::interface_exists;

use super::{attach, detach, endpoint};
use crate::api::{self, EndpointFilter, Holder, Sandbox};
use crate::cli::args::parse;
use crate::cli::output::FormatArg;
use crate::client::Client;

/// Connect a network namespace to a network
///
/// Equivalent to `vxmesh attach NETWORK --netns NAME`, which has more options. For Docker and Podman containers, use
/// the engine's own `network connect`. Prints the new endpoint's id.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh network connect web box1
  vxmesh network connect --alias db --ip 10.1.0.7 web box1")]
pub(in crate::cli) struct NetworkConnectArgs {
    #[command(flatten)]
    target: NetworkAndNetns,
    /// A static address, at most one per subnet [default: the lowest free address of each family]
    #[arg(long, value_name = "IP", value_parser = parse::address)]
    ip: Vec<IpAddr>,
    /// An IPv6 address; --ip also accepts IPv6
    #[arg(long, value_name = "IP")]
    ip6: Option<Ipv6Addr>,
    /// An additional DNS name (repeatable)
    #[arg(long, value_name = "NAME")]
    alias: Vec<String>,
    /// The interface name inside the namespace [default: the first unused ethN]
    #[arg(long)]
    ifname: Option<String>,
    #[command(flatten)]
    output: FormatArg,
}

/// Disconnect a network namespace from a network
///
/// Equivalent to `vxmesh detach --network NETWORK --netns NAME`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh network disconnect web box1")]
pub(in crate::cli) struct NetworkDisconnectArgs {
    #[command(flatten)]
    target: NetworkAndNetns,
    /// Do not wait for a service backend's open connections to finish
    #[arg(short, long)]
    force: bool,
    #[command(flatten)]
    output: FormatArg,
}

#[derive(Debug, Args)]
struct NetworkAndNetns {
    /// The network's name, id or unique id prefix
    network: String,
    /// The network namespace: a name under /run/netns, or a path
    #[arg(value_name = "NAME|PATH", value_parser = parse::netns)]
    netns: String,
}

impl NetworkConnectArgs {
    /// Gives a network namespace an interface on a network, as `attach` does. Unless the user has named the interface,
    /// it gets a free `ethN`.
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        let NetworkAndNetns { network, netns } = self.target;
        let is_ifname_guessed = self.ifname.is_none();
        // Daemons before version 0.3 take eth0 unless they are told a name.
        let ifname = match self.ifname {
            Some(ifname) => Some(ifname),
            None => free_ifname(&local_endpoints(client, None, &netns)?),
        };

        let request = api::Attach {
            network,
            sandbox: Sandbox::Netns(netns),
            ifname,
            ips: self.ip.into_iter().chain(self.ip6.map(IpAddr::V6)).collect(),
            aliases: self.alias,
            ..Default::default()
        };

        let name_taken_error = request.ifname.as_deref().map(|ifname| interface_exists(ifname).to_string());
        match attach::send(client, &request.clone().into(), &self.output) {
            // Only the daemon sees the interfaces that others have made there, so let it choose the name.
            Err(error) if is_ifname_guessed && Some(error.to_string()) == name_taken_error => {
                attach::send(client, &api::Attach { ifname: None, ..request }.into(), &self.output)
            }
            result => result,
        }
    }
}

impl NetworkDisconnectArgs {
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        let NetworkAndNetns { network, netns } = self.target;
        let found = local_endpoints(client, Some(network.clone()), &netns)?;
        ensure!(!found.is_empty(), "{netns} is not connected to network {network}: see `vxmesh endpoint ls --here`");
        let references: Vec<_> = found.into_iter().map(|endpoint| (endpoint.name, endpoint.id)).collect();
        let drain_seconds = if self.force { Some(0) } else { None };
        detach::send(client, &references, drain_seconds, &self.output)
    }
}

fn local_endpoints(client: &Client, network: Option<String>, netns: &str) -> anyhow::Result<Vec<api::Endpoint>> {
    let netns = Some(netns.to_owned());
    endpoint::list(client, &EndpointFilter { network, netns, here: true, away: false })
}

fn free_ifname(endpoints: &[api::Endpoint]) -> Option<String> {
    let is_taken =
        |name: &String| endpoints.iter().any(|e| matches!(&e.holder, Holder::Local { ifname, .. } if ifname == name));
    (0..=endpoints.len()).map(|n| format!("eth{n}")).find(|name| !is_taken(name))
}
