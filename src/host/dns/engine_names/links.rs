//! A container's links: `--link`, or Compose's `links`.
//!
//! They come before all networks. Docker's resolver knows them too, so a link never changes who answers. Where we do,
//! it chooses the containers.

use std::collections::BTreeSet;
use std::net::IpAddr;

use vxmesh_controlplane::dns::name_in_address_query;
use vxmesh_controlplane::node::NamespaceId;

use super::{DescribedContainers, EndpointZone, EngineContainer, EngineNames, JoinedNetwork, is_backend_behind};

/// A service of a Compose file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ComposeService {
    pub(crate) project: String,
    pub(crate) name: String,
}

/// A container, and its place on one network.
type NetworkMember<'a> = (&'a EngineContainer, &'a JoinedNetwork);

impl EngineNames {
    /// If `query` asks for the alias of one of the container's links, alone or as `alias.network`, returns the
    /// addresses of its targets. `None` also if those are gone: the name then means what it would without the link.
    ///
    /// A target is always a container of this host, as in Docker. In the cluster, its name may also be that of
    /// another host's replica, or another project's alias.
    pub(in crate::host::dns) fn resolve_link(&self, sandbox: NamespaceId, query: &[u8]) -> Option<Vec<IpAddr>> {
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

impl JoinedNetwork {
    /// The alias and the targets of the link that `name` means here: `alias`, or `alias.network`.
    fn link_called(&self, name: &str) -> Option<(&String, &BTreeSet<String>)> {
        let unqualified = || name.strip_suffix(&self.name.to_ascii_lowercase())?.strip_suffix('.');
        self.links.get_key_value(name).or_else(|| self.links.get_key_value(unqualified()?))
    }
}

impl DescribedContainers {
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
}
