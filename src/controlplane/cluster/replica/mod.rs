//! This node's replica of the cluster's entries: a state-based CRDT, mostly a last-writer-wins map with tombstones.
//!
//! Two replicas are equal as soon as both have received the same entries, in whatever order: the rules depend
//! only on the entries, never on their arrival.

mod accept;
mod anti_entropy;
mod buckets;
mod budget;
mod entry_map;
mod extensions;
mod field_count;
mod gossip_queue;
mod history;
mod key_lists;
mod members;
mod rollback;
mod room;
mod rules;
#[cfg(test)]
mod tests;
mod vips;
mod write;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

pub use anti_entropy::SyncStep;
pub(super) use gossip_queue::MAX_DATAGRAMS_PER_ROUND;
pub(crate) use history::{HistoryFloor, MIN_KEPT_DECISIONS};
pub use rules::{EntryRefusal, MAX_CONTAINER_ID_LEN, MAX_ENTRY_LEN, shape};

use self::buckets::BucketTree;
use self::budget::ReplicaBudget;
use self::entry_map::EntryMap;
use self::gossip_queue::GossipQueue;
use self::key_lists::KeyLists;
use super::entry::{EndpointBody, EntryBody, EntryKey, EntryVersion, NodeBody, NodeId, Realm, SignedEntry};
use super::secret::identity::NodeIdentity;
use super::voting::MembershipChange;
use crate::tables::{Id, NetworkBody};

/// Entries that were replaced, by key; `None` for keys that had no entry.
pub type ReplacedEntries = BTreeMap<EntryKey, Option<SignedEntry>>;

/// This node's copy of the cluster's tables.
#[derive(Clone, Debug)]
pub struct Replica {
    identity: Arc<NodeIdentity>,
    clock: u64,
    entries: EntryMap,
    digests: BTreeMap<Realm, u64>,
    buckets: BucketTree,
    lists: KeyLists,
    /// Tombstones under keys that every member may write, the oldest first.
    unowned_tombstones: BTreeSet<(EntryVersion, EntryKey)>,
    /// The extensions in the realm of each network.
    network_extensions: BTreeSet<(Id, EntryKey)>,
    /// This node's own live entries that this process has written, rather than read from the disk or taken back.
    written_here: BTreeSet<EntryKey>,
    /// Nodes that decisions have removed.
    removed: BTreeSet<NodeId>,
    /// Virtual IPs of removed nodes.
    left_vips: BTreeSet<EntryKey>,
    /// The keys in `left_vips`, by each of their addresses.
    left_addresses: BTreeSet<(IpAddr, EntryKey)>,
    /// Whether decisions without a quorum count: see [`Replica::follow_recovery`].
    recovering: bool,
    budget: ReplicaBudget,
    gossip_queue: GossipQueue,
    /// Keys that have changed since [`Replica::take_changes`].
    changes: BTreeSet<EntryKey>,
    refused: BTreeMap<(NodeId, EntryRefusal), u64>,
    /// Entries on this node's disk that the rules refuse.
    left_out: Vec<(EntryKey, EntryRefusal)>,
    /// The change that has removed this node. The decision is kept out of the entries: this node's own
    /// entries must stay until the node leaves.
    own_removal: Option<MembershipChange>,
    /// This node's own entries up to this version are on its disk, and may be gossiped.
    stored: EntryVersion,
    /// The version of the last entry that this process has written.
    last_written: EntryVersion,
    /// The bodies that this node's writes have replaced since [`Replica::begin_undo`].
    replaced: Option<ReplacedEntries>,
}

impl Replica {
    /// Creates a replica without entries, which signs its own writes as `identity`. `restore` adds the stored ones.
    pub fn new(identity: NodeIdentity) -> Replica {
        Replica {
            identity: Arc::new(identity),
            clock: 0,
            entries: EntryMap::default(),
            digests: BTreeMap::new(),
            buckets: BucketTree::default(),
            lists: KeyLists::default(),
            unowned_tombstones: BTreeSet::new(),
            network_extensions: BTreeSet::new(),
            written_here: BTreeSet::new(),
            removed: BTreeSet::new(),
            left_vips: BTreeSet::new(),
            left_addresses: BTreeSet::new(),
            recovering: false,
            budget: ReplicaBudget::default(),
            gossip_queue: GossipQueue::default(),
            changes: BTreeSet::new(),
            refused: BTreeMap::new(),
            left_out: Vec::new(),
            own_removal: None,
            stored: EntryVersion(u64::MAX),
            last_written: EntryVersion::default(),
            replaced: None,
        }
    }

    /// Replaces the entries by those of a replica that has written nothing. Both share most of their memory.
    pub(super) fn share_entries_of(&mut self, other: &Replica) {
        *self = Replica { identity: self.identity.clone(), ..other.clone() };
    }

    pub fn me(&self) -> NodeId {
        self.identity.id()
    }

    /// This node's keys.
    pub fn identity(&self) -> &NodeIdentity {
        &self.identity
    }

    /// Entries that [`Replica::restore`] has refused, and why. They stay on the disk.
    pub fn left_out(&self) -> &[(EntryKey, EntryRefusal)] {
        &self.left_out
    }

    /// Adds an entry to the digests, the budget and the indexes.
    fn count(&mut self, entry: &Arc<SignedEntry>) {
        self.toggle_in_digest(entry);
        self.buckets.add(entry);
        self.budget.add(entry);
        self.lists.add(entry);
        if entry.body.is_none() && entry.key.owner().is_none() {
            self.unowned_tombstones.insert((entry.version, entry.key));
        }
        if let (EntryKey::Extension(_), Realm::Network(network)) = (entry.key, entry.key.realm()) {
            self.network_extensions.insert((network, entry.key));
        }
    }

    fn discount(&mut self, entry: &SignedEntry) {
        self.toggle_in_digest(entry);
        self.buckets.remove(entry);
        self.budget.remove(entry);
        self.lists.remove(entry);
        self.unowned_tombstones.remove(&(entry.version, entry.key));
        if let Realm::Network(network) = entry.key.realm() {
            self.network_extensions.remove(&(network, entry.key));
        }
        if let Some(EntryBody::Vips(vips)) = &entry.body {
            for ip in vips {
                self.left_addresses.remove(&(*ip, entry.key));
            }
        }
        self.written_here.remove(&entry.key);
    }

    /// Adds an entry to its realm's digest, or removes it: XOR does both.
    fn toggle_in_digest(&mut self, entry: &SignedEntry) {
        let realm = entry.key.realm();
        let digest = self.digests.entry(realm).or_default();
        *digest ^= entry.fingerprint();
        if *digest == 0 {
            self.digests.remove(&realm);
        }
    }

    /// Remembers a key's entry for a rollback, before its first change since [`Replica::begin_undo`].
    fn record_replaced(&mut self, key: EntryKey) {
        // A node's own entry has the floor, which never goes back.
        if self.replaced.is_none() || matches!(key, EntryKey::Node(_)) {
            return;
        }
        let before = self.entry(&key).cloned();
        self.replaced.get_or_insert_default().entry(key).or_insert(before);
    }

    fn drop_entry(&mut self, key: &EntryKey) {
        let Some(entry) = self.entries.remove(key) else { return };
        self.discount(&entry);
        self.gossip_queue.remove(key);
        self.left_vips.remove(key);
        self.changes.insert(*key);
    }

    /// Returns counts of refused entries, by reason and by the member that has sent them. Entries beyond the memory
    /// budget count against their author instead.
    pub fn refused(&self) -> &BTreeMap<(NodeId, EntryRefusal), u64> {
        &self.refused
    }

    /// The body under a key. `None` if there is no entry, or a tombstone.
    pub fn get(&self, key: &EntryKey) -> Option<&EntryBody> {
        self.entries.get(key)?.body.as_ref()
    }

    /// Returns the content under a key.
    pub fn content<'a, T>(&'a self, key: &EntryKey) -> Option<&'a T>
    where
        &'a T: TryFrom<&'a EntryBody>,
    {
        self.get(key)?.try_into().ok()
    }

    /// Returns the content of all keys in a range that have such content.
    pub fn contents<'a, T: 'a>(
        &'a self,
        keys: impl std::ops::RangeBounds<EntryKey>,
    ) -> impl DoubleEndedIterator<Item = (EntryKey, &'a T)>
    where
        &'a T: TryFrom<&'a EntryBody>,
    {
        self.entries.range(keys).filter_map(|(key, entry)| {
            let content = entry.body.as_ref()?.try_into().ok()?;
            Some((*key, content))
        })
    }

    /// The whole entry under a key, even a tombstone.
    pub fn entry(&self, key: &EntryKey) -> Option<&SignedEntry> {
        self.entries.get(key).map(|entry| &**entry)
    }

    /// The entry under a key, for an index that keeps no copy of it.
    pub(crate) fn shared_entry(&self, key: &EntryKey) -> Option<Arc<SignedEntry>> {
        self.entries.get(key).cloned()
    }

    /// Whether a key has a tombstone, or is on a list of deleted keys. A key whose entry has not arrived is not
    /// deleted.
    pub fn is_deleted(&self, key: &EntryKey) -> bool {
        match self.entry(key) {
            Some(entry) => entry.body.is_none(),
            None => key.owner().is_none() && self.lists.deletes(key, EntryVersion::default()),
        }
    }

    /// All entries in key order, including tombstones.
    pub fn entries(&self) -> impl Iterator<Item = &SignedEntry> {
        self.entries.values().map(|entry| &**entry)
    }

    /// Returns a node's description of itself.
    pub fn node(&self, id: &NodeId) -> Option<&NodeBody> {
        self.content(&EntryKey::Node(*id))
    }

    pub fn networks(&self) -> impl Iterator<Item = &NetworkBody> {
        let networks = EntryKey::Network(Id::FIRST)..=EntryKey::Network(Id::LAST);
        self.contents(networks).map(|(_, network)| network)
    }

    /// All endpoints: the node that holds them, their network, their id.
    pub fn endpoints(&self) -> impl Iterator<Item = (NodeId, Id, Id, &EndpointBody)> {
        let first = EntryKey::Endpoint(NodeId([0; 32]), Id::FIRST, Id::FIRST);
        self.contents(first..).filter_map(|(key, body)| match key {
            EntryKey::Endpoint(node, network, id) => Some((node, network, id, body)),
            _ => None,
        })
    }

    /// The network of each endpoint of a node, for the networks in a range.
    pub(super) fn endpoint_networks(&self, node: NodeId, networks: RangeInclusive<Id>) -> impl Iterator<Item = Id> {
        let (first, last) = networks.into_inner();
        let keys = EntryKey::Endpoint(node, first, Id::FIRST)..=EntryKey::Endpoint(node, last, Id::LAST);
        self.contents::<EndpointBody>(keys).filter_map(|(key, _)| match key {
            EntryKey::Endpoint(_, network, _) => Some(network),
            _ => None,
        })
    }

    /// The change that has removed this node from the cluster.
    pub fn own_removal(&self) -> Option<&MembershipChange> {
        self.own_removal.as_ref()
    }

    /// The digests of all realms that have entries.
    pub fn digests(&self) -> impl Iterator<Item = (Realm, u64)> {
        self.digests.iter().map(|(realm, digest)| (*realm, *digest))
    }

    /// Takes the keys that have changed since the last call. The caller stores their entries and acts on
    /// them.
    pub fn take_changes(&mut self) -> BTreeSet<EntryKey> {
        std::mem::take(&mut self.changes)
    }

    /// Whether entries are left to gossip.
    pub(crate) fn has_gossip(&self) -> bool {
        !self.gossip_queue.is_empty()
    }

    /// Whether an entry still waits for its first gossip.
    pub(crate) fn awaits_gossip(&self, key: &EntryKey) -> bool {
        self.gossip_queue.awaits_gossip(key)
    }
}
