//! Reopens the TAPs of local endpoints, after a restart of the daemon and after faults.
//!
//! An endpoint is released only if its interface is definitely gone. After any other failure, `status` reports the
//! endpoint, and a job retries.

use std::os::fd::{AsFd, OwnedFd};
use std::thread;

use super::Control;
use super::attach::bind;
use super::problem::{ActiveProblem, codes};
use super::state::DaemonState;
use super::supervisor::Job;
use crate::core::node::TapKind;
use crate::core::plan::PortId;
use crate::core::tables::{EndpointLocation, EndpointRecord, Id};
use crate::dataplane::tap::Tap;
use crate::host::error::Error;
use crate::host::fd_store::FdStoreClient;
use crate::host::interface::{OpenedTap, adjust, reopen};
use crate::host::netns;

const MAX_RESTORE_THREADS: usize = 16;
/// The plan is published after each batch of this many interfaces.
const RESTORE_BATCH: usize = 128;

impl Control {
    /// Starts the fd store: the process that keeps the TAPs open until the next daemon takes them.
    pub(super) fn start_fd_store(&self) -> Option<FdStoreClient> {
        if self.lock().host.attachments.is_empty() {
            return None;
        }
        let handover = FdStoreClient::start(&self.options.data_dir);
        handover.inspect_err(|e| tracing::debug!("cannot start the fd store: {e}")).ok()
    }

    /// Passes the TAP descriptors to the fd store.
    pub(super) fn store_taps(&self, handover: FdStoreClient, taps: Vec<(PortId, Tap)>) {
        let interfaces: Vec<_> = {
            let state = self.lock();
            let owner = |port| state.host.tables.port_owner(port).copied();
            let able = taps.iter().filter(|(_, tap)| tap.kind() != TapKind::Plain);
            able.filter_map(|(port, tap)| Some((owner(*port)?, tap.as_fd()))).collect()
        };
        if let Err(e) = handover.give(&interfaces) {
            tracing::debug!("cannot pass the TAPs to the fd store: {e}");
        }
        // Leak the connection: the fd store's timeout starts when this process exits.
        std::mem::forget(handover);
    }

    /// Restores the TAPs of all stored endpoints, starting with those from the fd store.
    pub(super) fn restore(&self, held: Vec<(Id, OwnedFd)>) {
        {
            let state = &mut *self.lock();
            let tables = &state.host.tables;
            let closed = |e: &&EndpointRecord| e.holder == EndpointLocation::Here && tables.port(&e.id).is_none();
            state.unopened.extend(tables.endpoints().filter(closed).map(|e| (e.id, None)));
        }
        let resumed: Vec<_> = held.into_iter().filter_map(|held| self.resume_tap(held)).collect();
        if !resumed.is_empty() {
            self.publish(&mut self.lock());
        }
        self.open_interfaces();
        in_threads(&resumed, |(id, queue)| self.adjust_interface(id, *queue));
        self.container_dns.serve();
    }

    /// Resumes a TAP from the fd store. Returns the endpoint's id and the TAP's queue length. The caller must publish
    /// the plan.
    fn resume_tap(&self, (id, held): (Id, OwnedFd)) -> Option<(Id, u32)> {
        let (endpoint, attachment, _) = self.lock().attached(&id)?;
        let tap = Tap::resume(held, attachment.kind)?;
        let queue = tap.queue();
        let made = OpenedTap { tap, index: None, reason: None };
        self.adopt_tap(&endpoint, made.for_guest(&attachment, &endpoint));
        Some((id, queue))
    }

    /// Updates the MTU and queue length of a resumed TAP. The underlay's MTU may have changed during the restart.
    fn adjust_interface(&self, id: &Id, queue: u32) {
        let Some((endpoint, attachment, mtu)) = self.lock().attached(id) else { return };
        if let Err(e) = adjust(&attachment, &endpoint, mtu, queue) {
            tracing::warn!(endpoint = endpoint.name, "cannot update the interface's MTU and queue length: {e}");
        }
    }

    /// Tries to open every interface in `DaemonState::unopened`.
    pub(super) fn open_interfaces(&self) {
        let unopened: Vec<Id> = self.lock().unopened.keys().copied().collect();
        if unopened.is_empty() {
            return;
        }
        // The first containers need not wait for the last one.
        for batch in unopened.chunks(RESTORE_BATCH) {
            in_threads(batch, |id| self.open_interface(id));
            self.publish(&mut self.lock());
            self.supervisor.note_progress(Job::INTERFACES);
        }
    }

    /// Opens an endpoint's interface and gives it to the data plane. The caller must publish the plan.
    fn open_interface(&self, id: &Id) {
        let Some((endpoint, attachment, mtu)) = self.lock().attached(id) else {
            self.lock().unopened.remove(id);
            return;
        };
        let unseen = self.netns_paths.why_unseen(&attachment.sandbox, attachment.namespace);
        // Even if its path is not visible here, the namespace may be found through a process inside.
        let opened = match unseen.filter(|_| matches!(netns::of(&attachment), Ok(None))) {
            Some(why) => Err(Error::Failed(why)),
            None => reopen(&attachment, &endpoint, mtu),
        };
        match opened {
            Ok(Some(made)) => self.adopt_tap(&endpoint, made),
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

    /// Gives an open interface to the data plane, unless the endpoint was detached meanwhile.
    pub(super) fn adopt_tap(&self, endpoint: &EndpointRecord, OpenedTap { tap, reason, .. }: OpenedTap) {
        let mut state = self.lock();
        if state.unopened.remove(&endpoint.id).is_none() {
            drop(state); // Closing the TAP may take seconds.
            return;
        }
        if let Some(attachment) = state.host.attachments.get_mut(&endpoint.id) {
            attachment.reason = reason.or(attachment.reason.take());
        }
        let port = bind(&mut state, &endpoint.id, &tap);
        self.serve_tap(&state, port, endpoint, tap);
        drop(state);
        tracing::info!(endpoint = endpoint.name, "interface restored");
    }

    /// Handles a TAP that the data plane has stopped reading. A job reopens it or releases the endpoint, so an
    /// interface that keeps failing cannot cause a busy loop.
    pub(super) fn port_gone(&self, port: PortId) {
        let (endpoint, tap) = {
            let mut state = self.lock();
            let Some((endpoint, ..)) = state.attached_at(port) else { return };
            state.unopened.insert(endpoint.id, None);
            let Some(tap) = self.unplug(&mut state, &endpoint.id) else { return };
            (endpoint, tap)
        };
        // If the port still had a TAP, the event was a stale one, for an earlier endpoint with this port id.
        if let Some(tap) = tap.wait() {
            self.adopt_tap(&endpoint, OpenedTap { tap, index: None, reason: None });
            self.publish(&mut self.lock());
        }
    }
}

pub(super) fn in_threads<T: Sync>(ids: &[T], work: impl Fn(&T) + Sync) {
    thread::scope(|scope| {
        for part in ids.chunks(ids.len().div_ceil(MAX_RESTORE_THREADS).max(1)) {
            scope.spawn(|| part.iter().for_each(&work));
        }
    });
}

/// Problems for the endpoints whose interfaces cannot be opened.
pub(super) fn unopened(state: &DaemonState) -> impl Iterator<Item = ActiveProblem> {
    let name = |id| state.host.tables.get_endpoint(id).map_or("", |endpoint| &endpoint.name);
    state.unopened.iter().filter_map(move |(id, why)| Some(codes::interface_unopened(name(id), why.as_ref()?)))
}
