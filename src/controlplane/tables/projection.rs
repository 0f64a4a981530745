//! Builds the data plane's plan and the DNS zones from the records.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use vxmesh_datapath::core::collections::ranked_map::RankedMap;
use vxmesh_datapath::core::plan::{self, ForwardingTables, Plan, PortId};
use vxmesh_datapath::wire::vxlan::Vni;

use super::cache::{NetworkRuntime, PlanCache};
use super::index::rank;
use super::lookups::{LookupChange, NetworkLookups, change_hairpin_clients};
use super::{Id, NetworkRecord, Tables};
use crate::compact::{CollectBTree, OrderBy};
use crate::dns::{Availability, DnsZone, EndpointNames, ZoneEndpoint};

impl Tables {
    /// Makes the plan from the tables. Networks that have not changed since the last plan are
    /// shared with it.
    pub fn plan(&mut self) -> Plan {
        self.refresh_published();
        let live = self.live();
        let ids: BTreeSet<&Id> = live.iter().into_set();
        self.cache.lookups.retain(|id, _| ids.contains(id));

        let networks: Vec<_> = live.iter().filter_map(|id| self.planned(id)).collect();
        let plan = Plan::new(self.seed, self.underlay.vtep, networks)
            .with_policy(self.planned_policy(&live))
            .with_port_owners(self.ports.iter().map(|(id, port)| (*port, id.0)))
            .with_unopened(self.unopened_addresses())
            .with_hidden(self.hidden.clone())
            .with_guards(self.guards.clone())
            .with_partial_checksums(self.partial_checksums.iter().copied().filter(|_| !self.completes_checksums));

        if self.ingress_networks().is_empty() {
            self.cache.hairpin_clients = None;
            return plan;
        }
        let hairpin_clients = self.cache.hairpin_clients.take().unwrap_or_else(|| self.hairpin_clients());
        plan.with_hairpin_table(self.cache.hairpin_clients.insert(hairpin_clients).clone())
    }

    /// Whether a change of other hosts' endpoints, since the last plan and its zones, has touched what this host uses:
    /// a network of the plan, or published ports. The answer costs the same with any number of endpoints.
    pub(crate) fn has_changes_in_use(&self) -> bool {
        let PlanCache { networks, zones, lookups, published, .. } = &self.cache;
        let Some(published) = published else { return true };

        // The networks of the plan are those with lookup tables. A change drops the cached plan and zone of one.
        let has_touched_network = lookups.keys().any(|id| !networks.contains_key(id) || !zones.contains_key(id));
        // Each change of a backend marks its service, also one without ports.
        let is_portless_service = |id: &Id| self.services.get(id).is_some_and(|service| service.published.is_empty());
        has_touched_network || !published.stale.iter().all(is_portless_service)
    }

    /// Whether the plan lists the containers of all networks, because they may connect to published ports.
    pub fn plans_hairpin_clients(&self) -> bool {
        self.cache.hairpin_clients.is_some()
    }

    /// The addresses of this host's endpoints that have no TAP yet.
    fn unopened_addresses(&self) -> BTreeSet<(Vni, IpAddr)> {
        let mut addresses = BTreeSet::new();
        for endpoint in self.endpoints_here().filter(|endpoint| self.port(&endpoint.id).is_none()) {
            if let Some(network) = self.network_of(endpoint) {
                addresses.extend(endpoint.addresses.iter().map(|ip| (network.vni, *ip)));
            }
        }
        addresses
    }

    /// Sets the VTEPs of the nodes that take partial TCP checksums. Returns whether they have changed.
    pub(crate) fn set_partial_checksums(&mut self, vteps: BTreeSet<IpAddr>) -> bool {
        std::mem::replace(&mut self.partial_checksums, vteps) != self.partial_checksums
    }

    /// Whether all nodes get complete TCP checksums, also those that take partial ones.
    pub fn with_complete_checksums(self, completes_checksums: bool) -> Tables {
        Tables { completes_checksums, ..self }
    }

    /// A network in the data plane's form.
    fn planned(&mut self, id: &Id) -> Option<Arc<plan::NetworkPlan>> {
        if !self.cache.networks.contains_key(id) {
            let vips = self.vips_of(id);
            let network = self.networks.get(id)?;
            let NetworkRuntime { counters, meter, .. } = self.runtime.entry(*id).or_default().clone();
            let seed = self.seed;
            let vni = network.vni;
            let encrypted = if network.encrypted() { Some(counters) } else { None };
            let spec = plan::NetworkPlanSpec { encrypted, meter, vips, ..self.spec(network) };

            let NetworkLookups { forwarding, planned, .. } = self.lookups(id);
            let built = plan::NetworkPlan::with_tables(seed, vni, spec, forwarding.clone(), planned.as_deref());
            let built = planned.insert(Arc::new(built)).clone();
            self.cache.networks.insert(*id, built);
        }
        self.cache.networks.get(id).cloned()
    }

    /// The lookup tables of a network, which are built if it is new in the plan.
    fn lookups(&mut self, id: &Id) -> &mut NetworkLookups {
        self.cache.lookups.entry(*id).or_insert_with(|| {
            let forwarding = ForwardingTables::new(self.seed, self.runtime.entry(*id).or_default().holders.clone());
            let mut lookups = NetworkLookups { forwarding, names: EndpointNames::new(self.seed), planned: None };
            for endpoint in self.endpoints.of_network(*id) {
                let port = self.ports.get(&endpoint.id).copied();
                let (host, rotation) = (endpoint.host_state(&self.peer_states), endpoint.rotation(&self.drained));
                lookups.change(LookupChange::Add, endpoint, port, Availability { host, rotation });
            }
            for endpoint in self.absent.of_network(*id) {
                lookups.change_names(LookupChange::Add, endpoint, Availability::GONE);
            }
            lookups
        })
    }

    /// The addresses of all containers on non-internal networks, each with the VTEP of its host.
    fn hairpin_clients(&self) -> RankedMap<IpAddr, IpAddr> {
        let mut hairpin_clients = RankedMap::new(self.seed);
        let open = self.networks().filter(|network| !network.internal);
        for endpoint in open.flat_map(|network| self.endpoints.of_network(network.id)) {
            change_hairpin_clients(&mut hairpin_clients, LookupChange::Add, endpoint, self.underlay.vtep);
        }
        hairpin_clients
    }

    /// The DNS zones of all networks in the plan, by the network's id. Zones that have not changed
    /// since the last call are shared with it.
    pub fn zones(&mut self) -> BTreeMap<Id, Arc<DnsZone>> {
        let mut zones = BTreeMap::new();
        for id in self.live() {
            let zone = self.cache.zones.get(&id).cloned().or_else(|| self.zone(&id).map(Arc::new));
            zones.extend(zone.map(|zone| (id, zone)));
        }
        self.cache.zones.clone_from(&zones);
        zones
    }

    /// Whether a network in this host's plan needs egress.
    pub fn wants_exit(&self) -> bool {
        !self.open_to_host().is_empty() || self.local_networks().iter().any(|network| !network.internal)
    }

    /// The subnets that processes of this host can reach, because a container here is on the
    /// network.
    pub fn host_subnets(&self) -> BTreeSet<IpNet> {
        self.open_to_host().values().flat_map(|n| n.pools.iter().map(|pool| pool.net)).into_set()
    }

    /// The networks with containers here, except internal ones.
    pub fn open_to_host(&self) -> BTreeMap<&Id, &NetworkRecord> {
        let networks = self.taps_by_network.keys().filter_map(|id| self.networks.get(id)).filter(|n| !n.internal);
        networks.map(|n| (&n.id, n)).into_map()
    }

    /// The TAP `vxmesh0`.
    pub fn host_port(&self) -> Option<PortId> {
        self.egress.as_ref()?.host
    }

    /// The subnets of all networks.
    pub fn subnets(&self) -> Arc<[IpNet]> {
        self.networks.values().flat_map(|n| n.pools.iter().map(|p| p.net)).collect()
    }

    fn zone(&mut self, id: &Id) -> Option<DnsZone> {
        let mut endpoints = self.lookups(id).names.clone();
        let services = self.service_zones(id);
        let network = self.networks.get(id)?;
        let left_out = self.services_on(id).into_iter().filter(|service| !self.is_in_zone(network, service));
        for e in left_out.flat_map(|s| self.backends_on(&s.id, *id)).filter(|e| self.is_made(e)) {
            let named = ZoneEndpoint { name: &e.name, aliases: &e.aliases, addresses: &e.addresses };
            endpoints.remove(self.availability(e), rank(e), named);
        }
        Some(
            DnsZone::join(network.zone_name(), network.internal, endpoints, &services)
                .with_role(self.zone_role(network)),
        )
    }

    /// The networks for the plan, one for each VNI, because the data plane identifies networks by VNI. An encrypted
    /// network wins over an unencrypted one. Otherwise a member could expose an encrypted network's frames by
    /// giving its VNI to an unencrypted network.
    fn live(&self) -> Vec<Id> {
        let mut networks = self.local_networks();
        networks.dedup_by_key(|n| n.vni);
        networks.into_iter().map(|n| n.id).collect()
    }

    /// Networks that the plan leaves out, each with the network that has the same VNI and is in the
    /// plan.
    pub fn displaced(&self) -> Vec<(&NetworkRecord, &NetworkRecord)> {
        let networks = self.local_networks();
        let rivals = networks.chunk_by(|a, b| a.vni == b.vni);
        let behind = rivals.flat_map(|rivals| rivals[1..].iter().map(|other| (*other, rivals[0])));
        behind.collect()
    }

    /// Networks with a TAP here, and those with ingress through this host. Sorted by VNI, encrypted ones first,
    /// then by id.
    fn local_networks(&self) -> Vec<&NetworkRecord> {
        let mut ids: BTreeSet<&Id> = self.taps_by_network.keys().into_set();
        ids.extend(self.ingress_networks());
        let mut networks: Vec<&NetworkRecord> = ids.into_iter().filter_map(|id| self.networks.get(id)).collect();
        networks.order_by_key(|n| (n.vni, !n.encrypted(), &n.id));
        networks
    }

    /// Collects the settings and the local TAPs from which a network's plan is built. The caller adds the lookup
    /// tables, services and counters.
    fn spec(&self, network: &NetworkRecord) -> plan::NetworkPlanSpec {
        let mut ports = Vec::new();
        for endpoint in self.endpoints_here().filter(|endpoint| endpoint.network == network.id) {
            // An endpoint that is still being attached has no TAP.
            let Some(id) = self.port(&endpoint.id) else { continue };
            let machine = self.vms.contains(&endpoint.id);
            ports.push(plan::LocalPort { id, mac: endpoint.mac, addresses: endpoint.addresses.clone(), machine });
        }

        let published = self.cache.published.as_ref().and_then(|published| published.by_network.get(&network.id));
        plan::NetworkPlanSpec {
            mtu: self.underlay.configured_mtu(network),
            interface_mtu: Some(self.mtu(network)),
            subnets: network.subnets(),
            multicast: network.multicast(),
            ports,
            isolated: self.is_isolated(network),
            // A hidden host sends no plain VXLAN, and takes none.
            foreign: self.foreign(&network.id).into_iter().filter(|_| !self.hidden.is_own).collect(),
            narrow: self.low_path_mtus(network),
            outages: self.outages(network.id),
            // The exit is the configuration of egress, which is missing until the edge process is ready.
            exit: self.egress.clone().filter(|_| !network.internal),
            awaits_exit: self.egress.is_none() && !network.internal,
            published: published.cloned().unwrap_or_default(),
            ..plan::NetworkPlanSpec::default()
        }
    }
}
