//! The systemd user unit of a daemon without root.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};

use super::steps::{InstallSteps, has_mark, remove, remove_if_marked, write};
use crate::api;
use crate::client::{Client, path};
use crate::host::config::user_dirs::UserDirs;
use crate::host::inspect::doctor::rootless::without_linger;

const USER_UNIT_NAME: &str = "vxmesh.service";
const USER_UNIT_TEMPLATE: &str = include_str!("../../dist/vxmesh-user.service");
const USER_UNIT_MARKER: &str = "# Written by `vxmesh install podman`";
/// systemd stops units in the reverse order of their start, so the daemon is there to detach the containers.
const QUADLET_DROP_IN_TEXT: &str = "# Written by `vxmesh install podman`.\n[Unit]\nAfter=vxmesh.service\n";
/// The types of Quadlet's units that run containers.
const QUADLET_UNIT_TYPES: [&str; 3] = ["container", "pod", "kube"];
/// Where systemd finds programs for units by itself.
const SYSTEMD_PROGRAM_DIRS: [&str; 3] = ["/usr/local/bin", "/usr/bin", "/bin"];
const DAEMON_PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The daemon's status, if it runs.
pub(super) fn status(daemon: &Client) -> Option<api::Status> {
    daemon.get_soon(&path(&["status"]), DAEMON_PROBE_TIMEOUT)
}

/// Lets systemd run the user's daemon, now and at each login. Does nothing if the user has no service manager.
pub(super) fn install(user: &UserDirs, daemon: &Client, steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    if systemctl(&["show-environment"]).is_err() {
        return Ok(());
    }

    let program = std::env::current_exe().context("cannot find the path of the vxmesh binary")?;
    write(&unit_file(user), &unit_text(&program, search_path().as_deref()), USER_UNIT_MARKER, steps)?;
    for drop_in in quadlet_drop_ins(user) {
        write(&drop_in, QUADLET_DROP_IN_TEXT, USER_UNIT_MARKER, steps)?;
    }
    if !steps.dry_run {
        systemctl(&["daemon-reload"])?;
    }

    let is_enabled = systemctl(&["is-enabled", USER_UNIT_NAME]).is_ok();
    steps.take("the daemon starts with your session", is_enabled, || systemctl(&["enable", USER_UNIT_NAME]))?;
    // One that was started by hand has the ports.
    steps.take("the daemon runs", status(daemon).is_some(), || start(user))?;

    if let Some(sentence) = without_linger() {
        steps.note(&sentence);
    }
    Ok(())
}

/// Stops the daemon and removes its unit, if vxmesh has written that.
pub(super) fn uninstall(user: &UserDirs, steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    if !is_installed(user)? {
        return Ok(());
    }
    steps.take("the daemon is stopped", false, || systemctl(&["disable", "--now", USER_UNIT_NAME]))?;
    remove(&unit_file(user), steps)?;
    for drop_in in quadlet_drop_ins(user) {
        remove_if_marked(&drop_in, USER_UNIT_MARKER, steps)?;
    }
    if !steps.dry_run {
        systemctl(&["daemon-reload"])?;
    }
    Ok(())
}

pub(super) fn is_installed(user: &UserDirs) -> anyhow::Result<bool> {
    has_mark(&unit_file(user), USER_UNIT_MARKER)
}

fn unit_file(user: &UserDirs) -> PathBuf {
    user.config.join("systemd/user").join(USER_UNIT_NAME)
}

/// Quadlet applies these to all units of a type (podman-systemd.unit(5)).
fn quadlet_drop_ins(user: &UserDirs) -> [PathBuf; 3] {
    QUADLET_UNIT_TYPES.map(|unit_type| user.config.join(format!("containers/systemd/{unit_type}.d/vxmesh.conf")))
}

fn start(user: &UserDirs) -> anyhow::Result<()> {
    systemctl(&["start", USER_UNIT_NAME]).map_err(|_| {
        // The unit would try again for ever.
        let _ = systemctl(&["stop", USER_UNIT_NAME]);
        anyhow::anyhow!(
            "the daemon failed to start: run `vxmesh daemon` to see why; its settings are in {}",
            user.config_file().display()
        )
    })
}

/// This shell's PATH, if the unit would not find the same Podman without it.
fn search_path() -> Option<String> {
    let path = std::env::var("PATH").ok()?;
    let directory = std::env::split_paths(&path).find(|directory| directory.join("podman").is_file())?;
    let is_found_by_systemd = SYSTEMD_PROGRAM_DIRS.iter().any(|known| Path::new(known) == directory);
    if is_found_by_systemd { None } else { Some(path) }
}

fn unit_text(program: &Path, search_path: Option<&str>) -> String {
    let environment = search_path.map(|path| format!("Environment={}\n", quoted(&format!("PATH={path}"))));
    let start = format!("{}ExecStart={}", environment.unwrap_or_default(), quoted(&program.to_string_lossy()));
    USER_UNIT_TEMPLATE.replace("ExecStart=/usr/bin/vxmesh", &start)
}

/// One word of a unit file (systemd.syntax(7)), without specifiers.
fn quoted(word: &str) -> String {
    format!("\"{}\"", word.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n").replace('%', "%%"))
}

fn systemctl(arguments: &[&str]) -> anyhow::Result<()> {
    let output = Command::new("systemctl").arg("--user").args(arguments).stdin(Stdio::null()).output();
    let output = output.context("cannot run systemctl")?;
    let why = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`systemctl --user {}`: {}", arguments.join(" "), why.trim());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_stay_one_word_of_the_unit() {
        let text = unit_text(Path::new("/home/a b/100%/vxmesh"), Some("/opt/\"p\":/bin"));
        assert!(text.starts_with(USER_UNIT_MARKER));
        assert!(text.contains("\nExecStart=\"/home/a b/100%%/vxmesh\" daemon\n"), "{text}");
        assert!(text.contains("\nEnvironment=\"PATH=/opt/\\\"p\\\":/bin\"\n"), "{text}");
        let plain = unit_text(Path::new("/usr/bin/vxmesh"), None);
        assert!(!plain.contains("Environment="), "{plain}");
    }
}
