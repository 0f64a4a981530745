//! Opens the data directory to the daemon's user, by its group, and closes it again.
//!
//! Root stays the owner. Under systemd it lacks CAP_DAC_OVERRIDE, yet the edge process binds its socket there, and an
//! earlier version must be able to use the state again.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use crate::host::error::{Error, failed};
use crate::host::storage::store::{self, LOCK_FILE, STORE_FILES};

/// The copy of a file with hard links, until it is whole.
const UNFINISHED_COPY: &str = "copy.new";

/// Makes the directory and the store's files where they are missing, and lets `group` write them. Root obeys the file
/// `config` at the next start, so it must lie elsewhere.
pub(crate) fn share(dir: &Path, group: u32, config: &Path) -> Result<(), Error> {
    let unusable = |e| {
        Error::Setup(format!(
            "cannot give the --user account access to {} ({e}): use a different --data-dir",
            dir.display()
        ))
    };

    fs::create_dir_all(dir).map_err(unusable)?;
    if !is_only_for_state(dir, config).map_err(unusable)? {
        return Err(Error::Setup(format!(
            "with --user, the daemon would get write access to unrelated files in {}: set --data-dir to a dedicated \
             directory",
            dir.display()
        )));
    }

    give(&File::open(dir).map_err(unusable)?, group, 0o770).map_err(unusable)?;

    // A running daemon would go on writing to the files that the copies replace.
    let mut lock = open_nofollow(&dir.join(LOCK_FILE)).map_err(unusable)?;
    store::acquire_lock(&mut lock, dir)?;
    for path in state_files(dir).map_err(unusable)? {
        give_file(&path, group, 0o660).map_err(unusable)?;
    }
    Ok(())
}

/// Undoes [`share`], for a daemon that runs as root again. A directory that somebody else has opened stays as it is.
pub(crate) fn take_back(dir: &Path) -> Result<(), Error> {
    // If either cannot be opened, opening the store makes it or says why.
    let (Ok(found), Ok(lock)) = (fs::metadata(dir), fs::symlink_metadata(dir.join(LOCK_FILE))) else { return Ok(()) };
    let is_shared = found.uid() == 0 && found.gid() != 0 && found.mode() & 0o7777 == 0o770 && lock.gid() == found.gid();
    if !is_shared {
        return Ok(());
    }

    // A daemon of that user may still run.
    let mut lock = open_nofollow(&dir.join(LOCK_FILE)).map_err(failed(format!("cannot lock {}", dir.display())))?;
    store::acquire_lock(&mut lock, dir)?;

    // Without CAP_CHOWN, the daemon still works, and `status` names a directory that has stayed open.
    if let Err(e) = close_to_group(dir) {
        tracing::warn!("cannot reclaim ownership of {} from a previous --user account: {e}", dir.display());
    }
    Ok(())
}

/// The directory comes first, so that no file is replaced meanwhile.
fn close_to_group(dir: &Path) -> io::Result<()> {
    give(&File::open(dir)?, 0, 0o700)?;
    state_files(dir)?.iter().try_for_each(|path| give_file(path, 0, 0o600))
}

/// Whether the directory is empty or has a store, and is neither for all users nor the place of `config`.
fn is_only_for_state(dir: &Path, config: &Path) -> io::Result<bool> {
    let entries = fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?;
    // `install docker` makes the second before dockerd starts.
    let is_empty = entries.iter().all(|entry| ["lost+found", "docker"].iter().any(|name| entry.file_name() == *name));
    let has_store = STORE_FILES.iter().any(|name| dir.join(name).exists());

    // The sticky bit marks a directory for all users, such as /tmp.
    let is_public = dir.metadata()?.mode() & libc::S_ISVTX != 0;
    let canonical_dir = dir.canonicalize()?;
    let has_config = config.canonicalize().is_ok_and(|file| file.starts_with(canonical_dir));

    Ok((is_empty || has_store) && !is_public && !has_config)
}

/// The regular files, and the store's missing ones. The lock is last, since its copy is not locked.
fn state_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let is_file = entry.file_type().is_ok_and(|kind| kind.is_file());
        if is_file && entry.file_name() != LOCK_FILE && entry.file_name() != UNFINISHED_COPY {
            files.push(entry.path());
        }
    }

    let of_store = STORE_FILES.iter().filter(|name| **name != LOCK_FILE).map(|name| dir.join(name));
    files.extend(of_store.filter(|path| !path.exists()));
    files.push(dir.join(LOCK_FILE));
    Ok(files)
}

/// Makes the file if it is missing. An earlier daemon may have been compromised, so no symbolic link is followed.
fn open_nofollow(path: &Path) -> io::Result<File> {
    let flags = libc::O_CREAT | libc::O_NOFOLLOW | libc::O_NONBLOCK;
    File::options().read(true).custom_flags(flags).mode(0o600).open(path)
}

fn give_file(path: &Path, group: u32, mode: u32) -> io::Result<()> {
    let mut file = open_nofollow(path)?;

    // As after `cp -al`. The file's other names must not become writable for the group.
    if file.metadata()?.nlink() > 1 {
        file = replace_by_copy(path, &mut file)?;
    }
    give(&file, group, mode)
}

/// Returns the copy.
fn replace_by_copy(path: &Path, original: &mut File) -> io::Result<File> {
    let unfinished = path.with_file_name(UNFINISHED_COPY);
    // A crash may have left one. If it stays, `create_new` fails.
    let _ = fs::remove_file(&unfinished);
    let mut copy = File::options().write(true).create_new(true).mode(0o600).open(&unfinished)?;
    io::copy(original, &mut copy)?;
    copy.sync_all()?;

    fs::rename(&unfinished, path)?;
    // Otherwise a power cut could bring the original back, without the commits that follow.
    File::open(path.with_file_name("."))?.sync_all()?;
    Ok(copy)
}

fn give(file: &File, group: u32, mode: u32) -> io::Result<()> {
    fchown(file, Some(0), Some(group))?;
    file.set_permissions(Permissions::from_mode(mode))
}
