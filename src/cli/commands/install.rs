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
use crate::host::kernel::bridging;

/// Set up vxmesh for a container engine or Wireshark
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  vxmesh install docker --overlay
  vxmesh install podman web
  vxmesh install cni web")]
pub(in crate::cli) enum InstallCommand {
    Docker(InstallDockerArgs),
    /// Set up vxmesh for Podman
    ///
    /// On Podman 4.5 and later, installs the vxmesh network driver so that `podman network create` can create
    /// cluster-wide networks. With older versions, only the network that you specify is set up. On each additional
    /// host, run the same command after `vxmesh cluster join`.
    ///
    /// Without root, the command writes only to your home directory, and runs the daemon as a systemd user service.
    #[command(after_help = "\
Examples:
  vxmesh install podman
  vxmesh install podman web
  vxmesh install podman web --behind-nat
  vxmesh install podman web --dry-run")]
    Podman {
        /// The network to use, created if missing; required for Podman 4.4 and earlier
        network: Option<String>,
        #[command(flatten)]
        how: EngineArgs,
    },
    /// Make a network available to containerd, cri-o, Nomad and Podman 4
    ///
    /// Installs the vxmesh-cni plug-in and writes the network's CNI configuration. On each additional host, run the
    /// same command after `vxmesh cluster join`.
    #[command(after_help = "\
Examples:
  vxmesh install cni web
  vxmesh install cni web --allow blue --allow green
  vxmesh install cni web --dry-run")]
    Cni {
        /// The network to use, created if missing
        network: String,
        /// Let pods also select this network with the vxmesh/network annotation (repeatable; not a policy rule)
        ///
        /// To control what pods may reach, use `vxmesh policy allow` or the vxmesh/allow annotation.
        #[arg(long, value_name = "NETWORK")]
        allow: Vec<String>,
        #[command(flatten)]
        how: EngineArgs,
    },
    /// Add the cluster's containers to Wireshark's interface list
    ///
    /// Links this binary into the extcap directory of Wireshark and tshark. Capturing requires root.
    #[command(after_help = "\
Examples:
  vxmesh install wireshark")]
    Wireshark(DryRunArg),
}

/// Undo `vxmesh install`
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  vxmesh uninstall docker
  vxmesh uninstall podman
  vxmesh uninstall cni")]
pub(in crate::cli) enum UninstallCommand {
    /// Remove vxmesh from this host's Docker
    ///
    /// Fails if Docker still has vxmesh networks. The host stays in its cluster.
    #[command(after_help = "\
Examples:
  vxmesh uninstall docker
  vxmesh uninstall docker --dry-run")]
    Docker(DryRunArg),
    /// Remove vxmesh from this host's Podman
    ///
    /// Running containers keep their interfaces until they stop. Without root, this also stops your daemon's systemd
    /// service.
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
    /// Remove the containers from Wireshark's interface list
    #[command(after_help = "\
Examples:
  vxmesh uninstall wireshark")]
    Wireshark(DryRunArg),
}

/// Set up vxmesh for Docker on this host
///
/// Sets up the vxmesh:swarm Docker plug-in and the daemon's systemd unit, if used. Skips completed steps, and prints
/// the command to run on the next host. Set DOCKER_HOST if Docker's socket is not /var/run/docker.sock.
#[derive(Args)]
#[command(after_help = "\
Examples:
  vxmesh install docker --overlay
  vxmesh install docker --dry-run
  vxmesh install docker --overlay --join 192.0.2.1:7947 --token -")]
pub(in crate::cli) struct InstallDockerArgs {
    #[command(flatten)]
    how: EngineArgs,
    /// Create a Docker context named vxmesh, in which vxmesh handles `-d overlay` networks and all published ports; the
    /// default on a kernel without bridge, veth or NAT
    #[arg(long)]
    overlay: bool,
    /// Join the cluster through this member [default port: the local daemon's]
    #[arg(long, value_name = "HOST[:PORT]", value_parser = parse::host, requires = "token")]
    join: Option<String>,
    /// The cluster's token; - reads it from stdin, keeping it out of process lists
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
    /// Print the steps without running them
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
    /// Configure the daemon to run behind a NAT router, and restart it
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
                anyhow::bail!("Docker and CNI need the daemon to run as root: use sudo, or run `vxmesh install podman`")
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
        let status = client.status()?.details.status;
        let token: api::Token = client.get(&path(&["cluster", "token"]))?;
        if status.underlay.behind_nat.is_some() && token.address == status.cluster.control {
            let command = "vxmesh install docker --join HOST --token -";
            return output::print(&format!(
                "\nThis host is behind NAT. Join a public host, or see `vxmesh cluster invite --help`:\n\n    \
                 {command}\n"
            ));
        }
        let is_for_swarm = self.overlay || install::is_in_swarm(&host(client));
        let advice = match (is_for_swarm, bridging::missing_part().is_some()) {
            (true, _) => advice_for_swarm(self.overlay),
            (false, true) => ADVICE_WITHOUT_BRIDGES.to_owned(),
            (false, false) => ADVICE_FOR_COMPOSE.to_owned(),
        };
        output::print(&format!("\nOn the next host, run:\n\n{}\n{advice}", invitation(&token, self.overlay)))
    }
}

fn host(daemon: &Client) -> DockerInstallTarget<'_> {
    let docker = std::env::var("DOCKER_HOST").ok().filter(|host| !host.is_empty());
    DockerInstallTarget { daemon, docker }
}

/// The command with which the next host joins, and the token.
fn invitation(token: &api::Token, has_context: bool) -> String {
    let overlay = if has_context { " --overlay" } else { "" };
    let install = format!("vxmesh install docker{overlay} --join {} --token -", cluster::for_shell(token.address));
    cluster::with_token(&install, token)
}

const ADVICE_FOR_COMPOSE: &str = "\
For Compose, create a network with `vxmesh network create NAME --opt encrypted`,
and mark it as `external: true` in the Compose file.
For Swarm, run `vxmesh install docker --overlay`.
";

const ADVICE_WITHOUT_BRIDGES: &str = "\
Docker has no bridges on this kernel. Run `docker context use vxmesh`, and
Compose files work unchanged. Each `build:` needs `network: host`.
For a network across hosts, run `vxmesh network create NAME --opt encrypted`,
and mark it as `external: true` in the Compose file.
";

/// It leads with the context, because only there does vxmesh open the published ports on every kernel.
fn advice_for_swarm(has_context: bool) -> String {
    let make_context = if has_context { "" } else { "    vxmesh install docker --overlay\n" };
    format!(
        "\
After `docker swarm init`, create a network for the swarm's containers:

{make_context}    docker context use vxmesh
    docker network create -d overlay --attachable my-net

Outside the vxmesh context, use the vxmesh:swarm driver. In that case, if the
kernel has ip_vs, Docker opens published ports itself and they bypass vxmesh.
"
    )
}
