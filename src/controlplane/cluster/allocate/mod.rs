//! Distributed IPAM: chooses the next address, VNI or subnet, or the nodes to ask for more.
//!
//! A node chooses from its own ranges. A node without free numbers asks the owners of free ones, takes their transfers
//! ([`OwnedRanges::take`]) and tries again. A stale view is harmless, because a node chooses only numbers that it owns.

mod spare;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr};

use ipnet::{IpNet, Ipv6Net};
use vxmesh_datapath::core::ipam::{self, IpamPool};
use vxmesh_datapath::wire::vxlan::Vni;

pub(crate) use self::spare::{spare_part, spare_share};
use super::entry::{IpamResource, NodeId};
use super::owned::{self, NumberRange, OwnedRanges, RangeRequest, RangeSet};
use crate::compact::{CollectBTree, OrderBy};
use crate::tables::{FIRST_VNI, Id, Refusal, listed};

/// All VNIs but 0, which no network has.
pub const ALL_VNIS: NumberRange = NumberRange { first: 1, last: Vni::MAX as u128 };
/// The VNIs that a network gets unless its user names one.
pub(crate) const AUTOMATIC_VNIS: NumberRange = NumberRange { first: FIRST_VNI as u128, last: ALL_VNIS.last };
pub(crate) const ALL_IPV4: NumberRange = NumberRange { first: 0, last: u32::MAX as u128 };
pub(crate) const ALL_IPV6: NumberRange = NumberRange { first: 0, last: u128::MAX };

/// So many consecutive addresses of a node may all be static ones, which users have chosen.
const MAX_STATIC_RANGE: u128 = 16;

/// The cluster-wide resources with their full ranges. A network's address pools are not among them.
pub const CLUSTER_RESOURCES: [(IpamResource, NumberRange); 3] =
    [(IpamResource::Vni, ALL_VNIS), (IpamResource::Ipv4, ALL_IPV4), (IpamResource::Ipv6, ALL_IPV6)];

/// A node's knowledge of one resource.
#[derive(Clone, Debug)]
pub struct IpamView {
    pub resource: IpamResource,
    pub me: NodeId,
    /// Each member's ranges of the resource, including this node's.
    pub owned_ranges: BTreeMap<NodeId, OwnedRanges>,
    /// All numbers of the resource that are used or reserved.
    pub used: RangeSet,
    pub peers: BTreeMap<NodeId, RangeOwner>,
}

/// The data that allocation needs of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeOwner {
    pub name: String,
    /// Whether the member is reachable, so that it can be asked for a range.
    pub alive: bool,
}

/// What was chosen from this node's ranges, or why nothing was.
pub type IpamResult<T> = Result<T, IpamError>;

/// Why a choice cannot be made.
#[derive(Debug, PartialEq, Eq)]
pub enum IpamError {
    /// Nothing of this node's own is free. The caller asks the nodes for the share, in their order until one
    /// gives it, and then chooses again.
    Share(Box<RangeShortage>),
    /// The request cannot be granted.
    Refused(Refusal),
}

/// A range that must be requested from another node before the allocation can succeed.
#[derive(Debug, PartialEq, Eq)]
pub struct RangeShortage {
    pub resource: IpamResource,
    /// The nodes that can give a share, the best first.
    pub nodes: VecDeque<NodeId>,
    pub want: RangeRequest,
}

/// Whether a node can get a free block of a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BlockSupply {
    /// This node has one, or a node that it can ask.
    Available,
    /// Otherwise: one has no owner.
    Ownerless,
    Exhausted,
}

impl From<Refusal> for IpamError {
    fn from(refusal: Refusal) -> IpamError {
        IpamError::Refused(refusal)
    }
}

/// Returns the numbers of a pool that no endpoint can get: the [reserved](IpamPool::all_reserved) addresses, and
/// those in `taken`. Addresses of other pools are left out.
pub(crate) fn used_of_pool(pool: &IpamPool, taken: impl IntoIterator<Item = IpAddr>) -> RangeSet {
    let taken = taken.into_iter().filter(|ip| pool.net.contains(ip));
    taken.chain(pool.all_reserved()).map(|ip| IpNet::from(ip).into()).collect()
}

/// The IPv6 subnet that a network gets unless its user names one: a unique local /64 (RFC 4193) from its random id.
pub(crate) fn unique_local_subnet(network: &Id) -> IpNet {
    let mut address = [0; 16];
    address[0] = 0xfd;
    address[1..8].copy_from_slice(&network.0[..7]);
    Ipv6Net::new_assert(Ipv6Addr::from(address), 64).into()
}

/// Those of the subnets `added` to a network, or given to a new one, that the node must own. No other network gets
/// this one's [`unique_local_subnet`], so it can be used while the owner of the IPv6 ranges is away.
pub(crate) fn subnets_to_own(network: &Id, added: &[IpNet]) -> Vec<IpNet> {
    added.iter().copied().filter(|subnet| *subnet != unique_local_subnet(network)).collect()
}

fn numbers_of_family(nets: &[IpNet], is_ipv4: bool) -> RangeSet {
    nets.iter().filter(|net| net.addr().is_ipv4() == is_ipv4).map(|net| NumberRange::from(*net)).collect()
}

impl IpamView {
    /// Returns the lowest free address of the part of a pool that addresses are chosen from, but former static
    /// addresses last. `used` must come from `used_of_pool`.
    pub fn address(&self, pool: &IpamPool) -> IpamResult<IpAddr> {
        let part = pool.part();
        if let Some(number) = self.lowest_free_of_long_ranges(part.into()) {
            return Ok(ipam::address(number, part));
        }

        let lack = format!("no address is free in {part}");
        let remedy = "detach an endpoint, or create a network with a larger subnet";
        let block = self.lowest_free_block(&NumberRange::from(part).into(), &RangeSet::default(), 0, &lack, remedy)?;
        Ok(ipam::address(block.first, part))
    }

    /// This node's lowest free number of `part`, outside its short ranges. A node keeps a static address as such a
    /// range, and after `docker compose down`, its container will ask for it again.
    ///
    /// `None` for the node that has the start of `part`. Its short ranges are the gaps between other nodes' static
    /// addresses, and it begins with the first addresses, as Docker's bridge does.
    fn lowest_free_of_long_ranges(&self, part: NumberRange) -> Option<u128> {
        let owned = self.owned_ranges.get(&self.me)?.ranges.intersect(&part.into());
        if owned.iter().next()?.first == part.first {
            return None;
        }
        let long: RangeSet = owned.iter().filter(|range| range.count() > MAX_STATIC_RANGE).collect();
        long.subtract(&self.used).iter().next().map(|range| range.first)
    }

    /// Returns the lowest free VNI from 4096 up.
    pub fn vni(&self) -> IpamResult<Vni> {
        let lack = format!("no VNI is free in the range {} to {}", AUTOMATIC_VNIS.first, AUTOMATIC_VNIS.last);
        let all = RangeSet::from(AUTOMATIC_VNIS);
        let block = self.lowest_free_block(&all, &spare_part(&all, 1), 0, &lack, "remove a network")?;
        Ok(u32::try_from(block.first).ok().and_then(Vni::new).expect("within VNIS, as asked"))
    }

    /// Returns the lowest free subnet with this prefix length in any of `pools`, which are of the resource's
    /// family. The subnet does not overlap `routes`, the networks that the host reaches in other ways. `used`
    /// must have the subnets of all networks.
    pub fn subnet(&self, pools: &[IpNet], prefix_len: u8, routes: &[IpNet]) -> IpamResult<IpNet> {
        let lack = format!(
            "no /{prefix_len} is free in the default pool {} outside this host's routes",
            listed(pools.iter().map(IpNet::to_string))
        );
        let remedy = "remove a network, or specify --subnet";

        let is_ipv4 = pools.iter().any(|pool| pool.addr().is_ipv4());
        let pool_numbers = numbers_of_family(pools, is_ipv4);
        let usable = pool_numbers.subtract(&numbers_of_family(routes, is_ipv4));

        // A subnet is an aligned block of addresses. The size of an IPv6 /0 does not fit into 128 bits.
        let bits = if is_ipv4 { 32 } else { 128 };
        let prefix_len = prefix_len.min(bits);
        let host_bits = bits - prefix_len;
        let subnet_size = 1u128.checked_shl(host_bits.into());
        let spare = subnet_size.map(|size| spare_part(&pool_numbers, size)).unwrap_or_default();
        let block = self.lowest_free_block(&usable, &spare, host_bits, &lack, remedy)?;

        let of_family = pools.iter().find(|pool| pool.addr().is_ipv4() == is_ipv4);
        let address = ipam::address(block.first, *of_family.expect("it was found in one of them"));
        Ok(IpNet::new(address, prefix_len).expect("at most `bits`"))
    }

    /// Checks that this node may allocate exactly `range`, such as a VNI or a subnet that the user has chosen, and
    /// returns it. Each number is owned by at most one node, and only that node may allocate it.
    ///
    /// If other nodes own some of the numbers, the error `IpamError::Share` names one of them. The caller asks that
    /// node to hand its part over, and calls this again. Other errors are refusals, which call the numbers `what`, such
    /// as "VNI 77".
    pub fn exactly(&self, range: NumberRange, what: &str) -> IpamResult<NumberRange> {
        let wanted = RangeSet::from(range);
        if !wanted.intersect(&self.used).is_empty() {
            return Err(Refusal::Conflict(format!("{what} is in use: choose another")).into());
        }

        // `missing` are the wanted numbers that this node does not own.
        let missing = match self.owned_ranges.get(&self.me) {
            Some(own) => wanted.subtract(&own.ranges),
            None => wanted,
        };
        let owners = self.other_owners_of(&missing);
        let ownerless = owners.iter().fold(missing, |rest, (_, part)| rest.subtract(part));
        if !ownerless.is_empty() {
            return Err(Refusal::Conflict(self.ownerless_error(&ownerless, what)).into());
        }

        let unreachable: Vec<String> =
            owners.iter().filter(|(node, _)| !self.reaches(*node)).map(|(node, _)| self.name(*node)).collect();
        if !unreachable.is_empty() {
            let names = listed(&unreachable);
            let why = format!(
                "{what} belongs to {names}, which cannot be reached: choose another, wait, or remove permanently lost \
                 hosts with `vxmesh node rm NODE`"
            );
            return Err(Refusal::Conflict(why).into());
        }

        // Ask the first of the other owners for its first piece. If there is none, this node owns all the numbers.
        match owners.iter().find_map(|(node, part)| Some((*node, part.iter().next()?))) {
            Some((node, piece)) => Err(self.share(vec![node], RangeRequest::Exactly(piece))),
            None => Ok(range),
        }
    }

    /// The other nodes that hold some of these numbers, each with its part of them.
    fn other_owners_of(&self, numbers: &RangeSet) -> Vec<(NodeId, RangeSet)> {
        let mut owners = Vec::new();
        for (node, held) in self.holdings() {
            let part = held.intersect(numbers);
            if node != self.me && !part.is_empty() {
                owners.push((node, part));
            }
        }
        owners
    }

    /// The error message for numbers that no known node owns: they are in transfer, or the owner's entry is missing.
    fn ownerless_error(&self, numbers: &RangeSet, what: &str) -> String {
        for (giver, owned) in &self.owned_ranges {
            for transfer in &owned.given {
                if !numbers.intersect(&transfer.range.into()).is_empty() {
                    let from = self.name(*giver);
                    let to = self.name(transfer.to);
                    return format!(
                        "{what} is being transferred from {from} to {to}: try again in a moment, or choose another"
                    );
                }
            }
        }
        format!("no known host owns {what}: choose another, or {}", self.reclaim_advice())
    }

    /// What numbers without an owner wait for.
    fn reclaim_advice(&self) -> String {
        let away: Vec<&str> = self.peers.values().filter(|peer| !peer.alive).map(|peer| peer.name.as_str()).collect();
        if away.is_empty() {
            return "try again once this host has synced with the others".to_owned();
        }
        format!(
            "start or remove {}, because a removed host's ranges are not reused until all members respond",
            listed(away)
        )
    }

    /// Chooses a free, aligned block of 2^`align` numbers (addresses or VNIs) within `parts`. A node allocates only
    /// from the ranges that it owns. `spare` is a reserve, with which it can create networks while other nodes are
    /// down. In the order of preference, the result is:
    ///
    /// - this node's lowest free block, if it is not in the reserve;
    /// - the error `IpamError::Share`, which names nodes that the caller must ask for a range before it tries again;
    /// - this node's lowest free block in the reserve;
    /// - a refusal, whose message begins with `lack` and advises `remedy`.
    fn lowest_free_block(
        &self,
        parts: &RangeSet,
        spare: &RangeSet,
        align: u8,
        lack: &str,
        remedy: &str,
    ) -> IpamResult<NumberRange> {
        let Some(size) = 1u128.checked_shl(align.into()) else {
            return Err(Refusal::Conflict(self.exhaustion_error(parts, u128::MAX, lack, remedy)).into());
        };

        let mine = self.owned_ranges.get(&self.me);
        let own_block = mine.and_then(|owned| self.free(owned, parts).iter_blocks(size).next());
        match own_block {
            Some(block) if !spare.covers(block) => Ok(block),
            // Save this block of the reserve if another node has one outside it. One of the reserve would be no better.
            Some(spare_block) => match self.request_for_block(parts, &spare.union(&self.used), align, size) {
                Some(request) => Err(request),
                None => Ok(spare_block),
            },
            None => match self.request_for_block(parts, &self.used, align, size) {
                Some(request) => Err(request),
                None => Err(Refusal::Conflict(self.exhaustion_error(parts, size, lack, remedy)).into()),
            },
        }
    }

    /// Returns the `IpamError::Share` that asks for a block of `size` = 2^`align` numbers. It goes to the reachable
    /// nodes that own one outside `excluded`, in the longest of `parts` that has any. `None` if there are none.
    fn request_for_block(&self, parts: &RangeSet, excluded: &RangeSet, align: u8, size: u128) -> Option<IpamError> {
        let mut longest_first: Vec<NumberRange> = parts.iter().collect();
        longest_first.order_by_key(|part| Reverse(part.count()));
        for part in longest_first {
            let givers = self.holders(&RangeSet::from(part).subtract(excluded), size);
            if !givers.is_empty() {
                return Some(self.share(givers, RangeRequest::Within(part, align)));
            }
        }
        None
    }

    /// How many free blocks of `parts` each node has, or is being given.
    pub(crate) fn free_blocks(&self, parts: &RangeSet, size: u128) -> BTreeMap<NodeId, u128> {
        let unused = parts.subtract(&self.used);
        self.holdings().into_iter().map(|(node, held)| (node, held.intersect(&unused).blocks(size))).into_map()
    }

    pub(crate) fn supply(&self, parts: &RangeSet, size: u128) -> BlockSupply {
        if self.free_blocks(parts, size).into_iter().any(|(node, blocks)| blocks > 0 && self.reaches(node)) {
            return BlockSupply::Available;
        }
        match self.ownerless_blocks(parts, size) {
            0 => BlockSupply::Exhausted,
            _ => BlockSupply::Ownerless,
        }
    }

    fn ownerless_blocks(&self, parts: &RangeSet, size: u128) -> u128 {
        owned::ownerless(parts, self.owned_ranges.values()).subtract(&self.used).blocks(size)
    }

    fn share(&self, nodes: Vec<NodeId>, want: RangeRequest) -> IpamError {
        IpamError::Share(Box::new(RangeShortage { resource: self.resource, nodes: nodes.into(), want }))
    }

    /// Returns the nodes to ask for blocks of `unused`, those with most of them first. Among nodes with about as
    /// many, each node has another order, so that they do not all ask one.
    fn holders(&self, unused: &RangeSet, size: u128) -> Vec<NodeId> {
        let blocks = self.holdings().into_iter().map(|(node, held)| (node, held.intersect(unused).blocks(size)));
        let blocks = blocks.filter(|(node, blocks)| *blocks > 0 && *node != self.me && self.reaches(*node));
        let mut holders: Vec<(NodeId, u128)> = blocks.collect();
        holders.sort_by_cached_key(|(node, blocks)| {
            let xor_distance: [u8; 32] = std::array::from_fn(|at| node.0[at] ^ self.me.0[at]);
            (Reverse(blocks.ilog2()), xor_distance)
        });
        holders.into_iter().map(|(node, _)| node).collect()
    }

    /// Words the error for an allocation that has found no free block of `size` numbers in `parts`. Between the
    /// caller's `lack` and `remedy`, it says how many blocks each node owns, and which nodes with free ones are
    /// unreachable.
    fn exhaustion_error(&self, parts: &RangeSet, size: u128, lack: &str, remedy: &str) -> String {
        let mut total = 0u128;
        let mut held = Vec::new();
        let mut away = Vec::new();
        for (node, ranges) in &self.owned_ranges {
            let owned = ranges.ranges.intersect(parts).blocks(size);
            let free = self.free(ranges, parts).blocks(size);
            total = total.saturating_add(owned);
            let name = self.name(*node);
            if free > 0 && !self.reaches(*node) {
                held.push(format!("{owned} by {name} (unreachable, with {free} free)"));
                away.push(name);
            } else if owned > 0 {
                held.push(format!("{owned} by {name}"));
            }
        }

        let comma = if held.is_empty() { "" } else { ", " };
        let held = listed(&held);
        let mut why = format!("{lack}: {total} are held{comma}{held}; {remedy}");
        if !away.is_empty() {
            let away = listed(&away);
            why += &format!(", or wait for {away}, or remove permanently lost hosts with `vxmesh node rm NODE`");
        }
        let ownerless = self.ownerless_blocks(parts, size);
        if ownerless > 0 {
            why += &format!("; {ownerless} more have no owner: {}", self.reclaim_advice());
        }
        why
    }

    fn free(&self, owned: &OwnedRanges, parts: &RangeSet) -> RangeSet {
        owned.ranges.intersect(parts).subtract(&self.used)
    }

    /// What each node can be asked for. A range in transfer counts as its taker's, who gets the transfer with the
    /// request.
    fn holdings(&self) -> BTreeMap<NodeId, RangeSet> {
        let mut holdings = self.owned_ranges.iter().map(|(node, owned)| (*node, owned.ranges.clone())).into_map();
        for (giver, owned) in &self.owned_ranges {
            for transfer in &owned.given {
                let last_taken = self.owned_ranges.get(&transfer.to).and_then(|taker| taker.taken.get(giver));
                if last_taken.is_none_or(|last| *last < transfer.number) {
                    holdings.entry(transfer.to).or_default().add(transfer.range);
                }
            }
        }
        holdings
    }

    fn reaches(&self, node: NodeId) -> bool {
        node == self.me || self.peers.get(&node).is_some_and(|peer| peer.alive)
    }

    fn name(&self, node: NodeId) -> String {
        self.peers.get(&node).map_or_else(|| format!("{node:?}"), |peer| peer.name.clone())
    }
}
