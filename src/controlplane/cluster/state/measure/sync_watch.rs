//! Finds members that answer datagrams, but with which this node cannot sync. Gossip alone loses entries, so either of
//! the two may lack a rule or an endpoint for good, whatever stops the syncs.
//!
//! After a failed sync, a node tries that member again and again, and asks it to do the same. So both sides find the
//! fault, also in a cluster where they would seldom choose each other. A sync in either direction ends the watch.

use std::collections::BTreeMap;
use std::time::Duration;

use vxmesh_datapath::core::Now;

use super::path_check::ProbeDirection;
use super::probes::PathProbes;
use crate::cluster::entry::NodeId;
use crate::cluster::rpc::RpcResponse;
use crate::cluster::state::{CallPurpose, ClusterContext, GossipPacket, SyncProgress};

/// How long syncs must have failed. The first failure takes up to ten seconds, so `status` knows within thirty.
const OUT_OF_SYNC_DELAY: Duration = Duration::from_secs(20);
/// Time alone proves nothing: this host may have been suspended.
const MIN_FAILED_SYNCS: u8 = 4;
const WATCHED_SYNC_INTERVAL: Duration = Duration::from_secs(2);
/// A member that sends no datagram for this long is out of reach, which is another problem.
const WATCHED_SILENCE_LIMIT: Duration = Duration::from_secs(15);
/// Each holds a call until its timeout, and the failure detector needs calls too.
const MAX_WATCHED_MEMBERS: usize = 4;

/// How a sync has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncFailure {
    NoAnswer,
    Refused,
}

#[derive(Debug)]
struct WatchedMember {
    since: Now,
    /// When its last datagram has arrived.
    heard: Now,
    failures: u8,
    last_failure: Option<SyncFailure>,
}

#[derive(Debug, Default)]
pub(in crate::cluster::state) struct SyncWatch {
    watched: BTreeMap<NodeId, WatchedMember>,
    next_attempt: Now,
}

impl SyncWatch {
    /// Begins to watch a member, if there is room.
    pub(in crate::cluster::state) fn watch(&mut self, now: Now, id: NodeId) {
        if self.watched.is_empty() {
            self.next_attempt = now + WATCHED_SYNC_INTERVAL;
        }
        if self.watched.len() < MAX_WATCHED_MEMBERS {
            self.watched.entry(id).or_insert(WatchedMember { since: now, heard: now, failures: 0, last_failure: None });
        }
    }

    /// Records that a sync has ended early, with this response.
    pub(in crate::cluster::state) fn on_failure(
        &mut self,
        local: &ClusterContext,
        now: Now,
        id: NodeId,
        response: Option<&RpcResponse>,
    ) {
        if !local.is_up(&id) {
            return;
        }

        self.watch(now, id);
        if let Some(member) = self.watched.get_mut(&id) {
            member.failures = member.failures.saturating_add(1);
            member.last_failure = Some(if response.is_some() { SyncFailure::Refused } else { SyncFailure::NoAnswer });
        }
    }

    pub(in crate::cluster::state) fn on_success(&mut self, id: &NodeId) {
        self.watched.remove(id);
    }

    /// Takes this node's response to a sync that the member has begun. Only equal digests show that it has succeeded.
    pub(in crate::cluster::state) fn on_response(&mut self, id: &NodeId, response: &RpcResponse) {
        let are_equal = match response {
            RpcResponse::BucketDigests(groups) => groups.is_empty(),
            RpcResponse::Summaries(part) => part.realms.is_empty(),
            _ => false,
        };
        if are_equal {
            self.on_success(id);
        }
    }

    pub(in crate::cluster::state) fn on_datagram(&mut self, now: Now, id: &NodeId) {
        if let Some(member) = self.watched.get_mut(id) {
            member.heard = now;
        }
    }

    pub(in crate::cluster::state) fn due(&self) -> Option<Now> {
        if self.watched.is_empty() { None } else { Some(self.next_attempt) }
    }

    /// Syncs with the watched members again.
    pub(in crate::cluster::state) fn tick(&mut self, local: &mut ClusterContext, probes: &mut PathProbes, now: Now) {
        if self.due().is_none_or(|due| now < due) {
            return;
        }
        self.next_attempt = now + WATCHED_SYNC_INTERVAL;

        // Without a disk or a relay, this node can make no attempt. Each is a problem of its own.
        let can_sync = !local.store_failed && local.has_relay(now);
        self.watched.retain(|id, member| can_sync && local.is_up(id) && now < member.heard + WATCHED_SILENCE_LIMIT);

        for (id, member) in &self.watched {
            // In a large cluster, two members seldom exchange a datagram by themselves.
            probes.ping(local, now, id, ProbeDirection::Control, 0);
            if member.failures > 0 {
                local.send_to_member(id, &GossipPacket::SyncWanted);
            }
            if !is_syncing_with(local, id) {
                local.sync(*id, SyncProgress::default());
            }
        }
    }

    /// The members with which syncs have failed for long, each with the last failure.
    pub(in crate::cluster::state) fn out_of_sync(&self, now: Now) -> impl Iterator<Item = (NodeId, SyncFailure)> {
        self.watched.iter().filter_map(move |(id, member)| {
            let has_lasted = now >= member.since + OUT_OF_SYNC_DELAY && member.failures >= MIN_FAILED_SYNCS;
            Some((*id, member.last_failure.filter(|_| has_lasted)?))
        })
    }
}

fn is_syncing_with(local: &ClusterContext, id: &NodeId) -> bool {
    local.calls.values().any(|(to, purpose)| {
        to == id && matches!(purpose, CallPurpose::Digests(_) | CallPurpose::Exchange(_) | CallPurpose::Join)
    })
}
