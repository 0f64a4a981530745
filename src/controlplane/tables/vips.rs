//! Builds a network's services for the load balancer and for DNS.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use vxmesh_datapath::core::balance::{BackendHealth, FormerPort, Vip, VipBackend, VipSpec};

use super::cache::ServiceZone;
use super::{EndpointRecord, FormerTarget, Id, Mode, NetworkRecord, ServiceRecord, Tables};
use crate::compact::CollectBTree;
use crate::dns::{self, DnsZone};
use crate::peer_state::PeerState;

impl Tables {
    /// Returns a DNS zone for each service of a network, the oldest service first. Reuses the cached zones that are
    /// still valid.
    pub(super) fn service_zones(&mut self, network: &Id) -> Vec<Arc<DnsZone>> {
        let Some(network) = self.networks.get(network) else { return Vec::new() };
        let mut cache = std::mem::take(&mut self.cache.service_zones);
        let holders = self.vip_holders(&network.id);

        let mut zones = Vec::new();
        for service in self.services_on(&network.id) {
            if !self.is_in_zone(network, service) {
                continue;
            }

            // Other services and endpoints can take a virtual IP away, which does not invalidate the cached zone.
            let vips = self.vips_in_dns(network, service, &holders);
            let by_network = cache.entry(service.id).or_default();
            let zone = match by_network.remove(&network.id) {
                Some(cached) if cached.vips == vips => cached.zone,
                _ => Arc::new(self.service_zone(network, service, &vips)),
            };
            zones.push(zone.clone());
            by_network.insert(network.id, ServiceZone { vips, zone });
        }

        self.cache.service_zones = cache;
        zones
    }

    /// The virtual IPs that a service really has. `holders` is the result of [`Tables::vip_holders`].
    fn vips_in_dns(
        &self,
        network: &NetworkRecord,
        service: &ServiceRecord,
        holders: &BTreeMap<IpAddr, &ServiceRecord>,
    ) -> Vec<IpAddr> {
        let endpoints = self.endpoints.by_address(&network.id);
        let mut vips = Vec::new();
        for ip in valid_vips(network, self.vips(&service.id, &network.id)) {
            // As in the plan, an endpoint's address is not a service's.
            let is_endpoint = endpoints.is_some_and(|endpoints| endpoints.contains_key(&ip));
            if !is_endpoint && holders.get(&ip).is_some_and(|holder| holder.id == service.id) {
                vips.push(ip);
            }
        }
        vips
    }

    /// Builds the DNS zone of one service on one network. `NAME` has its virtual IPs or its backends, `tasks.NAME` the
    /// backends that take new flows, and `all.NAME` those that run, healthy or not.
    fn service_zone(&self, network: &NetworkRecord, service: &ServiceRecord, vips: &[IpAddr]) -> DnsZone {
        // A backend is left out if its host is lost, or must yield to the healthiest host of any backend.
        // `tasks` lists the backends that pass a filter.
        let best = self.best_backend_state(service, network.id, |_| true);
        let ready = self.tasks(network, service, |backend| {
            backend.takes_flows(service) && self.takes_new_clients(backend) && self.has_usable_host(backend, best)
        });

        // For `all.NAME`, only backends whose host does not answer gossip (`silent`) must pass that test. If no backend
        // is ready, their hosts are compared with the healthiest host of a running one.
        let all_running = self.endpoints.of_service(&service.id).filter(|e| e.network == network.id && is_running(e));
        let running_state = all_running.map(|backend| self.host_state(backend)).min().unwrap_or(PeerState::Sound);
        let running = self.tasks(network, service, |backend| {
            is_running(backend) && (!backend.silent || self.has_usable_host(backend, best.or(Some(running_state))))
        });

        // Preferred are the local backends with `--prefer-local`, or else those whose path is not lossy.
        let preferred = self.preferred_backends(service, network.id);

        let named = dns::ZoneService {
            name: &service.name,
            aliases: service.aliases_on(&network.id),
            vips: if service.mode == Mode::Vip { Some(vips.to_vec()) } else { None },
            tasks: ready,
            preferred: self.tasks(network, service, |backend| preferred.contains_key(&backend.id)),
            running,
            tasks_state: self.service_state(service, network.id),
            running_state,
            ports: service.published.iter().map(|port| (port.target, port.protocol)).collect(),
        };
        DnsZone::new(network.zone_name(), network.internal, [], [named])
    }

    /// The chosen ones of a service's endpoints.
    fn tasks<'a>(
        &'a self,
        network: &NetworkRecord,
        service: &ServiceRecord,
        is_chosen: impl Fn(&EndpointRecord) -> bool,
    ) -> Vec<dns::ZoneTask<'a>> {
        let mut tasks = Vec::new();
        for backend in self.backends_on(&service.id, network.id) {
            if self.is_made(backend) && is_chosen(backend) {
                let membership = backend.service.as_ref();
                let weight = membership.map_or(0, |membership| service.weight_of(&backend.id, membership));
                tasks.push(dns::ZoneTask { name: &backend.name, addresses: &backend.addresses, weight });
            }
        }
        tasks
    }

    /// The virtual IPs of a network as the data plane has them, each once.
    pub(super) fn vips_of(&mut self, network: &Id) -> Vec<Arc<Vip>> {
        let holders = self.vip_holders(network).into_iter();
        let holders: BTreeMap<IpAddr, Id> = holders.map(|(ip, s)| (ip, s.id)).into_map();
        let ids: BTreeSet<&Id> = holders.values().into_set();
        let mut vips = Vec::new();
        for id in ids {
            if !self.cache.vips.contains_key(id) {
                let built = self.build_vips(id);
                self.cache.vips.insert(*id, built);
            }
            let all = self.cache.vips.get(id).into_iter().flatten();
            let own = all.filter(|(of, vip)| of == network && holders.get(&vip.ip) == Some(id));
            vips.extend(own.map(|(_, vip)| vip.clone()));
        }
        vips
    }

    /// The service that has each virtual IP of a network. After a disk was lost, two services may
    /// name one address. The younger service then has it, because the older one may have been
    /// removed. All hosts with the same tables agree.
    pub fn vip_holders(&self, network: &Id) -> BTreeMap<IpAddr, &ServiceRecord> {
        let mut holders = BTreeMap::new();
        for service in self.services_on(network).into_iter().filter(|s| s.mode == Mode::Vip) {
            holders.extend(self.vips(&service.id, network).map(|ip| (*ip, service)));
        }
        holders
    }

    /// A service's virtual IPs on the networks where it has endpoints.
    pub fn vips_with_backends(&self, service: &Id) -> BTreeMap<Id, BTreeSet<IpAddr>> {
        let networks = self.backends_of(service).map(|backend| backend.network);
        let all = networks.map(|network| (network, self.vips(service, &network).copied().into_set()));
        all.filter(|(_, vips)| !vips.is_empty()).into_map()
    }

    /// A service's virtual IPs for the data plane, each with its network and a new version.
    fn build_vips(&mut self, id: &Id) -> Vec<(Id, Arc<Vip>)> {
        let Some(service) = self.services.get(id) else { return Vec::new() };
        let mut built = Vec::new();
        for network in service.networks.iter().filter_map(|id| self.networks.get(id)) {
            let preferred = self.preferred_backends(service, network.id).into_values();
            let preferred = preferred.flat_map(|backend| backend.addresses.iter().copied()).into_set();

            let vips = self.vips.get(&(network.id, *id)).into_iter().flatten();
            for ip in valid_vips(network, vips) {
                self.cache.vip_version += 1;
                let spec = VipSpec {
                    ip,
                    version: self.cache.vip_version,
                    scheduler: service.scheduler,
                    affinity: service.affinity.map(|s| Duration::from_secs(s.into())),
                    backends: self.backends_at(service, &network.id, ip),
                };
                let mut vip = Vip::preferring(spec, &preferred);
                vip.former_ports = self.former_ports(service, network.id);
                built.push((network.id, Arc::new(vip)));
            }
        }
        built
    }

    fn former_ports(&self, service: &ServiceRecord, network: Id) -> Vec<FormerPort> {
        let mut ports = Vec::new();
        for endpoint in self.backends_on(&service.id, network) {
            for &FormerTarget { protocol, target, former, .. } in service.engine.former_targets_of(&endpoint.id) {
                for &backend in &endpoint.addresses {
                    ports.push(FormerPort { backend, protocol: protocol.number(), target, former });
                }
            }
        }
        ports
    }

    /// A service's endpoints on a network that have an address of the family of `vip`.
    fn backends_at(&self, service: &ServiceRecord, network: &Id, vip: IpAddr) -> Vec<VipBackend> {
        let best = self.best_backend_state(service, *network, |backend| backend.has_family_of(vip));
        let has_live_backend = matches!(best, Some(PeerState::Sound | PeerState::Lossy));

        let mut backends = Vec::new();
        for endpoint in self.endpoints.of_service(&service.id) {
            if endpoint.network != *network || !self.is_made(endpoint) {
                continue;
            }
            let Some(membership) = &endpoint.service else { continue };
            let Some(&ip) = endpoint.addresses.iter().find(|ip| ip.is_ipv4() == vip.is_ipv4()) else { continue };

            let standing = match membership.standing {
                // As after a failed health check, UDP flows move, and connections stay.
                _ if has_live_backend && self.host_state(endpoint).has_failed() => BackendHealth::Unhealthy,
                _ if !self.has_usable_host(endpoint, best) => BackendHealth::Silent,
                BackendHealth::Ready if !self.takes_new_clients(endpoint) => BackendHealth::Draining,
                standing => standing,
            };
            backends.push(VipBackend { ip, weight: service.weight_of(&endpoint.id, membership), standing });
        }
        backends
    }
}

/// Whether a backend's container runs and is not being stopped, whatever its health.
fn is_running(endpoint: &EndpointRecord) -> bool {
    endpoint.service.as_ref().is_some_and(|membership| membership.standing != BackendHealth::Draining)
}

/// Keeps only addresses that can be virtual IPs of a network. Other hosts never choose the
/// gateway's address or one outside the subnets, but a hostile member might.
fn valid_vips<'a>(network: &NetworkRecord, vips: impl Iterator<Item = &'a IpAddr>) -> impl Iterator<Item = IpAddr> {
    vips.copied().filter(|ip| network.pool_of(*ip).is_some_and(|pool| pool.reserved(*ip).is_none()))
}
