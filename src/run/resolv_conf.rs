//! Points the command's resolv.conf at the embedded DNS server.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::{Component, Path, PathBuf};
use std::thread;

use anyhow::Context;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::mounts::{self, MAX_SYMLINK_DEPTH, is_in_run};

const RESOLV_CONF: &str = "/etc/resolv.conf";
/// The source of the mount, once the state's directory is gone.
const LATER_COPY: &str = "/run/vxmesh-resolv.conf";

/// Call this before /run is hidden. It works also in an image without /run.
pub(super) fn mount_from_state(state: &Path, text: &str) -> anyhow::Result<()> {
    if is_in_run(&follow_links(RESOLV_CONF.as_ref())) {
        return Ok(());
    }
    mount(&state.join("resolv.conf"), text)
}

/// Call this after /run is hidden. It starts a thread, because the kernel removes the mount when the host replaces
/// the file, as NetworkManager does.
pub(super) fn keep_mounted(text: String) -> anyhow::Result<()> {
    let mountinfo = File::open("/proc/self/mountinfo")?;
    mount(LATER_COPY.as_ref(), &text)?;

    thread::Builder::new().spawn(move || {
        loop {
            _ = poll(&mut [PollFd::new(mountinfo.as_fd(), PollFlags::POLLPRI)], PollTimeout::NONE);
            _ = mount(LATER_COPY.as_ref(), &text);
        }
    })?;
    Ok(())
}

/// Without the file, the C library asks 127.0.0.1, on the host as here.
fn mount(copy: &Path, text: &str) -> anyhow::Result<()> {
    let target = follow_links(RESOLV_CONF.as_ref());
    let mounted = match fs::read(&target) {
        Ok(found) if found == text.as_bytes() => Ok(()),
        Err(_) if is_in_run(&target) => create_with_parents(&target, text),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        // The command may have changed it, and each mount is an event again.
        _ => fs::write(copy, text).and_then(|()| mounts::bind(copy, &target)),
    };
    mounted.with_context(|| format!("cannot give the command its own {RESOLV_CONF}"))
}

fn create_with_parents(path: &Path, text: &str) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::write(path, text)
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
