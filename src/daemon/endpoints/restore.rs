//! Reopens the TAPs of local endpoints, after a restart of the daemon and after faults.
//!
//! An endpoint is released only if its interface is definitely gone. After any other failure, `status` reports the
//! endpoint, and a job retries.

use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use vxmesh_controlplane::node::{Attachment, TapKind};
use vxmesh_controlplane::tables::{EndpointLocation, EndpointRecord, Id};
use vxmesh_datapath::core::plan::PortId;
use vxmesh_datapath::workers::tap::Tap;

use super::attach::bind;
use crate::daemon::Control;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::daemon::monitor::supervisor::Job;
use crate::daemon::shared::state::DaemonState;
use crate::host::error::Error;
use crate::host::process::fd_store::FdKey;
use crate::host::sandbox::interface::{OpenedTap, adjust, delete_interface, reopen};
use crate::host::sandbox::netns;
use crate::host::sandbox::scope::SandboxScope;

pub(super) const MAX_RESTORE_THREADS: usize = 16;
/// The plan is published after each batch of this many interfaces.
const RESTORE_BATCH: usize = 128;
/// How long traffic between containers waits for the edge process. It answers in a few milliseconds, unless it hangs.
const EDGE_RECONNECT_TIMEOUT: Duration = Duration::from_millis(100);

/// A TAP from the fd store, whose interface still has the previous daemon's settings.
pub(in crate::daemon) struct ResumedTap {
    endpoint: Id,
    txqueuelen: u32,
}

impl Control {
    /// Restores the TAPs of all stored endpoints, and lets the halted data plane forward. Blocks.
    /// [`Control::restore_sandboxes`] must follow.
    ///
    /// Frames have waited in the TAPs and sockets from the fd store. They are read only when all of these TAPs are in
    /// the plan: earlier, a frame for another container would be dropped, and a call of a service refused.
    pub(in crate::daemon) fn restore_taps(self: &Arc<Self>) -> Vec<ResumedTap> {
        let closed = self.mark_unopened();
        let resumed: Vec<_> = closed.iter().filter_map(|id| self.resume_tap(id)).collect();

        // Opening a TAP by its name is slow, and may wait for another process. Those that are open do not wait for it.
        let unopened: Vec<Id> = self.lock().unopened.keys().copied().collect();
        let first_batch = if resumed.is_empty() { unopened.len().min(RESTORE_BATCH) } else { 0 };
        let (first, others) = unopened.split_at(first_batch);
        self.open_batch(first);
        // The edge process would close the published ports of containers that are still missing.
        if others.is_empty() {
            self.await_edge();
        }
        self.dataplane.resume();

        for batch in others.chunks(RESTORE_BATCH) {
            self.open_batch(batch);
        }
        if !others.is_empty() {
            self.await_edge();
        }
        resumed
    }

    /// Gives followed containers the labels, rules and rates that only the table `followed_policy` has. Call this
    /// before [`Control::restore_taps`], so that no frame passes without them.
    pub(in crate::daemon) fn migrate_followed_policies(&self) -> Result<(), Error> {
        self.reattacher.merge_policy_copies(|id, labels, rules, rate| {
            let Err(e) = self.restore_labels(id, &labels, rules, rate) else { return };

            // The container must not run without its rules. The reattacher tries again, and `status` says why it fails.
            let Some((endpoint, attachment, _)) = self.lock().attached(id) else { return };
            tracing::warn!(endpoint = endpoint.name, "released: cannot restore its rules: {e}");
            delete_interface(&attachment, &endpoint, None);
            self.forget(&endpoint);
        })
    }

    /// Restores the containers' DNS sockets, and updates the interfaces of the `resumed` TAPs. Blocks, in each
    /// container's namespace.
    pub(in crate::daemon) fn restore_sandboxes(&self, resumed: &[ResumedTap]) {
        self.container_dns.serve(SandboxScope::All);
        self.fd_store.close_unclaimed();
        in_threads(resumed, |tap| self.adjust_interface(&tap.endpoint, tap.txqueuelen));
    }

    /// Adds the local endpoints without a port to `DaemonState::unopened`, and returns all that are there.
    pub(in crate::daemon) fn mark_unopened(&self) -> Vec<Id> {
        let state = &mut *self.lock();
        let tables = &state.node.tables;
        for endpoint in tables.endpoints() {
            if endpoint.holder == EndpointLocation::Here && tables.port(&endpoint.id).is_none() {
                state.unopened.insert(endpoint.id, None);
            }
        }
        state.unopened.keys().copied().collect()
    }

    /// Connects to the edge process, without which frames to and from the outside are dropped. If that takes long, it
    /// goes on in the background.
    fn await_edge(self: &Arc<Self>) {
        let control = self.clone();
        let (done, is_done) = mpsc::channel::<()>();
        self.runtime.spawn_blocking(move || {
            control.edge.reconcile();
            drop(done);
        });
        let _ = is_done.recv_timeout(EDGE_RECONNECT_TIMEOUT);
    }

    /// Resumes a TAP from the fd store. The caller must publish the plan.
    fn resume_tap(&self, id: &Id) -> Option<ResumedTap> {
        let inherited = self.fd_store.claim(FdKey::tap(id))?;
        let (endpoint, attachment, _) = self.lock().attached(id)?;
        let tap = Tap::resume(inherited, self.kind_to_restore(&attachment))?;
        let txqueuelen = tap.queue();
        let opened = OpenedTap { tap, index: None, reason: None };
        self.adopt_tap(&endpoint, opened.for_guest(&attachment, &endpoint));
        Some(ResumedTap { endpoint: *id, txqueuelen })
    }

    /// The kind as which an existing interface is opened: the key `offload` may have changed since it was made.
    fn kind_to_restore(&self, attachment: &Attachment) -> TapKind {
        let kernel_refuses_offloads = attachment.kind == TapKind::Plain && attachment.reason.is_some();
        match (attachment.kind, self.tap_kind()) {
            (TapKind::Machine, _) | (TapKind::Threaded, TapKind::Fast) => attachment.kind,
            _ if kernel_refuses_offloads => TapKind::Plain,
            (_, configured) => configured,
        }
    }

    /// Updates the MTU and queue length of a resumed TAP. The underlay's MTU may have changed during the restart.
    fn adjust_interface(&self, id: &Id, queue: u32) {
        let Some((endpoint, attachment, mtu)) = self.lock().attached(id) else { return };
        if let Err(e) = adjust(&attachment, &endpoint, mtu, queue) {
            tracing::warn!(endpoint = endpoint.name, "cannot update the interface's MTU and queue length: {e}");
        }
    }

    /// Tries to open every interface in `DaemonState::unopened`.
    pub(in crate::daemon) fn open_interfaces(&self) {
        let unopened: Vec<Id> = self.lock().unopened.keys().copied().collect();
        // The first containers need not wait for the last one.
        for batch in unopened.chunks(RESTORE_BATCH) {
            self.open_batch(batch);
        }
    }

    /// Opens these interfaces, and publishes the plan.
    fn open_batch(&self, batch: &[Id]) {
        in_threads(batch, |id| self.open_interface(id));
        self.publish(&mut self.lock());
        self.supervisor.record_progress(Job::INTERFACES);
    }

    /// Reopens the interface of a stored endpoint that waits in `unopened`, as after a restart, and gives it to the
    /// data plane. If the interface is gone, the endpoint is released. After an error it goes on waiting, and `status`
    /// shows why. The caller must publish the plan.
    fn open_interface(&self, id: &Id) {
        let Some((endpoint, attachment, mtu)) = self.lock().attached(id) else {
            self.lock().unopened.remove(id);
            return;
        };

        // A namespace whose path is hidden from the daemon's mount namespace is an error, and does not count as gone.
        let unseen = self.netns_paths.why_unseen(&attachment.sandbox, attachment.namespace);
        // Even if its path is not visible here, the namespace may be found through a process inside.
        let opened = match unseen.filter(|_| matches!(netns::of(&attachment), Ok(None))) {
            Some(why) => Err(Error::Failed(why)),
            None => reopen(&Attachment { kind: self.kind_to_restore(&attachment), ..attachment }, &endpoint, mtu),
        };

        match opened {
            Ok(Some(tap)) => self.adopt_tap(&endpoint, tap),
            Ok(None) => {
                let was_unopened = self.lock().unopened.remove(id).is_some();
                if was_unopened {
                    tracing::info!(endpoint = endpoint.name, "released: its interface is gone");
                    self.forget(&endpoint);
                    self.lock().released += 1;
                }
            }
            Err(why) => {
                if let Some(reason) = self.lock().unopened.get_mut(id) {
                    *reason = Some(why.to_string());
                }
            }
        }
    }

    /// Gives a reopened TAP to the data plane, unless the endpoint was detached meanwhile. `reason` says why the TAP
    /// lacks a feature, if it does.
    pub(super) fn adopt_tap(&self, endpoint: &EndpointRecord, OpenedTap { tap, reason, .. }: OpenedTap) {
        // The holder process (the fd store) gets a copy of the descriptor, to keep the TAP open over the next restart.
        self.fd_store.keep_tap(&endpoint.id, &tap);

        // Store the TAP's kind if it has changed. The next daemon takes the descriptor from the fd store, and needs to
        // know its kind.
        let stored_kind = self.lock().node.attachments.get(&endpoint.id).map(|attachment| attachment.kind);
        if stored_kind.is_some_and(|kind| kind != tap.kind()) {
            self.change_nowait(|state| {
                state.node.change_attachment(&endpoint.id, |stored| {
                    stored.kind = tap.kind();
                    stored.reason.clone_from(&reason);
                });
            });
        }

        // `unopened` has the endpoints that wait for their TAP. If this one is missing there, it was detached.
        let mut state = self.lock();
        if state.unopened.remove(&endpoint.id).is_none() {
            drop(state); // Closing the TAP may take seconds.
            return self.fd_store.release_tap(&endpoint.id);
        }

        if let Some(attachment) = state.node.attachments.get_mut(&endpoint.id) {
            attachment.reason = reason.or(attachment.reason.take());
        }
        let port = bind(&mut state, &endpoint.id, &tap);
        self.serve_tap(&state, port, endpoint, tap);
        drop(state);
        tracing::info!(endpoint = endpoint.name, "interface restored");
    }

    /// Handles a TAP that the data plane has stopped reading. A job reopens it or releases the endpoint, so an
    /// interface that keeps failing cannot cause a busy loop.
    pub(in crate::daemon) fn port_gone(&self, port: PortId) {
        let (endpoint, tap) = {
            let mut state = self.lock();
            let Some((endpoint, ..)) = state.attached_at(port) else { return };
            state.unopened.insert(endpoint.id, None);
            let Some(tap) = self.unplug(&mut state, &endpoint.id) else { return };
            (endpoint, tap)
        };
        self.fd_store.release_tap(&endpoint.id);

        // If the port still had a TAP, the event was a stale one, for an earlier endpoint with this port id.
        if let Some(tap) = tap.wait() {
            self.adopt_tap(&endpoint, OpenedTap { tap, index: None, reason: None });
            self.publish(&mut self.lock());
        }
    }
}

/// Calls `work` for each item, on at most [`MAX_RESTORE_THREADS`] threads, and waits for all of them.
pub(super) fn in_threads<T: Sync>(items: &[T], work: impl Fn(&T) + Sync) {
    let work = &work;
    thread::scope(|scope| {
        for part in items.chunks(items.len().div_ceil(MAX_RESTORE_THREADS).max(1)) {
            scope.spawn(move || {
                for item in part {
                    work(item);
                }
            });
        }
    });
}

/// Problems for the endpoints whose interfaces cannot be opened.
pub(in crate::daemon) fn unopened(state: &DaemonState) -> impl Iterator<Item = ActiveProblem> {
    state.unopened.iter().filter_map(|(id, why)| {
        let name = state.node.tables.get_endpoint(id).map_or("", |endpoint| &endpoint.name);
        Some(codes::interface_unopened(name, why.as_ref()?))
    })
}
