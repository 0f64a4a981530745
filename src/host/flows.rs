//! Saves flows through virtual IPs for the next daemon, in a file in the data directory. A daemon
//! that ends saves all flows. A running daemon saves some every few seconds, in case it is killed.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use crate::dataplane::Dataplane;

/// The file in the data directory.
pub(crate) const NAME: &str = "flows";

/// Returns the flows that the daemon before has saved; empty if there are none, or if the file is
/// unreadable. Deletes the file, so that flows are restored only once.
pub(crate) fn take(dir: &Path) -> Vec<u8> {
    let path = dir.join(NAME);
    let flows = match fs::read(&path) {
        Ok(flows) => flows,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Vec::new(),
        Err(e) => {
            tracing::warn!(
                "connections to services begin anew: cannot read {}: {e}",
                path.display()
            );
            Vec::new()
        }
    };
    if let Err(e) = fs::remove_file(&path) {
        tracing::warn!("cannot remove {}: {e}", path.display());
    }
    flows
}

/// How often a running daemon saves flows.
pub(crate) const INTERVAL: Duration = Duration::from_secs(2);
/// More flows than this are saved only at the end, because the worker would stop for too long.
const MOST: u64 = 20_000;

/// The state of the last save by a running daemon.
#[derive(Debug, Default)]
pub(crate) struct Keeper {
    counted: [u64; 5],
}

impl Keeper {
    /// Saves flows if they have changed since the last time.
    pub(crate) fn keep(&mut self, dataplane: &Dataplane, dir: &Path) {
        let counters = dataplane.counters();
        let count = |name| counters.get(name);
        let active = count("flows_active");
        let counted =
            ["flows_made", "flows_expired", "flows_evicted", "flows_reset", "flows_moved"]
                .map(count);
        if counted == self.counted {
            return;
        }
        self.counted = counted;
        // Better no flows than outdated ones.
        let flows = if active > MOST { Vec::new() } else { dataplane.save_flows() };
        if let Err(e) = leave(dir, &flows, Durable::No) {
            tracing::debug!("connections to services are not left to the next start: {e}");
        }
    }
}

/// Whether saved flows must survive a crash of the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Durable {
    Yes,
    No,
}

/// Saves flows for the next daemon, whole or not at all. Only the owner can read the file.
pub(crate) fn leave(dir: &Path, flows: &[u8], durable: Durable) -> io::Result<()> {
    if flows.is_empty() {
        return match fs::remove_file(dir.join(NAME)) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
            _ => Ok(()),
        };
    }
    let new = dir.join("flows.new");
    // A file that a crash has left would keep its mode.
    let _ = fs::remove_file(&new);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&new)?;
    file.write_all(flows)?;
    if durable == Durable::Yes {
        file.sync_all()?;
    }
    fs::rename(&new, dir.join(NAME))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn flows_are_left_once_and_for_the_owner_only() {
        let dir = tempfile::tempdir().unwrap();
        assert!(take(dir.path()).is_empty());
        leave(dir.path(), &[], Durable::Yes).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        fs::write(dir.path().join("flows.new"), "cut sh").unwrap();
        leave(dir.path(), &[1, 2, 3], Durable::No).unwrap();
        let mode = fs::metadata(dir.path().join(NAME)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(take(dir.path()), [1, 2, 3]);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        leave(dir.path(), &[4], Durable::Yes).unwrap();
        leave(dir.path(), &[], Durable::No).unwrap();
        assert!(take(dir.path()).is_empty(), "there are none any more");
    }
}
