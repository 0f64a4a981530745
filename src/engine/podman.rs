//! `vxmesh install podman`: the plug-in for this host's Podman. Podman up to 4.4 runs CNI plug-ins, and
//! later versions run netavark's.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail, ensure};

use super::{cni, netavark};
use crate::api;
use crate::client::{Client, path};
use crate::engine::steps::{InstallSteps, has_mark, is_own_link, link, remove, write};

/// vxmesh's drop-in for containers.conf.
const PODMAN_DROP_IN: &str = "/etc/containers/containers.conf.d/vxmesh.conf";
/// By default, Podman binds each published port to reserve it, which would keep vxmesh from listening there.
const PODMAN_DROP_IN_TEXT: &str =
    "# vxmesh opens the published ports, on all hosts.\n[engine]\nenable_port_reservation = false\n";
/// Identifies a drop-in that vxmesh has written.
const PODMAN_DROP_IN_MARKER: &str = "# vxmesh opens the published ports";
/// Where netavark looks for plug-ins.
const NETAVARK_PLUGIN_DIRS: [&str; 4] =
    ["/usr/local/libexec/netavark", "/usr/libexec/netavark", "/usr/local/lib/netavark", "/usr/lib/netavark"];
/// The first version in which netavark runs plug-ins.
const FIRST_PODMAN_WITH_PLUGINS: (u32, u32) = (4, 5);

/// Makes vxmesh available to Podman, and a network, if one is named. Idempotent.
pub fn install(daemon: &Client, network: Option<&str>, steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    let (version, backend) = version()?;
    match (backend.as_str(), network) {
        ("cni", None) => bail!(
            "Podman {version} takes networks from CNI, one by one: name a network, as in `vxmesh install podman web`"
        ),
        ("cni", Some(network)) => cni::install::provide(daemon, network, &[], steps)?,
        _ if !has_plugins(&version) => bail!(
            "Podman {version} has no plug-ins for networks with netavark: \
             set network_backend = \"cni\" in containers.conf, or update Podman"
        ),
        _ => install_netavark(daemon, network, steps)?,
    }
    write(Path::new(PODMAN_DROP_IN), PODMAN_DROP_IN_TEXT, PODMAN_DROP_IN_MARKER, steps)
}

/// Removes the plug-ins, and Podman's settings for vxmesh.
pub fn uninstall(steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    cni::install::uninstall(steps)?;
    let plugins = NETAVARK_PLUGIN_DIRS.iter().map(|directory| Path::new(directory).join(netavark::NETAVARK_DRIVER));
    let settings = Some(PathBuf::from(PODMAN_DROP_IN)).filter(|file| has_mark(file, PODMAN_DROP_IN_MARKER));
    let mut files = plugins.filter(|link| is_own_link(link)).chain(settings);
    files.try_for_each(|file| remove(&file, steps))
}

fn install_netavark(daemon: &Client, network: Option<&str>, steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    let is_there = |directory: &&&str| Path::new(directory).is_dir();
    let directory = NETAVARK_PLUGIN_DIRS.iter().find(is_there).unwrap_or(&NETAVARK_PLUGIN_DIRS[0]);
    link(&Path::new(directory).join(netavark::NETAVARK_DRIVER), steps)?;
    let Some(network) = network else { return Ok(()) };
    let driver = podman(&["network", "inspect", "--format", "{{.Driver}}", network]).ok();
    if let Some(other) = driver.as_deref().map(str::trim).filter(|name| *name != netavark::NETAVARK_DRIVER) {
        bail!("Podman has a network {network} with the driver {other}: choose another name");
    }
    let networks: Vec<api::Network> = daemon.get(&path(&["networks"]))?;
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
    let said = podman(&["info", "--format", "{{.Version.Version}} {{.Host.NetworkBackend}}"])?;
    let (version, backend) = said.trim().split_once(' ').unwrap_or((said.trim(), "cni"));
    Ok((version.to_owned(), backend.to_owned()))
}

fn has_plugins(version: &str) -> bool {
    let mut numbers = version.split('.').map(|part| part.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) >= FIRST_PODMAN_WITH_PLUGINS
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
}
