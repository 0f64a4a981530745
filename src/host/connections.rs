//! Persists what policy knows of connections and DNS answers across daemon restarts, in a file in the data directory.
//! As with [`flows`], a daemon saves all of it when it exits, and checkpoints while it runs.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::Instant;

use super::flows::{self, FLOW_CHECKPOINT_MAX_AGE, Fsync, MAX_CHECKPOINT_FLOWS};
use crate::core::compact::CollectBTree;
use crate::core::tables::Id;
use crate::dataplane::Dataplane;

const CONNECTIONS_FILE: &str = "connections";

/// Gives the data plane what the previous daemon has saved. Returns the endpoints that it is about.
pub(crate) fn restore(dataplane: &Dataplane, dir: &Path) -> BTreeSet<Id> {
    let (endpoints, is_whole) = dataplane.restore_connections(&flows::read_file(dir, CONNECTIONS_FILE));
    if !is_whole {
        tracing::warn!("cannot read all connections that the previous daemon saved: policy will reset some of them");
    }
    endpoints.into_iter().map(Id).into_set()
}

pub(crate) fn save(dir: &Path, connections: &[u8], durable: Fsync) -> io::Result<()> {
    flows::replace_file(dir, CONNECTIONS_FILE, connections, durable)
}

/// The state of the last save by a running daemon.
#[derive(Debug, Default)]
pub(crate) struct ConnectionCheckpointer {
    /// When to save although nothing is new: the next daemon takes the file's age for idle time.
    refresh_at: Option<Instant>,
}

impl ConnectionCheckpointer {
    pub(crate) fn checkpoint(&mut self, dataplane: &Dataplane, dir: &Path) {
        let now = Instant::now();
        if !dataplane.take_unsaved_connections() && self.refresh_at.is_none_or(|at| at > now) {
            return;
        }
        let connections = dataplane.save_connections(MAX_CHECKPOINT_FLOWS as usize);
        self.refresh_at = match save(dir, &connections, Fsync::No) {
            Ok(()) => (!connections.is_empty()).then(|| now + FLOW_CHECKPOINT_MAX_AGE),
            Err(e) => {
                tracing::debug!("cannot write the checkpoint of connections: {e}");
                Some(now)
            }
        };
    }
}
