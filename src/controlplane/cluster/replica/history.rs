//! Log compaction for the membership: old decisions, the admissions of the nodes that they have removed, and old keys.
//!
//! The [`HistoryFloor`] says which decisions are forgotten. Nothing then names their removed nodes, so the age of an
//! admission keeps them out: all members know each member that was admitted before the floor, and take no other
//! admission of that time.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::super::entry::{EntryBody, EntryKey, ExtensionKey, NodeId, Realm, SignedEntry};
use super::super::extensions::{self, ExtensionContent};
use super::Replica;
use crate::compact::CollectBTree;
use crate::tables::Id;

/// The latest decisions stay whatever the floor says. They prove its removal to a host that returns.
pub(crate) const MIN_KEPT_DECISIONS: u64 = 128;
/// How many keys of the ring before the newest leave a tombstone.
const KEPT_KEY_TOMBSTONES: u32 = 8;

/// The decisions that the cluster keeps. Any member writes this.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HistoryFloor {
    /// All decisions from this number on.
    pub(crate) decision: u64,
    /// Earlier decisions whose removed nodes have signed entries that are still in use, such as networks. A new member
    /// takes these entries only if it knows their authors.
    pub(crate) pinned: BTreeSet<u64>,
}

impl ExtensionContent for HistoryFloor {
    const KIND: u16 = 14;
}

impl HistoryFloor {
    pub(crate) const KEY: EntryKey =
        EntryKey::Extension(ExtensionKey { owner: None, realm: Realm::Cluster, kind: Self::KIND, id: Id::FIRST });

    fn keeps(&self, decision: u64) -> bool {
        decision >= self.decision || self.pinned.contains(&decision)
    }
}

impl Replica {
    /// The floor that counts. Without an entry, it keeps everything.
    pub(crate) fn history_floor(&self) -> HistoryFloor {
        let bytes: Option<&Vec<u8>> = self.content(&HistoryFloor::KEY);
        bytes.and_then(|bytes| extensions::read(bytes)).unwrap_or_default()
    }

    /// The first of the decisions that this node has without a gap. 0 until it has forgotten one.
    pub(crate) fn history_start(&self) -> u64 {
        let numbers = self.decisions().map(|(number, _)| number);
        numbers.reduce(|start, number| if number + 1 == start { number } else { start }).unwrap_or(0)
    }

    /// The floor at a decision, with the pins that the entries need.
    pub(crate) fn floor_at(&self, decision: u64) -> HistoryFloor {
        let with_author = self.entries().filter(|entry| needs_known_author(entry));
        let authors: BTreeSet<NodeId> = with_author.map(|entry| entry.author).into_set();

        let mut pinned = BTreeSet::new();
        for (number, earlier) in self.decisions() {
            if number < decision && !earlier.change.removed.is_disjoint(&authors) {
                pinned.insert(number);
            }
        }
        HistoryFloor { decision, pinned }
    }

    /// The floor without the decisions that this node has forgotten already. Two members may write floors at once, and
    /// forgetting cannot be undone, so the tables become equal only under a floor that is as high as both.
    pub(crate) fn floor_in_effect(&self) -> HistoryFloor {
        let mut floor = self.history_floor();
        // No honest floor is above all decisions.
        if floor.decision >= self.next_decision() {
            floor = HistoryFloor::default();
        }

        let decision = floor.decision.max(self.history_start());
        let numbers = self.decisions().map(|(number, _)| number);
        let pinned = numbers.filter(|number| *number < decision && floor.keeps(*number)).into_set();
        HistoryFloor { decision, pinned }
    }

    /// Keeps the cluster's history bounded: drops the decisions below the history floor, and forgets the nodes that
    /// they have removed. Does nothing unless one of the `changed` keys can have moved the floor.
    pub(crate) fn forget_history(&mut self, changed: &BTreeSet<EntryKey>) {
        if self.get(&HistoryFloor::KEY).is_none() || !changed.iter().any(|key| self.may_move_floor(key)) {
            return;
        }

        // Keep the decisions that this node has not settled yet. To settle one is to forget the transfers of ranges to
        // and from the removed nodes, and only the decision says which nodes these are.
        let settled = self.settled_by(&self.me());
        let first_kept = settled.min(self.next_decision().saturating_sub(MIN_KEPT_DECISIONS));
        let floor = self.history_floor();
        let mut old_decisions = Vec::new();
        for (number, decision) in self.decisions() {
            if number < first_kept && !floor.keeps(number) {
                old_decisions.push((number, decision.change.removed.clone()));
            }
        }

        for (number, removed) in old_decisions {
            self.drop_entry(&EntryKey::Decision(number));
            for id in removed {
                self.forget_removed_node(id);
            }
        }

        // Once any decision has been dropped, the old keys for encrypting gossip go too.
        if self.history_start() > 0 {
            self.forget_old_ring_keys();
        }
    }

    /// Whether a change under this key can let this node forget more. Its own entry says which removal it has settled.
    fn may_move_floor(&self, key: &EntryKey) -> bool {
        matches!(key, EntryKey::Decision(_) | EntryKey::Secret(_))
            || *key == EntryKey::Node(self.me())
            || *key == HistoryFloor::KEY
    }

    /// Drops a removed node's remaining entries and its admission. The node is unknown afterwards.
    fn forget_removed_node(&mut self, id: NodeId) {
        let keys: Vec<EntryKey> = self.of_node(id).map(|entry| entry.key).collect();
        for key in &keys {
            self.drop_entry(key);
        }
        self.drop_entry(&EntryKey::Member(id));
        self.removed.remove(&id);
    }

    fn forget_old_ring_keys(&mut self) {
        let old_entries = self.entries.range(EntryKey::Secret(0)..EntryKey::Secret(self.first_kept_key()));
        let old_keys: Vec<EntryKey> = old_entries.map(|(key, _)| *key).collect();
        for key in &old_keys {
            self.drop_entry(key);
        }
    }

    fn first_kept_key(&self) -> u32 {
        let keys = self.entries.range(EntryKey::Secret(0)..=EntryKey::Secret(u32::MAX));
        match keys.rev().find(|(_, entry)| entry.body.is_some()) {
            Some((EntryKey::Secret(newest), _)) => newest.saturating_sub(KEPT_KEY_TOMBSTONES),
            _ => 0,
        }
    }

    /// Whether an entry is part of the history that this node has forgotten.
    pub(crate) fn is_forgotten(&self, entry: &SignedEntry) -> bool {
        let is_history = matches!(entry.key, EntryKey::Member(_) | EntryKey::Decision(_) | EntryKey::Secret(_));
        if !is_history || self.entry(&entry.key).is_some() {
            return false;
        }
        match (entry.key, self.history_start()) {
            (_, 0) => false,
            (EntryKey::Decision(number), start) => number < start,
            (EntryKey::Secret(number), _) => number < self.first_kept_key(),
            // Versions are Lamport timestamps: an admission is older than its removal, and than all later decisions.
            (_, start) => self.entry(&EntryKey::Decision(start)).is_some_and(|first| entry.version < first.version),
        }
    }

    /// Takes the forgotten entries out of a message. An old admission stays if its node has settled a decision that is
    /// kept, which no forgotten node has: the node was admitted in a partition, and this one has not heard of it.
    pub(super) fn skip_forgotten(&self, entries: &mut Vec<SignedEntry>) {
        if !entries.iter().any(|entry| self.is_forgotten(entry)) {
            return;
        }

        let start = self.history_start();
        let mut live_admissions = BTreeSet::new();
        for entry in entries.iter() {
            if let (EntryKey::Node(id), Some(EntryBody::Node(node))) = (entry.key, &entry.body)
                && node.settled >= start
            {
                live_admissions.insert(EntryKey::Member(id));
            }
        }
        entries.retain(|entry| live_admissions.contains(&entry.key) || !self.is_forgotten(entry));
    }

    /// Whether an entry counts although its author is unknown. The tombstone of a network or service outlasts the
    /// record of its author. The member that passes it on could write the same.
    pub(super) fn outlasts_its_author(&self, entry: &SignedEntry) -> bool {
        is_shared_tombstone(entry) && self.history_start() > 0
    }

    /// The entries that a new member needs first: members, decisions, keys. Anti-entropy brings the rest.
    pub(crate) fn entries_for_newcomer(&self) -> Vec<SignedEntry> {
        let first = self.entries().take_while(|entry| entry.key < EntryKey::Network(Id::FIRST));
        first.chain(self.entry(&HistoryFloor::KEY)).filter(|entry| entry.body.is_some()).cloned().collect()
    }
}

/// Whether a new member takes an entry only if it knows the author.
fn needs_known_author(entry: &SignedEntry) -> bool {
    match entry.key {
        // New members get these with the answer to their join.
        EntryKey::Member(_) | EntryKey::Decision(_) => false,
        key => key != HistoryFloor::KEY && !is_shared_tombstone(entry),
    }
}

/// A tombstone under a key without an owner, or a list of such keys.
fn is_shared_tombstone(entry: &SignedEntry) -> bool {
    (entry.body.is_none() || super::key_lists::is_list(&entry.key)) && entry.key.owner().is_none()
}
