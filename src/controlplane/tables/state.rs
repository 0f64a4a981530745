//! The state of the tables, and its lookups.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use vxmesh_datapath::core::collections::cow_map::CowMap;
use vxmesh_datapath::core::collections::map::SeededMap;
use vxmesh_datapath::core::hidden::HiddenHosts;
use vxmesh_datapath::core::peer_guard::PeerGuard;
use vxmesh_datapath::core::plan::{self, PortId};
use vxmesh_datapath::core::policy::LanSubnets;
use vxmesh_datapath::core::stats::encryption::EncryptionStats;
use vxmesh_datapath::core::stats::traffic::TrafficTotals;

use super::cache::{NetworkRuntime, PlanCache};
use super::index::{EndpointIndex, EndpointsByAddress};
use super::labels::EndpointLabels;
use super::policy_state::PolicyState;
use super::{EndpointLocation, EndpointRecord, Id, LocalUnderlay, NetworkRecord, ServiceRecord};
use crate::compact::OrderBy;
use crate::dns::Availability;
use crate::peer_state::PeerState;

/// All networks, endpoints and services that this host knows.
#[derive(Debug)]
pub struct Tables {
    pub(super) seed: u64,
    pub(super) underlay: LocalUnderlay,
    pub(super) networks: BTreeMap<Id, NetworkRecord>,
    pub(super) endpoints: EndpointIndex,
    /// Endpoints that only reserve their names and ports: see the module `absent`. None of them is in `endpoints`.
    pub(super) absent: EndpointIndex,
    /// Foreign VTEPs by network.
    pub(super) foreign: BTreeMap<Id, BTreeSet<IpAddr>>,
    /// Local endpoints that have a TAP.
    pub(super) ports: BTreeMap<Id, PortId>,
    /// How many of those each network has, if any.
    pub(super) taps_by_network: BTreeMap<Id, usize>,
    /// Local endpoints that are VMs.
    pub(super) vms: BTreeSet<Id>,
    /// The measured path MTU to each VTEP, in bytes of underlay packet.
    pub(super) path_mtus: BTreeMap<IpAddr, u16>,
    /// The state of each other host, by VTEP.
    pub(super) peer_states: BTreeMap<IpAddr, PeerState>,
    /// The hosts whose backends get no new flows.
    pub(super) drained: BTreeSet<EndpointLocation>,
    /// The VTEPs of nodes that take partial TCP checksums.
    pub(super) partial_checksums: BTreeSet<IpAddr>,
    /// Whether this host sends them none.
    pub(super) completes_checksums: bool,
    pub(super) hidden: Arc<HiddenHosts>,
    /// By the members' VTEPs. `None` until the cluster's entries have been read.
    pub(super) guards: Option<Arc<SeededMap<IpAddr, PeerGuard>>>,
    /// The LANs that other members have announced, by their VTEPs.
    pub(crate) remote_lans: BTreeMap<IpAddr, LanSubnets>,
    /// The VTEPs among `guards` to which all frames are sealed.
    pub(super) sealed_peers: BTreeSet<IpAddr>,
    /// The counters of each network that was ever in a plan.
    pub(super) runtime: BTreeMap<Id, NetworkRuntime>,
    pub(super) cache: PlanCache,
    /// The names that each network has or had, in lower case.
    pub(super) known: BTreeMap<Id, CowMap<Arc<str>, ()>>,
    pub(super) services: BTreeMap<Id, ServiceRecord>,
    /// The names and aliases of services, in lower case.
    pub(super) service_names: BTreeSet<(String, Id)>,
    /// Virtual IPs by network and service.
    pub(super) vips: BTreeMap<(Id, Id), BTreeSet<IpAddr>>,
    /// The egress configuration of networks that are not internal.
    pub(super) egress: Option<Arc<plan::Egress>>,
    pub(super) policy: PolicyState,
    /// See [`Tables::published_version`].
    pub(super) published_version: u64,
}

impl Tables {
    /// Creates tables without any records, for a host with this underlay. `seed` keys the hash tables of the plans.
    pub fn new(seed: u64, underlay: LocalUnderlay) -> Tables {
        Tables {
            seed,
            underlay,
            networks: BTreeMap::new(),
            endpoints: EndpointIndex::new(seed),
            absent: EndpointIndex::new(seed),
            foreign: BTreeMap::new(),
            ports: BTreeMap::new(),
            taps_by_network: BTreeMap::new(),
            vms: BTreeSet::new(),
            path_mtus: BTreeMap::new(),
            peer_states: BTreeMap::new(),
            drained: BTreeSet::new(),
            partial_checksums: BTreeSet::new(),
            completes_checksums: false,
            hidden: Arc::default(),
            guards: None,
            remote_lans: BTreeMap::new(),
            sealed_peers: BTreeSet::new(),
            runtime: BTreeMap::new(),
            cache: PlanCache::default(),
            known: BTreeMap::new(),
            services: BTreeMap::new(),
            service_names: BTreeSet::new(),
            vips: BTreeMap::new(),
            egress: None,
            policy: PolicyState { labels: EndpointLabels::new(seed), ..PolicyState::default() },
            published_version: 0,
        }
    }

    /// The network with exactly this id.
    pub fn get_network(&self, id: &Id) -> Option<&NetworkRecord> {
        self.networks.get(id)
    }

    /// The traffic counters of an encrypted network; `None` if there is no such network.
    pub fn encryption_counters(&self, network: &Id) -> Option<EncryptionStats> {
        if !self.networks.get(network)?.encrypted() {
            return None;
        }
        Some(self.runtime.get(network).map(|runtime| runtime.counters.read()).unwrap_or_default())
    }

    /// The traffic of this host's containers on a network.
    pub fn traffic(&self, network: &Id) -> TrafficTotals {
        self.runtime.get(network).map(|l| l.meter.read()).unwrap_or_default()
    }

    pub fn underlay(&self) -> LocalUnderlay {
        self.underlay
    }

    /// The configuration of egress and ingress, while the edge process is ready.
    pub fn egress(&self) -> Option<&plan::Egress> {
        self.egress.as_deref()
    }

    /// Rises with each change of networks, rules, and the services and endpoints that publish ports.
    pub fn published_version(&self) -> u64 {
        self.published_version
    }

    /// All networks, by id.
    pub fn networks(&self) -> impl Iterator<Item = &NetworkRecord> {
        self.networks.values()
    }

    /// All endpoints, local and remote, by id, without those of silent hosts.
    pub fn endpoints(&self) -> impl Iterator<Item = &EndpointRecord> {
        self.endpoints.values().filter(|e| !e.silent)
    }

    /// All endpoints of one network, without silent hosts' endpoints.
    pub fn endpoints_of<'a>(&'a self, network: &'a Id) -> impl Iterator<Item = &'a EndpointRecord> {
        self.endpoints.of_network(*network).filter(|e| !e.silent)
    }

    /// The endpoints of this host, by id.
    pub fn endpoints_here(&self) -> impl Iterator<Item = &EndpointRecord> {
        self.endpoints.here().map(Arc::as_ref)
    }

    /// As [`Tables::endpoints_here`], for a snapshot. A record that has not changed keeps its address.
    pub fn shared_endpoints_here(&self) -> impl Iterator<Item = &Arc<EndpointRecord>> {
        self.endpoints.here()
    }

    /// The endpoint with an address, unless its host is silent.
    pub fn endpoint_at(&self, network: &Id, ip: IpAddr) -> Option<&EndpointRecord> {
        self.endpoints_by_address(network)?.get(&ip).map(|e| &**e).filter(|e| !e.silent)
    }

    /// A network's endpoints, also those of silent hosts. `None` if there are none.
    pub fn endpoints_by_address(&self, network: &Id) -> Option<&EndpointsByAddress> {
        self.endpoints.by_address(network)
    }

    pub fn endpoint_labels(&self) -> &EndpointLabels {
        &self.policy.labels
    }

    /// The VTEPs of the other hosts with endpoints of a network, without silent hosts.
    pub fn vteps_with_endpoints(&self, network: Id) -> impl Iterator<Item = IpAddr> {
        self.endpoints.vteps(network).filter(|(_, silent)| !silent).map(|(vtep, _)| vtep)
    }

    /// The network of an endpoint.
    pub fn network_of(&self, endpoint: &EndpointRecord) -> Option<&NetworkRecord> {
        self.networks.get(&endpoint.network)
    }

    /// The endpoint with exactly this id, also of a silent host.
    pub fn get_endpoint(&self, id: &Id) -> Option<&EndpointRecord> {
        self.endpoints.get(id)
    }

    /// The foreign VTEPs of a network, in order.
    pub fn foreign(&self, network: &Id) -> BTreeSet<IpAddr> {
        self.foreign.get(network).cloned().unwrap_or_default()
    }

    /// The foreign VTEPs of all networks.
    pub fn all_foreign(&self) -> impl Iterator<Item = IpAddr> {
        self.foreign.values().flatten().copied()
    }

    /// All services, by id.
    pub fn services(&self) -> impl Iterator<Item = &ServiceRecord> {
        self.services.values()
    }

    /// The services that users see. A container engine's service may have left all networks, and
    /// keeps its record for a return.
    pub fn shown_services(&self) -> impl Iterator<Item = &ServiceRecord> {
        self.services().filter(|service| !service.networks.is_empty())
    }

    /// The services with this name or alias, in any case.
    pub(crate) fn services_called(&self, name: &str) -> impl Iterator<Item = &ServiceRecord> + use<'_> {
        let [first, last] = [Id::FIRST, Id::LAST].map(|id| (name.to_ascii_lowercase(), id));
        self.service_names.range(first..=last).filter_map(|(_, id)| self.services.get(id))
    }

    /// The services with this name, in any case. Only a partition can make them several.
    pub fn services_named(&self, name: &str) -> impl Iterator<Item = &ServiceRecord> + use<'_> {
        let name = name.to_owned();
        self.services_called(&name).filter(move |service| service.name.eq_ignore_ascii_case(&name))
    }

    /// The service with exactly this id.
    pub fn get_service(&self, id: &Id) -> Option<&ServiceRecord> {
        self.services.get(id)
    }

    /// The endpoints of a service on all networks, by id, without those of silent hosts.
    pub fn backends_of(&self, service: &Id) -> impl Iterator<Item = &EndpointRecord> {
        self.endpoints.of_service(service).filter(|e| !e.silent)
    }

    /// The endpoints of a service on one network, by id, without those of hosts that have been silent for long.
    pub(super) fn backends_on(&self, service: &Id, network: Id) -> impl Iterator<Item = &EndpointRecord> {
        let on_network = self.endpoints.of_service(service).filter(move |backend| backend.network == network);
        on_network.filter(|backend| !self.host_state(backend).is_gone())
    }

    /// The state of an endpoint's host, as far as it concerns the endpoint's network.
    pub fn host_state(&self, endpoint: &EndpointRecord) -> PeerState {
        // The VTEP of an absent endpoint may be a new host's by now.
        if endpoint.silent && self.absent.get(&endpoint.id).is_some() {
            return PeerState::GONE;
        }
        endpoint.host_state(&self.peer_states)
    }

    /// A service's virtual IPs on a network. The service keeps them when it leaves the network.
    pub fn vips(&self, service: &Id, network: &Id) -> impl Iterator<Item = &IpAddr> {
        self.vips.get(&(*network, *service)).into_iter().flatten()
    }

    /// What decides whether DNS gives out an endpoint's addresses.
    pub(super) fn availability(&self, endpoint: &EndpointRecord) -> Availability {
        Availability { host: self.host_state(endpoint), rotation: endpoint.rotation(&self.drained) }
    }

    /// Whether an endpoint's interface exists. An endpoint that is still being attached takes no
    /// traffic.
    pub fn is_made(&self, endpoint: &EndpointRecord) -> bool {
        endpoint.holder != EndpointLocation::Here || self.ports.contains_key(&endpoint.id)
    }

    /// The lowest free number for a local endpoint's TAP.
    pub fn free_port(&self) -> PortId {
        // There is one number more than ports, so at least one number is free.
        let mut used = vec![false; self.ports.len() + 1];
        for port in self.ports.values() {
            if let Some(used) = used.get_mut((port.0 - PortId::FIRST.0) as usize) {
                *used = true;
            }
        }
        let free = used.iter().position(|used| !used).unwrap_or_default();
        PortId(PortId::FIRST.0 + free as u32)
    }

    /// The number of a local endpoint's TAP.
    pub fn port(&self, endpoint: &Id) -> Option<PortId> {
        self.ports.get(endpoint).copied()
    }

    /// The local endpoint whose TAP has this number.
    pub fn port_owner(&self, port: PortId) -> Option<&Id> {
        self.ports.iter().find(|(_, p)| **p == port).map(|(id, _)| id)
    }

    /// The name of a network for a message, or the short id of an unknown network.
    pub(super) fn network_name(&self, id: &Id) -> String {
        self.networks.get(id).map_or_else(|| id.short(), |n| n.name.clone())
    }

    /// The services of a network, the oldest first.
    pub(super) fn services_on(&self, network: &Id) -> Vec<&ServiceRecord> {
        let mut services: Vec<&ServiceRecord> = self.services().filter(|s| s.is_on(network)).collect();
        services.order_by_key(|s| (&s.created, &s.id));
        services
    }
}
