//! Foresees which containers have rules, rates or a service among their labels, or rules from an earlier run.
//!
//! Join names no container, and dockerd describes one only when its process runs. But the event of its creation comes
//! long before Join, and has the labels. On the networks of such containers, Join therefore pauses each new endpoint
//! until it is described, and gives it no bridge, unless [`super::plain_containers`] recognizes it.
//! [`super::creations`] follows the events.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::json;
use tokio::runtime::Handle;
use tokio::time::sleep;
use vxmesh_controlplane::compact::CollectBTree;

use super::api::{DockerApi, DockerApiError};
use super::container_records::{ContainerKind, NetworksPoll};
use super::ids::{ContainerId, DockerNetworkId};
use super::inspect::{DockerEndpointSettings, service_of_label};
use super::running_list::{ListedHostConfig, ListedPort, own_name};
use super::state::DockerDriver;
use super::summary::ContainerSummary;
use crate::api::container_list::ContainerDetails;
use crate::client::encode;
use crate::engine::containers::nullable;
use crate::engine::settings::{READER_LABEL, first_setting};
use crate::host::thread_pools::blocking;

/// Unlike an inspection, a list waits for no container.
pub(super) const ALL_CONTAINERS_PATH: &str = "/containers/json?all=1";
/// How long Join waits for a list.
const JOIN_QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// With more ids, all containers are listed, since a URL has a limited length.
const MAX_FILTERED_IDS: usize = 256;
/// How often dockerd is asked about the stopped containers that have settings or rules, if there are any.
const NETWORKS_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A long list costs dockerd CPU time, so it is asked for less often.
const NETWORKS_POLL_INTERVAL_PER_CONTAINER: Duration = Duration::from_millis(50);
const MAX_NETWORKS_POLL_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ListedContainer {
    pub(super) id: ContainerId,
    #[serde(default, deserialize_with = "nullable")]
    names: Vec<String>,
    #[serde(default)]
    state: String,
    /// For people, such as `Up 2 hours (healthy)`.
    #[serde(default)]
    status: String,
    /// The image's name, or its id if the name now belongs to another image.
    #[serde(default)]
    image: String,
    /// Seconds since 1970.
    created: Option<i64>,
    #[serde(default, deserialize_with = "nullable")]
    ports: Vec<ListedPort>,
    #[serde(default, deserialize_with = "nullable")]
    labels: BTreeMap<String, String>,
    #[serde(default, deserialize_with = "nullable")]
    network_settings: ListedNetworks,
    #[serde(default, deserialize_with = "nullable")]
    host_config: ListedHostConfig,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedNetworks {
    /// By name, or by id if the user has typed that.
    #[serde(default, deserialize_with = "nullable")]
    networks: BTreeMap<String, DockerEndpointSettings>,
}

impl ListedContainer {
    /// Only an inspection shows that a container is plain.
    pub(super) fn kind(&self) -> ContainerKind {
        match has_settings(&self.labels) {
            true => ContainerKind::Labelled { networks: Some(self.next_networks()) },
            false => ContainerKind::Unknown,
        }
    }

    /// Whether its next Join needs what only an inspection shows: its image's labels, or the options of its other
    /// networks. A container that runs is inspected anyway.
    pub(super) fn needs_inspection(&self) -> bool {
        let needs_image = has_settings(&self.labels) || self.labels.contains_key(READER_LABEL);
        self.state != "running" && (needs_image || self.next_networks().len() > 1)
    }

    /// What the list tells of the container. Unlike an inspection, it lacks the exposed ports of a container that is
    /// off Docker's bridges, and the health of one that is paused or stopped.
    pub(super) fn summary(&self) -> ContainerSummary {
        // A port is listed once for each socket at which it is published.
        let mut bindings: BTreeMap<_, Option<Vec<_>>> = BTreeMap::new();
        for port in &self.ports {
            let Some(target) = port.target() else { continue };
            let sockets = bindings.entry(target).or_default();
            if let Some(socket) = port.host_socket() {
                sockets.get_or_insert_default().push(socket);
            }
        }

        let details = ContainerDetails {
            id: self.id.to_string(),
            name: own_name(&self.names).unwrap_or(&self.id).to_owned(),
            state: self.state.clone(),
            health: self.health_status().map(str::to_owned),
            labels: self.labels.clone(),
            ports: bindings.keys().copied().into_set(),
            image: self.image.clone(),
            created: self.created.and_then(|seconds| u64::try_from(seconds).ok()?.checked_mul(1_000_000_000)),
        };
        let networks = self.network_settings.networks.iter();
        ContainerSummary {
            details: Arc::new(details),
            bindings,
            network_mode: self.host_config.network_mode.clone(),
            networks: networks.map(|(name, settings)| (name.clone(), settings.summary())).into_map(),
            inspected: None,
        }
    }

    /// Docker's word for its health, if it has a check, runs, and is not paused.
    fn health_status(&self) -> Option<&str> {
        let (_, remark) = self.status.strip_suffix(')')?.rsplit_once('(')?;
        let word = remark.strip_prefix("health: ").unwrap_or(remark);
        ["starting", "healthy", "unhealthy"].contains(&word).then_some(word)
    }

    /// The networks that the container joins at its next start. Without any, dockerd may go back to the first one.
    fn next_networks(&self) -> BTreeSet<String> {
        let networks = &self.network_settings.networks;
        if networks.is_empty() {
            [self.host_config.network_mode.clone()].into()
        } else {
            networks.keys().cloned().into_set()
        }
    }

    /// `name` is Docker's. A running container lists a network only after it has joined.
    fn may_join(&self, id: &DockerNetworkId, name: &str) -> bool {
        self.runs() || lists_network(&self.next_networks(), id, name)
    }

    fn runs(&self) -> bool {
        matches!(self.state.as_str(), "running" | "paused")
    }
}

/// Whether a container with these labels must stay off Docker's bridge.
pub(super) fn has_settings(labels: &BTreeMap<String, String>) -> bool {
    first_setting(labels.keys()).is_some() || service_of_label(labels).is_some()
}

/// dockerd lists a container's network as the user has typed it: by its name, or by the start of its id.
pub(super) fn lists_network(networks: &BTreeSet<String>, id: &DockerNetworkId, name: &str) -> bool {
    networks.iter().any(|network| network == name || id.starts_with(network.as_str()))
}

/// Lists the containers with these ids.
async fn list_containers(api: &DockerApi, ids: &[ContainerId]) -> Result<Vec<ListedContainer>, DockerApiError> {
    let path = match ids.len() {
        // An empty filter would select all containers.
        0 => return Ok(Vec::new()),
        1..=MAX_FILTERED_IDS => format!("{ALL_CONTAINERS_PATH}&filters={}", encode(&json!({ "id": ids }).to_string())),
        _ => ALL_CONTAINERS_PATH.to_owned(),
    };
    let mut listed: Vec<ListedContainer> = api.get(&path).await?;
    let wanted: BTreeSet<&ContainerId> = ids.iter().into_set();
    listed.retain(|container| wanted.contains(&container.id));
    Ok(listed)
}

impl DockerDriver {
    /// Whether a container with settings among its labels may be the next to join a network, whose `id` and `name` are
    /// Docker's. Asks dockerd and records the answer; true if that fails. While dockerd is starting and cannot be
    /// asked, the recorded networks decide. Blocks.
    pub(super) fn expects_labels(self: &Arc<DockerDriver>, id: &DockerNetworkId, name: &str) -> bool {
        let can_ask = self.known().containers.are_listed();
        if !can_ask {
            return self.known().containers.records().any(|record| match &record.kind {
                ContainerKind::Labelled { networks: Some(networks) } => lists_network(networks, id, name),
                // Until its networks are known, a container counts for all.
                ContainerKind::Labelled { networks: None } => true,
                ContainerKind::Plain { .. } | ContainerKind::Unknown => false,
            });
        }

        let Ok(listed) = self.list_for_join(&self.labelled_ids()) else { return true };
        for container in &listed {
            self.note_networks(&container.id, container.next_networks());
        }
        // A running container counts only for its own networks: if it joins another, its endpoints show its rules.
        listed.iter().any(|container| lists_network(&container.next_networks(), id, name))
    }

    /// Whether the next container on a network may be a stopped one that has rules. Rules that are
    /// left of removed containers or of Podman's must not cost new containers Docker's bridge. Blocks.
    pub(super) fn expects_parked_rules(&self, id: &DockerNetworkId, name: &str, has_bridge: bool) -> bool {
        let Some(stopped) = self.stopped_with_rules() else {
            return lists_network(&self.known().containers.networks_of_stopped_with_rules, id, name);
        };
        if stopped.is_empty() {
            return false;
        }
        // A needless pause is brief. But a container without the bridge also loses DOCKER-USER's protection.
        if !has_bridge {
            return true;
        }
        let Ok(listed) = self.list_for_join(&stopped) else { return true };
        listed.iter().any(|container| container.may_join(id, name))
    }

    /// A container's labels and the networks that it joins, if dockerd lists it. Blocks.
    pub(super) fn labels_and_networks(&self, id: &ContainerId) -> Option<(BTreeMap<String, String>, BTreeSet<String>)> {
        let container = self.list_for_join(std::slice::from_ref(id)).ok()?.pop()?;
        let networks = container.next_networks();
        Some((container.labels, networks))
    }

    /// Whether dockerd lists a container as running. It does not while it starts the container. Blocks.
    pub(super) fn is_listed_as_running(&self, id: &ContainerId) -> bool {
        let can_ask = self.known().containers.are_listed();
        can_ask
            && self.list_for_join(std::slice::from_ref(id)).is_ok_and(|listed| listed.iter().any(ListedContainer::runs))
    }

    /// The name of some container on a network that has settings among its labels, or is stopped and has stored rules.
    /// `id` and `name` are the network's, in Docker.
    pub(super) async fn neighbour_with_settings(
        &self,
        id: &DockerNetworkId,
        name: &str,
    ) -> Result<Option<String>, DockerApiError> {
        let listed = match self.stopped_with_rules() {
            Some(stopped) => list_containers(&self.api, &[self.labelled_ids(), stopped].concat()).await?,
            // Just after dockerd's start, the candidates are not known yet.
            None => self.api.get(ALL_CONTAINERS_PATH).await?,
        };
        let has_parked_rules = |id: &str| self.control.read_node(|node, _| node.has_parked_rules(id));
        let neighbour = listed.iter().find(|container| {
            lists_network(&container.next_networks(), id, name)
                && (has_settings(&container.labels) || has_parked_rules(&container.id))
        });
        Ok(neighbour.and_then(|it| it.names.first()).map(|name| name.trim_start_matches('/').to_owned()))
    }

    /// Asks dockerd, because no event tells when a stopped container is connected to another network. Blocks.
    fn list_for_join(&self, ids: &[ContainerId]) -> Result<Vec<ListedContainer>, DockerApiError> {
        Handle::current().block_on(list_containers(&self.api.with_timeout(JOIN_QUERY_TIMEOUT), ids))
    }

    /// Keeps the networks of the containers that have settings, or are stopped with rules. A dockerd that restarts
    /// starts such containers before it can be asked about them. Never returns.
    pub(super) async fn follow_networks(self: &Arc<DockerDriver>) {
        let mut pause = NETWORKS_POLL_INTERVAL;
        loop {
            sleep(pause).await;
            let Some(stopped) = self.stopped_with_rules() else { continue };
            let labelled = self.polled_labelled_ids();
            pause = (NETWORKS_POLL_INTERVAL_PER_CONTAINER * (stopped.len() + labelled.len()) as u32)
                .clamp(NETWORKS_POLL_INTERVAL, MAX_NETWORKS_POLL_INTERVAL);
            self.clone().find_networks(labelled).await;

            // If dockerd is going down, its last answer must stay.
            let Ok(listed) = list_containers(&self.api, &stopped).await else { continue };
            let networks = listed.iter().flat_map(ListedContainer::next_networks).into_set();
            let has_changed = self.known().containers.networks_of_stopped_with_rules != networks;
            if has_changed {
                tracing::info!(?networks, "the Docker networks of stopped containers with rules have changed");
                self.known().containers.networks_of_stopped_with_rules = networks;
                self.store_labelled_later();
            }
        }
    }

    fn labelled_ids(&self) -> Vec<ContainerId> {
        self.known().containers.ids_where(|record| matches!(record.kind, ContainerKind::Labelled { .. }))
    }

    /// The labelled containers whose networks may change without an event, or have just changed.
    pub(super) fn polled_labelled_ids(&self) -> Vec<ContainerId> {
        self.known().containers.ids_where(|record| {
            matches!(record.kind, ContainerKind::Labelled { .. }) && record.networks_poll != NetworksPoll::Needless
        })
    }

    /// The ids of dockerd's containers that have rules and no endpoint. `None` until dockerd has listed its containers.
    fn stopped_with_rules(&self) -> Option<Vec<ContainerId>> {
        let all = self.known().containers.listed_ids()?.map(ContainerId::to_string).into_set();
        let stopped = self.control.read_node(|node, _| node.stopped_with_rules(&all));
        Some(stopped.into_iter().map(ContainerId::new).collect())
    }

    /// Asks dockerd for the networks of the labelled containers `ids`, and stores them. Those that run need no more
    /// polls, because events report their changes. After a failure, dockerd's last answer stays.
    pub(super) async fn find_networks(self: Arc<DockerDriver>, ids: Vec<ContainerId>) {
        let asked_at = Instant::now();
        for container in list_containers(&self.api, &ids).await.unwrap_or_default() {
            self.note_networks(&container.id, container.next_networks());
            if container.runs() {
                self.update_record(&container.id, |record| record.networks_poll.on_running(asked_at));
            }
        }
    }

    /// Stores a container's networks for dockerd's next start, if it has settings among its labels.
    fn note_networks(self: &Arc<DockerDriver>, id: &ContainerId, networks: BTreeSet<String>) {
        if let Some(record) = self.known().containers.get_mut(id)
            && let ContainerKind::Labelled { networks: known } = &mut record.kind
            && known.as_ref() != Some(&networks)
        {
            *known = Some(networks);
            // Join lists containers too, so this may be an old answer that came late. Poll once more to be sure.
            record.networks_poll = NetworksPoll::after_change(Instant::now());
            self.store_labelled_later();
        }
    }

    pub(super) fn store_labelled_later(self: &Arc<DockerDriver>) {
        let docker = self.clone();
        tokio::spawn(async move { docker.store_labelled().await });
    }

    /// Stores what is known of labels. After a reboot, dockerd starts containers before its API answers.
    pub(super) async fn store_labelled(&self) {
        let _turn = self.storing_labelled.lock().await;
        let labels = self.known().containers.to_stored();
        let control = self.control.clone();
        if let Err(e) = blocking(move || control.replace_stored_labels(labels)).await {
            tracing::warn!("cannot save which of Docker's containers and networks have rules: {e}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stopped_container_may_join_only_its_own_networks() {
        for (state, networks, expected) in [
            ("exited", json!({ "jobs": {}, "shop": {} }), true),
            ("exited", json!({ "0a1b": {} }), true),
            ("exited", json!({}), true),
            ("exited", json!({ "jobs": {} }), false),
            ("restarting", json!({ "jobs": {} }), false),
            ("running", json!({ "jobs": {} }), true),
        ] {
            let listed = json!({ "Id": "1", "State": state, "NetworkSettings": { "Networks": networks } });
            let container: ListedContainer = serde_json::from_value(listed).unwrap();
            assert_eq!(container.may_join(&DockerNetworkId::new("0a1b2c"), "shop"), expected, "{state} on {networks}");
        }
    }

    #[test]
    fn a_stopped_container_without_networks_may_join_only_its_first_one() {
        let listed = json!({ "Id": "1", "State": "exited", "HostConfig": { "NetworkMode": "jobs" } });
        let container: ListedContainer = serde_json::from_value(listed).unwrap();
        assert!(container.may_join(&DockerNetworkId::new("3d4e5f"), "jobs"));
        assert!(!container.may_join(&DockerNetworkId::new("0a1b2c"), "shop"));
    }
}
