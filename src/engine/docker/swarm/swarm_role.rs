//! Asks dockerd for this host's role in a swarm: none, worker, manager or leader. Also finds out how it balances
//! load.

use serde::Deserialize;

use crate::engine::docker::api::DockerApiError;
use crate::engine::docker::state::DockerDriver;

/// From this version on, dockerd's nftables backend balances load itself. Earlier ones use IPVS with either backend.
const NFTABLES_BALANCER_VERSION: (u32, u32) = (29, 10);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerInfo {
    swarm: SwarmInfo,
    #[serde(default)]
    server_version: String,
    /// Missing before API 1.49.
    firewall_backend: Option<FirewallBackend>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct FirewallBackend {
    /// `iptables` or `nftables`, followed by `+firewalld` if that runs.
    driver: String,
}

impl DockerInfo {
    /// Whether this dockerd runs Swarm's virtual IPs and routing mesh with nftables, and so needs no ip_vs.
    fn balances_with_nftables(&self) -> bool {
        let has_nftables = self.firewall_backend.as_ref().is_some_and(|backend| backend.driver.starts_with("nftables"));
        // A build from Docker's main branch has no number.
        let mut numbers = self.server_version.split('.').map_while(|number| number.parse().ok());
        let version = numbers.next().zip(numbers.next());
        has_nftables && version.is_none_or(|version| version >= NFTABLES_BALANCER_VERSION)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmInfo {
    #[serde(rename = "NodeID")]
    node: String,
    /// `inactive` on a host without Swarm, and `active` on a member.
    pub(crate) local_node_state: String,
    /// Whether the host is a manager.
    pub(crate) control_available: bool,
    /// Only a manager knows it, and only while the swarm has a leader.
    pub(crate) cluster: Option<SwarmIdentity>,
    /// Whether Docker's own virtual IPs and routing mesh work without ip_vs on this host.
    #[serde(skip)]
    pub(crate) balances_with_nftables: bool,
}

#[derive(Deserialize)]
pub(crate) struct SwarmIdentity {
    #[serde(rename = "ID", default)]
    pub(crate) id: String,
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
    pub(crate) async fn swarm(&self) -> Result<SwarmInfo, DockerApiError> {
        let info: DockerInfo = self.api.get("/info").await?;
        Ok(SwarmInfo { balances_with_nftables: info.balances_with_nftables(), ..info.swarm })
    }

    /// Call this on a manager only.
    pub(crate) async fn is_leader(&self, swarm: &SwarmInfo) -> Result<bool, DockerApiError> {
        let node: SwarmNodeRole = self.api.get(&format!("/nodes/{}", swarm.node)).await?;
        Ok(node.manager_status.is_some_and(|status| status.leader))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_docker_29_10_and_later_balance_with_nftables() {
        let cases = [
            ("20.10.24+dfsg1", Value::Null, false),
            ("29.9.3", json!({"Driver": "nftables"}), false),
            ("29.10.2", json!({"Driver": "iptables+firewalld"}), false),
            ("29.10.0-rc.1", json!({"Driver": "nftables", "Info": [["EnableUserlandProxy", "true"]]}), true),
            ("30.0.0", json!({"Driver": "nftables+firewalld"}), true),
            ("dev", json!({"Driver": "nftables"}), true),
        ];

        for (version, backend, expected) in cases {
            let swarm = json!({"NodeID": "", "LocalNodeState": "inactive", "ControlAvailable": false});
            let info = json!({"Swarm": swarm, "ServerVersion": version, "FirewallBackend": backend});
            let info: DockerInfo = serde_json::from_value(info).unwrap();
            assert_eq!(info.balances_with_nftables(), expected, "{version}");
        }
    }
}
