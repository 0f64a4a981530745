//! Finds containers that run on without their interfaces. Just after its restart, Docker 28.5 can release the networks
//! of a new task, fail to delete it from containerd, and keep it as running. Swarm then never replaces it.

use super::ids::DockerNetworkId;
use super::running_list::RunningContainer;
use crate::daemon::monitor::problem::{ActiveProblem, codes};

pub(super) fn lost_endpoint_problems(
    listed: &[RunningContainer],
    is_ours: impl Fn(&DockerNetworkId) -> bool,
) -> Vec<ActiveProblem> {
    let mut problems = Vec::new();
    for container in listed.iter().filter(|container| container.state == "running") {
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

    #[test]
    fn only_a_running_container_misses_its_endpoint() {
        let cases = [
            ("/web.3", "running", "ours", ""),
            ("/web.1", "running", "ours", "e1"),
            ("/crashing", "restarting", "ours", ""),
            ("/bridged", "running", "other", ""),
        ];
        let listed = cases.map(|(name, state, network, endpoint)| {
            let networks = json!({ "blue": { "NetworkID": network, "EndpointID": endpoint } });
            json!({ "Names": [name], "State": state, "NetworkSettings": { "Networks": networks } })
        });
        let listed: Vec<RunningContainer> = serde_json::from_value(json!(listed)).unwrap();
        let found = lost_endpoint_problems(&listed, |network| &**network == "ours");
        assert_eq!(found, [codes::container_unplugged("web.3", "blue")]);
    }
}
