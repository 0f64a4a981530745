//! `vxmesh vtep`: static foreign VXLAN tunnel endpoints (VTEPs).

use std::net::IpAddr;

use clap::{Args, Subcommand};

use crate::cli::args::parse;
use crate::cli::output::{self, FormatArg};
use crate::client::{Client, path};

/// Connect foreign VXLAN endpoints to a network
///
/// A foreign VTEP is a Linux vxlan device, Open vSwitch or hardware switch that sends VXLAN with the network's VNI to
/// this host. vxmesh learns MAC addresses from the VTEP, and floods ARP, broadcast and unknown unicast frames to it.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  vxmesh vtep add web 192.0.2.9
  vxmesh vtep ls web
  vxmesh vtep rm web 192.0.2.9")]
pub(in crate::cli) enum VtepCommand {
    /// Add a foreign VTEP to a network
    #[command(after_help = "\
Examples:
  vxmesh vtep add web 192.0.2.9
  vxmesh vtep add web fd00::9")]
    Add(VtepArgs),
    /// Remove a foreign VTEP and its learned FDB entries from a network
    #[command(alias = "remove")]
    #[command(after_help = "\
Examples:
  vxmesh vtep rm web 192.0.2.9")]
    Rm(VtepArgs),
    /// List the foreign VTEPs of a network
    #[command(alias = "list")]
    #[command(after_help = "\
Examples:
  vxmesh vtep ls web")]
    Ls {
        /// The network's name, id or unique id prefix
        network: String,
        #[command(flatten)]
        output: FormatArg,
    },
}

#[derive(Debug, Args)]
pub(in crate::cli) struct VtepArgs {
    /// The network's name, id or unique id prefix
    network: String,
    /// The VTEP's underlay address
    #[arg(value_parser = parse::address)]
    ip: IpAddr,
    #[command(flatten)]
    output: FormatArg,
}

impl VtepCommand {
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        match self {
            VtepCommand::Add(which) => {
                client.put(&which.path())?;
                which.print()
            }
            VtepCommand::Rm(which) => {
                client.delete(&which.path())?;
                which.print()
            }
            VtepCommand::Ls { network, output } => {
                let vteps: Vec<IpAddr> = client.get(&path(&["networks", &network, "vteps"]))?;
                let vteps: Vec<String> = vteps.iter().map(IpAddr::to_string).collect();
                output::names(&vteps, output.format)
            }
        }
    }
}

impl VtepArgs {
    fn path(&self) -> String {
        path(&["networks", &self.network, "vteps", &self.ip.to_string()])
    }

    fn print(&self) -> anyhow::Result<()> {
        output::names(&[self.ip.to_string()], self.output.format)
    }
}
