//! The periodic sweep: garbage-collects endpoints whose sandboxes have vanished, and retries failed work.
//!
//! An open TAP descriptor holds a reference to its network namespace, so the kernel never deletes the interface when
//! the container exits. A sandbox counts as gone when its path no longer leads to the namespace and no process is
//! inside. If the path's directory is not visible to the daemon, the endpoint stays, and `status` reports it.

use std::collections::BTreeSet;
use std::io;

use super::Control;
use super::problem::{ProblemSource, codes};
use crate::core::compact::CollectBTree;
use crate::core::node::{Attachment, NamespaceId, Sandbox};
use crate::core::tables::{EndpointRecord, Id};
use crate::host::netns;

impl Control {
    /// Runs once a second, on a blocking thread.
    pub(super) fn sweep(&self) {
        self.dns.follow_host();
        if let Err(e) = self.release_vanished() {
            tracing::debug!("cannot check for vanished sandboxes: {e}");
        }
        self.open_interfaces();
        self.pass_on_late_rules();
        self.keep_followed_policies();
        self.reattach_restarted();
        self.subnet_routes.refresh();
        self.reply_routes.refresh();
        self.other_interfaces.refresh();
        self.container_dns.serve();
        self.edge.reconcile();
        self.check_unheard();
        self.follow_reachability();
        self.remove_absent();
        self.follow_clock();
        self.follow_problems();
        self.log_handshakes();
    }

    /// Records for the next daemon which namespace paths this one can see. May wait for the disk.
    pub(super) fn save_netns_paths(&self) {
        let place = |a: &Attachment| (a.sandbox.clone(), a.namespace);
        let sandboxes: Vec<_> = self.lock().host.attachments.values().map(place).collect();
        if let Err(e) = self.netns_paths.update(&sandboxes) {
            tracing::debug!("cannot save the paths of network namespaces: {e}");
        }
    }

    /// Reattaches followed containers that have restarted.
    fn reattach_restarted(&self) {
        for (id, container) in self.reattacher.away() {
            let attached = self.reattacher.find(&id, &container).and_then(|request| match request {
                Some(request) => self.attach_with_policy(request, None).and_then(|_| self.reattacher.forget(&id)),
                None => Ok(()),
            });
            self.reattacher.set_refused(&id, attached.err());
        }
    }

    /// Fails, and releases no sandbox's endpoint, if it cannot tell which sandboxes are gone.
    fn release_vanished(&self) -> io::Result<()> {
        let attached: Vec<(Id, Attachment)> = {
            let host = &self.lock().host;
            let bound = host.attachments.iter().filter(|(id, _)| host.tables.port(id).is_some());
            bound.map(|(id, a)| (*id, a.clone())).collect()
        };
        for id in self.orphans() {
            self.release(&id, "its network was removed");
        }
        let mut missing = Vec::new();
        for (id, attachment) in attached {
            if !in_place(&attachment)? {
                missing.push((id, attachment));
            }
        }
        let kept = netns::all_kept();
        if missing.is_empty() && kept.is_empty() {
            self.report_unseen(Vec::new());
            return Ok(());
        }
        let held: BTreeSet<NamespaceId> = netns::of_processes()?.into_iter().map(|(id, _)| id).into_set();
        let gone = |a: &Attachment| !held.contains(&a.namespace) && !kept.contains(&a.namespace);
        let mut unseen = Vec::new();
        for (id, attachment) in missing.iter().filter(|(_, a)| gone(a)) {
            match self.netns_paths.why_unseen(&attachment.sandbox, attachment.namespace) {
                Some(why) => unseen.push((*id, why)),
                None => self.release(id, "its sandbox is gone"),
            }
        }
        self.report_unseen(unseen);
        let in_use: BTreeSet<NamespaceId> = self.lock().host.attachments.values().map(|a| a.namespace).into_set();
        netns::keep_only(|id| in_use.contains(id) && !held.contains(id));
        Ok(())
    }

    /// Reports endpoints whose TAPs are open, but whose namespace paths the daemon cannot see.
    fn report_unseen(&self, unseen: Vec<(Id, String)>) {
        let mut state = self.lock();
        let problem = |(id, why)| Some(codes::namespace_unseen(&state.host.tables.get_endpoint(&id)?.name, why));
        let problems = unseen.into_iter().filter_map(problem).collect();
        state.problems.report(ProblemSource::VanishedSandboxes, problems);
    }

    /// Local endpoints whose network was removed by a node that did not know of them.
    fn orphans(&self) -> Vec<Id> {
        let state = self.lock();
        let tables = &state.host.tables;
        let is_orphan = |e: &&EndpointRecord| tables.network_of(e).is_none() && tables.port(&e.id).is_some();
        state.endpoints_here().filter(is_orphan).map(|e| e.id).collect()
    }

    fn release(&self, id: &Id, why: &str) {
        let Some(endpoint) = self.lock().host.tables.get_endpoint(id).cloned() else { return };
        match self.detach_local(id) {
            Ok(()) => {
                tracing::info!(endpoint = endpoint.name, "released: {why}");
                self.lock().released += 1;
            }
            // Another thread may be working on the endpoint; the next sweep looks again.
            Err(e) => tracing::debug!(endpoint = endpoint.name, "not released: {e}"),
        }
    }
}

/// Whether a sandbox's path still leads to its namespace.
fn in_place(attachment: &Attachment) -> io::Result<bool> {
    if matches!(attachment.sandbox, Sandbox::Tap(_)) {
        return Ok(true);
    }
    let Ok(Some(path)) = netns::path(&attachment.sandbox) else { return Ok(false) };
    match netns::id_at(&path) {
        Err(e) if netns::is_nowhere(&e) => Ok(false),
        found => Ok(found? == attachment.namespace),
    }
}
