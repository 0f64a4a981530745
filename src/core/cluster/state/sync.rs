//! Schedules replication: gossip over UDP, and anti-entropy syncs with one peer over TCP.

use std::net::SocketAddr;
use std::time::Duration;

use super::{CallPurpose, ClusterState, GossipPacket, SyncProgress};
use crate::core::Now;
use crate::core::cluster::entry::{EntryKey, NodeId};
use crate::core::cluster::membership::{GOSSIP_FAN_OUT, GOSSIP_INTERVAL, MAX_GOSSIP_PAYLOAD};
use crate::core::cluster::rpc::{RpcRequest, SyncSummaries};

/// The time between two syncs with a random node.
pub(super) const ANTI_ENTROPY_INTERVAL: Duration = Duration::from_secs(5);
/// The most rounds in a sync, about a megabyte each: more than all nodes may write.
const MAX_SYNC_ROUNDS: u16 = 1024;

/// The time between two connections to lost members.
const LOST_MEMBER_SYNC_INTERVAL: Duration = Duration::from_millis(800);
/// The most admissions in a request to join again: this node's, that of its admitter, and so on.
const MAX_ADMISSION_CHAIN: usize = 64;

/// The time from a failed sync to the next one.
const SYNC_RETRY_INTERVAL: Duration = Duration::from_millis(800);

impl ClusterState {
    /// Sends fresh entries to some random members.
    pub(super) fn gossip(&mut self) {
        if self.local.store_failed {
            return;
        }
        let (hosts, targets) = (self.up().len(), self.local.choose(self.up(), GOSSIP_FAN_OUT));
        if targets.is_empty() {
            return;
        }
        let (packed, long) = self.local.replica.rumours(MAX_GOSSIP_PAYLOAD, hosts, targets.len());
        for to in &targets {
            if !long.is_empty() {
                let request = RpcRequest::Exchange { entries: long.clone(), want: Vec::new() };
                self.local.call(*to, CallPurpose::Push, request);
            }
        }
        let targets: Vec<SocketAddr> = targets.iter().filter_map(|id| self.local.control_of(id)).collect();
        for news in packed.into_iter().map(GossipPacket::News) {
            targets.iter().for_each(|to| self.local.send(*to, &news));
        }
    }

    /// Syncs with a node that has just come up, or with a random one that is up.
    pub(super) fn sync_with_someone(&mut self) {
        if self.local.store_failed {
            return;
        }
        let anyone = || self.local.choose(self.local.up(), 1).pop();
        if let Some(to) = self.sync_soon.pop_front().or_else(anyone) {
            self.local.sync(to, SyncProgress::default());
        }
    }

    /// Schedules a sync with a node that has just come up, or knows this node again.
    pub(super) fn sync_soon(&mut self, now: Now, with: NodeId) {
        if self.sync_soon.len() < 4 && !self.sync_soon.contains(&with) {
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
            exchange: self.local.replica.identity().exchange_public(),
            entries: entries.filter_map(|key| self.local.replica.entry(&key).cloned()).collect(),
        }
    }

    /// Syncs with a member that does not answer datagrams. The member may have other keys, or not know this node.
    /// A connection needs no ring.
    pub(super) fn sync_with_lost_member(&mut self, now: Now, to: NodeId) {
        if now >= self.next_seek {
            self.next_seek = now + self.local.jittered(LOST_MEMBER_SYNC_INTERVAL);
            self.local.sync(to, SyncProgress::default());
        }
    }

    /// Anti-entropy: exchanges the differing entries of one part, and continues with the next part.
    pub(super) fn compare(&mut self, now: Now, to: NodeId, mut at: SyncProgress, part: &SyncSummaries) {
        if at.behind.is_none() && self.local.replica.is_member(&to) {
            self.differing.remove(&to);
            self.differing.extend((!part.realms.is_empty()).then_some((to, now)));
        }
        let exchange = self.local.replica.ask_exchange(at.behind, part);
        at.differing += exchange.as_ref().map_or(0, |(_, count)| *count);
        // Entries that did not fit into a message follow in another pass, as long as fewer differ.
        let fewer = at.before.is_none_or(|before| at.differing < before);
        let ends = part.end.is_none() && (at.differing == 0 || !fewer);
        if ends || at.rounds >= MAX_SYNC_ROUNDS {
            self.counters.syncs += 1;
            return;
        }
        let at = at.after(part.end);
        match exchange {
            Some((request, _)) => drop(self.local.call(to, CallPurpose::Exchange(at), request)),
            None => self.local.sync(to, at),
        }
    }

    /// If a member that is up has not answered, another sync follows within a second.
    pub(super) fn sync_failed(&mut self, now: Now, to: NodeId) {
        self.counters.failed_syncs += 1;
        if self.is_up(&to) {
            let soon = self.local.jittered(SYNC_RETRY_INTERVAL);
            self.next_sync = self.next_sync.min(now + soon);
        }
    }

    /// Members whose entries differed from this node's in the last sync, by id. After half a minute a result is stale,
    /// because both nodes have synced with others since.
    pub fn differing(&self, now: Now) -> impl Iterator<Item = NodeId> {
        let fresh = move |at: Now| now.saturating_sub(at) <= 6 * ANTI_ENTROPY_INTERVAL;
        self.differing.iter().filter(move |(_, at)| fresh(**at)).map(|(id, _)| *id)
    }
}
