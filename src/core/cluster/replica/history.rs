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
use crate::core::compact::CollectBTree;
use crate::core::tables::Id;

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
        let needs_author = |entry: &&SignedEntry| match entry.key {
            // New members get these with the answer to their join.
            EntryKey::Member(_) | EntryKey::Decision(_) => false,
            key => key != HistoryFloor::KEY && !is_shared_tombstone(entry),
        };
        let authors: BTreeSet<NodeId> = self.entries().filter(needs_author).map(|entry| entry.author).into_set();
        let pinned = self.decisions().filter(|(n, d)| *n < decision && !d.change.removed.is_disjoint(&authors));
        HistoryFloor { decision, pinned: pinned.map(|(number, _)| number).into_set() }
    }

    /// The floor without the decisions that this node has forgotten already. Two members may write floors at once, and
    /// forgetting cannot be undone, so the tables become equal only under a floor that is as high as both.
    pub(crate) fn floor_in_effect(&self) -> HistoryFloor {
        // No honest floor is above all decisions.
        let floor = Some(self.history_floor()).filter(|f| f.decision < self.next_decision()).unwrap_or_default();
        let decision = floor.decision.max(self.history_start());
        let numbers = self.decisions().map(|(number, _)| number);
        HistoryFloor { decision, pinned: numbers.filter(|n| *n < decision && floor.keeps(*n)).into_set() }
    }

    /// Drops what is below the floor, if one of these changes can have moved it.
    pub(crate) fn forget_history(&mut self, changed: &BTreeSet<EntryKey>) {
        let own = EntryKey::Node(self.me());
        let moves = |key: &EntryKey| {
            matches!(key, EntryKey::Decision(_) | EntryKey::Secret(_)) || *key == own || *key == HistoryFloor::KEY
        };
        if self.get(&HistoryFloor::KEY).is_none() || !changed.iter().any(moves) {
            return;
        }
        // To settle a removal, this node must still know whom it has removed.
        let limit = self.settled_by(&self.me()).min(self.next_decision().saturating_sub(MIN_KEPT_DECISIONS));
        let floor = self.history_floor();
        let old = self.decisions().filter(|(number, _)| *number < limit && !floor.keeps(*number));
        let old: Vec<(u64, BTreeSet<NodeId>)> = old.map(|(n, decision)| (n, decision.change.removed.clone())).collect();
        for (number, removed) in old {
            self.drop_entry(&EntryKey::Decision(number));
            for id in removed {
                let keys: Vec<EntryKey> = self.of_node(id).map(|e| e.key).chain([EntryKey::Member(id)]).collect();
                keys.iter().for_each(|key| self.drop_entry(key));
                self.removed.remove(&id);
            }
        }
        if self.history_start() > 0 {
            let keys = self.entries.range(EntryKey::Secret(0)..EntryKey::Secret(self.first_kept_key()));
            let keys: Vec<EntryKey> = keys.map(|(key, _)| *key).collect();
            keys.iter().for_each(|key| self.drop_entry(key));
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
        let admission = |entry: &SignedEntry| match (entry.key, &entry.body) {
            (EntryKey::Node(id), Some(EntryBody::Node(node))) if node.settled >= start => Some(EntryKey::Member(id)),
            _ => None,
        };
        let living: BTreeSet<EntryKey> = entries.iter().filter_map(admission).into_set();
        entries.retain(|entry| living.contains(&entry.key) || !self.is_forgotten(entry));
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

/// A tombstone under a key without an owner, or a list of such keys.
fn is_shared_tombstone(entry: &SignedEntry) -> bool {
    (entry.body.is_none() || super::key_lists::is_list(&entry.key)) && entry.key.owner().is_none()
}
