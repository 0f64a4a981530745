//! Switches a slow container's TAP to threaded NAPI. The container's receive path then runs in a kernel thread, instead
//! of inside the worker's write(2).

use vxmesh_controlplane::node::TapKind;
use vxmesh_controlplane::tables::EndpointRecord;
use vxmesh_datapath::core::plan::PortId;

use crate::daemon::Control;
use crate::host::sandbox::interface::{OpenedTap, reopen};

impl Control {
    /// Reopens the TAP as [`TapKind::Threaded`]. There is no way back, since the container can become slow again.
    pub(in crate::daemon) fn enable_threaded_napi(&self, port: PortId) {
        let slow = self.change_nowait(|state| {
            let (endpoint, mut attachment, mtu) = state.attached_at(port)?;
            if attachment.kind != TapKind::Fast {
                return None;
            }
            attachment.kind = TapKind::Threaded;
            state.node.change_attachment(&endpoint.id, |stored| stored.kind = TapKind::Threaded);
            // Ask under the lock: once that is released, another endpoint may reuse the port id.
            Some((endpoint, attachment, mtu, self.dataplane.suspend_port(port)))
        });
        let Some((endpoint, attachment, mtu, tap)) = slow else { return };

        // Close the TAP first: TUNSETIFF fails with EBUSY while another descriptor is attached.
        self.fd_store.release_tap(&endpoint.id);
        drop(tap.wait());
        match reopen(&attachment, &endpoint, mtu) {
            Ok(Some(opened)) => self.resume(port, &endpoint, opened),
            _ => self.port_gone(port),
        }
    }

    fn resume(&self, port: PortId, endpoint: &EndpointRecord, opened: OpenedTap) {
        self.fd_store.keep_tap(&endpoint.id, &opened.tap);

        let state = self.lock();
        // After a detach meanwhile, the port may belong to another endpoint.
        if state.node.tables.port(&endpoint.id) != Some(port) {
            drop(state);
            return self.fd_store.release_tap(&endpoint.id);
        }

        self.serve_tap(&state, port, endpoint, opened.tap);
        let reason = opened.reason.unwrap_or_default();
        tracing::info!(endpoint = endpoint.name, reason, "slow receive path detected: switched to threaded NAPI");
    }
}
