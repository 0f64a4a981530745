//! Finds the containers whose IPv4 egress and published ports Docker has given to a bridge. Unless their host says
//! that it enforces their rules there, a diagnosis must not judge that traffic. Also finds those that have lost the
//! bridge to a neighbour.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::{NeighbourEffect, NodeState};
use vxmesh_controlplane::tables::{EndpointRecord, Id, Tables, listed};
use vxmesh_datapath::core::policy::Subject;

use super::peer_query::PeerQuery;
use super::state::DaemonShared;

/// Docker's bridge for containers that get no gateway from vxmesh. dockerd creates it after the first such Join.
pub(crate) const GATEWAY_BRIDGE: &str = "docker_gwbridge";

/// Any rule keeps a container off the bridge, and this one refuses nothing.
pub(in crate::daemon) const LEAVE_BRIDGE_BY_LABEL: &str =
    "to send this traffic through vxmesh, recreate the container with the label vxmesh.allow=any";

/// How to take a container off the bridge. One that has got rules since its start needs no label.
pub(in crate::daemon) fn leave_bridge(tables: &Tables, endpoint: &EndpointRecord) -> &'static str {
    if tables.has_rules(endpoint) {
        "to send this traffic through vxmesh, restart the container, and keep it off other drivers' networks"
    } else {
        LEAVE_BRIDGE_BY_LABEL
    }
}

/// The endpoints with egress whose containers have no default route through vxmesh. Only Docker leaves a container so:
/// with all other engines, the first endpoint gets that route.
pub(in crate::daemon) fn bridged_endpoints(node: &NodeState) -> Vec<&EndpointRecord> {
    let mut endpoints: Vec<_> =
        node.tables.endpoints().filter(|endpoint| endpoint.container.is_some() && node.has_egress(endpoint)).collect();

    let mut routed = BTreeSet::new();
    for &endpoint in &endpoints {
        let attachment = node.attachments.get(&endpoint.id);
        let is_of_other_engine = attachment.is_some_and(|attachment| !attachment.engine);
        // Beside the bridge, an endpoint can only have the default route for IPv6.
        let is_beside_bridge = attachment.is_some_and(|attachment| attachment.engine_bridge);
        if is_of_other_engine || (endpoint.default_route && !is_beside_bridge) {
            routed.insert((endpoint.holder, &endpoint.container));
        }
    }
    endpoints.retain(|&endpoint| !routed.contains(&(endpoint.holder, &endpoint.container)));
    endpoints
}

/// How a container gets back what it has lost with the bridge.
pub(in crate::daemon) const REGAIN_BRIDGE: &str = "restart the container, which helps from Docker 28 on, or once that \
    neighbour has left the network; if it only needs the host, use `--add-host NAME:host-gateway`";

/// Says which neighbour has cost a local endpoint's container Docker's bridge. A container has lost nothing if another
/// network has its default route, or if it has got rules of its own since.
pub(in crate::daemon) fn cause_of_lost_bridge(node: &NodeState, endpoint: &EndpointRecord) -> Option<String> {
    let NeighbourEffect::LostBridgeTo(neighbour) = &node.attachments.get(&endpoint.id)?.neighbour_effect else {
        return None;
    };
    let network = &node.tables.network_of(endpoint)?.name;
    let has_lost = endpoint.default_route && !node.tables.has_rules(endpoint);
    has_lost.then(|| format!("{neighbour} on network {network} had rules or a vxmesh label"))
}

impl DaemonShared {
    /// The notes of `status` on containers that have lost the bridge: one for each neighbour.
    pub(in crate::daemon) fn lost_bridge_notes(&self) -> Vec<String> {
        let node = &self.lock().node;
        let mut names_by_cause: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for endpoint in node.attachments.keys().filter_map(|id| node.tables.get_endpoint(id)) {
            if let Some(cause) = cause_of_lost_bridge(node, endpoint) {
                names_by_cause.entry(cause).or_default().push(&endpoint.name);
            }
        }

        let notes = names_by_cause.into_iter().map(|(cause, names)| {
            format!(
                "{} started without Docker's bridge because {cause}, and without it, a container cannot reach this \
                 host and `docker ps` shows no ports: {REGAIN_BRIDGE}",
                listed(names)
            )
        });
        notes.collect()
    }

    /// The note of `status` on containers that see IPv6 clients as the bridge's gateway.
    pub(in crate::daemon) fn hidden_clients_note(&self) -> Option<String> {
        let state = self.lock();
        // The list is as old as dockerd's last answer.
        let running = state.containers_with_hidden_clients.iter().filter(|(id, _)| state.endpoint_here(id).is_some());
        let names: Vec<&String> = running.map(|(_, name)| name).collect();
        if names.is_empty() {
            return None;
        }

        Some(format!(
            "IPv6 clients of the published ports of {} appear as the gateway of Docker's bridge, a private address \
             that servers may trust: to see their own addresses, let the server listen on :: and recreate the \
             container with the label vxmesh.allow=any; to keep them out, publish on 0.0.0.0:PORT",
            listed(names)
        ))
    }

    /// Answers [`PeerQuery::Bridged`].
    pub(in crate::daemon) fn bridged_here(&self) -> Vec<Id> {
        let node = &self.lock().node;
        let ids = bridged_endpoints(node).into_iter().map(|endpoint| endpoint.id);
        ids.filter(|id| node.attachments.contains_key(id)).collect()
    }

    /// The endpoints of `subjects` whose containers use the bridge. Blocks.
    pub(in crate::daemon) fn bridged_among(&self, subjects: &[Subject]) -> BTreeSet<Id> {
        let mut wanted = BTreeSet::new();
        let mut hosts_to_ask: BTreeSet<NodeId> = BTreeSet::new();
        let mut bridged = {
            let node = &self.lock().node;
            for endpoint in subjects.iter().flat_map(|subject| node.endpoints_obeying(subject)) {
                wanted.insert(endpoint.id);
                // The tables do not say whether a default route is only that for IPv6.
                if endpoint.container.is_some() && endpoint.addresses.iter().any(IpAddr::is_ipv6) {
                    hosts_to_ask.extend(node.other_node_of(endpoint));
                }
            }
            bridged_endpoints(node).iter().map(|endpoint| endpoint.id).into_set()
        };

        if !hosts_to_ask.is_empty() {
            let query = PeerQuery::Bridged;
            let queries = hosts_to_ask.iter().map(|host| self.query_peer::<Vec<Id>>(host, &query)).collect();
            // For a host that does not answer, the tables have to do.
            bridged.extend(self.runtime.block_on(self.query_cluster(queries)).into_iter().flatten().flatten());
        }
        bridged.retain(|id| wanted.contains(id));
        bridged
    }
}
