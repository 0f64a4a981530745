//! Opens the data directory to the daemon's user, by its group.
//!
//! Root stays the owner. Under systemd it lacks CAP_DAC_OVERRIDE, yet the edge process binds its socket there, and an
//! earlier version must be able to use the state again.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

use crate::host::error::Error;
use crate::host::store::STORE_FILES;

/// Makes the directory and the store's files where they are missing, and lets `group` write them. Root obeys the file
/// `config` at the next start, so it must lie elsewhere.
pub(crate) fn share(dir: &Path, group: u32, config: &Path) -> Result<(), Error> {
    let shown = dir.display();
    let unusable =
        |e| Error::Setup(format!("cannot open {shown} to the user of --user ({e}): give another --data-dir"));
    fs::create_dir_all(dir).map_err(unusable)?;
    let entries = fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>).map_err(unusable)?;
    // `install docker` makes the second before dockerd starts.
    let is_empty = entries.iter().all(|entry| ["lost+found", "docker"].iter().any(|name| entry.file_name() == *name));
    let has_store = STORE_FILES.iter().any(|name| dir.join(name).exists());
    // The sticky bit marks a directory for all users, such as /tmp.
    let is_public = dir.metadata().map_err(unusable)?.mode() & libc::S_ISVTX != 0;
    let real = dir.canonicalize().map_err(unusable)?;
    let has_config = config.canonicalize().is_ok_and(|file| file.starts_with(real));
    if !(is_empty || has_store) || is_public || has_config {
        return Err(Error::Setup(format!(
            "with --user, the daemon can change all files in {shown}, and some are not its state: give --data-dir a \
             directory of its own"
        )));
    }
    let open_up = || {
        give(&File::open(dir)?, group, 0o770)?;
        let files = entries.iter().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file()));
        let missing = STORE_FILES.map(|name| dir.join(name)).into_iter().filter(|path| !path.exists());
        files.map(fs::DirEntry::path).chain(missing).try_for_each(|path| share_file(&path, group))
    };
    open_up().map_err(unusable)
}

/// An earlier daemon may have been compromised, so no link must lead to a file elsewhere.
fn share_file(path: &Path, group: u32) -> io::Result<()> {
    let flags = libc::O_CREAT | libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let file = File::options().read(true).custom_flags(flags).mode(0o600).open(path)?;
    match file.metadata()?.nlink() {
        1 => give(&file, group, 0o660),
        _ => Err(io::Error::other(format!("{} has a hard link", path.display()))),
    }
}

fn give(file: &File, group: u32, mode: u32) -> io::Result<()> {
    fchown(file, Some(0), Some(group))?;
    file.set_permissions(Permissions::from_mode(mode))
}
