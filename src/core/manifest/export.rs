//! The manifest of the records.

use super::spec::{Manifest, ManifestExport, NetworkSpec, ServiceSpec};
use crate::core::ipam::default_gateway;
use crate::core::tables::{
    AddressAllocator, Id, NetworkRecord, PortRange, ServiceCreate, ServiceRecord, Tables, listed,
};

/// All that `apply` can create again. Equal records give equal manifests, in whatever order they were made.
pub(crate) fn export(tables: &Tables) -> ManifestExport {
    let mut manifest = Manifest::default();
    let (mut of_swarm, mut namesakes) = (Vec::new(), Vec::new());
    for network in tables.networks() {
        if network.allocator == AddressAllocator::Engine {
            of_swarm.push(format!("network {}", network.name));
        } else if manifest.networks.contains_key(&network.name) {
            namesakes.push(format!("network {} ({})", network.name, network.id.short()));
        } else {
            manifest.networks.insert(network.name.clone(), network_spec(network));
        }
    }
    for service in tables.shown_services() {
        if is_of_swarm(tables, service) {
            of_swarm.push(format!("service {}", service.name));
        } else if manifest.services.contains_key(&service.name) {
            namesakes.push(format!("service {} ({})", service.name, service.id.short()));
        } else {
            manifest.services.insert(service.name.clone(), service_spec(tables, service));
        }
    }
    let left_out =
        [(of_swarm, "Docker's Swarm creates them"), (namesakes, "others have the same names; remove one of each")];
    let left_out = left_out.into_iter().filter(|(objects, _)| !objects.is_empty());
    let warnings = left_out.map(|(objects, why)| format!("left out: {}: {why}", listed(objects))).collect();
    ManifestExport { manifest, warnings }
}

/// Whether Swarm's leader writes the service. It would undo a change, and create the service again after a removal.
pub(super) fn is_of_swarm(tables: &Tables, service: &ServiceRecord) -> bool {
    let mut networks = service.networks.iter().filter_map(|id| tables.get_network(id));
    service.networks.is_empty() || networks.any(|network| network.allocator == AddressAllocator::Engine)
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
    let (mut aliases, mut ports) = (service.aliases.clone(), service.published.clone());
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
        aliases: unless(aliases, Vec::new()),
        published: unless(PortRange::join(ports), Vec::new()),
    }
}

/// A service without name and networks.
pub(super) fn default_service() -> ServiceRecord {
    ServiceCreate::default().record(Id([0; 32]), String::new(), Vec::new())
}

/// Skips a network that was removed while another host added it to the service.
pub(super) fn network_names<'a>(tables: &Tables, ids: impl IntoIterator<Item = &'a Id>) -> Vec<String> {
    ids.into_iter().filter_map(|id| tables.get_network(id)).map(|network| network.name.clone()).collect()
}

fn unless<T: PartialEq>(value: T, default: T) -> Option<T> {
    (value != default).then_some(value)
}
