//! Why the label `vxmesh.service` does not bring a Docker container all its connections.

use vxmesh_controlplane::node::{Attachment, NodeState};
use vxmesh_controlplane::tables::{EndpointRecord, Protocol, SERVICE_LABEL, ServiceRecord};

use crate::daemon::monitor::problem::{ActiveProblem, codes};

pub(super) type LocalEndpoint<'a> = (&'a EndpointRecord, &'a Attachment);

/// The problem of a container whose `endpoints` have the label of the service `label`.
pub(super) fn problem(
    node: &NodeState,
    container: &str,
    label: &str,
    endpoints: &[LocalEndpoint<'_>],
) -> Option<ActiveProblem> {
    // Advise the network with the default route, since published UDP ports may work only there.
    let (main, _) = endpoints.iter().min_by_key(|(endpoint, _)| !endpoint.default_route)?;
    let network = &node.tables.network_of(main)?.name;

    let Some(service) = node.tables.services_named(label).min_by_key(|service| service.is_of_swarm()) else {
        return Some(codes::label_service_missing(label, network));
    };
    if endpoints.iter().any(|(endpoint, _)| endpoint.service.is_some()) {
        return lost_udp_replies(node, container, service, endpoints);
    }

    let why = match service.is_of_swarm() {
        true => format!("service {label} belongs to Docker's Swarm, so name another service in the label"),
        false => format!("service {label} is not on network {network}, so run {}", service.command_to_join(network)),
    };
    Some(codes::label_not_in_force(container, format!("{SERVICE_LABEL:?}"), why))
}

/// The problem of a backend whose default route leads its UDP replies past the service.
///
/// A backend sees the real address of a published port's client. Routing rules send its replies back by their source
/// address, and `reply_routes_missing` reports if they cannot be added. But a UDP server that listens on all addresses
/// gets its source address from the default route, so no rule matches.
fn lost_udp_replies(
    node: &NodeState,
    container: &str,
    service: &ServiceRecord,
    endpoints: &[LocalEndpoint<'_>],
) -> Option<ActiveProblem> {
    let has_udp_port = service.published.iter().any(|port| port.protocol == Protocol::Udp);
    let is_reachable = endpoints.iter().any(|(endpoint, _)| endpoint.service.is_some() && node.has_egress(endpoint));
    if !has_udp_port || !is_reachable {
        return None;
    }

    let problem = |way: &str, remedy: &str| Some(codes::backend_replies_bypass(container, &service.name, way, remedy));
    match endpoints.iter().find(|(endpoint, attachment)| endpoint.default_route && !attachment.engine_bridge) {
        None if endpoints
            .iter()
            .any(|(endpoint, attachment)| attachment.engine_bridge && node.has_egress(endpoint)) =>
        {
            problem("Docker's bridge", "restart the container")
        }
        None => problem("a network of another driver", "make that network internal, or disconnect the container"),
        Some((gateway, _)) if gateway.service.is_some() => None,
        Some((gateway, _)) => {
            let network = &node.tables.network_of(gateway)?.name;
            problem(&format!("network {network}"), &format!("run {}", service.command_to_join(network)))
        }
    }
}
