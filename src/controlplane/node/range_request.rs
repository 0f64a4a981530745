//! Distributed IPAM: retries a command that needs address ranges from other nodes.
//!
//! A node allocates addresses, subnets and VNIs from its own ranges. If these are exhausted, it asks peers for a
//! range, one after another, and then runs the command again.
//!
//! If many nodes ask at once, the peer that seemed to have most may have given all away. The node then fetches that
//! peer's view of the ranges, and asks those who have got them.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use vxmesh_datapath::core::Now;

use super::NodeState;
use crate::cluster::allocate::{IpamError, IpamResult, RangeShortage};
use crate::cluster::entry::{EntryKey, IpamResource, NodeId, SignedEntry};
use crate::cluster::owned::RangeRequest;
use crate::cluster::rpc::{RpcRequest, RpcResponse};
use crate::tables::Refusal;

/// The most retries for one resource. More would indicate a bug.
const MAX_RANGE_REQUESTS: usize = 8;
/// A subnet that a user names may contain the spare subnets of many members.
const MAX_EXACT_RANGE_REQUESTS: usize = 256;
/// How often a peer is asked in vain, even if its ranges change in between.
const MAX_FAILED_REQUESTS_PER_PEER: usize = 3;
/// The most peers whose answers an error quotes.
const MAX_QUOTED_ANSWERS: usize = 5;

/// What the driver of an [`Allocation`] does next.
#[derive(Debug)]
pub enum AllocationStep<T> {
    Done(T),
    /// Send a request, and pass the answer to [`Allocation::answered`].
    Ask(PeerRpc),
}

/// An RPC to another node.
#[derive(Debug)]
pub struct PeerRpc {
    /// The peer's X25519 public key.
    pub exchange: [u8; 32],
    /// The peer's control address.
    pub at: SocketAddr,
    pub request: RpcRequest,
}

/// A command in progress. `F` is the command, and runs again after each range transfer.
#[derive(Debug)]
pub struct Allocation<F> {
    decide: F,
    /// How many ranges of each resource this node has got.
    transfers: BTreeMap<IpamResource, usize>,
    step: RangeRequestStep,
    /// The requests to each peer since the last transfer.
    asked: BTreeMap<NodeId, AskedPeer>,
}

#[derive(Clone, Copy, Debug)]
enum RangeRequestStep {
    Decide,
    /// A request for a range is under way.
    Asked(NodeId, IpamResource),
    /// The peer has refused. Its view of the ranges is to be fetched.
    Refused(NodeId, IpamResource),
    Fetching(NodeId),
}

#[derive(Debug, Default)]
struct AskedPeer {
    times: usize,
    /// The fingerprint of the peer's ranges at the last request. It is asked again only if they have changed.
    ranges: Option<u64>,
    /// Why it gave no range.
    answer: String,
}

impl AskedPeer {
    /// `ranges` is the present fingerprint of the peer's ranges.
    fn is_worth_asking(&self, ranges: Option<u64>) -> bool {
        self.times == 0 || (self.times < MAX_FAILED_REQUESTS_PER_PEER && self.ranges != ranges)
    }
}

impl<T, F: FnMut(&mut NodeState, Now) -> IpamResult<T>> Allocation<F> {
    pub fn new(decide: F) -> Allocation<F> {
        Allocation { decide, transfers: BTreeMap::new(), step: RangeRequestStep::Decide, asked: BTreeMap::new() }
    }

    /// Runs the command, or returns the next request. The node's state changes only if the command succeeds.
    pub fn next(&mut self, node: &mut NodeState, now: Now) -> Result<AllocationStep<T>, Refusal> {
        node.check_not_removed()?;
        node.machine.check_not_cloned().map_err(Refusal::Conflict)?;

        // A peer that has refused may know who has got its ranges.
        if let RangeRequestStep::Refused(peer, resource) = self.step
            && let Some((exchange, at)) = node.machine.contact(&peer)
        {
            self.step = RangeRequestStep::Fetching(peer);
            let want = node.machine.replica().others().map(|id| EntryKey::OwnedRanges(id, resource)).collect();
            let request = RpcRequest::Exchange { entries: Vec::new(), want };
            return Ok(AllocationStep::Ask(PeerRpc { exchange, at, request }));
        }

        match (self.decide)(node, now) {
            Ok(result) => Ok(AllocationStep::Done(result)),
            Err(IpamError::Refused(refusal)) => Err(refusal),
            Err(IpamError::Share(shortage)) => match self.ask_next(node, &shortage) {
                Ok(call) => Ok(AllocationStep::Ask(call)),
                Err(refusal) => self.decide_with_spare_ranges(node, now).map(AllocationStep::Done).ok_or(refusal),
            },
        }
    }

    /// A host that was switched off a moment ago still counts as up, and a spare range must do all the same.
    fn decide_with_spare_ranges(&mut self, node: &mut NodeState, now: Now) -> Option<T> {
        node.must_use_own_ranges = true;
        let decided = (self.decide)(node, now);
        node.must_use_own_ranges = false;
        decided.ok()
    }

    /// Builds the RPC that asks the next peer for a range of VNIs, subnets or addresses, and records that the peer was
    /// asked. A node may allocate only from ranges that it owns, and `shortage` says what a command lacks and which
    /// peers may have it. Fails if no peer is left to ask.
    fn ask_next(&mut self, node: &NodeState, shortage: &RangeShortage) -> Result<PeerRpc, Refusal> {
        let machine = &node.machine;
        let resource = shortage.resource;

        self.check_transfer_limit(shortage)?;

        for &peer in &shortage.nodes {
            let Some((public_key, address)) = machine.contact(&peer) else { continue };
            // A peer that was asked in vain is asked again only if its ranges have changed since, and only a few times.
            let fingerprint =
                machine.replica().entry(&EntryKey::OwnedRanges(peer, resource)).map(SignedEntry::fingerprint);
            let asked = self.asked.entry(peer).or_default();
            if !asked.is_worth_asking(fingerprint) {
                continue;
            }
            asked.times += 1;
            asked.ranges = fingerprint;

            let request = range_request(node, peer, shortage)?;
            self.step = RangeRequestStep::Asked(peer, resource);
            return Ok(PeerRpc { exchange: public_key, at: address, request });
        }

        Err(no_range_transferred(node, &self.asked))
    }

    /// Fails if this command has got too many ranges already. Concurrent commands can use up each range that arrives
    /// before this one gets to it.
    fn check_transfer_limit(&self, shortage: &RangeShortage) -> Result<(), Refusal> {
        let limit = match shortage.want {
            RangeRequest::Within(..) => MAX_RANGE_REQUESTS,
            // A subnet that a user names may have to be collected from many members.
            RangeRequest::Exactly(_) => MAX_EXACT_RANGE_REQUESTS,
        };
        if self.transfers.get(&shortage.resource).is_some_and(|transfers| *transfers >= limit) {
            let why =
                "cannot allocate: concurrent requests keep using up this host's free ranges; try again".to_owned();
            return Err(Refusal::Conflict(why));
        }
        Ok(())
    }

    /// Handles the response to the last request, or its error. Returns the node that has transferred a range, and
    /// the resource.
    pub fn answered(
        &mut self,
        node: &mut NodeState,
        now: Now,
        answer: Result<RpcResponse, String>,
    ) -> Option<(NodeId, IpamResource)> {
        let step = std::mem::replace(&mut self.step, RangeRequestStep::Decide);
        let (RangeRequestStep::Asked(peer, _) | RangeRequestStep::Fetching(peer)) = step else { return None };

        let has_answered = answer.is_ok();
        let merged = match answer {
            Ok(response) => node.machine.merge_entries(now, peer, response),
            Err(why) => Err(format!("no answer: {why}")),
        };

        // A fetch only brings entries, and no range.
        let RangeRequestStep::Asked(_, resource) = step else { return None };

        // After a transfer, all peers may be asked again.
        let Err(why) = merged else {
            self.asked.clear();
            *self.transfers.entry(resource).or_default() += 1;
            return Some((peer, resource));
        };

        // Keep the reason for the error message. If the peer has refused, the next step fetches its view of the ranges.
        self.asked.entry(peer).or_default().answer = why;
        if has_answered {
            self.step = RangeRequestStep::Refused(peer, resource);
        }
        None
    }
}

/// The request that asks `peer` for the range that `shortage` describes.
fn range_request(node: &NodeState, peer: NodeId, shortage: &RangeShortage) -> Result<RpcRequest, Refusal> {
    let mut request = node.machine.request_range(shortage.resource, shortage.want).map_err(Refusal::Conflict)?;
    // Other nodes may have given the peer ranges of which it has not heard yet, so send their entries along.
    if let RpcRequest::Share { entries, .. } = &mut request {
        entries.extend(transfers_to(node, peer, shortage.resource));
    }
    Ok(request)
}

/// The refusal after all peers have been asked in vain. It quotes their answers.
fn no_range_transferred(node: &NodeState, asked: &BTreeMap<NodeId, AskedPeer>) -> Refusal {
    let mut quotes = Vec::new();
    for (id, peer) in asked.iter().take(MAX_QUOTED_ANSWERS) {
        quotes.push(format!("{}: {}", node.machine.name_of(id), peer.answer));
    }

    let answers = if quotes.is_empty() { "no peer was available".to_owned() } else { quotes.join("; ") };
    Refusal::Conflict(format!(
        "cannot allocate: this host has no free range that is large enough, and no peer transferred one ({answers}): \
         try again when peers are reachable, or remove dead hosts with `vxmesh node rm NODE`"
    ))
}

/// The entries of other nodes that transfer ranges to `peer`, which may not have heard of them yet.
fn transfers_to(node: &NodeState, peer: NodeId, resource: IpamResource) -> Vec<SignedEntry> {
    let machine = &node.machine;
    let mut entries = Vec::new();
    for (giver, owned) in machine.owned_ranges(resource) {
        if giver != machine.me()
            && owned.given.iter().any(|transfer| transfer.to == peer)
            && let Some(entry) = machine.replica().entry(&EntryKey::OwnedRanges(giver, resource))
        {
            entries.push(entry.clone());
        }
    }
    entries
}
