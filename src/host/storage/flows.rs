//! Persists conntrack state across daemon restarts, in two files in the data directory: `flows` for services and NAT,
//! and `connections` for what policy knows of connections and DNS answers. A daemon saves all of it when it exits, and
//! checkpoints while it runs, in case it is killed. A file is only ever replaced, so a start that fails or is killed
//! leaves it to the next one.
//!
//! A checkpoint only has to outlive the process, so it normally stays in the page cache. After a power cut it may be
//! empty or torn. That is harmless: the connections are gone as well, and affinity falls back to its hash.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::Id;
use vxmesh_datapath::core::switch::FlowTally;
use vxmesh_datapath::workers::Dataplane;

use super::{data_path, disk_reserve};
use crate::host::error::{Error, failed};

pub(crate) const FLOWS_FILE: &str = "flows";
const CONNECTIONS_FILE: &str = "connections";
/// How often an unchanged file is saved. The next daemon takes its age for idle time, and would find a busy UDP flow
/// timed out five minutes after the last change.
const CHECKPOINT_MAX_AGE: Duration = Duration::from_secs(60);
/// The most flows of each table of a shard, whose worker stands still while it serializes them.
const MAX_CHECKPOINT_FLOWS: usize = 20_000;

/// Returns the flows that the previous daemon has saved; empty if there are none, or if the file is unreadable.
pub(crate) fn read(dir: &Path) -> Vec<u8> {
    read_file(dir, FLOWS_FILE)
}

/// Gives the data plane the connections that the previous daemon has saved. Returns the endpoints that they are about.
pub(crate) fn restore_connections(dataplane: &Dataplane, dir: &Path) -> BTreeSet<Id> {
    let (endpoints, is_whole) = dataplane.restore_connections(&read_file(dir, CONNECTIONS_FILE));
    if !is_whole {
        tracing::warn!(
            "cannot restore all of the previous daemon's connections: containers with rules may see connection resets"
        );
    }
    endpoints.into_iter().map(Id).into_set()
}

fn read_file(dir: &Path, name: &str) -> Vec<u8> {
    let path = dir.join(name);
    fs::read(data_path::resolve(&path)).unwrap_or_else(|e| {
        if e.kind() != io::ErrorKind::NotFound {
            tracing::warn!("cannot restore saved {name} from {}: {e}", path.display());
        }
        Vec::new()
    })
}

/// Numbers that change with the content of a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FlowCheckpoint {
    service_counters: [u64; 5],
    tally: FlowTally,
}

/// What a running daemon has saved last.
#[derive(Debug, Default)]
pub(crate) struct Checkpointer {
    content: Option<FlowCheckpoint>,
    flows: CheckpointFile,
    connections: CheckpointFile,
}

#[derive(Debug, Default)]
struct CheckpointFile {
    /// When to save although nothing has changed. `None` if there was nothing to save.
    due: Option<Instant>,
}

impl Checkpointer {
    /// Saves what has changed since the last time. Waits for the workers and the disk.
    pub(crate) fn checkpoint(&mut self, dataplane: &Dataplane, dir: &Path) -> Result<(), Error> {
        let counters = dataplane.counters();
        let names = ["flows_made", "flows_expired", "flows_evicted", "flows_reset", "flows_moved"];
        let service_counters = names.map(|name| counters.get(name));
        let content = FlowCheckpoint { service_counters, tally: dataplane.flow_tally() };
        let now = Instant::now();

        let has_changed = self.content.replace(content) != Some(content);
        let flows_saved = self
            .flows
            .update((dir, FLOWS_FILE), has_changed, now, &|| dataplane.checkpoint_flows(MAX_CHECKPOINT_FLOWS));

        let has_changed = dataplane.take_unsaved_connections();
        let connections_saved = self
            .connections
            .update((dir, CONNECTIONS_FILE), has_changed, now, &|| dataplane.save_connections(MAX_CHECKPOINT_FLOWS));

        flows_saved.and(connections_saved)
    }
}

impl CheckpointFile {
    fn update(
        &mut self,
        (dir, name): (&Path, &str),
        has_changed: bool,
        now: Instant,
        content: &dyn Fn() -> Vec<u8>,
    ) -> Result<(), Error> {
        if has_changed || self.due.is_some_and(|due| due <= now) {
            let content = content();
            // After an error, the next call tries again.
            self.due = Some(now);
            save(dir, name, &content, Fsync::No)?;
            self.due = if content.is_empty() { None } else { Some(now + CHECKPOINT_MAX_AGE) };
        }
        Ok(())
    }
}

/// Whether to fsync, so that saved flows survive a crash of the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fsync {
    Yes,
    No,
}

pub(crate) fn save_at_exit(dir: &Path, flows: &[u8], connections: &[u8]) -> Result<(), Error> {
    save(dir, FLOWS_FILE, flows, Fsync::Yes).and(save(dir, CONNECTIONS_FILE, connections, Fsync::Yes))
}

/// Replaces a file atomically. Only the owner can read it.
fn save(dir: &Path, name: &str, content: &[u8], durable: Fsync) -> Result<(), Error> {
    let shown = dir.join(format!("{name}.new"));
    let new = data_path::resolve(&shown);
    let path = new.with_file_name(name);
    if content.is_empty() && !path.metadata().is_ok_and(|file| file.len() > 0) {
        return Ok(());
    }

    // A file that a crash has left would keep its mode.
    let _ = fs::remove_file(&new);
    write_and_rename(&new, &path, content, durable)
        .map_err(failed(format!("cannot save the {name} for the next start in {}", shown.display())))
}

fn write_and_rename(temporary: &Path, path: &Path, content: &[u8], durable: Fsync) -> io::Result<()> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(temporary)?;
    disk_reserve::write_all_at(&file, content, 0)?;
    match durable {
        Fsync::Yes => {
            file.sync_all()?;
            fs::rename(temporary, path)
        }
        Fsync::No => replace_without_flush(temporary, path),
    }
}

/// As rename(2), but leaves the data in the page cache. ext4 and btrfs write out each file that replaces another by a
/// rename, which would wear out an SD card with gigabytes of checkpoints a day. They do not for an exchange.
fn replace_without_flush(temporary: &Path, path: &Path) -> io::Result<()> {
    match renameat_with(CWD, temporary, CWD, path, RenameFlags::EXCHANGE) {
        Ok(()) => fs::remove_file(temporary),
        // There is no earlier file, or the file system cannot exchange files.
        Err(_) => fs::rename(temporary, path),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn flows_stay_until_they_are_replaced_and_are_for_the_owner_only() {
        let dir = tempfile::tempdir().unwrap();
        assert!(read(dir.path()).is_empty());
        save(dir.path(), FLOWS_FILE, &[], Fsync::Yes).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        fs::write(dir.path().join("flows.new"), "cut sh").unwrap();
        save(dir.path(), FLOWS_FILE, &[1, 2, 3], Fsync::No).unwrap();
        let mode = fs::metadata(dir.path().join(FLOWS_FILE)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!([read(dir.path()), read(dir.path())], [[1, 2, 3]; 2]);
        save(dir.path(), FLOWS_FILE, &[], Fsync::No).unwrap();
        assert!(read(dir.path()).is_empty(), "there are none any more");
        assert!(!dir.path().join("flows.new").exists(), "the replaced file is removed");
    }

    #[test]
    fn a_file_is_saved_after_a_change_after_an_error_and_when_it_is_old() {
        let (dir, start, mut file) = (tempfile::tempdir().unwrap(), Instant::now(), CheckpointFile::default());
        let mut update = |has_changed, second: u8| {
            let now = start + Duration::from_secs(second.into());
            let saved = file.update((dir.path(), FLOWS_FILE), has_changed, now, &|| vec![second]);
            (saved.is_ok(), read(dir.path())[0])
        };
        assert_eq!([update(true, 0), update(false, 2), update(false, 60)], [(true, 0), (true, 0), (true, 60)]);
        fs::create_dir(dir.path().join("flows.new")).unwrap();
        assert_eq!([update(true, 62), update(false, 64)], [(false, 60); 2]);
        fs::remove_dir(dir.path().join("flows.new")).unwrap();
        assert_eq!([update(false, 66), update(false, 68)], [(true, 66); 2]);
    }
}
