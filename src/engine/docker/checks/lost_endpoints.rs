//! Finds containers that run on without their interfaces. Just after its restart, Docker 28.5 can release the networks
//! of a new task, fail to delete it from containerd, and keep it as running. Swarm then never replaces it.

use std::sync::Arc;

use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::engine::docker::containers::inspect::ContainerInspect;
use crate::engine::docker::ids::DockerNetworkId;

pub(crate) fn lost_endpoint_problems(
    containers: &[Arc<ContainerInspect>],
    is_ours: impl Fn(&DockerNetworkId) -> bool,
) -> Vec<ActiveProblem> {
    let mut problems = Vec::new();
    for container in containers.iter().filter(|container| container.state.status == "running") {
        let mut networks = container.network_settings.networks.iter();
        if let Some((network, _)) = networks.find(|(_, joined)| joined.endpoint.is_empty() && is_ours(&joined.network))
        {
            problems.push(codes::container_unplugged(container.name(), network));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::engine::docker::testing::listed;

    #[test]
    fn only_a_running_container_misses_its_endpoint() {
        let cases = [
            ("/web.3", "running", "ours", ""),
            ("/web.1", "running", "ours", "e1"),
            ("/crashing", "restarting", "ours", ""),
            ("/bridged", "running", "other", ""),
        ];
        let containers = cases.map(|(name, state, network, endpoint)| {
            let networks = json!({ "blue": { "NetworkID": network, "EndpointID": endpoint } });
            Arc::new(listed(json!({ "Names": [name], "State": state, "NetworkSettings": { "Networks": networks } })))
        });
        let found = lost_endpoint_problems(&containers, |network| &**network == "ours");
        assert_eq!(found, [codes::container_unplugged("web.3", "blue")]);
    }
}
