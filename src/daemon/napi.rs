//! Switches a slow container's TAP to threaded NAPI. The container's receive path then runs in a kernel thread, instead
//! of inside the worker's write(2).

use std::collections::BTreeMap;

use super::Control;
use crate::core::node::TapKind;
use crate::core::plan::PortId;
use crate::core::tables::{EndpointRecord, Id};
use crate::host::interface::{OpenedTap, reopen};
use crate::host::socket_count::RawSocketWatch;

/// So many sockets with slow filters take 2 ms for a frame. The kernel needs far longer to compile a filter than to run
/// it, so no container gets far beyond this number between two looks.
const MAX_INLINE_RAW_SOCKETS: u64 = 100;

/// One for each endpoint whose TAP has no thread. `None` if its sockets cannot be counted.
pub(super) type RawSocketWatches = BTreeMap<Id, Option<RawSocketWatch>>;

impl Control {
    /// Switches containers with many raw sockets, before a first frame to them stalls the worker. Blocks.
    pub(super) fn forestall_slow_receivers(&self, watches: &mut RawSocketWatches) {
        let inline: Vec<(Id, PortId)> = {
            let host = &self.lock().host;
            watches.retain(|id, _| host.attachments.get(id).is_some_and(|it| it.kind == TapKind::Fast));
            let fast = host.attachments.iter().filter(|(_, it)| it.kind == TapKind::Fast);
            fast.filter_map(|(id, _)| Some((*id, host.tables.port(id)?))).collect()
        };
        for (id, port) in inline {
            let attachment = || self.lock().host.attachments.get(&id).cloned();
            let watch = watches.entry(id).or_insert_with(|| RawSocketWatch::open(&attachment()?));
            if watch.as_mut().is_some_and(|watch| watch.has(MAX_INLINE_RAW_SOCKETS, attachment)) {
                self.enable_threaded_napi(port);
            }
        }
    }

    /// Reopens the TAP as [`TapKind::Threaded`]. There is no way back, since the container can become slow again.
    pub(super) fn enable_threaded_napi(&self, port: PortId) {
        let slow = self.change_nowait(|state| {
            let (endpoint, mut attachment, mtu) = state.attached_at(port)?;
            if attachment.kind != TapKind::Fast {
                return None;
            }
            attachment.kind = TapKind::Threaded;
            state.host.change_attachment(&endpoint.id, |a| a.kind = TapKind::Threaded);
            Some((endpoint, attachment, mtu))
        });
        let Some((endpoint, attachment, mtu)) = slow else { return };
        // Close the TAP first: TUNSETIFF fails with EBUSY while another descriptor is attached.
        drop(self.dataplane.remove_port(port));
        match reopen(&attachment, &endpoint, mtu) {
            Ok(Some(made)) => self.resume(port, &endpoint, made),
            _ => self.port_gone(port),
        }
    }

    fn resume(&self, port: PortId, endpoint: &EndpointRecord, made: OpenedTap) {
        let state = self.lock();
        // After a detach meanwhile, the port may belong to another endpoint.
        if state.host.tables.port(&endpoint.id) == Some(port) {
            self.serve_tap(&state, port, endpoint, made.tap);
            let reason = made.reason.unwrap_or_default();
            let endpoint = &endpoint.name;
            tracing::info!(endpoint, reason, "receives slowly: switched to threaded NAPI");
        }
    }
}
