//! Asks dockerd for a list of containers. Unlike an inspection, a list waits for no container that is locked. But it
//! lacks their aliases, links, options and processes, and may be a moment behind the events.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::json;
use vxmesh_controlplane::compact::CollectBTree;

use super::inspect::{
    ContainerConfig, ContainerHealth, ContainerHostConfig, ContainerInspect, ContainerNetworkSettings, ContainerState,
    DockerPortBinding,
};
use crate::client::encode;
use crate::engine::containers::nullable;
use crate::engine::docker::api::{DockerApi, DockerApiError};
use crate::engine::docker::ids::ContainerId;

/// With more ids, all containers are listed, since a URL has a limited length.
const MAX_FILTERED_IDS: usize = 256;
/// How the text `Status` ends, as in `Up 5 minutes (healthy)`. Before Docker 29, a list has the health nowhere else.
const HEALTH_SUFFIXES: [(&str, &str); 3] =
    [("(healthy)", "healthy"), ("(unhealthy)", "unhealthy"), ("(health: starting)", "starting")];

/// Which containers to list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ContainerSelection {
    All,
    /// Also those that are paused, or between two restarts.
    Running,
    Ids(Vec<ContainerId>),
    /// dockerd refuses this if that container has been removed.
    CreatedAfter(ContainerId),
    NeverStarted,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ListedContainer {
    pub(super) id: ContainerId,
    #[serde(deserialize_with = "nullable")]
    pub(super) names: Vec<String>,
    /// In seconds since 1970.
    pub(super) created: Option<i64>,
    /// The image's name, or its id if the name now belongs to another image.
    pub(super) image: String,
    #[serde(rename = "ImageID")]
    pub(super) image_id: String,
    pub(super) state: String,
    pub(super) status: String,
    #[serde(deserialize_with = "nullable")]
    pub(super) labels: BTreeMap<String, String>,
    #[serde(deserialize_with = "nullable")]
    pub(super) host_config: ContainerHostConfig,
    #[serde(deserialize_with = "nullable")]
    pub(super) network_settings: ContainerNetworkSettings,
    #[serde(deserialize_with = "nullable")]
    pub(super) ports: Vec<ListedPort>,
}

/// A port that is only exposed has no address, and no public port.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ListedPort {
    #[serde(rename = "IP")]
    ip: String,
    private_port: u16,
    public_port: Option<u16>,
    #[serde(rename = "Type")]
    protocol: String,
}

/// Lists the selected containers, the newest first.
pub(crate) async fn list_containers(
    api: &DockerApi,
    selection: &ContainerSelection,
) -> Result<Vec<ContainerInspect>, DockerApiError> {
    let filtered = |filters: serde_json::Value| format!("?all=1&filters={}", encode(&filters.to_string()));
    let query = match selection {
        ContainerSelection::Running => String::new(),
        // An empty filter would select all containers.
        ContainerSelection::Ids(ids) if ids.is_empty() => return Ok(Vec::new()),
        ContainerSelection::Ids(ids) if ids.len() <= MAX_FILTERED_IDS => filtered(json!({ "id": ids })),
        ContainerSelection::Ids(_) | ContainerSelection::All => "?all=1".to_owned(),
        ContainerSelection::CreatedAfter(id) => filtered(json!({ "since": [id] })),
        ContainerSelection::NeverStarted => filtered(json!({ "status": ["created"] })),
    };

    let mut listed: Vec<ListedContainer> = api.get(&format!("/containers/json{query}")).await?;
    if let ContainerSelection::Ids(ids) = selection {
        let wanted: BTreeSet<&ContainerId> = ids.iter().into_set();
        listed.retain(|container| wanted.contains(&container.id));
    }
    Ok(listed.into_iter().map(ContainerInspect::from).collect())
}

/// What a list lacks stays empty.
impl From<ListedContainer> for ContainerInspect {
    fn from(listed: ListedContainer) -> ContainerInspect {
        // A container also has a name below each container that links to it, such as `/web/db`.
        let own_name = listed.names.into_iter().find(|name| !name.trim_start_matches('/').contains('/'));

        let health = HEALTH_SUFFIXES.iter().find(|(suffix, _)| listed.status.ends_with(suffix));
        let state = ContainerState {
            running: matches!(listed.state.as_str(), "running" | "paused" | "restarting"),
            paused: listed.state == "paused",
            health: health.map(|(_, status)| ContainerHealth { status: (*status).to_owned(), failing_streak: 0 }),
            status: listed.state,
            ..ContainerState::default()
        };

        let mut network_settings = listed.network_settings;
        for ListedPort { ip, private_port, public_port, protocol } in listed.ports {
            let bindings = network_settings.ports.entry(format!("{private_port}/{protocol}")).or_default();
            if let Some(port) = public_port {
                bindings.get_or_insert_default().push(DockerPortBinding { host_ip: ip, host_port: port.to_string() });
            }
        }

        ContainerInspect {
            name: own_name.unwrap_or_else(|| listed.id.to_string()),
            id: listed.id,
            created: listed.created.and_then(|seconds| u64::try_from(seconds).ok()?.checked_mul(1_000_000_000)),
            image: listed.image_id,
            state,
            config: ContainerConfig { labels: listed.labels, image: listed.image, ..ContainerConfig::default() },
            host_config: listed.host_config,
            network_settings,
            ..ContainerInspect::default()
        }
    }
}

impl ContainerInspect {
    /// Whether the `listed` entry of this container has another name, state, health, endpoints or published ports.
    pub(crate) fn differs_from_listed(&self, listed: &ContainerInspect) -> bool {
        // A list has no health for a container that is paused or stopped.
        let has_other_health = listed.state.status == "running" && self.health_status() != listed.health_status();

        has_other_health
            || self.name() != listed.name()
            || self.state.status != listed.state.status
            || !self.endpoints_by_network().eq(listed.endpoints_by_network())
            || self.published_ports() != listed.published_ports()
    }

    /// A copy with the name, state, health, networks and ports of the `listed` entry. It keeps what a list lacks, such
    /// as the aliases.
    pub(crate) fn updated_by_listed(&self, listed: ContainerInspect) -> ContainerInspect {
        // Each start gives a container new endpoints.
        let is_same_run = self.runs() && listed.runs() && self.endpoints_by_network().eq(listed.endpoints_by_network());
        let ContainerInspect { name, mut state, mut network_settings, .. } = listed;
        state.pid = if is_same_run { self.state.pid } else { 0 };
        state.health = state.health.or_else(|| self.state.health.clone());

        for (network, settings) in &mut network_settings.networks {
            let Some(known) = self.network_settings.networks.get(network) else { continue };
            settings.aliases.clone_from(&known.aliases);
            settings.names.clone_from(&known.names);
            settings.links.clone_from(&known.links);
            settings.gw_priority = known.gw_priority;
        }
        ContainerInspect { name, state, network_settings, ..self.clone() }
    }

    fn endpoints_by_network(&self) -> impl Iterator<Item = (&String, &String)> {
        self.network_settings.networks.iter().map(|(network, settings)| (network, &settings.endpoint))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::docker::testing::listed;

    #[test]
    fn the_health_is_read_from_the_text_of_the_status() {
        for (status, expected) in [
            ("Up 5 minutes (healthy)", Some("healthy")),
            ("Up About an hour (unhealthy)", Some("unhealthy")),
            ("Up Less than a second (health: starting)", Some("starting")),
            ("Up 2 days (Paused)", None),
            ("Exited (0) 3 seconds ago", None),
        ] {
            assert_eq!(listed(json!({ "Id": "1", "Status": status })).health_status(), expected, "{status}");
        }
    }

    #[test]
    fn a_list_and_an_inspection_of_one_state_do_not_differ() {
        let networks = json!({ "shop": { "NetworkID": "n", "EndpointID": "e" } });
        let ports = json!({ "80/tcp": [{ "HostIp": "::", "HostPort": "8080" }], "53/udp": null });
        let inspected: ContainerInspect = serde_json::from_value(json!({
            "Id": "1", "Name": "/db", "Config": {}, "NetworkSettings": { "Networks": networks, "Ports": ports },
            "State": { "Running": true, "Status": "running", "Pid": 7, "Health": { "Status": "healthy" } },
        }))
        .unwrap();
        let same = json!({
            "Id": "1", "Names": ["/web/db", "/db"], "State": "running", "Status": "Up 1 second (healthy)",
            "NetworkSettings": { "Networks": networks },
            "Ports": [{ "IP": "::", "PrivatePort": 80, "PublicPort": 8080, "Type": "tcp" }],
        });
        assert!(!inspected.differs_from_listed(&listed(same.clone())));

        for (pointer, value) in [
            ("/Names", json!(["/renamed"])),
            ("/State", json!("paused")),
            ("/Status", json!("Up 1 second (unhealthy)")),
            ("/NetworkSettings/Networks/shop/EndpointID", json!("next")),
            ("/Ports", json!([])),
        ] {
            let mut changed = same.clone();
            *changed.pointer_mut(pointer).unwrap() = value;
            let changed = listed(changed);

            assert!(inspected.differs_from_listed(&changed), "{pointer}");
            assert!(!inspected.updated_by_listed(changed.clone()).differs_from_listed(&changed), "{pointer}");
        }
    }
}
