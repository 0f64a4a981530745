//! The API view of services and their backends, and their problems.

use std::collections::BTreeMap;
use std::net::IpAddr;

use vxmesh_controlplane::cluster::entry::{EndpointBody, NodeId};
use vxmesh_controlplane::compact::OrderBy;
use vxmesh_controlplane::peer_state::PeerFault;
use vxmesh_controlplane::tables::{
    EndpointLocation, EndpointRecord, Id, Mode, Probe, ServiceMembership, ServiceRecord, listed,
};
use vxmesh_datapath::core::balance::BackendHealth;

use crate::api;
use crate::daemon::Control;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::daemon::shared::state::DaemonState;

/// An endpoint whose node is down.
struct HiddenBackend<'a> {
    node: NodeId,
    network: Id,
    id: Id,
    body: &'a EndpointBody,
}

/// Indexes over services, virtual IPs and hidden backends. Built once for all services of a response.
pub(in crate::daemon) struct ServiceIndex<'a> {
    control: &'a Control,
    state: &'a DaemonState,
    /// Backends on nodes that are down, by service. The tables hide them.
    away: BTreeMap<&'a Id, Vec<HiddenBackend<'a>>>,
    /// Services by name, in lower case.
    names: BTreeMap<String, Vec<&'a ServiceRecord>>,
    /// Services by network and virtual IP.
    vips: BTreeMap<(&'a Id, IpAddr), Vec<&'a ServiceRecord>>,
    /// Virtual IPs that endpoints have too.
    taken: BTreeMap<(&'a Id, IpAddr), &'a EndpointRecord>,
}

impl<'a> ServiceIndex<'a> {
    /// Builds the lookup tables for showing services in the API, once for all services of a response.
    pub(in crate::daemon) fn new(control: &'a Control, state: &'a DaemonState) -> ServiceIndex<'a> {
        let tables = &state.node.tables;
        // Services by name, and by network and virtual IP. More than one service under a key is a clash.
        let mut names = BTreeMap::<_, Vec<_>>::new();
        let mut vips = BTreeMap::<_, Vec<_>>::new();
        for service in tables.services() {
            names.entry(service.name.to_ascii_lowercase()).or_default().push(service);
            if service.mode != Mode::Vip {
                continue;
            }
            for network in &service.networks {
                for ip in tables.vips(&service.id, network) {
                    vips.entry((network, *ip)).or_default().push(service);
                }
            }
        }

        // Virtual IPs that clash with the address of an endpoint.
        let mut taken = BTreeMap::new();
        for &(network, ip) in vips.keys() {
            if let Some(endpoint) = tables.endpoint_at(network, ip) {
                taken.insert((network, ip), endpoint);
            }
        }

        // Backends on nodes that do not answer, by service. The tables leave them out, so they are read from the
        // cluster's replicated state.
        let mut away = BTreeMap::<_, Vec<_>>::new();
        for (node, network, id, body) in state.node.machine.endpoints_away(control.now()) {
            let Some(membership) = &body.service else { continue };
            away.entry(&membership.service).or_default().push(HiddenBackend { node, network, id, body });
        }

        ServiceIndex { control, state, away, names, vips, taken }
    }

    pub(super) fn details(&self, service: &ServiceRecord) -> api::ServiceDetails {
        api::ServiceDetails {
            service: self.show(service),
            prefer_local: service.prefer_local,
            opened_by_docker: service.engine.ports_opened_by_docker().map(Into::into).collect(),
        }
    }

    pub(in crate::daemon) fn show(&self, service: &ServiceRecord) -> api::Service {
        let backends = self.backends(service);
        api::Service {
            id: service.id.to_string(),
            name: service.name.clone(),
            created: service.created.clone(),
            mode: service.mode.into(),
            scheduler: service.scheduler.into(),
            affinity: service.affinity,
            affinity_seconds: service.affinity,
            health: service.health.clone().map(Into::into),
            drain: service.drain,
            drain_seconds: Some(service.drain),
            aliases: service.aliases.clone(),
            published: service.published.iter().cloned().map(Into::into).collect(),
            closed: self.control.edge.closed_ports(&service.id),
            networks: self.networks(service),
            ready: backends.iter().filter(|backend| backend.reason.is_none()).count(),
            backends,
            warnings: self.warnings(service),
        }
    }

    /// A service's networks, each with its virtual IPs there.
    fn networks(&self, service: &ServiceRecord) -> Vec<api::ServiceNetwork> {
        let tables = &self.state.node.tables;
        let mut networks = Vec::new();
        for id in &service.networks {
            let Some(network) = tables.get_network(id) else { continue };
            let vips = match service.mode {
                Mode::Vip => tables.vips(&service.id, id).copied().collect(),
                Mode::Dnsrr => Vec::new(),
            };
            networks.push(api::ServiceNetwork { name: network.name.clone(), id: network.id.to_string(), vips });
        }
        networks
    }

    /// All backends of a service, also on nodes that are down, by network and name.
    fn backends(&self, service: &ServiceRecord) -> Vec<api::Backend> {
        let in_tables = self.state.node.tables.backends_of(&service.id);
        let mut backends: Vec<_> = in_tables.filter_map(|endpoint| self.backend(service, endpoint)).collect();

        let hidden = self.away.get(&service.id).into_iter().flatten();
        backends.extend(hidden.filter_map(|backend| self.absent(service, backend)));

        backends.order_by(|a, b| (&a.network, &a.name, &a.id).cmp(&(&b.network, &b.name, &b.id)));
        backends
    }

    /// A backend that is in the tables.
    fn backend(&self, service: &ServiceRecord, endpoint: &EndpointRecord) -> Option<api::Backend> {
        let node = &self.state.node;
        let membership = endpoint.service.as_ref()?;
        let network = node.tables.network_of(endpoint).map_or("", |network| &network.name);
        let (state, reason) = self.backend_state(service, endpoint, membership, network);

        Some(api::Backend {
            name: endpoint.name.clone(),
            id: endpoint.id.to_string(),
            network: network.to_owned(),
            addresses: endpoint.addresses.clone(),
            node: match endpoint.holder {
                EndpointLocation::Here => self.control.options.name.clone(),
                EndpointLocation::Vtep(_) => node.node_of(endpoint),
            },
            weight: service.weight_of(&endpoint.id, membership),
            state,
            reason,
        })
    }

    /// A backend's state, and why it takes no new flows, if it takes none. `network` is the name of its network.
    fn backend_state(
        &self,
        service: &ServiceRecord,
        endpoint: &EndpointRecord,
        membership: &ServiceMembership,
        network: &str,
    ) -> (api::BackendState, Option<String>) {
        let node = &self.state.node;
        if !service.is_on(&endpoint.network) {
            let command = service.command_to_join(network);
            let reason = format!("service {} is not on network {network}: add it back with {command}", service.name);
            return (api::BackendState::OffNetwork, Some(reason));
        }
        if !node.tables.is_made(endpoint) {
            return (api::BackendState::Starting, Some("its interface is being created".to_owned()));
        }
        if let Some(why) = node.tables.host_state(endpoint).fault() {
            return (api::BackendState::Away, Some(why_unreachable(why, &node.node_of(endpoint))));
        }

        let standing = membership.standing;
        if standing == BackendHealth::Ready && !node.tables.takes_new_clients(endpoint) {
            let drained = if node.tables.is_on_drained_host(endpoint) { "its host" } else { "its container" };
            return (api::BackendState::Draining, Some(format!("{drained} is drained")));
        }
        (standing.into(), why_unused(service, standing, service.weight_of(&endpoint.id, membership)))
    }

    /// A backend whose node is down.
    fn absent(&self, service: &ServiceRecord, backend: &HiddenBackend) -> Option<api::Backend> {
        let HiddenBackend { node, network, id, body } = backend;
        let node = self.state.node.machine.name_of(node);
        let network = self.state.node.tables.get_network(network);
        Some(api::Backend {
            name: body.name.clone(),
            id: id.to_string(),
            network: network.map(|network| network.name.clone()).unwrap_or_default(),
            addresses: body.addresses.clone(),
            weight: service.weight_of(id, body.service.as_ref()?),
            state: api::BackendState::Away,
            reason: Some(format!("host {node} does not answer")),
            node,
        })
    }

    fn warnings(&self, service: &ServiceRecord) -> Vec<String> {
        let mut warnings = Vec::new();
        if !is_usable(self.state, service) {
            warnings.push(why_unusable(self.state, service));
        }
        warnings.extend(self.conflicts(service).into_iter().map(|conflict| conflict.what));
        warnings
    }

    /// Duplicate names and virtual IPs, which only a fault or a network partition can cause.
    fn conflicts(&self, service: &ServiceRecord) -> Vec<ActiveProblem> {
        let mut conflicts = Vec::new();
        let namesakes = self.names.get(&service.name.to_ascii_lowercase());
        if let Some(namesake) = namesakes.into_iter().flatten().find(|other| other.id != service.id) {
            conflicts.push(codes::service_namesakes(&service.name, service.id.short(), namesake.id.short()));
        }
        if service.mode != Mode::Vip {
            return conflicts;
        }

        let tables = &self.state.node.tables;
        for id in &service.networks {
            let Some(network) = tables.get_network(id) else { continue };
            for ip in tables.vips(&service.id, id) {
                if let Some(what) = self.vip_conflict(service, id, *ip) {
                    conflicts.push(codes::vip_taken(&service.name, ip, &network.name, what));
                }
            }
        }
        conflicts
    }

    /// Says which endpoint or other service claims a service's virtual IP too, and who has it.
    fn vip_conflict(&self, service: &ServiceRecord, network: &Id, ip: IpAddr) -> Option<String> {
        if let Some(endpoint) = self.taken.get(&(network, ip)) {
            return Some(format!("already in use by endpoint {}", endpoint.name));
        }

        let rival = self.vips.get(&(network, ip))?.iter().find(|other| other.id != service.id)?;
        let is_ours =
            self.state.node.tables.vip_holders(network).get(&ip).is_some_and(|holder| holder.id == service.id);
        let verb = if is_ours { "does not have" } else { "has" };
        Some(format!("also claimed by service {}, which {verb} it", rival.name))
    }
}

/// The warning for a service in which no backend accepts new flows.
fn why_unusable(state: &DaemonState, service: &ServiceRecord) -> String {
    let name = &service.name;
    if state.node.tables.backends_of(&service.id).next().is_some() {
        return format!("service {name} has no ready backend");
    }

    format!("service {name} has no reachable backend: {}", service.remedy_for_no_backend(state.node.serves_docker))
}

/// Why a backend takes no new flows, if it takes none.
fn why_unused(service: &ServiceRecord, standing: BackendHealth, weight: u16) -> Option<String> {
    let check = service.health.as_ref().map(|health| match &health.probe {
        Probe::Tcp(port) => format!(" (tcp:{port})"),
        Probe::Http { port, path } => format!(" (http:{port}{path})"),
    });
    let check = check.unwrap_or_default();
    match standing {
        BackendHealth::Ready if weight == 0 && service.is_of_swarm() => Some("Swarm is about to stop it".to_owned()),
        BackendHealth::Ready if weight == 0 => Some("its weight is 0".to_owned()),
        BackendHealth::Ready => None,
        BackendHealth::Starting => Some(format!("its first health check{check} has not finished")),
        BackendHealth::Unhealthy => Some(format!("it is failing its health check{check}")),
        BackendHealth::Draining => Some("it is about to be detached, or is paused".to_owned()),
        BackendHealth::Silent => Some("its host does not answer".to_owned()),
    }
}

fn why_unreachable(why: PeerFault, node: &str) -> String {
    match why {
        PeerFault::Silent => format!("host {node} does not answer"),
        PeerFault::PathClosed => format!("traffic to or from host {node} is not getting through"),
        PeerFault::NoSession | PeerFault::NoSessionAtAll => format!("there is no encrypted session with host {node}"),
    }
}

/// The service of an endpoint, if there is such a service.
pub(in crate::daemon) fn membership(state: &DaemonState, endpoint: &EndpointRecord) -> Option<api::Membership> {
    let membership = endpoint.service.as_ref()?;
    let service = state.node.tables.get_service(&membership.service)?;
    let backend_state = match state.node.tables.host_state(endpoint).fault() {
        _ if !service.is_on(&endpoint.network) => api::BackendState::OffNetwork,
        Some(_) => api::BackendState::Away,
        None if membership.standing == BackendHealth::Ready && !state.node.tables.takes_new_clients(endpoint) => {
            api::BackendState::Draining
        }
        None => membership.standing.into(),
    };
    Some(api::Membership {
        name: service.name.clone(),
        id: service.id.to_string(),
        weight: service.weight_of(&endpoint.id, membership),
        state: backend_state,
    })
}

/// The problems of services, for `status`. One sentence names all services without a usable
/// endpoint, because there may be many.
pub(in crate::daemon) fn all_warnings(control: &Control, state: &DaemonState) -> Vec<ActiveProblem> {
    let index = ServiceIndex::new(control, state);
    let tables = &state.node.tables;
    let mut problems = Vec::new();

    let idle = tables.shown_services().filter(|service| is_idle(state, service));
    let idle: Vec<&str> = idle.map(|service| service.name.as_str()).collect();
    if let Some(first) = idle.iter().min() {
        let services = if idle.len() == 1 { "service" } else { "services" };
        problems.push(codes::services_idle(idle.join(","), format!("{services} {}", listed(&idle)), first));
    }

    for service in tables.services() {
        problems.extend(index.conflicts(service));
    }
    problems
}

/// Whether a service has no usable backend, and that is a problem. It is none while a new service waits for its first
/// endpoint, or all endpoints for their first health check, nor if its engine wants no task to run.
pub(in crate::daemon) fn is_idle(state: &DaemonState, service: &ServiceRecord) -> bool {
    if service.engine.is_dormant || is_usable(state, service) {
        return false;
    }

    let mut backends = state.node.tables.backends_of(&service.id).peekable();
    if backends.peek().is_none() {
        return state.has_had_backend(&service.id);
    }
    !backends.all(is_starting)
}

fn is_starting(backend: &EndpointRecord) -> bool {
    backend.service.as_ref().is_some_and(|membership| membership.standing == BackendHealth::Starting)
}

/// Whether any backend accepts new flows.
fn is_usable(state: &DaemonState, service: &ServiceRecord) -> bool {
    let tables = &state.node.tables;
    tables.backends_of(&service.id).any(|backend| {
        !tables.host_state(backend).is_down()
            && tables.takes_new_clients(backend)
            && backend.takes_flows(service)
            && service.is_on(&backend.network)
            && tables.is_made(backend)
    })
}

impl From<BackendHealth> for api::BackendState {
    fn from(standing: BackendHealth) -> api::BackendState {
        match standing {
            BackendHealth::Ready => api::BackendState::Ready,
            BackendHealth::Starting => api::BackendState::Starting,
            BackendHealth::Unhealthy => api::BackendState::Unhealthy,
            BackendHealth::Draining => api::BackendState::Draining,
            BackendHealth::Silent => api::BackendState::Away,
        }
    }
}
