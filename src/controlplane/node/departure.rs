//! `cluster leave`: the node hands its ranges to a member, which then removes it. If that fails, the next member is
//! asked.

use std::collections::VecDeque;

use vxmesh_datapath::core::Now;

use super::{NodeState, PeerRpc};
use crate::cluster::entry::NodeId;
use crate::cluster::rpc::{RpcRequest, RpcResponse};
use crate::cluster::state::ClusterState;
use crate::tables::{EndpointLocation, Refusal};

/// How many members may be passed over because their tables differ from this node's.
const MAX_UNINFORMED_HEIRS: usize = 3;

/// An attempt to leave. Send each request of [`LeaveAttempt::next`], pass the answers to [`LeaveAttempt::answered`],
/// and call [`LeaveAttempt::end`].
#[derive(Debug)]
pub struct LeaveAttempt {
    /// The request to be removed, once the first of `to_ask` has been given the ranges.
    leave_request: Option<RpcRequest>,
    to_ask: VecDeque<NodeId>,
    /// The member that is being asked, and whether to remove this node.
    asked: Option<(NodeId, bool)>,
    passed_over: usize,
    /// Whether the cluster has removed this host.
    removed: bool,
    /// Why the host cannot leave yet.
    why: String,
}

impl LeaveAttempt {
    /// Begins to leave. Fails if this host has containers, or is alone.
    pub fn begin(node: &mut NodeState, now: Now) -> Result<LeaveAttempt, Refusal> {
        node.check_idle()?;
        if node.machine.replica().members().count() < 2 {
            let why = "this host is the only member of its cluster";
            return Err(Refusal::Conflict(why.to_owned()));
        }
        let (to_ask, why) = match node.machine.leave_request(now) {
            Ok(_) => {
                (node.machine.heirs().into(), "no other member is available to take over its address ranges".to_owned())
            }
            Err(why) => (VecDeque::new(), why),
        };
        // A removed node has no ranges left to hand over.
        let removed = node.machine.removed_by().or(node.machine.disowned_by()).is_some();
        Ok(LeaveAttempt { leave_request: None, to_ask, asked: None, passed_over: 0, removed, why })
    }

    /// The next request. `None` if the host can leave, or nobody is left to ask.
    pub fn next(&mut self, node: &NodeState) -> Option<PeerRpc> {
        while !self.removed {
            let member = self.to_ask.pop_front()?;
            let request = self.leave_request.take().unwrap_or(ClusterState::ASK_HEIR);
            if let Some((exchange, at)) = node.machine.contact(&member) {
                self.asked = Some((member, matches!(request, RpcRequest::Leave(_))));
                return Some(PeerRpc { exchange, at, request });
            }
        }
        None
    }

    /// Handles the response to the last request, or its error.
    pub fn answered(&mut self, node: &mut NodeState, now: Now, answer: Result<RpcResponse, String>) {
        let Some((member, to_remove)) = self.asked.take() else { return };
        match answer {
            Ok(RpcResponse::Ranges(digest)) if !to_remove => self.hand_over(node, now, member, digest),
            Ok(RpcResponse::Done) if to_remove => self.removed = true,
            Ok(RpcResponse::Refused(why)) => self.why = why,
            Ok(response) => {
                // The entries may say that this host was removed. If not, the next member is asked.
                let _ = node.machine.merge_entries(now, member, response);
                self.removed = node.machine.removed_by().is_some();
            }
            Err(why) => {
                self.why = format!("{} did not answer: {why}", node.machine.name_of(&member));
            }
        }
    }

    /// Gives the ranges to a member that has just answered, unless another may know better what is in use.
    fn hand_over(&mut self, node: &mut NodeState, now: Now, heir: NodeId, digest: u64) {
        let is_informed = node.machine.is_informed(digest);
        if !is_informed && self.passed_over < MAX_UNINFORMED_HEIRS {
            self.passed_over += 1;
            return self.to_ask.push_back(heir);
        }
        node.machine.hand_over(now, heir, is_informed);
        match node.machine.leave_request(now) {
            Ok(request) => {
                self.leave_request = Some(request);
                self.to_ask.push_front(heir);
            }
            Err(why) => self.why = why,
        }
    }

    /// Ends the attempt. The host stays a member unless it was removed, or leaves by force.
    pub fn end(self, node: &mut NodeState, now: Now, force: bool) -> Result<(), Refusal> {
        // Other hosts that `cluster recover` has removed may be up, and too few to decide.
        if self.removed || force || node.machine.disowners().next().is_some() {
            return Ok(());
        }
        node.machine.stay(now);
        Err(Refusal::Conflict(format!(
            "this host cannot leave cleanly: {}; use --force to leave anyway, then run `vxmesh node rm NODE` on a \
             member to free this host's address ranges",
            self.why
        )))
    }
}

impl NodeState {
    /// Fails if this host has endpoints, since their containers would lose the network.
    pub fn check_idle(&self) -> Result<(), Refusal> {
        match self.tables.endpoints().filter(|e| e.holder == EndpointLocation::Here).count() {
            0 => Ok(()),
            n => Err(Refusal::Conflict(format!(
                "this host has {n} endpoint{}, which would lose {} network: run `vxmesh detach --all` first",
                if n == 1 { "" } else { "s" },
                if n == 1 { "its" } else { "their" }
            ))),
        }
    }
}
