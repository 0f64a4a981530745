//! Anti-entropy: two nodes compare digests, then the keys where the digests differ, and exchange only entries that
//! differ.
//!
//! Nodes compare the digests of groups, then those of buckets (`buckets`): equal tables cost one small message, and a
//! difference costs the keys of its bucket. A node of 0.10 compares the digests of realms with a member whose
//! description it lacks, so that request is answered too.

use std::collections::{BTreeMap, BTreeSet};

use super::super::entry::{EntryKey, EntryVersion, NodeId, Realm, SignedEntry};
use super::super::rpc::{BucketSummaries, RpcRequest, RpcResponse, SyncSummaries};
use super::Replica;
use super::buckets::{bucket_of, buckets_in};
use super::gossip_queue::encoded_len;
use crate::compact::{CollectBTree, OrderBy};

/// The most bytes of entries in one message. The rest follows in the next round.
const MAX_SYNC_BATCH_BYTES: usize = 1 << 20;
/// The most keys in one summary: about a megabyte. The rest follows in another part.
const MAX_SUMMARY_KEYS: usize = 1 << 13;
/// The most keys to ask for at once. No summary has more.
const MAX_WANTED_KEYS: usize = MAX_SUMMARY_KEYS;
/// The most keys in a summary of buckets. Their entries usually fit into one message, so that a new member gets all
/// entries in one pass.
const MAX_BUCKET_SUMMARY_KEYS: usize = 2048;

/// What follows from an answer in a sync.
#[derive(Debug)]
pub enum SyncStep {
    /// Send this request, about the same keys.
    Narrow(RpcRequest),
    /// A part of the keys is compared.
    Compared {
        /// Whether any digest has differed.
        differs: bool,
        /// The request for differing entries, and their number.
        exchange: Option<(RpcRequest, usize)>,
        /// The last key of the part. `None` if no further part follows.
        end: Option<EntryKey>,
    },
}

impl Replica {
    /// Returns the first request about the keys after `behind`.
    pub(crate) fn begin_sync(&self, behind: Option<EntryKey>) -> RpcRequest {
        RpcRequest::GroupDigests { digests: self.buckets.group_digests().to_vec(), behind: behind.map(Box::new) }
    }

    /// Takes an answer about the keys after `behind`. `None` if it is no comparison.
    pub(crate) fn continue_sync(&self, behind: Option<EntryKey>, response: &RpcResponse) -> Option<SyncStep> {
        match response {
            RpcResponse::BucketDigests(groups) => Some(self.compare_bucket_digests(behind, groups)),
            RpcResponse::BucketKeys(part) => Some(self.compare_bucket_keys(behind, part)),
            _ => None,
        }
    }

    /// Asks for the keys of those buckets whose digests differ. `groups` has the other node's digests, by group.
    fn compare_bucket_digests(&self, behind: Option<EntryKey>, groups: &[(u8, Vec<u64>)]) -> SyncStep {
        let first_bucket = behind.as_ref().map_or(0, bucket_of);
        let mut buckets = BTreeSet::new();
        for (group, digests) in groups {
            for (bucket, their_digest) in buckets_in(*group).zip(digests) {
                if bucket >= first_bucket && self.buckets.digest(bucket) != *their_digest {
                    buckets.insert(bucket);
                }
            }
        }

        if buckets.is_empty() {
            return SyncStep::Compared { differs: false, exchange: None, end: None };
        }
        SyncStep::Narrow(RpcRequest::BucketKeys { buckets, behind: behind.map(Box::new) })
    }

    /// Compares the other node's keys of some buckets with this node's, as far as the summary goes.
    fn compare_bucket_keys(&self, behind: Option<EntryKey>, part: &BucketSummaries) -> SyncStep {
        let last = part.end.map(|key| (bucket_of(&key), key));
        let own_entries = self
            .entries_in(&part.buckets, behind)
            .take_while(|(bucket, entry)| last.is_none_or(|last| (*bucket, entry.key) <= last))
            .map(|(_, entry)| entry);
        let exchange = self.exchange_for(&part.have, own_entries);
        SyncStep::Compared { differs: true, exchange, end: part.end }
    }

    /// Answers [`RpcRequest::GroupDigests`].
    pub(crate) fn answer_group_digests(&self, theirs: &[u64], behind: Option<EntryKey>) -> RpcResponse {
        let first_bucket = behind.as_ref().map_or(0, bucket_of);
        let digest_pairs = self.buckets.group_digests().iter().zip(theirs);
        let mut differing = Vec::new();
        for (group, (own_digest, their_digest)) in (0..=u8::MAX).zip(digest_pairs) {
            if own_digest != their_digest && buckets_in(group).end > first_bucket {
                let digests = buckets_in(group).map(|bucket| self.buckets.digest(bucket)).collect();
                differing.push((group, digests));
            }
        }
        RpcResponse::BucketDigests(differing)
    }

    /// Answers [`RpcRequest::BucketKeys`].
    pub(crate) fn answer_bucket_keys(&self, buckets: BTreeSet<u16>, behind: Option<EntryKey>) -> RpcResponse {
        let part = self.entries_in(&buckets, behind).take(MAX_BUCKET_SUMMARY_KEYS);
        let have: Vec<_> = part.map(|(_, entry)| summary_of(entry)).collect();
        let end = have.last().filter(|_| have.len() == MAX_BUCKET_SUMMARY_KEYS).map(|(key, ..)| *key);
        RpcResponse::BucketKeys(BucketSummaries { buckets, have, end })
    }

    /// The entries of some buckets after `behind`, by bucket and key.
    fn entries_in<'a>(
        &'a self,
        buckets: &'a BTreeSet<u16>,
        behind: Option<EntryKey>,
    ) -> impl Iterator<Item = (u16, &'a SignedEntry)> {
        let behind = behind.map(|key| (bucket_of(&key), key));
        buckets.iter().flat_map(move |at| self.buckets.entries(*at, behind).map(move |entry| (*at, entry)))
    }

    /// Answers [`RpcRequest::Digests`], in which a node of 0.10 sends a digest for each realm of the replicated
    /// entries. A realm is the entries of one network, or those of the cluster as a whole. The answer lists this node's
    /// keys and versions in the realms whose digests differ, so that the other node can tell which entries to exchange.
    ///
    /// A long list is sent in parts. `resume_after` is the last key of the previous part, and `None` for the first
    /// part.
    pub(crate) fn answer_digests(&self, theirs: &[(Realm, u64)], resume_after: Option<EntryKey>) -> SyncSummaries {
        let mut part = SyncSummaries { realms: Vec::new(), have: Vec::new(), end: None };
        for (realm, entries) in self.entries_of_differing_realms(theirs, resume_after) {
            let room = MAX_SUMMARY_KEYS - part.have.len();
            part.realms.push(realm);
            part.have.extend(entries.iter().take(room).map(|entry| summary_of(entry)));

            if part.have.len() == MAX_SUMMARY_KEYS {
                // This part is full. The next one begins after its last key.
                part.end = part.have.last().map(|(key, ..)| *key);
                break;
            }
        }
        part
    }

    /// Returns this node's entries after `resume_after`, for each realm whose digest differs from `theirs`. A realm
    /// that only the other node has is there too, without entries.
    fn entries_of_differing_realms(
        &self,
        theirs: &[(Realm, u64)],
        resume_after: Option<EntryKey>,
    ) -> BTreeMap<Realm, Vec<&SignedEntry>> {
        let theirs: BTreeMap<Realm, u64> = theirs.iter().copied().into_map();
        let mut differing: BTreeMap<Realm, Vec<&SignedEntry>> = BTreeMap::new();
        for realm in self.digests.keys().chain(theirs.keys()) {
            let is_in_earlier_part = resume_after.is_some_and(|key| *realm < key.realm());
            if !is_in_earlier_part && self.digests.get(realm) != theirs.get(realm) {
                differing.insert(*realm, Vec::new());
            }
        }
        if differing.is_empty() {
            return differing;
        }

        for entry in self.entries().filter(|entry| sorts_after(&entry.key, resume_after)) {
            if let Some(entries) = differing.get_mut(&entry.key.realm()) {
                entries.push(entry);
            }
        }
        differing
    }

    /// Builds the second round of anti-entropy for one part of the key space. `their_keys` lists the other node's
    /// entries in that part, each as key, version and fingerprint (a hash). `mine` are this node's entries in the same
    /// part.
    ///
    /// Returns a request that sends what the other node lacks or has in an older version, and asks for what this node
    /// lacks or has in an older version. With it comes the number of such differences, which may be more than the
    /// request holds. Returns `None` if there are none.
    fn exchange_for<'a>(
        &self,
        their_keys: &[(EntryKey, EntryVersion, u64)],
        mine: impl Iterator<Item = &'a SignedEntry>,
    ) -> Option<(RpcRequest, usize)> {
        let mut theirs = BTreeMap::new();
        for &(key, version, fingerprint) in their_keys {
            theirs.insert(key, (version, fingerprint));
        }

        // An entry is undecided if the fingerprints differ, but the versions do not tell which copy wins. It is then
        // both sent and asked for.
        let mut to_send = Vec::new();
        for entry in mine {
            let is_news = match theirs.get(&entry.key) {
                None => true,
                Some(&(version, fingerprint)) => entry.version > version || is_undecided(entry, version, fingerprint),
            };
            if is_news {
                to_send.push(entry);
            }
        }

        let mut want = Vec::new();
        for &(key, version, fingerprint) in their_keys {
            let is_wanted = match self.entries.get(&key) {
                // Do not fetch an entry that this node knows to be deleted.
                None => !self.is_dead(&key, version),
                Some(entry) => entry.version < version || is_undecided(entry, version, fingerprint),
            };
            if is_wanted {
                want.push(key);
            }
        }

        let differing = to_send.len() + want.len();
        if differing == 0 {
            return None;
        }
        want.truncate(MAX_WANTED_KEYS);
        Some((RpcRequest::Exchange { entries: batch(to_send.into_iter()), want }, differing))
    }

    /// Answers the second round.
    pub(crate) fn answer_exchange(
        &mut self,
        from: NodeId,
        entries: Vec<SignedEntry>,
        want: &[EntryKey],
    ) -> RpcResponse {
        self.accept(from, entries);
        RpcResponse::Entries(batch(want.iter().filter_map(|key| self.entry(key))))
    }

    /// Whether an entry that this node does not have is known to be deleted.
    fn is_dead(&self, key: &EntryKey, version: EntryVersion) -> bool {
        let removed = key.owner().is_some_and(|owner| self.is_removed(&owner));
        (removed && !matches!(key, EntryKey::Vips(..)))
            || self.is_collected(key, version)
            || self.is_unused(key)
            || self.is_orphan(key)
    }
}

fn summary_of(entry: &SignedEntry) -> (EntryKey, EntryVersion, u64) {
    (entry.key, entry.version, entry.fingerprint())
}

/// Whether another node has a different entry under this key, and the versions do not tell which one counts: they are
/// equal, or the entries are about a service or an admission. Both nodes then send theirs.
fn is_undecided(own: &SignedEntry, their_version: EntryVersion, their_fingerprint: u64) -> bool {
    let has_own_merge_rule = matches!(own.key, EntryKey::Service(_) | EntryKey::Member(_));
    (own.version == their_version || has_own_merge_rule) && own.fingerprint() != their_fingerprint
}

/// Whether a key comes after another in the order of a sync: by realm, then by key.
fn sorts_after(key: &EntryKey, other: Option<EntryKey>) -> bool {
    other.is_none_or(|other| (key.realm(), key) > (other.realm(), &other))
}

/// Returns as many entries as fit into one message of anti-entropy, whose bytes are shared fairly among their authors.
///
/// The receiver has a memory budget, and when that is full it drops entries of the author that uses most. These then
/// differ again in each round. If they could fill the message, the entries of other authors would never arrive.
fn batch<'a>(entries: impl Iterator<Item = &'a SignedEntry>) -> Vec<SignedEntry> {
    // An entry's rank is the bytes of its author's entries up to and including this one.
    let mut bytes_by_author: BTreeMap<NodeId, usize> = BTreeMap::new();
    let mut ranked = Vec::new();
    for entry in entries {
        let len = encoded_len(entry);
        let author_bytes = bytes_by_author.entry(entry.author).or_default();
        *author_bytes += len;
        ranked.push((*author_bytes, len, entry));
    }
    ranked.order_by_key(|(rank, ..)| *rank);

    let mut batch = Vec::new();
    let mut room = MAX_SYNC_BATCH_BYTES;
    for (_, len, entry) in ranked {
        if len > room {
            break;
        }
        room -= len;
        batch.push(entry.clone());
    }

    // The rank only selects the entries. The message lists them by key, the order in which the receiver merges them.
    batch.order_by_key(|entry| entry.key);
    batch
}
