//! The mounts of `vxmesh run`. None of them shows on the host.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, symlink};
use std::path::{Component, Path, PathBuf};
use std::thread;

use anyhow::Context;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, unshare};
use rustix::fs::StatVfsMountFlags;

use crate::host::dns::sandbox_resolv_conf;
use crate::host::netns::Namespace;

/// Directories that the daemon and `vxmesh run` can do without. The command sees them as they are.
const STATE_MOUNT_POINTS: [&str; 3] = ["/dev/shm", "/var/tmp", "/tmp"];
/// The host's list of unix sockets, within the state's directory. The command's namespace has another list.
const SOCKET_LIST: &str = "unix";
const RUN_DIRECTORIES: [&str; 2] = ["/run", "/var/run"];
const RESOLV_CONF: &str = "/etc/resolv.conf";
const OWN_RESOLV_CONF: &str = "/run/vxmesh-resolv.conf";
/// MAXSYMLINKS.
const MAX_SYMLINK_DEPTH: usize = 40;

fn bind(source: &Path, target: &Path) -> io::Result<()> {
    Ok(mount(Some(source), target, None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
}

fn mount_tmpfs(target: &Path, options: &str) -> anyhow::Result<()> {
    mount(Some("vxmesh"), target, Some("tmpfs"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV, Some(options))
        .with_context(|| format!("cannot mount a tmpfs at {}", target.display()))
}

/// A directory for all state, which goes with the last process. Call this while there is a single thread.
pub(super) fn private_directory() -> anyhow::Result<PathBuf> {
    unshare(CloneFlags::CLONE_NEWNS).context("cannot create a mount namespace")?;
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)
        .context("cannot keep mounts from the host: run this outside of a chroot")?;
    // Some hosts have /dev/shm as a link into /run.
    let is_directory = |path: &&Path| path.symlink_metadata().is_ok_and(|found| found.is_dir());
    let directory = STATE_MOUNT_POINTS.map(Path::new).into_iter().find(is_directory).context("there is no /tmp")?;
    mount_tmpfs(directory, "mode=0700")?;
    fs::write(directory.join(SOCKET_LIST), fs::read("/proc/self/net/unix")?)?;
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

    let atime = atime_flags("/proc").context("cannot read how /proc is mounted")?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC | atime;
    mount(Some("proc"), "/proc", Some("proc"), flags, None::<&str>).context(
        "cannot mount /proc; in a container, uncover it, as Docker's --security-opt systempaths=unconfined does",
    )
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

/// Hides the state and the host's unix sockets, and points resolv.conf at the embedded DNS server.
pub(super) fn confine(state: &Path, kept: &[PathBuf]) -> anyhow::Result<()> {
    let list = fs::read(state.join(SOCKET_LIST))?;
    umount2(state, MntFlags::MNT_DETACH)?;
    let text = sandbox_resolv_conf();
    let open = |path: &PathBuf| {
        let file = File::options().read(true).custom_flags(libc::O_PATH).open(path)?;
        io::Result::Ok((follow_links(path), file.metadata()?, file))
    };
    let kept = kept.iter().map(open).collect::<io::Result<Vec<_>>>()?;
    // Those in /run too: the working directory may be there.
    for path in listening_sockets(&list) {
        let Ok(found) = fs::metadata(path) else { continue };
        let is_kept = kept.iter().any(|(_, it, _)| (it.dev(), it.ino()) == (found.dev(), found.ino()));
        if found.file_type().is_socket() && !is_kept {
            bind("/dev/null".as_ref(), path)
                .or_else(|e| if path.exists() { Err(e) } else { Ok(()) })
                .with_context(|| format!("cannot hide the socket {}", path.display()))?;
        }
    }
    RUN_DIRECTORIES.into_iter().try_for_each(|directory| cover(directory.as_ref()))?;
    for (path, _, file) in kept.iter().filter(|(path, ..)| is_in_run(path)) {
        create_file(path).and_then(|()| bind(format!("/proc/self/fd/{}", file.as_raw_fd()).as_ref(), path))?;
    }
    let runtime = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
    runtime.filter(|path| is_in_run(path)).map_or(Ok(()), fs::create_dir_all)?;

    fs::write(OWN_RESOLV_CONF, &text)?;
    let changes = File::open("/proc/self/mountinfo")?;
    mount_resolv_conf(&text).with_context(|| format!("cannot give the command its own {RESOLV_CONF}"))?;
    thread::Builder::new().spawn(move || keep_resolv_conf(&changes, &text))?;
    Ok(())
}

/// The paths in the text of /proc/net/unix. A path is the eighth field, and may have blanks.
fn listening_sockets(list: &[u8]) -> BTreeSet<&Path> {
    let paths = list.split(|byte| *byte == b'\n').filter_map(|line| {
        let slash = line.iter().position(|byte| *byte == b'/')?;
        (line[..slash].ends_with(b" ")).then(|| Path::new(OsStr::from_bytes(&line[slash..])))
    });
    paths.collect()
}

/// Keeps the symbolic links at the directory's top, by which NixOS finds its programs.
fn cover(directory: &Path) -> anyhow::Result<()> {
    if !directory.symlink_metadata().is_ok_and(|found| found.is_dir()) {
        return Ok(());
    }
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let links: Vec<_> = entries.filter_map(|entry| Some((fs::read_link(entry.path()).ok()?, entry.path()))).collect();
    mount_tmpfs(directory, "mode=0755")?;
    Ok(links.into_iter().try_for_each(|(target, path)| symlink(target, path))?)
}

fn is_in_run(path: &Path) -> bool {
    RUN_DIRECTORIES.iter().any(|directory| path.starts_with(directory))
}

fn create_file(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    File::create(path).map(drop)
}

/// As realpath(3), but the last link may dangle.
fn follow_links(path: &Path) -> PathBuf {
    let mut path = path.to_owned();
    for _ in 0..MAX_SYMLINK_DEPTH {
        let Ok(target) = fs::read_link(&path) else { break };
        path.pop();
        for part in target.components() {
            if part == Component::ParentDir { _ = path.pop() } else { path.push(part) }
        }
    }
    fs::canonicalize(&path).unwrap_or(path)
}

/// Without the file, the C library asks 127.0.0.1, on the host as here.
fn mount_resolv_conf(text: &str) -> io::Result<()> {
    let target = follow_links(RESOLV_CONF.as_ref());
    match fs::read(&target) {
        Ok(found) if found == text.as_bytes() => Ok(()),
        Err(_) if is_in_run(&target) => create_file(&target).and_then(|()| fs::write(&target, text)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        // The command may have changed it, and each mount is an event again.
        _ => fs::write(OWN_RESOLV_CONF, text).and_then(|()| bind(OWN_RESOLV_CONF.as_ref(), &target)),
    }
}

/// The kernel removes the mount when the host replaces the file, as NetworkManager does.
fn keep_resolv_conf(mountinfo: &File, text: &str) {
    loop {
        _ = poll(&mut [PollFd::new(mountinfo.as_fd(), PollFlags::POLLPRI)], PollTimeout::NONE);
        _ = mount_resolv_conf(text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sockets_with_absolute_paths_are_listed() {
        let row = |path: &str| format!("0000000000000000: 00000002 00000000 00010000 0001 01 20817{path}\n");
        let list: String =
            [" /run/a b.sock", " @/tmp/.X11-unix/X0", "", " rel/ative", " /run/a b.sock"].map(row).concat();
        assert_eq!(listening_sockets(list.as_bytes()), [Path::new("/run/a b.sock")].into());
    }
}
