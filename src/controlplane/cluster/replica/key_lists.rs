//! Lists of keys, which take the place of many tombstones.
//!
//! | list | written by | deletes, up to its version `through` |
//! | --- | --- | --- |
//! | live keys | each node, one list | the node's entries whose keys it does not name |
//! | deleted keys | any member, many lists | the networks, services and other entries without an owner that it names |
//!
//! A host that was away gets the lists instead of the tombstones, and drops the same entries. A list names keys and not
//! versions: a host that has missed the latest version of a live entry keeps the earlier one meanwhile.

use std::collections::BTreeMap;
use std::sync::Arc;

use blake2::{Blake2s256, Digest};
use serde::{Deserialize, Serialize};

use super::super::entry::{EntryBody, EntryKey, EntryVersion, ExtensionKey, NodeId, Realm, SignedEntry};
use crate::tables::Id;

/// The kinds of the two extensions.
const LIVE_KEYS_KIND: u16 = 10;
const DELETED_KEYS_KIND: u16 = 11;

/// The most keys that fit into an entry.
pub(super) const MAX_LISTED_KEYS: usize = 2000;
/// The most lists of deleted keys. The oldest are forgotten first.
const MAX_DELETED_KEY_LISTS: usize = 256;

/// The first 64 bits of BLAKE2s over a key's postcard encoding.
pub(super) type KeyHash = [u8; 8];

pub(super) fn hash(key: &EntryKey) -> KeyHash {
    let mut buffer = [0; 128];
    let bytes = postcard::to_slice(key, &mut buffer).expect("no key has more than 110 bytes");
    Blake2s256::digest(bytes).first_chunk().copied().unwrap_or_default()
}

/// The content of both extensions. Later versions may append fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeyList {
    /// The list says nothing about later versions.
    pub(super) through: EntryVersion,
    hashes: Vec<KeyHash>,
}

impl KeyList {
    pub(super) fn new<'a>(through: EntryVersion, keys: impl Iterator<Item = &'a EntryKey>) -> KeyList {
        let mut hashes: Vec<KeyHash> = keys.map(hash).collect();
        hashes.sort_unstable();
        KeyList { through, hashes }
    }

    /// `None` for other bytes, and for a list that would delete entries which are not written yet.
    fn read(entry: &SignedEntry) -> Option<KeyList> {
        let Some(EntryBody::Extension(bytes)) = &entry.body else { return None };
        let (mut list, _): (KeyList, _) = postcard::take_from_bytes(bytes).ok()?;
        list.hashes.sort_unstable();
        list.hashes.shrink_to_fit();
        if list.through < entry.version { Some(list) } else { None }
    }

    pub(super) fn body(&self) -> EntryBody {
        EntryBody::Extension(postcard::to_vec(self).unwrap_or_default())
    }

    /// The key under which this is a list of deleted keys. Two members that write the same list write one entry.
    pub(super) fn deleted_keys_key(&self) -> EntryKey {
        let id = Id(Blake2s256::digest(self.hashes.as_flattened()).into());
        EntryKey::Extension(ExtensionKey { owner: None, realm: Realm::Cluster, kind: DELETED_KEYS_KIND, id })
    }

    fn names(&self, hash: &KeyHash) -> bool {
        self.hashes.binary_search(hash).is_ok()
    }
}

/// The key of a node's list of live keys.
pub(super) fn live_keys_key(node: NodeId) -> EntryKey {
    EntryKey::Extension(ExtensionKey { owner: Some(node), realm: Realm::Cluster, kind: LIVE_KEYS_KIND, id: Id::FIRST })
}

/// Whether this is the key of a list of either kind.
pub(super) fn is_list(key: &EntryKey) -> bool {
    let EntryKey::Extension(ExtensionKey { owner, realm: Realm::Cluster, kind, id }) = key else { return false };
    match owner {
        Some(_) => *kind == LIVE_KEYS_KIND && *id == Id::FIRST,
        None => *kind == DELETED_KEYS_KIND,
    }
}

/// Whether a list may delete a key: only where its author could have written a tombstone.
pub(super) fn is_deletable(key: &EntryKey) -> bool {
    use EntryKey::{Decision, Member, Node, Pools, Token};
    !matches!(key, Member(_) | Decision(_) | Token | Pools | Node(_)) && !is_list(key)
}

/// The decoded lists of a replica.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyLists {
    live: BTreeMap<NodeId, Arc<KeyList>>,
    deleted: BTreeMap<(EntryVersion, EntryKey), Arc<KeyList>>,
}

impl KeyLists {
    /// Decodes and keeps an entry, if it is a list.
    pub(super) fn add(&mut self, entry: &SignedEntry) {
        if !is_list(&entry.key) {
            return;
        }
        let Some(list) = KeyList::read(entry) else { return };
        match entry.key.owner() {
            Some(node) => self.live.insert(node, Arc::new(list)),
            None => self.deleted.insert((entry.version, entry.key), Arc::new(list)),
        };
    }

    pub(super) fn remove(&mut self, entry: &SignedEntry) {
        if is_list(&entry.key) {
            match entry.key.owner() {
                Some(node) => self.live.remove(&node),
                None => self.deleted.remove(&(entry.version, entry.key)),
            };
        }
    }

    pub(super) fn live_keys_of(&self, node: &NodeId) -> Option<&KeyList> {
        self.live.get(node).map(Arc::as_ref)
    }

    /// Whether a list has deleted this version of a key.
    pub(super) fn deletes(&self, key: &EntryKey, version: EntryVersion) -> bool {
        if !is_deletable(key) {
            return false;
        }
        if let Some(node) = key.owner() {
            return self.live.get(&node).is_some_and(|live| version <= live.through && !live.names(&hash(key)));
        }
        let mut lists = self.deleted.values().filter(|list| version <= list.through).peekable();
        lists.peek().is_some() && {
            let hash = hash(key);
            lists.any(|list| list.names(&hash))
        }
    }

    /// Whether the list of deleted keys in `list` has deleted `entry`.
    pub(super) fn is_deleted_by(&self, list: &SignedEntry, entry: &SignedEntry) -> bool {
        let list = self.deleted.get(&(list.version, list.key)).filter(|list| entry.version <= list.through);
        is_deletable(&entry.key) && list.is_some_and(|list| list.names(&hash(&entry.key)))
    }

    /// The oldest list of deleted keys, if there are too many.
    pub(super) fn surplus(&self) -> Option<EntryKey> {
        let oldest = self.deleted.keys().next().filter(|_| self.deleted.len() > MAX_DELETED_KEY_LISTS);
        oldest.map(|(_, key)| *key)
    }
}
