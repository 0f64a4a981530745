//! The manifest of the records.

use vxmesh_datapath::core::ipam::default_gateway;
use vxmesh_datapath::core::policy::Subject;

use super::rules;
use super::services::{default_service, is_of_swarm, network_names};
use super::spec::{Manifest, ManifestExport, NetworkSpec, ServiceSpec};
use crate::tables::{AddressAllocator, NetworkRecord, PortRange, ServiceRecord, Tables, listed};

/// All that `apply` can create again. Equal records give equal manifests, in whatever order they were made.
pub fn export(tables: &Tables) -> ManifestExport {
    let mut manifest = Manifest::default();
    let mut left_out = LeftOut::default();
    export_networks(tables, &mut manifest, &mut left_out);
    export_services(tables, &mut manifest, &mut left_out);
    export_rules(tables, &mut manifest, &mut left_out);
    ManifestExport { manifest, warnings: left_out.into_warnings() }
}

/// The objects that a manifest cannot have, by the reason.
#[derive(Default)]
struct LeftOut {
    of_swarm: Vec<String>,
    name_conflicts: Vec<String>,
    of_containers: Vec<String>,
    pending: Vec<String>,
}

impl LeftOut {
    fn into_warnings(self) -> Vec<String> {
        let reasons = [
            (self.of_swarm, "they are created by Docker Swarm"),
            (self.name_conflicts, "their names are not unique; remove the duplicates"),
            (self.of_containers, "they are tied to a single container; use rules for a label instead"),
            (self.pending, "they have not reached this host yet; export again"),
        ];
        let reasons = reasons.into_iter().filter(|(objects, _)| !objects.is_empty());
        reasons.map(|(objects, why)| format!("left out: {}: {why}", listed(objects))).collect()
    }
}

fn export_networks(tables: &Tables, manifest: &mut Manifest, left_out: &mut LeftOut) {
    for network in tables.networks().filter(|network| !network.belongs_to_one_dockerd()) {
        if network.allocator == AddressAllocator::Engine {
            left_out.of_swarm.push(format!("network {}", network.name));
        } else if manifest.networks.contains_key(&network.name) {
            left_out.name_conflicts.push(format!("network {} ({})", network.name, network.id.short()));
        } else {
            manifest.networks.insert(network.name.clone(), network_spec(network));
        }
    }
}

fn export_services(tables: &Tables, manifest: &mut Manifest, left_out: &mut LeftOut) {
    for service in tables.shown_services() {
        if is_of_swarm(tables, service) {
            left_out.of_swarm.push(format!("service {}", service.name));
        } else if manifest.services.contains_key(&service.name) {
            left_out.name_conflicts.push(format!("service {} ({})", service.name, service.id.short()));
        } else {
            manifest.services.insert(service.name.clone(), service_spec(tables, service));
        }
    }
}

fn export_rules(tables: &Tables, manifest: &mut Manifest, left_out: &mut LeftOut) {
    for (subject, set) in tables.rule_sets() {
        let name = tables.subject_name(subject);
        if set.is_pending() {
            left_out.pending.push(format!("some rules of {name}"));
        }

        if matches!(subject, Subject::Endpoint(_)) {
            left_out.of_containers.push(format!("the rules of {name}"));
        } else if rules::is_exported(tables, subject) && !set.rules().is_empty() {
            let specs = set.rules().iter().map(|rule| rules::spec(tables, rule));
            manifest.rules.entry(name).or_default().extend(specs);
        }
    }
}

fn network_spec(network: &NetworkRecord) -> NetworkSpec {
    let chosen = network.pools.iter().filter(|pool| pool.gateway != default_gateway(pool.net));
    NetworkSpec {
        subnets: network.pools.iter().map(|pool| pool.net).collect(),
        gateways: chosen.map(|pool| pool.gateway).collect(),
        ip_range: network.pools.iter().find_map(|pool| pool.range),
        vni: Some(network.vni),
        mtu: network.mtu,
        internal: unless(network.internal, false),
        encrypted: unless(network.encrypted(), false),
        multicast: unless(network.multicast(), false),
        labels: unless(network.labels.clone(), Default::default()),
    }
}

fn service_spec(tables: &Tables, service: &ServiceRecord) -> ServiceSpec {
    let default = default_service();
    let mut aliases = service.aliases.clone();
    let mut ports = service.published.clone();
    aliases.sort();
    aliases.dedup_by(|a, b| a.eq_ignore_ascii_case(b));
    PortRange::sort(&mut ports);
    ServiceSpec {
        networks: network_names(tables, &service.networks),
        mode: unless(service.mode, default.mode),
        scheduler: unless(service.scheduler, default.scheduler),
        affinity: service.affinity.map(Some),
        health: service.health.clone().map(Some),
        drain: unless(service.drain, default.drain),
        prefer_local: unless(service.prefer_local, false),
        aliases: unless(aliases, Vec::new()),
        published: unless(PortRange::join(ports), Vec::new()),
    }
}

fn unless<T: PartialEq>(value: T, default: T) -> Option<T> {
    if value == default { None } else { Some(value) }
}
