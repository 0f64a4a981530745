//! The record that a service of Swarm should have in the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::{
    EndpointRecord, EngineServiceState, Id, MAX_NETWORK_ALIASES, Mode, NetworkRecord, Published, ServiceCreate,
    ServiceRecord, Tables,
};
use vxmesh_datapath::core::balance::BackendHealth;
use vxmesh_datapath::core::limits::abridge::abridge;

use super::objects::{SwarmService, SwarmTask};
use super::{balancing, target_ports};
use crate::engine::docker::ids;
use crate::engine::docker::proxy::{PUBLISH_LABEL, PUBLISH_LABEL_FORMS};
use crate::engine::settings;

/// The most weights in a service's own entry. Further ones are in its extension.
const MAX_DRAINING_IN_ENTRY: usize = 64;
/// The most further endpoints that drain. They take three quarters of their extension, and aliases the rest.
const MAX_DRAINING_IN_EXTENSION: usize = 1500;

const ONLY_DOCKER_BALANCES: &str = "ignores its load-balancing labels, because it is not on a vxmesh network and \
    its ports are published by Docker: create the service in the vxmesh Docker context";

/// Virtual IPs by network.
pub(super) type ServiceVips = BTreeMap<Id, BTreeSet<IpAddr>>;

/// A service as it should be.
#[derive(Clone, Debug)]
pub(super) struct WantedService {
    pub(super) record: ServiceRecord,
    pub(super) vips: ServiceVips,
}

/// Our network for one of Swarm's, if the cluster knows it.
pub(super) fn find_network<'a>(tables: &'a Tables, id: &str) -> Option<&'a NetworkRecord> {
    ids::networks(id).iter().find_map(|id| tables.get_network(id))
}

impl WantedService {
    /// Translates the Swarm service `listed` into the record that vxmesh should have for it. The record is `None` if
    /// the service has never been on a network of vxmesh. Also returns the faults: what vxmesh cannot do for the
    /// service, each as the end of a sentence that begins with its name.
    ///
    /// `stopping` are the service's tasks that are to stop, or have stopped, and `outdated` its containers of earlier
    /// specifications. `swarm` is the swarm's id. If the kernel has IPVS (`has_ip_vs`), dockerd opens the published
    /// ports that it knows of itself, and vxmesh only the others.
    pub(super) fn of(
        tables: &Tables,
        (swarm, has_ip_vs): (&str, bool),
        listed: &SwarmService,
        stopping: &[&SwarmTask],
        outdated: &BTreeSet<&str>,
    ) -> (Option<WantedService>, Vec<String>) {
        let ports = listed.mesh_ports(has_ip_vs);
        let mut wanted = WantedService::on_networks(tables, listed, ports.of_vxmesh);
        let service = &mut wanted.record;
        service.engine.opened_by_docker = ports.of_docker;

        let mut faults = apply_service_labels(listed, service);
        faults.extend(bound_port_faults(listed, service));

        if service.networks.is_empty() {
            let has_record = tables.get_service(&service.id).is_some();
            if !has_record {
                // The service is left to Docker, so any load balancing labels of vxmesh have no effect.
                faults.extend(ignored_balancing_fault(service));
                return (None, faults);
            }
            // The service has left its last network of vxmesh. Close its ports, but keep the record: it may join a
            // network again, and a removed record can never be written again.
            service.published.clear();
        }

        faults.extend(malformed_ports_label_fault(listed));
        faults.extend(apply_task_states(service, tables, listed, stopping));
        // After an update from `8080:80` to `8080:81`, the outdated containers still listen on port 80.
        service.engine.former_targets = target_ports::former_targets(tables, service, outdated);

        service.engine.swarm = swarm.to_owned();
        // Cut the record to what a replicated entry can hold. What is lost becomes a fault.
        fit_to_cluster(service, &mut faults);
        (Some(wanted), faults)
    }

    /// Builds the basic record for the Swarm service `listed`: its name, its `published` ports, and the vxmesh networks
    /// that it is on, with its aliases and virtual IPs there. Networks of other drivers only set a flag.
    fn on_networks(tables: &Tables, listed: &SwarmService, published: Vec<Published>) -> WantedService {
        let id = ids::service(&listed.id);
        let mut networks = Vec::new();
        let mut engine = EngineServiceState::default();
        for attachment in listed.networks() {
            let Some(network) = find_network(tables, &attachment.target) else {
                engine.has_foreign_networks = true;
                continue;
            };
            networks.push(network.id);
            if let Some(aliases) = attachment.aliases.as_ref().filter(|aliases| !aliases.is_empty()) {
                engine.aliases.insert(network.id, aliases.clone());
            }
        }

        let mut vips = listed_vips(tables, listed, &networks);
        if !published.is_empty() {
            // Swarm moves a service to another network at once, but its containers one by one. Keep an old network and
            // its virtual IPs while containers are left there, so that the published ports still reach them.
            for (network, old_vips) in tables.vips_with_backends(&id) {
                if !networks.contains(&network) {
                    networks.push(network);
                    vips.insert(network, old_vips);
                }
            }
        }

        let request = ServiceCreate {
            name: listed.spec.name.clone(),
            mode: if vips.is_empty() { Mode::Dnsrr } else { Mode::Vip },
            published,
            ..Default::default()
        };
        let record = ServiceRecord { engine, ..request.record(id, listed.created_at.clone(), networks) };
        WantedService { record, vips }
    }

    /// The tables may have further virtual IPs: only an earlier leader can delete those that it has written.
    pub(super) fn is_in(&self, tables: &Tables) -> bool {
        let id = &self.record.id;
        let mut all_vips = self.vips.iter().flat_map(|(network, vips)| vips.iter().map(move |ip| (network, ip)));
        tables.get_service(id) == Some(&self.record)
            && all_vips.all(|(network, ip)| tables.vips(id, network).any(|known| known == ip))
    }

    /// The service with only those ports that it has already. `None` if it wants no others.
    pub(super) fn without_new_ports(&self, tables: &Tables) -> Option<WantedService> {
        let open: BTreeSet<&Published> =
            tables.get_service(&self.record.id).iter().flat_map(|s| &s.published).into_set();
        let mut fewer = self.clone();
        fewer.record.published.retain(|port| open.contains(port));
        if fewer.record.published.len() < self.record.published.len() { Some(fewer) } else { None }
    }
}

/// Copies the load balancing options from the labels of `listed` into its record. Returns the faults of its labels.
fn apply_service_labels(listed: &SwarmService, service: &mut ServiceRecord) -> Vec<String> {
    let mut faults = balancing::apply(listed, service);
    faults.extend(settings::check_service_labels(listed.spec.labels.keys()).err());
    faults
}

/// Records whether the service is meant to have no tasks, and drains its `stopping` tasks, so that they get no new
/// connections. Returns the fault if those are too many.
fn apply_task_states(
    service: &mut ServiceRecord,
    tables: &Tables,
    listed: &SwarmService,
    stopping: &[&SwarmTask],
) -> Option<String> {
    service.engine.is_dormant = is_dormant(tables, &service.id, listed, stopping);
    let drained = drained_backends(tables, &service.id, stopping);
    drain(service, &drained)
}

/// The fault of a service without a record whose balancing labels have no effect, because Docker opens its ports. For
/// other services, `status` finds that in the record.
fn ignored_balancing_fault(service: &ServiceRecord) -> Option<String> {
    let is_ignored = service.has_balancing_options() && !service.engine.opened_by_docker.is_empty();
    if is_ignored { Some(ONLY_DOCKER_BALANCES.to_owned()) } else { None }
}

/// The fault of a service whose label with the published ports cannot be parsed.
fn malformed_ports_label_fault(listed: &SwarmService) -> Option<String> {
    let label = abridge(listed.malformed_label()?);
    Some(format!("has no valid ports in its label {PUBLISH_LABEL}={label}: {PUBLISH_LABEL_FORMS}"))
}

/// The faults of a label's bound ports. The context refuses these, but dockerd's own socket does not.
fn bound_port_faults(listed: &SwarmService, service: &ServiceRecord) -> Vec<String> {
    let Some(bound) = listed.ports_in_label().into_iter().find(|port| port.bind.is_some()) else { return Vec::new() };
    let mut faults = Vec::new();

    if let Some(Published { published, protocol, .. }) = listed.exposed_bound_port() {
        faults.push(format!(
            "has an address for port {}/{protocol} in its label {PUBLISH_LABEL}, but also publishes that port on all \
             addresses: remove it from the service's ports, or from the label",
            published.unwrap_or_default()
        ));
    }

    if service.networks.is_empty() {
        faults.push(format!(
            "cannot open port {bound}, because it is not on a vxmesh network: update the service in the vxmesh Docker \
             context"
        ));
    } else if listed.is_dnsrr() {
        faults.push(format!("cannot open port {bound} without a virtual IP: use --endpoint-mode vip"));
    }
    faults
}

/// Whether a service is meant to have no tasks: it is a job, is scaled to 0, or has run to completion.
fn is_dormant(tables: &Tables, id: &Id, listed: &SwarmService, stopping: &[&SwarmTask]) -> bool {
    listed.needs_no_tasks() || (listed.has_completed(stopping) && tables.backends_of(id).next().is_none())
}

/// The virtual IPs that Swarm has given a service on these networks.
fn listed_vips(tables: &Tables, listed: &SwarmService, networks: &[Id]) -> ServiceVips {
    let mut vips = ServiceVips::new();
    for vip in listed.endpoint.vips.iter().flatten() {
        if let Some(network) = find_network(tables, &vip.network)
            && networks.contains(&network.id)
            && let Ok(net) = vip.addr.parse::<IpNet>()
        {
            vips.entry(network.id).or_default().insert(net.addr());
        }
    }
    vips
}

/// Cuts a record to what the cluster's entries can hold, and adds a fault for what is lost.
fn fit_to_cluster(service: &mut ServiceRecord, faults: &mut Vec<String>) {
    if service.engine.aliases.values().any(|aliases| aliases.len() > MAX_NETWORK_ALIASES) {
        faults.push(format!(
            "has more than {MAX_NETWORK_ALIASES} aliases on one network, so all.ALIAS does not resolve for the extra \
             ones: remove some aliases"
        ));
    }

    let bounded = service.engine.clone().bounded();
    if bounded.former_targets != service.engine.former_targets {
        faults.push(
            "has too many old tasks, so vxmesh cannot track all their target ports: let the update finish".to_owned(),
        );
    }
    service.engine = bounded;
}

/// The backends of the `stopping` tasks, unless no other one is ready. Swarm also gives up the tasks of a node that has
/// only missed its heartbeats, and may have no other node for them. A task that does stop is drained by its signal.
fn drained_backends(tables: &Tables, service: &Id, stopping: &[&SwarmTask]) -> Vec<Id> {
    let containers = stopping.iter().filter_map(|task| task.running_container()).into_set();
    let mut drained = Vec::new();
    let mut has_other_ready = false;
    for backend in tables.backends_of(service) {
        if backend.container.as_deref().is_some_and(|id| containers.contains(id)) {
            drained.push(backend.id);
        } else if is_ready(tables, backend) {
            has_other_ready = true;
        }
    }
    if has_other_ready { drained } else { Vec::new() }
}

fn is_ready(tables: &Tables, backend: &EndpointRecord) -> bool {
    let is_healthy = backend.service.as_ref().is_some_and(|membership| membership.standing == BackendHealth::Ready);
    is_healthy && !tables.host_state(backend).is_down() && tables.takes_new_clients(backend)
}

/// Gives the endpoints of tasks that are about to stop weight 0, and so no new connections. Returns the fault if they
/// are too many.
fn drain(service: &mut ServiceRecord, endpoints: &[Id]) -> Option<String> {
    let mut endpoints = endpoints.iter();
    service.weights = endpoints.by_ref().take(MAX_DRAINING_IN_ENTRY).map(|endpoint| (*endpoint, 0)).into_map();
    service.engine.stopping =
        endpoints.by_ref().take(MAX_DRAINING_IN_EXTENSION).map(EngineServiceState::key).into_set();
    let most = MAX_DRAINING_IN_ENTRY + MAX_DRAINING_IN_EXTENSION;
    endpoints.next().map(|_| {
        format!(
            "is stopping more than {most} endpoints at the same time, so some keep receiving connections until they \
             get their stop signal: stop fewer at a time"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use vxmesh_controlplane::cluster::entry::EntryBody;
    use vxmesh_controlplane::cluster::extensions::body;
    use vxmesh_controlplane::cluster::replica::MAX_ENTRY_LEN;
    use vxmesh_controlplane::tables::ServiceMembership;

    #[test]
    fn hundreds_of_tasks_drain_at_once_and_more_are_a_problem() {
        let endpoints: Vec<Id> = (0..2000).map(|n| ids::endpoint(&n.to_string())).collect();
        let request = ServiceCreate { name: "web".to_owned(), ..Default::default() };
        let mut service = request.record(ids::service("web"), String::new(), Vec::new());
        let ready = ServiceMembership { service: service.id, weight: 1, standing: BackendHealth::Ready };
        assert_eq!(drain(&mut service, &endpoints[..1500]), None);
        assert_eq!(service.entry().check(), Ok(()));
        assert!(endpoints.iter().enumerate().all(|(n, id)| service.can_use(id, &ready) == (n >= 1500)));
        assert!(drain(&mut service, &endpoints).unwrap().contains("more than 1564 endpoints"));
        let EntryBody::Extension(bytes) = body(&service.engine) else { panic!("an extension has bytes") };
        assert!(bytes.len() < MAX_ENTRY_LEN * 3 / 4, "{}", bytes.len());
    }
}
