//! `vxmesh network connect` and `disconnect`: `attach` and `detach` in Docker's words.

use std::net::{IpAddr, Ipv6Addr};

use anyhow::ensure;
use clap::Args;

use super::{attach, detach};
use crate::api::{self, EndpointFilter, Sandbox};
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
    /// the daemon chooses a free `ethN`.
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        let NetworkAndNetns { network, netns } = self.target;
        let request = api::Attach {
            network,
            sandbox: Sandbox::Netns(netns),
            ifname: self.ifname,
            ips: self.ip.into_iter().chain(self.ip6.map(IpAddr::V6)).collect(),
            aliases: self.alias,
            ..Default::default()
        };
        attach::send(client, &request.into(), &self.output)
    }
}

impl NetworkDisconnectArgs {
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        let NetworkAndNetns { network, netns } = self.target;
        let filter =
            EndpointFilter { network: Some(network.clone()), netns: Some(netns.clone()), here: true, away: false };
        let found = client.endpoints(&filter)?;
        ensure!(!found.is_empty(), "{netns} is not connected to network {network}: see `vxmesh endpoint ls --here`");

        let references: Vec<_> = found.into_iter().map(|endpoint| (endpoint.name, endpoint.id)).collect();
        let drain_seconds = if self.force { Some(0) } else { None };
        detach::send(client, &references, drain_seconds, &self.output)
    }
}

#[cfg(test)]
mod tests {
    use vxmesh_controlplane::node::interface_exists;

    /// `network connect` of 0.10 chooses the name itself, and tries the next one after exactly this sentence.
    #[test]
    fn a_taken_interface_name_is_reported_as_the_client_of_0_10_expects() {
        let expected = "the sandbox already has an interface eth0: choose another name with --ifname";
        assert_eq!(interface_exists("eth0").to_string(), expected);
    }
}
