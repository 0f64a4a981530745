//! Finds hosts with the same identity, address or name as this host, and responds to clones.

use std::net::SocketAddr;
use std::time::Instant;

use crate::core::Now;
use crate::core::cluster::entry::{ClusterSecret, NodeId, SignedEntry};
use crate::core::tables::Id;
use crate::daemon::Control;
use crate::daemon::state::{DaemonState, StoredIdentity};

/// A sentence for each problem.
pub(super) fn find(state: &DaemonState, now: Now) -> Vec<String> {
    let machine = &state.host.machine;
    let own = machine.own();
    let identity = machine.check_not_cloned().err().filter(|_| !machine.is_detecting_clones());
    let address = machine.same_address(now).into_iter().map(|id| {
        format!(
            "node {} has this host's address {} too, so frames for one of the two reach the other: give one of them \
             another address, or start their daemons with an --advertise that differs",
            machine.name_of(&id),
            own.vtep
        )
    });
    let namesake = |id: &NodeId| machine.name_of(id) == own.name;
    let named = machine.up().into_iter().filter(namesake).map(|id| {
        format!("node {id:?} is named {} as this one is: start one of the two daemons with another --name", own.name)
    });
    identity.into_iter().chain(address).chain(named).collect()
}

impl Control {
    /// Handles a host that has a copy of this host's data directory, or of its memory, with all
    /// keys.
    pub(super) fn copied(&self, at: SocketAddr) {
        self.warn_of_resolved(format!(
            "the host at {} has a copy of this host's data directory: a host that starts with a copy becomes a node \
             of its own",
            at.ip()
        ));
        if let Err(e) = self.renew_keys() {
            tracing::error!("cannot renew the keys that a clone of this host may have: {e}");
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
            Ok(()) => self.warn_of_resolved(format!(
                "this host has a copy of the data directory of the host at {}: it is a new node now, and {} of its \
                 endpoints are to be attached again",
                other.ip(),
                held.len()
            )),
            // The state machine asks again to be admitted.
            Err(e) => tracing::warn!("this host cannot become a node of its own yet: {e}"),
        }
    }

    /// Logs a fault that is already resolved. `status` shows it for some seconds.
    fn warn_of_resolved(&self, sentence: String) {
        tracing::warn!("{sentence}");
        self.lock().problems.note_resolved(sentence, Instant::now());
    }
}
