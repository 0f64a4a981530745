//! The files of `attach --resolv-conf` that have another name than resolv.conf.
//!
//! The daemon's word cannot prove that such a file is a resolv.conf, and neither can its state. But only a daemon that
//! was root can have put vxmesh's header into it. The helper remembers such a file, because the header is gone while a
//! followed container is stopped.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::host::dns::{RESOLV_CONF_HEADER, nofollow};

/// A compromised daemon can make any number of files with the header in its data directory.
const MAX_ADOPTED_FILES: usize = 4096;

#[derive(Default)]
pub(super) struct AdoptedFiles(Mutex<BTreeSet<PathBuf>>);

impl AdoptedFiles {
    /// Whether the file has vxmesh's header, or has had it since the helper's start.
    pub(super) fn adopt(&self, path: &Path) -> bool {
        if self.paths().contains(path) {
            return true;
        }
        if !has_header(path) {
            return false;
        }

        let mut paths = self.paths();
        if paths.len() < MAX_ADOPTED_FILES {
            paths.insert(path.to_owned());
        }
        true
    }

    fn paths(&self) -> MutexGuard<'_, BTreeSet<PathBuf>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn has_header(path: &Path) -> bool {
    // Opening a device, or reading /proc/kmsg, has effects. The files of procfs and sysfs have no blocks.
    let is_stored = path.is_absolute() && path.symlink_metadata().is_ok_and(|file| file.is_file() && file.blocks() > 0);
    is_stored && matches!(nofollow::read(path), Ok(Some(text)) if text.starts_with(RESOLV_CONF_HEADER))
}
