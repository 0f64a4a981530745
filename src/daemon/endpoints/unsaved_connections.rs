//! Asks the kernels of containers without rules who has begun their connections. A daemon that was killed has not
//! saved that. Without it, a container's first egress rule would reset its clients.
//!
//! Each read of /proc/net/tcp walks the kernel's whole hash table, which adds up to seconds, so neither gossip nor
//! the API waits for it. A first rule that arrives meanwhile waits for its container, and is not confirmed before it
//! applies.

use std::collections::BTreeSet;

use vxmesh_controlplane::node::{NodeState, TapKind};
use vxmesh_controlplane::tables::Id;

use super::restore::{MAX_RESTORE_THREADS, in_threads};
use crate::daemon::Control;
use crate::host::sandbox::sockets;

impl Control {
    /// Chooses the containers for [`Control::restore_unsaved_connections`]. Call this before rules can change.
    ///
    /// The tables leave out a container with rules: it could listen at its source port to pose as a server, so its
    /// sockets prove nothing. Those of a VM are in its own kernel.
    pub(in crate::daemon) fn mark_unsaved_connections(&self, saved: &BTreeSet<Id>) {
        let NodeState { tables, attachments, .. } = &mut self.lock().node;
        for (id, attachment) in attachments.iter() {
            if !saved.contains(id) && attachment.kind != TapKind::Machine && tables.port(id).is_some() {
                tables.defer_first_rules(*id);
            }
        }
    }

    /// Restores the connections of all marked containers, and applies the rules that they have got meanwhile. Blocks.
    pub(in crate::daemon) fn restore_unsaved_connections(&self) {
        while let Some(batch) = self.next_unsaved_batch() {
            in_threads(&batch, |id| self.restore_from_sockets(id));

            // A shard executes its commands before it judges by a later plan, so it has the connections in time.
            let mut state = self.lock();
            let do_rules_wait = state.node.tables.endpoints_with_deferred_rules().next().is_some();
            for id in batch {
                state.node.tables.end_deferral(id);
            }
            if do_rules_wait {
                self.publish(&mut state);
            }
        }
    }

    /// The containers to read next. Those for which a rule waits come first.
    fn next_unsaved_batch(&self) -> Option<Vec<Id>> {
        let tables = &self.lock().node.tables;
        let mut batch: Vec<Id> = tables.endpoints_with_deferred_rules().take(MAX_RESTORE_THREADS).collect();
        if batch.is_empty() {
            batch.extend(tables.deferred_endpoints().take(MAX_RESTORE_THREADS));
        }
        if batch.is_empty() { None } else { Some(batch) }
    }

    fn restore_from_sockets(&self, id: &Id) {
        let Some((endpoint, attachment, _)) = self.lock().attached(id) else { return };
        let sockets = match sockets::established_in(&attachment, &endpoint.addresses) {
            Ok(sockets) => sockets,
            Err(e) => return tracing::debug!(endpoint = endpoint.name, "cannot list the container's connections: {e}"),
        };

        // Another host may have detached the container meanwhile.
        let port = self.lock().node.tables.port(id);
        if let Some(port) = port {
            self.dataplane.restore_sockets(port, &sockets);
        }
    }
}
