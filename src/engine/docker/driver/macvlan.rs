//! Makes vxmesh the gateway of a plain container that is also on a macvlan or ipvlan network, if a bridge in its place
//! would have been.
//!
//! Join gives a plain container no gateway, so that Docker adds its bridge. But Docker adds none if another network has
//! a gateway, and macvlan publishes no ports. With a gateway from Join, Docker chooses as it does between a bridge and
//! macvlan, and tells the driver which ports to open and close.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use serde::Deserialize;
use serde_json::json;
use tokio::runtime::Handle;

use super::join_candidates::JOIN_QUERY_TIMEOUT;
use super::messages::DriverEndpointRequest;
use crate::client::encode;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::engine::containers::nullable;
use crate::engine::docker::api::DockerApiError;
use crate::engine::docker::containers::inspect::ContainerInspect;
use crate::engine::docker::containers::list::ListedContainer;
use crate::engine::docker::ids::{self, ContainerId, DockerNetworkId, STANDALONE_DRIVER};
use crate::engine::docker::state::DockerDriver;
use crate::host::sandbox::container_id;

const LAN_DRIVERS: [&str; 2] = ["macvlan", "ipvlan"];

/// A network of any driver, as dockerd lists it.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct GatewayNetwork {
    id: DockerNetworkId,
    name: String,
    driver: String,
    internal: bool,
    #[serde(rename = "EnableIPv6")]
    has_ipv6: bool,
    #[serde(deserialize_with = "nullable")]
    options: BTreeMap<String, String>,
}

/// Of `docker network inspect`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct NetworkMembers {
    name: String,
    #[serde(deserialize_with = "nullable")]
    containers: BTreeMap<String, NetworkMember>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct NetworkMember {
    name: String,
    #[serde(rename = "EndpointID")]
    endpoint: String,
}

/// Finds the running containers whose gateway should be vxmesh, and is not. Keeps dockerd's last list of networks.
#[derive(Default)]
pub(crate) struct MacvlanCheck(Vec<GatewayNetwork>);

impl GatewayNetwork {
    /// Whether it leads to a LAN. Without a parent, Docker makes a dummy interface, and the network has no gateway.
    fn is_lan(&self) -> bool {
        let is_real = |parent: &String| !parent.is_empty() && !parent.starts_with("dm-") && !parent.starts_with("di-");
        LAN_DRIVERS.contains(&self.driver.as_str()) && !self.internal && self.options.get("parent").is_some_and(is_real)
    }

    fn has_gateway(&self) -> bool {
        if LAN_DRIVERS.contains(&self.driver.as_str()) { self.is_lan() } else { !self.internal }
    }
}

/// The macvlan or ipvlan network that has a plain container's default route, although Docker would prefer a bridge in
/// the place of the vxmesh network `ours`. `networks` are all of dockerd's.
fn lan_in_place_of<'a>(
    ours: &DockerNetworkId,
    container: &ContainerInspect,
    networks: &'a [GatewayNetwork],
) -> Option<&'a GatewayNetwork> {
    if networks.iter().any(|network| network.id == *ours && !network.has_gateway()) {
        return None;
    }

    // Docker takes the first dual-stack network whatever the priorities, and the alphabet decides last.
    let mut ranked = Vec::new();
    for (listed, settings) in &container.network_settings.networks {
        let by_name = networks.iter().find(|network| network.name == *listed);
        let network = by_name.or_else(|| networks.iter().find(|network| network.id.starts_with(listed.as_str())));
        if let Some(network) = network.filter(|network| network.has_gateway()) {
            ranked.push(((Reverse(network.has_ipv6), Reverse(settings.gw_priority), &network.name), network));
        }
    }

    let foreign = ranked.iter().filter(|(_, network)| network.driver != STANDALONE_DRIVER);
    let (_, present) = foreign.min_by_key(|(rank, _)| rank).filter(|(_, network)| network.is_lan())?;
    // The list of a running container lacks the network that it is being connected to, and so that one's priority.
    // Docker then decides alone.
    let is_listed = ranked.iter().any(|(_, network)| network.id == *ours);
    let (_, first) = ranked.iter().min_by_key(|(rank, _)| rank)?;
    (!is_listed || first.id == *ours).then_some(*present)
}

impl DockerDriver {
    /// Whether the plain container that joins with `endpoint` needs vxmesh as its gateway. The answer is stored, since
    /// dockerd cannot be asked while it starts its containers after a boot. Blocks.
    pub(crate) fn outranks_macvlan(&self, endpoint: &DriverEndpointRequest, sandbox: &Path) -> bool {
        let can_ask = self.containers().is_connected();
        let asked = can_ask.then(|| Handle::current().block_on(self.container_that_needs_gateway(endpoint)));
        match asked {
            Some(Ok(container)) => {
                self.store_gateway(endpoint, container.as_ref());
                container.is_some_and(|(_, needs_gateway)| needs_gateway)
            }
            Some(Err(e)) => {
                tracing::debug!("cannot ask whether the container is on a macvlan network: {e}");
                self.had_gateway(endpoint, sandbox)
            }
            None => self.had_gateway(endpoint, sandbox),
        }
    }

    /// The joining container, and whether it needs the gateway. `None` if dockerd does not list it.
    async fn container_that_needs_gateway(
        &self,
        endpoint: &DriverEndpointRequest,
    ) -> Result<Option<(ContainerId, bool)>, DockerApiError> {
        let api = self.api.with_timeout(JOIN_QUERY_TIMEOUT);

        // An endpoint has its container's name, and is listed from its creation on.
        let members: NetworkMembers = api.get(&format!("/networks/{}", endpoint.network)).await?;
        let Some(member) = members.containers.into_values().find(|member| member.endpoint == endpoint.id) else {
            return Ok(None);
        };

        // The filter also finds longer names.
        let filters = encode(&json!({ "name": [member.name] }).to_string());
        let listed: Vec<ListedContainer> = api.get(&format!("/containers/json?all=1&filters={filters}")).await?;
        let container = listed.into_iter().map(ContainerInspect::from).find(|listed| listed.name() == member.name);
        let Some(container) = container else { return Ok(None) };

        let is_joining = |listed: &&String| **listed == members.name || endpoint.network.starts_with(listed.as_str());
        let others = Vec::from_iter(container.network_settings.networks.keys().filter(|listed| !is_joining(listed)));
        if !self.may_include_lan(&others).await {
            return Ok(Some((container.id, false)));
        }

        let networks: Vec<GatewayNetwork> = api.get("/networks").await?;
        let without_lan = networks.iter().filter(|network| !network.is_lan());
        self.known().networks_without_lan = without_lan.map(|it| (it.name.clone(), it.id.clone())).collect();
        let needs_gateway = lan_in_place_of(&endpoint.network, &container, &networks).is_some();
        Ok(Some((container.id, needs_gateway)))
    }

    /// Whether one of the networks with these names may lead to a LAN. Asks only by id: for a name or for the list of
    /// networks, a Swarm manager waits for its quorum.
    async fn may_include_lan(&self, names: &[&String]) -> bool {
        let api = self.api.with_timeout(JOIN_QUERY_TIMEOUT);
        for name in names {
            let Some(id) = self.known().networks_without_lan.get(*name).cloned() else { return true };
            // Compose may have just replaced the network with one of another driver.
            if api.get::<GatewayNetwork>(&format!("/networks/{id}")).await.is_err() {
                return true;
            }
        }
        false
    }

    /// Whether the last Join of the same container on this network has given it the gateway. Before Docker 28, only its
    /// ports tell a starting container.
    fn had_gateway(&self, endpoint: &DriverEndpointRequest, sandbox: &Path) -> bool {
        let mut stored = self.known().macvlan_gateways.clone();
        stored.retain(|text| StoredGateway::parse(text).is_some_and(|it| *endpoint.network == *it.network));
        if stored.is_empty() {
            return false;
        }

        let (container, ports) = (container_id::find(sandbox), fixed_ports(endpoint));
        let mut stored = stored.iter().filter_map(|text| StoredGateway::parse(text));
        stored.any(|it| container.as_ref().map_or(!ports.is_empty() && ports == it.ports, |id| id == it.container))
    }

    /// Stores what a Join has found, and forgets removed containers. Blocks.
    fn store_gateway(&self, endpoint: &DriverEndpointRequest, container: Option<&(ContainerId, bool)>) {
        let ports = fixed_ports(endpoint);
        let is_replaced = |stored: &StoredGateway<'_>| {
            let is_same = container.is_some_and(|(id, _)| **id == *stored.container);
            *endpoint.network == *stored.network && (is_same || (!ports.is_empty() && ports == stored.ports))
        };
        let is_removed = |stored: &StoredGateway<'_>| {
            let containers = self.containers();
            containers.has_all_containers() && containers.record(&ContainerId::new(stored.container)).is_none()
        };

        let before = self.known().macvlan_gateways.clone();
        let mut outdated = before.clone();
        outdated.retain(|text| StoredGateway::parse(text).is_none_or(|it| is_replaced(&it) || is_removed(&it)));
        let new = container.filter(|(_, has_gateway)| *has_gateway);
        let new = BTreeSet::from_iter(new.map(|(id, _)| format!("{} {id} {ports}", endpoint.network)));
        if outdated == new {
            return;
        }

        // Other containers start at the same time, so change only these entries, and write the latest set.
        {
            let stored = &mut self.known().macvlan_gateways;
            stored.retain(|text| !outdated.contains(text));
            stored.extend(new);
        }
        if let Err(e) = self.control.keep_macvlan_gateways(&|| self.known().macvlan_gateways.clone()) {
            tracing::warn!("cannot store which containers have vxmesh as their gateway beside macvlan: {e}");
        }
    }
}

/// A container whose gateway is vxmesh, stored as `NETWORK CONTAINER PORTS` with Docker's ids.
struct StoredGateway<'a> {
    network: &'a str,
    container: &'a str,
    /// As [`fixed_ports`] has them.
    ports: &'a str,
}

impl StoredGateway<'_> {
    fn parse(text: &str) -> Option<StoredGateway<'_>> {
        let mut words = text.splitn(3, ' ');
        Some(StoredGateway { network: words.next()?, container: words.next()?, ports: words.next()? })
    }
}

/// The host ports that the user has chosen for a container, which no other running container can have.
fn fixed_ports(endpoint: &DriverEndpointRequest) -> String {
    let fixed = endpoint.published().into_iter().filter(|request| request.numbers.start() == request.numbers.end());
    let mut ports = Vec::new();
    for request in fixed {
        let address = request.port.bind.map(|bind| format!("{bind}:")).unwrap_or_default();
        ports.push(format!("{address}{}/{}", request.numbers.start(), request.port.protocol));
    }
    ports.sort_unstable();
    ports.join(",")
}

impl MacvlanCheck {
    /// Such a container was connected to the macvlan network while it ran. Docker then takes its bridge away, and asks
    /// no driver. vxmesh cannot step in unasked: Docker would find the ports taken when it wants them back.
    pub(crate) async fn problems(
        &mut self,
        docker: &DockerDriver,
        running: &[Arc<ContainerInspect>],
    ) -> Vec<ActiveProblem> {
        let mut problems = Vec::new();
        let on_several = running.iter().filter(|container| container.network_settings.networks.len() > 1);
        // If Docker has opened ports, a bridge is the gateway.
        for container in on_several.filter(|container| container.published_ports().is_empty()) {
            let joined = container.network_settings.networks.values();
            let mut without_gateway =
                joined.filter(|it| docker.control.has_engine_bridge(&ids::endpoint(&it.endpoint)));
            let Some(ours) = without_gateway.next() else { continue };

            let is_known = |id: &DockerNetworkId| self.0.iter().any(|network| network.id == *id);
            if !container.networks().all(is_known) {
                // `docker-check` reports a dockerd that does not answer.
                let Ok(listed) = docker.api.get("/networks").await else { return problems };
                self.0 = listed;
            }

            let mut candidates = [ours].into_iter().chain(without_gateway);
            if let Some(lan) = candidates.find_map(|ours| lan_in_place_of(&ours.network, container, &self.0)) {
                problems.push(codes::gateway_lost_to_macvlan(container.name(), &lan.name));
            }
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use axum::Router;
    use axum::http::{StatusCode, Uri};

    use super::*;
    use crate::engine::docker::testing::{driver_with_dockerd, listed};

    #[tokio::test]
    async fn join_lists_the_networks_only_for_a_container_on_an_unknown_one() {
        // The driver of the container's second network, if it has one, and how often the networks were listed.
        let state = Arc::new(Mutex::new(("", 0)));
        let shared = state.clone();
        let dockerd = Router::new().fallback(async move |uri: Uri| {
            let (driver, list_count) = &mut *shared.lock().unwrap();
            let home = json!({ "Id": "1a", "Name": "home", "Driver": "vxmesh" });
            let other = json!({ "Id": driver, "Name": "other", "Driver": driver, "Options": { "parent": "eth0" } });
            let joined = if driver.is_empty() { json!({ "home": {} }) } else { json!({ "home": {}, "other": {} }) };

            let answer = match uri.path().rsplit('/').next().unwrap() {
                "networks" => {
                    *list_count += 1;
                    json!([home, other])
                }
                "_ping" | "version" => json!({ "ApiVersion": "1.41", "MinAPIVersion": "1.24" }),
                "1a" => json!({ "Name": "home", "Containers": { "ep-e1": { "Name": "web", "EndpointID": "e1" } } }),
                "json" => json!([{ "Id": "c1", "Names": ["/web"], "NetworkSettings": { "Networks": joined } }]),
                id if id == *driver => other,
                _ => return (StatusCode::NOT_FOUND, "{}".to_owned()),
            };
            (StatusCode::OK, answer.to_string())
        });
        let dir = tempfile::tempdir().unwrap();
        let docker = driver_with_dockerd(dir.path(), dockerd);
        let endpoint = serde_json::from_value(json!({ "NetworkID": "1a", "EndpointID": "e1" })).unwrap();

        for (driver, needs_gateway, list_count) in
            [("", false, 0), ("bridge", false, 1), ("bridge", false, 1), ("macvlan", true, 2)]
        {
            state.lock().unwrap().0 = driver;
            let found = docker.container_that_needs_gateway(&endpoint).await.unwrap();
            assert_eq!((found.unwrap().1, state.lock().unwrap().1), (needs_gateway, list_count), "{driver}");
        }
    }

    /// What Docker 20.10 and 28 do with a bridge in the place of `home`, `proxy` or `proxy6`.
    #[test]
    fn vxmesh_is_the_gateway_where_docker_would_prefer_a_bridge_to_macvlan() {
        let network = |name: &str, driver: &str, parent: &str| GatewayNetwork {
            id: DockerNetworkId::new(format!("id-of-{name}")),
            name: name.to_owned(),
            driver: driver.to_owned(),
            internal: name == "closed" || name == "backend",
            has_ipv6: name.ends_with('6'),
            options: [("parent".to_owned(), parent.to_owned())].into(),
        };
        let networks = [
            ["home", "proxy", "proxy6"].map(|name| network(name, "vxmesh", "")),
            ["lan", "lan6", "closed"].map(|name| network(name, "macvlan", "eth0")),
            [network("iot", "ipvlan", "eth0"), network("dummy", "macvlan", "dm-0a1b"), network("jobs", "bridge", "")],
        ];
        let networks = Vec::from_iter(networks.into_iter().flatten().chain([network("backend", "vxmesh", "")]));

        for (case, ours, joined, is_gateway) in [
            ("first in the alphabet", "home", &[("home", 0), ("lan", 0)][..], true),
            ("beside ipvlan", "home", &[("home", 0), ("iot", 0)], true),
            ("later in the alphabet", "proxy", &[("proxy", 0), ("lan", 0)], false),
            ("a higher priority", "proxy", &[("proxy", 1), ("lan", 0)], true),
            ("a lower priority", "home", &[("home", 0), ("lan", 1)], false),
            ("dual stack beats the priority", "proxy6", &[("proxy6", 0), ("lan", 1)], true),
            ("also that of macvlan", "home", &[("home", 1), ("lan6", 0)], false),
            ("a bridge has the ports", "home", &[("home", 0), ("jobs", 0), ("lan", 0)], false),
            ("macvlan beats that bridge", "home", &[("home", 0), ("jobs", -1), ("lan", 0)], true),
            ("another vxmesh network is first", "proxy", &[("home", 2), ("proxy", 1), ("lan", 0)], false),
            ("macvlan has no gateway", "home", &[("home", 1), ("closed", 0), ("dummy", 0)], false),
            ("named by its id", "home", &[("home", 0), ("id-of-io", 0)], true),
            ("connected while it runs", "proxy", &[("lan", 0)], true),
            ("vxmesh has no gateway", "backend", &[("backend", 0), ("lan", 0)], false),
            ("no macvlan", "home", &[("home", 0)], false),
        ] {
            let joined = joined.iter().map(|(name, priority)| ((*name).to_owned(), json!({ "GwPriority": priority })));
            let settings = json!({ "Networks": serde_json::Map::from_iter(joined) });
            let container = listed(json!({ "Id": "1", "NetworkSettings": settings }));

            let lan = lan_in_place_of(&DockerNetworkId::new(format!("id-of-{ours}")), &container, &networks);
            assert_eq!(lan.is_some(), is_gateway, "{case}");
        }
    }
}
