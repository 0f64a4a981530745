//! Tells a deleted network namespace from one that this daemon cannot see.
//!
//! A path that leads nowhere proves a deletion only on the file system where the namespace was seen. A daemon in a
//! container, or in a unit with a private /run, looks at another one. Each daemon therefore notes these file systems in
//! the data directory. The file is a hint: without it, only /proc/1/root can show such a namespace.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arc_swap::ArcSwap;
use serde::{Deserialize, Serialize};
use vxmesh_controlplane::node::{NamespaceId, Sandbox};

use super::netns;
use crate::host::helper::{self, HelperRequest};
use crate::host::storage::{data_path, disk_reserve};

/// The file in the data directory.
const NETNS_PATHS_FILE: &str = "netns-paths";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct SeenNetnsPaths {
    /// The kernel's boot id, and the host's own namespace, which is new when a system container boots.
    boot: String,
    /// The device number of the directory in which each path has led to its namespace.
    devices: BTreeMap<PathBuf, u64>,
}

/// Where daemons of this boot have seen the namespaces of this host's endpoints.
#[derive(Debug)]
pub(crate) struct NetnsPaths {
    file: PathBuf,
    record: ArcSwap<SeenNetnsPaths>,
    /// The runtime directories of the daemon's user. Each login mounts a new one, without the old namespaces.
    runtime_dirs: Vec<PathBuf>,
}

impl NetnsPaths {
    /// Loads the file of the data directory. `own` is the daemon's namespace.
    pub(crate) fn open(data_dir: &Path, own: NamespaceId, runtime_dirs: Vec<PathBuf>) -> NetnsPaths {
        let boot_id = read_or_warn(Path::new("/proc/sys/kernel/random/boot_id"));
        let boot = format!("{} {}", String::from_utf8_lossy(&boot_id).trim(), own.ino);
        let file = data_path::resolve(data_dir).join(NETNS_PATHS_FILE);
        let stored = serde_json::from_slice(&read_or_warn(&file)).ok();
        // No namespace outlives a boot.
        let record = stored.filter(|stored: &SeenNetnsPaths| stored.boot == boot);
        let record = record.unwrap_or(SeenNetnsPaths { boot, devices: BTreeMap::new() });
        NetnsPaths { file, record: ArcSwap::from_pointee(record), runtime_dirs }
    }

    /// Records the paths of these sandboxes, and forgets all others. May wait for the disk.
    pub(crate) fn update(&self, sandboxes: &[(Sandbox, NamespaceId)]) -> io::Result<()> {
        let old = self.record.load_full();
        let mut devices = BTreeMap::new();
        for (sandbox, id) in sandboxes {
            let Some(path) = mount_point(sandbox) else { continue };
            let known = old.devices.get(&path).copied();
            if let Some(device) = known.or_else(|| device_of(&path).filter(|_| leads_to(&path, *id))) {
                devices.insert(path, device);
            }
        }

        let new = SeenNetnsPaths { boot: old.boot.clone(), devices };
        if new == *old {
            return Ok(());
        }

        let unfinished = self.file.with_extension("new");
        let mut options = fs::File::options();
        let file = options.write(true).create(true).truncate(true).mode(0o600).open(&unfinished)?;
        disk_reserve::write_all_at(&file, &serde_json::to_vec(&new)?, 0)?;
        fs::rename(unfinished, &self.file)?;
        self.record.store(Arc::new(new));
        Ok(())
    }

    /// A sentence if the namespace may still be at its path, where this daemon cannot see it.
    pub(crate) fn why_unseen(&self, sandbox: &Sandbox, id: NamespaceId) -> Option<String> {
        let path = mount_point(sandbox)?;
        if leads_to(&path, id) {
            return None;
        }

        let seen_on = self.record.load().devices.get(&path).copied();
        let seen_on = seen_on.filter(|_| !self.runtime_dirs.iter().any(|directory| path.starts_with(directory)));
        let is_elsewhere = seen_on.is_some_and(|device| device_of(&path) != Some(device));

        let of_init = Path::new("/proc/1/root").join(path.strip_prefix("/").ok()?);
        let directory = path.parent()?.display();
        if !is_elsewhere && !leads_to(&of_init, id) {
            return None;
        }
        Some(format!(
            "the daemon cannot see {}: start the daemon with access to the host's {directory}, or detach the endpoint \
             if its container is gone",
            path.display()
        ))
    }
}

fn leads_to(path: &Path, namespace: NamespaceId) -> bool {
    netns::id_at(path).ok() == Some(namespace)
}

/// The record is only a second opinion, so a daemon without it is better than none.
fn read_or_warn(path: &Path) -> Vec<u8> {
    fs::read(path).unwrap_or_else(|e| {
        if e.kind() != io::ErrorKind::NotFound {
            tracing::warn!(
                "cannot read {}, so the daemon may treat inaccessible namespaces as deleted: {e}",
                path.display()
            );
        }
        Vec::new()
    })
}

/// The file on which a sandbox's namespace is mounted. Paths in /proc end with their processes.
fn mount_point(sandbox: &Sandbox) -> Option<PathBuf> {
    netns::path(sandbox).ok().flatten().filter(|path| !path.starts_with("/proc"))
}

/// The file system of a path's directory, or of the nearest one above it that exists.
pub(crate) fn device_of(path: &Path) -> Option<u64> {
    if let Some(helper) = helper::client() {
        return helper.ask(&HelperRequest::DeviceAbove(path.to_owned())).ok().flatten();
    }
    path.ancestors().skip(1).find_map(|directory| Some(directory.metadata().ok()?.dev()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_missing_path_proves_a_deletion_only_on_the_same_file_system() {
        let dir = tempfile::tempdir().unwrap();
        let (real, run) = (dir.path().join("real"), dir.path().join("run"));
        fs::create_dir(&real).unwrap();
        symlink(&real, &run).unwrap();
        // Any file can stand for the namespace.
        let path = run.join("box");
        fs::write(&path, "").unwrap();
        let (sandbox, id) = (Sandbox::Netns(path.display().to_string()), netns::id_at(&path).unwrap());
        let own = NamespaceId { dev: 1, ino: 1 };
        NetnsPaths::open(dir.path(), own, Vec::new()).update(&[(sandbox.clone(), id)]).unwrap();
        let unseen = |own| NetnsPaths::open(dir.path(), own, Vec::new()).why_unseen(&sandbox, id);
        assert_eq!(unseen(own), None);

        fs::remove_file(&path).unwrap();
        assert_eq!(unseen(own), None, "deleted");
        fs::remove_file(&run).unwrap();
        assert_eq!(unseen(own), None, "deleted with its directory");
        symlink("/proc", &run).unwrap();
        assert!(unseen(own).unwrap().contains("cannot see"));
        assert_eq!(unseen(NamespaceId { ino: 2, ..own }), None, "another boot");
        assert_eq!(NetnsPaths::open(dir.path(), own, vec![run]).why_unseen(&sandbox, id), None, "another login");
    }
}
