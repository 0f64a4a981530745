//! The explanation for one client outside the cluster. Nothing can be sent from its address, so the server's ingress
//! rules are evaluated, and its container is inspected.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::{EndpointRecord, Published, ServiceRecord};
use vxmesh_datapath::core::family::IpFamily;
use vxmesh_datapath::core::probe::MAX_PROBE_TARGETS;
use vxmesh_datapath::wire::frame::protocol::ICMP;
use vxmesh_datapath::wire::protocol::Protocol;

use super::policy::PolicyJudge;
use super::route::TraceTarget;
use super::steps::{StepKind, StepLog};
use super::survey::{Survey, SurveyPlan};
use super::{backends, remedy, servers};
use crate::api::{Destination, Explanation};
use crate::daemon::Control;
use crate::daemon::diagnostics::names;
use crate::daemon::shared::policy_view::closed_to;
use crate::host::error::Error;

/// Explains what becomes of `client` at the container or service `to`, whose port is the container's own.
pub(super) async fn explain(control: &Arc<Control>, client: IpAddr, to: &Destination) -> Result<Explanation, Error> {
    let mut steps = StepLog::new(&control.options.name);
    let targets = judge(control, &mut steps, client, to)?;

    if !steps.has_failures() {
        let protocol = to.port.map_or(Protocol::Tcp, |(_, protocol)| protocol);
        let survey = Survey::run(control, None, SurveyPlan { protocol, calls: Vec::new(), targets }).await;
        servers::judge(&mut steps, &survey, 0..survey.targets.len());
        steps.untried(StepKind::Connect, format!("nothing can be sent from {client}, so firewalls were not checked"));
    }
    remedy::add(control, &mut steps).await;
    Ok(steps.up_to_failure())
}

/// Adds the steps that the tables decide. Returns the containers that may get the connection.
fn judge(control: &Control, steps: &mut StepLog, client: IpAddr, to: &Destination) -> Result<Vec<TraceTarget>, Error> {
    let (port, protocol) = match to.port {
        Some((port, protocol)) => (port, protocol.number()),
        None if to.is_icmp => (0, ICMP),
        None => return Err(Error::invalid(format!("specify the container's port, as in {}:80", to.host))),
    };
    if to.host.parse::<IpAddr>().is_ok() {
        return Err(Error::invalid(format!(
            "{client} is no container, so the destination must be a container or a service with its own port, such as \
             web:80"
        )));
    }

    let state = control.lock();
    let node = &state.node;
    if let Some(endpoint) = node.tables.endpoints().find(|endpoint| endpoint.addresses.contains(&client)) {
        return Err(Error::invalid(format!("{client} is the address of {}: specify that name", endpoint.name)));
    }

    let names::NamedEndpoint { endpoint, service, .. } = names::resolve(control, &state, &to.host)?;
    let receivers = match service {
        Some(service) => node.tables.backends_of(&service.id).filter(|it| it.network == endpoint.network).collect(),
        None => vec![publishing_endpoint(node, endpoint, to)],
    };
    let mut targets = Vec::new();
    for receiver in receivers.iter().take(MAX_PROBE_TARGETS) {
        let Some(ip) = backends::nearest(&receiver.addresses, client) else { continue };
        targets.push(TraceTarget::new(node, receiver, SocketAddr::new(ip, port)));
    }

    let Some(first) = receivers.first() else { return Ok(targets) };
    match published_port(node, first, to) {
        Some(published) => steps.ok(StepKind::Route, format!("{} is published as {published}", to.host)),
        None => steps.untried(StepKind::Route, format!("no published port of vxmesh leads to {to}")),
    }

    // No rule for the client's address would help here, since the rules never see it.
    if let Some(closed) = node.tables.port_closed_to_family(first, client, protocol, port) {
        let found = format!("published port {closed} is {}", closed_to(IpFamily::of(client)));
        steps.fail_with_remedy(StepKind::Port, found, "use a dual-stack network");
        return Ok(targets);
    }

    // A client of a service's port may get any backend, even if the user has named the one that it got last.
    let service = service.or_else(|| service_of(node, first).filter(|it| find_port(&it.published, to).is_some()));
    let rules = PolicyJudge { node, now: control.now(), source: None, name: None };
    rules.judge_outside_client(steps, client, protocol, &targets, service);
    Ok(targets)
}

/// That one of a container's endpoints to which a published port for `to` leads, or else `named`.
fn publishing_endpoint<'a>(node: &'a NodeState, named: &'a EndpointRecord, to: &Destination) -> &'a EndpointRecord {
    let mut endpoints = [named].into_iter().chain(node.sibling_endpoints(named));
    endpoints.find(|endpoint| published_port(node, endpoint, to).is_some()).unwrap_or(named)
}

fn published_port<'a>(node: &'a NodeState, endpoint: &'a EndpointRecord, to: &Destination) -> Option<&'a Published> {
    find_port(&endpoint.published, to).or_else(|| find_port(&service_of(node, endpoint)?.published, to))
}

fn find_port<'a>(ports: &'a [Published], to: &Destination) -> Option<&'a Published> {
    ports.iter().find(|published| Some((published.target, published.protocol)) == to.port)
}

fn service_of<'a>(node: &'a NodeState, endpoint: &EndpointRecord) -> Option<&'a ServiceRecord> {
    node.tables.get_service(&endpoint.service.as_ref()?.service)
}
