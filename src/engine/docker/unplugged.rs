//! Finds containers that run on without their interfaces. Just after its restart, Docker 28.5 can release the networks
//! of a new task, fail to delete it from containerd, and keep it as running. Swarm then never replaces it.

use serde::Deserialize;

use super::api::DockerApiError;
use super::ids::DockerNetworkId;
use super::inspect::ContainerNetworkSettings;
use super::state::DockerDriver;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::engine::containers::nullable;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedState {
    #[serde(default, deserialize_with = "nullable")]
    names: Vec<String>,
    /// The list also has containers that are paused, or between two restarts.
    state: String,
    #[serde(default, deserialize_with = "nullable")]
    network_settings: ContainerNetworkSettings,
}

pub(super) async fn problems(docker: &DockerDriver) -> Result<Vec<ActiveProblem>, DockerApiError> {
    let listed = docker.api.get("/containers/json").await?;
    Ok(unplugged(listed, |network| docker.find_network(network).is_some()))
}

fn unplugged(listed: Vec<ListedState>, is_ours: impl Fn(&DockerNetworkId) -> bool) -> Vec<ActiveProblem> {
    let mut problems = Vec::new();
    for container in listed.iter().filter(|container| container.state == "running") {
        let mut networks = container.network_settings.networks.iter();
        if let Some((network, _)) = networks.find(|(_, joined)| joined.endpoint.is_empty() && is_ours(&joined.network))
            && let Some(name) = container.names.first()
        {
            problems.push(codes::container_unplugged(name.trim_start_matches('/'), network));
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
        let found = unplugged(serde_json::from_value(json!(listed)).unwrap(), |network| &**network == "ours");
        assert_eq!(found, [codes::container_unplugged("web.3", "blue")]);
    }
}
