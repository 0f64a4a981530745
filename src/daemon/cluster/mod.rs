//! Runs the cluster's state machine in the daemon. Entries are stored before they are sent, and received entries update
//! the tables and the plan.
//!
//! | file | what it does |
//! | --- | --- |
//! | `mod` | the state machine under the daemon's lock |
//! | `answer` | the RPC server |
//! | `peer_queries` | other hosts' queries about traffic |
//! | `container_queries` | passes queries about Docker's containers between other hosts and the plug-in |
//! | `identity` | this host's identity, and its keys |
//! | `driver` | the gossip loop, and the control port's sockets |
//! | `parking`, `relay` | requests to a host behind NAT: it parks connections, and a public member passes callers on |
//! | `nat` | hosts behind NAT as the API shows them |
//! | `protection` | announces this host's link; whether frames to a member are sealed or tagged, as the API shows it |
//! | `catch_up` | anti-entropy on demand, for networks and services that others have just written |
//! | `allocation` | asks other hosts for the address ranges that an allocation needs |
//! | `duplicates` | duplicate identities, addresses and names, and the response to clones |
//! | `absence` | removes long-absent hosts, and rejoins |
//! | `join` | joins a cluster by its token |
//! | `invite` | lets a waiting host join that cannot call a member |
//! | `rejoin` | finds members with new addresses by their names |
//! | `admission` | refuses a join whose addresses or ports do not fit |
//! | `bootstrap` | automatic bootstrap from the configuration |
//! | `survey` | looks for other clusters with the same token |
//! | `verbs` | the API's operations: init, leave, token, nodes |
//! | `ping` | `vxmesh ping`: tests each port and direction to a node |
//! | `diagnose`, `causes` | tests members that do not answer, and tells why |
//! | `peer_traffic` | missing sessions, and one-way traffic, which triggers a check of the path |
//! | `loss` | the loss rate of data paths, as the API shows it |
//! | `symptoms` | problems of members that are up, whatever the cause |
//! | `quorum` | warns before the voters lose their quorum |
//! | `routes` | keeps new subnets clear of all hosts' routes |
//! | `view`, `problems` | the cluster as the API shows it |

pub(super) mod absence;
mod admission;
mod allocation;
mod answer;
pub(super) mod bootstrap;
mod catch_up;
mod causes;
mod container_queries;
pub(super) mod diagnose;
pub(super) mod driver;
mod duplicates;
mod identity;
mod invite;
mod join;
mod loss;
pub(super) mod nat;
pub(super) mod parking;
mod peer_queries;
mod peer_traffic;
mod ping;
pub(super) mod problems;
pub(super) mod protection;
mod quorum;
pub(super) mod rejoin;
mod relay;
mod routes;
pub(super) mod survey;
mod symptoms;
pub(super) mod verbs;
pub(super) mod view;

use std::sync::Arc;
use std::time::Duration;

use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::cluster::secret::identity::NodeIdentity;
use vxmesh_controlplane::cluster::state::{ClusterOutput, ClusterState};
use vxmesh_datapath::core::Now;

use super::Control;
use super::shared::state::DaemonState;

/// What the state machine wants of the driver.
struct PendingOutputs {
    outputs: Vec<ClusterOutput>,
    /// Whether the last write to disk has failed.
    store_failed: bool,
    /// The time until its next timer.
    next_timer: Duration,
}

impl Control {
    /// Runs `work` on the state machine, and updates everything that depends on it.
    fn with_machine<T>(&self, work: impl FnOnce(&mut ClusterState, Now) -> T) -> T {
        self.change_nowait(|state| work(&mut state.node.machine, self.now()))
    }

    /// Takes the state machine's outputs.
    fn outputs(&self) -> PendingOutputs {
        let mut state = self.lock();
        let machine = &mut state.node.machine;
        PendingOutputs {
            outputs: std::iter::from_fn(|| machine.output()).collect(),
            store_failed: machine.store_failed(),
            next_timer: machine.due().saturating_sub(self.now()),
        }
    }

    fn peer_by_x25519_key(&self, exchange: &[u8; 32]) -> Option<NodeId> {
        self.lock().node.machine.peer_by_x25519_key(exchange)
    }

    fn identity(&self) -> Arc<NodeIdentity> {
        self.lock().cluster.identity.clone()
    }

    fn count_refused_connection(&self) {
        self.lock().cluster.refused_connections += 1;
    }

    /// Logs what has changed in the cluster since the last call.
    pub(super) fn log_cluster_events(&self) {
        let news = {
            let DaemonState { cluster, node, .. } = &mut *self.lock();
            cluster.logged.news(&node.machine)
        };
        for event in &news {
            event.log();
        }
    }

    /// Reports the end of the oldest removal to the caller that waits for it.
    fn removal_ended(&self, result: Result<(), String>) {
        let Some(tell) = self.lock().cluster.removals.pop_front() else { return };
        let stored = self.stored();
        self.runtime.spawn(async move {
            let stored = stored.await.map_err(|_| {
                "all members agreed, but this host cannot write its state: the removal will take effect once the state \
                 is written, unless the daemon restarts first"
                    .to_owned()
            });
            // The caller may have gone.
            let _ = tell.send(result.and(stored));
        });
    }
}
