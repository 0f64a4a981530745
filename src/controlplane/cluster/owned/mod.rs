//! Range ownership for distributed IPAM: each node allocates from its own ranges, and transfers parts on request.
//!
//! Two nodes never own the same number of a resource, even if messages are lost, delayed, duplicated or reordered. Four
//! rules ensure this:
//!
//! 1. Each node writes only its own [`OwnedRanges`], and stores a change before other nodes learn of the
//!    change.
//! 2. A range that is given away leaves `ranges` at once (`OwnedRanges::grant`). The taker owns the range
//!    once it has received the giver's entry ([`OwnedRanges::take`]). Transfers are numbered, so that none is
//!    taken twice.
//! 3. A removed node's ranges have no owner at first. Each member that learns of the removal takes no more
//!    transfers from that node, and forgets its own transfers to the node ([`OwnedRanges::forget`]). The successor
//!    then asks each member whether it has the same tables. When all have had them, the successor takes the rest of the
//!    resource (`OwnedRanges::take_rest`).
//! 4. A node allocates only from its own `ranges`, and gives away no numbers that are in use, unless the taker provably
//!    knows of the use.

#[cfg(test)]
mod model;
mod ranges;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::node_id::NodeId;

use crate::compact::OrderBy;
pub use ranges::{NumberRange, RangeSet};

/// The most blocks in one transfer.
const MAX_TRANSFER_BLOCKS: u128 = 256;
/// The most ranges that a leaving node transfers. The smaller ones are reclaimed after its removal.
const MAX_HANDOVER_TRANSFERS: usize = 128;
/// A node with this many ranges or transfers gives and takes no more. The limit is well below
/// [`RangeSet::MAX`], because a successor also gets the ranges of removed nodes.
const MAX_OWNED_FRAGMENTS: usize = RangeSet::MAX / 4;

/// The ranges of a resource that a node owns, and the node's transfers.
///
/// Only the owner writes this. A range that is given away moves from `ranges` to `given` at once, and stays
/// there until the taker's own entry shows that the range was taken. A lost message therefore loses no range,
/// and no range has two owners.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnedRanges {
    pub ranges: RangeSet,
    /// Transfers that the node has made and not yet seen taken.
    pub given: Vec<RangeTransfer>,
    /// The number of the node's last transfer.
    pub last_transfer: u64,
    /// The number of the last transfer that the node took, by giver.
    pub taken: BTreeMap<NodeId, u64>,
}

/// A range in transfer to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeTransfer {
    /// The transfer's number, from 1 up for each giver and resource.
    pub number: u64,
    /// The new owner.
    pub to: NodeId,
    pub range: NumberRange,
}

/// A request for a part of another node's ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RangeRequest {
    /// Exactly this range.
    Exactly(NumberRange),
    /// Some free part of this range, in blocks of 2^`align` numbers. Blocks begin at a multiple of their
    /// size, and the giver chooses how many to give.
    Within(NumberRange, u8),
}

impl OwnedRanges {
    /// Returns the ranges of the node that creates a resource: all of it.
    pub fn whole(range: NumberRange) -> OwnedRanges {
        OwnedRanges { ranges: range.into(), ..OwnedRanges::default() }
    }

    /// Gives an unused part to another node, and returns that part.
    ///
    /// `used` has all numbers of the resource that are in use or reserved. If an earlier transfer to the same
    /// node meets the request and was not seen taken, the same part is returned again, because the response
    /// may have got lost. For [`RangeRequest::Within`], the part is at most an eighth of the range and 256
    /// blocks, but at least one block. If possible, the giver keeps its lowest free numbers, and so goes on
    /// allocating in order.
    ///
    /// Returns `None` if nothing fits, or if the node's ranges are too fragmented (1024 ranges, or as many pending
    /// transfers).
    pub(crate) fn grant(&mut self, to: NodeId, want: RangeRequest, used: &RangeSet) -> Option<NumberRange> {
        if let Some(again) = self.given.iter().find(|g| g.to == to && want.is_met_by(g.range)) {
            return Some(again.range);
        }
        if self.given.len() >= MAX_OWNED_FRAGMENTS || self.ranges.len() >= MAX_OWNED_FRAGMENTS {
            return None;
        }
        let number = self.last_transfer.checked_add(1)?;
        let range = want.choose(&self.free(used))?;
        self.ranges.remove(range);
        self.last_transfer = number;
        self.given.push(RangeTransfer { number, to, range });
        Some(range)
    }

    /// Gives all ranges but `kept` to another node. Returns whether there were any.
    pub(crate) fn grant_all(&mut self, to: NodeId, kept: &RangeSet) -> bool {
        let before = self.given.len();
        for range in self.free(kept).largest(MAX_HANDOVER_TRANSFERS).iter() {
            let Some(number) = self.last_transfer.checked_add(1) else { break };
            self.ranges.remove(range);
            self.last_transfer = number;
            self.given.push(RangeTransfer { number, to, range });
        }
        self.given.len() != before
    }

    /// Takes the transfers from `giver` to `me`. `theirs` are the giver's ranges, in any version. Returns
    /// whether anything was taken.
    pub fn take(&mut self, me: NodeId, giver: NodeId, theirs: &OwnedRanges) -> bool {
        let taken = self.taken.get(&giver).copied().unwrap_or(0);
        let mut transfers: Vec<&RangeTransfer> =
            theirs.given.iter().filter(|transfer| transfer.to == me && transfer.number > taken).collect();
        transfers.order_by_key(|transfer| transfer.number);

        let mut any = false;
        for transfer in transfers {
            if self.ranges.len() >= MAX_OWNED_FRAGMENTS {
                break;
            }
            self.ranges.add(transfer.range);
            self.taken.insert(giver, transfer.number);
            any = true;
        }
        any
    }

    /// Forgets transfers from `me` that `taker` has taken. `theirs` are the taker's ranges, in any version.
    /// Returns whether there were any.
    pub fn settle(&mut self, taker: NodeId, theirs: &OwnedRanges, me: NodeId) -> bool {
        let before = self.given.len();
        self.given.retain(|transfer| transfer.to != taker || !theirs.has_taken(me, transfer));
        self.given.len() != before
    }

    /// Forgets transfers to removed nodes, and from them. Returns whether there were any. Ranges in transfer to a
    /// removed node have no owner from now on.
    pub fn forget(&mut self, is_removed: impl Fn(&NodeId) -> bool) -> bool {
        let before = (self.given.len(), self.taken.len());
        self.given.retain(|transfer| !is_removed(&transfer.to));
        self.taken.retain(|giver, _| !is_removed(giver));
        (self.given.len(), self.taken.len()) != before
    }

    /// Takes the rest of a resource. `all` are the ranges of all members at one moment, including this one.
    /// Returns whether there was a rest.
    ///
    /// If this node then has more than [`RangeSet::MAX`] ranges, the smallest stay without an owner.
    pub(crate) fn take_rest<'a>(
        &mut self,
        resource: &RangeSet,
        all: impl IntoIterator<Item = &'a OwnedRanges>,
    ) -> bool {
        let rest = ownerless(resource, all);
        self.ranges = self.ranges.union(&rest).largest(RangeSet::MAX);
        !rest.is_empty()
    }

    /// Returns the owned numbers that are not in `used`.
    pub fn free(&self, used: &RangeSet) -> RangeSet {
        self.ranges.subtract(used)
    }

    fn has_taken(&self, giver: NodeId, transfer: &RangeTransfer) -> bool {
        self.taken.get(&giver).is_some_and(|last| transfer.number <= *last)
    }
}

/// The numbers of a resource that none of these nodes owns or transfers.
pub(crate) fn ownerless<'a>(resource: &RangeSet, all: impl IntoIterator<Item = &'a OwnedRanges>) -> RangeSet {
    let mut rest = resource.clone();
    for owned in all {
        let under_way: RangeSet = owned.given.iter().map(|transfer| transfer.range).collect();
        rest = rest.subtract(&owned.ranges).subtract(&under_way);
    }
    rest
}

impl RangeRequest {
    fn is_met_by(&self, transfer: NumberRange) -> bool {
        match *self {
            RangeRequest::Exactly(range) => transfer.covers(range),
            RangeRequest::Within(range, align) => {
                let size = 1u128.checked_shl(align.into());
                range.covers(transfer) && size.is_some_and(|size| transfer.blocks(size) > 0)
            }
        }
    }

    /// Chooses the part of `free` to hand over to the node that has made this request. `None` if no part meets it.
    ///
    /// The numbers are VNIs or addresses. A block is the unit that the requester allocates: 2^`align` aligned numbers,
    /// such as one address or one /24.
    fn choose(&self, free: &RangeSet) -> Option<NumberRange> {
        let (range, align) = match *self {
            RangeRequest::Exactly(range) if free.covers(range) => return Some(range),
            RangeRequest::Exactly(_) => return None,
            RangeRequest::Within(range, align) => (range, align),
        };
        let block = 1u128.checked_shl(align.into())?;
        let free = free.intersect(&range.into());

        // Give many blocks, so that the requester need not ask for each. But give at most an eighth of the requested
        // range, so that enough is left for other nodes. One block is the minimum.
        let mut blocks = MAX_TRANSFER_BLOCKS;
        while blocks > 1 && blocks > range.blocks(block) / 8 {
            blocks /= 2;
        }

        // A stretch is an aligned run of `blocks` free blocks. Give the second one, so that this node keeps its lowest
        // numbers and goes on allocating in order. Without a second one, try half the size. The last free block is
        // given too.
        loop {
            let mut stretches = free.iter_blocks(block.checked_mul(blocks)?);
            let first = stretches.next();
            match stretches.next() {
                Some(second) => return Some(second),
                None if blocks == 1 => return first,
                None => blocks /= 2,
            }
        }
    }
}
