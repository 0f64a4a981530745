//! A snapshot of the names in the tables. It shares their records of endpoints, so each change can afford one.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use vxmesh_controlplane::node::{NamespaceId, NodeState, Sandbox};
use vxmesh_controlplane::tables::{
    EndpointLabels, EndpointLocation, EndpointRecord, EndpointsByAddress, Id, NetworkRecord,
};
use vxmesh_datapath::core::connections::LocalEndpointKey;
use vxmesh_datapath::core::policy::{Labels, LanSubnets};
use vxmesh_datapath::wire::vxlan::Vni;

use super::named::{NamedParty, bare};
use crate::api::{Party, PartyKind};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum PartyKey {
    Address(Vni, IpAddr),
    Container(LocalEndpointKey),
    Host(IpAddr),
    /// The senders of DNS queries.
    Sandbox(NamespaceId),
    Endpoint(Id),
}

/// What the names of a local endpoint are made from.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct LocalEndpoint {
    pub(super) id: Id,
    pub(super) record: Arc<EndpointRecord>,
    pub(super) labels: Option<Arc<Labels>>,
    /// The namespace of its container, unless that is the host's. Unrelated TAPs share that one: those of all VMs, and
    /// Docker's until it moves them.
    pub(super) sandbox: Option<NamespaceId>,
}

/// A snapshot of all names in the tables.
#[derive(Debug, Default)]
pub(super) struct NameSnapshot {
    /// Hosts, gateways and virtual IPs.
    pub(super) places: HashMap<PartyKey, Arc<NamedParty>>,
    /// Each network's name and endpoints.
    pub(super) endpoints: HashMap<Vni, (String, EndpointsByAddress)>,
    /// This host's name.
    here: String,
    /// The name of the node at each VTEP.
    nodes: HashMap<IpAddr, String>,
    /// The VNI and the name of each network.
    pub(super) networks: HashMap<Id, (Vni, String)>,
    pub(super) services: HashMap<Id, String>,
    labels: EndpointLabels,
    pub(super) subnets: Vec<(IpNet, Vni)>,
    pub(super) lan: LanSubnets,
    /// Sorted by id.
    pub(super) local: Vec<LocalEndpoint>,
}

impl NameSnapshot {
    /// Copies the names of networks, hosts and local endpoints. `here` is this host's name, and `namespace` the
    /// daemon's.
    pub(super) fn take(node: &NodeState, here: &str, namespace: NamespaceId) -> NameSnapshot {
        let services = node.tables.services().map(|service| (service.id, service.name.clone())).collect();
        let mut snapshot = NameSnapshot {
            here: here.to_owned(),
            labels: node.tables.endpoint_labels().clone(),
            services,
            lan: node.tables.lan().clone(),
            ..NameSnapshot::default()
        };

        for network in node.tables.networks() {
            snapshot.add_network(node, network);
        }
        snapshot.add_hosts(node);

        for record in node.tables.shared_endpoints_here() {
            let attachment = node.attachments.get(&record.id).filter(|it| !matches!(it.sandbox, Sandbox::Tap(_)));
            let sandbox = attachment.map(|it| it.namespace).filter(|sandbox| *sandbox != namespace);
            let labels = snapshot.labels.shared(&record.id);
            snapshot.local.push(LocalEndpoint { id: record.id, record: record.clone(), labels, sandbox });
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

    /// Adds a network's subnets, gateways, virtual IPs and endpoints.
    fn add_network(&mut self, node: &NodeState, network: &NetworkRecord) {
        self.networks.insert(network.id, (network.vni, network.name.clone()));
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
    pub(super) fn endpoint(&self, vni: Vni, ip: IpAddr) -> Option<(&EndpointRecord, &str)> {
        let (network, endpoints) = self.endpoints.get(&vni)?;
        Some((endpoints.get(&ip)?, network))
    }

    pub(super) fn container(&self, endpoint: &EndpointRecord, network: &str) -> NamedParty {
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
    pub(super) fn share_parties(&mut self, before: &NameSnapshot) {
        for (key, named) in &mut self.places {
            if let Some(same) = before.places.get(key).filter(|earlier| **earlier == *named) {
                *named = same.clone();
            }
        }
    }

    /// The parties that have left their keys in the snapshot `next`.
    pub(super) fn departed(&self, next: &NameSnapshot) -> Vec<(PartyKey, Arc<NamedParty>)> {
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

#[cfg(test)]
impl NameSnapshot {
    pub(super) fn with_places(places: HashMap<PartyKey, Arc<NamedParty>>, subnets: Vec<(IpNet, Vni)>) -> NameSnapshot {
        NameSnapshot { places, subnets, ..NameSnapshot::default() }
    }
}

/// A network's gateway, or a service at its virtual IP.
fn party_on_network(network: &NetworkRecord, kind: PartyKind, name: &str) -> Arc<NamedParty> {
    let party = Party { network: Some(network.name.clone()), ..bare(kind, name.to_owned()) };
    // Hairpin: a container that is its own backend sees the virtual IP as its client.
    let is_watched = kind == PartyKind::Service;
    Arc::new(NamedParty::of(party, is_watched))
}
