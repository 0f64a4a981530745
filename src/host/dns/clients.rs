//! Who on this host can send DNS queries, and which names each of them sees.
//!
//! An endpoint asks its network's gateway, and sees that network's zone. A sandbox asks a socket of ours inside it, and
//! sees the zones of all its endpoints. Each attach publishes a new list, so that is flat and quick to make, and a
//! client's view is put together for each query.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::dns::gate::GatedPort;
use vxmesh_controlplane::dns::{DnsView, DnsZone};
use vxmesh_controlplane::node::{NamespaceId, NodeState};
use vxmesh_controlplane::tables::Id;
use vxmesh_datapath::core::collections::differences::differences;
use vxmesh_datapath::core::plan::PortId;
use vxmesh_datapath::core::policy::EndpointPolicy;

use super::client::DnsClient;

/// What DNS needs to know of a local endpoint.
#[derive(Debug, PartialEq)]
struct DnsEndpoint {
    id: Id,
    sandbox: NamespaceId,
    network: Id,
    /// `None` while it is being attached or detached.
    port: Option<PortId>,
    is_internal: bool,
    /// Whether dockerd has made it.
    is_of_engine: bool,
    /// Whether an engine has named its container.
    has_container: bool,
    policy: Option<PlannedRules>,
    /// The container's search domain.
    domain: Option<String>,
    /// The upstream resolvers that the container was started with.
    resolvers: Vec<IpAddr>,
}

/// An endpoint's rules. They keep their address from plan to plan until they change.
#[derive(Debug)]
struct PlannedRules(Arc<EndpointPolicy>);

impl PartialEq for PlannedRules {
    fn eq(&self, other: &PlannedRules) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

#[derive(Debug)]
struct DnsNetwork {
    zone: Arc<DnsZone>,
    /// A gateway's answer must fit.
    mtu: u16,
}

/// One of our endpoints in a sandbox, with the names of its network.
#[derive(Debug)]
pub(super) struct EndpointZone {
    pub(super) endpoint: Id,
    pub(super) zone: Arc<DnsZone>,
    /// Whether dockerd has made the endpoint, and will describe it.
    pub(super) is_of_engine: bool,
}

/// The upstream resolvers that a container was started with.
pub(super) struct OwnResolvers {
    pub(super) addresses: Vec<IpAddr>,
    /// Whether the container is Docker's, whose resolver asks them from within the container.
    pub(super) is_of_engine: bool,
}

/// The switch's ports behind one DNS client.
pub(super) struct ClientPorts {
    pub(super) ports: Vec<GatedPort>,
    /// Whether the client has egress. An engine may have given its container egress that is not ours.
    pub(super) has_egress: bool,
}

/// A snapshot of all DNS clients.
#[derive(Debug, Default)]
pub(super) struct DnsClients {
    /// Sorted by id.
    endpoints: Vec<DnsEndpoint>,
    /// Sorted, each with its index in `endpoints`.
    by_sandbox: Vec<(NamespaceId, usize)>,
    by_port: Vec<(PortId, usize)>,
    /// Those in the plan.
    networks: BTreeMap<Id, DnsNetwork>,
    /// The subnets of all networks.
    subnets: Arc<[IpNet]>,
    /// The TAP `vxmesh0`, by which the host's own programs ask.
    host_port: Option<PortId>,
    /// The gateways that answer those, each with its network.
    host_gateways: BTreeMap<IpAddr, Id>,
}

impl DnsClients {
    pub(super) fn of(node: &mut NodeState) -> DnsClients {
        let zones = node.tables.zones();
        let tables = &node.tables;

        let mut networks = BTreeMap::new();
        for (id, zone) in zones {
            networks.extend(tables.get_network(&id).map(|network| (id, DnsNetwork { zone, mtu: tables.mtu(network) })));
        }

        let host_port = tables.host_port();
        let mut host_gateways = BTreeMap::new();
        for (id, network) in tables.open_to_host() {
            if host_port.is_some() && networks.contains_key(id) {
                host_gateways.extend(network.pools.iter().map(|pool| (pool.gateway, *id)));
            }
        }
        let subnets = tables.subnets();
        DnsClients { networks, subnets, host_port, host_gateways, ..DnsClients::with_endpoints(dns_endpoints(node)) }
    }

    fn with_endpoints(endpoints: Vec<DnsEndpoint>) -> DnsClients {
        let indexed = || endpoints.iter().enumerate();
        let mut by_sandbox = Vec::from_iter(indexed().map(|(index, endpoint)| (endpoint.sandbox, index)));
        let mut by_port = Vec::from_iter(indexed().filter_map(|(index, endpoint)| Some((endpoint.port?, index))));
        by_sandbox.sort_unstable();
        by_port.sort_unstable();
        DnsClients { endpoints, by_sandbox, by_port, ..DnsClients::default() }
    }

    /// A host with one sandbox, and a network for each of its endpoints.
    #[cfg(test)]
    pub(super) fn of_sandbox(sandbox: NamespaceId, zones: Vec<EndpointZone>) -> DnsClients {
        let endpoints = zones.iter().map(|our| DnsEndpoint {
            id: our.endpoint,
            sandbox,
            network: our.endpoint,
            port: None,
            is_internal: false,
            is_of_engine: our.is_of_engine,
            has_container: false,
            policy: None,
            domain: None,
            resolvers: Vec::new(),
        });
        let networks = zones.iter().map(|our| (our.endpoint, DnsNetwork { zone: our.zone.clone(), mtu: 1450 }));
        DnsClients { networks: networks.into_map(), ..DnsClients::with_endpoints(endpoints.collect()) }
    }

    /// The clients whose [`DnsClients::ports_of`] may differ from those `before`.
    pub(super) fn changed_since(&self, before: &DnsClients) -> BTreeSet<DnsClient> {
        let changed = differences(&before.endpoints, &self.endpoints, |endpoint| &endpoint.id).into_iter();
        changed.flat_map(|endpoint| [DnsClient::Sandbox(endpoint.sandbox), DnsClient::Endpoint(endpoint.id)]).into_set()
    }

    /// The client behind a TAP, and its MTU. On the host's own TAP, the gateway's address identifies the network.
    pub(super) fn at(&self, port: PortId, gateway: IpAddr) -> Option<(DnsClient, u16)> {
        if self.host_port == Some(port) {
            let network = self.host_gateways.get(&gateway)?;
            return Some((DnsClient::Programs(*network), self.networks.get(network)?.mtu));
        }

        let found = self.by_port.binary_search_by_key(&port, |(port, _)| *port).ok()?;
        let endpoint = &self.endpoints[self.by_port[found].1];
        Some((DnsClient::Endpoint(endpoint.id), self.networks.get(&endpoint.network)?.mtu))
    }

    /// The names that a client may resolve. `None` if it is not attached.
    pub(super) fn view(&self, client: &DnsClient) -> Option<DnsView> {
        if let DnsClient::Programs(network) = client {
            return self.view_of_host(network);
        }

        let endpoints = self.endpoints_of(client);
        let attached = endpoints.iter().filter(|endpoint| endpoint.port.is_some());
        let zones = self.zones_of(attached.map(|endpoint| &endpoint.network));
        if zones.is_empty() {
            return None;
        }

        let view = DnsView::new(zones, self.subnets.clone());
        Some(match client {
            // A VM, which asks at its network's gateway.
            DnsClient::Endpoint(_) => view.of_machine(),
            // A container whose engine has a resolver too, which gets the queries that ours refuses.
            _ if endpoints.iter().any(|endpoint| endpoint.is_of_engine) => view.of_engine(),
            _ => view.in_domain(endpoints.iter().rev().find_map(|endpoint| endpoint.domain.as_deref())),
        })
    }

    /// The names that the gateway of `network` gives to the host: those of all networks that the host reaches.
    fn view_of_host(&self, network: &Id) -> Option<DnsView> {
        let open = self.host_gateways.values().into_set();
        let own = self.networks.get(network).filter(|_| open.contains(network))?;
        Some(DnsView::new(self.zones_of(open.into_iter()), self.subnets.clone()).of_host(&own.zone))
    }

    /// Each zone once, even if a sandbox has several endpoints on its network.
    fn zones_of<'a>(&self, networks: impl Iterator<Item = &'a Id>) -> Vec<Arc<DnsZone>> {
        let mut zones = Vec::new();
        for DnsNetwork { zone, .. } in networks.filter_map(|id| self.networks.get(id)) {
            if !zones.iter().any(|known| Arc::ptr_eq(known, zone)) {
                zones.push(zone.clone());
            }
        }
        zones
    }

    pub(super) fn endpoint_zones(&self, sandbox: NamespaceId) -> Vec<EndpointZone> {
        let with_zone = |endpoint: &DnsEndpoint| {
            let zone = self.networks.get(&endpoint.network)?.zone.clone();
            Some(EndpointZone { endpoint: endpoint.id, zone, is_of_engine: endpoint.is_of_engine })
        };
        self.in_sandbox(sandbox).filter_map(with_zone).collect()
    }

    pub(super) fn ports_of(&self, client: &DnsClient) -> ClientPorts {
        let mut found = ClientPorts { ports: Vec::new(), has_egress: false };
        for endpoint in self.endpoints_of(client) {
            let Some(port) = endpoint.port else { continue };
            let policy = endpoint.policy.as_ref().map(|rules| rules.0.clone());
            found.ports.push(GatedPort { port, internal: endpoint.is_internal, policy });
            found.has_egress |= !endpoint.is_internal || endpoint.is_of_engine || endpoint.has_container;
        }
        found
    }

    /// What is stored of a container's own resolvers. One that dockerd has described has a list, if only an empty one.
    pub(super) fn own_resolvers(&self, sandbox: NamespaceId) -> Option<OwnResolvers> {
        let has_list = |it: &&DnsEndpoint| !it.resolvers.is_empty() || (it.is_of_engine && it.has_container);
        let endpoint = self.in_sandbox(sandbox).rfind(has_list)?;
        Some(OwnResolvers { addresses: endpoint.resolvers.clone(), is_of_engine: endpoint.is_of_engine })
    }

    fn endpoints_of(&self, client: &DnsClient) -> Vec<&DnsEndpoint> {
        match client {
            DnsClient::Sandbox(sandbox) => self.in_sandbox(*sandbox).collect(),
            DnsClient::Endpoint(id) => {
                let found = self.endpoints.binary_search_by(|endpoint| endpoint.id.cmp(id));
                Vec::from_iter(found.map(|index| &self.endpoints[index]))
            }
            DnsClient::Programs(_) => Vec::new(),
        }
    }

    fn in_sandbox(&self, sandbox: NamespaceId) -> impl DoubleEndedIterator<Item = &DnsEndpoint> {
        let first = self.by_sandbox.partition_point(|(other, _)| *other < sandbox);
        let end = self.by_sandbox.partition_point(|(other, _)| *other <= sandbox);
        self.by_sandbox[first..end].iter().map(|(_, index)| &self.endpoints[*index])
    }
}

fn dns_endpoints(node: &NodeState) -> Vec<DnsEndpoint> {
    let tables = &node.tables;
    let mut endpoints = Vec::with_capacity(node.attachments.len());
    for endpoint in tables.endpoints_here() {
        let id = endpoint.id;
        let Some((attachment, network)) = node.attachments.get(&id).zip(tables.network_of(endpoint)) else { continue };
        endpoints.push(DnsEndpoint {
            id,
            sandbox: attachment.namespace,
            network: network.id,
            port: tables.port(&id),
            is_internal: network.internal,
            is_of_engine: attachment.engine,
            has_container: endpoint.container.is_some(),
            policy: tables.endpoint_policy(&id).map(PlannedRules),
            domain: attachment.origin.as_ref().and_then(|origin| origin.domain.clone()),
            resolvers: attachment.resolvers.clone(),
        });
    }
    endpoints
}
