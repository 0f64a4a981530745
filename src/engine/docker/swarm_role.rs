//! Asks dockerd for this host's role in a swarm: none, worker, manager or leader.

use serde::Deserialize;

use super::api::DockerApiError;
use super::state::DockerDriver;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerInfo {
    swarm: SwarmInfo,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmInfo {
    #[serde(rename = "NodeID")]
    node: String,
    /// `inactive` on a host without Swarm, and `active` on a member.
    pub(super) local_node_state: String,
    /// Whether the host is a manager.
    pub(super) control_available: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmNodeRole {
    manager_status: Option<SwarmManagerStatus>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmManagerStatus {
    #[serde(default)]
    leader: bool,
}

impl DockerDriver {
    /// How this host takes part in a swarm.
    pub(super) async fn swarm(&self) -> Result<SwarmInfo, DockerApiError> {
        Ok(self.api.get::<DockerInfo>("/info").await?.swarm)
    }

    pub(super) async fn is_leader(&self) -> Result<bool, DockerApiError> {
        let swarm = self.swarm().await?;
        if !swarm.control_available {
            return Ok(false);
        }
        let node: SwarmNodeRole = self.api.get(&format!("/nodes/{}", swarm.node)).await?;
        Ok(node.manager_status.is_some_and(|status| status.leader))
    }
}
