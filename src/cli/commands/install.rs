//! `vxmesh install` and `vxmesh uninstall`: integration with Docker, Podman, CNI and Wireshark.

use clap::{Args, Subcommand};

use super::cluster;
use crate::api;
use crate::cli::args::parse;
use crate::cli::output;
use crate::client::{Client, path};
use crate::engine::behind_nat;
use crate::engine::cni::install as cni;
use crate::engine::docker::install::{self, DockerInstallTarget};
use crate::engine::podman;
use crate::engine::steps::InstallSteps;
use crate::engine::wireshark;
use crate::host::config::user_dirs::is_users_socket;

/// Make vxmesh the network of a container engine, or show containers in Wireshark
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  vxmesh install docker --overlay
  vxmesh install podman web
  vxmesh install cni web")]
pub(in crate::cli) enum InstallCommand {
    Docker(InstallDockerArgs),
    /// Make vxmesh available to Podman
    ///
    /// Podman 4.5 and later get the network driver vxmesh, by which `podman network create` makes networks for all
    /// hosts. Older ones get the network that is named here. On the next host, run the same command after
    /// `vxmesh cluster join`.
    ///
    /// Without root, this writes only below your home, and lets systemd run a daemon of your own.
    #[command(after_help = "\
Examples:
  vxmesh install podman
  vxmesh install podman web
  vxmesh install podman web --behind-nat
  vxmesh install podman web --dry-run")]
    Podman {
        /// The network's name; created if there is none. Podman up to 4.4 needs one
        network: Option<String>,
        #[command(flatten)]
        how: EngineArgs,
    },
    /// Make a network available to containerd, cri-o, Nomad and Podman 4
    ///
    /// Puts the CNI plug-in vxmesh-cni where engines look for it, and writes the network's configuration. On the
    /// next host, run the same command after `vxmesh cluster join`.
    #[command(after_help = "\
Examples:
  vxmesh install cni web
  vxmesh install cni web --allow blue --allow green
  vxmesh install cni web --dry-run")]
    Cni {
        /// The network's name; created if there is none
        network: String,
        /// Let pods choose this network too, by the annotation vxmesh/network (not a policy rule); repeat for more
        ///
        /// This names networks, and is no rule. What pods may reach is set by `vxmesh policy allow`, or by the
        /// annotation vxmesh/allow.
        #[arg(long, value_name = "NETWORK")]
        allow: Vec<String>,
        #[command(flatten)]
        how: EngineArgs,
    },
    /// Add the containers of all hosts to Wireshark's list of interfaces
    ///
    /// Puts a link to this binary where Wireshark and tshark look for such interfaces. Only root may capture there.
    #[command(after_help = "\
Examples:
  vxmesh install wireshark")]
    Wireshark(DryRunArg),
}

/// Undo what `vxmesh install` has done
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  vxmesh uninstall docker
  vxmesh uninstall podman
  vxmesh uninstall cni")]
pub(in crate::cli) enum UninstallCommand {
    /// Remove vxmesh from this host's Docker
    ///
    /// Refuses while Docker has networks of vxmesh. The host stays in its cluster.
    #[command(after_help = "\
Examples:
  vxmesh uninstall docker
  vxmesh uninstall docker --dry-run")]
    Docker(DryRunArg),
    /// Remove vxmesh from this host's Podman
    ///
    /// Running containers keep their interfaces until they stop. Without root, this also stops your daemon's unit.
    #[command(after_help = "\
Examples:
  vxmesh uninstall podman")]
    Podman(DryRunArg),
    /// Remove the CNI plug-in and its configurations
    ///
    /// Running containers keep their interfaces until they stop.
    #[command(after_help = "\
Examples:
  vxmesh uninstall cni")]
    Cni(DryRunArg),
    /// Remove the containers from Wireshark's list of interfaces
    #[command(after_help = "\
Examples:
  vxmesh uninstall wireshark")]
    Wireshark(DryRunArg),
}

/// Make vxmesh the network of this host's Docker
///
/// Sets up the daemon's unit, if systemd runs it, and Docker's plug-in vxmesh:swarm. Steps that are already done are
/// skipped. The last lines show the command for the next host. DOCKER_HOST names the socket of a Docker that is not at
/// /var/run/docker.sock.
#[derive(Args)]
#[command(after_help = "\
Examples:
  vxmesh install docker --overlay
  vxmesh install docker --dry-run
  vxmesh install docker --overlay --join 192.0.2.1:7947 --token -")]
pub(in crate::cli) struct InstallDockerArgs {
    #[command(flatten)]
    how: EngineArgs,
    /// Make a Docker context, vxmesh, in which `-d overlay` means vxmesh, and vxmesh opens all published ports
    #[arg(long)]
    overlay: bool,
    /// Join the cluster through this member; the default port is that of this host's daemon
    #[arg(long, value_name = "HOST[:PORT]", value_parser = parse::host, requires = "token")]
    join: Option<String>,
    /// The cluster's token; - reads it from stdin, so that no process list shows it
    #[arg(long, requires = "join")]
    token: Option<String>,
}

/// The token is not printed.
impl std::fmt::Debug for InstallDockerArgs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InstallDockerArgs").field("join", &self.join).finish_non_exhaustive()
    }
}

#[derive(Debug, Args)]
pub(in crate::cli) struct DryRunArg {
    /// Print what would be done, and do nothing
    #[arg(long)]
    dry_run: bool,
}

impl DryRunArg {
    fn steps(&self) -> InstallSteps<'static> {
        // A closed output does not stop the steps.
        InstallSteps { dry_run: self.dry_run, say: &|line| drop(output::print(&format!("{line}\n"))) }
    }
}

/// The options of all engines.
#[derive(Debug, Args)]
pub(in crate::cli) struct EngineArgs {
    #[command(flatten)]
    dry_run: DryRunArg,
    /// This host is behind a NAT router: set behind-nat in the daemon's configuration, and restart its unit
    #[arg(long)]
    behind_nat: bool,
}

impl EngineArgs {
    /// Takes the steps that concern the daemon, and returns the means for the others.
    fn prepare(&self, daemon: &Client) -> anyhow::Result<InstallSteps<'static>> {
        let steps = self.dry_run.steps();
        if self.behind_nat {
            behind_nat::install(daemon, &steps)?;
        }
        Ok(steps)
    }
}

impl InstallCommand {
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        match self {
            InstallCommand::Docker(_) | InstallCommand::Cni { .. } if is_users_socket(client.socket()) => {
                anyhow::bail!(
                    "Docker and CNI need a daemon with root: run this as root, or use `vxmesh install podman`"
                )
            }
            InstallCommand::Docker(verb) => verb.run(client),
            InstallCommand::Podman { network, how } => {
                podman::install(client, network.as_deref(), &how.prepare(client)?)
            }
            InstallCommand::Wireshark(how) => wireshark::install(&how.steps()),
            InstallCommand::Cni { network, allow, how } => {
                cni::install(client, &network, &allow, &how.prepare(client)?)
            }
        }
    }
}

impl UninstallCommand {
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        match self {
            UninstallCommand::Docker(how) => install::uninstall(&host(client), &how.steps()),
            UninstallCommand::Podman(how) => podman::uninstall(&how.steps()),
            UninstallCommand::Wireshark(how) => wireshark::uninstall(&how.steps()),
            UninstallCommand::Cni(how) => cni::uninstall(&how.steps()),
        }
    }
}

impl InstallDockerArgs {
    fn run(self, client: &Client) -> anyhow::Result<()> {
        let join = match self.join.zip(self.token) {
            Some((host, token)) => Some(api::ClusterJoin { token: cluster::token(token)?, hosts: vec![host] }),
            None => None,
        };
        let steps = self.how.prepare(client)?;
        install::install(&host(client), join.as_ref(), self.overlay, &steps)?;
        if steps.dry_run {
            return Ok(());
        }

        // Tell the user how further hosts join.
        let status: api::Status = client.get(&path(&["status"]))?;
        let token: api::Token = client.get(&path(&["cluster", "token"]))?;
        if status.underlay.behind_nat.is_some() && token.address == status.cluster.control {
            let command = "vxmesh install docker --join HOST --token -";
            return output::print(&format!(
                "\nThis host is behind NAT. Join a public one, or see `vxmesh cluster invite --help`:\n\n    \
                 {command}\n"
            ));
        }
        output::print(&next_commands(&token, self.overlay))
    }
}

fn host(daemon: &Client) -> DockerInstallTarget<'_> {
    let docker = std::env::var("DOCKER_HOST").ok().filter(|host| !host.is_empty());
    DockerInstallTarget { daemon, docker }
}

/// The commands that come next. They lead with the context, because only there does vxmesh open the published ports on
/// every kernel.
fn next_commands(token: &api::Token, has_context: bool) -> String {
    let overlay = if has_context { " --overlay" } else { "" };
    let install = format!("vxmesh install docker{overlay} --join {} --token -", cluster::for_shell(token.address));
    let invitation = cluster::with_token(&install, token);

    let make_context = if has_context { "" } else { "    vxmesh install docker --overlay\n" };
    format!(
        "
On the next host, run:

{invitation}
After `docker swarm init`, create a network for the containers of the swarm:

{make_context}    docker context use vxmesh
    docker network create -d overlay --attachable my-net

Outside that context, the driver is vxmesh:swarm. On a kernel with ip_vs, Docker
then opens published ports itself, and their clients bypass vxmesh.
"
    )
}
