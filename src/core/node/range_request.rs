//! Distributed IPAM: retries a command that needs address ranges from other nodes.
//!
//! A node allocates addresses, subnets and VNIs from its own ranges. If these are exhausted, it asks peers for a
//! range, one after another, and then runs the command again.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::NodeState;
use crate::core::Now;
use crate::core::cluster::allocate::{IpamError, IpamResult, RangeShortage};
use crate::core::cluster::entry::{IpamResource, NodeId};
use crate::core::cluster::rpc::{RpcRequest, RpcResponse};
use crate::core::tables::Refusal;

/// The most retries for one resource. More would indicate a bug.
const MAX_RANGE_REQUESTS: usize = 8;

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
    /// How often each resource was exhausted.
    attempts: BTreeMap<IpamResource, usize>,
    missing: Option<Box<RangeShortage>>,
    asked: Option<NodeId>,
    /// Why each peer gave no range.
    answers: Vec<String>,
}

impl<T, F: FnMut(&mut NodeState, Now) -> IpamResult<T>> Allocation<F> {
    pub fn new(decide: F) -> Allocation<F> {
        Allocation { decide, attempts: BTreeMap::new(), missing: None, asked: None, answers: Vec::new() }
    }

    /// Runs the command, or returns the next request. The node's state changes only if the command succeeds.
    pub fn next(&mut self, host: &mut NodeState, now: Now) -> Result<AllocationStep<T>, Refusal> {
        if self.missing.is_none() {
            host.check_belongs()?;
            host.machine.check_sole().map_err(Refusal::Conflict)?;
            match (self.decide)(host, now) {
                Ok(made) => return Ok(AllocationStep::Done(made)),
                Err(IpamError::Refused(refusal)) => return Err(refusal),
                Err(IpamError::Share(share)) => {
                    let attempts = self.attempts.entry(share.resource).or_default();
                    *attempts += 1;
                    if *attempts > MAX_RANGE_REQUESTS {
                        let why = "cannot allocate: concurrent requests used up each new range; try again".to_owned();
                        return Err(Refusal::Conflict(why));
                    }
                    self.missing = Some(share);
                }
            }
        }
        self.ask_next(host).map(AllocationStep::Ask)
    }

    fn ask_next(&mut self, host: &NodeState) -> Result<PeerRpc, Refusal> {
        while let Some(share) = &mut self.missing
            && let Some(node) = share.nodes.pop_front()
        {
            let Some((exchange, at)) = host.machine.contact(&node) else { continue };
            let request = host.machine.ask_for_share(share.resource, share.want);
            self.asked = Some(node);
            return Ok(PeerRpc { exchange, at, request: request.map_err(Refusal::Conflict)? });
        }
        let answers = match self.answers.is_empty() {
            true => "none could be asked".to_owned(),
            false => self.answers.join("; "),
        };
        Err(Refusal::Conflict(format!(
            "cannot allocate: this host owns no free range that fits, and no peer transferred one ({answers}): \
             try again when peers are reachable, or remove dead hosts with `vxmesh node rm`"
        )))
    }

    /// Handles the response to the last request, or its error. Returns the node that has transferred a range, and
    /// the resource.
    pub fn answered(
        &mut self,
        host: &mut NodeState,
        now: Now,
        answer: Result<RpcResponse, String>,
    ) -> Option<(NodeId, IpamResource)> {
        let node = self.asked.take()?;
        let absorbed = match answer {
            Ok(response) => host.machine.absorb(now, node, response),
            Err(why) => Err(format!("no answer: {why}")),
        };
        match absorbed {
            Ok(()) => {
                self.answers.clear();
                self.missing.take().map(|share| (node, share.resource))
            }
            Err(why) => {
                self.answers.push(format!("{}: {why}", host.machine.name_of(&node)));
                None
            }
        }
    }
}
