//! Finds a container's new network namespace after the container has restarted.
//!
//! A named namespace is at the same path again. A container that is only known by a process has a new first process,
//! in the same cgroup: systemd-nspawn, LXC and Incus name cgroups after their containers.

use std::fs;
use std::path::{Path, PathBuf};

use vxmesh_controlplane::node::{NamespaceId, Sandbox};

use super::netns::{self, Namespace};
use crate::host::error::{Error, failed};

/// The mount points of cgroup v2, of systemd's v1 hierarchy, and of v2 in hybrid mode.
const CGROUP_ROOTS: [&str; 3] = ["/sys/fs/cgroup", "/sys/fs/cgroup/systemd", "/sys/fs/cgroup/unified"];
/// How systemd and LXC begin the name of a container's cgroup.
const CONTAINER_CGROUP_PREFIXES: [&str; 3] = ["machine-", "systemd-nspawn@", "lxc.payload"];
/// How many cgroups of a container are searched. The container can make any number.
const MAX_SEARCHED_CGROUPS: usize = 100;

/// Finds the cgroup directory of a container that was named by a PID. After a restart, the container has a new PID but
/// the same cgroup, in which the daemon finds it again. `None` for a container that was named by the path of its
/// network namespace: that path stays the same, so it needs no cgroup.
pub(crate) fn cgroup_of(sandbox: &Sandbox) -> Result<Option<PathBuf>, Error> {
    let pid = match sandbox {
        Sandbox::Pid(pid) => pid,
        Sandbox::Netns(_) => return Ok(None),
        Sandbox::Tap(name) => {
            return Err(Error::invalid(format!(
                "TAP {name} persists when its virtual machine restarts, so restarts do not need to be followed"
            )));
        }
    };

    if let Some(cgroup) = container_cgroup(*pid)?
        && let Some(directory) = cgroup_directory(&cgroup)?
    {
        return Ok(Some(directory));
    }
    Err(Error::invalid(format!(
        "process {pid} is not in a container cgroup, so its restart cannot be detected: specify the namespace with \
         --netns"
    )))
}

/// The first cgroup of a process that names a container, relative to the mount point. `None` if it has no such cgroup,
/// or has ended.
fn container_cgroup(pid: u32) -> Result<Option<PathBuf>, Error> {
    let text = match fs::read(format!("/proc/{pid}/cgroup")) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(e) if netns::is_nowhere(&e) => return Ok(None),
        Err(e) => return Err(failed(format!("cannot read the cgroup of process {pid}"))(e)),
    };
    // Each line is `id:controllers:path`.
    Ok(text.lines().find_map(|line| of_container(line.splitn(3, ':').nth(2)?)))
}

/// The cgroup's directory below the first mount point that has it.
fn cgroup_directory(cgroup: &Path) -> Result<Option<PathBuf>, Error> {
    for root in CGROUP_ROOTS {
        let directory = Path::new(root).join(cgroup);
        // Check now that the directory can be listed: the search after a restart lists it, and cannot report errors.
        match fs::read_dir(&directory) {
            Ok(_) => return Ok(Some(directory)),
            Err(e) if netns::is_nowhere(&e) => {}
            Err(e) => return Err(failed(format!("cannot follow the container in {}", directory.display()))(e)),
        }
    }
    Ok(None)
}

/// The part of a cgroup's path that names a container, such as `machine.slice/machine-web.scope`.
fn of_container(path: &str) -> Option<PathBuf> {
    let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
    let last =
        parts.iter().rposition(|part| CONTAINER_CGROUP_PREFIXES.iter().any(|prefix| part.starts_with(prefix)))?;
    Some(parts[..=last].iter().collect())
}

/// The sandbox of a container that has started again. `own` is the namespace of this host.
pub fn find(sandbox: &Sandbox, cgroup: Option<&Path>, own: NamespaceId) -> Option<Sandbox> {
    // Without a cgroup, the container is known by a path, at which its new namespace appears.
    let Some(cgroup) = cgroup else {
        return if has_other_namespace(sandbox, own) { Some(sandbox.clone()) } else { None };
    };

    // Search the container's cgroups, breadth first, for a process outside the host's namespace.
    let mut queue = vec![cgroup.to_owned()];
    for next in 0..MAX_SEARCHED_CGROUPS {
        let directory = queue.get(next)?.clone();
        let pids = fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
        let mut processes = pids.lines().filter_map(|pid| pid.parse().ok()).map(Sandbox::Pid);
        if let Some(process) = processes.find(|process| has_other_namespace(process, own)) {
            return Some(process);
        }

        let entries = fs::read_dir(&directory).into_iter().flatten().flatten();
        let children = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        queue.extend(children.take(MAX_SEARCHED_CGROUPS).map(|entry| entry.path()));
    }
    None
}

/// Whether a sandbox has a network namespace now, and that is not `own`.
fn has_other_namespace(sandbox: &Sandbox, own: NamespaceId) -> bool {
    let Ok(Some(path)) = netns::path(sandbox) else { return false };
    Namespace::open(&path).is_ok_and(|found| found.id() != own)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_are_named_by_their_cgroups() {
        let named = |path| of_container(path).map(|path| path.display().to_string());
        for (path, container) in [
            ("/machine.slice/machine-web.scope/payload/init.scope", "machine.slice/machine-web.scope"),
            ("/machine.slice/systemd-nspawn@web.service/payload", "machine.slice/systemd-nspawn@web.service"),
            ("/lxc.payload.web/system.slice/cron.service", "lxc.payload.web"),
            ("/user.slice/session-1.scope/lxc.payload.web", "user.slice/session-1.scope/lxc.payload.web"),
        ] {
            assert_eq!(named(path).as_deref(), Some(container));
        }
        assert_eq!(named("/user.slice/user-0.slice/session-1.scope"), None);
        assert_eq!(named("/"), None);
    }
}
