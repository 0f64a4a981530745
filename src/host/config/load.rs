//! Reads the configuration file, vxmesh.toml.

use std::io::Read;
use std::path::Path;

use super::{DaemonSettings, diagnostics};
use crate::host::error::{Error, failed};
use crate::host::helper;
use crate::host::os::text;

/// The largest configuration file, in bytes. The example with all its comments has 4 KiB.
pub(super) const MAX_CONFIG_FILE_SIZE: u64 = 1 << 20;

impl DaemonSettings {
    /// Reads a configuration file.
    pub fn load(path: &Path) -> Result<DaemonSettings, Error> {
        let mut bytes = Vec::new();
        // Limit the read itself: stat(2) gives no size for a pipe or /dev/zero.
        helper::open_settings(path)
            .and_then(|file| file.take(MAX_CONFIG_FILE_SIZE + 1).read_to_end(&mut bytes))
            .map_err(failed(format!("cannot read the configuration file {}", path.display())))?;
        if bytes.len() as u64 > MAX_CONFIG_FILE_SIZE {
            return Err(Error::invalid(format!(
                "the configuration file {} is larger than {} MiB: check that it is the right file",
                path.display(),
                MAX_CONFIG_FILE_SIZE >> 20
            )));
        }
        let wrong = |why| Error::invalid(format!("{}, {why}", path.display()));
        let text = text::decode(&bytes).map_err(wrong)?;
        toml::from_str(&text).map_err(|error| wrong(diagnostics::explain(&text, &error)))
    }
}
