//! Moves free addresses before anybody asks, because their owner may be away by then.
//!
//! In a small cluster, each member gets its first range of each pool at once. A hidden or intermittent host keeps few
//! free addresses, and gives the rest to a steady one. These are ordinary transfers.

use vxmesh_datapath::core::Now;

use super::{ClusterState, reclaim};
use crate::cluster::allocate::CLUSTER_RESOURCES;
use crate::cluster::entry::{EntryBody, EntryKey, IpamResource, NodeId};
use crate::cluster::owned::{NumberRange, OwnedRanges, RangeRequest, RangeSet};
use crate::tables::NetworkBody;

/// A first range is up to an eighth of its pool, so with more members little would be left for those that need it.
const MAX_MEMBERS_WITH_FIRST_RANGES: usize = 7;
/// Each first range is an entry, which all members store.
const MAX_REBALANCED_NETWORKS: usize = 256;
/// The last free addresses of a node move only on demand.
const MIN_FREE_TO_GIVE: u128 = 8;
/// The most free addresses that a host keeps of each pool: if it is hidden, and if it is intermittent.
const HIDDEN_RESERVE: u128 = 256;
const INTERMITTENT_RESERVE: u128 = 16;

/// How many free numbers of `part` a hidden or intermittent host keeps. `None` if it keeps them all.
fn reserve_of(resource: IpamResource, part: NumberRange, owned: &OwnedRanges, is_intermittent: bool) -> Option<u128> {
    match resource {
        IpamResource::Pool(..) => {
            let limit = if is_intermittent { INTERMITTENT_RESERVE } else { HIDDEN_RESERVE };
            Some((part.count() / 8).clamp(1, limit))
        }
        // A founder has all VNIs and subnets. A smaller share is about to be used.
        _ if is_intermittent && owned.ranges.count() > part.count() / 2 => Some(0),
        _ => None,
    }
}

/// How many numbers of `part` are in `owned`, and not in use.
fn free_count(owned: &OwnedRanges, used: &RangeSet, part: NumberRange) -> u128 {
    owned.free(used).intersect(&part.into()).count()
}

impl ClusterState {
    /// Whether [`ClusterState::rebalance`] may have work.
    pub fn is_rebalance_due(&self) -> bool {
        // Before its first sync, a host with a restored disk may count ranges as its own that it has given away.
        self.may_be_unbalanced
            && self.counters.syncs > 0
            && !self.local.store_failed
            && self.check_not_cloned().is_ok()
            && self.removed_by().is_none()
    }

    /// Gives free VNIs, subnets and addresses to other members before they ask, because this node may be offline by the
    /// time they need them. Only the owner of a range may allocate from it. Call this about once a second.
    pub fn rebalance(&mut self, now: Now) {
        if !self.is_rebalance_due() {
            return;
        }
        self.may_be_unbalanced = false;
        self.give_spare_ranges(now);
        self.give_first_ranges_and_surplus(now);
    }

    /// Makes two kinds of transfer of this node's free VNIs, subnets and addresses:
    ///
    /// - In a small cluster, each member gets a first range of each address pool.
    /// - A host that is hard to reach, because it is hidden (behind NAT) or intermittent (often away, as a laptop is),
    ///   keeps a small reserve, and gives the surplus to a member that is easier to reach.
    fn give_first_ranges_and_surplus(&mut self, now: Now) {
        let me = self.me();
        let is_small_cluster = self.local.replica.members().count() <= MAX_MEMBERS_WITH_FIRST_RANGES;
        let is_intermittent = self.profile_of(&me).intermittent;
        let has_reason_to_give = is_small_cluster || is_intermittent || self.is_hidden(&me);
        if !has_reason_to_give || !self.is_staying(&me) {
            return;
        }

        // With very many networks the transfers would cost too much: each adds an entry that all members store.
        let has_too_many_networks = self.networks().nth(MAX_REBALANCED_NETWORKS).is_some();
        if has_too_many_networks {
            return;
        }

        let takers = self.takers_of_unasked_ranges();
        // This is `None` unless this host is hard to reach.
        let surplus_taker = self.surplus_keeper(&takers, is_intermittent);

        for (resource, mut owned) in reclaim::own_ranges(&self.local) {
            let Some(allocatable) = self.allocatable(resource) else { continue };
            if is_small_cluster && matches!(resource, IpamResource::Pool(..)) {
                self.give_first_ranges((resource, allocatable), &mut owned, &takers);
            }
            if let Some(surplus_taker) = surplus_taker
                && let Some(reserve) = reserve_of(resource, allocatable, &owned, is_intermittent)
            {
                self.give_surplus((resource, allocatable), owned, surplus_taker, reserve);
            }
        }
        self.after_changes(now);
    }

    /// The members that are up and not leaving.
    fn takers_of_unasked_ranges(&self) -> Vec<NodeId> {
        let mut takers = self.heirs();
        takers.retain(|id| self.is_staying(id));
        takers
    }

    fn is_staying(&self, id: &NodeId) -> bool {
        self.local.replica.node(id).is_some_and(|node| !node.leaving)
    }

    /// The member that gets this host's surplus: one that is easier to reach than this host.
    fn surplus_keeper(&self, takers: &[NodeId], is_intermittent: bool) -> Option<NodeId> {
        let mut steady = takers.iter().copied().filter(|id| !self.profile_of(id).intermittent);
        let public = steady.clone().find(|id| !self.is_hidden(id));
        if is_intermittent {
            public.or_else(|| steady.next())
        } else if self.is_hidden(&self.me()) {
            public
        } else {
            None
        }
    }

    /// The numbers of a resource that are chosen without being asked for.
    fn allocatable(&self, resource: IpamResource) -> Option<NumberRange> {
        let IpamResource::Pool(network, index) = resource else {
            return CLUSTER_RESOURCES.iter().find(|(of, _)| *of == resource).map(|(_, all)| *all);
        };
        let network: &NetworkBody = self.local.replica.content(&EntryKey::Network(network))?;
        Some(network.pools.get(usize::from(index))?.part().into())
    }

    /// Gives some of this node's free VNIs, subnets or addresses within `part` to each of `members` that has never had
    /// a range of this resource. `owned` are this node's ranges, and are replicated if anything was given.
    fn give_first_ranges(
        &mut self,
        (resource, part): (IpamResource, NumberRange),
        owned: &mut OwnedRanges,
        members: &[NodeId],
    ) {
        let takers: Vec<NodeId> = members.iter().copied().filter(|id| !self.has_had_range(id, resource)).collect();
        if takers.is_empty() {
            return;
        }

        // Only the member with the most free numbers gives, or a taker would get a range from each.
        let used = self.used(resource);
        let givers = self.owned_ranges(resource).filter(|(id, _)| *id == self.me() || members.contains(id));
        let richest = givers.max_by_key(|(id, ranges)| (free_count(ranges, &used, part), *id));
        if richest.map(|(id, _)| id) != Some(self.me()) {
            return;
        }

        let last_transfer = owned.last_transfer;
        for taker in takers {
            if free_count(owned, &used, part) >= MIN_FREE_TO_GIVE {
                owned.grant(taker, RangeRequest::Within(part, 0), &used);
            }
        }
        if owned.last_transfer != last_transfer {
            let key = EntryKey::OwnedRanges(self.me(), resource);
            self.local.replica.write(key, Some(EntryBody::OwnedRanges(owned.clone())));
        }
    }

    /// Whether a member has an entry with ranges of a resource, or a transfer to it is under way.
    fn has_had_range(&self, id: &NodeId, resource: IpamResource) -> bool {
        self.owned_ranges(resource)
            .any(|(owner, ranges)| owner == *id || ranges.given.iter().any(|transfer| transfer.to == *id))
    }

    /// Gives away all free numbers but the lowest `reserve`.
    fn give_surplus(
        &mut self,
        (resource, part): (IpamResource, NumberRange),
        owned: OwnedRanges,
        keeper: NodeId,
        reserve: u128,
    ) {
        let used = self.used(resource);
        let free = owned.free(&used).intersect(&part.into());
        // With some slack, so that not each detach causes a transfer.
        if free.count() > reserve + reserve / 2 {
            let kept: RangeSet = free.iter_blocks(1).take(reserve as usize).collect();
            self.give_all(resource, owned, keeper, &kept.union(&used));
        }
    }
}
