//! Hides the host's unix sockets from the command, by a mount of /dev/null on each.

use std::env;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::thread;

use anyhow::Context;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use vxmesh_controlplane::tables::shell_word;

use super::mounts;
use super::socket_search::{BoundSockets, socket_at};

/// For a user who has no inotify instances left.
const RECHECK_INTERVAL_MS: u16 = 1000;
/// gpg-agent alone has four.
const MAX_ADVISED_SOCKETS: usize = 10;

pub(super) fn hide(sockets: &[PathBuf], kept: &[PathBuf]) -> anyhow::Result<()> {
    for path in without_kept(sockets, kept) {
        cover(path).with_context(|| format!("cannot hide the socket {}", path.display()))?;
    }
    Ok(())
}

/// The paths that still lead to a socket, and to no kept one: those stay open under all their paths.
pub(super) fn without_kept<'a>(sockets: &'a [PathBuf], kept: &[PathBuf]) -> impl Iterator<Item = &'a PathBuf> {
    let kept: Vec<_> = kept.iter().filter_map(|path| socket_at(path)).map(|it| (it.dev(), it.ino())).collect();
    sockets.iter().filter(move |path| socket_at(path).is_some_and(|it| !kept.contains(&(it.dev(), it.ino()))))
}

/// The summary's lines about the hidden sockets that a failed command may have missed: those in its home and its
/// working directory. There it cannot start a server of its own either, as gpg tries in ~/.gnupg.
pub(super) fn advice(mut sockets: Vec<PathBuf>, kept: &[PathBuf]) -> Vec<String> {
    let directories = [env::home_dir(), env::current_dir().ok()].into_iter().flatten().flat_map(fs::canonicalize);
    // A service's working directory is /, which has all sockets.
    let directories: Vec<PathBuf> = directories.filter(|directory| directory.parent().is_some()).collect();
    sockets.retain(|socket| directories.iter().any(|directory| socket.starts_with(directory)));

    let hidden: Vec<&PathBuf> = without_kept(&sockets, kept).collect();
    let mut lines = Vec::new();
    for socket in hidden.iter().take(MAX_ADVISED_SOCKETS) {
        let path = shell_word(&socket.to_string_lossy());
        lines.push(format!("a unix socket was hidden. If the command needs it, add: --keep-socket {path}"));
    }
    if hidden.len() > MAX_ADVISED_SOCKETS {
        lines.push(format!("and {} more; `ss -lx` lists unix sockets", hidden.len() - MAX_ADVISED_SOCKETS));
    }
    lines
}

fn cover(socket: &Path) -> io::Result<()> {
    match mounts::bind("/dev/null".as_ref(), socket) {
        Err(e) if e.kind() == io::ErrorKind::NotFound && !socket.exists() => Ok(()),
        result => result,
    }
}

fn is_covered(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|file| file.file_type().is_char_device())
}

/// The kernel removes a mount when the host deletes the file below it, as a server does that restarts. This starts a
/// thread that hides the new socket. It is open for a moment, which only `--strict-sockets` prevents.
pub(super) fn keep_hidden(mut sockets: Vec<PathBuf>) -> io::Result<()> {
    let mountinfo = File::open("/proc/self/mountinfo")?;
    sockets.retain(|path| is_covered(path));
    if !sockets.is_empty() {
        thread::Builder::new().spawn(move || cover_restarted_sockets(sockets, &mountinfo))?;
    }
    Ok(())
}

/// Hides each of `sockets` again when its server on the host has created it anew, since the deletion of the old file
/// has removed our mount. Never returns.
fn cover_restarted_sockets(mut sockets: Vec<PathBuf>, mountinfo: &File) {
    // An inotify instance, created only when needed: closing one takes milliseconds, which would delay the end of each
    // command.
    let mut watcher: Option<OwnedFd> = None;
    loop {
        let mut timeout = PollTimeout::NONE;
        for path in std::mem::take(&mut sockets) {
            if !is_covered(&path) {
                // The timeout stands in for inotify if the user has no instances left.
                timeout = RECHECK_INTERVAL_MS.into();
                watch_for(&path, &mut watcher);
                match socket_at(&path) {
                    // The command's own server has taken the path. Leave it visible, and stop watching it.
                    Some(socket) if is_bound_by_command(&path, &socket) => continue,
                    Some(_) => _ = cover(&path),
                    None => {}
                }
            }
            sockets.push(path);
        }

        // Sleep until the mount table changes (POLLPRI), or a file appears in a watched directory.
        let mut events = vec![PollFd::new(mountinfo.as_fd(), PollFlags::POLLPRI)];
        events.extend(watcher.iter().map(|watcher| PollFd::new(watcher.as_fd(), PollFlags::POLLIN)));
        _ = poll(&mut events, timeout);
        if let Some(watcher) = &watcher {
            // Discard the events, since the next pass checks all paths.
            _ = rustix::io::read(watcher, &mut [0; 4096]);
        }
    }
}

fn watch_for(path: &Path, watcher: &mut Option<OwnedFd>) {
    if watcher.is_none() {
        *watcher = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok();
    }
    let Some(watcher) = watcher else { return };

    // The server may have removed its directory too.
    for directory in path.ancestors().skip(1) {
        if inotify::add_watch(&*watcher, directory, WatchFlags::CREATE | WatchFlags::MOVED_TO).is_ok() {
            return;
        }
    }
}

fn is_bound_by_command(path: &Path, socket: &Metadata) -> bool {
    // bind(2) makes the file before it lists the socket, and holds the directory's lock meanwhile. This waits for it.
    if let Some(Ok(mut entries)) = path.parent().map(fs::read_dir) {
        entries.next();
    }
    BoundSockets::list().is_some_and(|bound| bound.contains(socket))
}
