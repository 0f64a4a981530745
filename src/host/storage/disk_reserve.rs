//! Lets a confined daemon write on a disk that is full but for the blocks that ext4 keeps for root.
//!
//! Anybody can write to blocks that a file has already. After ENOSPC, the root helper therefore gives the file its
//! blocks by fallocate(2), and the daemon writes again. A ballast file would not do: whoever has filled the disk takes
//! the blocks as soon as they are free.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use redb::{BackendError, StorageBackend};
use rustix::fs::{FallocateFlags, fallocate, fstatvfs};

use crate::host::helper::protocol::refusal;
use crate::host::helper::{self, HelperRequest};

/// A compromised daemon must leave root room to log in and clean up: 1 % of the disk, or so many bytes if that is less.
const BYTES_LEFT_TO_ROOT: u64 = 64 << 20;

/// As [`FileExt::write_all_at`], for a file in the data directory.
pub(crate) fn write_all_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    let full = match file.write_all_at(bytes, offset) {
        Err(e) if e.kind() == ErrorKind::StorageFull => e,
        written => return written,
    };
    let Some(helper) = helper::client() else { return Err(full) };

    let request = HelperRequest::AllocateBlocks { offset, length: bytes.len() as u64 };
    match helper.call(&request, &[file.as_fd()]) {
        Ok(_) => file.write_all_at(bytes, offset),
        Err(e) => {
            tracing::debug!("cannot allocate blocks from root's reserve: {e}");
            Err(full)
        }
    }
}

/// The root helper's side of [`write_all_at`]. The kernel refuses a file that is not open for writing.
pub(crate) fn allocate(file: &File, offset: u64, length: u64, data_dir: &Path) -> io::Result<()> {
    // Otherwise concurrent requests would all pass the check of the free space.
    static ALLOCATING: Mutex<()> = Mutex::new(());

    let metadata = file.metadata()?;
    if !metadata.is_file() || metadata.dev() != data_dir.metadata()?.dev() {
        return Err(refusal("only allocates blocks for files on the same disk as the data directory"));
    }

    let _allocating = ALLOCATING.lock().unwrap_or_else(PoisonError::into_inner);
    let disk = fstatvfs(file)?;
    let left_to_root = BYTES_LEFT_TO_ROOT.min(disk.f_blocks.saturating_mul(disk.f_frsize) / 100);
    if disk.f_bfree.saturating_mul(disk.f_frsize) < left_to_root.saturating_add(length) {
        return Err(io::Error::from_raw_os_error(libc::ENOSPC));
    }
    Ok(fallocate(file, FallocateFlags::KEEP_SIZE, offset, length)?)
}

/// The file of the store's database, for a confined daemon. The lock of the data directory keeps other daemons out.
#[derive(Debug)]
pub(crate) struct ReserveBackend(pub(crate) File);

impl StorageBackend for ReserveBackend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.0.read_exact_at(out, offset)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.0.set_len(len)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.0.sync_data()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(write_all_at(&self.0, data, offset)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_keeps_room_and_other_disks_get_no_blocks() {
        let dir = tempfile::tempdir().unwrap();
        let file = tempfile::tempfile_in(dir.path()).unwrap();
        let disk = fstatvfs(&file).unwrap();

        let whole_disk = disk.f_blocks * disk.f_frsize;
        assert_eq!(allocate(&file, 0, whole_disk, dir.path()).unwrap_err().kind(), ErrorKind::StorageFull);
        assert_eq!(allocate(&file, 0, 1, Path::new("/proc")).unwrap_err().kind(), ErrorKind::PermissionDenied);
        assert_eq!(file.metadata().unwrap().blocks(), 0);
    }
}
