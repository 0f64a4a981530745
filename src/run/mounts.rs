//! The mounts of `vxmesh run`. None of them shows on the host.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use rustix::fs::StatVfsMountFlags;

use crate::host::privsep::privilege::CONTAINER_ADVICE;
use crate::host::sandbox::netns::Namespace;

/// Directories that the daemon and `vxmesh run` can do without. The command sees them as they are.
const STATE_MOUNT_POINTS: [&str; 3] = ["/dev/shm", "/var/tmp", "/tmp"];
pub(super) const RUN_DIRECTORIES: [&str; 2] = ["/run", "/var/run"];
/// MAXSYMLINKS.
pub(super) const MAX_SYMLINK_DEPTH: usize = 40;

/// Takes the mounts below `source` along.
pub(super) fn bind(source: &Path, target: &Path) -> io::Result<()> {
    Ok(mount(Some(source), target, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>)?)
}

pub(super) fn mount_tmpfs(target: &Path, options: &str) -> anyhow::Result<()> {
    mount(Some("vxmesh"), target, Some("tmpfs"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV, Some(options))
        .with_context(|| format!("cannot mount a tmpfs at {}", target.display()))
}

/// A directory for all state, which goes with the last process. Call this while there is a single thread.
pub(super) fn private_directory() -> anyhow::Result<PathBuf> {
    unshare(CloneFlags::CLONE_NEWNS).context("cannot create a mount namespace")?;
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)
        .map_err(|e| anyhow!("cannot isolate mounts from the host ({e}): leave the chroot, or {CONTAINER_ADVICE}"))?;

    // Some hosts have /dev/shm as a link into /run.
    let mut candidates = STATE_MOUNT_POINTS.map(Path::new).into_iter();
    let directory = candidates.find(|path| path.symlink_metadata().is_ok_and(|found| found.is_dir()));
    let directory = directory.context("/tmp does not exist")?;
    mount_tmpfs(directory, "mode=0700")?;
    Ok(directory.to_owned())
}

/// A path to the namespace for a daemon that cannot see this process.
pub(super) fn pin_namespace(namespace: &Namespace, state: &Path) -> io::Result<PathBuf> {
    let path = state.join("netns");
    File::create(&path)?;
    bind(format!("/proc/self/fd/{}", namespace.as_fd().as_raw_fd()).as_ref(), &path).map(|()| path)
}

/// Gives an init a mount namespace, with the /proc of its PID namespace.
pub(super) fn mount_own_proc() -> anyhow::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;

    let atime = atime_flags("/proc").context("cannot read the mount options of /proc")?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC | atime;
    mount(Some("proc"), "/proc", Some("proc"), flags, None::<&str>).map_err(|e| {
        anyhow!("cannot mount /proc ({e}): remove the mounts that hide parts of /proc, or {CONTAINER_ADVICE}")
    })
}

/// In a user namespace, the kernel refuses a new /proc whose atime flags differ from those of the host's.
fn atime_flags(mount_point: &str) -> io::Result<MsFlags> {
    // statvfs(3). It has another value than MS_RELATIME.
    const ST_RELATIME: u64 = 0x1000;
    let mounted = rustix::fs::statvfs(mount_point)?.f_flag;

    let mut flags = if mounted.contains(StatVfsMountFlags::NOATIME) {
        MsFlags::MS_NOATIME
    } else if mounted.bits() & ST_RELATIME != 0 {
        MsFlags::MS_RELATIME
    } else {
        MsFlags::MS_STRICTATIME
    };
    flags.set(MsFlags::MS_NODIRATIME, mounted.contains(StatVfsMountFlags::NODIRATIME));
    Ok(flags)
}

/// Lets later mounts reach the mount namespaces that the command makes, as bubblewrap does. Call this in an init: its
/// mounts are slaves of the host's, so nothing propagates there.
pub(super) fn share_with_nested_namespaces() -> nix::Result<()> {
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SHARED, None::<&str>)
}

pub(super) fn is_in_run(path: &Path) -> bool {
    RUN_DIRECTORIES.iter().any(|directory| path.starts_with(directory))
}
