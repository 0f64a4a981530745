//! Group commit: the changes that are not on the disk yet, and the old values to roll them back.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Mutex;

use tokio::sync::watch;
use vxmesh_controlplane::cluster::entry::{EntryKey, EntryVersion, NodeId, SignedEntry};
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::{
    self, Attachment, ComposeRow, DepartedEndpoint, EndpointOwner, NodeState, ParkedContainer,
};
use vxmesh_controlplane::tables::Id;

use super::{ClusterRuntime, StoredIdentity};
use crate::host::error::Error;
use crate::host::storage::store::{self, StoreTransaction};

/// The old values of everything that a change has touched.
#[derive(Debug, Default)]
pub(in crate::daemon) struct JournalUndo {
    pub(in crate::daemon) node: node::UndoLog,
    /// The identity that a join or a leave has replaced.
    pub(in crate::daemon) cluster: Option<Box<ClusterRuntime>>,
}

/// The order of writes, and their progress.
#[derive(Debug, Default)]
pub(in crate::daemon) struct JournalWriter {
    /// Held over disk I/O by the thread that writes. Never taken while the state is locked.
    pub(in crate::daemon) turn: Mutex<()>,
    pub(in crate::daemon) progress: watch::Sender<JournalProgress>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(in crate::daemon) struct JournalProgress {
    /// All changes up to this number are on the disk.
    pub(in crate::daemon) stored: u64,
    /// Writes that the disk refused.
    pub(in crate::daemon) failures: u64,
}

/// All changes that are not on the disk.
#[derive(Debug, Default)]
pub(in crate::daemon) struct Journal {
    /// The number of the last change.
    last: u64,
    /// The number of the last change made by this host, not by another.
    own: u64,
    /// Records that are not on the disk.
    changes: node::DirtyRecords,
    /// Services that have had their first backend, or were removed after that.
    served: BTreeSet<Id>,
    /// Whether to replace all entries on the disk.
    rewrite_all: bool,
    /// The identity that the current change has replaced.
    pub(in crate::daemon) replaced: Option<Box<ClusterRuntime>>,
    /// Changes whose callers wait, by number.
    waiting: BTreeMap<u64, JournalUndo>,
    /// Why changes were undone, by number, until their callers have the reason.
    refused: BTreeMap<u64, String>,
}

impl Journal {
    /// Counts a change of these records. `own`: this host has made it, not another.
    pub(in crate::daemon) fn count(&mut self, changes: node::DirtyRecords, own: bool) {
        self.last += 1;
        self.replaced = None;
        self.add(changes);
        if own {
            self.own = self.last;
        }
    }

    fn add(&mut self, changes: node::DirtyRecords) {
        self.changes.entries.extend(changes.entries);
        self.changes.attachments.extend(changes.attachments);
        self.changes.vteps.extend(changes.vteps);
        self.changes.parked.extend(changes.parked);
        self.changes.compose.extend(changes.compose);
        self.changes.departed.extend(changes.departed);
        self.changes.endpoint_owners.extend(changes.endpoint_owners);
    }

    /// Queues the services that have entered or left `DaemonState::served`. No caller waits for them.
    pub(super) fn add_served(&mut self, changed: impl Iterator<Item = Id>) {
        self.served.extend(changed);
    }

    /// Whether [`Journal::take_batch`] has anything to write.
    pub(in crate::daemon) fn has_unwritten(&self) -> bool {
        let node::DirtyRecords { entries, attachments, vteps, endpoint_owners, departed, parked, compose } =
            &self.changes;
        let by_id = [attachments, vteps, endpoint_owners, departed, parked, compose, &self.served];
        self.rewrite_all || !entries.is_empty() || by_id.iter().any(|ids| !ids.is_empty())
    }

    /// The number of the last change made by this host, not by another.
    pub(in crate::daemon) fn own(&self) -> u64 {
        self.own
    }

    /// Makes the last change wait for the disk, and returns its number. `None` if there is nothing
    /// to write.
    pub(in crate::daemon) fn await_disk(&mut self, before: JournalUndo) -> Option<u64> {
        if self.own != self.last {
            return None;
        }
        self.waiting.insert(self.last, before);
        Some(self.last)
    }

    /// Whether a change still waits for the disk.
    pub(in crate::daemon) fn awaits(&self, number: u64) -> bool {
        self.waiting.contains_key(&number)
    }

    /// Records that the changes up to a number are on the disk.
    pub(in crate::daemon) fn stored(&mut self, number: u64) {
        debug_assert!(number <= self.last, "a batch has only changes that were counted");
        self.waiting = self.waiting.split_off(&(number + 1));
    }

    /// Refuses all changes that wait. Returns the old values, in the order in which to put them
    /// back.
    pub(in crate::daemon) fn refuse(&mut self, why: &str) -> Vec<JournalUndo> {
        let waiting = std::mem::take(&mut self.waiting);
        self.refused.extend(waiting.keys().map(|number| (*number, why.to_owned())));
        waiting.into_values().rev().collect()
    }

    /// Returns why a change was undone, if it was. A second call returns `None`.
    pub(in crate::daemon) fn take_refusal(&mut self, number: u64) -> Option<String> {
        self.refused.remove(&number)
    }

    /// Replaces this host's identity and all entries on the disk with the next write.
    pub(in crate::daemon) fn rewrite_all_entries(&mut self) {
        self.rewrite_all = true;
    }

    /// Whether the current change writes everything anew.
    pub(in crate::daemon) fn is_rewriting_all(&self) -> bool {
        self.rewrite_all
    }

    /// Marks a refused batch as unwritten.
    pub(in crate::daemon) fn mark_unsaved(&mut self, batch: JournalBatch) {
        self.rewrite_all |= batch.rewrite_all.is_some();
        self.add_served(batch.served.into_iter().map(|(id, _)| id));
        self.add(node::DirtyRecords {
            entries: batch.entries.into_iter().map(|(key, _)| key).into_set(),
            attachments: batch.attachments.into_iter().map(|(id, _)| id).into_set(),
            departed: batch.departed.into_iter().map(|(id, _)| id).into_set(),
            parked: batch.parked.into_iter().map(|(id, _)| id).into_set(),
            compose: batch.compose.into_iter().map(|(id, _)| id).into_set(),
            vteps: batch.vteps.into_iter().map(|(id, _)| id).into_set(),
            endpoint_owners: batch.endpoint_owners.into_iter().map(|(id, _)| id).into_set(),
        });
    }

    /// Collects the records for the next write to disk, and marks them as no longer pending. The journal has only the
    /// keys of changed records, so their present values are read from `node` and `served`. Returns `None` if there is
    /// nothing to write.
    pub(in crate::daemon) fn take_batch(
        &mut self,
        node: &NodeState,
        cluster: &ClusterRuntime,
        served: &BTreeSet<Id>,
    ) -> Option<JournalBatch> {
        let replica = node.machine.replica();
        let changes = std::mem::take(&mut self.changes);
        let is_rewrite = std::mem::take(&mut self.rewrite_all);

        // The entries are the records that all nodes replicate. A rewrite replaces all of them on the disk, and this
        // host's identity too. Here and below, a key with the value `None` is deleted from the disk.
        let entries: Vec<_> = if is_rewrite {
            replica.entries().map(|entry| (entry.key, Some(entry.clone()))).collect()
        } else {
            changes.entries.into_iter().map(|key| (key, replica.entry(&key).cloned())).collect()
        };

        let batch = JournalBatch {
            // The number of the last change that this batch covers.
            number: self.last,
            node: replica.me(),
            // The number of this start of the daemon.
            generation: cluster.stored_identity.generation,
            version: replica.newest(),
            rewrite_all: if is_rewrite { Some(cluster.stored_identity.clone()) } else { None },
            entries,
            attachments: changes.attachments.into_iter().map(|id| (id, node.attachments.get(&id).cloned())).collect(),
            // Former endpoints of this host whose containers may come back.
            departed: changes.departed.into_iter().map(|id| (id, node.departed.get(&id).cloned())).collect(),
            parked: changes.parked.into_iter().map(|id| (id, node.parked.stored(&id).cloned())).collect(),
            compose: changes.compose.into_iter().map(|id| (id, node.compose.row(&id).cloned())).collect(),
            // For each network, the VTEPs that were added by hand.
            vteps: changes.vteps.into_iter().map(|id| (id, node.tables.foreign(&id))).collect(),
            endpoint_owners: changes.endpoint_owners.into_iter().map(|id| (id, node.endpoint_owners.of(&id))).collect(),
            served: std::mem::take(&mut self.served).into_iter().map(|id| (id, served.contains(&id))).collect(),
        };
        if batch.is_empty() { None } else { Some(batch) }
    }
}

/// Records for one transaction.
pub(in crate::daemon) struct JournalBatch {
    /// The number of the last change in it.
    pub(in crate::daemon) number: u64,
    /// This host's id, and the number of its start.
    pub(in crate::daemon) node: NodeId,
    pub(in crate::daemon) generation: u64,
    /// An upper bound for the versions of this host's entries in the batch.
    pub(in crate::daemon) version: EntryVersion,
    rewrite_all: Option<StoredIdentity>,
    entries: Vec<(EntryKey, Option<SignedEntry>)>,
    attachments: Vec<(Id, Option<Attachment>)>,
    departed: Vec<(Id, Option<DepartedEndpoint>)>,
    parked: Vec<(Id, Option<ParkedContainer>)>,
    compose: Vec<(Id, Option<ComposeRow>)>,
    vteps: Vec<(Id, BTreeSet<IpAddr>)>,
    endpoint_owners: Vec<(Id, Vec<EndpointOwner>)>,
    served: Vec<(Id, bool)>,
}

impl JournalBatch {
    pub(in crate::daemon) fn keys(&self) -> impl Iterator<Item = &EntryKey> {
        self.entries.iter().map(|(key, _)| key)
    }

    fn is_empty(&self) -> bool {
        let records = self.attachments.len() + self.departed.len() + self.vteps.len() + self.endpoint_owners.len();
        self.rewrite_all.is_none()
            && self.entries.is_empty()
            && self.served.is_empty()
            && self.parked.is_empty()
            && self.compose.is_empty()
            && records == 0
    }

    /// Adds this batch to a transaction of the store, which the caller commits. A key without a value is deleted.
    pub(in crate::daemon) fn write(&self, changes: &StoreTransaction<'_>) -> Result<(), Error> {
        // This batch replaces the identity and all entries on the disk.
        if let Some(stored_identity) = &self.rewrite_all {
            changes.put(store::NODE, "self", stored_identity)?;
            changes.forget_entries()?;
        }
        for (key, entry) in &self.entries {
            match entry {
                Some(entry) => changes.put_entry(entry)?,
                None => changes.delete_entry(key)?,
            }
        }

        for (id, attachment) in &self.attachments {
            changes.set(store::ATTACHMENTS, id, attachment.as_ref())?;
        }
        for (id, departed) in &self.departed {
            changes.set(store::DEPARTED, id, departed.as_ref())?;
        }
        for (id, parked) in &self.parked {
            changes.set(store::PARKED_RULES, id, parked.as_ref())?;
        }
        for (id, row) in &self.compose {
            changes.set(store::COMPOSE_CONTAINERS, id, row.as_ref())?;
        }
        for (network, vteps) in &self.vteps {
            changes.set(store::VTEPS, network, Some(vteps).filter(|vteps| !vteps.is_empty()))?;
        }

        // An endpoint's owners are the nodes that have an entry for its id. Their order is stored only if there are
        // several.
        for (id, owners) in &self.endpoint_owners {
            changes.set(store::ENDPOINT_OWNERS, id, Some(owners).filter(|owners| owners.len() > 1))?;
        }

        for (id, is_served) in &self.served {
            match is_served {
                true => changes.put(store::SERVED_SERVICES, &id.to_string(), id)?,
                false => changes.delete(store::SERVED_SERVICES, &id.to_string())?,
            }
        }
        Ok(())
    }
}
