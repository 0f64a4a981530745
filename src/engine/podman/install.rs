//! `vxmesh install podman`: the plug-in for this host's Podman. Podman up to 4.4 runs CNI plug-ins, and
//! later versions run netavark's. A user without root gets the same in the home directory, with a daemon of their own.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail, ensure};

use crate::api;
use crate::client::Client;
use crate::engine::cni;
use crate::engine::netavark;
use crate::engine::steps::{InstallSteps, is_own_link, link, remove, remove_if_marked, write};
use crate::engine::user_unit;
use crate::host::config::user_dirs::UserDirs;

/// vxmesh's drop-in for containers.conf.
const PODMAN_DROP_IN: &str = "/etc/containers/containers.conf.d/vxmesh.conf";
/// By default, Podman binds each published port to reserve it, which would keep vxmesh from listening there.
const PODMAN_DROP_IN_TEXT: &str = "# vxmesh opens the published ports.\n[engine]\nenable_port_reservation = false\n";
/// Identifies a drop-in that vxmesh has written.
const PODMAN_DROP_IN_MARKER: &str = "# vxmesh opens the published ports";
/// Where netavark looks for plug-ins.
const NETAVARK_PLUGIN_DIRS: [&str; 4] =
    ["/usr/local/libexec/netavark", "/usr/libexec/netavark", "/usr/local/lib/netavark", "/usr/lib/netavark"];
/// The first version in which netavark runs plug-ins.
const FIRST_PODMAN_WITH_PLUGINS: (u32, u32) = (4, 5);
/// From this version on, containers.conf can append to a list.
const FIRST_PODMAN_WITH_APPEND: (u32, u32) = (5, 0);
/// The first line of a user's drop-in.
const USER_DROP_IN_MARKER: &str = "# The network driver of vxmesh.";

/// Makes vxmesh available to Podman, and a network, if one is named. Idempotent.
pub fn install(daemon: &Client, network: Option<&str>, steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    let (version, backend) = version()?;
    if let Some(user) = UserDirs::find() {
        ensure!(
            backend != "cni" && has_plugins(&version),
            "rootless vxmesh needs Podman 4.5 or newer with netavark, but found {version} with {backend}: update \
             Podman, or run `vxmesh daemon` and attach containers with `vxmesh attach NETWORK --pid PID`"
        );
        return install_for_user(&user, daemon, &version, network, steps);
    }

    match (backend.as_str(), network) {
        ("cni", None) => bail!(
            "Podman {version} uses CNI, so each network must be installed separately: specify a network, as in `vxmesh \
             install podman web`"
        ),
        ("cni", Some(network)) => cni::install::provide(daemon, network, &[], steps)?,
        _ if !has_plugins(&version) => bail!(
            "Podman {version} does not support netavark plug-ins: set network_backend = \"cni\" in containers.conf, or \
             update Podman"
        ),
        _ => install_netavark(daemon, network, steps)?,
    }
    write(Path::new(PODMAN_DROP_IN), PODMAN_DROP_IN_TEXT, PODMAN_DROP_IN_MARKER, steps)
}

/// Removes the plug-ins, and Podman's settings for vxmesh.
pub fn uninstall(steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    if let Some(user) = UserDirs::find() {
        return uninstall_for_user(&user, steps);
    }
    cni::install::uninstall(steps)?;
    let plugins = NETAVARK_PLUGIN_DIRS.iter().map(|directory| Path::new(directory).join(netavark::NETAVARK_DRIVER));
    for plugin in plugins.filter(|link| is_own_link(link)) {
        remove(&plugin, steps)?;
    }
    remove_if_marked(Path::new(PODMAN_DROP_IN), PODMAN_DROP_IN_MARKER, steps)
}

fn install_netavark(daemon: &Client, network: Option<&str>, steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    let existing = NETAVARK_PLUGIN_DIRS.into_iter().find(|directory| Path::new(directory).is_dir());
    let directory = existing.unwrap_or(NETAVARK_PLUGIN_DIRS[0]);
    link(&Path::new(directory).join(netavark::NETAVARK_DRIVER), steps)?;
    network.map_or(Ok(()), |network| provide_network(daemon, network, steps))
}

/// Sets vxmesh up for rootless Podman: installs the netavark plug-in, Podman's configuration drop-in and the systemd
/// unit of the user's own daemon. If a `network` is given, creates it in Podman, and in the cluster if it is missing
/// there. `named` is the client for the socket of the command line.
fn install_for_user(
    user: &UserDirs,
    named: &Client,
    version: &str,
    network: Option<&str>,
    steps: &InstallSteps<'_>,
) -> anyhow::Result<()> {
    // The plug-in cannot reach root's daemon, even if this user may.
    let is_roots = named.socket() == Path::new(api::DEFAULT_SOCKET);
    let daemon = Client::new(if is_roots { user.socket() } else { named.socket().to_owned() })?;

    let (directory, drop_in) = user_files(user);
    link(&directory.join(netavark::NETAVARK_DRIVER), steps)?;
    write(&drop_in, &user_drop_in_text(&directory, version), USER_DROP_IN_MARKER, steps)?;
    user_unit::install(user, &daemon, steps)?;

    let runs = user_unit::status(&daemon).is_some();
    match network {
        Some(network) if runs => return provide_network(&daemon, network, steps),
        // A dry run has started no daemon to ask, so only print the step.
        Some(network) if steps.dry_run => steps.take(&format!("network {network} in Podman"), false, || Ok(()))?,
        Some(network) => {
            bail!("network {network} needs a running daemon: start `vxmesh daemon`, then run this command again")
        }
        None if !runs && !steps.dry_run => {
            steps.note("systemd user services are not available here: start `vxmesh daemon` yourself")
        }
        None => {}
    }
    Ok(())
}

fn uninstall_for_user(user: &UserDirs, steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    let endpoints = user_unit::status(&Client::new(user.socket())?).map_or(0, |status| status.endpoints);
    ensure!(
        endpoints == 0 || !user_unit::is_installed(user)?,
        "this would stop the daemon and disconnect its containers: first stop the containers listed by `vxmesh \
         endpoint ls --here`"
    );
    user_unit::uninstall(user, steps)?;
    let (directory, drop_in) = user_files(user);
    let plugin = directory.join(netavark::NETAVARK_DRIVER);
    if is_own_link(&plugin) {
        remove(&plugin, steps)?;
    }
    remove_if_marked(&drop_in, USER_DROP_IN_MARKER, steps)?;

    if user.data_dir().exists() {
        steps
            .note(&format!("this host remains in its cluster, and its state is kept in {}", user.data_dir().display()));
    }
    Ok(())
}

/// The directory of a user's plug-in, and the drop-in that names it.
fn user_files(user: &UserDirs) -> (PathBuf, PathBuf) {
    let directory = user.data.join("vxmesh").join(netavark::NETAVARK_DIR_NAME);
    (directory, user.config.join("containers/containers.conf.d/vxmesh.conf"))
}

/// A list in a drop-in replaces the earlier one, which has the directories of other plug-ins.
fn user_drop_in_text(directory: &Path, version: &str) -> String {
    let others = match number_of(version) >= FIRST_PODMAN_WITH_APPEND {
        true => "{ append = true }".to_owned(),
        false => NETAVARK_PLUGIN_DIRS.map(toml_string).join(", "),
    };
    let own = toml_string(&directory.to_string_lossy());
    format!("{USER_DROP_IN_MARKER}\n[network]\nnetavark_plugin_dirs = [{own}, {others}]\n")
}

/// A string of JSON is one of TOML too.
fn toml_string(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Makes a network of the cluster one of Podman's, and creates it if there is none.
fn provide_network(daemon: &Client, network: &str, steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    let driver = podman(&["network", "inspect", "--format", "{{.Driver}}", network]).ok();
    if let Some(other) = driver.as_deref().map(str::trim).filter(|name| *name != netavark::NETAVARK_DRIVER) {
        bail!("Podman already has a network {network} that uses the {other} driver: choose another name");
    }

    let networks = daemon.networks()?;
    let exists = networks.iter().any(|known| known.name == network);
    steps.take(&format!("network {network} in Podman"), driver.is_some() && exists, || {
        // `vxmesh network rm` on any host leaves the network in Podman.
        if driver.is_some() {
            podman(&["network", "rm", network])?;
        }
        podman(&["network", "create", "--driver", netavark::NETAVARK_DRIVER, network]).map(drop)
    })
}

/// Podman's version, and `cni` or `netavark`.
fn version() -> anyhow::Result<(String, String)> {
    let info = podman(&["info", "--format", "{{.Version.Version}} {{.Host.NetworkBackend}}"])?;
    let (version, backend) = info.trim().split_once(' ').unwrap_or((info.trim(), "cni"));
    Ok((version.to_owned(), backend.to_owned()))
}

fn has_plugins(version: &str) -> bool {
    number_of(version) >= FIRST_PODMAN_WITH_PLUGINS
}

fn number_of(version: &str) -> (u32, u32) {
    let mut numbers = version.split('.').map(|part| part.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

fn podman(arguments: &[&str]) -> anyhow::Result<String> {
    let output = Command::new("podman").args(arguments).output();
    let output = output.context("cannot run podman: install it first")?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`podman {}`: {}", arguments.join(" "), errors.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn netavark_has_plug_ins_from_4_5_on() {
        assert!(["4.5.0", "4.10.1", "5.4.2"].iter().all(|version| has_plugins(version)));
        assert!(!["3.4.4", "4.3.1", "4.4", ""].iter().any(|version| has_plugins(version)));
    }

    #[test]
    fn a_users_drop_in_keeps_the_directories_of_other_plug_ins() {
        let text = |version| user_drop_in_text(Path::new("/home/\"a\"/netavark"), version);
        assert!(text("5.4.2").ends_with(" = [\"/home/\\\"a\\\"/netavark\", { append = true }]\n"));
        assert!(NETAVARK_PLUGIN_DIRS.iter().all(|directory| text("4.9.3").contains(directory)));
    }
}
