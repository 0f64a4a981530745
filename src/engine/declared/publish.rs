//! The label `vxmesh.publish` on a container. It opens ports only on a service of Swarm.

use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::{Id, Published, SERVICE_LABEL, shell_word};

use super::backends::LocalEndpoint;
use crate::engine::docker::proxy::published;

/// Whether the container's service has the ports in `label`, as when a stack file has the label under both `labels`
/// and `deploy.labels`.
pub(super) fn is_published_by_service(node: &NodeState, label: &str, endpoints: &[LocalEndpoint<'_>]) -> bool {
    let Some(id) = service_id(endpoints) else { return false };
    // A task can start before its service has reached this host, and outlives the service by its grace period.
    let Some(service) = node.tables.get_service(&id) else { return true };

    // Not the host's port or address: during an update of these, the old tasks still have the old label.
    let essentials = |port: &Published| (port.target, port.protocol, port.bind.is_some());
    let is_open = |wanted: &Published| service.published.iter().any(|port| essentials(port) == essentials(wanted));
    published(label).is_some_and(|ports| ports.iter().all(is_open))
}

/// Why the label is ignored, and what opens its ports.
pub(super) fn advice(node: &NodeState, label: &str, is_swarm_task: bool, endpoints: &[LocalEndpoint<'_>]) -> String {
    if is_swarm_task {
        return "it only applies to the service, not to its containers, so move it to `deploy.labels`, or use --label \
                in place of --container-label"
            .to_owned();
    }

    if let Some(service) = service_id(endpoints).and_then(|id| node.tables.get_service(&id)) {
        let (name, ports) = (&service.name, joined_ports(label, "--publish-add"));
        return format!(
            "it only applies to Swarm services, so remove it and run `vxmesh service update {name} --publish-add \
             {ports}`"
        );
    }

    let network = endpoints.iter().find_map(|(endpoint, _)| node.tables.network_of(endpoint));
    let network = network.map_or("NETWORK", |network| &network.name);
    let ports = joined_ports(label, "--publish");
    format!(
        "it only applies to Swarm services, so use -p for a port on this host; for one on all hosts, use the label \
         {SERVICE_LABEL}=SERVICE and run `vxmesh service create SERVICE --network {network} --publish {ports}`"
    )
}

fn service_id(endpoints: &[LocalEndpoint<'_>]) -> Option<Id> {
    endpoints.iter().find_map(|(endpoint, _)| Some(endpoint.service.as_ref()?.service))
}

/// The ports of a label for a command line, with `option` between them.
fn joined_ports(label: &str, option: &str) -> String {
    if published(label).is_none() {
        return "PORT:TARGET".to_owned();
    }
    let entries: Vec<String> = label.split(',').map(|entry| shell_word(entry.trim())).collect();
    entries.join(&format!(" {option} "))
}
