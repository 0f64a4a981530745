//! `vxmesh install docker` and `vxmesh uninstall docker`: set up vxmesh as this host's Docker network driver, or remove
//! it.
//!
//! | module | what it does |
//! | --- | --- |
//! | `systemd` | the daemon's configuration, and the start order of the units |
//! | `managed` | the plug-in that dockerd manages |
//! | `context` | the Docker context in which `overlay` means vxmesh |
//! | `socket_mounters` | containers and services that need the context's socket |
//! | `bundle` | the files of this plug-in |
//! | `dockerd` | a blocking client of dockerd's API |

mod bundle;
mod context;
mod dockerd;
mod managed;
mod socket_mounters;
mod systemd;

use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use nix::unistd::geteuid;
use serde_json::Value;
use vxmesh_controlplane::cluster::secret::token::JoinToken;

use self::dockerd::BlockingDockerApi;
use super::checks::user_chain;
use super::ids::SWARM_DRIVER;
use super::paths;
use crate::api;
use crate::client::{Client, path};
use crate::engine::features::{self, Engine};
pub use crate::engine::steps::InstallSteps;
use crate::engine::steps::wait_for;
use crate::host::config::{DEFAULT_DOCKER, docker_socket};
use crate::host::kernel::bridging;
use crate::host::net::{address_filter, docker_user, iptables};
use crate::host::os::socket_file;

/// Swarm's own VXLAN and gossip ports.
const SWARM_PORTS: [u16; 2] = [4789, 7946];
/// How long Swarm may take to notice a plug-in.
const PLUGIN_DISCOVERY_TIMEOUT: Duration = Duration::from_secs(45);

/// The host that is set up.
pub struct DockerInstallTarget<'a> {
    /// A client of this host's daemon.
    pub daemon: &'a Client,
    /// Where Docker's API is, if the user says so: the value of DOCKER_HOST.
    pub docker: Option<String>,
}

/// Sets up vxmesh as this host's Docker network driver. Idempotent. With `join` this host joins a cluster. With
/// `overlay`, the user gets a Docker context in which `overlay` means vxmesh. Where the kernel allows no bridges, the
/// user gets it anyway, since `bridge` means vxmesh there too.
pub fn install(
    host: &DockerInstallTarget<'_>,
    join: Option<&api::ClusterJoin>,
    overlay: bool,
    steps: &InstallSteps<'_>,
) -> anyhow::Result<()> {
    // First, since dockerd does not start without these settings.
    let needed_settings = features::needed_settings(Engine::Docker, &bridging::probe()?);
    if let Some(settings) = &needed_settings {
        steps.note(settings);
    }

    let (data_dir, docker) = prepare_daemon(host, steps)?;
    let socket = host.socket(&docker)?;
    let dockerd = BlockingDockerApi::new(&socket)?;

    if let Some(request) = join {
        join_cluster(host.daemon, request, steps)?;
    }

    // Install the managed plug-in, and wait until Swarm has noticed it: until then, Swarm starts no task on its
    // networks here.
    managed::install(&dockerd, &paths::managed(&data_dir), steps)?;
    if !steps.dry_run {
        await_swarm(&dockerd, steps);
    }
    if overlay || needed_settings.is_some() {
        context::install(&paths::proxy(host.daemon.socket(), &socket), steps)?;
    }

    // Warn of firewall rules in the chain DOCKER-USER, which do not apply to the ports of services.
    for note in user_chain::notes() {
        steps.note(&note);
    }
    Ok(())
}

/// Has the daemon serve Docker where systemd runs it, and checks that it does. Returns the daemon's data directory, and
/// Docker's socket.
fn prepare_daemon(host: &DockerInstallTarget<'_>, steps: &InstallSteps<'_>) -> anyhow::Result<(PathBuf, String)> {
    let configured =
        if systemd::is_in_charge() { Some(systemd::install(host.docker.as_deref(), steps)?) } else { None };

    match (host.status(), configured) {
        (Ok(status), _) if status.docker.is_some() => {
            check_ports(&status, steps);
            Ok((status.data_dir.into(), status.docker.unwrap_or_default()))
        }
        // The daemon will serve Docker when the steps are taken.
        (_, Some(configured)) if steps.dry_run => Ok(configured),
        (Ok(_), _) => {
            bail!("the daemon on this host is running without Docker support: restart it with `vxmesh daemon --docker`")
        }
        // The error says how to start the unit.
        (Err(e), Some(_)) => Err(e.context("Docker needs the daemon")),
        (Err(e), None) => Err(e.context("Docker needs the daemon: start it with `vxmesh daemon --docker`")),
    }
}

/// Waits until Swarm knows that this host has the plug-in. Swarm starts no task on its networks here before that.
fn await_swarm(dockerd: &BlockingDockerApi, steps: &InstallSteps<'_>) {
    if swarm_knows_plugin(dockerd) != Some(false) {
        return;
    }

    steps.note("waiting for Swarm, which checks for new plug-ins every 20 seconds");
    let end = Instant::now() + PLUGIN_DISCOVERY_TIMEOUT;
    while swarm_knows_plugin(dockerd) == Some(false) && Instant::now() < end {
        thread::sleep(Duration::from_millis(250));
    }
}

/// `None` if this host cannot tell: only a manager can read its node.
fn swarm_knows_plugin(dockerd: &BlockingDockerApi) -> Option<bool> {
    let info: Value = dockerd.find("/info").ok()??;
    let id = info["Swarm"]["NodeID"].as_str().filter(|id| !id.is_empty())?;
    let node: Value = dockerd.find(&format!("/nodes/{id}")).ok()??;
    let plugins = node["Description"]["Engine"]["Plugins"].as_array()?;
    Some(plugins.iter().any(|plugin| plugin["Name"] == SWARM_DRIVER))
}

/// Whether this host's dockerd is part of a swarm. One that does not answer counts as not.
pub(crate) fn is_in_swarm(host: &DockerInstallTarget<'_>) -> bool {
    let served = host.status().ok().and_then(|status| status.docker);
    let socket = host.socket(served.as_deref().unwrap_or_default());
    socket.and_then(|socket| Ok(BlockingDockerApi::new(&socket)?.is_in_swarm()?)).unwrap_or(false)
}

/// Undoes what [`install`] has done. The host stays in its cluster.
pub fn uninstall(host: &DockerInstallTarget<'_>, steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    let status = host.status();
    let served = status.ok().and_then(|status| status.docker);
    let socket = host.socket(served.as_deref().unwrap_or_default())?;
    let dockerd = BlockingDockerApi::new(&socket)?;
    managed::uninstall(&dockerd, steps)?;
    context::uninstall(steps)?;
    remove_firewall_copy(steps)?;
    // A daemon leaves this too if it stops before the last such container. Who cannot list it has not written it.
    if geteuid().is_root() && address_filter::has_filter_here() {
        steps.take("filter for the ports that Docker opens removed", false, || {
            Ok(address_filter::remove_filter_here()?)
        })?;
    }
    for note in socket_mounters::notes(&dockerd, &paths::proxy(host.daemon.socket(), &socket))? {
        steps.note(&note);
    }

    // Without Docker, the daemon would move to the usual ports. Swarm has those, and peers expect the present ones.
    let is_in_swarm = dockerd.is_in_swarm()?;
    let has_peers = host.daemon.nodes().is_ok_and(|nodes| nodes.len() > 1);
    // A daemon with a socket of its own reads the default configuration only if its unit says so.
    let reads_config = systemd::is_in_charge() || host.daemon.socket() == Path::new(api::DEFAULT_SOCKET);
    if reads_config && (is_in_swarm || has_peers) {
        systemd::keep_ports(served.is_some(), steps)?;
    }

    if systemd::is_in_charge() {
        systemd::uninstall(steps)?;
    }
    // A daemon that still runs removes the file when it exits.
    let plugin = paths::plain(&socket);
    if socket_file::is_dead(&plugin) {
        let step = format!("no {}", plugin.display());
        steps.take(&step, false, || Ok(std::fs::remove_file(&plugin)?))?;
    }
    Ok(())
}

/// Removes the copy of DOCKER-USER, which a daemon leaves if it stops before the last port closes.
fn remove_firewall_copy(steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    for is_ipv6 in [false, true] {
        // Who cannot list the rules has not written any.
        if docker_user::read_table(is_ipv6).is_ok_and(|table| table.own_chains().next().is_some()) {
            let step = format!("copy of DOCKER-USER removed from {}", iptables::program(is_ipv6));
            steps.take(&step, false, || Ok(docker_user::update_copy(is_ipv6, Vec::new())?))?;
        }
    }
    Ok(())
}

impl DockerInstallTarget<'_> {
    fn status(&self) -> anyhow::Result<api::Status> {
        wait_for("the vxmesh daemon to answer", || Ok(self.daemon.status()?.details.status))
    }

    /// Returns dockerd's socket, or an error if DOCKER_HOST and the daemon disagree.
    fn socket(&self, served: &str) -> anyhow::Result<PathBuf> {
        let named = self.docker.as_deref().map(docker_socket).transpose()?;
        let served = if served.is_empty() { None } else { Some(PathBuf::from(served)) };
        if let (Some(named), Some(served)) = (&named, &served) {
            ensure!(
                real_path(named) == real_path(served),
                "DOCKER_HOST is {}, but the vxmesh daemon uses the Docker socket {}: unset DOCKER_HOST, or start the \
                 daemon with the same DOCKER_HOST",
                named.display(),
                served.display()
            );
        }
        Ok(match named.or(served) {
            Some(socket) => socket,
            None => docker_socket(DEFAULT_DOCKER)?,
        })
    }
}

/// Without symlinks, if the file exists.
fn real_path(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

fn check_ports(status: &api::Status, steps: &InstallSteps<'_>) {
    let ports = [status.underlay.port, status.cluster.control.port()];
    for port in ports.into_iter().filter(|port| SWARM_PORTS.contains(port)) {
        steps.note(&format!(
            "the daemon is using port {port}, which Docker Swarm needs: omit --data-port and --gossip-port to use 4790 \
             and 7947 instead"
        ));
    }
}

/// Does nothing on a member of that cluster.
fn join_cluster(daemon: &Client, request: &api::ClusterJoin, steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    let token = JoinToken::parse(&request.token)?;
    let id = token.tag().to_string();
    let is_member = match daemon.get::<api::Cluster>(&path(&["cluster"])) {
        Ok(cluster) => cluster.id == id,
        Err(e) if !steps.dry_run => return Err(e),
        Err(_) => false,
    };
    steps.take(&format!("member of cluster {id}"), is_member, || {
        let joined = wait_for("a cluster member to admit this host", || {
            daemon.post::<api::Joined>(&path(&["cluster", "join"]), request)
        });
        for warning in &joined.context("this host has not joined the cluster")?.warnings {
            steps.note(warning);
        }
        Ok(())
    })
}
