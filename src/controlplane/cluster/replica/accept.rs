//! Validates and merges entries from other nodes, or from the disk.

use std::sync::Arc;

use super::super::entry::{EntryBody, EntryKey, NodeId, SignedEntry};
use super::super::secret::identity;
use super::super::voting::{QuorumDecision, is_majority};
use super::{EntryRefusal, Replica, budget, gossip_queue, rules};
use crate::compact::OrderBy;

/// How far a version may be ahead of all versions seen so far. The bound keeps one entry from exhausting the Lamport
/// clock. A node writes far fewer entries than this between two that others receive.
pub(super) const MAX_VERSION_JUMP: u64 = 1 << 20;
/// How far the answer to one of this node's own syncs may advance its clock beforehand.
const MAX_CLOCK_CATCH_UP: u64 = 1 << 24;

fn check_signature(entry: &SignedEntry) -> Result<(), EntryRefusal> {
    if identity::verify(entry) { Ok(()) } else { Err(EntryRefusal::Forged) }
}

impl Replica {
    /// Loads entries from this node's disk, or from the member that has admitted this node. Signatures are checked, but
    /// not whether the authors are members.
    pub fn restore(&mut self, entries: impl IntoIterator<Item = SignedEntry>) {
        for entry in entries {
            if let Err(refusal) = rules::shape(&entry).and(check_signature(&entry)) {
                self.left_out.push((entry.key, refusal));
            } else if !self.is_superseded(&entry) {
                self.clock = self.clock.max(entry.version.0);
                self.insert(entry);
            }
        }
    }

    /// Merges entries that `from` has sent, in any order. Returns how many were new.
    pub fn accept(&mut self, from: NodeId, mut entries: Vec<SignedEntry>) -> usize {
        // Do not take back old admissions, decisions and keys that this node has dropped at the history floor.
        self.skip_forgotten(&mut entries);

        // Admissions come first, because other entries depend on them.
        entries.order_by_key(|entry| (entry.key, entry.version));

        // A long message is a repair by anti-entropy, and is not gossiped on.
        let should_gossip = entries.len() <= gossip_queue::MAX_REGOSSIPED_ENTRIES;

        let mut new_count = 0;
        let mut pending = entries;
        loop {
            let pending_count = pending.len();
            let mut by_strangers = Vec::new();
            for entry in pending {
                match self.validate(&entry) {
                    Ok(true) => new_count += usize::from(self.take(entry, should_gossip)),
                    // The entry is known already, or obsolete.
                    Ok(false) => {}
                    // The author is not known as a member.
                    Err(EntryRefusal::Stranger) => by_strangers.push(entry),
                    Err(refusal) => self.refuse(from, refusal),
                }
            }

            // A later entry may have admitted an earlier one's author, so try again while a pass makes progress.
            if by_strangers.is_empty() || by_strangers.len() == pending_count {
                for _ in &by_strangers {
                    self.refuse(from, EntryRefusal::Stranger);
                }
                return new_count;
            }
            pending = by_strangers;
        }
    }

    /// As [`Replica::accept`], for entries that this node has asked for in a sync. A node that was away may have missed
    /// more than [`MAX_VERSION_JUMP`] versions, and the entries between may be deleted. The pace of the node's own
    /// requests bounds how fast its clock advances this way.
    pub(in crate::cluster) fn accept_wanted(&mut self, from: NodeId, entries: Vec<SignedEntry>) -> usize {
        let newest = entries.iter().map(|entry| entry.version.0).max().unwrap_or(0);
        let needed = newest.saturating_sub(MAX_VERSION_JUMP);
        self.clock = needed.clamp(self.clock, self.clock.saturating_add(MAX_CLOCK_CATCH_UP));
        self.accept(from, entries)
    }

    /// Adds an entry, and gossips it if `tell` is set. Returns whether it fit into the memory budget.
    fn take(&mut self, entry: SignedEntry, tell: bool) -> bool {
        let entry = Arc::new(entry);
        self.clock = self.clock.max(entry.version.0);
        if !self.evict_for(&entry) {
            // The author is to blame, not the node that has passed the entry on.
            self.refuse(entry.author, EntryRefusal::TooMuch);
            return false;
        }
        if tell {
            self.gossip_queue.add(&entry);
        }
        self.insert(entry);
        true
    }

    /// Evicts entries of the heaviest author if a new entry exceeds the memory budget. Returns `false` if the new entry
    /// itself would be evicted.
    fn evict_for(&mut self, entry: &Arc<SignedEntry>) -> bool {
        let me = self.me();
        let before = self.entries.get(&entry.key);
        if before.is_none() && budget::is_admission(entry) && self.has_max_members() {
            return false;
        }
        let Some(dropped) = self.budget.fit(me, entry, before) else { return false };
        for key in dropped {
            if let Some(author) = self.entries.get(&key).map(|entry| entry.author) {
                self.refuse(author, EntryRefusal::TooMuch);
            }
            self.drop_entry(&key);
        }
        true
    }

    fn has_max_members(&self) -> bool {
        // Removed nodes do not count.
        self.entries.len() >= budget::MAX_CLUSTER_MEMBERS && self.members().count() >= budget::MAX_CLUSTER_MEMBERS
    }

    /// Merges an unknown node's chain of admissions: its own, that of its admitter, and so on. Only admissions by
    /// members count. The first false signature ends the check.
    pub(crate) fn readmit(&mut self, mut chain: Vec<SignedEntry>) {
        chain.retain(|entry| !self.is_forgotten(entry));
        for entry in chain.into_iter().rev() {
            if !matches!(entry.key, EntryKey::Member(_)) {
                return;
            }
            if !self.is_member(&entry.author) {
                continue;
            }
            match self.validate(&entry) {
                Ok(true) => drop(self.take(entry, true)),
                Ok(false) => {}
                Err(_) => return,
            }
        }
    }

    /// Decides whether to take an entry from another node, by its shape, version, author and signature. `false` means
    /// that it is known, superseded, or void since its author's removal. An error says why it is refused.
    ///
    /// A key has an owner if it names a node, which alone may write it. Other keys, such as a network's, are shared.
    fn validate(&self, entry: &SignedEntry) -> Result<bool, EntryRefusal> {
        rules::shape(entry)?;
        if self.is_superseded(entry) {
            return Ok(false);
        }

        if entry.author == self.me() && entry.key.owner().is_some() {
            // Only this node writes such entries. An entry that is newer than the known one means that the
            // node has lost its state, and must take the entry back.
            check_signature(entry)?;
            return Ok(true);
        }

        // Versions are Lamport timestamps. Without this bound, one entry could exhaust the clock.
        if entry.version.0 > self.clock.saturating_add(MAX_VERSION_JUMP) {
            return Err(EntryRefusal::Future);
        }

        // A decision counts by its votes, whoever has written it.
        if let (EntryKey::Decision(number), Some(EntryBody::Decision(decision))) = (entry.key, &entry.body) {
            return self.verify_quorum(number, decision, entry);
        }

        if entry.key.owner().is_some_and(|owner| owner != entry.author) {
            return Err(EntryRefusal::NotTheOwner);
        }
        // A removed node's shared entries and virtual IPs stay valid. Refusing the shared ones would protect nothing,
        // since the member that passes them on could write the same itself.
        let outlives_author = entry.key.owner().is_none() || matches!(entry.key, EntryKey::Vips(..));
        if self.is_removed(&entry.author) && !outlives_author {
            return Ok(false);
        }
        if self.is_by_stranger(entry) {
            return Err(EntryRefusal::Stranger);
        }

        check_signature(entry)?;
        Ok(true)
    }

    /// Whether an entry's author was not admitted, as far as this node knows.
    fn is_by_stranger(&self, entry: &SignedEntry) -> bool {
        let Some(admission) = self.entries.get(&EntryKey::Member(entry.author)) else {
            return !self.outlasts_its_author(entry);
        };
        // A node admits others only after its own admission, and so cannot claim older members.
        budget::is_admission(entry) && budget::is_admission(admission) && entry.version < admission.version
    }

    /// Whether a quorum has signed a decision. The voters are those that the previous decision names.
    fn verify_quorum(&self, number: u64, decision: &QuorumDecision, entry: &SignedEntry) -> Result<bool, EntryRefusal> {
        // A sync brings missing decisions in their order.
        let previous = number.checked_sub(1).and_then(|previous| self.decision(previous));
        let Some(previous) = previous else { return Ok(false) };

        let voters = &previous.change.voters;
        let mut valid_votes = 0;
        for voter in voters {
            if let Some(vote) = decision.votes.get(voter)
                && identity::verify_vote(*voter, vote, number, decision.ballot, &decision.change)
            {
                valid_votes += 1;
            }
        }
        let is_recovery = self.recovering && self.is_member(&entry.author);
        if !is_majority(valid_votes, voters) && !is_recovery {
            return Err(EntryRefusal::TooFewVotes);
        }

        check_signature(entry)?;
        Ok(true)
    }

    /// Returns whether the entry would be taken if its author were a member and could write it. Requests to
    /// join are checked with this first.
    pub(crate) fn is_credible(&self, entry: &SignedEntry) -> bool {
        rules::shape(entry).is_ok()
            && entry.version.0 <= self.clock.saturating_add(MAX_VERSION_JUMP)
            && identity::verify(entry)
    }

    /// Whether a newer entry is known, or the owner has deleted this one.
    pub(super) fn is_superseded(&self, entry: &SignedEntry) -> bool {
        let newer = self.entries.get(&entry.key).is_some_and(|old| !entry.supersedes(old));
        newer
            || self.is_collected(&entry.key, entry.version)
            || self.is_unused(&entry.key)
            || self.is_given_again(entry)
            || self.is_orphan(&entry.key)
    }

    fn refuse(&mut self, from: NodeId, refusal: EntryRefusal) {
        *self.refused.entry((from, refusal)).or_default() += 1;
    }
}
