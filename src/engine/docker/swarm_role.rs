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
    /// Only a manager knows it, and only while the swarm has a leader.
    pub(super) cluster: Option<SwarmIdentity>,
}

#[derive(Deserialize)]
pub(super) struct SwarmIdentity {
    #[serde(rename = "ID", default)]
    pub(super) id: String,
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

    /// Call this on a manager only.
    pub(super) async fn is_leader(&self, swarm: &SwarmInfo) -> Result<bool, DockerApiError> {
        let node: SwarmNodeRole = self.api.get(&format!("/nodes/{}", swarm.node)).await?;
        Ok(node.manager_status.is_some_and(|status| status.leader))
    }
}
