//! Gives each member spare VNIs and subnets, so that it can create networks while the founder is away. Also tells when
//! only the ranges of removed nodes are left.

use vxmesh_datapath::core::Now;

use super::{ClusterState, reclaim};
use crate::cluster::allocate::{AUTOMATIC_VNIS, BlockSupply, IpamView, spare_part, spare_share};
use crate::cluster::entry::{EntryBody, EntryKey, IpamResource, NodeId};
use crate::cluster::owned::{NumberRange, OwnedRanges, RangeRequest, RangeSet};
use crate::tables::AddressAllocator;

/// Further members wait until these transfers are taken, since each lengthens the giver's entry.
const MAX_PENDING_SPARE_TRANSFERS: usize = 32;

/// The numbers of a resource that are chosen automatically.
struct AutomaticPart {
    resource: IpamResource,
    numbers: RangeSet,
    /// How many numbers are chosen at once, such as 256 for a /24.
    block_size: u128,
}

/// The last blocks of an `AutomaticPart`, which are set aside for members that own no others.
struct SpareBlocks {
    numbers: RangeSet,
    block_size: u128,
    /// How many blocks one member gets.
    share: u128,
}

impl SpareBlocks {
    fn of(part: &AutomaticPart) -> SpareBlocks {
        let numbers = spare_part(&part.numbers, part.block_size);
        let share = spare_share(&numbers, part.block_size);
        SpareBlocks { numbers, block_size: part.block_size, share }
    }

    /// The giver keeps a share, or two members would pass one back and forth.
    fn can_give_share_from(&self, ranges: &RangeSet) -> bool {
        ranges.intersect(&self.numbers).blocks(self.block_size) >= 2 * self.share
    }

    /// Transfers one share out of `giver` to each of `takers`, for as long as it has enough that are not `used`.
    fn grant_shares(&self, giver: &mut OwnedRanges, takers: Vec<NodeId>, used: &RangeSet) {
        for taker in takers {
            let free = giver.free(used);
            if !self.can_give_share_from(&free) || giver.given.len() >= MAX_PENDING_SPARE_TRANSFERS {
                break;
            }

            let free_spare = free.intersect(&self.numbers);
            let blocks: RangeSet = free_spare.iter_blocks(self.block_size).take(self.share as usize).collect();
            for range in blocks.iter() {
                giver.grant(taker, RangeRequest::Exactly(range), used);
            }
        }
    }

    /// Whether `me` has more free spare blocks than the other `members`. The higher id wins a tie.
    fn is_richest(&self, me: NodeId, members: &[NodeId], view: &IpamView) -> bool {
        let blocks = view.free_blocks(&self.numbers, self.block_size);
        members.iter().all(|id| (blocks.get(id), id) <= (blocks.get(&me), &me))
    }
}

/// Those of `members` that own no free block of `part`, spare or not.
fn without_free_blocks(mut members: Vec<NodeId>, part: &AutomaticPart, view: &IpamView) -> Vec<NodeId> {
    let free_blocks = view.free_blocks(&part.numbers, part.block_size);
    members.retain(|id| free_blocks.get(id).is_none_or(|blocks| *blocks == 0));
    members
}

impl ClusterState {
    /// Gives spare VNIs and subnets to each member that is up and has no free ones, unless a richer member will.
    pub(super) fn give_spare_ranges(&mut self, now: Now) {
        for part in self.parts_for_networks() {
            self.give_spare_blocks(now, &part);
        }
    }

    /// Gives a few VNIs or subnets to each member that owns no free one, so that it can create networks while the other
    /// owners are offline.
    ///
    /// `part` has the numbers from which networks get a VNI or subnet automatically, and a block is what one network
    /// takes, such as a /24. Some blocks are set aside for this purpose: the spare ones.
    fn give_spare_blocks(&mut self, now: Now, part: &AutomaticPart) {
        let me = self.me();
        let spare = SpareBlocks::of(part);

        // Most nodes own too few spare blocks to give any. They stop here, before the costly view of what is in use.
        let key = EntryKey::OwnedRanges(me, part.resource);
        let owned: Option<&OwnedRanges> = self.local.replica.content(&key);
        let Some(mut owned) = owned.filter(|owned| spare.can_give_share_from(&owned.ranges)).cloned() else { return };

        // Only the member with the most spare blocks gives, or a taker would get a share from each.
        let members = self.members_that_keep_spares();
        let view = self.view(now, part.resource);
        if !spare.is_richest(me, &members, &view) {
            return;
        }

        let takers = without_free_blocks(members, part, &view);
        let last_transfer_before = owned.last_transfer;
        spare.grant_shares(&mut owned, takers, &view.used);

        let has_granted = owned.last_transfer != last_transfer_before;
        if has_granted {
            self.write(now, key, Some(EntryBody::OwnedRanges(owned)));
        }
    }

    /// The members that are up and mean to stay.
    fn members_that_keep_spares(&self) -> Vec<NodeId> {
        let mut members = self.up();
        members.retain(|id| self.local.replica.node(id).is_some_and(|node| !node.leaving));
        members
    }

    /// The VNIs and the subnets.
    fn parts_for_networks(&self) -> Vec<AutomaticPart> {
        let vnis = AutomaticPart { resource: IpamResource::Vni, numbers: AUTOMATIC_VNIS.into(), block_size: 1 };
        let Some(pools) = self.pools() else { return vec![vnis] };
        let subnets = AutomaticPart {
            resource: IpamResource::Ipv4,
            numbers: pools.pools.iter().map(|pool| NumberRange::from(ipnet::IpNet::from(*pool))).collect(),
            block_size: 1 << 32u8.saturating_sub(pools.length),
        };
        vec![vnis, subnets]
    }

    /// The intermittent members that are away, and without which the ranges of removed nodes cannot be reclaimed.
    pub fn excused_from_reclaim(&self) -> Vec<NodeId> {
        let mut awaited = self.unsettled();
        if let Some((_, removal)) = self.local.replica.latest_removal()
            && !awaited.contains(&removal.change.successor)
        {
            awaited.push(removal.change.successor);
        }
        awaited.retain(|id| self.is_excused(id));
        awaited
    }

    /// The resources of which this node can get nothing, while free ranges have no owner. One pool stands for all that
    /// a network has of its family.
    pub fn starved_resources(&self, now: Now) -> Vec<IpamResource> {
        let mut groups: Vec<Vec<AutomaticPart>> = self.parts_for_networks().into_iter().map(|p| vec![p]).collect();
        for network in self.networks().filter(|network| network.allocator == AddressAllocator::Vxmesh) {
            for is_ipv4 in [true, false] {
                let pools = (0..).zip(&network.pools).filter(|(_, pool)| pool.net.addr().is_ipv4() == is_ipv4);
                let parts = pools.map(|(index, pool): (usize, _)| AutomaticPart {
                    resource: IpamResource::Pool(network.id, index as u8),
                    numbers: NumberRange::from(pool.part()).into(),
                    block_size: 1,
                });
                groups.push(parts.collect());
            }
        }

        groups.retain(|parts| self.is_starved(now, parts));
        groups.iter().filter_map(|parts| Some(parts.first()?.resource)).collect()
    }

    /// `parts` are the alternatives for one allocation.
    fn is_starved(&self, now: Now, parts: &[AutomaticPart]) -> bool {
        // A view reads all endpoints of its network, so most networks are ruled out first.
        if !parts.iter().any(|part| reclaim::has_rest(&self.local, part.resource, &part.numbers)) {
            return false;
        }
        let supplies: Vec<BlockSupply> =
            parts.iter().map(|part| self.view(now, part.resource).supply(&part.numbers, part.block_size)).collect();
        supplies.contains(&BlockSupply::Ownerless) && !supplies.contains(&BlockSupply::Available)
    }
}
