//! Rollback: a change is undone if the disk refuses it, or if it fails half-way.

use std::collections::BTreeSet;

use vxmesh_datapath::core::Now;

use super::{Attachment, NodeState, UndoLog};
use crate::cluster::replica::{self, MAX_ENTRY_LEN};
use crate::cluster::state::ClusterState;
use crate::compact::CollectBTree;
use crate::tables::{Id, Refusal};

impl NodeState {
    /// Begins a change that can be undone.
    pub fn begin(&mut self) {
        self.machine.begin_undo();
        self.before = UndoLog::default();
    }

    /// Ends the change. Returns what [`NodeState::put_back`] needs to undo it.
    pub fn end(&mut self) -> UndoLog {
        let entries = self.machine.take_replaced();
        UndoLog { entries, ..std::mem::take(&mut self.before) }
    }

    /// Fails if the change has written an entry that other hosts, and this one at its next start, would refuse, or
    /// for which the cluster's tables have no room.
    pub fn check_written(&self, before: &UndoLog) -> Result<(), Refusal> {
        let replica = self.machine.replica();
        for entry in before.entries.keys().filter_map(|key| replica.entry(key)) {
            let kind = entry.key.kind();
            let why = match replica::shape(entry) {
                Ok(()) => continue,
                Err(replica::EntryRefusal::Oversize) => format!(
                    "the entry is too large for the cluster's {kind} table (maximum {MAX_ENTRY_LEN} bytes): use fewer \
                     or shorter labels, names and options"
                ),
                Err(why) => {
                    format!("the cluster's {kind} table rejected the entry ({})", why.name())
                }
            };
            return Err(Refusal::Invalid(why));
        }
        replica.check_room(&before.entries).map_err(Refusal::Conflict)
    }

    /// Undoes a change of which other hosts have not heard.
    pub fn put_back(&mut self, now: Now, before: UndoLog) {
        if let Some(machine) = before.machine {
            self.machine = *machine;
            self.rebuild_tables(now);
        }
        self.machine.put_back(now, before.entries);
        for (id, attachment) in before.attachments {
            match attachment {
                Some(attachment) => self.attachments.insert(id, attachment),
                None => self.attachments.remove(&id),
            };
            self.changes.attachments.insert(id);
        }
        for (id, row) in before.parked {
            self.put_parked(id, row);
        }
        for (id, row) in before.compose {
            self.put_compose_row(id, row);
        }
        self.stale |= !before.vteps.is_empty();
        self.changes.vteps.extend(before.vteps.keys().cloned());
        self.tables.restore(before.vteps);
    }

    /// Replaces the cluster's state, because this host joins or leaves a cluster, or has another address.
    pub fn replace_machine(&mut self, machine: ClusterState) {
        let before = std::mem::replace(&mut self.machine, machine);
        self.before.machine.get_or_insert_with(|| Box::new(before));
    }

    /// Changes the record of an endpoint's interface, and marks it dirty.
    pub fn change_attachment(&mut self, id: &Id, change: impl FnOnce(&mut Attachment)) {
        self.save_attachment_for_undo(id);
        if let Some(attachment) = self.attachments.get_mut(id) {
            change(attachment);
        }
    }

    /// Removes the record of an endpoint's interface, also from the disk.
    pub(super) fn forget_attachment(&mut self, id: &Id) {
        self.save_attachment_for_undo(id);
        self.attachments.remove(id);
    }

    /// Removes the records of interfaces whose endpoints lack their entry. Call this after a start.
    pub fn release_incomplete(&mut self) {
        let machine = &self.machine;
        let own = machine.endpoints().filter(|(node, ..)| *node == machine.me());
        let own: BTreeSet<Id> = own.map(|(_, _, id, _)| id).into_set();
        let attached: Vec<Id> = self.attachments.keys().cloned().collect();
        for id in attached.iter().filter(|id| !own.contains(id)) {
            self.forget_attachment(id);
        }
    }

    /// Saves an endpoint's interface in the undo log, and marks it dirty. Call this before it changes.
    fn save_attachment_for_undo(&mut self, id: &Id) {
        let before = self.attachments.get(id).cloned();
        self.before.attachments.entry(*id).or_insert(before);
        self.changes.attachments.insert(*id);
    }

    /// Saves a network's foreign VTEPs in the undo log. Call this before they change.
    pub(super) fn save_vteps_for_undo(&mut self, network: &Id) {
        let before = self.tables.foreign(network);
        self.before.vteps.entry(*network).or_insert(before);
        self.changes.vteps.insert(*network);
        self.stale = true;
    }
}
