//! Tells our resolver a container's networks in the order of Docker's resolver, its names on Docker's own networks, and
//! its links.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use vxmesh_controlplane::compact::{CollectBTree, OrderBy};

use super::inspect::{ContainerInspect, DockerEndpointSettings};
use super::tracker::ContainerRecord;
use crate::engine::docker::ids::{self, ContainerId, DockerNetworkId};
use crate::engine::docker::state::DockerDriver;
use crate::host::dns::{EngineContainer, JoinedNetwork};

/// The networks on which Docker resolves no names.
const PREDEFINED_NETWORKS: [&str; 3] = ["bridge", "host", "none"];
/// Short, because queries may wait meanwhile. A Swarm manager without a quorum takes 20 s to list its networks.
const NETWORK_LIST_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedNetwork {
    id: DockerNetworkId,
    #[serde(default)]
    internal: bool,
}

impl DockerDriver {
    /// Gives our resolver the names that these containers have now, or removes them if they no longer run.
    pub(super) async fn update_names(&self, ids: &[ContainerId]) {
        if ids.iter().filter_map(|id| self.for_resolver(id)).any(|(container, _)| self.lacks_network_kinds(&container))
        {
            self.list_internal_networks().await;
        }

        // No `.await` below: the runtime has one thread, so no event can come between reading a record and this update.
        // An update that runs late therefore cannot bring back the names of a container that has exited.
        let names = self.control.engine_names();
        for id in ids {
            match self.for_resolver(id) {
                Some((container, service)) => names.describe(self.resolver_view(&container, service)),
                None => names.forget(id),
            }
            names.update_link_target(id, self.link_target_view(id));
        }
    }

    /// A running container, and the service that it joins by its label.
    fn for_resolver(&self, id: &ContainerId) -> Option<(Arc<ContainerInspect>, Option<String>)> {
        self.containers().record_for_resolver(id).and_then(with_service)
    }

    /// The container as our resolver needs it: with its networks in the order in which Docker's resolver searches them.
    fn resolver_view(&self, container: &ContainerInspect, service: Option<String>) -> EngineContainer {
        // A network that the container is leaving has no endpoint.
        let mut joined: Vec<_> = container.network_settings.networks.iter().collect();
        joined.retain(|(_, settings)| !settings.endpoint.is_empty());
        // A network that is not known to be internal is ranked as an ordinary one. At worst, Docker's resolver then
        // answers a name that we have too.
        joined.order_by_key(|&(name, settings)| rank(name, settings, self.is_internal(&settings.network)));

        let networks =
            joined.into_iter().map(|(name, settings)| self.joined_network(container, name, settings)).collect();

        // Only an endpoint on our networks can be a backend.
        let is_on_ours = container.networks().any(|id| self.find_network(id).is_some());
        EngineContainer {
            id: container.id.to_string(),
            name: container.name().to_owned(),
            service: service.filter(|_| is_on_ours),
            compose_service: container.compose_service(),
            networks,
            resolvers: container.resolvers(),
        }
    }

    /// A container as the target of links, whether or not it runs: with all networks that it joins when it starts.
    fn link_target_view(&self, id: &ContainerId) -> Option<EngineContainer> {
        let (container, service) = self.containers().record(id).and_then(with_service)?;
        let networks = container.network_settings.networks.iter();
        Some(EngineContainer {
            id: container.id.to_string(),
            name: container.name().to_owned(),
            service,
            compose_service: container.compose_service(),
            networks: networks.map(|(name, settings)| self.joined_network(&container, name, settings)).collect(),
            resolvers: container.resolvers(),
        })
    }

    fn joined_network(
        &self,
        container: &ContainerInspect,
        name: &str,
        settings: &DockerEndpointSettings,
    ) -> JoinedNetwork {
        let is_ours = self.find_network(&settings.network).is_some();
        JoinedNetwork {
            id: settings.network.to_string(),
            name: name.to_owned(),
            endpoint: ids::endpoint(&settings.endpoint),
            is_ours,
            // Our own zones have the names on our networks.
            dns_names: if is_ours { Vec::new() } else { dns_names(container, name, settings) },
            aliases: settings.aliases.clone().unwrap_or_default(),
            addresses: [&settings.ipv4, &settings.ipv6].into_iter().filter_map(|ip| ip.parse().ok()).collect(),
            links: settings.link_targets(),
        }
    }

    /// Whether a network is known to be internal: from dockerd's list, or else from the cluster's record.
    fn is_internal(&self, network: &DockerNetworkId) -> bool {
        let listed = self.known().is_internal.get(network).copied();
        let record = || self.control.known_network(&self.find_network(network)?);
        listed.unwrap_or_else(|| record().is_some_and(|record| record.internal))
    }

    /// Whether we must ask dockerd which networks are internal. That decides their order, which matters only for a
    /// container that is both on ours and on Docker's own.
    pub(super) fn lacks_network_kinds(&self, container: &ContainerInspect) -> bool {
        let our_count = container.networks().filter(|id| self.find_network(id).is_some()).count();
        let is_on_both = 0 < our_count && our_count < container.networks().count();
        is_on_both && !container.networks().all(|id| self.known().is_internal.contains_key(id))
    }

    /// Asks dockerd which of its networks are internal. After a failure, the last answer stays.
    pub(super) async fn list_internal_networks(&self) {
        match self.api.with_timeout(NETWORK_LIST_TIMEOUT).get::<Vec<ListedNetwork>>("/networks").await {
            Ok(listed) => self.known().is_internal = listed.into_iter().map(|it| (it.id, it.internal)).into_map(),
            Err(e) => tracing::debug!("cannot list Docker's networks: {e}"),
        }
    }
}

/// A record's container, and the service that it joins by its label.
fn with_service(record: &ContainerRecord) -> Option<(Arc<ContainerInspect>, Option<String>)> {
    Some((record.last_seen.clone()?, record.labelled_service().cloned()))
}

/// Sorts a container's networks as libnetwork's `Endpoint.Less` would if all were bridges. That prefers an endpoint
/// with gateways of both families, and an internal bridge has none.
fn rank<'a>(network: &'a str, settings: &DockerEndpointSettings, is_internal: bool) -> impl Ord + use<'a> {
    let is_dual_stack = !is_internal && !settings.ipv4.is_empty() && !settings.ipv6.is_empty();
    (Reverse(settings.gw_priority), is_internal, Reverse(is_dual_stack), network)
}

/// The names that Docker's resolver is sure to have for a container on `network`, in lower case.
fn dns_names(container: &ContainerInspect, network: &str, settings: &DockerEndpointSettings) -> Vec<String> {
    // Swarm publishes a task's names only while it is healthy.
    if PREDEFINED_NETWORKS.contains(&network) || container.service().is_some() {
        return Vec::new();
    }

    let name = container.name();
    let aliases = settings.aliases.iter().flatten().map(String::as_str);
    let mut names: Vec<&str> = aliases.collect();
    match &settings.names {
        // The first is the container's name. After a `live-restore`, dockerd lists the one from before a rename.
        Some(listed) => names.extend(listed.iter().skip(1).map(String::as_str).chain([name])),
        // Before version 25, Docker lists only aliases. It also resolves the name, unless it has made that up.
        None => names.extend(Some(name).filter(|name| !may_be_generated(name))),
    }
    names.into_iter().map(str::to_ascii_lowercase).into_set().into_iter().collect()
}

/// Whether a container's name has the form of `eager_tesla` or `eager_tesla7`. dockerd does not tell who has chosen it.
fn may_be_generated(name: &str) -> bool {
    let is_word = |word: &str| !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_lowercase());
    let words = name.strip_suffix(|last: char| last.is_ascii_digit()).unwrap_or(name);
    words.split_once('_').is_some_and(|(adjective, surname)| is_word(adjective) && is_word(surname))
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use serde_json::{Value, json};
    use vxmesh_controlplane::tables::NewNetwork;

    use super::*;
    use crate::engine::docker::containers::inspect::SERVICE_ID_LABEL;
    use crate::engine::docker::state::provide_network;
    use crate::engine::docker::testing::{add_network, driver_with_dockerd};
    use crate::host::thread_pools::blocking;

    fn settings(mut fields: Value) -> DockerEndpointSettings {
        fields["NetworkID"] = json!("1");
        fields["EndpointID"] = json!("2");
        serde_json::from_value(fields).unwrap()
    }

    fn container(name: &str, labels: Value) -> ContainerInspect {
        let inspected = json!({
            "Id": "3",
            "Name": format!("/{name}"),
            "State": { "Running": true },
            "Config": { "Labels": labels },
            "NetworkSettings": {},
        });
        serde_json::from_value(inspected).unwrap()
    }

    #[test]
    fn networks_are_ordered_by_priority_then_egress_then_dual_stack_then_name() {
        let ipv4 = settings(json!({ "IPAddress": "10.1.0.2" }));
        let dual_stack = settings(json!({ "IPAddress": "10.1.0.2", "GlobalIPv6Address": "fd00::2" }));
        let preferred = settings(json!({ "IPAddress": "10.1.0.2", "GwPriority": 1 }));
        let avoided = settings(json!({ "IPAddress": "10.1.0.2", "GwPriority": -1 }));

        let ranks = [
            rank("z", &preferred, true),
            rank("y", &dual_stack, false),
            rank("X", &ipv4, false),
            rank("w", &ipv4, false),
            rank("b", &ipv4, true),
            rank("c", &dual_stack, true),
            rank("a", &avoided, false),
        ];
        assert!(ranks.is_sorted_by(|earlier, later| earlier < later));
    }

    #[tokio::test]
    async fn a_network_of_ours_is_known_to_be_internal_without_dockerds_list() {
        let dir = tempfile::tempdir().unwrap();
        let docker = driver_with_dockerd(dir.path(), Router::new());
        add_network(&docker, "front");
        let control = docker.control.clone();
        let back = NewNetwork { name: "back".into(), internal: true, ..NewNetwork::default() };
        blocking(move || provide_network(&control, &DockerNetworkId::new("back"), back)).await.unwrap();

        assert_eq!(["front", "back"].map(|id| docker.is_internal(&DockerNetworkId::new(id))), [false, true]);
    }

    #[test]
    fn links_are_read_in_all_of_dockers_forms() {
        let found = settings(json!({ "Links": ["Cache", "db-1:db", "db-2:DB", "/old:/web/legacy"] })).link_targets();
        assert_eq!(json!(found), json!({ "cache": ["cache"], "db": ["db-1", "db-2"], "legacy": ["old"] }));
    }

    #[test]
    fn only_names_that_dockers_resolver_has_are_listed() {
        let current = settings(json!({ "Aliases": ["App"], "DNSNames": ["eager_tesla", "App"] }));
        let old = settings(json!({ "Aliases": ["App"] }));

        for (name, network, settings, expected) in [
            ("eager_tesla", "cloud", &current, &["app", "eager_tesla"][..]),
            ("renamed", "cloud", &current, &["app", "renamed"]),
            ("eager_tesla", "cloud", &old, &["app"]),
            ("eager_tesla7", "cloud", &old, &["app"]),
            ("cloud_app_1", "cloud", &old, &["app", "cloud_app_1"]),
            ("DB", "cloud", &old, &["app", "db"]),
            ("db", "bridge", &old, &[]),
        ] {
            assert_eq!(dns_names(&container(name, json!({})), network, settings), expected, "{name} on {network}");
        }

        let task = container("web.1.x", json!({ SERVICE_ID_LABEL: "4" }));
        assert!(dns_names(&task, "cloud", &current).is_empty());
    }
}
