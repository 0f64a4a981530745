//! Finds bind mounts of a single file in /proc/PID/mountinfo (proc_pid_mountinfo(5)).

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::host::os::proc_tables::MountTable;

/// Whether any process has this file mounted, as containers do.
pub(crate) fn is_mounted(file: &Path) -> bool {
    let Some(wanted) = inode(file) else { return false };
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten().map(|entry| entry.path());
    let mut seen = BTreeSet::new();
    let mut one_per_namespace =
        processes.filter(|process| fs::read_link(process.join("ns/mnt")).is_ok_and(|mounts| seen.insert(mounts)));
    one_per_namespace.any(|process| {
        let points = mount_points(&process, file, "").unwrap_or_default();
        points.iter().any(|point| inode(point) == Some(wanted))
    })
}

/// The device and the inode of a file.
fn inode(path: &Path) -> Option<(u64, u64)> {
    let file = fs::symlink_metadata(path).ok()?;
    Some((file.dev(), file.ino()))
}

/// Whether a process has mounted a file of this name that was deleted afterwards. Fails if the process has ended.
pub(crate) fn has_deleted(pid: u32, file: &Path) -> io::Result<bool> {
    Ok(!mount_points(Path::new(&format!("/proc/{pid}")), file, "//deleted")?.is_empty())
}

/// The paths, below the process's root, of mounts whose source ends with the file's name and `suffix`.
fn mount_points(process: &Path, file: &Path, suffix: &str) -> io::Result<Vec<PathBuf>> {
    let end = format!("/{}{suffix}", file.file_name().unwrap_or_default().display());
    let table = MountTable::parse(&fs::read(process.join("mountinfo"))?);

    let of_file = table.bind_mounts().filter(|(_, source)| source.to_string_lossy().ends_with(&end));
    Ok(of_file.map(|(point, _)| process.join("root").join(point.strip_prefix("/").unwrap_or(point))).collect())
}
