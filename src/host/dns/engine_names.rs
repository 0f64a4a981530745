//! The names on Docker's own networks, and when they come before the cluster's.
//!
//! A Compose project's front container is on the project's bridge, and on a shared network of ours. Both may have an
//! `app`. Docker's resolver takes the container's networks in a fixed order, and so must we. It cannot simply be asked
//! first: it sends the names that it lacks upstream. So it gets only the names that dockerd has listed on a network
//! that comes before all of ours with that name.
//!
//! A container's links (`--link`, or Compose's `links`) come before all networks. Docker's resolver knows them too, so
//! a link never changes who answers. Where we do, it chooses the containers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use vxmesh_controlplane::dns::{DnsZone, name_in_address_query};
use vxmesh_controlplane::node::{NamespaceId, NodeState};
use vxmesh_controlplane::tables::Id;

/// How long a query waits for a dockerd that is silent. musl asks again after 2.5 s.
const DESCRIPTION_TIMEOUT: Duration = Duration::from_secs(2);

/// A running container, as dockerd describes it.
#[derive(Clone, Debug)]
pub(crate) struct EngineContainer {
    pub(crate) id: String,
    pub(crate) name: String,
    /// The name of the service of which it is a backend.
    pub(crate) service: Option<String>,
    pub(crate) compose_service: Option<ComposeService>,
    /// In the order of Docker's resolver.
    pub(crate) networks: Vec<JoinedNetwork>,
}

/// A service of a Compose file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ComposeService {
    pub(crate) project: String,
    pub(crate) name: String,
}

/// A container's place on one network, of any driver.
#[derive(Clone, Debug)]
pub(crate) struct JoinedNetwork {
    /// Docker's id of the network.
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) endpoint: Id,
    /// The container's names that only Docker's resolver knows, in lower case. Empty on a network of ours.
    pub(crate) dns_names: Vec<String>,
    /// Also on a network of ours.
    pub(crate) aliases: Vec<String>,
    pub(crate) addresses: Vec<IpAddr>,
    /// The names of the links' targets, by their alias. Both are in lower case.
    pub(crate) links: BTreeMap<String, BTreeSet<String>>,
}

/// A container that has a name on one of Docker's own networks.
#[derive(Clone, Debug)]
pub(crate) struct NameHolder {
    pub(crate) container: Arc<EngineContainer>,
    pub(crate) network: String,
}

/// A container, and its place on one network.
type NetworkMember<'a> = (&'a EngineContainer, &'a JoinedNetwork);

/// One of our endpoints in a sandbox.
#[derive(Debug)]
struct EndpointZone {
    endpoint: Id,
    zone: Arc<DnsZone>,
    /// Whether the network has a place in the order of Docker's resolver. One of `vxmesh attach` has none, and Swarm's
    /// always come first.
    is_ordered: bool,
    /// Whether dockerd has made the endpoint, and will describe it.
    is_of_engine: bool,
}

/// What dockerd has described.
#[derive(Debug, Default)]
struct DescribedContainers {
    by_id: BTreeMap<String, Arc<EngineContainer>>,
    by_endpoint: BTreeMap<Id, Arc<EngineContainer>>,
    /// The ids of the containers with each of [`JoinedNetwork::dns_names`].
    ids_by_name: BTreeMap<String, BTreeSet<String>>,
    /// The aliases of all known links, also of containers that have not started yet.
    link_aliases: BTreeSet<String>,
    /// Whether dockerd has described all its containers since the daemon's start, or was found to be away.
    is_first_list_done: bool,
    /// When dockerd has last answered a request for that list.
    last_answer: Option<Instant>,
}

/// Decides which queries go to Docker's resolver although the cluster has their name.
#[derive(Debug)]
pub(crate) struct EngineNames {
    described: watch::Sender<DescribedContainers>,
    sandboxes: ArcSwap<BTreeMap<NamespaceId, Vec<EndpointZone>>>,
    started: Instant,
}

impl Default for EngineNames {
    fn default() -> EngineNames {
        EngineNames { described: watch::Sender::default(), sandboxes: ArcSwap::default(), started: Instant::now() }
    }
}

impl EngineNames {
    /// Adds a container, or replaces its description. That ends the wait of its queries, so its neighbours on Docker's
    /// own networks must be described by the time that the caller yields.
    pub(crate) fn describe(&self, container: EngineContainer) {
        self.described.send_modify(|described| {
            described.remove(&container.id);
            described.insert(container);
        });
    }

    /// Replaces the names for which a new container waits until it is described, because they may be its links.
    pub(crate) fn expect_links(&self, aliases: BTreeSet<String>) {
        self.described.send_modify(|described| described.link_aliases = aliases);
    }

    /// Takes a container off a network. Both ids are Docker's.
    pub(crate) fn disconnect(&self, container: &str, network: &str) {
        self.described.send_modify(|described| {
            let Some(mut container) = described.remove(container) else { return };
            container.networks.retain(|joined| joined.id != network);
            described.insert(container);
        });
    }

    pub(crate) fn forget(&self, container: &str) {
        self.described.send_modify(|described| drop(described.remove(container)));
    }

    #[cfg(test)]
    pub(crate) async fn wait_until_described(&self, container: &str, is_described: bool) {
        let _ = self.described.subscribe().wait_for(|all| all.by_id.contains_key(container) == is_described).await;
    }

    /// Whether dockerd has neither described its containers since the daemon's start, nor been found to be away.
    pub(crate) fn lacks_first_list(&self) -> bool {
        !self.described.borrow().is_first_list_done
    }

    /// Says that the first list makes progress, so queries go on waiting for it. On a busy host with many containers,
    /// it takes longer than [`DESCRIPTION_TIMEOUT`].
    pub(crate) fn note_answer(&self) {
        // Wakes nobody: a waiting query looks again at its deadline.
        self.described.send_if_modified(|described| {
            described.last_answer = Some(Instant::now());
            false
        });
    }

    /// Says that all running containers are described.
    pub(crate) fn finish_list(&self) {
        self.described.send_modify(|described| described.is_first_list_done = true);
    }

    /// Forgets all containers when dockerd is gone. Its resolver is gone with it, so the cluster answers meanwhile.
    pub(crate) fn clear(&self) {
        self.described.send_replace(DescribedContainers { is_first_list_done: true, ..Default::default() });
    }

    /// Replaces the zones of each sandbox. `zones` has them by the network's id.
    pub(super) fn publish(&self, node: &NodeState, zones: &BTreeMap<Id, Arc<DnsZone>>) {
        let mut sandboxes: BTreeMap<NamespaceId, Vec<EndpointZone>> = BTreeMap::new();
        for (id, attachment) in &node.attachments {
            let Some(endpoint) = node.tables.get_endpoint(id) else { continue };
            let Some(zone) = zones.get(&endpoint.network) else { continue };

            let is_ordered = attachment.engine && !zone.is_of_swarm();
            let endpoints = sandboxes.entry(attachment.namespace).or_default();
            endpoints.push(EndpointZone {
                endpoint: *id,
                zone: zone.clone(),
                is_ordered,
                is_of_engine: attachment.engine,
            });
        }
        self.sandboxes.store(Arc::new(sandboxes));
    }

    /// If `query` asks for the alias of one of the container's links, alone or as `alias.network`, returns the
    /// addresses of its targets. `None` also if those are gone: the name then means what it would without the link.
    ///
    /// A target is always a container of this host, as in Docker. In the cluster, its name may also be that of
    /// another host's replica, or another project's alias.
    pub(super) fn resolve_link(&self, sandbox: NamespaceId, query: &[u8]) -> Option<Vec<IpAddr>> {
        let described = self.described.borrow();
        let sandboxes = self.sandboxes.load();
        let ours: Vec<&EndpointZone> = sandboxes.get(&sandbox)?.iter().collect();
        let client = ours.iter().find_map(|our| described.by_endpoint.get(&our.endpoint))?;
        if client.networks.iter().all(|network| network.links.is_empty()) {
            return None;
        }

        let name = name_in_address_query(query)?;
        let with_name: Vec<&EndpointZone> = ours.iter().copied().filter(|our| our.zone.has(&name)).collect();
        client.networks.iter().find_map(|network| {
            let (alias, targets) = network.link_called(&name)?;
            let mut addresses = Vec::new();
            for (target, place) in described.linked_containers(network, alias, targets) {
                // Compose links a service's name to its backends. Clients must still get the virtual IP.
                if is_backend_behind(target, alias, &ours) {
                    return None;
                }
                // The name stays on the network that has it without the link, since rules may admit only that subnet.
                addresses.extend(&first_place_of(target, client, &with_name).unwrap_or(place).addresses);
            }
            Some(addresses).filter(|addresses| !addresses.is_empty())
        })
    }

    /// Whether Docker's resolver must answer a query, although we have an answer. Only queries for addresses
    /// qualify: Docker would send the other types upstream.
    pub(super) fn comes_first(&self, sandbox: NamespaceId, query: &[u8]) -> bool {
        let described = self.described.borrow();
        if described.ids_by_name.is_empty() {
            return false;
        }
        let Some(name) = name_in_address_query(query) else { return false };
        let sandboxes = self.sandboxes.load();
        let ours = endpoints_that_may_yield(&sandboxes, sandbox, &name);
        let Some(client) = ours.first().and_then(|first| described.by_endpoint.get(&first.endpoint)) else {
            return false;
        };

        let is_before_ours = |network: &&JoinedNetwork| ours.iter().all(|our| our.endpoint != network.endpoint);
        for network in client.networks.iter().take_while(is_before_ours) {
            let holders = described.holders_on(network, &name);
            // A service's own backends have its name on their project's bridge too. Clients must still get the virtual
            // IP, or they would lose the health checks and the backends on other hosts.
            if !holders.is_empty() {
                return holders.iter().any(|holder| !is_backend_behind(&holder.container, &name, &ours));
            }
        }
        false
    }

    /// Whether the links, or [`EngineNames::comes_first`], cannot be told yet. A container's process starts before
    /// dockerd describes it, and nginx keeps the first address that it gets. After a restart of the daemon, no
    /// container is described.
    pub(super) fn is_undecided(&self, sandbox: NamespaceId, query: &[u8]) -> bool {
        self.must_wait_for_description(&self.described.borrow(), sandbox, query)
    }

    /// Waits while [`EngineNames::is_undecided`], but not for a dockerd that hangs or is still starting.
    pub(super) async fn settle(&self, sandbox: NamespaceId, query: &[u8]) {
        self.wait_while(|described| self.must_wait_for_description(described, sandbox, query)).await;
    }

    /// Holds back a query for a name that may be a link's alias, until dockerd has described the container that asks.
    /// It replaces [`EngineNames::settle`] where rules have blocked Docker's resolver, so that only links matter.
    pub(super) async fn settle_links(&self, sandbox: NamespaceId, query: &[u8]) {
        let Some(name) = name_in_address_query(query) else { return };
        // After a restart, any name without a dot may be a link. But nothing waits for a dockerd that never answered.
        let may_be_link = |described: &DescribedContainers| {
            let is_being_listed = described.last_answer.is_some() && self.first_list_deadline(described).is_some();
            described.link_aliases.contains(&name) || (is_being_listed && !name.contains('.'))
        };
        self.wait_while(|described| may_be_link(described) && self.is_undescribed(described, sandbox)).await;
    }

    /// Waits while `is_undecided` holds. Gives up after [`DESCRIPTION_TIMEOUT`] or, while the first list of containers
    /// is awaited, once dockerd has been silent for that long.
    async fn wait_while(&self, is_undecided: impl Fn(&DescribedContainers) -> bool) {
        let mut receiver = self.described.subscribe();
        let first_list_deadline = || self.first_list_deadline(&self.described.borrow());
        let mut deadline = first_list_deadline().unwrap_or_else(|| Instant::now() + DESCRIPTION_TIMEOUT);

        loop {
            let decided = receiver.wait_for(|described| !is_undecided(described));
            if timeout_at(deadline, decided).await.is_ok() {
                return;
            }
            // No later deadline means that the list is complete, or that dockerd has not answered in time.
            let Some(extended) = first_list_deadline() else { return };
            deadline = extended;
        }
    }

    /// The containers that have `name` on those networks of a sandbox that are Docker's own, the earliest first.
    pub(crate) fn holders(&self, sandbox: NamespaceId, name: &str) -> Vec<NameHolder> {
        let described = self.described.borrow();
        let sandboxes = self.sandboxes.load();
        let mut endpoints = sandboxes.get(&sandbox).into_iter().flatten();
        let Some(client) = endpoints.find_map(|our| described.by_endpoint.get(&our.endpoint)) else {
            return Vec::new();
        };

        let name = name.trim_end_matches('.').to_ascii_lowercase();
        client.networks.iter().flat_map(|network| described.holders_on(network, &name)).collect()
    }

    /// Until when queries wait for the first list. `None` if it is there, or dockerd has been silent for too long.
    fn first_list_deadline(&self, described: &DescribedContainers) -> Option<Instant> {
        let deadline = described.last_answer.unwrap_or(self.started) + DESCRIPTION_TIMEOUT;
        Some(deadline).filter(|deadline| !described.is_first_list_done && Instant::now() < *deadline)
    }

    /// Whether a sandbox has an endpoint that dockerd has yet to describe.
    fn is_undescribed(&self, described: &DescribedContainers, sandbox: NamespaceId) -> bool {
        let sandboxes = self.sandboxes.load();
        let mut ours = sandboxes.get(&sandbox).into_iter().flatten();
        ours.any(|our| our.is_of_engine && !described.by_endpoint.contains_key(&our.endpoint))
    }

    /// Whether a query must wait because dockerd has not described the container that sends it, and the answer may
    /// depend on that. Until the first list is complete, any name may also be a link's or on one of Docker's networks.
    fn must_wait_for_description(&self, described: &DescribedContainers, sandbox: NamespaceId, query: &[u8]) -> bool {
        let awaits_first_list = self.first_list_deadline(described).is_some();
        // The fast path: no link and none of Docker's networks has any name.
        if !awaits_first_list && described.ids_by_name.is_empty() && described.link_aliases.is_empty() {
            return false;
        }
        let Some(name) = name_in_address_query(query) else { return false };
        let sandboxes = self.sandboxes.load();
        let ours = endpoints_that_may_yield(&sandboxes, sandbox, &name);

        // A new container waits only for a name that a link or one of Docker's networks has, so most first queries
        // never do.
        let has_undescribed_endpoint = ours.iter().any(|our| !described.by_endpoint.contains_key(&our.endpoint));
        let has_rival = described.ids_by_name.contains_key(&name) || described.link_aliases.contains(&name);
        has_undescribed_endpoint && (awaits_first_list || has_rival)
    }
}

/// A sandbox's endpoints whose networks have `name`. Empty if one of those networks keeps the name in any case.
fn endpoints_that_may_yield<'a>(
    sandboxes: &'a BTreeMap<NamespaceId, Vec<EndpointZone>>,
    sandbox: NamespaceId,
    name: &str,
) -> Vec<&'a EndpointZone> {
    let with_name: Vec<_> = sandboxes.get(&sandbox).into_iter().flatten().filter(|our| our.zone.has(name)).collect();
    if with_name.iter().all(|our| our.is_ordered) { with_name } else { Vec::new() }
}

/// The place of `target` on the first network that it shares with the `client`, in the order of our resolver. Only the
/// networks of the endpoints `among` count.
fn first_place_of<'a>(
    target: &'a EngineContainer,
    client: &EngineContainer,
    among: &[&EndpointZone],
) -> Option<&'a JoinedNetwork> {
    let places = among.iter().filter_map(|our| {
        let network = client.networks.iter().find(|network| network.endpoint == our.endpoint)?;
        let place = target.networks.iter().find(|place| place.id == network.id)?;
        Some((&our.zone, place))
    });
    places.min_by_key(|&(zone, _)| zone.rank_in_engine()).map(|(_, place)| place)
}

/// Whether a container is a backend of a service that has `name` on the network of one of `ours`.
fn is_backend_behind(container: &EngineContainer, name: &str, ours: &[&EndpointZone]) -> bool {
    let Some(service) = &container.service else { return false };
    ours.iter().any(|our| our.zone.is_name_of_service(name, service))
}

impl JoinedNetwork {
    /// The alias and the targets of the link that `name` means here: `alias`, or `alias.network`.
    fn link_called(&self, name: &str) -> Option<(&String, &BTreeSet<String>)> {
        let unqualified = || name.strip_suffix(&self.name.to_ascii_lowercase())?.strip_suffix('.');
        self.links.get_key_value(name).or_else(|| self.links.get_key_value(unqualified()?))
    }
}

impl DescribedContainers {
    fn insert(&mut self, container: EngineContainer) {
        if container.networks.is_empty() {
            return;
        }
        let container = Arc::new(container);
        for network in &container.networks {
            self.by_endpoint.insert(network.endpoint, container.clone());
            for name in &network.dns_names {
                self.ids_by_name.entry(name.clone()).or_default().insert(container.id.clone());
            }
        }
        self.by_id.insert(container.id.clone(), container);
    }

    fn remove(&mut self, id: &str) -> Option<EngineContainer> {
        let container = self.by_id.remove(id)?;
        for network in &container.networks {
            self.by_endpoint.remove(&network.endpoint);
            for name in &network.dns_names {
                let Some(ids) = self.ids_by_name.get_mut(name) else { continue };
                ids.remove(id);
                if ids.is_empty() {
                    self.ids_by_name.remove(name);
                }
            }
        }
        Some(Arc::unwrap_or_clone(container))
    }

    /// The containers that the links with `alias` on `network` lead to.
    fn linked_containers(
        &self,
        network: &JoinedNetwork,
        alias: &str,
        targets: &BTreeSet<String>,
    ) -> Vec<NetworkMember<'_>> {
        let listed: Vec<_> = targets.iter().filter_map(|target| self.container_called(target, network)).collect();
        let services: Vec<_> = listed.iter().filter_map(|(target, _)| target.compose_service.as_ref()).collect();

        // Compose's links to a scaled service can lack replicas, and mix up their names: `shop-web-3:shop-web-1`. So if
        // the service has the name anyway, the link only hides the namesakes outside its project.
        let mut holders = Vec::new();
        let mut is_name_of_target = false;
        for (container, place) in self.members_of(&network.id) {
            let Some(own) = &container.compose_service else { continue };
            let has_name = place.aliases.iter().chain([&container.name]).any(|name| name.eq_ignore_ascii_case(alias));
            if has_name && services.iter().any(|service| service.project == own.project) {
                holders.push((container, place));
                is_name_of_target |= services.contains(&own);
            }
        }
        if is_name_of_target { holders } else { listed }
    }

    /// The container that a link on `network` means by `target`.
    fn container_called(&self, target: &str, network: &JoinedNetwork) -> Option<NetworkMember<'_>> {
        self.members_of(&network.id).find(|(container, place)| {
            container.name.eq_ignore_ascii_case(target) || place.dns_names.iter().any(|name| name == target)
        })
    }

    fn members_of<'a>(&'a self, network_id: &str) -> impl Iterator<Item = NetworkMember<'a>> {
        self.by_id.values().filter_map(move |container| {
            let place = container.networks.iter().find(|joined| joined.id == network_id)?;
            Some((&**container, place))
        })
    }

    /// The containers that have `name` on `network`.
    fn holders_on(&self, network: &JoinedNetwork, name: &str) -> Vec<NameHolder> {
        let has_name_there =
            |joined: &JoinedNetwork| joined.id == network.id && joined.dns_names.iter().any(|own| own == name);
        let named = self.ids_by_name.get(name).into_iter().flatten().filter_map(|id| self.by_id.get(id));
        let holders = named.filter(|container| container.networks.iter().any(has_name_there));
        holders.map(|container| NameHolder { container: container.clone(), network: network.name.clone() }).collect()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use hickory_proto::rr::RecordType;
    use vxmesh_controlplane::dns::{ZoneEndpoint, ZoneService, stub};
    use vxmesh_controlplane::peer_state::PeerState;

    use super::*;

    const FRONT: NamespaceId = NamespaceId { dev: 1, ino: 1 };
    /// The address of each container of this host, and of each that only the cluster knows.
    const LOCAL_ADDRESS: &str = "172.18.0.2";
    const REMOTE_ADDRESS: &str = "10.1.0.2";

    /// The id of a container's endpoint on a network.
    fn endpoint(container: &str, network: &str) -> Id {
        let mut id = [0; 32];
        let text = format!("{container} {network}");
        id[..text.len()].copy_from_slice(text.as_bytes());
        Id(id)
    }

    /// A container on `networks`, in that order, which has `dns_names` on each.
    fn container(name: &str, networks: &[&str], dns_names: &[&str]) -> EngineContainer {
        let joined = |network: &&str| JoinedNetwork {
            id: network.to_string(),
            name: network.to_string(),
            endpoint: endpoint(name, network),
            dns_names: dns_names.iter().map(ToString::to_string).collect(),
            aliases: Vec::new(),
            addresses: vec![LOCAL_ADDRESS.parse().unwrap()],
            links: BTreeMap::new(),
        };
        let networks = networks.iter().map(joined).collect();
        EngineContainer { id: name.to_owned(), name: name.to_owned(), service: None, compose_service: None, networks }
    }

    /// The front's endpoint on a network with the containers `app` and `wiki`, and the service `web` or `www`.
    fn front_on(network: &str) -> EndpointZone {
        let addresses = [REMOTE_ADDRESS.parse().unwrap()];
        let endpoints = ["app", "wiki"].map(|name| ZoneEndpoint { name, aliases: &[], addresses: &addresses });
        let service = ZoneService {
            name: "web",
            aliases: &["www".to_owned()],
            vips: None,
            tasks: Vec::new(),
            preferred: Vec::new(),
            running: Vec::new(),
            tasks_state: PeerState::Sound,
            running_state: PeerState::Sound,
            ports: Vec::new(),
        };
        let zone = Arc::new(DnsZone::new(network, false, endpoints, [service]));
        EndpointZone { endpoint: endpoint("front", network), zone, is_ordered: true, is_of_engine: true }
    }

    /// A daemon that has just started, with the front's endpoints.
    fn starting(endpoints: Vec<EndpointZone>) -> EngineNames {
        let names = EngineNames::default();
        names.sandboxes.store(Arc::new([(FRONT, endpoints)].into()));
        names
    }

    /// The front is on our network `proxy`, among `networks`. The bridge `cloud` has an `app`.
    fn front_among(networks: &[&str]) -> EngineNames {
        let names = starting(vec![front_on("proxy")]);
        names.describe(container("front", networks, &[]));
        names.describe(container("cloud-app", &["cloud"], &["app"]));
        names.finish_list();
        names
    }

    fn query(name: &str) -> Vec<u8> {
        stub::query(1, name, RecordType::A).unwrap()
    }

    #[test]
    fn docker_answers_only_if_its_network_with_the_name_comes_first() {
        for (networks, expected) in [
            (&["cloud", "proxy"][..], true),
            (&["other", "cloud", "proxy"], true),
            (&["proxy", "cloud"], false),
            (&["other", "proxy", "cloud"], false),
            (&["other", "proxy"], false),
        ] {
            assert_eq!(front_among(networks).comes_first(FRONT, &query("App.")), expected, "{networks:?}");
        }
    }

    #[test]
    fn docker_gets_no_query_that_it_would_send_upstream() {
        let names = front_among(&["cloud", "proxy"]);
        for name in ["wiki", "app.proxy", "app.vxmesh.internal"] {
            assert!(!names.comes_first(FRONT, &query(name)), "{name}");
        }
        for (kind, expected) in [(RecordType::AAAA, true), (RecordType::TXT, false), (RecordType::HTTPS, false)] {
            assert_eq!(names.comes_first(FRONT, &stub::query(1, "app", kind).unwrap()), expected, "{kind}");
        }
    }

    #[test]
    fn a_bridge_must_come_before_all_our_networks_with_the_name() {
        let names = front_among(&["shop", "cloud", "proxy"]);
        names.sandboxes.store(Arc::new([(FRONT, vec![front_on("proxy"), front_on("shop")])].into()));
        assert!(!names.comes_first(FRONT, &query("app")));
    }

    #[test]
    fn a_network_outside_dockers_order_keeps_its_names() {
        let names = front_among(&["cloud", "proxy"]);
        let attached = EndpointZone { is_ordered: false, ..front_on("blue") };
        names.sandboxes.store(Arc::new([(FRONT, vec![front_on("proxy"), attached])].into()));
        assert!(!names.comes_first(FRONT, &query("app")));
    }

    #[test]
    fn a_service_yields_its_names_only_to_a_container_outside_it() {
        for (service, expected) in [(Some("web"), false), (Some("api"), true), (None, true)] {
            let names = front_among(&["cloud", "proxy"]);
            let holder = container("cloud-web", &["cloud"], &["web", "www"]);
            names.describe(EngineContainer { service: service.map(str::to_owned), ..holder });

            for name in ["web", "www"] {
                assert_eq!(names.comes_first(FRONT, &query(name)), expected, "{name} of {service:?}");
            }
        }
    }

    #[test]
    fn the_cluster_answers_again_when_the_holder_or_dockerd_is_gone() {
        let changes: [fn(&EngineNames); 5] = [
            |names| names.forget("cloud-app"),
            |names| names.disconnect("cloud-app", "cloud"),
            |names| names.disconnect("front", "cloud"),
            |names| names.describe(container("cloud-app", &["cloud"], &["renamed"])),
            EngineNames::clear,
        ];
        for (index, change) in changes.into_iter().enumerate() {
            let names = front_among(&["cloud", "proxy"]);
            change(&names);
            assert!(!names.comes_first(FRONT, &query("app")), "change {index}");
            assert!(!names.is_undecided(FRONT, &query("app")), "change {index}");
        }
    }

    /// The front is on `proxy` and then on `cloud`, with these aliases and targets on both, as Compose has them.
    fn front_with_links(links: &[(&str, &str)]) -> EngineNames {
        let names = front_among(&[]);
        let mut front = container("front", &["proxy", "cloud"], &[]);
        for network in &mut front.networks {
            network.links = links.iter().map(|(alias, to)| (alias.to_string(), [to.to_string()].into())).collect();
        }
        names.describe(front);
        names
    }

    #[test]
    fn a_link_comes_before_all_networks_until_its_target_is_gone() {
        let names = front_with_links(&[("app", "cloud-app"), ("wiki", "removed")]);
        for (name, expected) in
            [("App", Some(LOCAL_ADDRESS)), ("app.cloud", Some(LOCAL_ADDRESS)), ("app.proxy", None), ("wiki", None)]
        {
            let expected = expected.map(|address| vec![address.parse().unwrap()]);
            assert_eq!(names.resolve_link(FRONT, &query(name)), expected, "{name}");
        }

        names.forget("cloud-app");
        assert_eq!(names.resolve_link(FRONT, &query("app")), None);
    }

    #[test]
    fn a_link_never_leads_to_a_namesake_on_another_host() {
        let names = front_with_links(&[("docs", "wiki")]);
        assert_eq!(names.resolve_link(FRONT, &query("docs")), None);

        names.describe(container("wiki", &["proxy"], &[]));
        for name in ["docs", "docs.proxy"] {
            assert_eq!(names.resolve_link(FRONT, &query(name)), Some(vec![LOCAL_ADDRESS.parse().unwrap()]), "{name}");
        }
    }

    /// The front and the replicas that it links to as `app` are on `networks`, whose subnets are numbered in that
    /// order. The first `linked` of them have the link. All but `bridge` are ours.
    fn linked_on(networks: &[&str], linked: usize, replicas: u8) -> EngineNames {
        let ours = networks.iter().filter(|network| **network != "bridge");
        let names = starting(ours.map(|network| front_on(network)).collect());
        let mut front = container("front", networks, &[]);
        for replica in 1..=replicas {
            let mut target = container(&format!("shop-app-{replica}"), networks, &[]);
            for (subnet, network) in (0..).zip(&mut target.networks) {
                network.addresses = vec![IpAddr::from([10, 0, subnet, replica])];
            }
            for network in &mut front.networks[..linked] {
                network.links.entry("app".to_owned()).or_default().insert(target.name.clone());
            }
            names.describe(target);
        }
        names.describe(front);
        names
    }

    #[test]
    fn a_link_does_not_move_a_name_to_another_network() {
        // Docker ranks an internal backend last, and our resolver ignores the case of a network's name.
        for (networks, linked, expected) in [
            (&["frontend", "backend"][..], 2, "10.0.1.1"),
            (&["frontend", "backend"], 1, "10.0.1.1"),
            (&["Frontend", "backend"], 2, "10.0.1.1"),
            (&["bridge", "frontend", "backend"], 3, "10.0.2.1"),
            (&["bridge", "frontend", "backend"], 1, "10.0.2.1"),
        ] {
            let addresses = linked_on(networks, linked, 1).resolve_link(FRONT, &query("app"));
            assert_eq!(addresses, Some(vec![expected.parse().unwrap()]), "{networks:?} {linked}");
        }
    }

    #[test]
    fn a_link_leads_to_all_replicas_that_run() {
        let names = linked_on(&["backend"], 1, 3);
        names.forget("shop-app-2");
        let expected = ["10.0.0.1", "10.0.0.3"].map(|address| address.parse().unwrap());
        assert_eq!(names.resolve_link(FRONT, &query("app")), Some(expected.into()));
    }

    #[test]
    fn a_link_to_a_services_own_name_hides_only_other_projects() {
        let aliases = ["app", "www", "shop-app-1", "wiki"];
        let names = front_with_links(&aliases.map(|alias| (alias, "shop-app-2")));
        for (number, project, service, aliases) in [
            (1, "shop", "app", &["app", "www"][..]),
            (2, "shop", "app", &["app", "www"]),
            (3, "shop", "canary", &["app"]),
            // `docker run` has taken these labels from an image that Compose has built.
            (4, "shop", "app", &[]),
            (5, "blog", "app", &["app", "www"]),
            (6, "shop", "wiki", &["wiki"]),
        ] {
            let mut member = container(&format!("{project}-{service}-{number}"), &["proxy"], &[]);
            member.compose_service = Some(ComposeService { project: project.to_owned(), name: service.to_owned() });
            member.networks[0].aliases = aliases.iter().map(ToString::to_string).collect();
            member.networks[0].addresses = vec![IpAddr::from([10, 0, 0, number])];
            names.describe(member);
        }

        for (name, numbers) in [("app", &[1, 2, 3][..]), ("www", &[1, 2]), ("shop-app-1", &[1]), ("wiki", &[2])] {
            let expected = numbers.iter().map(|number| IpAddr::from([10, 0, 0, *number])).collect();
            assert_eq!(names.resolve_link(FRONT, &query(name)), Some(expected), "{name}");
        }
    }

    #[test]
    fn a_service_keeps_its_names_against_a_link_to_its_own_backend() {
        for (service, is_linked) in [(Some("web"), false), (Some("api"), true), (None, true)] {
            let names = front_with_links(&[("web", "cloud-web"), ("www", "cloud-web"), ("first", "cloud-web")]);
            let target = container("cloud-web", &["proxy", "cloud"], &[]);
            names.describe(EngineContainer { service: service.map(str::to_owned), ..target });

            for name in ["web", "www"] {
                assert_eq!(names.resolve_link(FRONT, &query(name)).is_some(), is_linked, "{name} of {service:?}");
            }
            assert!(names.resolve_link(FRONT, &query("first")).is_some());
        }
    }

    #[tokio::test]
    async fn a_new_container_waits_for_its_description_if_the_name_may_be_its_link() {
        let names = front_among(&[]);
        names.expect_links(["wiki".to_owned()].into());
        assert!(names.is_undecided(FRONT, &query("wiki")));
        assert!(names.settle_links(FRONT, &query("wiki")).now_or_never().is_none());
        assert!(names.settle_links(FRONT, &query("app")).now_or_never().is_some());
    }

    #[test]
    fn a_name_stays_dockers_while_one_replica_is_left() {
        let names = front_among(&["cloud", "proxy"]);
        names.describe(container("cloud-app-2", &["cloud"], &["app"]));
        names.forget("cloud-app");
        assert!(names.comes_first(FRONT, &query("app")));
    }

    #[tokio::test]
    async fn a_new_container_waits_for_its_description_only_if_a_bridge_has_the_name() {
        let names = front_among(&[]);
        assert!(!names.is_undecided(FRONT, &query("wiki")));

        let query = query("app");
        let mut settled = Box::pin(names.settle(FRONT, &query));
        assert!((&mut settled).now_or_never().is_none());

        names.describe(container("front", &["cloud", "proxy"], &[]));
        assert!(settled.now_or_never().is_some());
    }

    #[test]
    fn after_a_start_of_the_daemon_its_names_wait_for_the_first_list_but_not_for_ever() {
        let mut names = starting(vec![front_on("proxy")]);
        names.started = Instant::now() + Duration::from_secs(3600);
        assert!(names.is_undecided(FRONT, &query("app")));
        assert!(!names.is_undecided(FRONT, &query("example.com")));

        names.started = Instant::now() - DESCRIPTION_TIMEOUT;
        assert!(!names.is_undecided(FRONT, &query("app")));
    }

    #[test]
    fn names_wait_while_dockerd_answers_but_only_for_their_own_container() {
        let mut names = starting(vec![front_on("proxy")]);
        names.started = Instant::now() - DESCRIPTION_TIMEOUT;
        names.note_answer();
        assert!(names.is_undecided(FRONT, &query("app")));

        names.describe(container("front", &["proxy"], &[]));
        assert!(!names.is_undecided(FRONT, &query("app")));
    }
}
