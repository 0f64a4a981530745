//! What one reader sees at a moment, and that in the JSON of Docker's API. Each field of an answer is named here.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use vxmesh_controlplane::compact::CollectBTree;

use super::request::ListFilter;
use crate::engine::containers::nullable;
use crate::engine::docker::ids::DockerNetworkId;
use crate::engine::docker::summary::{ContainerSummary, find_container};

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ReaderView {
    /// Those of the reader's own host come first.
    pub(super) containers: Vec<Arc<ContainerSummary>>,
    pub(super) networks: Arc<[NetworkSummary]>,
}

/// All that a reader can learn of a network of its host.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct NetworkSummary {
    id: DockerNetworkId,
    name: String,
    driver: String,
    scope: String,
    internal: bool,
    ingress: bool,
    #[serde(deserialize_with = "nullable")]
    labels: BTreeMap<String, String>,
}

impl ReaderView {
    pub(super) fn list(&self, filter: &ListFilter) -> Value {
        self.containers.iter().filter(|container| passes(container, filter)).map(|it| list_item(it)).collect()
    }

    pub(super) fn inspect(&self, named: &str) -> Option<Value> {
        find_container(&self.containers, named).map(inspection)
    }

    /// One event for all that has changed since the view `before`. Clients list all containers again after each event,
    /// so one for each container would only multiply their work.
    pub(super) fn event_since(&self, before: &ReaderView) -> Option<Value> {
        let mut old = before.containers.iter().map(|container| (&container.details.id, container)).into_map();
        let mut first_changed = None;
        for container in &self.containers {
            let was = old.remove(&container.details.id);
            if was != Some(container) {
                first_changed.get_or_insert((container, was));
            }
        }

        if let Some(gone) = old.values().next() {
            return Some(event("die", gone));
        }
        let (container, was) = first_changed?;
        let details = &container.details;
        let has_new_health = was.is_some_and(|was| was.details.is_running() && was.details.health != details.health);
        Some(match &details.health {
            _ if !details.is_running() => event("die", container),
            Some(health) if has_new_health => event(&format!("health_status: {health}"), container),
            _ => event("start", container),
        })
    }
}

fn passes(container: &ContainerSummary, filter: &ListFilter) -> bool {
    let details = &container.details;
    let has_label = |wanted: &String| match wanted.split_once('=') {
        Some((key, value)) => details.labels.get(key).is_some_and(|own| own == value),
        None => details.labels.contains_key(wanted),
    };
    let is_on =
        |wanted: &String| container.networks.iter().any(|(name, it)| name == wanted || it.id.starts_with(wanted));

    (filter.with_stopped || details.is_running())
        && filter.labels.iter().all(has_label)
        && is_unset_or_any(&filter.ids, |id| details.id.starts_with(id))
        && is_unset_or_any(&filter.names, |pattern| pattern.matches(&details.name))
        && is_unset_or_any(&filter.states, |state| *state == details.state)
        && is_unset_or_any(&filter.healths, |health| health == details.health.as_deref().unwrap_or("none"))
        && is_unset_or_any(&filter.networks, is_on)
}

fn is_unset_or_any<T>(values: &[T], matches: impl Fn(&T) -> bool) -> bool {
    values.is_empty() || values.iter().any(matches)
}

fn list_item(container: &ContainerSummary) -> Value {
    let details = &container.details;
    let mut ports = Vec::new();
    for port @ (number, protocol) in &details.ports {
        let sockets = container.bindings.get(port).map_or(&[][..], Vec::as_slice);
        if sockets.is_empty() {
            ports.push(json!({ "PrivatePort": number, "Type": protocol }));
        }
        for at in sockets {
            ports.push(json!({ "PrivatePort": number, "Type": protocol, "IP": at.ip(), "PublicPort": at.port() }));
        }
    }

    json!({
        "Id": details.id,
        "Names": [format!("/{}", details.name)],
        "State": details.state,
        "Labels": details.labels,
        "Ports": ports,
        "HostConfig": { "NetworkMode": container.network_mode },
        "NetworkSettings": { "Networks": networks(container) },
    })
}

fn inspection(container: &ContainerSummary) -> Value {
    let details = &container.details;
    let mut ports = serde_json::Map::new();
    for port @ (number, protocol) in &details.ports {
        let bindings: Option<Value> = container.bindings.get(port).map(|sockets| {
            sockets.iter().map(|at| json!({ "HostIp": at.ip(), "HostPort": at.port().to_string() })).collect()
        });
        ports.insert(format!("{number}/{protocol}"), json!(bindings));
    }

    let mut state = json!({ "Running": details.is_running(), "Status": details.state });
    if let Some(health) = &details.health {
        state["Health"] = json!({ "Status": health });
    }
    json!({
        "Id": details.id,
        "Name": format!("/{}", details.name),
        "State": state,
        "Config": { "Labels": details.labels },
        "HostConfig": { "NetworkMode": container.network_mode },
        "NetworkSettings": { "Ports": ports, "Networks": networks(container) },
    })
}

fn networks(container: &ContainerSummary) -> Value {
    let mut networks = serde_json::Map::new();
    for (name, network) in &container.networks {
        let address = |is_of_family: fn(&IpAddr) -> bool| {
            network.addresses.iter().find(|ip| is_of_family(ip)).map(IpAddr::to_string).unwrap_or_default()
        };
        let (ipv4, ipv6) = (address(IpAddr::is_ipv4), address(IpAddr::is_ipv6));
        networks.insert(name.clone(), json!({ "NetworkID": network.id, "IPAddress": ipv4, "GlobalIPv6Address": ipv6 }));
    }
    networks.into()
}

fn event(action: &str, container: &ContainerSummary) -> Value {
    let actor = json!({ "ID": container.details.id, "Attributes": { "name": container.details.name } });
    json!({ "Type": "container", "Action": action, "Actor": actor })
}
