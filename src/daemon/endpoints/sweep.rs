//! Garbage-collects endpoints whose sandboxes have vanished, and reattaches containers that have restarted.
//!
//! An open TAP descriptor holds a reference to its network namespace, so the kernel never deletes the interface when
//! the container exits. A sandbox counts as gone when its path no longer leads to the namespace and no process is
//! inside. If the path's directory is not visible to the daemon, the endpoint stays, and `status` reports it.

use std::collections::BTreeSet;
use std::io;

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::{Attachment, NamespaceId, Sandbox};
use vxmesh_controlplane::tables::Id;

use crate::daemon::Control;
use crate::daemon::monitor::problem::{ProblemSource, codes};
use crate::daemon::monitor::supervisor::Job;
use crate::host::error::{Error, failed};
use crate::host::sandbox::netns;

/// What the check for vanished sandboxes copies of an attachment, each second.
struct AttachedSandbox {
    endpoint: Id,
    sandbox: Sandbox,
    namespace: NamespaceId,
}

impl Control {
    /// Records for the next daemon which namespace paths this one can see. May wait for the disk.
    pub(in crate::daemon) fn save_netns_paths(&self) -> Result<(), Error> {
        let sandboxes: Vec<_> = {
            let attachments = &self.lock().node.attachments;
            attachments.values().map(|attachment| (attachment.sandbox.clone(), attachment.namespace)).collect()
        };
        self.netns_paths.update(&sandboxes).map_err(failed("cannot save the network namespace paths"))
    }

    /// Stores the labels and rules with which followed containers will return.
    pub(in crate::daemon) fn keep_followed_policies(&self) -> Result<(), Error> {
        self.reattacher.keep_policies()
    }

    /// Keeps the rules of followed containers, and reattaches those that have restarted.
    pub(in crate::daemon) fn reattach_restarted(&self) -> Result<(), Error> {
        let passed_on = self.reattacher.pass_on_late_rules();
        let kept = self.keep_followed_policies();

        for (id, container) in self.reattacher.away() {
            let attached = self.reattacher.find(&id, &container).and_then(|request| match request {
                Some(request) => self.reattach(id, request),
                None => Ok(()),
            });
            self.reattacher.set_refused(&id, attached.err());
            self.supervisor.record_progress(Job::REATTACH);
        }
        passed_on.and(kept)
    }

    /// Releases the endpoints whose network or sandbox is gone. Goes on after a failed release, and returns the first
    /// such error.
    pub(in crate::daemon) fn release_vanished(&self) -> Result<(), Error> {
        self.review_cut_off();

        let mut result = Ok(());
        for id in self.orphans() {
            let released = self.release(&id, "its network was removed");
            result = result.and(released);
        }
        for id in self.find_vanished().map_err(failed("cannot check for deleted sandboxes"))? {
            let released = self.release(&id, "its sandbox is gone");
            result = result.and(released);
        }
        result
    }

    /// Finds the local endpoints whose sandbox is gone for certain, so that the caller can remove them. If a namespace
    /// may only be out of the daemon's sight, its endpoint is reported as a problem instead. Also closes the namespaces
    /// that the daemon need not hold open any longer.
    fn find_vanished(&self) -> io::Result<Vec<Id>> {
        // The suspects are those whose path, such as /run/netns/NAME, no longer leads to their namespace.
        let without_path = with_stale_netns_path(self.attachments_with_tap())?;
        // The daemon holds a namespace open from the attach until the engine has started a process in it.
        let kept_open = netns::all_kept();
        if without_path.is_empty() && kept_open.is_empty() {
            // The empty list clears the problems of earlier passes.
            self.report_unseen(Vec::new());
            return Ok(Vec::new());
        }

        // A namespace without a path lives on while a process is inside, or the daemon keeps it open.
        let with_process: BTreeSet<NamespaceId> = netns::of_processes()?.into_iter().map(|(id, _)| id).into_set();
        let mut vanished = Vec::new();
        let mut unseen = Vec::new();
        for AttachedSandbox { endpoint: id, sandbox, namespace } in without_path {
            if with_process.contains(&namespace) || kept_open.contains(&namespace) {
                continue;
            }
            match self.netns_paths.why_unseen(&sandbox, namespace) {
                Some(why) => unseen.push((id, why)),
                None => vanished.push(id),
            }
        }
        self.report_unseen(unseen);

        self.close_unneeded_namespaces(&with_process);
        Ok(vanished)
    }

    /// The local endpoints that have a TAP in the data plane.
    fn attachments_with_tap(&self) -> Vec<AttachedSandbox> {
        let node = &self.lock().node;
        let bound = node.attachments.iter().filter(|(id, _)| node.tables.port(id).is_some());
        let sandboxes = bound.map(|(id, Attachment { sandbox, namespace, .. })| AttachedSandbox {
            endpoint: *id,
            sandbox: sandbox.clone(),
            namespace: *namespace,
        });
        sandboxes.collect()
    }

    /// Stops keeping a namespace open once it has a process, or no endpoint.
    fn close_unneeded_namespaces(&self, with_process: &BTreeSet<NamespaceId>) {
        let in_use = self.lock().node.attachments.values().map(|attachment| attachment.namespace).into_set();
        netns::keep_only(|id| in_use.contains(id) && !with_process.contains(id));
    }

    /// Reports endpoints whose TAPs are open, but whose namespace paths the daemon cannot see.
    fn report_unseen(&self, unseen: Vec<(Id, String)>) {
        let mut state = self.lock();
        let mut problems = Vec::new();
        for (id, why) in unseen {
            if let Some(endpoint) = state.node.tables.get_endpoint(&id) {
                problems.push(codes::namespace_unseen(&endpoint.name, why));
            }
        }
        state.problems.report(ProblemSource::VanishedSandboxes, problems);
    }

    /// Local endpoints whose network was removed by a node that did not know of them.
    fn orphans(&self) -> Vec<Id> {
        let tables = &self.lock().node.tables;
        let without_network = tables.endpoints_here().filter(|endpoint| tables.network_of(endpoint).is_none());
        without_network.map(|endpoint| endpoint.id).filter(|id| tables.port(id).is_some()).collect()
    }

    fn release(&self, id: &Id, why: &str) -> Result<(), Error> {
        let Some(endpoint) = self.lock().node.tables.get_endpoint(id).cloned() else { return Ok(()) };
        match self.detach_local(id) {
            // Another thread works on the endpoint, and the next run looks again.
            Err(Error::Refused(_)) => return Ok(()),
            detached => detached?,
        }
        tracing::info!(endpoint = endpoint.name, "released: {why}");
        self.lock().released += 1;
        self.supervisor.record_progress(Job::RELEASE);
        // Its container may have restarted already.
        self.supervisor.wake(Job::REATTACH);
        Ok(())
    }
}

/// The endpoints whose sandboxes' paths no longer lead to their namespaces.
fn with_stale_netns_path(mut attached: Vec<AttachedSandbox>) -> io::Result<Vec<AttachedSandbox>> {
    attached.retain(|attachment| !matches!(attachment.sandbox, Sandbox::Tap(_)));
    // The empty path leads nowhere.
    let paths = attached.iter().map(|attachment| netns::path(&attachment.sandbox).ok().flatten().unwrap_or_default());
    let found = netns::ids_at(&paths.collect::<Vec<_>>());

    let mut missing = Vec::new();
    for (attachment, found) in attached.into_iter().zip(found) {
        match found {
            Ok(namespace) if namespace == attachment.namespace => {}
            Err(e) if !netns::is_nowhere(&e) => return Err(e),
            _ => missing.push(attachment),
        }
    }
    Ok(missing)
}
