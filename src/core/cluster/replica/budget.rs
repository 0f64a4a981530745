//! The memory budget for entries, and the eviction policy that keeps one member from crowding out others.
//!
//! All entries of a replica together may take [`MAX_REPLICA_BYTES`]. Beyond that, entries are evicted from the heaviest
//! subtree of the admission tree, in which a member's children are the members that it has admitted. The search
//! descends from the heaviest root into the heaviest subtree, and ends at an author that outweighs each of its
//! subtrees. That author's last entry, in key order, is evicted.
//!
//! A member that floods the tables therefore loses its own entries, and those of its fake (Sybil) members. Other
//! members keep theirs, as long as they need less than half of the budget together.
//!
//! The rule depends only on the entries, so two nodes that compare tables end with the same entries. Admissions are
//! never evicted, since that would shut a node out. Their number is limited instead.

use std::collections::BTreeMap;

use postcard::ser_flavors::Flavor;

use super::super::entry::{EntryBody, EntryKey, NodeId, SignedEntry};

/// The budget for all entries but admissions, in bytes as [`cost`] counts them.
pub(super) const MAX_REPLICA_BYTES: usize = 40 << 20;
/// The most members. Beyond that, a replica takes no admissions by others.
pub(super) const MAX_CLUSTER_MEMBERS: usize = 4096;
/// Bytes of memory for each entry besides its content: the key in several maps, and the fixed part of the
/// body.
const ENTRY_OVERHEAD_BYTES: usize = 1000;
/// Bytes of memory for each string, or number in a list, besides its content.
const FIELD_OVERHEAD_BYTES: usize = 32;
/// Strings and numbers that [`ENTRY_OVERHEAD_BYTES`] already covers.
const FIELDS_IN_ENTRY_OVERHEAD: usize = 24;

/// Memory accounting by author.
#[derive(Debug)]
pub(super) struct ReplicaBudget {
    pub(super) limit: usize,
    pub(super) used: usize,
    written: BTreeMap<NodeId, AuthorUsage>,
    /// The result of [`ReplicaBudget::find_admitters`]. `None` after an admission has come or gone.
    admitters: Option<Vec<(usize, usize)>>,
}

/// The entries of one author.
#[derive(Debug, Default)]
struct AuthorUsage {
    cost: usize,
    entries: BTreeMap<EntryKey, usize>,
}

impl Default for ReplicaBudget {
    fn default() -> ReplicaBudget {
        ReplicaBudget { limit: MAX_REPLICA_BYTES, used: 0, written: BTreeMap::new(), admitters: None }
    }
}

impl ReplicaBudget {
    /// Counts an entry, or its new cost.
    pub(super) fn add(&mut self, author: NodeId, key: EntryKey, cost: usize) {
        self.remove(author, &key);
        if matches!(key, EntryKey::Member(_)) || !self.written.contains_key(&author) {
            self.admitters = None;
        }
        let written = self.written.entry(author).or_default();
        written.entries.insert(key, cost);
        written.cost += cost;
        self.used += cost;
    }

    /// Takes an entry out of the count. Returns its cost, or `None` if the entry was not counted.
    pub(super) fn remove(&mut self, author: NodeId, key: &EntryKey) -> Option<usize> {
        let written = self.written.get_mut(&author)?;
        let cost = written.entries.remove(key)?;
        written.cost -= cost;
        self.used -= cost;
        if written.entries.is_empty() {
            self.written.remove(&author);
            self.admitters = None;
        } else if matches!(key, EntryKey::Member(_)) {
            self.admitters = None;
        }
        Some(cost)
    }

    /// Accounts for an entry that replaces one by `before`. Returns the keys to evict, or `None` if the new entry
    /// itself would be evicted. Entries of `me` stay.
    pub(super) fn fit(&mut self, me: NodeId, entry: &SignedEntry, before: Option<NodeId>) -> Option<Vec<EntryKey>> {
        let (author, key) = (entry.author, entry.key);
        let replaced = before.and_then(|by| Some((by, key, self.remove(by, &key)?)));
        self.add(author, key, cost(entry));
        let mut dropped: Vec<(NodeId, EntryKey, usize)> = Vec::new();
        while self.used > self.limit {
            let Some((by, last)) = self.next_victim(me) else { break };
            let cost = self.remove(by, &last).unwrap_or_default();
            if last == key {
                let back = dropped.into_iter().chain(replaced);
                back.for_each(|(by, key, cost)| self.add(by, key, cost));
                return None;
            }
            dropped.push((by, last, cost));
        }
        Some(dropped.into_iter().map(|(_, key, _)| key).collect())
    }

    /// Returns the author that loses an entry next, and the key of its last entry.
    fn next_victim(&mut self, me: NodeId) -> Option<(NodeId, EntryKey)> {
        let admitters = self.admitters.take().unwrap_or_else(|| self.find_admitters());
        let own: Vec<usize> = self.written.iter().map(|(id, w)| if *id == me { 0 } else { w.cost }).collect();
        let mut group = own.clone();
        let mut largest = vec![(0, 0); own.len()];
        let mut outermost = vec![true; own.len()];
        for (member, by) in &admitters {
            group[*by] += group[*member];
            largest[*by] = largest[*by].max((group[*member], *member));
            outermost[*member] = false;
        }
        self.admitters = Some(admitters);
        let outermost = (0..own.len()).filter(|at| outermost[*at]);
        let mut at = outermost.max_by_key(|at| group[*at])?;
        while largest[at].0 > own[at] {
            at = largest[at].1;
        }
        let (author, written) = self.written.iter().nth(at)?;
        let last = written.entries.iter().rev().find(|(_, cost)| **cost > 0);
        last.filter(|_| own[at] > 0).map(|(key, _)| (*author, *key))
    }

    /// Returns pairs of a member and its admitter, as indices into `written`, in topological order: children before
    /// their parent. Members that have admitted each other in a cycle are left out.
    fn find_admitters(&self) -> Vec<(usize, usize)> {
        let places: BTreeMap<&NodeId, usize> = self.written.keys().enumerate().map(|(at, id)| (id, at)).collect();
        let mut by = vec![None; places.len()];
        let mut waits_for = vec![0; places.len()];
        for (at, written) in self.written.values().enumerate() {
            for (key, _) in written.entries.range(..=EntryKey::LAST_MEMBER) {
                let EntryKey::Member(id) = key else { continue };
                if let Some(member) = places.get(id).filter(|member| **member != at) {
                    by[*member] = Some(at);
                    waits_for[at] += 1;
                }
            }
        }
        let mut ready: Vec<usize> = (0..places.len()).filter(|at| waits_for[*at] == 0).collect();
        let mut order = Vec::new();
        while let Some(member) = ready.pop() {
            let Some(by) = by[member] else { continue };
            order.push((member, by));
            waits_for[by] -= 1;
            if waits_for[by] == 0 {
                ready.push(by);
            }
        }
        order
    }
}

/// Returns an upper bound for the bytes that an entry takes on a node's disk and in its memory, where the
/// tables have a second copy of most entries. Admissions cost nothing here.
pub(super) fn cost(entry: &SignedEntry) -> usize {
    if is_admission(entry) {
        return 0;
    }
    let count = EntrySizeCounter { bytes: 0, fields: 0 };
    let count = postcard::serialize_with_flavor(entry, count).unwrap_or_default();
    ENTRY_OVERHEAD_BYTES + 2 * count
}

pub(super) fn is_admission(entry: &SignedEntry) -> bool {
    matches!(entry.body, Some(EntryBody::Member(_)))
}

/// Counts what postcard writes: strings and numbers as fields, other bytes one by one.
struct EntrySizeCounter {
    bytes: usize,
    fields: usize,
}

impl Flavor for EntrySizeCounter {
    type Output = usize;

    fn try_push(&mut self, _: u8) -> postcard::Result<()> {
        self.bytes += 1;
        Ok(())
    }

    fn try_extend(&mut self, data: &[u8]) -> postcard::Result<()> {
        self.bytes += data.len();
        self.fields += 1;
        Ok(())
    }

    fn finalize(self) -> postcard::Result<usize> {
        Ok(self.bytes + FIELD_OVERHEAD_BYTES * self.fields.saturating_sub(FIELDS_IN_ENTRY_OVERHEAD))
    }
}
