//! Hides the directories in which servers put their sockets, and brings back what the command needs from them.

use std::collections::BTreeMap;
use std::env;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, chown, symlink};
use std::path::{Component, Path, PathBuf};

use anyhow::Context;
use nix::unistd::geteuid;

use super::mounts::{self, MAX_SYMLINK_DEPTH, RUN_DIRECTORIES};

/// Where udisks mounts disks. A project there is more than the working directory.
const REMOVABLE_MEDIA: &str = "/run/media";
const TEMPORARY_DIRECTORY_VARIABLES: [&str; 4] = ["TMPDIR", "TMP", "TEMP", "TMUX_TMPDIR"];

/// What comes back at a path.
enum Restored {
    EmptyDirectory {
        mode: u32,
        uid: u32,
        gid: u32,
    },
    Link(PathBuf),
    /// The host's own directory or socket, opened with O_PATH.
    Mount(File),
}

struct HiddenDirectories {
    /// The mode of each.
    directories: BTreeMap<PathBuf, u32>,
    /// In this order, a directory comes before its content.
    restored: BTreeMap<PathBuf, Restored>,
}

/// Mounts an empty tmpfs over the directories in which servers put their sockets, such as /run. Brings back what the
/// command needs from them: `kept_sockets`, the directories of `$PATH`, and its working directory.
///
/// Hide single sockets before this: some may be in a directory that comes back.
pub(super) fn hide(kept_sockets: &[PathBuf]) -> anyhow::Result<()> {
    let mut hidden = HiddenDirectories::of_this_host();
    hidden.keep_top_links();
    hidden.keep_runtime_directories();
    hidden.keep_temporary_directories();
    for socket in kept_sockets {
        hidden
            .keep(socket)
            .with_context(|| format!("cannot keep the socket {} available to the command", socket.display()))?;
    }

    // Version managers such as fnm put a link in the runtime directory on `$PATH`. Errors are ignored: what this
    // process cannot open, the command could not use either.
    for directory in env::split_paths(&env::var_os("PATH").unwrap_or_default()) {
        if directory.is_absolute() && directory.is_dir() {
            _ = hidden.keep(&directory);
        }
    }

    let working_directory =
        env::current_dir().ok().filter(|directory| hidden.contains(directory) && directory.exists());
    if let Some(directory) = &working_directory {
        // On a disk below /run/media, the project may be more than the working directory, so all of that is kept.
        let project = if directory.starts_with(REMOVABLE_MEDIA) { REMOVABLE_MEDIA.as_ref() } else { &**directory };
        hidden
            .keep(project)
            .with_context(|| format!("cannot keep the directory {} available to the command", project.display()))?;
    }

    hidden.mount()?;
    if let Some(directory) = working_directory {
        // Enter it again through the new mounts. From the inherited working directory, `..` leads into the host's /run.
        env::set_current_dir(&directory).with_context(|| format!("cannot enter {}", directory.display()))?;
    }
    Ok(())
}

impl HiddenDirectories {
    fn of_this_host() -> HiddenDirectories {
        let mut directories: BTreeMap<PathBuf, u32> = RUN_DIRECTORIES.map(|run| (run.into(), 0o755)).into();

        // tmux deletes a socket that does not answer, and gives up if that is a mount point.
        let temporary = env::var_os("TMUX_TMPDIR").unwrap_or_else(|| "/tmp".into());
        if let Ok(tmux) = Path::new(&temporary).join(format!("tmux-{}", geteuid())).canonicalize()
            && !mounts::is_in_run(&tmux)
        {
            directories.insert(tmux, 0o700);
        }

        directories.retain(|path, _| path.symlink_metadata().is_ok_and(|found| found.is_dir()));
        HiddenDirectories { directories, restored: BTreeMap::new() }
    }

    fn contains(&self, path: &Path) -> bool {
        self.directories.keys().any(|directory| path.starts_with(directory) && path != directory)
    }

    /// NixOS finds its programs by them.
    fn keep_top_links(&mut self) {
        for directory in self.directories.keys() {
            for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
                if let Ok(target) = fs::read_link(entry.path()) {
                    self.restored.insert(entry.path(), Restored::Link(target));
                }
            }
        }
    }

    /// They come back empty. gpg ignores the variable, and a directory that others may enter.
    fn keep_runtime_directories(&mut self) {
        let standard = PathBuf::from(format!("/run/user/{}", geteuid()));
        let named = env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
        for directory in named.into_iter().chain([standard]) {
            if let Ok(resolved) = self.keep_way_to(&directory)
                && let Some(Restored::EmptyDirectory { mode, .. }) = self.restored.get_mut(&resolved)
            {
                *mode = 0o700;
            }
        }
    }

    /// They come back empty, since servers put their sockets there. One that the host lacks is missing here too.
    fn keep_temporary_directories(&mut self) {
        for directory in TEMPORARY_DIRECTORY_VARIABLES.into_iter().filter_map(env::var_os) {
            _ = std::path::absolute(directory).and_then(|directory| self.keep_way_to(&directory));
        }
    }

    /// Lets an absolute path lead to the same file as on the host.
    fn keep(&mut self, path: &Path) -> io::Result<()> {
        let resolved = self.keep_way_to(path)?;
        if self.contains(&resolved) {
            let file = File::options().read(true).custom_flags(libc::O_PATH).open(&resolved)?;
            self.restored.insert(resolved, Restored::Mount(file));
        }
        Ok(())
    }

    /// Resolves a path as realpath(3) does, and keeps the hidden directories and links that it passes.
    fn keep_way_to(&mut self, path: &Path) -> io::Result<PathBuf> {
        let mut links_left = MAX_SYMLINK_DEPTH;
        self.walk("/".into(), path, &mut links_left)
    }

    /// Resolves `path` from the directory `at`, and returns where it leads. Notes each hidden directory and symlink on
    /// the way, to be recreated so that the path also works for the command. Fails with ELOOP after `links_left`
    /// symlinks.
    fn walk(&mut self, mut at: PathBuf, path: &Path, links_left: &mut usize) -> io::Result<PathBuf> {
        for component in path.components().filter(|component| *component != Component::CurDir) {
            if component == Component::ParentDir {
                at.pop();
                continue;
            }

            let next = at.join(component);
            let found = next.symlink_metadata()?;
            if found.is_symlink() {
                *links_left = links_left.checked_sub(1).ok_or(rustix::io::Errno::LOOP)?;
                let target = fs::read_link(&next)?;
                at = self.walk(at, &target, links_left)?;
                self.restore_if_hidden(&next, Restored::Link(target));
                continue;
            }

            if found.is_dir() {
                let directory = Restored::EmptyDirectory { mode: found.mode(), uid: found.uid(), gid: found.gid() };
                self.restore_if_hidden(&next, directory);
            }
            at = next;
        }
        Ok(at)
    }

    fn restore_if_hidden(&mut self, path: &Path, restored: Restored) {
        if self.contains(path) {
            self.restored.entry(path.to_owned()).or_insert(restored);
        }
    }

    fn mount(&self) -> anyhow::Result<()> {
        for (directory, mode) in &self.directories {
            mounts::mount_tmpfs(directory, &format!("mode={mode:o}"))?;
        }

        for (path, restored) in &self.restored {
            // Below a mount are the host's own files.
            let mut parents = path.ancestors().skip(1);
            let is_below_mount = parents.any(|parent| matches!(self.restored.get(parent), Some(Restored::Mount(_))));
            if !is_below_mount {
                restored
                    .create(path)
                    .with_context(|| format!("cannot make {} available to the command", path.display()))?;
            }
        }
        Ok(())
    }
}

impl Restored {
    fn create(&self, path: &Path) -> io::Result<()> {
        match self {
            Restored::EmptyDirectory { mode, uid, gid } => {
                fs::create_dir(path)?;
                // Only root's user namespace has other owners.
                _ = chown(path, Some(*uid), Some(*gid));
                fs::set_permissions(path, Permissions::from_mode(*mode))
            }
            Restored::Link(target) => symlink(target, path),
            Restored::Mount(file) => {
                if file.metadata()?.is_dir() {
                    fs::create_dir(path)?;
                } else {
                    File::create(path)?;
                }
                mounts::bind(format!("/proc/self/fd/{}", file.as_raw_fd()).as_ref(), path)
            }
        }
    }
}
