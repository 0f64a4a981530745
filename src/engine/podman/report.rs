//! What Podman reports about its running containers. With `--user`, this runs in the root helper, and passes on only
//! the labels and annotations of vxmesh.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nix::unistd::geteuid;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::command::{self, PodmanOutput};
use crate::engine::containers::nullable;
use crate::engine::declared;
use crate::host::config::user_dirs;
use crate::host::helper::{self, HelperRequest};
use crate::host::sandbox::netns::is_nowhere;

/// Root's Podman keeps its locks here, and makes the directory at its first command after a boot.
const PODMAN_RUN_DIR: &str = "/run/libpod";
/// That of the unit `podman.socket`.
const PODMAN_SOCKET: &str = "/run/podman/podman.sock";
/// Shorter than the plug-ins' timeout. An inspection holds a pod member's lock while it waits for the infra
/// container's, and must give way to a plug-in that waits in the opposite order.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
const CONTAINER_ID_LEN: usize = 64;
/// Podman describes a container in about 10 KB.
pub(crate) const MAX_INSPECTED_AT_ONCE: usize = 128;

/// The process `conmon` that Podman keeps beside each running container.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ContainerMonitor {
    pub(crate) container: String,
    /// A restarted container has another.
    pid: u32,
}

/// The parts of `podman container inspect` that vxmesh reads.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct PodmanInspect {
    pub(crate) id: String,
    pub(crate) name: String,
    /// The pod's id, or empty.
    #[serde(default)]
    pod: String,
    /// Not from `inspect`.
    #[serde(default)]
    pub(crate) pod_name: Option<String>,
    #[serde(default)]
    is_infra: bool,
    pub(crate) state: PodmanState,
    pub(crate) config: PodmanConfig,
    pub(crate) host_config: PodmanHostConfig,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct PodmanState {
    /// 0 once the container has ended.
    pub(crate) pid: u32,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct PodmanConfig {
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) labels: BTreeMap<String, String>,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) annotations: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct PodmanHostConfig {
    /// Such as `bridge`, `none` or `container:ID`.
    pub(crate) network_mode: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedPod {
    id: String,
    name: String,
    #[serde(default, deserialize_with = "nullable")]
    labels: BTreeMap<String, String>,
}

/// The monitors of this user's containers. Reading /proc costs far less than `podman ps`, and wakes no service.
pub(crate) fn monitors() -> io::Result<Vec<ContainerMonitor>> {
    if let Some(helper) = helper::client() {
        return helper.ask(&HelperRequest::PodmanMonitors);
    }
    // CRI-O runs conmon too.
    if user_dirs::ids_outside().is_none() && !fs::exists(PODMAN_RUN_DIR)? {
        return Ok(Vec::new());
    }

    let mut found = Vec::new();
    for entry in fs::read_dir("/proc")? {
        let entry = entry?;
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        match monitored_container(&entry.path()) {
            Ok(Some(container)) => found.push(ContainerMonitor { container, pid }),
            Ok(None) => {}
            Err(e) if is_nowhere(&e) || e.kind() == ErrorKind::PermissionDenied => {}
            Err(e) => return Err(e),
        }
    }
    Ok(found)
}

/// `process` is a directory in /proc.
fn monitored_container(process: &Path) -> io::Result<Option<String>> {
    if fs::read(process.join("comm"))? != b"conmon\n" || fs::metadata(process)?.uid() != geteuid().as_raw() {
        return Ok(None);
    }

    let line = fs::read(process.join("cmdline"))?;
    let line = String::from_utf8_lossy(&line);
    let mut arguments = line.split('\0');
    // Each health check has a conmon of its own.
    if arguments.clone().any(|argument| argument == "--exec-process-spec") {
        return Ok(None);
    }
    let id = arguments.find(|argument| *argument == "-c").and_then(|_| arguments.next());
    Ok(id.filter(|id| is_container_id(id)).map(str::to_owned))
}

fn is_container_id(text: &str) -> bool {
    text.len() == CONTAINER_ID_LEN && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Asks Podman to describe the containers with these ids, through the root helper if there is one. Those that Podman
/// does not know are left out. A pod's labels are added to those of its members.
pub(crate) fn inspect(ids: Vec<String>) -> io::Result<Vec<PodmanInspect>> {
    if let Some(helper) = helper::client() {
        return helper.ask(&HelperRequest::InspectPodman(ids));
    }
    // A compromised daemon could otherwise pass an option such as `--runtime`, which Podman would run as root.
    if ids.len() > MAX_INSPECTED_AT_ONCE || !ids.iter().all(|id| is_container_id(id)) {
        return Err(helper::protocol::refusal("only looks up a limited number of Podman containers, and only by id"));
    }

    let mut containers: Vec<PodmanInspect> = ask("container inspect", &ids)?;
    if containers.iter().any(|container| !container.pod.is_empty()) {
        let pods: Vec<ListedPod> = ask("pod ps --no-trunc --format=json", &[])?;
        for container in &mut containers {
            if let Some(pod) = pods.iter().find(|pod| pod.id == container.pod) {
                container.join_pod(pod);
            }
        }
    }

    // Keep only the keys that look like settings of vxmesh, which the daemon compares with those in force.
    for container in &mut containers {
        container.config.labels.retain(|key, _| declared::is_compared(key));
        container.config.annotations.retain(|key, _| declared::is_compared(key));
    }
    Ok(containers)
}

impl PodmanInspect {
    fn join_pod(&mut self, pod: &ListedPod) {
        self.pod_name = Some(pod.name.clone());
        // The comparison must see which labels the infra container has itself: `kube play` gives it none.
        if self.is_infra {
            return;
        }
        for (key, value) in &pod.labels {
            self.config.labels.entry(key.clone()).or_insert_with(|| value.clone());
        }
    }
}

fn ask<T: DeserializeOwned>(verb: &str, ids: &[String]) -> io::Result<T> {
    let line = format!("`podman {verb}`");
    let mut command = podman();
    command.args(verb.split(' ')).args(ids);

    let output = command::output(&mut command, &line, REPORT_TIMEOUT);
    let PodmanOutput { status, stdout, error } = output.map_err(|e| io::Error::other(format!("{e:#}")))?;
    // Podman fails if it misses one container, and prints the others all the same.
    serde_json::from_slice(&stdout).map_err(|e| match error.is_empty() {
        true => io::Error::other(format!("cannot parse the output of {line} ({status}): {e}")),
        false => io::Error::other(format!("{line} says: {error}")),
    })
}

/// Prepares a `podman` command that sees the local containers of the daemon's user.
fn podman() -> Command {
    let mut command = Command::new("podman");
    // With these variables, Podman would report to systemd in the daemon's name, or ask a remote Podman.
    for variable in ["NOTIFY_SOCKET", "CONTAINER_HOST", "CONTAINER_CONNECTION"] {
        command.env_remove(variable);
    }

    // A daemon without root is in Podman's user namespace already. `podman unshare` says so by these variables.
    if let Some((uid, gid)) = user_dirs::ids_outside() {
        command.env("_CONTAINERS_USERNS_CONFIGURED", "done");
        command.env("_CONTAINERS_ROOTLESS_UID", uid.to_string());
        command.env("_CONTAINERS_ROOTLESS_GID", gid.to_string());
        return command;
    }

    // In the sandbox of vxmesh.service, Podman cannot write to its store, and works only as a client of its socket.
    if UnixStream::connect(PODMAN_SOCKET).is_ok() {
        command.arg(format!("--url=unix://{PODMAN_SOCKET}"));
    }
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ids_reach_podmans_command_line() {
        let id = "0a".repeat(32);
        for ids in [vec![id.clone(), "--latest".to_owned()], vec![id; MAX_INSPECTED_AT_ONCE + 1]] {
            assert_eq!(inspect(ids).unwrap_err().kind(), ErrorKind::PermissionDenied);
        }
    }
}
