//! The `backend` step: the containers of a service that take connections.

use std::net::{IpAddr, SocketAddr};

use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::{ServiceRecord, listed};

use super::route::TraceTarget;
use super::steps::{StepFailed, StepKind, StepLog};
use crate::api;
use crate::daemon::Control;
use crate::daemon::commands::service::view::ServiceIndex;
use crate::daemon::shared::state::DaemonState;

/// A service's backends, as `service inspect` has them.
pub(super) fn of_service(control: &Control, state: &DaemonState, service: &ServiceRecord) -> Vec<api::Backend> {
    ServiceIndex::new(control, state).show(service).backends
}

/// Reports how many backends take connections. Fails if none does.
pub(super) fn report(
    steps: &mut StepLog,
    node: &NodeState,
    (record, network): (&ServiceRecord, &str),
    backends: &[api::Backend],
) -> Result<(), StepFailed> {
    let ready: Vec<&String> =
        backends.iter().filter(|backend| backend.reason.is_none()).map(|backend| &backend.name).collect();
    let found = format!("{} of {} are ready", ready.len(), backends.len());
    if !ready.is_empty() {
        steps.ok(StepKind::Backend, format!("{found}: {}", listed(ready)));
        return Ok(());
    }

    let service = &record.name;
    let problem = match backends.iter().find_map(|backend| Some((&backend.name, backend.reason.as_ref()?))) {
        Some((name, reason)) => format!(
            "service {service} has no ready backend ({name}: {reason}): `vxmesh service ps {service}` lists all \
             backends"
        ),
        None => {
            let remedy = record.remedy_for_no_backend(node.serves_docker);
            format!("service {service} has no backend on network {network}: {remedy}")
        }
    };
    Err(steps.fail(StepKind::Backend, found, problem))
}

/// The first `room` backends as targets, at an address of the family of `like` if they have one.
pub(super) fn targets(
    steps: &mut StepLog,
    node: &NodeState,
    backends: &[api::Backend],
    (like, room): (SocketAddr, usize),
) -> Vec<TraceTarget> {
    if backends.len() > room {
        let left_out = backends.len() - room;
        steps.untried(
            StepKind::Backend,
            format!("{left_out} of {} backends were not checked: there are too many", backends.len()),
        );
    }

    let mut targets = Vec::new();
    for backend in backends.iter().take(room) {
        let Ok(endpoint) = node.tables.endpoint(&backend.id) else { continue };
        let Some(ip) = nearest(&backend.addresses, like.ip()) else { continue };
        let target = TraceTarget::new(node, endpoint, SocketAddr::new(ip, like.port()));
        targets.push(TraceTarget { is_ready: backend.reason.is_none(), ..target });
    }
    targets
}

/// An address of the family of `like`, or else any.
/// Clients of both families reach a single-stack network through a published port.
pub(super) fn nearest(addresses: &[IpAddr], like: IpAddr) -> Option<IpAddr> {
    addresses.iter().find(|ip| ip.is_ipv4() == like.is_ipv4()).or(addresses.first()).copied()
}
