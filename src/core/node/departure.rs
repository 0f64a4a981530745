//! `cluster leave`: the node asks one member after another to remove it.

use std::collections::VecDeque;

use super::{NodeState, PeerRpc};
use crate::core::Now;
use crate::core::cluster::entry::NodeId;
use crate::core::cluster::rpc::{RpcRequest, RpcResponse};
use crate::core::tables::{EndpointLocation, Refusal};

/// An attempt to leave. Send each request of [`LeaveAttempt::next`], pass the answers to [`LeaveAttempt::answered`],
/// and call [`LeaveAttempt::end`].
#[derive(Debug)]
pub struct LeaveAttempt {
    request: Option<RpcRequest>,
    to_ask: VecDeque<NodeId>,
    asked: Option<NodeId>,
    /// Whether the cluster has removed this host.
    removed: bool,
    /// Why the host cannot leave yet.
    why: String,
}

impl LeaveAttempt {
    /// Begins to leave. Fails if this host has containers, or is alone.
    pub fn begin(host: &mut NodeState, now: Now) -> Result<LeaveAttempt, Refusal> {
        host.check_idle()?;
        if host.machine.replica().members().count() < 2 {
            let why = "this host is a member of no cluster but its own";
            return Err(Refusal::Conflict(why.to_owned()));
        }
        let to_ask = host.machine.up().into();
        let (request, why) = match host.machine.farewell(now) {
            Ok(request) => (Some(request), "no member is up that could take over its address ranges".to_owned()),
            Err(why) => (None, why),
        };
        // A removed node has no ranges left to hand over.
        let removed = host.machine.removed_by().or(host.machine.disowned_by()).is_some();
        Ok(LeaveAttempt { request, to_ask, asked: None, removed, why })
    }

    /// The next request. `None` if the host can leave, or nobody is left to ask.
    pub fn next(&mut self, host: &NodeState) -> Option<PeerRpc> {
        while let (Some(request), false) = (&self.request, self.removed) {
            let node = self.to_ask.pop_front()?;
            if let Some((exchange, at)) = host.machine.contact(&node) {
                self.asked = Some(node);
                return Some(PeerRpc { exchange, at, request: request.clone() });
            }
        }
        None
    }

    /// Handles the response to the last request, or its error.
    pub fn answered(&mut self, host: &mut NodeState, now: Now, answer: Result<RpcResponse, String>) {
        let Some(node) = self.asked.take() else { return };
        match answer {
            Ok(RpcResponse::Done) => self.removed = true,
            Ok(RpcResponse::Refused(why)) => self.why = why,
            Ok(response) => {
                // The entries may say that this host was removed. If not, the next member is asked.
                let _ = host.machine.absorb(now, node, response);
                self.removed = host.machine.removed_by().is_some();
            }
            Err(why) => {
                self.why = format!("{} did not answer: {why}", host.machine.name_of(&node));
            }
        }
    }

    /// Ends the attempt. The host stays a member unless it was removed, or leaves by force.
    pub fn end(self, host: &mut NodeState, now: Now, force: bool) -> Result<(), Refusal> {
        // Other hosts that `cluster recover` has removed may be up, and too few to decide.
        if self.removed || force || host.machine.disowners().next().is_some() {
            return Ok(());
        }
        host.machine.stay(now);
        Err(Refusal::Conflict(format!(
            "this host cannot leave in good order: {}; --force leaves all the same, and its ranges are lost \
             until `vxmesh node rm` on a member",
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
                "this host holds {n} endpoint{}, which would lose {} network: run `vxmesh detach --all` first",
                if n == 1 { "" } else { "s" },
                if n == 1 { "its" } else { "their" }
            ))),
        }
    }
}
