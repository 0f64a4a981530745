//! Finds the host that holds on to a destination although it does not answer. Its names and ports pass to no other
//! network until it is removed, so a failed explanation must name it.

use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::{Bind, EndpointRecord, Id, Protocol, PublishMode};
use vxmesh_datapath::core::Now;

/// The name of a silent host with a container that `is_meant`.
pub(super) fn silent_host_of(node: &NodeState, now: Now, is_meant: impl Fn(&EndpointRecord) -> bool) -> Option<String> {
    node.endpoints_of_silent_nodes(now).find(|(_, endpoint)| is_meant(endpoint)).map(|(host, _)| host)
}

/// A silent host with a backend of the service, if no other host has one.
pub(super) fn silent_host_of_service(node: &NodeState, now: Now, service: &Id) -> Option<String> {
    if node.tables.backends_of(service).next().is_some() {
        return None;
    }
    silent_host_of(node, now, |endpoint| endpoint.service.as_ref().is_some_and(|it| it.service == *service))
}

/// A silent host with a container that publishes the port on all hosts.
pub(super) fn silent_host_of_port(node: &NodeState, now: Now, port: u16, protocol: Protocol) -> Option<String> {
    silent_host_of(node, now, |endpoint| publishes_everywhere(endpoint, port, protocol))
}

/// Whether a container publishes the port on all hosts. One with `mode=host`, or at a single address, has nothing to do
/// with that port elsewhere.
pub(super) fn publishes_everywhere(endpoint: &EndpointRecord, port: u16, protocol: Protocol) -> bool {
    endpoint.published.iter().any(|published| {
        let is_at_all_addresses = published.bind.as_ref().is_none_or(Bind::is_unspecified);
        let is_everywhere = published.mode == PublishMode::Ingress && is_at_all_addresses;
        is_everywhere && published.published == Some(port) && published.protocol == protocol
    })
}
