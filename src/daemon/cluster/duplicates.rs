//! Finds hosts with the same identity, address or name as this host, and responds to clones.

use std::net::SocketAddr;

use vxmesh_controlplane::cluster::entry::{ClusterSecret, SignedEntry};
use vxmesh_controlplane::tables::Id;
use vxmesh_datapath::core::Now;

use crate::daemon::Control;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::daemon::shared::state::{DaemonState, StoredIdentity};

pub(super) fn find(state: &DaemonState, now: Now) -> Vec<ActiveProblem> {
    let machine = &state.node.machine;
    let own = machine.own();
    let mut problems = Vec::new();

    if let Err(why) = machine.check_not_cloned()
        && !machine.is_detecting_clones()
    {
        problems.push(codes::identity_shared(why));
    }
    for id in machine.same_address(now) {
        problems.push(codes::address_shared(machine.name_of(&id), own.vtep));
    }
    for id in machine.up().into_iter().filter(|id| machine.name_of(id) == own.name) {
        problems.push(codes::name_shared(format!("{id:?}"), &own.name));
    }
    problems
}

impl Control {
    /// Handles a host that has a copy of this host's data directory, or of its memory, with all
    /// keys.
    pub(super) fn on_clone_found(&self, at: SocketAddr) {
        self.record_incident(codes::clone_found(at.ip()));
        if let Err(e) = self.renew_keys() {
            tracing::error!("cannot replace the keys that a clone of this host may share: {e}");
        }
    }

    /// Gives this host a new node identity, because its data directory is a copy. The new node is
    /// admitted already. Blocks.
    pub(super) fn become_new_node(&self, seed: &ClusterSecret, entries: Vec<SignedEntry>, other: SocketAddr) {
        let held: Vec<Id> = self.lock().endpoints_here().map(|e| e.id).collect();
        for id in &held {
            if let Err(e) = self.detach_local(id) {
                tracing::warn!("{e}");
            }
        }
        let renamed = self.change(|state| {
            let stored_identity =
                StoredIdentity { seed: seed.0, tag: state.cluster.stored_identity.tag, ..StoredIdentity::new()? };
            self.restart_cluster_state(state, stored_identity, entries)
        });
        match renamed {
            Ok(()) => self.record_incident(codes::clone_renamed(other.ip(), held.len())),
            // The state machine asks again to be admitted.
            Err(e) => tracing::warn!("this host cannot become a separate member yet: {e}"),
        }
    }
}
