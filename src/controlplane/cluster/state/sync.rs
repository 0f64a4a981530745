//! Schedules replication: gossip over UDP, and anti-entropy syncs with one peer over TCP.

use std::net::SocketAddr;
use std::time::Duration;

use rand_core::Rng;
use vxmesh_datapath::core::Now;

use super::idle::IDLE_CHECK_INTERVAL;
use super::measure::rtt::PeerTimeout;
use super::{CallPurpose, ClusterState, GossipPacket, SyncFailure, SyncProgress, UnansweredSeeks};
use crate::cluster::entry::{EntryKey, ExtensionKey, NodeId, SignedEntry};
use crate::cluster::extensions::{RULE_EDIT_KIND, RULE_PAGE_KIND};
use crate::cluster::membership::{GOSSIP_FAN_OUT, GOSSIP_INTERVAL, MAX_GOSSIP_PAYLOAD};
use crate::cluster::replica::{MAX_DATAGRAMS_PER_ROUND, SyncStep};
use crate::cluster::rpc::{RpcRequest, RpcResponse};

/// The time between two syncs with a random node.
pub(super) const ANTI_ENTROPY_INTERVAL: Duration = Duration::from_secs(5);
/// The most rounds in a sync. Two carry about a megabyte: more than all nodes may write.
const MAX_SYNC_ROUNDS: u16 = 2048;
/// The time after a gossip round that was full. At the usual pace, a thousand new entries would take over 10 s.
pub(super) const BUSY_GOSSIP_INTERVAL: Duration = Duration::from_millis(20);

/// How many further members hear of a change of rules from its author.
const RULES_FAN_OUT: usize = 32;

/// About how many members sync at once with one that has joined or come back.
const SYNCS_WITH_NEW_MEMBER: u64 = 8;
/// How long a member counts as one that has just joined.
const NEW_MEMBER_PERIOD: Duration = Duration::from_secs(3);
/// A node that gets this many new entries in one message is catching up.
const MIN_CATCH_UP_ENTRIES: usize = 256;
/// How long a node waits for the next such message, which takes three requests.
const CATCH_UP_PART_TIMEOUT: PeerTimeout =
    PeerTimeout { floor: Duration::from_secs(2), rtos: 16, ceiling: Duration::from_secs(25) };

/// The time between two connections to lost members.
const LOST_MEMBER_SYNC_INTERVAL: Duration = Duration::from_millis(800);
/// The longest time between two connections to one lost member. If the sides of a partition have different keys, only a
/// connection heals it, and that is to happen within half a minute.
const MAX_LOST_MEMBER_BACKOFF: Duration = Duration::from_secs(16);
/// The most admissions in a request to join again: this node's, that of its admitter, and so on.
const MAX_ADMISSION_CHAIN: usize = 64;

/// The time from a failed sync to the next one.
const SYNC_RETRY_INTERVAL: Duration = Duration::from_millis(800);

fn is_live_rule(entry: &SignedEntry) -> bool {
    matches!(entry.key, EntryKey::Extension(ExtensionKey { kind: RULE_PAGE_KIND | RULE_EDIT_KIND, .. }))
        && entry.body.is_some()
}

impl ClusterState {
    /// Runs one round of gossip: sends the queued entries to some random members. Returns whether the round has used
    /// all its datagrams, so that more entries may be waiting.
    pub(super) fn gossip(&mut self) -> bool {
        // After a failed write to the disk, no new entries may leave this node.
        if self.local.store_failed || !self.local.replica.has_gossip() {
            return false;
        }
        let up = self.up();
        let hosts = up.len();
        let targets = self.local.choose(up, GOSSIP_FAN_OUT);
        if targets.is_empty() {
            return false;
        }

        let (datagrams, oversize) = self.local.replica.take_gossip(MAX_GOSSIP_PAYLOAD, hosts, targets.len());
        let is_full = datagrams.len() == MAX_DATAGRAMS_PER_ROUND;

        // Entries that fit into no datagram go by RPC.
        if !oversize.is_empty() {
            for to in &targets {
                let request = RpcRequest::Exchange { entries: oversize.clone(), want: Vec::new() };
                self.local.call(*to, CallPurpose::Push, request);
            }
        }

        // This node's own firewall rules go to further members, so that a new deny rule holds everywhere sooner.
        for news in &datagrams {
            self.gossip_own_rules(news, &targets);
        }

        let addresses: Vec<SocketAddr> = targets.iter().filter_map(|id| self.local.control_of(id)).collect();
        for news in datagrams.into_iter().map(GossipPacket::News) {
            for address in &addresses {
                self.local.send(*address, &news);
            }
        }
        is_full
    }

    /// Sends this node's rules among `news` to members that are not `told` already. Plain gossip misses one of ten
    /// hosts for a round or two now and then, and a deny would hold there 0.4 s late.
    fn gossip_own_rules(&mut self, news: &[SignedEntry], told: &[NodeId]) {
        let own_rules = news.iter().filter(|entry| entry.author == self.me() && is_live_rule(entry));
        let rules: Vec<SignedEntry> = own_rules.cloned().collect();
        if rules.is_empty() {
            return;
        }

        let news = GossipPacket::News(rules);
        let mut others = self.up();
        others.retain(|id| !told.contains(id));
        for id in self.local.choose(others, RULES_FAN_OUT) {
            if let Some(to) = self.local.control_of(&id) {
                self.local.send(to, &news);
            }
        }
    }

    /// Syncs with a node that has just come up, or with a random one that is up. When many hosts stop at once, SWIM
    /// counts them as up for a minute. So after its start, or a failed sync, a node takes one that it has just heard.
    pub(super) fn sync_with_someone(&mut self, now: Now) {
        if self.local.store_failed {
            return;
        }
        if let Some(peer) = self.choose_sync_peer(now) {
            self.last_sync = now;
            self.local.sync(peer, SyncProgress::default());
        }
    }

    fn choose_sync_peer(&mut self, now: Now) -> Option<NodeId> {
        if self.needs_live_peer
            && let Some(heard) = self.last_heard
            && self.is_up(&heard)
        {
            self.needs_live_peer = false;
            self.sync_soon.retain(|id| *id != heard);
            return Some(heard);
        }

        if let Some(scheduled) = self.sync_soon.pop_front() {
            return Some(scheduled);
        }

        // A path at rest is left alone, unless this node has not synced with anybody for long.
        let random = self.local.choose(self.local.up(), 1).pop();
        let is_overdue = now >= self.last_sync + IDLE_CHECK_INTERVAL;
        random.filter(|id| is_overdue || !self.local.idle.is_resting(id))
    }

    /// Schedules a sync with a node that has just come up, or knows this node again.
    pub(super) fn sync_soon(&mut self, now: Now, with: NodeId) {
        if self.sync_soon.len() < 4 && !self.sync_soon.contains(&with) && self.catching_up_with(now).is_none() {
            self.sync_soon.push_back(with);
            self.next_sync = self.next_sync.min(now + self.local.jittered(GOSSIP_INTERVAL));
        }
    }

    /// Returns the request of this member to be admitted again, by the token. Members that were away when this node
    /// was admitted may not know it, if all who could tell them are gone.
    pub fn join_request(&self) -> RpcRequest {
        let me = self.me();
        let keys = self.local.replica.admission(me).take(MAX_ADMISSION_CHAIN).map(EntryKey::Member);
        let entries = std::iter::once(EntryKey::Node(me)).chain(keys);
        RpcRequest::Join {
            exchange: self.local.replica.identity().x25519_public(),
            entries: entries.filter_map(|key| self.local.replica.entry(&key).cloned()).collect(),
        }
    }

    /// Syncs with a member that does not answer datagrams. The member may have other keys, or not know this node.
    /// A connection needs no ring. Connections without an answer back off, since a laptop may sleep for days.
    pub(super) fn sync_with_lost_member(&mut self, now: Now, to: NodeId) {
        let is_backing_off = self.unanswered_seeks.get(&to).is_some_and(|seeks| now < seeks.next);
        if now < self.next_seek || is_backing_off || self.catching_up_with(now).is_some() {
            return;
        }
        let is_new = self.local.admitted.get(&to).is_some_and(|since| now < *since + NEW_MEMBER_PERIOD);
        if !is_new || self.is_among_first_to_sync() {
            self.next_seek = now + self.local.jittered(LOST_MEMBER_SYNC_INTERVAL);
            self.local.sync(to, SyncProgress::default());

            // Each pause is a quarter longer than the last, so a short outage still heals at once.
            let seeks = self.unanswered_seeks.entry(to).or_insert(UnansweredSeeks { since: now, next: now });
            seeks.next = now + (now.saturating_sub(seeks.since) / 4).min(MAX_LOST_MEMBER_BACKOFF);
        }
    }

    /// Takes the next step of an anti-entropy sync with `peer`, after its response to a request for digests.
    ///
    /// A sync makes passes over the keys of all replicated entries, one part of the keys at a time. For each part it
    /// narrows down where the digests differ, and then exchanges those entries.
    pub(super) fn compare(&mut self, now: Now, peer: NodeId, mut progress: SyncProgress, response: &RpcResponse) {
        match self.local.replica.continue_sync(progress.resume_after, response) {
            // It is not yet known which entries of this part differ, so ask for finer digests.
            Some(SyncStep::Narrow(request)) if progress.rounds < MAX_SYNC_ROUNDS => {
                progress.rounds += 1;
                self.local.call(peer, CallPurpose::Digests(progress), request);
            }
            Some(SyncStep::Compared { differs, exchange, end }) => {
                // Only the digests at the start of a pass cover all entries.
                if progress.resume_after.is_none() {
                    self.note_whether_peer_differs(now, peer, differs);
                }
                self.finish_sync_part(peer, progress, exchange, end);
            }
            _ => self.sync_failed(now, peer, Some(response)),
        }
    }

    fn note_whether_peer_differs(&mut self, now: Now, peer: NodeId, differs: bool) {
        if !self.local.replica.is_member(&peer) {
            return;
        }
        if differs {
            self.differing.insert(peer, now);
        } else {
            self.differing.remove(&peer);
        }
    }

    /// Goes on after one part of the keys is compared. `exchange` is the request for its differing entries, with their
    /// number. `end` is the part's last key, or `None` if the part ends a pass over all keys.
    fn finish_sync_part(
        &mut self,
        peer: NodeId,
        mut progress: SyncProgress,
        exchange: Option<(RpcRequest, usize)>,
        end: Option<EntryKey>,
    ) {
        progress.differing += exchange.as_ref().map_or(0, |(_, count)| *count);

        // Entries that did not fit into a message need another pass, for as long as each pass leaves fewer of them.
        let is_converging = progress.differing_in_last_pass.is_none_or(|last| progress.differing < last);
        let needs_another_pass = progress.differing > 0 && is_converging;
        let is_finished = end.is_none() && !needs_another_pass;
        if is_finished || progress.rounds >= MAX_SYNC_ROUNDS {
            return self.sync_succeeded(peer);
        }

        let progress = progress.after(end);
        if let Some((request, _)) = exchange {
            self.local.call(peer, CallPurpose::Exchange(progress), request);
        } else {
            self.local.sync(peer, progress);
        }
    }

    fn sync_succeeded(&mut self, peer: NodeId) {
        self.counters.syncs += 1;
        self.sync_watch.on_success(&peer);
        self.catching_up.take_if(|(source, _)| *source == peer);
    }

    /// Takes the entries that a sync has asked for, and continues it.
    pub(super) fn exchanged(&mut self, now: Now, to: NodeId, at: SyncProgress, entries: Vec<SignedEntry>) {
        let new = self.local.replica.accept_wanted(to, entries);
        self.record_sync_progress(now, to, new);
        self.local.sync(to, at);
    }

    /// Records how many new entries a member's message has brought, in a sync that either side has begun. Of several
    /// members that send many, the first stays the source.
    pub(super) fn record_sync_progress(&mut self, now: Now, from: NodeId, new: usize) {
        if new >= MIN_CATCH_UP_ENTRIES && self.catching_up_with(now).is_none_or(|source| source == from) {
            self.catching_up = Some((from, now + self.local.timeout_for(&from, CATCH_UP_PART_TIMEOUT)));
            self.sync_soon.clear();
        }
    }

    /// The member from which this node is getting many entries. Meanwhile, other syncs would carry the same entries
    /// again, so the node begins only the periodic ones, and refuses those of other members.
    pub(super) fn catching_up_with(&self, now: Now) -> Option<NodeId> {
        self.catching_up.filter(|(_, until)| now < *until).map(|(source, _)| source)
    }

    /// Whether to sync with a member that has appeared. All members see it at the same time, and a few are enough.
    pub(super) fn is_among_first_to_sync(&mut self) -> bool {
        let up = self.local.membership.up().count() as u64;
        up <= SYNCS_WITH_NEW_MEMBER || self.local.rng.next_u64() % up < SYNCS_WITH_NEW_MEMBER
    }

    /// If a member that is up has not answered, another sync follows within a second.
    pub(super) fn sync_failed(&mut self, now: Now, to: NodeId, response: Option<&RpcResponse>) {
        self.counters.failed_syncs += 1;
        self.sync_watch.on_failure(&self.local, now, to, response);
        self.catching_up.take_if(|(source, _)| *source == to);
        if self.is_up(&to) {
            // A member that sends many datagrams, and refuses syncs, must not get all of them.
            self.needs_live_peer |= self.last_heard != Some(to);
            let soon = self.local.jittered(SYNC_RETRY_INTERVAL);
            self.next_sync = self.next_sync.min(now + soon);
        }
    }

    /// The members that answer, but with which no sync has succeeded for up to half a minute.
    pub fn out_of_sync(&self, now: Now) -> impl Iterator<Item = (NodeId, SyncFailure)> {
        self.sync_watch.out_of_sync(now).filter(|(id, _)| self.is_up(id))
    }

    /// Members whose entries differed from this node's in the last sync, by id. After half a minute a result is stale,
    /// because both nodes have synced with others since.
    pub fn differing(&self, now: Now) -> impl Iterator<Item = NodeId> {
        let fresh = self.differing.iter().filter(move |(_, at)| now.saturating_sub(**at) <= 6 * ANTI_ENTROPY_INTERVAL);
        fresh.map(|(id, _)| *id)
    }
}
