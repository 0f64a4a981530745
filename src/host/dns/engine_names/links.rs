//! A container's links: `--link`, or Compose's `links`.
//!
//! They come before all networks. Docker's resolver knows them too, so a link never changes who answers. Where we do,
//! it chooses the containers. The exception is a link with a target that takes no new clients, which Docker cannot
//! know.

use std::collections::BTreeSet;
use std::net::IpAddr;

use vxmesh_controlplane::dns::name_in_address_query;
use vxmesh_controlplane::node::NamespaceId;
use vxmesh_controlplane::rotation::Rotation;

use super::{
    ComposeService, DescribedContainers, EndpointZone, EngineContainer, EngineNames, JoinedNetwork, is_backend_behind,
};

/// A container, and its place on one network.
type NetworkMember<'a> = (&'a EngineContainer, &'a JoinedNetwork);

/// A client's links with one alias on one network.
struct Link<'a> {
    alias: &'a str,
    /// Those that are or were on this host. One that is down has no addresses.
    targets: Vec<&'a EngineContainer>,
    /// The client's networks on which the alias may lead to them, the preferred one first.
    networks: Vec<&'a JoinedNetwork>,
}

/// Where a link leads.
struct LinkAnswer {
    addresses: Vec<IpAddr>,
    /// Whether Docker's resolver would give a container that takes no new clients.
    differs_from_docker: bool,
}

impl EngineNames {
    /// If `query` asks for the alias of one of the container's links, alone or as `alias.network`, returns the
    /// addresses of its targets. They are empty while the targets are down: the name then does not exist. `None` also
    /// if no target was ever on this host: the name then means what it would without the link.
    ///
    /// A target is always a container of this host, as in Docker. In the cluster, its name may also be that of
    /// another host's replica, or another project's alias.
    pub(in crate::host::dns) fn resolve_link(&self, sandbox: NamespaceId, query: &[u8]) -> Option<Vec<IpAddr>> {
        self.link_answer(sandbox, query).map(|answer| answer.addresses)
    }

    /// Whether `query` asks for the alias of a link, and Docker's resolver would give the right containers for it.
    pub(in crate::host::dns) fn is_link_as_in_docker(&self, sandbox: NamespaceId, query: &[u8]) -> bool {
        self.link_answer(sandbox, query).is_some_and(|answer| !answer.differs_from_docker)
    }

    fn link_answer(&self, sandbox: NamespaceId, query: &[u8]) -> Option<LinkAnswer> {
        let described = self.described.borrow();
        let endpoints = self.endpoints_in(sandbox);
        let client = described.container_of(&endpoints)?;
        if client.networks.iter().all(|network| network.links.is_empty()) {
            return None;
        }

        let name = name_in_address_query(query)?;
        let ours = Vec::from_iter(&endpoints);
        let with_name = networks_with_name(client, &ours, &name);
        let mut is_target_down = false;
        for network in &client.networks {
            let Some((alias, targets)) = network.link_called(&name) else { continue };
            let targets = targets.iter().filter_map(|target| described.container_called(target, network)).collect();
            // The name stays on the network that has it without the link, since rules may admit only that subnet.
            let networks = [&with_name[..], &[network]].concat();
            let linked = described.follow(&Link { alias, targets, networks });

            // Compose links a service's name to its backends. Clients must still get the virtual IP.
            if linked.iter().any(|(container, _)| is_backend_behind(container, alias, &ours)) {
                continue;
            }
            if let Some(answer) = self.answer_with(&linked, client, &ours) {
                return Some(answer);
            }
            is_target_down |= !linked.is_empty();
        }

        // As in Docker, a link hides its name only on the networks that have the link.
        let lacks_link = |network: &&JoinedNetwork| network.link_called(&name).is_none();
        if !is_target_down || with_name.first().is_some_and(lacks_link) {
            return None;
        }
        let on_bridge = client.networks.iter().filter(lacks_link).find_map(|it| described.addresses_on(it, &name));
        Some(LinkAnswer { addresses: on_bridge.unwrap_or_default(), differs_from_docker: false })
    }

    /// The addresses of the `linked` containers that take new clients, or else of those that drain. A link to a standby
    /// leads to the holder of its names. `None` if all are down.
    fn answer_with(
        &self,
        linked: &[NetworkMember<'_>],
        client: &EngineContainer,
        ours: &[&EndpointZone],
    ) -> Option<LinkAnswer> {
        let out_of_rotation = self.out_of_rotation.load();
        let rotation =
            |place: &JoinedNetwork| out_of_rotation.get(&place.endpoint).copied().unwrap_or(Rotation::Active);
        let running = || linked.iter().map(|(_, place)| *place).filter(|place| !place.addresses.is_empty());
        let best = running().map(rotation).min()?;

        if best == Rotation::Standby {
            let addresses = linked.iter().find_map(|standby| addresses_of_holder(*standby, client, ours));
            return Some(LinkAnswer { addresses: addresses.unwrap_or_default(), differs_from_docker: true });
        }
        let chosen = running().filter(|place| rotation(place) == best);
        Some(LinkAnswer {
            addresses: chosen.flat_map(|place| &place.addresses).copied().collect(),
            differs_from_docker: running().any(|place| rotation(place) != best),
        })
    }

    /// Records what a link needs to know of a container while that is down. `None` if it has been removed.
    pub(crate) fn update_link_target(&self, id: &str, container: Option<EngineContainer>) {
        // Wakes nobody, since no query waits for this.
        self.described.send_if_modified(|described| {
            described.link_targets.update(id, container, &described.by_id);
            false
        });
    }
}

/// The addresses of a standby's Compose service, on the network that it shares with the `client`.
fn addresses_of_holder(
    (standby, place): NetworkMember<'_>,
    client: &EngineContainer,
    ours: &[&EndpointZone],
) -> Option<Vec<IpAddr>> {
    let own_place = client.networks.iter().find(|network| network.id == place.id)?;
    let our = ours.iter().find(|our| our.endpoint == own_place.endpoint)?;
    Some(our.zone.addresses_of(&standby.compose_service.as_ref()?.name.to_ascii_lowercase()))
}

/// The `client`'s places on those of `ours` that have `name`, in the order of our resolver.
fn networks_with_name<'a>(client: &'a EngineContainer, ours: &[&EndpointZone], name: &str) -> Vec<&'a JoinedNetwork> {
    let mut with_name: Vec<_> = ours.iter().filter(|our| our.zone.has(name)).collect();
    with_name.sort_by_key(|our| our.zone.rank_in_engine());
    with_name.iter().filter_map(|our| client.networks.iter().find(|network| network.endpoint == our.endpoint)).collect()
}

impl ComposeService {
    /// Whether `alias` has the form of those that Compose adds unasked to a link to this service: `db-1`, `shop-db-1`.
    fn is_numbered_alias(&self, alias: &str) -> bool {
        ['-', '_'].into_iter().any(|separator| {
            let Some((stem, number)) = alias.rsplit_once(separator) else { return false };
            let stem_in_project = stem.strip_prefix(&format!("{}{separator}", self.project));
            let is_service = |stem: &str| stem.eq_ignore_ascii_case(&self.name);
            number.parse::<u32>().is_ok() && (is_service(stem) || stem_in_project.is_some_and(is_service))
        })
    }
}

impl EngineContainer {
    /// The container with its place on a network that another container has joined.
    fn as_member_of(&self, network: &JoinedNetwork) -> Option<NetworkMember<'_>> {
        // A container that has never started may know its networks only by name.
        let is_there =
            |place: &&JoinedNetwork| place.id == network.id || (place.id.is_empty() && place.name == network.name);
        Some((self, self.networks.iter().find(is_there)?))
    }
}

impl JoinedNetwork {
    /// The alias and the targets of the link that `name` means here: `alias`, or `alias.network`.
    fn link_called(&self, name: &str) -> Option<(&String, &BTreeSet<String>)> {
        let unqualified = || name.strip_suffix(&self.name.to_ascii_lowercase())?.strip_suffix('.');
        self.links.get_key_value(name).or_else(|| self.links.get_key_value(unqualified()?))
    }
}

impl DescribedContainers {
    /// The containers that a link leads to, each on the network whose addresses the client gets.
    fn follow<'a>(&'a self, link: &Link<'a>) -> Vec<NetworkMember<'a>> {
        // Compose's links to a scaled service can lack replicas, and mix up their names: `shop-web-3:shop-web-1`. So if
        // the service has the name anyway, the link only hides the namesakes outside its project.
        if let Some(namesakes) = link.networks.iter().find_map(|network| self.namesakes_in_project(link, network)) {
            return namesakes;
        }

        // `links: [redis]` must not take the name of a service `redis-1`, not even while that one is down.
        let is_numbered = |service: &ComposeService| service.is_numbered_alias(link.alias);
        let targets = link.targets.iter().filter(|target| !target.compose_service.as_ref().is_some_and(is_numbered));
        targets.filter_map(|target| link.networks.iter().find_map(|network| target.as_member_of(network))).collect()
    }

    /// The containers of the targets' Compose project that have a link's alias on `network` without the link. `None`
    /// unless one of them belongs to a target's service.
    fn namesakes_in_project(&self, link: &Link<'_>, network: &JoinedNetwork) -> Option<Vec<NetworkMember<'_>>> {
        let services: Vec<_> = link.targets.iter().filter_map(|target| target.compose_service.as_ref()).collect();
        let is_alias = |name: &String| name.eq_ignore_ascii_case(link.alias);

        let mut namesakes = Vec::new();
        let mut has_linked_service = false;
        for (container, place) in self.members_of(network) {
            let Some(own) = &container.compose_service else { continue };
            let has_name = is_alias(&container.name) || place.aliases.iter().any(is_alias);
            if has_name && services.iter().any(|service| service.project == own.project) {
                namesakes.push((container, place));
                has_linked_service |= services.contains(&own);
            }
        }
        has_linked_service.then_some(namesakes)
    }

    /// The container that a link on `network` means by `target`: one that runs there, or else one that is down.
    fn container_called(&self, target: &str, network: &JoinedNetwork) -> Option<&EngineContainer> {
        let down = self.link_targets.all().filter_map(|container| container.as_member_of(network));
        let (container, _) = self.members_of(network).chain(down).find(|(container, place)| {
            container.name.eq_ignore_ascii_case(target) || place.dns_names.iter().any(|name| name == target)
        })?;
        Some(container)
    }

    fn members_of<'a>(&'a self, network: &JoinedNetwork) -> impl Iterator<Item = NetworkMember<'a>> {
        self.by_id.values().filter_map(|container| container.as_member_of(network))
    }
}
