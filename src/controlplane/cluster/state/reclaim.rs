//! Reclaims the address ranges, subnets and VNIs of removed nodes.
//!
//! 1. Each member that learns of a removal forgets its pending transfers to the removed nodes, and takes
//!    nothing more from these nodes. The member then says in its [`Node`](crate::cluster::entry::NodeBody)
//!    entry that it has settled the removal.
//! 2. The successor, which the decision names, asks each member that has done so for a digest of all ranges, networks,
//!    virtual IPs and members. A digest that equals its own confirms that it knows all that the member knows.
//! 3. When all members have confirmed, the successor takes the ranges that nobody has. Until then nobody can use them.
//!
//! The members need not be up at the same time, because a confirmation holds until the member's ranges change. A giver
//! forgets a transfer only when it knows the taker's entry. So a range that is missing in a confirmed entry is in an
//! entry that the successor knows, or has gone to a removed node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use vxmesh_datapath::core::Now;

use super::{CallPurpose, ClusterContext, ClusterOutput, SyncProgress};
use crate::cluster::allocate;
use crate::cluster::entry::{EntryBody, EntryKey, IpamResource, NodeId};
use crate::cluster::owned::{self, OwnedRanges, RangeSet};
use crate::cluster::rpc::{RpcRequest, RpcResponse};
use crate::compact::CollectBTree;
use crate::tables::{AddressAllocator, Id};

/// The time between two attempts to collect all members' digests.
const RECLAIM_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// After changes of more networks, all members confirm anew.
const MAX_CHANGED_NETWORKS: usize = 4096;

/// This node's part as the successor of removed nodes.
#[derive(Debug, Default)]
pub(super) struct RangeReclaim {
    /// The removal that the confirmations are about.
    removal: u64,
    /// Members that have not answered yet, each with the removal that it was asked about.
    open: BTreeMap<NodeId, u64>,
    confirmed: BTreeSet<NodeId>,
    /// Whether a member has confirmed since the last look at all of them.
    has_news: bool,
    /// Networks that have changed since the first confirmation. The entry with their pools' ranges may be missing.
    changed_networks: BTreeSet<Id>,
    /// When to ask the other members again.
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

    /// Voids the confirmations that these changes have outdated.
    pub(super) fn entries_changed(&mut self, changed: &BTreeSet<EntryKey>) {
        if self.confirmed.is_empty() {
            return;
        }
        for key in changed {
            match key {
                EntryKey::OwnedRanges(node, _) => {
                    self.confirmed.remove(node);
                }
                EntryKey::Network(id) if self.changed_networks.len() < MAX_CHANGED_NETWORKS => {
                    self.changed_networks.insert(*id);
                }
                EntryKey::Network(_) => return self.start_over(),
                _ => {}
            }
        }
    }

    fn start_over(&mut self) {
        self.confirmed.clear();
        self.changed_networks.clear();
    }

    /// Takes the next step in reclaiming the ranges of the nodes that decision `number` has removed. This node, their
    /// successor, takes them over once each member has confirmed by a digest that both know the same ranges. Returns
    /// whether this call has taken them.
    pub(super) fn advance(&mut self, local: &mut ClusterContext, now: Now, number: u64) -> bool {
        if self.removal != number {
            self.removal = number;
            self.start_over();
        }
        if self.done == Some(number) {
            return false;
        }

        // Go on only if a member has confirmed since the last call (`has_news`), or if it is time to ask again.
        let is_due = now >= self.next;
        let has_news = std::mem::take(&mut self.has_news);
        if !has_news && !is_due {
            return false;
        }
        if is_due {
            self.next = now + local.jittered(RECLAIM_RETRY_INTERVAL);
        }

        let unconfirmed: Vec<NodeId> = local.replica.others().filter(|id| !self.confirmed.contains(id)).collect();
        if unconfirmed.is_empty() {
            self.take_over_ranges(local);
            return true;
        }

        // Ask only members that have applied (settled) the removal, and so take no more ranges from the removed nodes.
        // `open` has those whose answer is still awaited.
        for to in unconfirmed {
            let is_ready = local.is_up(&to) && local.replica.settled_by(&to) >= number && !self.open.contains_key(&to);
            if is_due && is_ready && local.call(to, CallPurpose::Ranges, RpcRequest::Ranges(number)) {
                self.open.insert(to, number);
            }
        }
        false
    }

    pub(super) fn answered(&mut self, local: &mut ClusterContext, from: NodeId, response: Option<RpcResponse>) {
        if self.open.remove(&from) != Some(self.removal) {
            return;
        }
        if response == Some(RpcResponse::Ranges(digest_of_ranges(local))) {
            self.confirmed.insert(from);
            self.has_news = true;
        } else {
            local.sync(from, SyncProgress::default());
        }
    }

    /// Takes over the ranges that nobody owns. Those of changed networks need another round of confirmations.
    fn take_over_ranges(&mut self, local: &mut ClusterContext) {
        let mut is_done = true;
        for (resource, extent) in resources(local) {
            match resource {
                IpamResource::Pool(network, _) if self.changed_networks.contains(&network) => {
                    is_done &= !has_rest(local, resource, &extent);
                }
                _ => take_rest(local, resource, &extent),
            }
        }
        self.done = if is_done { Some(self.removal) } else { None };
        self.start_over();
    }
}

/// All resources that the cluster allocates, with their numbers.
pub(super) fn resources(local: &ClusterContext) -> Vec<(IpamResource, RangeSet)> {
    let mut resources = allocate::CLUSTER_RESOURCES.to_vec();
    for network in local.replica.networks().filter(|network| network.allocator == AddressAllocator::Vxmesh) {
        for (index, pool) in network.pools.iter().enumerate() {
            resources.push((IpamResource::Pool(network.id, index as u8), pool.net.into()));
        }
    }
    resources.into_iter().map(|(resource, extent)| (resource, extent.into())).collect()
}

/// Whether a part of a resource has no owner.
pub(super) fn has_rest(local: &ClusterContext, resource: IpamResource, extent: &RangeSet) -> bool {
    !owned::ownerless(extent, local.replica.owned_ranges(resource).map(|(_, owned)| owned)).is_empty()
}

/// This node's ranges of all resources.
pub(super) fn own_ranges(local: &ClusterContext) -> Vec<(IpamResource, OwnedRanges)> {
    let me = local.me();
    let all =
        EntryKey::OwnedRanges(me, IpamResource::Vni)..=EntryKey::OwnedRanges(me, IpamResource::Pool(Id::LAST, 0xff));
    let own = local.replica.contents::<OwnedRanges>(all).filter_map(|(key, owned)| match key {
        EntryKey::OwnedRanges(_, resource) => Some((resource, owned.clone())),
        _ => None,
    });
    own.collect()
}

/// Forgets transfers to and from removed nodes, and says so in this node's entry. Returns `false` if the
/// removal was settled before.
pub(super) fn settle(local: &mut ClusterContext, number: u64) -> bool {
    let me = local.me();
    if local.replica.node(&me).is_none_or(|node| node.settled >= number) {
        return false;
    }
    for (resource, mut owned) in own_ranges(local) {
        if owned.forget(|id| local.replica.is_removed(id)) {
            local.replica.write(EntryKey::OwnedRanges(me, resource), Some(EntryBody::OwnedRanges(owned)));
        }
    }
    local.rewrite_node(|node| node.settled = number);
    true
}

/// A digest of all entries about owned or used addresses, subnets and VNIs.
pub(super) fn digest_of_ranges(local: &ClusterContext) -> u64 {
    let mut digest = 0;
    for entry in local.replica.entries() {
        match entry.key {
            EntryKey::Member(_) | EntryKey::Network(_) | EntryKey::OwnedRanges(..) | EntryKey::Vips(..) => {
                digest ^= entry.fingerprint();
            }
            // Endpoints and extensions, which are most entries, have the greatest keys.
            EntryKey::Endpoint(..) => break,
            _ => {}
        }
    }
    digest
}

/// Answers [`RpcRequest::Ranges`].
pub(super) fn tell_ranges(local: &ClusterContext, number: u64) -> Result<RpcResponse, String> {
    match local.replica.node(&local.me()) {
        Some(node) if node.settled >= number => Ok(RpcResponse::Ranges(digest_of_ranges(local))),
        _ => Err("this host has not been notified of the removal yet".into()),
    }
}

fn take_rest(local: &mut ClusterContext, resource: IpamResource, extent: &RangeSet) {
    let all: BTreeMap<NodeId, OwnedRanges> =
        local.replica.owned_ranges(resource).map(|(id, owned)| (id, owned.clone())).into_map();
    let mut own = all.get(&local.me()).cloned().unwrap_or_default();
    if own.take_rest(extent, all.values()) {
        local.replica.write(EntryKey::OwnedRanges(local.me(), resource), Some(EntryBody::OwnedRanges(own)));
    }
}
