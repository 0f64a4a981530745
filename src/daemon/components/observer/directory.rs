//! Maps addresses to names, as of a given time. Connections are reported after the fact and addresses are reused, so
//! the names of removed endpoints are kept for a while.
//!
//! Other hosts' endpoints are many, and few of them talk to this host. They get their names when a connection needs
//! them, from a snapshot that shares the tables' records.

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use vxmesh_controlplane::tables::{EndpointRecord, EndpointsByAddress, Id};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::connections::LocalEndpointKey;
use vxmesh_datapath::core::policy::LanSubnets;
use vxmesh_datapath::wire::vxlan::Vni;

use super::local_names::LocalNames;
use super::named::{NamedParty, bare};
use super::refusals::RuleTexts;
use super::snapshot::{NameSnapshot, PartyKey};
use crate::api::PartyKind;
use crate::host::dns::DnsClient;

/// How long the name of a removed party is kept.
const NAME_RETENTION: Duration = Duration::from_secs(5 * 60);
const MAX_RETAINED_NAMES: usize = 20_000;

/// The last holder of a key that has left it.
#[derive(Debug)]
struct DepartedParty {
    named: Arc<NamedParty>,
    left: Now,
    /// The holder before, and when it left.
    before: Option<(Arc<NamedParty>, Now)>,
}

/// The current names, and those of the last few minutes.
#[derive(Debug, Default)]
pub(in crate::daemon) struct NameDirectory {
    current: NameSnapshot,
    /// The endpoints of `current` that connections have needed.
    named: RefCell<HashMap<Id, Arc<NamedParty>>>,
    /// Those of the snapshot before, which are used again if they have not changed.
    named_before: HashMap<Id, Arc<NamedParty>>,
    departed: HashMap<PartyKey, DepartedParty>,
    /// The keys of `departed` with the times at which they were left, in order.
    departures: VecDeque<(PartyKey, Now)>,
    pub(super) local: LocalNames,
    pub(super) rules: RuleTexts,
}

impl NameDirectory {
    pub(super) fn lan(&self) -> &LanSubnets {
        &self.current.lan
    }

    /// Makes `next` the current snapshot, and keeps the parties that it lacks for [`NAME_RETENTION`].
    pub(super) fn apply_snapshot(&mut self, mut next: NameSnapshot, now: Now) {
        let left_here = self.local.follow(&self.current, &next);
        for (key, named) in self.current.departed(&next).into_iter().chain(left_here) {
            let before = self.departed.remove(&key).map(|before| (before.named, before.left));
            self.departed.insert(key, DepartedParty { named, left: now, before });
            self.departures.push_back((key, now));
        }

        while let Some(&(key, left)) = self.departures.front()
            && (now >= left + NAME_RETENTION || self.departures.len() > MAX_RETAINED_NAMES)
        {
            self.departures.pop_front();
            if self.departed.get(&key).is_some_and(|departed| departed.left == left) {
                self.departed.remove(&key);
            }
        }

        next.share_parties(&self.current);
        self.current = next;
        // An attach makes several snapshots in a row, with no connection in between.
        if !self.named.get_mut().is_empty() {
            self.named_before = self.named.take();
        }
    }

    /// The local container that had this MAC at time `at`.
    pub(super) fn owner(&self, owner: LocalEndpointKey, at: Now) -> Option<Arc<NamedParty>> {
        self.at(PartyKey::Container(owner), at)
    }

    /// The local container that was this DNS client at time `at`.
    pub(super) fn dns_client(&self, client: &DnsClient, at: Now) -> Option<Arc<NamedParty>> {
        match client {
            DnsClient::Sandbox(namespace) => self.at(PartyKey::Sandbox(*namespace), at),
            DnsClient::Endpoint(id) => self.at(PartyKey::Endpoint(*id), at),
            DnsClient::Programs(_) => None,
        }
    }

    /// Whether an address is in a subnet of the cluster.
    pub(super) fn is_inside(&self, ip: &IpAddr) -> bool {
        self.current.subnets.iter().any(|(net, _)| net.contains(ip))
    }

    /// Visits all parties of the cluster and those that have left lately, some more than once.
    pub(super) fn each_party(&self, visit: &mut dyn FnMut(&NamedParty)) {
        let departed = self.departed.values().map(|departed| &departed.named);
        for named in self.current.places.values().chain(self.local.places.values()).chain(departed) {
            visit(named);
        }

        // Services without a virtual IP have no place.
        for name in self.current.services.values() {
            visit(&NamedParty::of(bare(PartyKind::Service, name.clone()), true));
        }

        let none = EndpointsByAddress::new(0);
        for (network, endpoints) in self.current.endpoints.values() {
            endpoints.difference(&none, |_, endpoint| visit(&self.current.container(endpoint, network)));
        }
    }

    /// Who had `ip` at time `at`, as seen from network `vni`. Other networks are searched too, because published ports
    /// connect them.
    pub(super) fn find(&self, vni: Vni, ip: IpAddr, at: Now) -> Result<Arc<NamedParty>, PartyKind> {
        if let Some(named) = self.at(PartyKey::Address(vni, ip), at) {
            return Ok(named);
        }
        let mut networks = self.current.subnets.iter().filter(|(net, _)| net.contains(&ip));
        match networks.clone().find(|(_, other)| *other == vni).or_else(|| networks.next()) {
            Some((_, vni)) => self.at(PartyKey::Address(*vni, ip), at).ok_or(PartyKind::Unknown),
            None if is_on_link(ip) => Err(PartyKind::Unknown),
            None => self.at(PartyKey::Host(ip), at).ok_or(PartyKind::Outside),
        }
    }

    fn at(&self, place: PartyKey, at: Now) -> Option<Arc<NamedParty>> {
        match self.departed.get(&place) {
            Some(DepartedParty { before: Some((named, left)), .. }) if at < *left => Some(named.clone()),
            Some(DepartedParty { named, left, .. }) if at < *left => Some(named.clone()),
            departed => self.holder(place).or_else(|| Some(departed?.named.clone())),
        }
    }

    fn holder(&self, place: PartyKey) -> Option<Arc<NamedParty>> {
        if let PartyKey::Address(vni, ip) = place
            && let Some((endpoint, network)) = self.current.endpoint(vni, ip)
        {
            let mut named = self.named.borrow_mut();
            return Some(named.entry(endpoint.id).or_insert_with(|| self.name_endpoint(endpoint, network)).clone());
        }
        self.local.places.get(&place).or_else(|| self.current.places.get(&place)).cloned()
    }

    fn name_endpoint(&self, endpoint: &EndpointRecord, network: &str) -> Arc<NamedParty> {
        let named = self.current.container(endpoint, network);
        match self.named_before.get(&endpoint.id) {
            Some(before) if **before == named => before.clone(),
            _ => Arc::new(named),
        }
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
    use crate::api::Party;

    const IP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2));

    fn census(name: Option<&str>) -> NameSnapshot {
        let vni = Vni::new(7).unwrap();
        let place = |name: &str| {
            let party = Party { id: Some(name.into()), ..bare(PartyKind::Container, name.into()) };
            (PartyKey::Address(vni, IP), Arc::new(NamedParty::of(party, true)))
        };
        let subnets = vec![("10.0.0.0/24".parse().unwrap(), vni)];
        NameSnapshot::with_places(name.map(place).into_iter().collect(), subnets)
    }

    #[test]
    fn an_unchanged_party_is_not_copied_for_each_snapshot() {
        let mut directory = NameDirectory::default();
        let mut party_in = |name| {
            directory.apply_snapshot(census(Some(name)), Now::ZERO);
            directory.find(Vni::new(7).unwrap(), IP, Now::ZERO).unwrap()
        };

        let first = party_in("web");

        assert!(Arc::ptr_eq(&first, &party_in("web")));
        assert_eq!(party_in("db").party.name, "db");
    }

    #[test]
    fn an_address_has_the_name_of_its_time() {
        let (mut directory, s) = (NameDirectory::default(), Duration::from_secs);
        let name = |directory: &NameDirectory, vni, ip, at| {
            let found = directory.find(Vni::new(vni).unwrap(), ip, s(at));
            found.map(|named| named.party.name.clone())
        };
        directory.apply_snapshot(census(Some("old")), s(1));
        directory.apply_snapshot(census(None), s(10));
        assert_eq!(name(&directory, 7, IP, 9).unwrap(), "old");
        directory.apply_snapshot(census(Some("new")), s(20));
        directory.apply_snapshot(census(Some("new")), s(30));
        assert_eq!(name(&directory, 7, IP, 9).unwrap(), "old");
        assert_eq!(name(&directory, 7, IP, 19).unwrap(), "new", "the census comes after the attach");
        assert_eq!(name(&directory, 8, IP, 21).unwrap(), "new", "from another network");
        directory.apply_snapshot(census(None), s(40));
        directory.apply_snapshot(census(None), s(40) + NAME_RETENTION);
        assert_eq!(name(&directory, 7, IP, 39), Err(PartyKind::Unknown));
        assert_eq!(name(&directory, 7, [192, 0, 2, 7].into(), 39), Err(PartyKind::Outside));
    }
}
