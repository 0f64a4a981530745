//! Opens and rotates the file of `daemon --flow-log`.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use crate::host::helper::{self, HelperRequest};

/// Every line starts with this. A file that does not is not a flow log, and is left alone.
const FLOW_LOG_PREFIX: &[u8] = br#"{"time":"#;

/// Opens the log for appending. With `rotate`, the present file becomes `FILE.1` first.
pub(crate) fn open(path: &Path, rotate: bool) -> io::Result<File> {
    // The directory may be /var/log, where the daemon's user must not write.
    if let Some(helper) = helper::client() {
        return helper.open(&HelperRequest::OpenFlowLog { rotate }).map(File::from);
    }
    check_own(path)?;
    if rotate {
        let earlier = PathBuf::from(format!("{}.1", path.display()));
        check_own(&earlier)?;
        fs::rename(path, earlier)?;
    }
    File::options().create(true).append(true).mode(0o600).open(path)
}

/// Fails if `path` exists and is not a flow log. Symbolic links are rejected too.
fn check_own(path: &Path) -> io::Result<()> {
    let mut beginning = Vec::new();
    match path.symlink_metadata() {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        Ok(file) if !file.is_file() => beginning.push(0),
        _ => drop(File::open(path)?.take(FLOW_LOG_PREFIX.len() as u64).read_to_end(&mut beginning)?),
    }
    match FLOW_LOG_PREFIX.starts_with(&beginning) {
        true => Ok(()),
        false => Err(io::Error::other(format!("{} was not created by vxmesh", path.display()))),
    }
}
