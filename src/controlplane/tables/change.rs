//! Mutations of the tables. Each one invalidates the cached networks, zones and virtual IPs that it affects.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use vxmesh_datapath::core::plan::{self, PortId};

use super::lookups::{LookupChange, change_hairpin_clients};
use super::{EndpointRecord, Id, LocalUnderlay, NetworkRecord, Refusal, ServiceRecord, Tables};
use crate::dns::Availability;

impl Tables {
    /// Adds a network from the cluster's tables, or updates its record.
    pub fn put_network(&mut self, network: NetworkRecord) {
        if self.networks.get(&network.id) != Some(&network) {
            self.touch_network_record(&network.id, Some(network.internal));
            self.networks.insert(network.id, network);
        }
    }

    /// Invalidates all that depends on a network's record. `internal` is of the new record, if there is one.
    fn touch_network_record(&mut self, id: &Id, internal: Option<bool>) {
        self.published_version += 1;
        self.cache.touch_network(id);
        for service in self.services.values().filter(|service| service.is_on(id)) {
            self.cache.touch_service(Some(service));
        }

        let is_used = self.endpoints.of_network(*id).next().is_some();
        if is_used && self.networks.get(id).map(|network| network.internal) != internal {
            for endpoint in self.endpoints.of_network(*id) {
                self.cache.touch_endpoint(Some(endpoint));
            }
            self.cache.hairpin_clients = None;
        }
    }

    /// Changes an endpoint's record or its TAP, and keeps the lookup tables in step.
    fn change_endpoint<T>(&mut self, id: &Id, change: impl FnOnce(&mut Tables) -> T) -> T {
        self.change_lookups(id, LookupChange::Remove);
        let result = change(self);
        self.change_lookups(id, LookupChange::Add);
        result
    }

    pub(super) fn change_lookups(&mut self, id: &Id, change: LookupChange) {
        let Some(endpoint) = self.endpoints.get(id) else { return };
        self.cache.touch_endpoint(Some(endpoint));
        self.policy.change_tags(self.seed, change, endpoint);
        self.published_version += u64::from(self.has_published_ports(endpoint));
        if self.ports.contains_key(id) {
            self.policy.stale.insert(*id);
            count_tap(&mut self.taps_by_network, endpoint.network, change);
        }

        let availability = self.availability(endpoint);
        if let Some(lookups) = self.cache.lookups.get_mut(&endpoint.network) {
            lookups.change(change, endpoint, self.ports.get(id).copied(), availability);
        }
        let is_open = self.networks.get(&endpoint.network).is_some_and(|network| !network.internal);
        if let Some(hairpin_clients) = self.cache.hairpin_clients.as_mut().filter(|_| is_open) {
            change_hairpin_clients(hairpin_clients, change, endpoint, self.underlay.vtep);
        }
    }

    /// Whether an endpoint publishes ports, or its service does.
    fn has_published_ports(&self, endpoint: &EndpointRecord) -> bool {
        let service = endpoint.service.as_ref().and_then(|membership| self.services.get(&membership.service));
        !endpoint.published.is_empty() || service.is_some_and(|service| !service.published.is_empty())
    }

    /// As [`Tables::change_lookups`], for an absent endpoint.
    pub(super) fn change_reservation(&mut self, id: &Id, change: LookupChange) {
        let Some(endpoint) = self.absent.get(id) else { return };
        self.published_version += u64::from(self.has_published_ports(endpoint));
        self.cache.touch_endpoint(Some(endpoint));
        if let Some(lookups) = self.cache.lookups.get_mut(&endpoint.network) {
            lookups.change_names(change, endpoint, Availability::GONE);
        }
    }

    /// Returns whether the endpoint was absent.
    fn remove_reservation(&mut self, id: &Id) -> bool {
        self.change_reservation(id, LookupChange::Remove);
        self.absent.remove(id)
    }

    /// Removes an [unused](Tables::check_unused) network and its foreign VTEPs.
    pub fn remove_network(&mut self, id: &Id) {
        self.foreign.remove(id);
        self.touch_network_record(id, None);
        self.cache.lookups.remove(id);
        self.known.remove(id);
        self.runtime.remove(id);
        self.networks.remove(id);
    }

    /// Adds an endpoint from the cluster's tables, or updates its record. Returns whether the
    /// record has changed.
    pub fn put_endpoint(&mut self, endpoint: EndpointRecord) -> bool {
        let endpoint = endpoint.with_silence(&self.peer_states);
        let id = endpoint.id;
        if self.endpoints.get(&id) == Some(&endpoint) {
            return false;
        }
        self.remove_reservation(&id);
        self.change_endpoint(&id, |tables| tables.endpoints.insert(endpoint));
        true
    }

    /// Removes an endpoint's record. Returns whether there was one.
    pub(crate) fn remove_endpoint(&mut self, endpoint: &Id) -> bool {
        if self.remove_reservation(endpoint) {
            return true;
        }
        self.change_endpoint(endpoint, |tables| {
            tables.ports.remove(endpoint);
            tables.vms.remove(endpoint);
            tables.policy.labels.remove(endpoint);
            tables.policy.without_first_rules.remove(endpoint);
            tables.endpoints.remove(endpoint)
        })
    }

    /// Sets the data plane's number for a local endpoint's TAP. From now on, the endpoint is part
    /// of the plan.
    pub fn bind(&mut self, endpoint: &Id, port: PortId) {
        self.change_endpoint(endpoint, |tables| tables.ports.insert(*endpoint, port));
    }

    /// Records that an endpoint is a VM. Call this before [`Tables::bind`].
    pub fn note_machine(&mut self, endpoint: &Id) {
        self.vms.insert(*endpoint);
    }

    /// Takes a local endpoint out of the plan; its record stays.
    pub fn unbind(&mut self, endpoint: &Id) -> Option<PortId> {
        self.change_endpoint(endpoint, |tables| tables.ports.remove(endpoint))
    }

    /// Adds a service from the cluster's tables, or updates its record.
    pub fn put_service(&mut self, service: ServiceRecord) {
        self.remove_service(&service.id);
        self.cache.touch_service(Some(&service));
        self.cache.ingress_networks.insert(service.id, OnceLock::new());
        self.service_names.extend(name_keys(&service));
        self.services.insert(service.id, service);
    }

    /// Removes a service. Returns whether there was one.
    pub fn remove_service(&mut self, id: &Id) -> bool {
        self.published_version += 1;
        self.cache.touch_service(self.services.get(id));
        self.cache.ingress_networks.remove(id);

        let Some(removed) = self.services.remove(id) else { return false };
        for key in name_keys(&removed) {
            self.service_names.remove(&key);
        }
        true
    }

    /// Sets a service's virtual IPs on a network: one for each family of the network, or more if
    /// several hosts chose one at once. Returns whether they have changed.
    pub fn put_vips(&mut self, service: &Id, network: &Id, vips: BTreeSet<IpAddr>) -> bool {
        let place = (*network, *service);
        if self.vips(service, network).eq(&vips) {
            return false;
        }
        match vips.is_empty() {
            true => self.vips.remove(&place),
            false => self.vips.insert(place, vips),
        };
        self.published_version += 1;
        self.cache.touch_service(self.services.get(service));
        true
    }

    pub fn forget_vips(&mut self) {
        self.published_version += 1;
        self.vips.clear();
        self.cache.vips.clear();
    }

    /// Restores stored foreign VTEPs, which were checked when users added them.
    pub fn restore(&mut self, foreign: impl IntoIterator<Item = (Id, BTreeSet<IpAddr>)>) {
        self.foreign.extend(foreign);
        self.cache.networks.clear();
    }

    /// Adds a foreign VTEP; adding it again changes nothing.
    pub(crate) fn add_foreign(&mut self, network: &Id, vtep: IpAddr) -> Result<(), Refusal> {
        self.underlay.check_vtep(vtep)?;
        if let Some(encrypted) = self.networks.get(network).filter(|n| n.encrypted()) {
            return Err(Refusal::Conflict(format!(
                "network {} is encrypted, and only cluster members have its keys: create a network without --opt \
                 encrypted for VTEP {vtep}",
                encrypted.name
            )));
        }
        self.foreign.entry(*network).or_default().insert(vtep);
        self.cache.networks.remove(network);
        Ok(())
    }

    pub(crate) fn remove_foreign(&mut self, network: &Id, vtep: IpAddr) -> Result<(), Refusal> {
        let gone = self.foreign.get_mut(network).is_some_and(|all| all.remove(&vtep));
        if !gone {
            let name = self.network_name(network);
            return Err(Refusal::NotFound(format!(
                "network {name} has no foreign VTEP {vtep}: `vxmesh network inspect {name}` lists its VTEPs"
            )));
        }
        self.cache.networks.remove(network);
        Ok(())
    }

    /// Changes this host's VTEP and MTU.
    pub fn set_underlay(&mut self, underlay: LocalUnderlay) {
        self.underlay = underlay;
        self.published_version += 1;
        self.cache.hairpin_clients = None;
        self.cache.networks.clear();
    }

    /// Replaces the egress configuration. Returns whether it has changed.
    pub fn set_exit(&mut self, egress: Option<Arc<plan::Egress>>) -> bool {
        let changed = self.egress != egress;
        if changed {
            self.egress = egress;
            self.cache.networks.clear();
        }
        changed
    }
}

fn count_tap(taps_by_network: &mut BTreeMap<Id, usize>, network: Id, change: LookupChange) {
    let before = taps_by_network.remove(&network).unwrap_or(0);
    let count = match change {
        LookupChange::Add => before + 1,
        LookupChange::Remove => before - 1,
    };
    if count > 0 {
        taps_by_network.insert(network, count);
    }
}

/// A service's keys in [`Tables::service_names`].
fn name_keys(service: &ServiceRecord) -> impl Iterator<Item = (String, Id)> {
    service.aliases.iter().chain([&service.name]).map(|name| (name.to_ascii_lowercase(), service.id))
}
