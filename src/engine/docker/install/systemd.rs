//! Configures vxmesh.service for Docker, and orders it before docker.service.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};

use crate::engine::docker::paths;
use crate::engine::steps::{InstallSteps, put, read_if_present, wait_for};
use crate::host::config::{DEFAULT_DATA_DIR, DEFAULT_DOCKER, DaemonSettings, default_ports, docker_socket};

/// The configuration that the unit gives to the daemon.
const UNIT_CONFIG: &str = "/etc/vxmesh/vxmesh.toml";
/// Drop-ins for the units of Docker and of vxmesh.
const DOCKER_DROP_IN: &str = "/etc/systemd/system/docker.service.d/vxmesh.conf";
const VXMESH_DROP_IN: &str = "/etc/systemd/system/vxmesh.service.d/docker.conf";

/// Whether systemd runs here, and has the daemon's unit.
pub(super) fn is_in_charge() -> bool {
    Path::new("/run/systemd/system").is_dir() && systemctl(&["cat", "vxmesh.service"]).is_ok()
}

/// Sets up vxmesh's systemd service as Docker's network driver: adds the `docker` setting to its configuration,
/// installs the drop-ins that start it before dockerd, and enables and restarts it. Returns the daemon's data
/// directory, and the path of Docker's socket.
///
/// `docker` is the address of that socket, if the user gave one. An existing setting wins over it. Each
/// `steps.take(description, is_done, action)` prints a step, and runs it unless it is done or this is a dry run.
pub(super) fn install(docker: Option<&str>, steps: &InstallSteps<'_>) -> anyhow::Result<(PathBuf, String)> {
    let config = read_if_present(Path::new(UNIT_CONFIG))?;
    let settings =
        if config.is_some() { DaemonSettings::load(Path::new(UNIT_CONFIG))? } else { DaemonSettings::default() };
    let data_dir = settings.data_dir.unwrap_or_else(|| DEFAULT_DATA_DIR.into());

    let docker_address = docker.unwrap_or(DEFAULT_DOCKER);
    let has_docker_setting = settings.docker.is_some();
    steps.take(&format!("docker = {docker_address:?} in {UNIT_CONFIG}"), has_docker_setting, || {
        put(Path::new(UNIT_CONFIG), &with_key(&config.unwrap_or_default(), docker_address))
    })?;
    let has_new_drop_ins = install_drop_ins(&data_dir, steps)?;

    let runs = ["is-enabled", "is-active"].iter().all(|query| systemctl(&[query, "vxmesh"]).is_ok());
    let is_up_to_date = runs && has_docker_setting && !has_new_drop_ins;
    steps.take("vxmesh.service runs with these settings", is_up_to_date, || {
        systemctl(&["daemon-reload"])?;
        systemctl(&["enable", "vxmesh"])?;
        systemctl(&["restart", "vxmesh"])
    })?;

    let socket = docker_socket(settings.docker.as_deref().unwrap_or(docker_address))?;
    Ok((data_dir, socket.display().to_string()))
}

/// Writes the drop-ins of both units. Returns whether one was missing or different.
fn install_drop_ins(data_dir: &Path, steps: &InstallSteps<'_>) -> anyhow::Result<bool> {
    let mut changed = false;
    for (path, text) in [(DOCKER_DROP_IN, start_order(data_dir)), (VXMESH_DROP_IN, VXMESH_DROP_IN_TEXT.to_owned())] {
        let is_there = read_if_present(Path::new(path))?.is_some_and(|there| there == text);
        steps.take(path, is_there, || put(Path::new(path), &text))?;
        changed |= !is_there;
    }
    Ok(changed)
}

/// Writes the ports that a daemon has beside Docker into the configuration, unless that names others. `is_running` says
/// that such a daemon runs, which may have `--docker` instead of the key.
pub(super) fn keep_ports(is_running: bool, steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    let file = Path::new(UNIT_CONFIG);
    let settings = if read_if_present(file)?.is_some() { DaemonSettings::load(file)? } else { Default::default() };
    if !is_running && settings.docker.is_none() {
        return Ok(());
    }

    let (data_port, gossip_port) = default_ports(true);
    for (key, named, default) in
        [("data-port", settings.data_port, data_port), ("gossip-port", settings.gossip_port, gossip_port)]
    {
        let line = format!("{key} = {}", named.unwrap_or(default));
        steps.take(&format!("{line} in {UNIT_CONFIG}"), named.is_some(), || {
            put(file, &with_line(&read_if_present(file)?.unwrap_or_default(), &line))
        })?;
    }
    Ok(())
}

/// Removes what [`install`] has written.
pub(super) fn uninstall(steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    let config = read_if_present(Path::new(UNIT_CONFIG))?.unwrap_or_default();
    let rest = without_key(&config);
    let mut changed = rest != config;
    steps.take(&format!("no docker in {UNIT_CONFIG}"), !changed, || put(Path::new(UNIT_CONFIG), &rest))?;
    for path in [DOCKER_DROP_IN, VXMESH_DROP_IN] {
        let exists = Path::new(path).try_exists().with_context(|| format!("cannot check whether {path} exists"))?;
        steps.take(&format!("no {path}"), !exists, || {
            fs::remove_file(path).with_context(|| format!("cannot remove {path}"))
        })?;
        changed |= exists;
    }
    steps.take("vxmesh.service runs without Docker", !changed, || {
        systemctl(&["daemon-reload"])?;
        systemctl(&["try-restart", "vxmesh"])
    })
}

/// dockerd asks its plug-ins for networks when it starts.
fn start_order(data_dir: &Path) -> String {
    format!(
        "# Written by `vxmesh install docker`.\n\
         [Unit]\n\
         Wants=vxmesh.service\n\
         After=vxmesh.service\n\
         \n\
         [Service]\n\
         # dockerd crashes if the directory that its plug-in mounts is missing.\n\
         ExecStartPre=/bin/mkdir -p \"{}\"\n",
        paths::managed(data_dir).display()
    )
}

/// The daemon's unit may not write to /run otherwise.
const VXMESH_DROP_IN_TEXT: &str = "\
# Written by `vxmesh install docker`.
[Service]
ExecStartPre=+/bin/mkdir -p /run/docker/plugins
ReadWritePaths=/run/docker/plugins
# dockerd would wait for the socket of a daemon that has crashed.
ExecStopPost=+/bin/rm -f /run/docker/plugins/vxmesh.sock
";

fn with_key(config: &str, docker: &str) -> String {
    with_line(config, &format!("docker = {docker:?}"))
}

/// The file has no TOML tables, so a key can be appended.
fn with_line(config: &str, line: &str) -> String {
    let end = if config.is_empty() || config.ends_with('\n') { "" } else { "\n" };
    format!("{config}{end}{line}\n")
}

fn without_key(config: &str) -> String {
    config.split_inclusive('\n').filter(|line| line.split('=').next().map(str::trim) != Some("docker")).collect()
}

fn systemctl(arguments: &[&str]) -> anyhow::Result<()> {
    let what = format!("`systemctl {}`", arguments.join(" "));
    let output = wait_for(&what, || Command::new("systemctl").args(arguments).output());
    let output = output.context("cannot run systemctl")?;
    let why = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "systemctl {}: {}", arguments.join(" "), why.trim());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_comes_and_goes_and_the_rest_stays() {
        for config in ["", "name = \"a\"\n", "# docker = \"x\"\ndata-port = 1\n"] {
            let with = with_key(config, DEFAULT_DOCKER);
            assert!(with.starts_with(config) && with.ends_with("sock\"\n"), "{with}");
            assert_eq!(without_key(&with), config);
        }
        assert_eq!(with_key("a = 1", "unix:///x"), "a = 1\ndocker = \"unix:///x\"\n");
    }
}
