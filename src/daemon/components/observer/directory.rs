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

use ipnet::IpNet;
use vxmesh_controlplane::compact::OrderBy;
use vxmesh_controlplane::node::{NamespaceId, NodeState, Sandbox};
use vxmesh_controlplane::tables::{
    EndpointLabels, EndpointLocation, EndpointRecord, EndpointsByAddress, Id, NetworkRecord,
};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::connections::LocalEndpointKey;
use vxmesh_datapath::core::policy::LanSubnets;
use vxmesh_datapath::wire::vxlan::Vni;

use super::named::{NamedParty, bare};
use super::refusals::RuleTexts;
use crate::api::{Party, PartyKind};
use crate::host::dns::DnsClient;

/// How long the name of a removed party is kept.
const NAME_RETENTION: Duration = Duration::from_secs(5 * 60);
const MAX_RETAINED_NAMES: usize = 20_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum PartyKey {
    Address(Vni, IpAddr),
    Container(LocalEndpointKey),
    Host(IpAddr),
    /// The senders of DNS queries.
    Sandbox(NamespaceId),
    Endpoint(Id),
}

/// The last holder of a key that has left it.
#[derive(Debug)]
struct DepartedParty {
    named: Arc<NamedParty>,
    left: Now,
    /// The holder before, and when it left.
    before: Option<(Arc<NamedParty>, Now)>,
}

/// A snapshot of all names in the tables.
#[derive(Debug, Default)]
pub(super) struct NameSnapshot {
    /// All but the addresses of endpoints.
    places: HashMap<PartyKey, Arc<NamedParty>>,
    /// Each network's name and endpoints.
    endpoints: HashMap<Vni, (String, EndpointsByAddress)>,
    /// This host's name.
    here: String,
    own_namespace: Option<NamespaceId>,
    /// The name of the node at each VTEP.
    nodes: HashMap<IpAddr, String>,
    services: HashMap<Id, String>,
    labels: EndpointLabels,
    subnets: Vec<(IpNet, Vni)>,
    lan: LanSubnets,
    /// This host's containers, the oldest first.
    local: Vec<Arc<NamedParty>>,
}

impl NameSnapshot {
    /// Copies the names of networks, hosts and local endpoints. `here` is this host's name, and `namespace` the
    /// daemon's.
    pub(super) fn take(node: &NodeState, here: &str, namespace: NamespaceId) -> NameSnapshot {
        let services = node.tables.services().map(|service| (service.id, service.name.clone())).collect();
        let mut snapshot = NameSnapshot {
            here: here.to_owned(),
            own_namespace: Some(namespace),
            labels: node.tables.endpoint_labels().clone(),
            services,
            lan: node.tables.lan().clone(),
            ..NameSnapshot::default()
        };

        for network in node.tables.networks() {
            snapshot.add_network(node, network);
        }
        snapshot.add_hosts(node);

        let mut local: Vec<&EndpointRecord> = node.tables.endpoints_here().collect();
        local.order_by(|a, b| (&a.created, &a.name, a.id).cmp(&(&b.created, &b.name, b.id)));
        for endpoint in local {
            snapshot.add_local(node, endpoint);
        }
        snapshot
    }

    /// Names each member's VTEP, and all addresses of this host.
    fn add_hosts(&mut self, node: &NodeState) {
        let replica = node.machine.replica();
        for id in replica.members().filter(|id| node.machine.holds_its_vtep(id)) {
            let Some(member) = replica.node(&id) else { continue };
            let party = bare(PartyKind::Host, member.name.clone());
            self.places.insert(PartyKey::Host(member.vtep), Arc::new(NamedParty::of(party, false)));
            self.nodes.insert(member.vtep, member.name.clone());
        }

        // `host:PORT` opens all of this host's addresses, not only its VTEP.
        let this_host = Arc::new(NamedParty::of(bare(PartyKind::Host, self.here.clone()), false));
        for ip in node.tables.own_addresses() {
            self.places.entry(PartyKey::Host(*ip)).or_insert_with(|| this_host.clone());
        }
    }

    /// Adds a local endpoint to the directory by which traffic reports name the ends (parties) of a connection. Call
    /// this for the oldest endpoint first: endpoints that share a sandbox are one container, which has the id of the
    /// oldest and the names of all.
    fn add_local(&mut self, node: &NodeState, endpoint: &EndpointRecord) {
        let Some(network) = node.tables.network_of(endpoint) else { return };
        let owner = LocalEndpointKey { vni: network.vni, mac: endpoint.mac };
        let mut named = NamedParty {
            container_id: Some(endpoint.id.to_string()),
            tap: Some(owner),
            ..self.container(endpoint, &network.name)
        };

        // Merge the endpoint with the others in its namespace, unless that is the host's. Unrelated TAPs share that
        // one: those of all VMs, and Docker's until it moves them.
        if let Some(attachment) = node.attachments.get(&endpoint.id)
            && !matches!(attachment.sandbox, Sandbox::Tap(_))
            && Some(attachment.namespace) != self.own_namespace
        {
            let container = self
                .places
                .entry(PartyKey::Sandbox(attachment.namespace))
                .and_modify(|oldest| Arc::make_mut(oldest).join(&named))
                .or_insert_with(|| Arc::new(named.clone()));
            named.container_id = container.container_id.clone();
        }

        let named = Arc::new(named);
        self.places.insert(PartyKey::Container(owner), named.clone());
        self.places.insert(PartyKey::Endpoint(endpoint.id), named.clone());
        self.local.push(named);
    }

    /// Adds a network's subnets, gateways, virtual IPs and endpoints.
    fn add_network(&mut self, node: &NodeState, network: &NetworkRecord) {
        for pool in &network.pools {
            self.subnets.push((pool.net, network.vni));
            let gateway = party_on_network(network, PartyKind::Gateway, "gateway");
            self.places.insert(PartyKey::Address(network.vni, pool.gateway), gateway);
        }

        for (ip, service) in node.tables.vip_holders(&network.id) {
            let service = party_on_network(network, PartyKind::Service, &service.name);
            self.places.insert(PartyKey::Address(network.vni, ip), service);
        }

        if let Some(endpoints) = node.tables.endpoints_by_address(&network.id) {
            self.endpoints.insert(network.vni, (network.name.clone(), endpoints.clone()));
        }
    }

    /// The endpoint with an address, and the name of its network.
    fn endpoint(&self, vni: Vni, ip: IpAddr) -> Option<(&EndpointRecord, &str)> {
        let (network, endpoints) = self.endpoints.get(&vni)?;
        Some((endpoints.get(&ip)?, network))
    }

    fn container(&self, endpoint: &EndpointRecord, network: &str) -> NamedParty {
        let node_name = match endpoint.holder {
            EndpointLocation::Here => Some(&self.here),
            EndpointLocation::Vtep(vtep) => self.nodes.get(&vtep),
        };
        let is_watched = node_name.is_some();
        let party = Party {
            kind: PartyKind::Container,
            name: endpoint.name.clone(),
            id: Some(endpoint.id.to_string()),
            network: Some(network.to_owned()),
            node_name: Some(node_name.cloned().unwrap_or_default()),
            service: endpoint.service.as_ref().and_then(|membership| self.services.get(&membership.service).cloned()),
        };
        NamedParty::of(party, is_watched).with_record(endpoint, self.labels.shared(&endpoint.id))
    }

    /// Takes the unchanged parties over from the snapshot before. Each retained connection keeps its parties alive, so
    /// the history would otherwise hold a copy of them for each attach and detach of the last hour.
    fn share_parties(&mut self, before: &NameSnapshot) {
        for (key, named) in &mut self.places {
            if let Some(same) = before.places.get(key).filter(|earlier| **earlier == *named) {
                *named = same.clone();
            }
        }

        for named in &mut self.local {
            let in_places = named.tap.and_then(|tap| self.places.get(&PartyKey::Container(tap)));
            if let Some(same) = in_places.filter(|other| **other == *named) {
                *named = same.clone();
            }
        }
    }

    /// The parties that have left their keys in the snapshot `next`.
    fn departed(&self, next: &NameSnapshot) -> Vec<(PartyKey, Arc<NamedParty>)> {
        let mut departed = Vec::new();
        for (key, named) in &self.places {
            let stays = next.places.get(key).is_some_and(|holder| holder.party.id == named.party.id);
            if !stays {
                departed.push((*key, named.clone()));
            }
        }

        let none = EndpointsByAddress::new(0);
        for (vni, (network, endpoints)) in &self.endpoints {
            endpoints.difference(next.endpoints.get(vni).map_or(&none, |(_, next)| next), |ip, endpoint| {
                if next.endpoint(*vni, *ip).is_none_or(|(new, _)| new.id != endpoint.id) {
                    departed.push((PartyKey::Address(*vni, *ip), Arc::new(self.container(endpoint, network))));
                }
            });
        }
        departed
    }
}

/// A network's gateway, or a service at its virtual IP.
fn party_on_network(network: &NetworkRecord, kind: PartyKind, name: &str) -> Arc<NamedParty> {
    let party = Party { network: Some(network.name.clone()), ..bare(kind, name.to_owned()) };
    // Hairpin: a container that is its own backend sees the virtual IP as its client.
    let is_watched = kind == PartyKind::Service;
    Arc::new(NamedParty::of(party, is_watched))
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
    /// This host's containers, the oldest first.
    pub(super) local: Vec<Arc<NamedParty>>,
    pub(super) rules: RuleTexts,
}

impl NameDirectory {
    pub(super) fn lan(&self) -> &LanSubnets {
        &self.current.lan
    }

    /// Makes `next` the current snapshot, and keeps the parties that it lacks for [`NAME_RETENTION`].
    pub(super) fn apply_snapshot(&mut self, mut next: NameSnapshot, now: Now) {
        for (key, named) in self.current.departed(&next) {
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
        self.local = std::mem::take(&mut next.local);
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
        for named in self.current.places.values().chain(departed) {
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
        self.current.places.get(&place).cloned()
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

    const IP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2));

    fn census(name: Option<&str>) -> NameSnapshot {
        let vni = Vni::new(7).unwrap();
        let place = |name: &str| {
            let party = Party { id: Some(name.into()), ..bare(PartyKind::Container, name.into()) };
            (PartyKey::Address(vni, IP), Arc::new(NamedParty::of(party, true)))
        };
        let subnets = vec![("10.0.0.0/24".parse().unwrap(), vni)];
        NameSnapshot { places: name.map(place).into_iter().collect(), subnets, ..NameSnapshot::default() }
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
