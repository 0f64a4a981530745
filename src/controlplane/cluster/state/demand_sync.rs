//! Anti-entropy on demand: one pass with one member, for a command that waits for the result.

use vxmesh_datapath::core::Now;

use super::ClusterState;
use crate::cluster::entry::{EntryKey, NodeId};
use crate::cluster::replica::SyncStep;
use crate::cluster::rpc::{RpcRequest, RpcResponse};

/// The cursor of a pass. The caller sends the requests.
#[derive(Clone, Copy, Debug)]
pub struct DemandSync {
    pub node: NodeId,
    /// The last key that was compared. `None` before the first part, and after the last.
    behind: Option<EntryKey>,
    /// Whether some entries did not fit into their message.
    has_left_out: bool,
}

/// What follows from a response.
#[derive(Debug)]
pub enum DemandSyncStep {
    Ask(RpcRequest),
    /// The member has been given all entries that this node had when the pass began.
    Confirmed,
    Unconfirmed,
}

impl DemandSync {
    pub fn new(node: NodeId) -> DemandSync {
        DemandSync { node, behind: None, has_left_out: false }
    }

    /// The request that begins the next part.
    pub fn request(&self, machine: &ClusterState) -> RpcRequest {
        machine.replica().begin_sync(self.behind)
    }

    /// Advances an on-demand anti-entropy pass by the member's response, and merges the entries that it brings. Returns
    /// the next request, or at the end whether the member is known to have been given all entries.
    pub fn on_response(&mut self, machine: &mut ClusterState, now: Now, response: RpcResponse) -> DemandSyncStep {
        match machine.replica().continue_sync(self.behind, &response) {
            // Digests differ, so descend in the hash tree.
            Some(SyncStep::Narrow(request)) => return DemandSyncStep::Ask(request),
            // The keys up to `end` are compared, and the entries that differ must be exchanged.
            Some(SyncStep::Compared { exchange: Some((request, differing)), end, .. }) => {
                self.behind = end;
                if let RpcRequest::Exchange { entries, want } = &request {
                    // Not all differing entries may fit into one exchange, and the pass then confirms nothing.
                    self.has_left_out |= entries.len() + want.len() < differing;
                }
                return DemandSyncStep::Ask(request);
            }
            Some(SyncStep::Compared { end, .. }) => self.behind = end,
            // Not a comparison, so it must be the entries that an exchange has asked for.
            None => {
                let is_exchange = matches!(response, RpcResponse::Entries(_));
                if machine.merge_entries(now, self.node, response).is_err() || !is_exchange {
                    return DemandSyncStep::Unconfirmed;
                }
            }
        }

        // `behind` is the key after which the comparison resumes, and `None` at the end of the key space.
        match self.behind {
            Some(_) => DemandSyncStep::Ask(self.request(machine)),
            None if self.has_left_out => DemandSyncStep::Unconfirmed,
            None => DemandSyncStep::Confirmed,
        }
    }
}
