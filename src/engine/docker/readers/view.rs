//! What one reader sees at a moment, and that in the JSON of Docker's API. Each field of an answer is named here.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::rotation::Rotation;
use vxmesh_controlplane::tables::{Id, Protocol};

use super::request::ListFilter;
use crate::engine::containers::nullable;
use crate::engine::docker::containers::summary::{ContainerSummary, find_by_id_or_name};
use crate::engine::docker::ids::DockerNetworkId;

/// Readers see this label on each container. It has the name of the container's host.
const HOST_LABEL: &str = "vxmesh.host";

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ReaderView {
    /// The name of the reader's own host.
    pub(super) host: Arc<str>,
    /// Those of the reader's own host come first.
    pub(super) containers: Vec<VisibleContainer>,
    pub(super) networks: Arc<[NetworkSummary]>,
    /// The endpoints of the containers that are shown as unhealthy because they are out of rotation.
    pub(super) withdrawn: BTreeSet<Id>,
}

/// What Docker says of a container, and what only vxmesh knows of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct VisibleContainer {
    pub(super) summary: Arc<ContainerSummary>,
    /// The name of its host.
    pub(super) host: Arc<str>,
    /// Whether it runs in a network namespace that has an endpoint on a network of vxmesh.
    pub(super) has_vxmesh_endpoint: bool,
    /// That of those endpoints.
    pub(super) rotation: Rotation,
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
        self.containers.iter().filter(|container| passes(container, filter)).map(list_item).collect()
    }

    pub(super) fn inspect(&self, named: &str) -> Option<Value> {
        let found =
            find_by_id_or_name(&self.containers, named, |it| (&it.summary.details.id, &it.summary.details.name));
        found.map(inspect_response)
    }

    pub(super) fn network(&self, named: &str) -> Option<&NetworkSummary> {
        find_by_id_or_name(&self.networks, named, |it| (&it.id, &it.name))
    }
}

impl VisibleContainer {
    /// Whether a reader gets the same answers for both. It sees the rotation only through the health.
    pub(super) fn looks_like(&self, other: &VisibleContainer) -> bool {
        *self == VisibleContainer { rotation: self.rotation, ..other.clone() }
    }

    /// Whether Docker calls the container running, and lists it by default. That includes one that waits for its
    /// restart.
    fn counts_as_running(&self) -> bool {
        self.summary.details.is_running() || self.summary.details.state == "restarting"
    }

    /// Its own labels, and [`HOST_LABEL`] in place of any that could pass for that.
    fn labels(&self) -> BTreeMap<&str, &str> {
        let own = self.summary.details.labels.iter().filter(|(key, _)| !passes_for_host_label(key));
        own.map(|(key, value)| (key.as_str(), value.as_str())).chain([(HOST_LABEL, &*self.host)]).into_map()
    }

    /// The ports that Docker lists, with the sockets at which they are published.
    ///
    /// Docker lists none for a container that is off its bridges, so one on a network of vxmesh also gets those that it
    /// exposes. No other may: Traefik would route to a port on `host` that the host's firewall closes.
    fn ports(&self) -> BTreeMap<(u16, Protocol), Option<&[SocketAddr]>> {
        let mut ports = self.summary.bindings.iter().map(|(port, sockets)| (*port, sockets.as_deref())).into_map();
        if self.has_vxmesh_endpoint {
            for port in &self.summary.details.ports {
                ports.entry(*port).or_default();
            }
        }
        ports
    }
}

/// Whether a label could be mistaken for [`HOST_LABEL`]. Prometheus turns all punctuation in a key into `_`, so
/// `vxmesh-host` would overwrite it there.
pub(super) fn passes_for_host_label(key: &str) -> bool {
    let separator = key.strip_prefix("vxmesh").and_then(|rest| rest.strip_suffix("host"));
    separator.and_then(|it| it.parse::<char>().ok()).is_some_and(|it| !it.is_ascii_alphanumeric())
}

fn passes(container: &VisibleContainer, filter: &ListFilter) -> bool {
    let ContainerSummary { details, networks, .. } = &*container.summary;
    let labels = container.labels();
    let has_label = |wanted: &String| match wanted.split_once('=') {
        Some((key, value)) => labels.get(key) == Some(&value),
        None => labels.contains_key(wanted.as_str()),
    };
    let is_on = |wanted: &String| networks.iter().any(|(name, it)| name == wanted || it.id.starts_with(wanted));

    (filter.with_stopped || container.counts_as_running())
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

fn list_item(container: &VisibleContainer) -> Value {
    let mut ports = Vec::new();
    for ((number, protocol), sockets) in container.ports() {
        let sockets = sockets.unwrap_or_default();
        if sockets.is_empty() {
            ports.push(json!({ "PrivatePort": number, "Type": protocol }));
        }
        for at in sockets {
            ports.push(json!({ "PrivatePort": number, "Type": protocol, "IP": at.ip(), "PublicPort": at.port() }));
        }
    }

    let details = &container.summary.details;
    json!({
        "Id": details.id,
        "Names": [format!("/{}", details.name)],
        "Image": details.image,
        "Created": Duration::from_nanos(details.created.unwrap_or(0)).as_secs(),
        "State": details.state,
        "Labels": container.labels(),
        "Ports": ports,
        "HostConfig": { "NetworkMode": container.summary.network_mode },
        "NetworkSettings": { "Networks": networks(&container.summary) },
    })
}

/// The body of `GET /containers/ID/json`. A port that is only exposed has the value `null`.
fn inspect_response(container: &VisibleContainer) -> Value {
    let mut ports = serde_json::Map::new();
    for ((number, protocol), sockets) in container.ports() {
        let bindings: Option<Value> = sockets.map(|sockets| {
            sockets.iter().map(|at| json!({ "HostIp": at.ip(), "HostPort": at.port().to_string() })).collect()
        });
        ports.insert(format!("{number}/{protocol}"), json!(bindings));
    }

    let details = &container.summary.details;
    let mut state = json!({ "Running": container.counts_as_running(), "Status": details.state });
    if let Some(health) = &details.health {
        state["Health"] = json!({ "Status": health });
    }
    json!({
        "Id": details.id,
        "Name": format!("/{}", details.name),
        "Created": docker_time(details.created.unwrap_or(0)),
        "State": state,
        "Config": { "Image": details.image, "Labels": container.labels() },
        "HostConfig": { "NetworkMode": container.summary.network_mode },
        "NetworkSettings": { "Ports": ports, "Networks": networks(&container.summary) },
    })
}

/// RFC 3339 as Docker writes it, without zeros at the end of the fraction.
fn docker_time(unix_nanos: u64) -> String {
    let text = humantime::format_rfc3339_nanos(UNIX_EPOCH + Duration::from_nanos(unix_nanos)).to_string();
    format!("{}Z", text.trim_end_matches(['Z', '0']).trim_end_matches('.'))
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
