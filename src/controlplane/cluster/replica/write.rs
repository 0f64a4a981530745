//! Local writes, and garbage collection of tombstones and of entries that a new entry deletes.
//!
//! Lists of keys replace tombstones (`key_lists`). A node with more live entries than a list holds raises its floor
//! instead, and keeps up to 512 tombstones.

use std::sync::Arc;

use super::super::entry::{EntryBody, EntryKey, EntryVersion, IpamResource, NodeId, SignedEntry};
use super::key_lists::{self, KeyList, MAX_LISTED_KEYS};
use super::{Replica, extensions};
use crate::tables::Id;

/// This many own tombstones are collected at once, without waiting for a timer. The floor rises after this many that
/// are older than all live entries, and as many younger ones.
pub(super) const OWN_TOMBSTONE_THRESHOLD: usize = 256;
/// The most tombstones under keys that every member may write. The oldest are forgotten first. Lists normally
/// replace them long before.
const MAX_UNOWNED_TOMBSTONES: usize = 4096;

impl Replica {
    /// Writes and gossips an entry of this node. `None` writes a tombstone. Nothing changes if the key has this body
    /// already.
    pub fn write(&mut self, key: EntryKey, body: Option<EntryBody>) {
        if self.get(&key) == body.as_ref() {
            return;
        }
        let deleted = body.is_none();
        self.record_replaced(key);
        self.write_next_version(key, body);
        if deleted && self.own_counts().1 >= OWN_TOMBSTONE_THRESHOLD && !self.list_live_keys() {
            self.raise_floor();
        }
    }

    /// Writes this node's description in a new version, which makes the host store all changes before it answers.
    pub(crate) fn renew_node(&mut self) {
        let key = EntryKey::Node(self.me());
        if let Some(body) = self.get(&key).cloned() {
            self.write_next_version(key, Some(body));
        }
    }

    /// Gossips an entry once more.
    pub(crate) fn gossip_again(&mut self, key: EntryKey) {
        if let Some(entry) = self.entries.get(&key) {
            self.gossip_queue.add(entry);
        }
    }

    /// Signs, gossips and inserts an entry, even if the key has this body already.
    fn write_next_version(&mut self, key: EntryKey, body: Option<EntryBody>) {
        self.clock += 1;
        self.last_written = EntryVersion(self.clock);
        let entry = self.identity.sign_entry(key, EntryVersion(self.clock), body);
        let is_own_and_live = key.owner() == Some(self.me()) && entry.body.is_some();
        self.gossip_queue.add(&entry);
        self.insert(entry);
        if is_own_and_live {
            self.written_here.insert(key);
        }
    }

    /// Whether the floor of a key's owner has deleted this version.
    fn is_under_floor(&self, key: &EntryKey, version: EntryVersion) -> bool {
        let owner = key.owner().and_then(|owner| self.node(&owner));
        !matches!(key, EntryKey::Node(_)) && owner.is_some_and(|owner| version <= owner.floor)
    }

    /// Whether a floor or a list has deleted this version, so that its tombstone may be gone.
    pub(super) fn is_collected(&self, key: &EntryKey, version: EntryVersion) -> bool {
        self.is_under_floor(key, version) || self.lists.deletes(key, version)
    }

    /// Stores an entry in place of the old one, and drops the other entries that it deletes, as a decision does those
    /// of the nodes that it removes.
    pub(super) fn insert(&mut self, entry: impl Into<Arc<SignedEntry>>) {
        let entry: Arc<SignedEntry> = entry.into();
        let key = entry.key;

        // The decision that removes this node is only noted. Storing it would drop the node's own entries, which must
        // stay until it leaves.
        if let Some(EntryBody::Decision(decision)) = &entry.body
            && decision.change.removed.contains(&self.me())
        {
            self.changes.insert(key);
            self.own_removal = Some(decision.change.clone());
            return;
        }

        // `discount` and `count` keep the digests, the indexes and the memory budget in step with the entries.
        if let Some(old) = self.entries.remove(&key) {
            self.discount(&old);
        }
        self.count(&entry);
        self.entries.insert(entry.clone());
        self.changes.insert(key);

        // Some entries delete others without tombstones, and the sweeps drop those. A node's description has a floor,
        // the version up to which its other entries are deleted. A list of keys says which are live, or deleted.
        match key {
            EntryKey::Node(node) => self.sweep(node),
            EntryKey::Decision(number) => self.apply_removal(number),
            _ if key_lists::is_list(&key) => match key.owner() {
                Some(node) => self.sweep(node),
                None => self.sweep_unowned(&entry),
            },
            // The entry may show that virtual IPs which a removed node has left behind are out of use.
            _ => self.update_left_vips(&key),
        }

        // If the entry deletes a network, the network's extensions go too.
        self.drop_orphans(&key);
        self.forget_old_tombstones();
    }

    /// Drops the removed nodes' own entries. Their networks, services and admissions stay.
    fn apply_removal(&mut self, number: u64) {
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
    pub(crate) fn of_node(&self, node: NodeId) -> impl Iterator<Item = &SignedEntry> {
        let first = Id::FIRST;
        let last = Id::LAST;
        let owned_ranges = EntryKey::OwnedRanges(node, IpamResource::Vni)
            ..=EntryKey::OwnedRanges(node, IpamResource::Pool(last, u8::MAX));
        let vips = EntryKey::Vips(node, first, first)..=EntryKey::Vips(node, last, last);
        let endpoints = EntryKey::Endpoint(node, first, first)..=EntryKey::Endpoint(node, last, last);
        let own = self.entry(&EntryKey::Node(node)).into_iter();
        let ranges = [owned_ranges, vips, endpoints, extensions::owned_by(Some(node))];
        let rest = ranges.into_iter().flat_map(|range| self.entries.range(range));
        own.chain(rest.map(|(_, entry)| &**entry))
    }

    /// Drops the entries that a node's floor, its list of live keys, or its removal has deleted.
    fn sweep(&mut self, node: NodeId) {
        let removed = self.is_removed(&node);
        let mut dead = Vec::new();
        for entry in self.of_node(node) {
            let outlives_node = matches!(entry.key, EntryKey::Vips(..));
            if (removed && !outlives_node) || self.is_collected(&entry.key, entry.version) {
                dead.push(entry.key);
            }
        }

        for key in dead {
            // A node that was restored from a backup has written this under a version that it had used before.
            match self.written_here.contains(&key) && !removed {
                true => self.write_next_version(key, self.get(&key).cloned()),
                false => self.drop_entry(&key),
            }
        }
    }

    /// Drops the entries that a list of deleted keys names, and what goes with them.
    fn sweep_unowned(&mut self, list: &SignedEntry) {
        let ranges = [
            EntryKey::Secret(0)..=EntryKey::Secret(u32::MAX),
            EntryKey::Network(Id::FIRST)..=EntryKey::Service(Id::LAST),
            extensions::owned_by(None),
        ];
        let unowned = ranges.into_iter().flat_map(|range| self.entries.range(range));
        let dead = unowned.filter(|(_, entry)| self.lists.is_deleted_by(list, entry));
        let dead: Vec<EntryKey> = dead.map(|(key, _)| *key).collect();
        for key in &dead {
            self.drop_entry(key);
        }

        self.drop_all_orphans();
        self.drop_unused_vips();
        if let Some(oldest) = self.lists.surplus() {
            self.drop_entry(&oldest);
        }
    }

    /// This node's entries that can be deleted, and its tombstones.
    fn own_deletable(&self) -> impl Iterator<Item = &SignedEntry> {
        self.of_node(self.me()).filter(|entry| key_lists::is_deletable(&entry.key))
    }

    /// The numbers of this node's own live entries and tombstones.
    pub(in crate::cluster) fn own_counts(&self) -> (usize, usize) {
        let tombstones = self.own_deletable().filter(|entry| entry.body.is_none()).count();
        (self.own_deletable().count() - tombstones, tombstones)
    }

    /// Replaces all tombstones of this node by a list of its live keys. Returns `false` if the list would not fit
    /// into an entry.
    pub(in crate::cluster) fn list_live_keys(&mut self) -> bool {
        let (live, tombstones): (Vec<&SignedEntry>, Vec<_>) =
            self.own_deletable().partition(|entry| entry.body.is_some());
        if live.len() > MAX_LISTED_KEYS {
            return false;
        }

        let listed_through = self.lists.live_keys_of(&self.me()).map(|list| list.through).unwrap_or_default();
        let through = tombstones.iter().map(|entry| entry.version).fold(listed_through, EntryVersion::max);
        let list = KeyList::new(through, live.iter().map(|entry| &entry.key));

        // Not recorded for a rollback: an entry that is put back gets a version above the list.
        self.write_next_version(key_lists::live_keys_key(self.me()), Some(list.body()));
        true
    }

    /// Whether [`Replica::list_deleted_keys`] would have a full list.
    pub(in crate::cluster) fn has_many_unowned_tombstones(&self) -> bool {
        self.unowned_tombstones.len() >= MAX_LISTED_KEYS
    }

    /// Replaces the oldest tombstones under keys that every member may write by a list. This node's own tombstones wait
    /// until they are on its disk: a list would outlast their rollback.
    pub(in crate::cluster) fn list_deleted_keys(&mut self) {
        let mut oldest = Vec::new();
        for (version, key) in &self.unowned_tombstones {
            let is_stored = *version <= self.stored || self.entry(key).is_some_and(|entry| entry.author != self.me());
            if is_stored && key_lists::is_deletable(key) {
                oldest.push((*version, key));
            }
            if oldest.len() == MAX_LISTED_KEYS {
                break;
            }
        }
        let Some(&(through, _)) = oldest.last() else { return };

        let list = KeyList::new(through, oldest.iter().map(|(_, key)| *key));
        self.write_next_version(list.deleted_keys_key(), Some(list.body()));
    }

    fn forget_old_tombstones(&mut self) {
        while self.unowned_tombstones.len() > MAX_UNOWNED_TOMBSTONES
            && let Some((_, oldest)) = self.unowned_tombstones.pop_first()
        {
            self.drop_entry(&oldest);
        }
    }

    /// Garbage-collects this node's tombstones by raising its floor. The floor is a version in the node's description:
    /// all its other entries up to that version count as deleted, and need no tombstones. So it can rise only over
    /// tombstones that are older than all live entries.
    ///
    /// If live entries are in the way, that takes two batches of tombstones: after the first, the live entries get new
    /// versions, and after the second, the floor rises over the first.
    fn raise_floor(&mut self) {
        let me = self.me();
        let Some(mut node) = self.node(&me).cloned() else { return };
        let own_entries = self.of_node(me).filter(|entry| !matches!(entry.key, EntryKey::Node(_)));
        let (live, tombstones): (Vec<&SignedEntry>, Vec<_>) = own_entries.partition(|entry| entry.body.is_some());

        let oldest_live = live.iter().map(|entry| entry.version).min();
        let tombstone_versions = tombstones.iter().map(|entry| entry.version);
        let (collectable, blocked): (Vec<_>, Vec<_>) =
            tombstone_versions.partition(|version| oldest_live.is_none_or(|oldest| *version < oldest));
        let has_many_collectable = collectable.len() >= OWN_TOMBSTONE_THRESHOLD;
        let has_many_blocked = blocked.len() >= OWN_TOMBSTONE_THRESHOLD;

        // Old live entries block the tombstones. New versions of these entries make them collectable by a later call.
        if has_many_blocked && !has_many_collectable {
            let rewrites: Vec<_> = live.into_iter().map(|entry| (entry.key, entry.body.clone())).collect();
            for (key, body) in rewrites {
                self.write_next_version(key, body);
            }
            return;
        }

        // A node that got the floor before those new versions would delete the live entries. Gossip has had time to
        // spread them when another batch of tombstones has piled up behind them.
        let have_live_entries_spread = has_many_blocked || live.is_empty();
        if has_many_collectable && have_live_entries_spread {
            node.floor = collectable.into_iter().fold(node.floor, EntryVersion::max);
            self.write(EntryKey::Node(me), Some(EntryBody::Node(node)));
        }
    }
}
