//! Anti-entropy: two nodes compare digests, then the keys of the realms that differ, and exchange only
//! entries that differ.

use std::collections::{BTreeMap, BTreeSet};

use super::super::entry::{EntryKey, EntryVersion, NodeId, Realm, SignedEntry};
use super::super::rpc::{RpcRequest, RpcResponse, SyncSummaries};
use super::Replica;
use super::rumours::encoded_len;

/// The most bytes of entries in one message. The rest follows in the next round.
const MAX_SYNC_BATCH_BYTES: usize = 1 << 20;
/// The most keys in one summary: about a megabyte. The rest follows in another part.
const MAX_SUMMARY_KEYS: usize = 1 << 13;
/// The most keys to ask for at once. No summary has more.
const MAX_WANTED_KEYS: usize = MAX_SUMMARY_KEYS;

impl Replica {
    /// Returns the request of the first round, about the keys after `behind`.
    pub fn ask_digests(&self, behind: Option<EntryKey>) -> RpcRequest {
        RpcRequest::Digests { realms: self.digests().collect(), behind: behind.map(Box::new) }
    }

    /// Answers the first round.
    pub fn answer_digests(&self, theirs: &[(Realm, u64)], behind: Option<EntryKey>) -> SyncSummaries {
        let theirs: BTreeMap<Realm, u64> = theirs.iter().copied().collect();
        let mine = &self.digests;
        let all: BTreeSet<Realm> = mine.keys().chain(theirs.keys()).copied().collect();
        let differ =
            |realm: &Realm| mine.get(realm) != theirs.get(realm) && behind.is_none_or(|key| key.realm() <= *realm);
        let mut of_realm: BTreeMap<Realm, Vec<&SignedEntry>> =
            all.into_iter().filter(differ).map(|realm| (realm, Vec::new())).collect();
        for entry in self.entries.values().filter(|e| sorts_after(&e.key, behind)) {
            if let Some(entries) = of_realm.get_mut(&entry.key.realm()) {
                entries.push(entry);
            }
        }
        let mut part = SyncSummaries { realms: Vec::new(), have: Vec::new(), end: None };
        for (realm, entries) in of_realm {
            let room = MAX_SUMMARY_KEYS - part.have.len();
            if room == 0 {
                break;
            }
            part.realms.push(realm);
            let fitting = entries.iter().take(room);
            part.have.extend(fitting.map(|e| (e.key, e.version, e.fingerprint())));
            if entries.len() >= room {
                part.end = entries.get(room - 1).map(|last| last.key);
            }
        }
        part
    }

    /// Returns the request of the second round, and how many entries differ. `None` if none differs. The
    /// request may be about only some of them. `part` is the other node's answer about the keys after
    /// `behind`.
    pub fn ask_exchange(&self, behind: Option<EntryKey>, part: &SyncSummaries) -> Option<(RpcRequest, usize)> {
        let have = &part.have;
        let theirs: BTreeMap<EntryKey, (EntryVersion, u64)> = have.iter().map(|(k, v, f)| (*k, (*v, *f))).collect();
        // The version does not tell which of two entries counts if both have the same version, or if they are
        // about a service or an admission. Both nodes then send theirs.
        let unclear = |e: &SignedEntry, version: EntryVersion, fingerprint: u64| {
            let undecided = e.version == version || matches!(e.key, EntryKey::Service(_) | EntryKey::Member(_));
            undecided && e.fingerprint() != fingerprint
        };
        let newer = |e: &&SignedEntry| match theirs.get(&e.key) {
            None => true,
            Some((version, print)) => e.version > *version || unclear(e, *version, *print),
        };
        let older = |key: &EntryKey, version: EntryVersion, print: u64| match self.entries.get(key) {
            None => !self.is_dead(key, version),
            Some(e) => e.version < version || unclear(e, version, print),
        };
        let realms: BTreeSet<Realm> = part.realms.iter().copied().collect();
        let in_part = |e: &&SignedEntry| {
            let beyond = part.end.is_some() && sorts_after(&e.key, part.end);
            realms.contains(&e.key.realm()) && sorts_after(&e.key, behind) && !beyond
        };
        let mine = self.entries().filter(in_part);
        let news: Vec<&SignedEntry> = mine.filter(newer).collect();
        let mut want: Vec<EntryKey> = have.iter().filter(|(k, v, p)| older(k, *v, *p)).map(|(k, ..)| *k).collect();
        let differing = news.len() + want.len();
        want.truncate(MAX_WANTED_KEYS);
        let entries = batch(news.into_iter());
        (differing > 0).then_some((RpcRequest::Exchange { entries, want }, differing))
    }

    /// Answers the second round.
    pub fn answer_exchange(&mut self, from: NodeId, entries: Vec<SignedEntry>, want: &[EntryKey]) -> RpcResponse {
        self.accept(from, entries);
        RpcResponse::Entries(batch(want.iter().filter_map(|key| self.entry(key))))
    }

    /// Whether an entry that this node does not have is known to be deleted.
    fn is_dead(&self, key: &EntryKey, version: EntryVersion) -> bool {
        let removed = key.owner().is_some_and(|owner| self.is_removed(&owner));
        (removed && !matches!(key, EntryKey::Vips(..)))
            || self.is_under_floor(key, version)
            || self.is_unused(key)
            || self.is_orphan(key)
    }
}

/// Whether a key comes after another in the order of a sync: by realm, then by key.
fn sorts_after(key: &EntryKey, other: Option<EntryKey>) -> bool {
    other.is_none_or(|other| (key.realm(), key) > (other.realm(), &other))
}

/// Returns as many entries as fit into a message. Authors with few entries come first. Otherwise, a node
/// without room for one author's entries would get only these, in each message again.
fn batch<'a>(entries: impl Iterator<Item = &'a SignedEntry>) -> Vec<SignedEntry> {
    let mut said: BTreeMap<NodeId, usize> = BTreeMap::new();
    let up_to = |entry: &'a SignedEntry| {
        let len = encoded_len(entry);
        let said = said.entry(entry.author).or_default();
        *said += len;
        (*said, len, entry)
    };
    let mut order: Vec<(usize, usize, &SignedEntry)> = entries.map(up_to).collect();
    order.sort_by_key(|(said, ..)| *said);
    let mut left = MAX_SYNC_BATCH_BYTES;
    let fits = |(_, len, _): &(usize, usize, &SignedEntry)| {
        let fits = *len <= left;
        left = left.saturating_sub(*len);
        fits
    };
    let mut batch: Vec<SignedEntry> = order.into_iter().take_while(fits).map(|(.., entry)| entry.clone()).collect();
    batch.sort_unstable_by_key(|entry| entry.key);
    batch
}
