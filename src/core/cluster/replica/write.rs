//! Local writes, and garbage collection of tombstones and of entries that a new entry deletes.

use super::super::entry::{Body, Entry, Key, NodeId, Resource, Version};
use super::{Replica, extensions, room};
use crate::core::tables::Id;

/// The floor rises after this many own tombstones that are older than all live entries, and as many younger
/// ones.
pub(super) const OWN_TOMBSTONES: usize = 256;
/// The most tombstones under keys that every member may write. The oldest are forgotten first.
const SHARED_TOMBSTONES: usize = 4096;

impl Replica {
    /// Writes and gossips an entry of this node. `None` writes a tombstone. Nothing changes if the key has this body
    /// already.
    pub fn write(&mut self, key: Key, body: Option<Body>) {
        if self.get(&key) == body.as_ref() {
            return;
        }
        let deleted = body.is_none();
        self.note_replaced(key);
        self.write_next_version(key, body);
        if deleted {
            self.raise_floor();
        }
    }

    /// Gossips an entry once more.
    pub fn retell(&mut self, key: Key) {
        if let Some(entry) = self.entries.get(&key) {
            self.rumours.add(entry);
        }
    }

    /// Signs, gossips and inserts an entry, even if the key has this body already.
    fn write_next_version(&mut self, key: Key, body: Option<Body>) {
        self.clock += 1;
        let entry = self.identity.sign_entry(key, Version(self.clock), body);
        self.rumours.add(&entry);
        self.insert(entry);
    }

    /// Whether the floor of a key's owner has deleted this version.
    pub(super) fn is_under_floor(&self, key: &Key, version: Version) -> bool {
        let owner = key.owner().and_then(|owner| self.node(&owner));
        !matches!(key, Key::Node(_)) && owner.is_some_and(|owner| version <= owner.floor)
    }

    pub(super) fn insert(&mut self, entry: Entry) {
        let key = entry.key;
        if let Some(Body::Decision(decision)) = &entry.body
            && decision.change.removed.contains(&self.me())
        {
            self.changes.insert(key);
            self.own_removal = Some(decision.change.clone());
            return;
        }
        let shared_tombstone = entry.body.is_none() && key.owner().is_none();
        if let Some(old) = self.entries.remove(&key) {
            self.discount(&old);
        }
        self.mix(&entry);
        self.room.add(entry.author, key, room::cost(&entry));
        self.entries.insert(key, Box::new(entry));
        self.changes.insert(key);
        match key {
            Key::Node(node) => self.sweep(node),
            Key::Decision(number) => self.carry_out(number),
            _ => self.follow_vips(&key),
        }
        self.drop_orphans(&key);
        if shared_tombstone {
            self.forget_old_tombstones();
        }
    }

    /// Drops the removed nodes' own entries. Their networks, services and admissions stay.
    fn carry_out(&mut self, number: u64) {
        let Some(decision) = self.decision(number) else { return };
        let removed: Vec<NodeId> = decision.change.removed.iter().copied().collect();
        for id in &removed {
            self.removed.insert(*id);
            self.sweep(*id);
        }
        self.review_vips(&removed);
        let removed = &self.removed;
        self.refused.retain(|(id, _), _| !removed.contains(id));
    }

    /// Returns the entries that belong to a node: its description, ranges, virtual IPs, endpoints and extensions.
    pub fn of_node(&self, node: NodeId) -> impl Iterator<Item = &Entry> {
        let (first, last) = (Id::FIRST, Id::LAST);
        let owned_ranges =
            Key::OwnedRanges(node, Resource::Vni)..=Key::OwnedRanges(node, Resource::Pool(last, u8::MAX));
        let vips = Key::Vips(node, first, first)..=Key::Vips(node, last, last);
        let endpoints = Key::Endpoint(node, first, first)..=Key::Endpoint(node, last, last);
        let own = self.entry(&Key::Node(node)).into_iter();
        let ranges = [owned_ranges, vips, endpoints, extensions::of(node)];
        let rest = ranges.into_iter().flat_map(|range| self.entries.range(range));
        own.chain(rest.map(|(_, entry)| &**entry))
    }

    /// Drops the entries that a node's floor, or its removal, has deleted.
    fn sweep(&mut self, node: NodeId) {
        let removed = self.is_removed(&node);
        let stays = |e: &Entry| matches!(e.key, Key::Vips(..));
        let is_dead = |e: &&Entry| (removed && !stays(e)) || self.is_under_floor(&e.key, e.version);
        let dead: Vec<Key> = self.of_node(node).filter(is_dead).map(|e| e.key).collect();
        dead.iter().for_each(|key| self.drop_entry(key));
    }

    fn forget_old_tombstones(&mut self) {
        let mut dead: Vec<(Version, Key)> = self
            .entries
            .values()
            .filter(|e| e.body.is_none() && e.key.owner().is_none())
            .map(|e| (e.version, e.key))
            .collect();
        if dead.len() > SHARED_TOMBSTONES {
            dead.sort_unstable();
            dead[..dead.len() - SHARED_TOMBSTONES].iter().for_each(|(_, key)| self.drop_entry(key));
        }
    }

    /// Garbage-collects this node's tombstones: replaces many of them by one floor, since entries up to the floor are
    /// deleted by definition. Before other nodes learn of the floor, their tables must have the live entries in
    /// versions above it. The live entries are therefore written and gossiped again long before.
    fn raise_floor(&mut self) {
        let me = self.me();
        let Some(mut node) = self.node(&me).cloned() else { return };
        let own = || self.of_node(me).filter(|e| !matches!(e.key, Key::Node(_)));
        let live: Vec<&Entry> = own().filter(|e| e.body.is_some()).collect();
        let oldest = live.iter().map(|e| e.version).min();
        let dead = own().filter(|e| e.body.is_none()).map(|e| e.version);
        let (old, young): (Vec<_>, Vec<_>) = dead.partition(|v| oldest.is_none_or(|o| *v < o));
        if old.len() >= OWN_TOMBSTONES && (young.len() >= OWN_TOMBSTONES || live.is_empty()) {
            node.floor = old.into_iter().fold(node.floor, Version::max);
            self.write(Key::Node(me), Some(Body::Node(node)));
        } else if young.len() >= OWN_TOMBSTONES {
            let live: Vec<(Key, Option<Body>)> = live.into_iter().map(|e| (e.key, e.body.clone())).collect();
            for (key, body) in live {
                self.write_next_version(key, body);
            }
        }
    }
}
