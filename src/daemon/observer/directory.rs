//! Maps addresses to names, as of a given time. Connections are reported after the fact and addresses are reused, so
//! the names of removed endpoints are kept for a while.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;

use crate::api::{Party, PartyKind};
use crate::core::Now;
use crate::core::cluster::release::Release;
use crate::core::connections::LocalEndpointKey;
use crate::core::node::NodeState;
use crate::core::tables::{EndpointLocation, EndpointRecord, NetworkRecord};
use crate::wire::vxlan::Vni;

/// How long the name of a removed party is kept.
const NAME_RETENTION: Duration = Duration::from_secs(5 * 60);
const MAX_RETAINED_NAMES: usize = 20_000;

/// A container, service, gateway or host.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct NamedParty {
    pub(super) party: Party,
    /// Whether some node reports the connections that this party opens. Nodes of version 0.1 do not.
    pub(super) is_watched: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum PartyKey {
    Address(Vni, IpAddr),
    Container(LocalEndpointKey),
    Host(IpAddr),
}

#[derive(Debug)]
struct PartySlot {
    named: Arc<NamedParty>,
    /// When the party was removed.
    left: Option<Now>,
    /// The key's previous holder, and when it was removed.
    before: Option<(Arc<NamedParty>, Now)>,
}

/// A snapshot of all names in the tables.
#[derive(Debug, Default)]
pub(super) struct NameSnapshot {
    places: Vec<(PartyKey, Arc<NamedParty>)>,
    subnets: Vec<(IpNet, Vni)>,
    /// This host's containers, the oldest first.
    local: Vec<Arc<NamedParty>>,
}

impl NameSnapshot {
    /// `here` is this host's name.
    pub(super) fn take(host: &NodeState, here: &str) -> NameSnapshot {
        let mut census = NameSnapshot::default();
        host.tables.networks().for_each(|network| census.add_network(host, network));
        let mut local = Vec::new();
        for endpoint in host.tables.endpoints() {
            let Some(network) = host.tables.network_of(endpoint) else { continue };
            let named = container(host, here, endpoint, network);
            let places = endpoint.addresses.iter().map(|ip| PartyKey::Address(network.vni, *ip));
            census.places.extend(places.map(|place| (place, named.clone())));
            if endpoint.holder == EndpointLocation::Here {
                let owner = LocalEndpointKey { vni: network.vni, mac: endpoint.mac };
                census.places.push((PartyKey::Container(owner), named.clone()));
                local.push((&endpoint.created, named));
            }
        }
        local.sort_unstable_by(|a, b| (a.0, &a.1.party).cmp(&(b.0, &b.1.party)));
        census.local = local.into_iter().map(|(_, named)| named).collect();
        for id in host.machine.replica().members() {
            let Some(node) = host.machine.replica().node(&id) else { continue };
            let party = bare(PartyKind::Host, host.machine.name_of(&id));
            census.places.push((PartyKey::Host(node.vtep), Arc::new(NamedParty { party, is_watched: false })));
        }
        census
    }

    fn add_network(&mut self, host: &NodeState, network: &NetworkRecord) {
        let named = |kind, name: &str| {
            let party = Party { network: Some(network.name.clone()), ..bare(kind, name.to_owned()) };
            // Hairpin: a container that is its own backend sees the virtual IP as its client.
            Arc::new(NamedParty { party, is_watched: kind == PartyKind::Service })
        };
        for pool in &network.pools {
            self.subnets.push((pool.net, network.vni));
            let gateway = named(PartyKind::Gateway, "gateway");
            self.places.push((PartyKey::Address(network.vni, pool.gateway), gateway));
        }
        for (ip, service) in host.tables.vip_holders(&network.id) {
            let service = named(PartyKind::Service, &service.name);
            self.places.push((PartyKey::Address(network.vni, ip), service));
        }
    }
}

fn container(host: &NodeState, here: &str, endpoint: &EndpointRecord, network: &NetworkRecord) -> Arc<NamedParty> {
    let node = host.other_node_of(endpoint);
    let service = endpoint.service.as_ref().and_then(|b| host.tables.get_service(&b.service));
    let party = Party {
        kind: PartyKind::Container,
        name: endpoint.name.clone(),
        id: Some(endpoint.id.to_string()),
        network: Some(network.name.clone()),
        node_name: Some(node.map_or_else(|| here.to_owned(), |node| host.machine.name_of(&node))),
        service: service.map(|service| service.name.clone()),
    };
    let is_watched = node.is_none_or(|node| host.machine.release_of(&node) > Release::FIRST);
    Arc::new(NamedParty { party, is_watched })
}

/// A party with nothing but a name.
pub(super) fn bare(kind: PartyKind, name: String) -> Party {
    Party { kind, name, id: None, network: None, node_name: None, service: None }
}

/// The current names, and those of the last few minutes.
#[derive(Debug, Default)]
pub(super) struct NameDirectory {
    slots: HashMap<PartyKey, PartySlot>,
    subnets: Vec<(IpNet, Vni)>,
    /// This host's containers, the oldest first.
    pub(super) local: Vec<Arc<NamedParty>>,
}

impl NameDirectory {
    /// Applies a new snapshot.
    pub(super) fn follow(&mut self, NameSnapshot { places, subnets, local }: NameSnapshot, now: Now) {
        let mut before = std::mem::take(&mut self.slots);
        for (place, named) in places {
            let before = match before.remove(&place) {
                Some(slot) if slot.named.party.id == named.party.id => slot.before,
                Some(slot) => Some((slot.named, slot.left.unwrap_or(now))),
                None => None,
            };
            self.slots.insert(place, PartySlot { named, left: None, before });
        }
        before.values_mut().for_each(|slot| slot.left = slot.left.or(Some(now)));
        let gone = before.into_iter().filter(|(_, slot)| slot.left.is_some_and(|at| now < at + NAME_RETENTION));
        self.slots.extend(gone.take(MAX_RETAINED_NAMES));
        (self.subnets, self.local) = (subnets, local);
    }

    /// The local container that had this MAC at time `at`.
    pub(super) fn owner(&self, owner: LocalEndpointKey, at: Now) -> Option<&Arc<NamedParty>> {
        self.at(PartyKey::Container(owner), at)
    }

    /// Who had `ip` at time `at`, as seen from network `vni`. Other networks are searched too, because published ports
    /// connect them.
    pub(super) fn find(&self, vni: Vni, ip: IpAddr, at: Now) -> Result<&Arc<NamedParty>, PartyKind> {
        if let Some(named) = self.at(PartyKey::Address(vni, ip), at) {
            return Ok(named);
        }
        let mut networks = self.subnets.iter().filter(|(net, _)| net.contains(&ip));
        match networks.clone().find(|(_, other)| *other == vni).or_else(|| networks.next()) {
            Some((_, vni)) => self.at(PartyKey::Address(*vni, ip), at).ok_or(PartyKind::Unknown),
            None if is_on_link(ip) => Err(PartyKind::Unknown),
            None => self.at(PartyKey::Host(ip), at).ok_or(PartyKind::Outside),
        }
    }

    fn at(&self, place: PartyKey, at: Now) -> Option<&Arc<NamedParty>> {
        let slot = self.slots.get(&place)?;
        let before = slot.before.as_ref().filter(|(_, until)| at < *until);
        Some(before.map_or(&slot.named, |(named, _)| named))
    }
}

/// Whether packets to an address are never routed off their network.
fn is_on_link(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_multicast() || ip.is_broadcast() || ip.is_unspecified(),
        IpAddr::V6(ip) => ip.is_multicast() || ip.is_unicast_link_local() || ip.is_unspecified(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2));

    fn census(name: Option<&str>) -> NameSnapshot {
        let vni = Vni::new(7).unwrap();
        let place = |name: &str| {
            let party = Party { id: Some(name.into()), ..bare(PartyKind::Container, name.into()) };
            (PartyKey::Address(vni, IP), Arc::new(NamedParty { party, is_watched: true }))
        };
        let subnets = vec![("10.0.0.0/24".parse().unwrap(), vni)];
        NameSnapshot { places: name.map(place).into_iter().collect(), subnets, local: Vec::new() }
    }

    #[test]
    fn an_address_has_the_name_of_its_time() {
        let (mut directory, s) = (NameDirectory::default(), Duration::from_secs);
        let name = |directory: &NameDirectory, vni, ip, at| {
            let found = directory.find(Vni::new(vni).unwrap(), ip, s(at));
            found.map(|named| named.party.name.clone())
        };
        directory.follow(census(Some("old")), s(1));
        directory.follow(census(None), s(10));
        assert_eq!(name(&directory, 7, IP, 9).unwrap(), "old");
        directory.follow(census(Some("new")), s(20));
        directory.follow(census(Some("new")), s(30));
        assert_eq!(name(&directory, 7, IP, 9).unwrap(), "old");
        assert_eq!(name(&directory, 7, IP, 19).unwrap(), "new", "the census comes after the attach");
        assert_eq!(name(&directory, 8, IP, 21).unwrap(), "new", "from another network");
        directory.follow(census(None), s(40));
        directory.follow(census(None), s(40) + NAME_RETENTION);
        assert_eq!(name(&directory, 7, IP, 39), Err(PartyKind::Unknown));
        assert_eq!(name(&directory, 7, [192, 0, 2, 7].into(), 39), Err(PartyKind::Outside));
    }
}
