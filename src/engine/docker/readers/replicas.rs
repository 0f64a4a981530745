//! Which containers are replicas of each other, and which of them readers see as unhealthy, so that a proxy stops using
//! them. They stay in the list, because Prometheus must keep its targets.

use std::collections::BTreeSet;
use std::sync::Arc;

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::rotation::Rotation;
use vxmesh_controlplane::tables::{EndpointRecord, Id};

use super::view::{VisibleContainer, passes_for_host_label};
use crate::api::container_list::ContainerDetails;
use crate::api::drain::ContainerRole;
use crate::engine::docker::containers::claims::claim_by_labels;
use crate::engine::docker::containers::compose::{compose_replica, hash_of, routes};

/// Prefixes of the labels that name a router or a service of Traefik.
const NAMED_ROUTE_PREFIXES: [&str; 3] = ["traefik.http.", "traefik.tcp.", "traefik.udp."];

/// The same number for containers that serve the same clients. Hosts compare it, so the hashed text is frozen.
///
/// Without Compose, equal labels are not enough unless they name a route: Traefik otherwise makes a site of each
/// container's name, and many containers have no labels at all.
fn replica_set(ContainerDetails { labels, name, .. }: &ContainerDetails) -> u64 {
    if let Some(member) = compose_replica(labels) {
        return hash_of(&(member.project, member.service, routes(labels)));
    }

    let names_route = labels.keys().any(|key| NAMED_ROUTE_PREFIXES.iter().any(|prefix| key.starts_with(prefix)));
    let labels = labels.iter().filter(|(key, _)| !passes_for_host_label(key)).into_map();
    hash_of(&(labels, (!names_route).then_some(name)))
}

/// What a drain needs to know of a container with these `endpoints` on our networks, and on Docker's own `bridges`.
pub(super) fn role(details: &ContainerDetails, endpoints: Vec<Id>, bridges: Vec<String>) -> ContainerRole {
    ContainerRole {
        endpoints,
        replica_set: replica_set(details),
        is_of_compose: compose_replica(&details.labels).is_some(),
        has_routes: !routes(&details.labels).is_empty(),
        is_healthy: details.is_healthy(),
        bridges,
    }
}

/// An endpoint's rotation as far as it concerns a proxy. A standby with routes of its own is a site of its own.
pub(super) fn rotation_for_readers(
    node: &NodeState,
    endpoint: &EndpointRecord,
    details: &ContainerDetails,
) -> Rotation {
    // dockerd lists a new container before its host has found out whether it has state.
    let may_stand_by = endpoint.marks.stands_by || endpoint.container.is_none();
    let labels = &details.labels;
    if may_stand_by
        && claim_by_labels(labels).is_some_and(|id| node.has_routes_of_holder(endpoint, id, hash_of(&routes(labels))))
    {
        return Rotation::Standby;
    }
    match node.tables.rotation(endpoint) {
        Rotation::Standby => Rotation::Active,
        rotation => rotation,
    }
}

/// Shows each standby as unhealthy, and each draining container that has a ready replica among `containers`. A site's
/// only container keeps its route. Returns the endpoints of the containers that a proxy will not use.
pub(super) fn withdraw(containers: &mut [VisibleContainer]) -> BTreeSet<Id> {
    if containers.iter().all(|container| container.rotation == Rotation::Active) {
        return BTreeSet::new();
    }

    let ready = containers.iter().filter(|it| it.rotation == Rotation::Active && it.summary.details.is_healthy());
    let ready_sets = ready.map(|container| replica_set(&container.summary.details)).into_set();

    let mut withdrawn = BTreeSet::new();
    for container in containers {
        let is_withdrawn = match container.rotation {
            Rotation::Active => false,
            Rotation::Standby => true,
            Rotation::Draining => ready_sets.contains(&replica_set(&container.summary.details)),
        };
        if is_withdrawn {
            withdrawn.extend(container.summary.endpoints());
            let summary = Arc::make_mut(&mut container.summary);
            Arc::make_mut(&mut summary.details).health = Some("unhealthy".to_owned());
        }
    }
    withdrawn
}
