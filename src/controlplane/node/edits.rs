//! Merges concurrent updates of a network or a service.
//!
//! The last writer of a record's entry wins, with the whole record. An update therefore also writes an *edit* for each
//! thing that it changes: an extension whose key stands for that thing, such as one label. A record is its entry with
//! all edits applied, so updates of different things both hold, and of one thing the last. Each update writes the
//! merged record into the entry, for which old edits can go.

use blake2::{Blake2s256, Digest};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::release::Release;

use crate::cluster::entry::{EntryKey, EntryVersion, Realm};
use crate::cluster::extensions::{self, ExtensionContent};
use crate::cluster::state::ClusterState;
use crate::tables::Id;

/// The most edits of one kind that a record keeps: so many things can change during a partition.
const MAX_RECORD_EDITS: usize = 128;
/// An edit's id begins as its record's. A hash of the thing follows.
const RECORD_PREFIX_LEN: usize = 24;
/// Earlier versions have stored an update in the record's entry alone.
const FIRST_VERSION_WITH_EDITS: &str = "0.3";

/// The new value of one thing of a record.
pub(super) trait RecordEdit: ExtensionContent {
    /// The realm of a record's edits.
    fn realm(record: Id) -> Realm;

    /// Names the thing. A later edit with this name replaces this one.
    fn thing(&self) -> String;
}

/// The lowest and the highest id that begin as this one: those of a record's edits, or of an edit's record.
pub(super) fn ids_like(id: Id) -> [Id; 2] {
    [0, 0xff].map(|byte| {
        let mut bound = id;
        bound.0[RECORD_PREFIX_LEN..].fill(byte);
        bound
    })
}

/// The keys of a record's edits, the oldest first.
fn keys<E: RecordEdit>(machine: &ClusterState, record: Id) -> Vec<(EntryVersion, EntryKey)> {
    let [first, last] = ids_like(record).map(|id| extensions::key::<E>(None, E::realm(record), id));
    let live = machine.replica().contents::<Vec<u8>>(first..=last);
    let mut keys: Vec<_> = live.filter_map(|(key, _)| Some((machine.replica().entry(&key)?.version, key))).collect();
    keys.sort_unstable();
    keys
}

/// The edits of a record, the oldest first. They are untrusted input from other nodes.
pub(super) fn read<E: RecordEdit>(machine: &ClusterState, record: Id) -> Vec<E> {
    let keys = keys::<E>(machine, record);
    let latest = keys[keys.len().saturating_sub(MAX_RECORD_EDITS)..].iter();
    latest.filter_map(|(_, key)| extensions::read(machine.replica().content::<Vec<u8>>(key)?)).collect()
}

/// Writes the edits of an update, so that it merges with concurrent updates of `record`. If merging is needless or
/// impossible, it deletes the record's edits instead. The caller then writes the whole record.
pub(super) fn write<E: RecordEdit>(machine: &mut ClusterState, now: Now, record: Id, edits: &[E]) {
    // Without other members nothing is concurrent.
    let is_merged = machine.replica().others().next().is_some();
    if !is_merged || edits.len() > MAX_RECORD_EDITS {
        return delete::<E>(machine, now, record, |_, _| true);
    }

    for edit in edits {
        // The key is the record's prefix and a hash of the edited thing, so a later edit of that thing replaces this
        // one.
        let mut id = record;
        id.0[RECORD_PREFIX_LEN..].copy_from_slice(&Blake2s256::digest(edit.thing())[RECORD_PREFIX_LEN..]);
        let key = extensions::key::<E>(None, E::realm(record), id);
        let body = extensions::body(edit);
        // An equal body would keep its old version, and with it its place among edits of overlapping things.
        if machine.replica().get(&key) == Some(&body) {
            machine.write(now, key, None);
        }
        machine.write(now, key, Some(body));
    }

    // Keep only the record's latest edits.
    let oldest_first = keys::<E>(machine, record);
    let excess = oldest_first.len().saturating_sub(MAX_RECORD_EDITS);
    for (_, key) in &oldest_first[..excess] {
        machine.write(now, *key, None);
    }
}

/// Deletes those edits of a record that `is_void` chooses, by their version and by whether they are this node's.
pub(super) fn delete<E: RecordEdit>(
    machine: &mut ClusterState,
    now: Now,
    record: Id,
    is_void: impl Fn(EntryVersion, bool) -> bool,
) {
    for (version, key) in keys::<E>(machine, record) {
        let is_own = machine.replica().entry(&key).is_some_and(|entry| entry.author == machine.me());
        if is_void(version, is_own) {
            machine.write(now, key, None);
        }
    }
}

/// Deletes the edits that a record's entry, under `key`, has made void.
pub(super) fn delete_void<E: RecordEdit>(machine: &mut ClusterState, now: Now, record: Id, key: EntryKey) {
    let Some(entry) = machine.replica().entry(&key) else { return };
    let written = entry.version;
    let author = machine.replica().node(&entry.author);
    if entry.body.is_none() {
        // The node that has deleted the record did not know these edits.
        delete::<E>(machine, now, record, |_, is_own| is_own);
    } else if author.is_some_and(|node| Release::of(&node.program) < Release::of(FIRST_VERSION_WITH_EDITS)) {
        // A stored state can have edits from before its hosts were downgraded. They would undo the later update.
        delete::<E>(machine, now, record, |version, _| version < written);
    }
}
