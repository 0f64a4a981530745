//! The memory budget for entries, and the eviction policy that keeps one member from crowding out others.
//!
//! Each member has a share for the entries that only it may write, such as its endpoints. What exceeds a share, and
//! what every member may write, such as networks, comes out of one common pool. The budget therefore grows with the
//! members, and no member can take another's share. A limit for everything together bounds what fake (Sybil) members
//! add. Tombstones have a second budget of the same form, so no live entry gives way to one.
//!
//! Nodes refuse their own writes well before these limits (`room`). Only a compromised member, or both sides of a
//! partition together, get beyond them. Entries are then evicted from the heaviest subtree of the admission tree, in
//! which a member's children are the members that it has admitted. The search descends from the heaviest root into the
//! heaviest subtree, and ends at an author that outweighs each of its subtrees. That author loses its newest entry, or
//! its oldest tombstone. A member that floods the tables loses its own entries, and those of its fake members.
//!
//! The rule depends only on the entries, so two nodes that compare tables end with the same entries. Admissions are
//! never evicted, since that would shut a node out. Their number is limited instead.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use vxmesh_datapath::core::collections::sorted_list::SortedList;

use super::super::entry::{EntryBody, EntryKey, NodeId, SignedEntry};
use super::field_count::count_fields;
use super::gossip_queue::encoded_len;
use super::key_lists;
use crate::compact::CollectBTree;
use crate::tables::Id;

/// Each member's share, in bytes as [`cost`] counts them.
const MEMBER_SHARE_BYTES: usize = 512 << 10;
/// The limits for live entries.
const MAX_LIVE_BYTES: BudgetBytes = BudgetBytes { pool: 40 << 20, total: 500 << 20 };
/// The limits for tombstones.
const MAX_TOMBSTONE_BYTES: BudgetBytes = BudgetBytes { pool: 40 << 20, total: 200 << 20 };
/// The most members. Beyond that, a replica takes no admissions by others.
pub(super) const MAX_CLUSTER_MEMBERS: usize = 4096;
/// Bytes of memory for each entry besides its content: the key in several maps, and the fixed part of the
/// body.
const ENTRY_OVERHEAD_BYTES: usize = 1000;
/// Bytes of memory for each string, or number in a list, besides its content.
const FIELD_OVERHEAD_BYTES: usize = 32;
/// Strings and numbers that [`ENTRY_OVERHEAD_BYTES`] already covers.
const FIELDS_IN_ENTRY_OVERHEAD: usize = 24;

/// Bytes in the common pool, and in the pool and all shares together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct BudgetBytes {
    pub(super) pool: usize,
    pub(super) total: usize,
}

/// The budget that an entry counts in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BudgetAccount {
    Live,
    /// Tombstones, and the lists of keys that take their place.
    Tombstones,
}

impl BudgetAccount {
    pub(super) fn of(entry: &SignedEntry) -> BudgetAccount {
        match entry.body.is_none() || key_lists::is_list(&entry.key) {
            true => BudgetAccount::Tombstones,
            false => BudgetAccount::Live,
        }
    }
}

/// Memory accounting by author. The arrays have an item for each [`BudgetAccount`].
#[derive(Clone, Debug)]
pub(super) struct ReplicaBudget {
    pub(super) share: usize,
    pub(super) limits: [BudgetBytes; 2],
    used: [BudgetBytes; 2],
    authors: BTreeMap<NodeId, AuthorUsage>,
    /// All entries but admissions, by [`eviction_order`].
    counted: SortedList<Arc<SignedEntry>>,
    /// The result of [`ReplicaBudget::find_admitters`]. `None` after an admission or an author has come or gone.
    admitters: Option<Vec<(usize, usize)>>,
}

/// What one author has written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct AuthorUsage {
    /// Bytes under keys that only this author may write.
    owned: [usize; 2],
    /// Bytes under keys that every member may write.
    unowned: [usize; 2],
    admitted: BTreeSet<NodeId>,
}

impl AuthorUsage {
    /// The bytes that a share of this size does not cover.
    fn beyond(&self, account: BudgetAccount, share: usize) -> usize {
        self.unowned[account as usize] + self.owned[account as usize].saturating_sub(share)
    }
}

impl Default for ReplicaBudget {
    fn default() -> ReplicaBudget {
        ReplicaBudget {
            share: MEMBER_SHARE_BYTES,
            limits: [MAX_LIVE_BYTES, MAX_TOMBSTONE_BYTES],
            used: Default::default(),
            authors: BTreeMap::new(),
            counted: SortedList::default(),
            admitters: None,
        }
    }
}

impl ReplicaBudget {
    pub(super) fn used(&self, account: BudgetAccount) -> BudgetBytes {
        self.used[account as usize]
    }

    /// Whether an author's own live entries need the common pool.
    pub(super) fn exceeds_share(&self, author: &NodeId) -> bool {
        self.authors.get(author).is_some_and(|usage| usage.owned[BudgetAccount::Live as usize] > self.share)
    }

    /// The author with the most live entries beyond a share of this size.
    pub(super) fn heaviest_author(&self, share: usize) -> Option<NodeId> {
        self.authors.iter().max_by_key(|(_, usage)| usage.beyond(BudgetAccount::Live, share)).map(|(id, _)| *id)
    }

    pub(super) fn add(&mut self, entry: &Arc<SignedEntry>) {
        if !is_admission(entry) {
            self.counted.insert(entry.clone(), |other| eviction_order(other).cmp(&eviction_order(entry)));
        }
        self.account_entry(entry, true);
    }

    pub(super) fn remove(&mut self, entry: &SignedEntry) {
        if !is_admission(entry) {
            self.counted.remove(|other| eviction_order(other).cmp(&eviction_order(entry)));
        }
        self.account_entry(entry, false);
    }

    /// Keeps the memory budget current when an entry is stored (`adds`) or dropped: adds its cost to its author's usage
    /// and to the totals, or subtracts it.
    fn account_entry(&mut self, entry: &SignedEntry, adds: bool) {
        // Live entries and tombstones have separate accounts.
        let account = BudgetAccount::of(entry);
        let cost = cost(entry);
        let author_count = self.authors.len();
        let usage = self.authors.entry(entry.author).or_default();
        let used = &mut self.used[account as usize];

        // Each author has a share of its own, and a common pool pays for what exceeds it. Take the author's excess out
        // of the pool here, and put the new excess in below.
        used.pool -= usage.beyond(account, self.share);
        let author_bytes = if entry.key.owner().is_some() { &mut usage.owned } else { &mut usage.unowned };
        if adds {
            author_bytes[account as usize] += cost;
            used.total += cost;
        } else {
            author_bytes[account as usize] -= cost;
            used.total -= cost;
        }
        used.pool += usage.beyond(account, self.share);

        // Track who has admitted whom, since eviction follows that tree.
        if let EntryKey::Member(member) = entry.key {
            match adds {
                true => usage.admitted.insert(member),
                false => usage.admitted.remove(&member),
            };
            self.admitters = None;
        }

        if *usage == AuthorUsage::default() {
            self.authors.remove(&entry.author);
        }
        // The cached admitters are indices into `authors`, which shift when an author comes or goes.
        if self.authors.len() != author_count {
            self.admitters = None;
        }
    }

    /// Works out which replicated entries must be evicted so that `entry`, which replaces `old`, fits into the memory
    /// budget. Returns their keys, or `None` if `entry` itself would be evicted. Entries by this node (`me`) are never
    /// chosen. The budget is left as it was: the caller does the evicting.
    ///
    /// Each member has a share of bytes for its own entries, and all else comes out of a common pool. There is one
    /// limit for the `pool`, and one for the `total` of the pool and all shares.
    pub(super) fn fit(
        &mut self,
        me: NodeId,
        entry: &Arc<SignedEntry>,
        old: Option<&Arc<SignedEntry>>,
    ) -> Option<Vec<EntryKey>> {
        // Live entries and tombstones have separate accounts, each with its own limits.
        let account = BudgetAccount::of(entry);
        let cost = cost(entry);
        let before = self.used(account);
        let limit = self.limits[account as usize];
        if before.pool + cost <= limit.pool && before.total + cost <= limit.total {
            return Some(Vec::new());
        }

        // Usage may be over a limit already, as after loading from disk. Then it is only brought back to what it was.
        let ceiling = BudgetBytes { pool: limit.pool.max(before.pool), total: limit.total.max(before.total) };

        // A trial run: count the new entry, and evict until it fits or is the victim itself.
        if let Some(old) = old {
            self.remove(old);
        }
        self.add(entry);
        let evicted = self.evict_down_to(ceiling, account, me, entry.key);

        // Undo the trial run.
        for victim in &evicted {
            self.add(victim);
        }
        self.remove(entry);
        if let Some(old) = old {
            self.add(old);
        }

        if evicted.iter().any(|victim| victim.key == entry.key) {
            return None;
        }
        Some(evicted.iter().map(|victim| victim.key).collect())
    }

    /// Takes entries by other nodes than `me` out of `account` until its usage is within `ceiling`, and returns them.
    /// Stops early once the entry with `new_key` is among them, since it then needs no room.
    ///
    /// Each member has a share of bytes for its own entries, and all else comes out of a common pool. `ceiling` limits
    /// both the pool and the total.
    fn evict_down_to(
        &mut self,
        ceiling: BudgetBytes,
        account: BudgetAccount,
        me: NodeId,
        new_key: EntryKey,
    ) -> Vec<Arc<SignedEntry>> {
        let mut evicted = Vec::new();
        loop {
            let protected_share = match self.used(account) {
                // Only the eviction of entries beyond a member's share frees bytes of the pool.
                used if used.pool > ceiling.pool => self.share,
                // Each entry counts in the total, so no share is protected.
                used if used.total > ceiling.total => 0,
                _ => break,
            };
            let Some(victim) = self.next_victim(me, account, protected_share) else { break };
            self.remove(&victim);

            let is_new_entry = victim.key == new_key;
            evicted.push(victim);
            if is_new_entry {
                break;
            }
        }
        evicted
    }

    /// Returns the entry to evict next, among those beyond a share of this size.
    fn next_victim(&mut self, me: NodeId, account: BudgetAccount, share: usize) -> Option<Arc<SignedEntry>> {
        let mut weights = Vec::with_capacity(self.authors.len());
        for (id, usage) in &self.authors {
            weights.push(if *id == me { 0 } else { usage.beyond(account, share) });
        }

        let admitters = self.admitters.take().unwrap_or_else(|| self.find_admitters());
        let heaviest = heaviest_in_tree(&weights, &admitters);
        self.admitters = Some(admitters);
        let (author, usage) = self.authors.iter().nth(heaviest?)?;

        // Entries that only their author may write are safe within its share.
        let exceeds_share = usage.owned[account as usize] > share;
        let owned = self.first_to_evict((author, account, true)).filter(|_| exceeds_share);
        let unowned = self.first_to_evict((author, account, false));
        let candidates = owned.into_iter().chain(unowned);
        candidates.max_by(|a, b| eviction_order(a).1.cmp(&eviction_order(b).1)).cloned()
    }

    fn first_to_evict(&self, part: BudgetPart<'_>) -> Option<&Arc<SignedEntry>> {
        let start = self.counted.partition_point(|entry| eviction_order(entry).0 < part);
        let end = self.counted.partition_point(|entry| eviction_order(entry).0 <= part);
        self.counted.between(start, end).next_back()
    }

    /// Returns pairs of a member and its admitter, as indices into `authors`, in topological order: children before
    /// their parent. Members that have admitted each other in a cycle are left out.
    fn find_admitters(&self) -> Vec<(usize, usize)> {
        let indices: BTreeMap<&NodeId, usize> = self.authors.keys().enumerate().map(|(at, id)| (id, at)).into_map();
        let mut admitter_of = vec![None; indices.len()];
        let mut pending_children = vec![0; indices.len()];
        for (admitter, usage) in self.authors.values().enumerate() {
            for &member in usage.admitted.iter().filter_map(|id| indices.get(id)) {
                // A founder has admitted itself.
                if member != admitter {
                    admitter_of[member] = Some(admitter);
                    pending_children[admitter] += 1;
                }
            }
        }

        // Kahn's algorithm, from the leaves upwards.
        let mut ready: Vec<usize> = (0..indices.len()).filter(|at| pending_children[*at] == 0).collect();
        let mut order = Vec::new();
        while let Some(member) = ready.pop() {
            let Some(admitter) = admitter_of[member] else { continue };
            order.push((member, admitter));
            pending_children[admitter] -= 1;
            if pending_children[admitter] == 0 {
                ready.push(admitter);
            }
        }
        order
    }
}

/// Chooses the author that must lose an entry when the memory budget is full. In the admission tree, a member's parent
/// is the member that has admitted it. Weighing whole subtrees means that nobody gains room by admitting fake members.
///
/// Descends from the heaviest root into the heaviest subtree, until an author outweighs each of its subtrees. Returns
/// that author's index in `weights`, or `None` if it weighs nothing. `admitters` has pairs of a member and its
/// admitter, children before their parent.
fn heaviest_in_tree(weights: &[usize], admitters: &[(usize, usize)]) -> Option<usize> {
    debug_assert!(admitters.iter().all(|(member, admitter)| member != admitter), "the descent would never end");

    let mut subtree_weights = weights.to_vec();
    // For each author: the weight of its heaviest subtree, and the child at the top of that.
    let mut heaviest_child = vec![(0, 0); weights.len()];
    let mut is_root = vec![true; weights.len()];
    for &(member, admitter) in admitters {
        subtree_weights[admitter] += subtree_weights[member];
        heaviest_child[admitter] = heaviest_child[admitter].max((subtree_weights[member], member));
        is_root[member] = false;
    }

    let roots = (0..weights.len()).filter(|author| is_root[*author]);
    let mut author = roots.max_by_key(|root| subtree_weights[*root])?;
    loop {
        let (child_weight, child) = heaviest_child[author];
        if child_weight <= weights[author] {
            break;
        }
        author = child;
    }

    if weights[author] > 0 { Some(author) } else { None }
}

/// An entry's author, its account, and whether its key has an owner.
type BudgetPart<'a> = (&'a NodeId, BudgetAccount, bool);

/// Within a part, the greatest entry is evicted first.
fn eviction_order(entry: &SignedEntry) -> (BudgetPart<'_>, (bool, u64, &EntryKey)) {
    let account = BudgetAccount::of(entry);
    let age = match account {
        BudgetAccount::Live => entry.version.0,
        BudgetAccount::Tombstones => u64::MAX - entry.version.0,
    };
    ((&entry.author, account, entry.key.owner().is_some()), (!is_essential(&entry.key), age, &entry.key))
}

/// Whether the cluster itself needs the entry: members, nodes, decisions, keys, and what keeps deleted entries away.
pub(super) fn is_essential(key: &EntryKey) -> bool {
    *key < EntryKey::Network(Id::FIRST) || key_lists::is_list(key)
}

/// Returns an upper bound for the bytes that an entry takes on a node's disk and in its memory, where the
/// tables have a second copy of most entries. Admissions cost nothing here.
pub(super) fn cost(entry: &SignedEntry) -> usize {
    if is_admission(entry) {
        return 0;
    }
    let further_fields = count_fields(entry).saturating_sub(FIELDS_IN_ENTRY_OVERHEAD);
    ENTRY_OVERHEAD_BYTES + 2 * (encoded_len(entry) + FIELD_OVERHEAD_BYTES * further_fields)
}

pub(super) fn is_admission(entry: &SignedEntry) -> bool {
    matches!(entry.body, Some(EntryBody::Member(_)))
}
