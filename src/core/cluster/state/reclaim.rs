//! Reclaims the address ranges, subnets and VNIs of removed nodes.
//!
//! 1. Each member that learns of a removal forgets its pending transfers to the removed nodes, and takes
//!    nothing more from these nodes. The member then says in its [`Node`](crate::core::cluster::entry::NodeBody)
//!    entry that it has settled the removal.
//! 2. The successor, which the decision names, waits until all members have done so, and asks each of them
//!    for a digest of all ranges, networks, virtual IPs and members. If all digests are equal to its own, it
//!    takes the ranges that nobody has. Until then nobody can use these ranges.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{CallPurpose, ClusterContext, ClusterOutput, SyncProgress};
use crate::core::Now;
use crate::core::cluster::allocate;
use crate::core::cluster::entry::{EntryBody, EntryKey, IpamResource, NodeId};
use crate::core::cluster::owned::{OwnedRanges, RangeSet};
use crate::core::cluster::rpc::{RpcRequest, RpcResponse};
use crate::core::tables::{AddressAllocator, Id};

/// The time between two attempts to collect all members' digests.
const RECLAIM_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// This node's part as the successor of removed nodes.
#[derive(Debug, Default)]
pub(super) struct RangeReclaim {
    /// Members that have not answered yet.
    open: BTreeSet<NodeId>,
    /// The successor's digest when it began to ask. `None` if a member has another one.
    digest: Option<u64>,
    /// When to ask all members again.
    next: Now,
    /// The removal whose ranges this node has taken over.
    done: Option<u64>,
    /// When to report the end of the removal at the latest, if a caller waits for it: see
    /// [`RangeReclaim::report`].
    pub(super) awaited_until: Option<Now>,
}

impl RangeReclaim {
    /// Reports the end of a removal once the removed nodes' ranges can be used again, unless that takes long.
    pub(super) fn report(&mut self, local: &mut ClusterContext, now: Now, number: u64, is_successor: bool) {
        let Some(end) = self.awaited_until else { return };
        let waits = is_successor && self.done != Some(number) && local.replica.others().all(|id| local.is_up(&id));
        if !waits || now >= end {
            self.awaited_until = None;
            local.outputs.push_back(ClusterOutput::Removal(Ok(())));
        }
    }

    /// When to try again to take over the removed nodes' ranges, if a caller waits.
    pub(super) fn due(&self) -> Option<Now> {
        let end = self.awaited_until?;
        Some(if self.open.is_empty() { self.next.min(end) } else { end })
    }

    /// Asks all members for their digests, if that is due. Returns whether this node is alone, and has taken
    /// over the ranges at once.
    pub(super) fn ask_for_digests(&mut self, local: &mut ClusterContext, now: Now, number: u64) -> bool {
        if self.done == Some(number) || !self.open.is_empty() || now < self.next {
            return false;
        }
        self.next = now + local.jittered(RECLAIM_RETRY_INTERVAL);
        let others: BTreeSet<NodeId> = local.replica.others().collect();
        if !local.replica.unsettled().is_empty() || others.iter().any(|id| !local.is_up(id)) {
            return false;
        }
        self.digest = Some(digest_of_ranges(local));
        self.open.clone_from(&others);
        for to in &others {
            if !local.call(*to, CallPurpose::Ranges, RpcRequest::Ranges(number)) {
                self.open.clear();
                return false;
            }
        }
        others.is_empty() && self.take_over_ranges(local, number)
    }

    pub(super) fn answered(&mut self, local: &mut ClusterContext, from: NodeId, response: Option<RpcResponse>) {
        if !self.open.remove(&from) {
            return;
        }
        if !matches!(response, Some(RpcResponse::Ranges(theirs)) if self.digest == Some(theirs)) {
            self.digest = None;
            local.sync(from, SyncProgress::default());
        }
        let Some((number, _)) = local.replica.latest_removal() else { return };
        if self.open.is_empty() {
            self.take_over_ranges(local, number);
        }
    }

    /// Takes over the ranges that nobody owns. Equal digests prove that this node knew everybody's ranges
    /// when it began to ask. Returns `false` without that proof.
    fn take_over_ranges(&mut self, local: &mut ClusterContext, number: u64) -> bool {
        let known = self.digest.take();
        if known != Some(digest_of_ranges(local)) || !local.replica.unsettled().is_empty() {
            return false;
        }
        self.done = Some(number);
        let mut resources = allocate::CLUSTER_RESOURCES.to_vec();
        for network in local.replica.networks().filter(|n| n.allocator == AddressAllocator::Vxmesh) {
            let pools = network.pools.iter().enumerate();
            let resource = |i| IpamResource::Pool(network.id, i as u8);
            resources.extend(pools.map(|(i, p)| (resource(i), p.net.into())));
        }
        for (resource, extent) in resources {
            take_rest(local, resource, &extent.into());
        }
        true
    }
}

/// Forgets transfers to and from removed nodes, and says so in this node's entry. Returns `false` if the
/// removal was settled before.
pub(super) fn settle(local: &mut ClusterContext, number: u64) -> bool {
    let me = local.me();
    if local.replica.node(&me).is_none_or(|node| node.settled >= number) {
        return false;
    }
    let all =
        EntryKey::OwnedRanges(me, IpamResource::Vni)..=EntryKey::OwnedRanges(me, IpamResource::Pool(Id::LAST, 0xff));
    let own = local.replica.contents::<OwnedRanges>(all).map(|(key, owned)| (key, owned.clone()));
    for (key, mut owned) in own.collect::<Vec<_>>() {
        if owned.forget(|id| local.replica.is_removed(id)) {
            local.replica.write(key, Some(EntryBody::OwnedRanges(owned)));
        }
    }
    local.rewrite_node(|node| node.settled = number);
    true
}

/// A digest of all entries about owned or used addresses, subnets and VNIs.
fn digest_of_ranges(local: &ClusterContext) -> u64 {
    let matters = |key: &EntryKey| {
        matches!(key, EntryKey::Member(_) | EntryKey::Network(_) | EntryKey::OwnedRanges(..) | EntryKey::Vips(..))
    };
    let entries = local.replica.entries().filter(|entry| matters(&entry.key));
    entries.fold(0, |digest, entry| digest ^ entry.fingerprint())
}

/// Answers [`RpcRequest::Ranges`].
pub(super) fn tell_ranges(local: &ClusterContext, number: u64) -> Result<RpcResponse, String> {
    match local.replica.node(&local.me()) {
        Some(node) if node.settled >= number => Ok(RpcResponse::Ranges(digest_of_ranges(local))),
        _ => Err("this host has not heard of the removal yet".into()),
    }
}

fn take_rest(local: &mut ClusterContext, resource: IpamResource, extent: &RangeSet) {
    let all: BTreeMap<NodeId, OwnedRanges> =
        local.replica.owned_ranges(resource).map(|(id, owned)| (id, owned.clone())).collect();
    let mut own = all.get(&local.me()).cloned().unwrap_or_default();
    if own.take_rest(extent, all.values()) {
        local.replica.write(EntryKey::OwnedRanges(local.me(), resource), Some(EntryBody::OwnedRanges(own)));
    }
}
