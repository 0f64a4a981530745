//! What differs for a daemon without root: one that runs in a user's namespace, and cannot change the host's network.
//!
//! Rootless Podman binds each container's published ports itself (rootlessport), and cannot be told not to. The daemon
//! leaves these to Podman on this host. Other hosts open them as usual.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::{EndpointRecord, Id};
use vxmesh_datapath::core::policy::Direction;
use vxmesh_datapath::workers::fallback::KernelFeature;

use crate::api;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::daemon::shared::state::{DaemonShared, DaemonState};
use crate::host::error::Error;
use crate::host::net::underlay::HOST_TAP_NAME;
use crate::host::process::bindings;

/// How long an attach waits for the edge process to close ports that Podman is about to bind.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const PORT_RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(5);

impl DaemonShared {
    pub(in crate::daemon) fn is_rootless(&self) -> bool {
        self.own.is_foreign()
    }

    /// Refuses `what` without root.
    pub(in crate::daemon) fn require_root(&self, what: &str, instead: &str) -> Result<(), Error> {
        match self.is_rootless() {
            true => Err(Error::conflict(format!("{what} needs root, but this daemon is running rootless: {instead}"))),
            false => Ok(()),
        }
    }

    /// The endpoints whose ports their engine binds on this host.
    pub(super) fn published_by_engine(&self) -> BTreeSet<Id> {
        if !self.is_rootless() {
            return BTreeSet::new();
        }
        let state = self.lock();
        state.endpoints_here().filter(|endpoint| is_engines_publisher(endpoint)).map(|endpoint| endpoint.id).into_set()
    }

    /// Waits until the engine can bind those ports of its new container that have led to another host so far.
    pub(in crate::daemon) fn await_port_release(&self, request: &api::Attach) {
        if request.container.is_none() || request.published.is_empty() || !self.is_rootless() {
            return;
        }
        let here = self.lock().node.tables.local_ports();
        let until = Instant::now() + PORT_RELEASE_TIMEOUT;
        for port in request.published.iter().filter(|port| here.leads_elsewhere(port)) {
            while bindings::try_out(port, false).is_err() && Instant::now() < until {
                thread::sleep(PORT_RELEASE_POLL_INTERVAL);
            }
        }
    }

    /// Says in the list of `status --all` what is off for lack of root.
    pub(in crate::daemon) fn mark_needs_root(&self, mut features: Vec<api::OffloadState>) -> Vec<api::OffloadState> {
        if !self.is_rootless() {
            return features;
        }
        for bpf in [KernelFeature::BpfQueueLimit, KernelFeature::BpfSkLookup] {
            for feature in features.iter_mut().filter(|feature| feature.name == bpf.name() && !feature.active) {
                feature.reason = format!("needs root: {}", bpf.fallback());
            }
        }
        let reason = "needs root: programs on this host can only reach containers through published ports".to_owned();
        features.push(api::OffloadState { name: HOST_TAP_NAME.to_owned(), active: false, reason });
        features
    }
}

/// Only engines' plug-ins name a container.
fn is_engines_publisher(endpoint: &EndpointRecord) -> bool {
    endpoint.container.is_some() && !endpoint.published.is_empty()
}

/// The error for a network namespace that a daemon without root cannot open or enter.
pub(in crate::daemon) fn out_of_reach(request: &api::Attach, why: &str) -> Error {
    let remedy = match request.container {
        // `podman system migrate` ends Podman's user namespace, and the next command makes another.
        Some(_) => "Podman created a new user namespace after the daemon started, so restart the daemon",
        None => {
            "a rootless daemon can only attach processes in its own user namespace, such as those run under `podman \
             unshare`"
        }
    };
    Error::conflict(format!("{why}: {remedy}"))
}

/// Containers that other machines reach past their rules: Podman connects from inside the container.
pub(in crate::daemon) fn problems(shared: &DaemonShared, state: &DaemonState) -> Vec<ActiveProblem> {
    if !shared.is_rootless() {
        return Vec::new();
    }
    let publishers = state.endpoints_here().filter(|endpoint| is_engines_publisher(endpoint));
    publishers.filter_map(|endpoint| bypass_by_port(state, endpoint)).collect()
}

/// The problem of an endpoint that has a port open to other machines, but ingress rules or only internal networks.
fn bypass_by_port(state: &DaemonState, endpoint: &EndpointRecord) -> Option<ActiveProblem> {
    let port = endpoint.published.iter().find(|port| !port.is_on_loopback())?.published?;

    let policy = state.node.tables.endpoint_policy(&endpoint.id);
    if policy.is_some_and(|policy| policy.governs(Direction::Ingress)) {
        return Some(codes::bypass_by_port(&endpoint.name, port, "without applying its ingress rules"));
    }

    let mut siblings = state.endpoints_here().filter(|other| other.container == endpoint.container);
    if siblings.any(|sibling| state.node.has_egress(sibling)) {
        return None;
    }
    Some(codes::bypass_by_port(&endpoint.name, port, "although its network is internal"))
}
