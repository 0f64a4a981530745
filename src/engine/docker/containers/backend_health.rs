//! Decides a container's state as a backend from what dockerd says, which is not always the result of a health check.
//!
//! A restarted container has new endpoints, so an endpoint's earlier state is always that of the same process.

use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::Id;
use vxmesh_datapath::core::balance::BackendHealth;

use super::inspect::ReportedHealth;
use super::tracker::DescribedContainer;
use crate::engine::docker::state::DockerDriver;

/// The verdict of Docker's health check. While Docker has none, the `last` one stays.
pub(super) fn verdict(reported: ReportedHealth, last: Option<BackendHealth>) -> BackendHealth {
    match (reported, last) {
        (ReportedHealth::NotRunning, _) => BackendHealth::Draining,
        (ReportedHealth::Healthy, _) => BackendHealth::Ready,
        (ReportedHealth::Unhealthy, _) | (ReportedHealth::Interrupted, None) => BackendHealth::Unhealthy,
        // Only a ready backend is drained for a pause.
        (ReportedHealth::Interrupted, Some(BackendHealth::Draining)) => BackendHealth::Ready,
        (ReportedHealth::Starting, None | Some(BackendHealth::Draining)) => BackendHealth::Starting,
        (ReportedHealth::Starting | ReportedHealth::Interrupted, Some(last)) => last,
    }
}

/// The state that this module has last given an endpoint. That of a labelled container's membership can come from the
/// service's own health check.
fn last_health(node: &NodeState, endpoint: &Id) -> Option<BackendHealth> {
    match node.labelled_backend(endpoint) {
        Some(backend) => Some(backend.health),
        None => Some(node.tables.get_endpoint(endpoint)?.service.as_ref()?.standing),
    }
}

impl DockerDriver {
    /// The state of a container's endpoint, if it is or becomes a backend.
    pub(super) fn backend_health(&self, described: &DescribedContainer, endpoint: &Id) -> BackendHealth {
        if described.is_stopping {
            return BackendHealth::Draining;
        }

        let container = &described.container;
        self.control.read_node(|node, _| {
            let health = verdict(container.reported_health(), last_health(node, endpoint));
            // The clients of a sole backend are better off waiting for it than being refused.
            let is_replaced = container.state.paused && node.tables.has_substitute(endpoint);
            if health == BackendHealth::Ready && is_replaced { BackendHealth::Draining } else { health }
        })
    }

    /// Whether an endpoint is a task of Swarm, or has joined a service by its label.
    pub(super) fn is_backend(&self, endpoint: &Id) -> bool {
        self.control.read_node(|node, _| last_health(node, endpoint).is_some())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::engine::docker::containers::inspect::ContainerInspect;

    #[test]
    fn the_last_verdict_stays_until_a_check_has_decided() {
        use BackendHealth::{Draining, Ready, Starting, Unhealthy};
        for (status, failures, retries, last, expected) in [
            ("starting", 0, 0, None, Starting),
            ("starting", 0, 0, Some(Ready), Ready),
            ("starting", 0, 0, Some(Unhealthy), Unhealthy),
            ("starting", 0, 0, Some(Draining), Starting),
            ("healthy", 0, 0, Some(Unhealthy), Ready),
            // After a pause.
            ("unhealthy", 0, 0, Some(Draining), Ready),
            ("unhealthy", 2, 0, Some(Ready), Ready),
            ("unhealthy", 0, 0, Some(Starting), Starting),
            ("unhealthy", 0, 0, None, Unhealthy),
            ("unhealthy", 3, 0, Some(Ready), Unhealthy),
            ("unhealthy", 1, 1, Some(Draining), Unhealthy),
        ] {
            let inspected = json!({
                "Id": "1", "Name": "/web", "NetworkSettings": {}, "Config": { "Healthcheck": { "Retries": retries } },
                "State": { "Running": true, "Health": { "Status": status, "FailingStreak": failures } },
            });
            let container: ContainerInspect = serde_json::from_value(inspected).unwrap();
            assert_eq!(verdict(container.reported_health(), last), expected, "{status}, {failures} failures, {last:?}");
        }
    }
}
