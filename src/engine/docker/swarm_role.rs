//! Asks dockerd for this host's role in a swarm: none, worker, manager or leader.

use serde::Deserialize;

use super::api::Failure;
use super::state::Docker;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Info {
    swarm: Swarm,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Swarm {
    #[serde(rename = "NodeID")]
    node: String,
    /// `inactive` on a host without Swarm, and `active` on a member.
    pub(super) local_node_state: String,
    /// Whether the host is a manager.
    pub(super) control_available: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Node {
    manager_status: Option<ManagerStatus>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ManagerStatus {
    #[serde(default)]
    leader: bool,
}

impl Docker {
    /// How this host takes part in a swarm.
    pub(super) async fn swarm(&self) -> Result<Swarm, Failure> {
        Ok(self.api.get::<Info>("/info").await?.swarm)
    }

    pub(super) async fn is_leader(&self) -> Result<bool, Failure> {
        let swarm = self.swarm().await?;
        if !swarm.control_available {
            return Ok(false);
        }
        let node: Node = self.api.get(&format!("/nodes/{}", swarm.node)).await?;
        Ok(node.manager_status.is_some_and(|status| status.leader))
    }
}
