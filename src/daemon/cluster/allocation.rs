//! Runs IPAM allocations that may first have to request a range from another host.

use std::time::Duration;

use vxmesh_controlplane::cluster::entry::{IpamResource, NodeId};
use vxmesh_controlplane::cluster::rpc::RpcResponse;
use vxmesh_controlplane::cluster::state::ClusterState;
use vxmesh_controlplane::node::{Allocation, AllocationStep, IpamResult, NodeState, PeerRpc};
use vxmesh_controlplane::tables::Refusal;
use vxmesh_datapath::core::Now;

use super::Control;
use crate::daemon::shared::state::{DaemonState, profile};
use crate::host::error::Error;

/// The pause after a peer has not answered. One that hundreds ask at once closes connections, and gossip tells
/// meanwhile who has got its ranges.
const RANGE_REQUEST_BACKOFF: Duration = Duration::from_millis(300);

impl Control {
    /// Runs a command that may allocate VNIs, subnets or addresses, and blocks until its result is on the disk.
    ///
    /// A node may allocate only from ranges that it owns. Whenever `command` lacks a range, this asks another node for
    /// one and runs `command` again. No lock is held while the other node answers.
    pub(in crate::daemon) fn decide<T>(
        &self,
        command: impl FnMut(&mut NodeState, Now) -> IpamResult<T>,
    ) -> Result<T, Error> {
        // Wait for the check that no other host runs as this node, from a copy of its data directory: both would
        // allocate the same addresses.
        self.runtime.block_on(self.identity_decided());

        let mut allocation = Allocation::new(command);
        let mut has_synced = false;
        loop {
            // Run the command. A new member, or one that has missed a transfer, does not know the owner of every range,
            // and so may fail merely for lack of a node to ask. It then syncs with other hosts once, and tries again.
            let mut may_have_missed_owner = false;
            let step = self.change(|state| {
                let step = allocation.next(&mut state.node, self.now());
                may_have_missed_owner = matches!(step, Err(Refusal::Conflict(_))) && !knows_range_owners(state);
                Ok(step?)
            });
            if may_have_missed_owner && !has_synced {
                has_synced = true;
                drop(self.lock_caught_up(knows_range_owners));
                continue;
            }

            match step? {
                AllocationStep::Done(result) => return Ok(result),
                AllocationStep::Ask(call) => {
                    let answer = self.ask_for_range(&call);
                    let transfer = self.change_nowait(|state| allocation.answered(&mut state.node, self.now(), answer));
                    if let Some((from, resource)) = transfer {
                        self.log_received_range(&from, resource);
                    }
                }
            }
        }
    }

    /// Sends a request for a range, and backs off if it gets no answer. Blocks.
    fn ask_for_range(&self, call: &PeerRpc) -> Result<RpcResponse, String> {
        let answer = self.runtime.block_on(self.ask(&call.exchange, call.at, &call.request));
        let answer = answer.map_err(|error| error.to_string());
        if answer.is_err() {
            std::thread::sleep(RANGE_REQUEST_BACKOFF);
        }
        answer
    }

    fn log_received_range(&self, from: &NodeId, resource: IpamResource) {
        let (node, resource) = describe(&self.lock().node.machine, from, resource);
        tracing::debug!(node, "received a share of the {resource}");
    }

    /// Tells the others of this host's profile, and transfers the ranges that they should have.
    pub(in crate::daemon) fn rebalance(&self) {
        let (profile, is_due) = {
            let state = self.lock();
            let machine = &state.node.machine;
            let profile = profile(&self.options, &state.underlay);
            (profile, machine.is_profile_due(profile) || machine.is_rebalance_due())
        };
        if is_due {
            self.with_machine(|machine, now| {
                machine.set_profile(now, profile);
                machine.rebalance(now);
            });
        }
    }

    /// Logs the answer to another host that has asked for a share.
    pub(super) fn log_share(&self, to: &NodeId, resource: IpamResource, response: &RpcResponse) {
        if !tracing::enabled!(tracing::Level::DEBUG) {
            return;
        }
        let (node, resource) = describe(&self.lock().node.machine, to, resource);
        match response {
            RpcResponse::Refused(why) => {
                tracing::debug!(node, "did not hand over a share of the {resource}: {why}")
            }
            _ => tracing::debug!(node, "handed over a share of the {resource}"),
        }
    }
}

fn knows_range_owners(state: &DaemonState) -> bool {
    !state.node.machine.has_ownerless_ranges()
}

/// The names of a node and of a resource.
fn describe(machine: &ClusterState, node: &NodeId, resource: IpamResource) -> (String, String) {
    (machine.name_of(node), resource_name(machine, resource))
}

pub(super) fn resource_name(machine: &ClusterState, resource: IpamResource) -> String {
    match resource {
        IpamResource::Vni => "VNIs".to_owned(),
        IpamResource::Ipv4 => "IPv4 subnets".to_owned(),
        IpamResource::Ipv6 => "IPv6 subnets".to_owned(),
        IpamResource::Pool(network, _) => {
            let network = machine.networks().find(|n| n.id == network);
            format!("addresses of network {}", network.map_or("", |network| &network.name))
        }
    }
}
