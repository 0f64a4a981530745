//! Persists conntrack state (flows and return paths) across daemon restarts, in a file in the data directory. A daemon
//! saves all of it when it exits, and checkpoints while it runs, in case it is killed. The file is only ever replaced,
//! so a start that fails or is killed leaves it to the next one.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::core::balance::SaveScope;
use crate::core::switch::FlowTally;
use crate::dataplane::Dataplane;

/// The file in the data directory.
pub(crate) const FLOWS_FILE: &str = "flows";

/// Returns the flows that the previous daemon has saved; empty if there are none, or if the file is unreadable.
pub(crate) fn read(dir: &Path) -> Vec<u8> {
    read_file(dir, FLOWS_FILE)
}

pub(super) fn read_file(dir: &Path, name: &str) -> Vec<u8> {
    let path = dir.join(name);
    fs::read(&path).unwrap_or_else(|e| {
        if e.kind() != io::ErrorKind::NotFound {
            tracing::warn!("cannot restore saved {name} from {}: {e}", path.display());
        }
        Vec::new()
    })
}

/// How often a running daemon saves flows.
pub(crate) const FLOW_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);
/// How often unchanged flows are saved. Otherwise the next daemon would take a busy UDP flow for timed
/// out five minutes after the last change.
pub(super) const FLOW_CHECKPOINT_MAX_AGE: Duration = Duration::from_secs(60);
/// A larger table is saved only at exit, because a checkpoint would stall the worker for too long.
pub(super) const MAX_CHECKPOINT_FLOWS: u64 = 20_000;

/// What a checkpoint would include, and numbers that change with its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FlowCheckpoint {
    scope: SaveScope,
    service_counters: [u64; 5],
    serials: [u64; 2],
}

impl FlowCheckpoint {
    fn new(active: u64, service_counters: [u64; 5], tally: FlowTally) -> FlowCheckpoint {
        let (services, direct) = (active <= MAX_CHECKPOINT_FLOWS, tally.tracked <= MAX_CHECKPOINT_FLOWS);
        // Changes of a table that is left out are no reason to save.
        FlowCheckpoint {
            scope: SaveScope { services, direct, max_return_paths: MAX_CHECKPOINT_FLOWS as usize },
            service_counters: if services { service_counters } else { [0; 5] },
            serials: [if direct { tally.flow_serial } else { 0 }, tally.return_path_serial],
        }
    }
}

/// The state of the last save by a running daemon.
#[derive(Debug, Default)]
pub(crate) struct FlowCheckpointer {
    saved: Option<FlowCheckpoint>,
    /// `None` if there was nothing to save.
    refresh_at: Option<Instant>,
}

impl FlowCheckpointer {
    /// Saves flows if they have changed since the last time.
    pub(crate) fn checkpoint(&mut self, dataplane: &Dataplane, dir: &Path) {
        let counters = dataplane.counters();
        let count = |name| counters.get(name);
        let counted = ["flows_made", "flows_expired", "flows_evicted", "flows_reset", "flows_moved"].map(count);
        let checkpoint = FlowCheckpoint::new(count("flows_active"), counted, dataplane.flow_tally());
        let now = Instant::now();
        if !self.is_due(checkpoint, now) {
            return;
        }
        let flows = dataplane.checkpoint_flows(checkpoint.scope);
        match save(dir, &flows, Fsync::No) {
            Ok(()) => self.note_saved(checkpoint, &flows, now),
            Err(e) => tracing::debug!("cannot write the checkpoint of flows: {e}"),
        }
    }

    fn is_due(&self, checkpoint: FlowCheckpoint, now: Instant) -> bool {
        self.saved != Some(checkpoint) || self.refresh_at.is_some_and(|at| at <= now)
    }

    fn note_saved(&mut self, checkpoint: FlowCheckpoint, flows: &[u8], now: Instant) {
        self.saved = Some(checkpoint);
        self.refresh_at = (!flows.is_empty()).then(|| now + FLOW_CHECKPOINT_MAX_AGE);
    }
}

/// Whether to fsync, so that saved flows survive a crash of the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fsync {
    Yes,
    No,
}

/// Saves flows for the next daemon, atomically. Only the owner can read the file.
pub(crate) fn save(dir: &Path, flows: &[u8], durable: Fsync) -> io::Result<()> {
    replace_file(dir, FLOWS_FILE, flows, durable)
}

pub(super) fn replace_file(dir: &Path, name: &str, flows: &[u8], durable: Fsync) -> io::Result<()> {
    if flows.is_empty() && !dir.join(name).metadata().is_ok_and(|file| file.len() > 0) {
        return Ok(());
    }
    let new = dir.join(format!("{name}.new"));
    // A file that a crash has left would keep its mode.
    let _ = fs::remove_file(&new);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&new)?;
    file.write_all(flows)?;
    if durable == Fsync::Yes {
        file.sync_all()?;
    }
    fs::rename(&new, dir.join(name))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn flows_stay_until_they_are_replaced_and_are_for_the_owner_only() {
        let dir = tempfile::tempdir().unwrap();
        assert!(read(dir.path()).is_empty());
        save(dir.path(), &[], Fsync::Yes).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        fs::write(dir.path().join("flows.new"), "cut sh").unwrap();
        save(dir.path(), &[1, 2, 3], Fsync::No).unwrap();
        let mode = fs::metadata(dir.path().join(FLOWS_FILE)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!([read(dir.path()), read(dir.path())], [[1, 2, 3]; 2]);
        save(dir.path(), &[], Fsync::No).unwrap();
        assert!(read(dir.path()).is_empty(), "there are none any more");
    }

    #[test]
    fn a_checkpoint_follows_each_change_of_what_it_includes() {
        let now = Instant::now();
        let tally = |tracked, flow_serial, return_path_serial| FlowTally { tracked, flow_serial, return_path_serial };
        let of = |tally| FlowCheckpoint::new(1, [1; 5], tally);
        let mut keeper = FlowCheckpointer::default();
        keeper.note_saved(of(tally(1, 1, 1)), &[1], now);
        assert!(!keeper.is_due(of(tally(1, 1, 1)), now + FLOW_CHECKPOINT_INTERVAL));
        assert!(keeper.is_due(of(tally(1, 1, 1)), now + FLOW_CHECKPOINT_MAX_AGE));
        assert!(keeper.is_due(of(tally(2, 2, 1)), now), "a direct flow");
        assert!(keeper.is_due(of(tally(1, 1, 2)), now), "a return path");

        let crowded = of(tally(MAX_CHECKPOINT_FLOWS + 1, 1, 1));
        assert!(crowded.scope.services && !crowded.scope.direct);
        keeper.note_saved(crowded, &[], now);
        assert!(!keeper.is_due(of(tally(MAX_CHECKPOINT_FLOWS + 2, 2, 1)), now + FLOW_CHECKPOINT_MAX_AGE));
    }
}
