//! Foresees which containers have rules or rates among their labels, or rules from an earlier run.
//!
//! Join names no container, and dockerd describes one only when its process runs. But the event of its creation comes
//! long before Join, and has the labels. On the networks of such containers, Join therefore pauses each new endpoint
//! until it is described, and gives it no bridge. The events have a stream of their own, because the task of
//! [`super::containers`] waits for containers that are starting.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hyper::Method;
use hyper::body::Bytes;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::time::sleep;
use vxmesh_controlplane::compact::CollectBTree;

use super::api::DockerApiError;
use super::events::{DockerEventActor, DockerEvents};
use super::state::DockerDriver;
use crate::client::encode;
use crate::daemon::monitor::supervisor::Job;
use crate::engine::containers::nullable;
use crate::engine::settings::first_setting;
use crate::host::error::blocking;

/// Its interval is short, because a container that is created meanwhile is not foreseen.
const CREATIONS_JOB: Job =
    Job::of_docker("docker-labels", Duration::from_millis(100), "new containers may start without their rules")
        .may_hang("it follows Docker's event stream for as long as dockerd runs");
/// `{"type":["container"],"event":["create","destroy"]}`.
const CREATION_EVENTS_PATH: &str =
    "/events?filters=%7B%22type%22%3A%5B%22container%22%5D%2C%22event%22%3A%5B%22create%22%2C%22destroy%22%5D%7D";
/// Unlike an inspection, a list waits for no container.
const ALL_CONTAINERS_PATH: &str = "/containers/json?all=1";
/// How long Join waits for a list.
const JOIN_QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// How often dockerd is asked about the stopped containers that have rules, if there are any.
const PARKED_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A long list costs dockerd CPU time, so it is asked for less often.
const PARKED_POLL_INTERVAL_PER_CONTAINER: Duration = Duration::from_millis(50);
const MAX_PARKED_POLL_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedContainer {
    id: String,
    #[serde(default)]
    state: String,
    #[serde(default, deserialize_with = "nullable")]
    labels: BTreeMap<String, String>,
    #[serde(default, deserialize_with = "nullable")]
    network_settings: ListedNetworks,
    #[serde(default, deserialize_with = "nullable")]
    host_config: ListedNetworkMode,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedNetworkMode {
    /// The network that the container was created on.
    #[serde(default)]
    network_mode: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedNetworks {
    /// By name, or by id if the user has typed that.
    #[serde(default, deserialize_with = "nullable")]
    networks: BTreeMap<String, IgnoredAny>,
}

impl ListedContainer {
    fn labelled(self) -> Option<(String, Option<BTreeSet<String>>)> {
        first_setting(self.labels.keys())?;
        Some((self.id, Some(self.network_settings.networks.into_keys().into_set())))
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

    /// `id` and `name` are Docker's. A running container lists a network only after it has joined.
    fn may_join(&self, id: &str, name: &str) -> bool {
        matches!(self.state.as_str(), "running" | "paused") || lists_network(&self.next_networks(), id, name)
    }
}

/// dockerd lists a container's network as the user has typed it: by its name, or by the start of its id.
fn lists_network(networks: &BTreeSet<String>, id: &str, name: &str) -> bool {
    networks.iter().any(|network| network == name || id.starts_with(network.as_str()))
}

fn id_filter(ids: &[String]) -> String {
    encode(&json!({ "id": ids }).to_string())
}

/// Follows dockerd until the runtime shuts down.
pub(super) async fn run(docker: Arc<DockerDriver>) {
    let mut job = docker.control.supervisor.runner(CREATIONS_JOB);
    loop {
        job.run(async {
            tokio::select! {
                followed = docker.follow_creations() => followed.or_else(DockerApiError::unless_away),
                () = docker.follow_parked() => Ok(()),
            }
        })
        .await;
        // A dockerd that restarts cannot be asked about its containers until it has started them.
        docker.known().containers = None;
        job.pause().await;
    }
}

impl DockerDriver {
    /// Whether the next container on a network may have settings among its labels. `id` is Docker's.
    pub(super) fn expects_labels(&self, id: &str, name: &str) -> bool {
        self.known().labelled.values().any(|networks| match networks {
            Some(networks) => lists_network(networks, id, name),
            // Until its networks are known, a container counts for all.
            None => true,
        })
    }

    /// Whether the next container on a network may be a stopped one that has rules. `id` is Docker's. Rules that are
    /// left of removed containers or of Podman's must not cost new containers Docker's bridge. Blocks.
    pub(super) fn expects_parked_rules(&self, id: &str, name: &str, has_bridge: bool) -> bool {
        let Some(stopped) = self.stopped_with_rules() else {
            return lists_network(&self.known().parked_networks, id, name);
        };
        if stopped.is_empty() {
            return false;
        }
        // A needless pause is brief. But a container without the bridge also loses DOCKER-USER's protection.
        !has_bridge || Handle::current().block_on(self.may_any_join(&stopped, id)).unwrap_or(true)
    }

    /// Asks dockerd, because no event tells when a stopped container is connected to another network.
    async fn may_any_join(&self, containers: &[String], network: &str) -> Result<bool, DockerApiError> {
        let api = self.api.with_timeout(JOIN_QUERY_TIMEOUT);

        // The cluster's record of a new network does not have Docker's name yet.
        let path = format!("/networks?filters={}", id_filter(&[network.to_owned()]));
        let networks: Vec<Value> = api.get(&path).await?;
        let Some(name) = networks.first().and_then(|listed| listed["Name"].as_str()) else { return Ok(true) };

        let path = format!("{ALL_CONTAINERS_PATH}&filters={}", id_filter(containers));
        let listed: Vec<ListedContainer> = api.get(&path).await?;
        Ok(listed.iter().any(|container| container.may_join(network, name)))
    }

    /// Keeps the networks of the stopped containers that have rules. A dockerd that restarts starts such containers
    /// before it can be asked about them. Never returns.
    async fn follow_parked(self: &Arc<DockerDriver>) {
        let mut pause = PARKED_POLL_INTERVAL;
        loop {
            sleep(pause).await;
            let Some(stopped) = self.stopped_with_rules() else { continue };
            pause = (PARKED_POLL_INTERVAL_PER_CONTAINER * stopped.len() as u32)
                .clamp(PARKED_POLL_INTERVAL, MAX_PARKED_POLL_INTERVAL);

            // If dockerd is going down, its last answer must stay.
            let Ok(networks) = self.next_networks_of(&stopped).await else { continue };
            let has_changed = self.known().parked_networks != networks;
            if has_changed {
                tracing::info!(?networks, "the Docker networks of stopped containers with rules have changed");
                self.known().parked_networks = networks;
                tokio::spawn(self.clone().store_labelled());
            }
        }
    }

    /// The ids of dockerd's containers that have rules and no endpoint. `None` until dockerd has listed its containers.
    fn stopped_with_rules(&self) -> Option<Vec<String>> {
        let containers = self.known().containers.clone()?;
        Some(self.control.read_node(|node, _| node.stopped_with_rules(&containers)))
    }

    async fn next_networks_of(&self, containers: &[String]) -> Result<BTreeSet<String>, DockerApiError> {
        // An empty filter would select all containers.
        if containers.is_empty() {
            return Ok(BTreeSet::new());
        }
        let path = format!("{ALL_CONTAINERS_PATH}&filters={}", id_filter(containers));
        let listed: Vec<ListedContainer> = self.api.get(&path).await?;
        Ok(listed.iter().flat_map(ListedContainer::next_networks).into_set())
    }

    /// Keeps the lists of all containers and of those with settings, for as long as the stream of events lasts.
    async fn follow_creations(self: &Arc<DockerDriver>) -> Result<(), DockerApiError> {
        let mut events = DockerEvents::new(self.api.open(Method::GET, CREATION_EVENTS_PATH, "", Bytes::new()).await?);
        let listed: Vec<ListedContainer> = self.api.get(ALL_CONTAINERS_PATH).await?;
        self.known().containers = Some(listed.iter().map(|container| container.id.clone()).into_set());
        self.known().labelled = listed.into_iter().filter_map(ListedContainer::labelled).into_map();
        tokio::spawn(self.clone().store_labelled());

        while let Some(event) = events.next().await {
            let DockerEventActor { id, attributes } = event.actor;
            if event.action == "create" {
                self.known().containers.get_or_insert_default().insert(id.clone());
            } else {
                self.known().containers.get_or_insert_default().remove(&id);
                self.control.forget_container(&id);
                self.note_removal(&attributes);
            }

            if first_setting(attributes.keys()).is_none() {
                continue;
            }
            if event.action == "create" {
                self.known().labelled.insert(id.clone(), None);
                tokio::spawn(self.clone().find_networks(id));
            } else {
                self.known().labelled.remove(&id);
                tokio::spawn(self.clone().store_labelled());
            }
        }
        Ok(())
    }

    async fn find_networks(self: Arc<DockerDriver>, id: String) {
        let path = format!("{ALL_CONTAINERS_PATH}&filters=%7B%22id%22%3A%5B%22{id}%22%5D%7D");
        // After a failure, the container counts for all networks.
        let Ok(listed) = self.api.get::<Vec<ListedContainer>>(&path).await else { return };
        let Some((_, networks)) = listed.into_iter().find_map(ListedContainer::labelled) else { return };
        self.known().labelled.entry(id).and_modify(|known| *known = networks);
        self.store_labelled().await;
    }

    /// After a reboot, dockerd starts containers before its API answers.
    async fn store_labelled(self: Arc<DockerDriver>) {
        let _turn = self.storing_labelled.lock().await;
        let networks = {
            let known = self.known();
            known.labelled.values().flatten().flatten().chain(&known.parked_networks).cloned().into_set()
        };
        let control = self.control.clone();
        if let Err(e) = blocking(move || control.keep_labelled_networks(&networks)).await {
            tracing::warn!("cannot save the list of Docker networks whose containers have rules: {e}");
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
            assert_eq!(container.may_join("0a1b2c", "shop"), expected, "{state} on {networks}");
        }
    }

    #[test]
    fn a_stopped_container_without_networks_may_join_only_its_first_one() {
        let listed = json!({ "Id": "1", "State": "exited", "HostConfig": { "NetworkMode": "jobs" } });
        let container: ListedContainer = serde_json::from_value(listed).unwrap();
        assert!(container.may_join("3d4e5f", "jobs"));
        assert!(!container.may_join("0a1b2c", "shop"));
    }
}
