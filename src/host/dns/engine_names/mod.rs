//! The names on Docker's own networks, and when they come before the cluster's.
//!
//! A Compose project's front container is on the project's bridge, and on a shared network of ours. Both may have an
//! `app`. Docker's resolver takes the container's networks in a fixed order, and so must we. It cannot simply be asked
//! first: it sends the names that it lacks upstream. So it gets only the names that dockerd has listed on a network
//! that comes before all of ours with that name.

mod container;
mod link_targets;
mod links;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::dns::name_in_address_query;
use vxmesh_controlplane::dns::stub::StubReply;
use vxmesh_controlplane::node::{NamespaceId, NodeState};
use vxmesh_controlplane::rotation::Rotation;
use vxmesh_controlplane::tables::{EndpointRecord, Id};

pub(crate) use self::container::{ComposeService, EngineContainer, JoinedNetwork};
use self::link_targets::LinkTargets;
use super::clients::{DnsClients, EndpointZone};

/// How long a query waits for a dockerd that is silent. musl asks again after 2.5 s.
const DESCRIPTION_TIMEOUT: Duration = Duration::from_secs(2);

/// A container that has a name on one of Docker's own networks.
#[derive(Clone, Debug)]
pub(crate) struct NameHolder {
    pub(crate) container: Arc<EngineContainer>,
    pub(crate) network: String,
}

impl EndpointZone {
    /// Whether the network has a place in the order of Docker's resolver. One of `vxmesh attach` has none, and Swarm's
    /// always come first.
    fn is_ordered(&self) -> bool {
        self.is_of_engine && !self.zone.is_of_swarm()
    }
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
    link_targets: LinkTargets,
    /// The names of this host's containers with state whose verdict is still to come, in lower case.
    undecided_names: BTreeSet<String>,
    /// Whether dockerd has described all its containers since the daemon's start, or was found to be away.
    is_first_list_done: bool,
    /// When dockerd has last answered a request for that list.
    last_answer: Option<Instant>,
}

/// Decides which queries go to Docker's resolver although the cluster has their name.
#[derive(Debug)]
pub(crate) struct EngineNames {
    described: watch::Sender<DescribedContainers>,
    clients: ArcSwap<DnsClients>,
    /// This host's endpoints that take no new clients.
    out_of_rotation: ArcSwap<BTreeMap<Id, Rotation>>,
    /// From [`NodeState::withheld_addresses`].
    withheld_addresses: ArcSwap<BTreeSet<IpAddr>>,
    started: Instant,
}

impl Default for EngineNames {
    fn default() -> EngineNames {
        EngineNames {
            described: watch::Sender::default(),
            clients: ArcSwap::default(),
            out_of_rotation: ArcSwap::default(),
            withheld_addresses: ArcSwap::default(),
            started: Instant::now(),
        }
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

    pub(crate) fn forget(&self, container: &str) {
        self.described.send_modify(|described| described.remove(container));
    }

    #[cfg(test)]
    pub(crate) async fn wait_until_described(&self, container: &str, is_described: bool) {
        let _ = self.described.subscribe().wait_for(|all| all.by_id.contains_key(container) == is_described).await;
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

    /// Forgets what runs when dockerd is gone. Its resolver is gone with it, so the cluster answers meanwhile.
    pub(crate) fn clear(&self) {
        self.described.send_modify(|described| {
            // Nobody describes the stopped containers again when dockerd is back.
            let mut link_targets = std::mem::take(&mut described.link_targets);
            // With `live-restore`, the others still run, and must not count as down until they are described.
            link_targets.forget(|id| described.by_id.contains_key(id));
            let undecided_names = std::mem::take(&mut described.undecided_names);
            *described =
                DescribedContainers { link_targets, undecided_names, is_first_list_done: true, ..Default::default() };
        });
    }

    pub(super) fn publish(&self, node: &NodeState, clients: Arc<DnsClients>) {
        let tables = &node.tables;
        let out_of_rotation = tables.endpoints_here().filter(|endpoint| !tables.takes_new_clients(endpoint));
        let out_of_rotation = out_of_rotation.map(|endpoint| (endpoint.id, tables.rotation(endpoint))).into_map();

        self.clients.store(clients);
        self.out_of_rotation.store(Arc::new(out_of_rotation));
        self.withheld_addresses.store(Arc::new(node.withheld_addresses()));
    }

    /// Whether an answer of Docker's resolver may lead to a standby. After a boot, dockerd starts its containers before
    /// it describes any, and only its own resolver knows their names until then.
    pub(super) fn may_lead_to_standby(&self, answer: &[u8]) -> bool {
        let withheld = self.withheld_addresses.load();
        let addresses = || StubReply::read(answer).and_then(|reply| reply.addresses).unwrap_or_default();
        !withheld.is_empty() && addresses().iter().any(|ip| withheld.contains(ip))
    }

    /// Makes queries wait for the names whose verdict is still to come, and ends the wait for the others. A container
    /// that `depends_on` a database may ask at once, and nginx exits if a name does not exist. Call this when the views
    /// have the verdicts.
    pub(super) fn publish_undecided_names(&self, node: &NodeState) {
        let undecided = node.tables.endpoints_here().filter(|endpoint| node.awaits_verdict(endpoint));
        let names = undecided.flat_map(EndpointRecord::names).map(|name| name.to_ascii_lowercase()).into_set();
        self.described.send_if_modified(|described| {
            std::mem::replace(&mut described.undecided_names, names) != described.undecided_names
        });
    }

    /// Whether Docker's resolver must answer a query, although we have an answer. Only queries for addresses
    /// qualify: Docker would send the other types upstream.
    pub(super) fn comes_first(&self, sandbox: NamespaceId, query: &[u8]) -> bool {
        let described = self.described.borrow();
        if described.ids_by_name.is_empty() {
            return false;
        }
        let Some(name) = name_in_address_query(query) else { return false };
        let endpoints = self.endpoints_in(sandbox);
        let ours = endpoints_that_may_yield(&endpoints, &name);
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

    /// Holds back a query for a name that may be a link's alias or on one of Docker's own networks, until dockerd has
    /// described the container that asks. It replaces [`EngineNames::settle`] where rules have blocked Docker's
    /// resolver, so that we answer those names.
    pub(super) async fn settle_engine_names(&self, sandbox: NamespaceId, query: &[u8]) {
        let Some(name) = name_in_address_query(query) else { return };
        // After a restart, any name without a dot may be one. But nothing waits for a dockerd that never answered.
        let may_be_engines = |described: &DescribedContainers| {
            let is_being_listed = described.last_answer.is_some() && self.first_list_deadline(described).is_some();
            let is_on_bridge = names_in(&name).any(|(name, _)| described.ids_by_name.contains_key(name));
            is_on_bridge || described.link_aliases.contains(&name) || (is_being_listed && !name.contains('.'))
        };
        let lacks_description = |described: &_| may_be_engines(described) && self.is_undescribed(described, sandbox);
        self.wait_while(|described| lacks_description(described) || described.undecided_names.contains(&name)).await;
    }

    /// Waits until dockerd has described the container of a sandbox, but not for a dockerd that is silent.
    pub(super) async fn await_description(&self, sandbox: NamespaceId) {
        self.wait_while(|described| self.is_undescribed(described, sandbox)).await;
    }

    /// The `--dns` servers of a sandbox's container. `None` until dockerd has described it.
    pub(super) fn own_resolvers(&self, sandbox: NamespaceId) -> Option<Vec<IpAddr>> {
        Some(self.described.borrow().container_of(&self.endpoints_in(sandbox))?.resolvers.clone())
    }

    /// Waits until [`EngineNames::own_resolvers`] knows them, however long that takes.
    pub(super) async fn await_own_resolvers(&self, sandbox: NamespaceId) {
        let is_known = |described: &DescribedContainers| described.container_of(&self.endpoints_in(sandbox)).is_some();
        // Fails only without a sender, which is `self`.
        _ = self.described.subscribe().wait_for(is_known).await;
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
        let Some(client) = described.container_of(&self.endpoints_in(sandbox)) else { return Vec::new() };

        let name = name.trim_end_matches('.').to_ascii_lowercase();
        client.networks.iter().flat_map(|network| described.holders_on(network, &name)).collect()
    }

    /// Answers a query in place of Docker's resolver: the addresses that its name has on the first of a sandbox's
    /// networks that is Docker's own and has it. `None` if there is none, or if the name means something on ours.
    pub(super) fn resolve_on_bridge(&self, sandbox: NamespaceId, query: &[u8]) -> Option<Vec<IpAddr>> {
        let name = name_in_address_query(query)?;
        let ours = self.endpoints_in(sandbox);
        if ours.iter().any(|our| our.zone.has(&name)) && !self.comes_first(sandbox, query) {
            return None;
        }

        let described = self.described.borrow();
        let client = described.container_of(&ours)?;
        names_in(&name).find_map(|(name, network_name)| {
            let is_meant = |it: &&JoinedNetwork| network_name.is_none_or(|meant| it.name.eq_ignore_ascii_case(meant));
            client.networks.iter().filter(is_meant).find_map(|network| described.addresses_on(network, name))
        })
    }

    /// The name of a network of Docker's own that has the containers of both endpoints of one of `pairs`.
    pub(crate) fn shared_bridge(&self, pairs: &[[Id; 2]]) -> Option<String> {
        let described = self.described.borrow();
        pairs.iter().find_map(|[first, second]| {
            let (first, second) = (described.by_endpoint.get(first)?, described.by_endpoint.get(second)?);
            let mut bridges = first.networks.iter().filter(|network| !network.is_ours && first.id != second.id);
            Some(bridges.find(|bridge| second.networks.iter().any(|it| it.id == bridge.id))?.name.clone())
        })
    }

    /// Until when queries wait for the first list. `None` if it is there, or dockerd has been silent for too long.
    fn first_list_deadline(&self, described: &DescribedContainers) -> Option<Instant> {
        let deadline = described.last_answer.unwrap_or(self.started) + DESCRIPTION_TIMEOUT;
        Some(deadline).filter(|deadline| !described.is_first_list_done && Instant::now() < *deadline)
    }

    /// Whether a sandbox has an endpoint that dockerd has yet to describe.
    fn is_undescribed(&self, described: &DescribedContainers, sandbox: NamespaceId) -> bool {
        let ours = self.endpoints_in(sandbox);
        ours.iter().any(|our| our.is_of_engine && !described.by_endpoint.contains_key(&our.endpoint))
    }

    fn endpoints_in(&self, sandbox: NamespaceId) -> Vec<EndpointZone> {
        self.clients.load().endpoint_zones(sandbox)
    }

    /// Whether a query must wait because dockerd has not described the container that sends it, and the answer may
    /// depend on that. Until the first list is complete, any name may also be a link's or on one of Docker's networks.
    /// A query also waits for the verdict on a database's name.
    fn must_wait_for_description(&self, described: &DescribedContainers, sandbox: NamespaceId, query: &[u8]) -> bool {
        let undecided = &described.undecided_names;
        if !undecided.is_empty() && name_in_address_query(query).is_some_and(|name| undecided.contains(&name)) {
            return true;
        }

        let awaits_first_list = self.first_list_deadline(described).is_some();
        // The fast path: no link and none of Docker's networks has any name.
        if !awaits_first_list && described.ids_by_name.is_empty() && described.link_aliases.is_empty() {
            return false;
        }
        let Some(name) = name_in_address_query(query) else { return false };
        let endpoints = self.endpoints_in(sandbox);
        let ours = endpoints_that_may_yield(&endpoints, &name);

        // A new container waits only for a name that a link or one of Docker's networks has, so most first queries
        // never do.
        let has_undescribed_endpoint = ours.iter().any(|our| !described.by_endpoint.contains_key(&our.endpoint));
        let has_rival = described.ids_by_name.contains_key(&name) || described.link_aliases.contains(&name);
        has_undescribed_endpoint && (awaits_first_list || has_rival)
    }
}

/// The ways in which Docker's resolver reads a name, in its order: as a container's, and as `CONTAINER.NETWORK`.
fn names_in(name: &str) -> impl Iterator<Item = (&str, Option<&str>)> {
    let qualified = name.rmatch_indices('.').map(|(at, _)| (&name[..at], Some(&name[at + 1..])));
    [(name, None)].into_iter().chain(qualified)
}

/// A sandbox's endpoints whose networks have `name`. Empty if one of those networks keeps the name in any case.
fn endpoints_that_may_yield<'a>(endpoints: &'a [EndpointZone], name: &str) -> Vec<&'a EndpointZone> {
    let with_name: Vec<_> = endpoints.iter().filter(|our| our.zone.has(name)).collect();
    if with_name.iter().all(|our| our.is_ordered()) { with_name } else { Vec::new() }
}

/// Whether a container is a backend of a service that has `name` on the network of one of `ours`.
fn is_backend_behind(container: &EngineContainer, name: &str, ours: &[&EndpointZone]) -> bool {
    let Some(service) = &container.service else { return false };
    ours.iter().any(|our| our.zone.is_name_of_service(name, service))
}

impl DescribedContainers {
    /// The container that has these endpoints.
    fn container_of(&self, ours: &[EndpointZone]) -> Option<&Arc<EngineContainer>> {
        ours.iter().find_map(|our| self.by_endpoint.get(&our.endpoint))
    }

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

    fn remove(&mut self, id: &str) {
        let Some(container) = self.by_id.remove(id) else { return };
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
    }

    /// The addresses on `network` of the containers that have `name` there. `None` if none has.
    fn addresses_on(&self, network: &JoinedNetwork, name: &str) -> Option<Vec<IpAddr>> {
        let holders = self.holders_on(network, name);
        let places = holders.iter().flat_map(|holder| &holder.container.networks).filter(|it| it.id == network.id);
        let addresses: Vec<IpAddr> = places.flat_map(|place| &place.addresses).copied().collect();
        Some(addresses).filter(|addresses| !addresses.is_empty())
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
