//! The services and containers behind a published port, for `--from-outside`.

use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

use vxmesh_controlplane::compact::OrderBy;
use vxmesh_controlplane::tables::{EndpointRecord, PortRange, PublishMode, Published, ServiceRecord, Tables, listed};
use vxmesh_datapath::core::policy::is_public;
use vxmesh_datapath::core::probe::MAX_PROBE_TARGETS;
use vxmesh_datapath::wire::protocol::Protocol;

use super::owners::{silent_host_of_port, silent_host_of_service};
use super::route::TraceTarget;
use super::steps::{StepFailed, StepKind, StepLog};
use super::{backends, rivals};
use crate::api::{self, StepResult};
use crate::daemon::Control;
use crate::daemon::commands::service::docker_ports;

/// The containers that a published port may lead to, each with its own port. Those that are not ready here are among
/// them, because another host may reach them.
#[derive(Debug, Default)]
pub(super) struct PortBackends {
    of_services: Vec<(Vec<api::Backend>, u16)>,
    endpoints: Vec<(EndpointRecord, u16)>,
    /// Whether the calls of one client go to several backends: there is a service without affinity.
    pub(super) spreads_one_client: bool,
    /// Whether clients may expect the port on any host. A container's own port, as with `-p`, belongs to one host.
    pub(super) is_for_all_hosts: bool,
}

/// Finds the services and containers that publish `port`, for the `explain` of a connection from outside the cluster.
/// Adds a `route` row to `steps` for each, and the `backend` rows of each service. Fails if vxmesh publishes no such
/// port, even if Docker itself opens it.
pub(super) fn find(
    control: &Control,
    steps: &mut StepLog,
    port: u16,
    protocol: Protocol,
) -> Result<PortBackends, StepFailed> {
    let state = control.lock();
    let tables = &state.node.tables;
    let mut behind_port = PortBackends::default();

    for service in tables.services() {
        let Some(published) = find_port(&service.published, port, protocol) else { continue };
        steps.ok(StepKind::Route, format!("service {} publishes {published}", service.name));
        steps.record_silent_owner(silent_host_of_service(&state.node, control.now(), &service.id));

        let of_service = backends::of_service(control, &state, service);
        let networks = listed(service.networks.iter().filter_map(|id| Some(&tables.get_network(id)?.name)));
        // This fails if no backend is ready as seen from here. Go on all the same: another host may reach one.
        let _ = backends::report(steps, &state.node, (service, &networks), &of_service);
        // Without session affinity, repeated connections of one client go to different backends.
        behind_port.spreads_one_client |= service.affinity.is_none();
        behind_port.is_for_all_hosts = true;
        behind_port.of_services.push((of_service, published.target));
    }

    // A container can publish a port without a service. Those on nodes that do not answer are not in the tables.
    let on_silent_nodes: Vec<_> =
        state.node.endpoints_of_silent_nodes(control.now()).map(|(_, endpoint)| endpoint).collect();
    for endpoint in tables.endpoints().chain(&on_silent_nodes) {
        let Some(published) = find_port(&endpoint.published, port, protocol) else { continue };
        steps.ok(StepKind::Route, format!("{} publishes {published}", endpoint.name));
        behind_port.is_for_all_hosts |= published.mode == PublishMode::Ingress;
        behind_port.endpoints.push((endpoint.clone(), published.target));
    }
    steps.record_silent_owner(silent_host_of_port(&state.node, control.now(), port, protocol));

    // The oldest container has the port on all hosts without one of their own.
    let mut owners: Vec<&EndpointRecord> = behind_port.endpoints.iter().map(|(endpoint, _)| endpoint).collect();
    owners.order_by(|a, b| (&a.created, &a.id).cmp(&(&b.created, &b.id)));
    rivals::report_for_port(steps, &state.node, control.now(), &owners, (port, protocol));

    if behind_port.of_services.is_empty() && behind_port.endpoints.is_empty() {
        return Err(report_unpublished(steps, tables, port, protocol));
    }
    Ok(behind_port)
}

fn find_port(ports: &[Published], port: u16, protocol: Protocol) -> Option<&Published> {
    ports.iter().find(|published| is_port(published, port, protocol))
}

fn is_port(published: &Published, port: u16, protocol: Protocol) -> bool {
    published.published == Some(port) && published.protocol == protocol
}

/// Ends the explanation of a port that vxmesh does not open, with a guess at what the user has meant.
fn report_unpublished(steps: &mut StepLog, tables: &Tables, port: u16, protocol: Protocol) -> StepFailed {
    for service in tables.services() {
        let mut of_docker = service.engine.ports_opened_by_docker();
        if let Some(published) = of_docker.find(|published| is_port(published, port, protocol)) {
            return report_port_of_docker(steps, tables, service, &published);
        }
    }

    let remedy = if let Some(hint) = hint_at_similar_ports(tables, port, protocol) {
        hint
    } else if tables.services().any(ServiceRecord::is_of_swarm) {
        "publish it with `docker service update --publish-add` in the vxmesh Docker context".to_owned()
    } else {
        "publish it with `vxmesh service update SERVICE --publish-add PORT`, or attach with --publish".to_owned()
    };
    steps.fail_with_remedy(
        StepKind::Route,
        format!("no service or container publishes port {port}/{protocol}"),
        &remedy,
    )
}

/// People give the container's port, or forget /udp.
pub(super) fn hint_at_similar_ports(tables: &Tables, port: u16, protocol: Protocol) -> Option<String> {
    let of_services = tables.services().flat_map(|service| &service.published);
    let of_endpoints = tables.endpoints().flat_map(|endpoint| &endpoint.published);
    let all = of_services.chain(of_endpoints);
    let alike = Vec::from_iter(all.filter(|other| other.published == Some(port) || other.target == port));

    if let Some(other) = alike.iter().find(|other| other.published == Some(port) && other.protocol != protocol) {
        let only = other.protocol.to_string().to_uppercase();
        return Some(format!("only {only} is published ({other}), so use {only}, or publish {port}/{protocol} too"));
    }

    let alike = PortRange::join(alike.into_iter().cloned());
    let ports = listed(alike.iter().map(ToString::to_string));
    (!alike.is_empty()).then(|| format!("clients must connect to the published (left-hand) port of {ports}"))
}

/// Ends the explanation: the clients take Docker's `ingress`, where vxmesh sees nothing.
fn report_port_of_docker(
    steps: &mut StepLog,
    tables: &Tables,
    service: &ServiceRecord,
    port: &Published,
) -> StepFailed {
    let found = format!(
        "service {} publishes {port}, but Docker opens the port, so vxmesh cannot see its clients",
        service.name
    );
    let problem = docker_ports::problem(tables, service).map(|problem| problem.what);
    let result = if problem.is_some() { StepResult::Impaired } else { StepResult::Untried };

    steps.add_here(StepKind::Route, result, found, problem);
    StepFailed
}

impl PortBackends {
    pub(super) fn ready(&self) -> usize {
        let of_services = self.of_services.iter().flat_map(|(all, _)| all).filter(|backend| backend.reason.is_none());
        of_services.count() + self.endpoints.len()
    }

    /// Appends the containers behind the published port to the `targets` that `explain` watches, for clients of the
    /// family of `like`, and returns their range. Each family may add half of `MAX_PROBE_TARGETS`, which leaves room
    /// for the other.
    pub(super) fn add_targets(
        &self,
        control: &Control,
        steps: &mut StepLog,
        like: IpAddr,
        targets: &mut Vec<TraceTarget>,
    ) -> Range<usize> {
        let node = &control.lock().node;
        let start = targets.len();
        let end = start + MAX_PROBE_TARGETS / 2;

        for (of_service, port) in &self.of_services {
            let room = end - targets.len();
            targets.extend(backends::targets(steps, node, of_service, (SocketAddr::new(like, *port), room)));
        }

        let room = end - targets.len();
        if self.endpoints.len() > room {
            let found = format!("{} containers were not checked: there are too many", self.endpoints.len() - room);
            steps.untried(StepKind::Backend, found);
        }
        for (endpoint, port) in self.endpoints.iter().take(room) {
            if let Some(ip) = backends::nearest(&endpoint.addresses, like) {
                targets.push(TraceTarget::new(node, endpoint, SocketAddr::new(ip, *port)));
            }
        }

        debug_assert!(targets.len() <= end);
        start..targets.len()
    }

    /// Whether a call may have gone to a container that is not among `targets`.
    pub(super) fn has_more_than(&self, targets: usize) -> bool {
        self.of_services.iter().map(|(all, _)| all.len()).sum::<usize>() + self.endpoints.len() > targets
    }
}

/// Another host's published port, at which a call to the outside may end.
pub(super) struct PortOfHost {
    /// Whether one of the hosts that may have the address is down.
    pub(super) may_be_down: bool,
}

/// Whether a call to the outside may end at another host's published TCP port, as with `mode=host`. That host's edge
/// process accepts before any container is asked, also while its daemon does not run.
pub(super) fn port_of_a_host(control: &Control, to: SocketAddr) -> Option<PortOfHost> {
    let node = &control.lock().node;
    let replica = node.machine.replica();
    let hosts: Vec<_> = replica
        .others()
        .filter(|id| replica.node(id).is_some_and(|peer| may_have_address(peer.vtep, to.ip())))
        .collect();
    if hosts.is_empty() {
        return None;
    }

    let port = to.port();
    let is_published = node.tables.services().any(|service| has_tcp_port(&service.published, port))
        || node.tables.endpoints().any(|endpoint| has_tcp_port(&endpoint.published, port))
        || node.endpoints_of_silent_nodes(control.now()).any(|(_, endpoint)| has_tcp_port(&endpoint.published, port));
    if !is_published {
        return None;
    }
    Some(PortOfHost { may_be_down: hosts.iter().any(|id| !node.machine.is_up(id)) })
}

/// Of a host's addresses, only the VTEP is known. So any private address of the other family may be the host's too.
fn may_have_address(vtep: IpAddr, ip: IpAddr) -> bool {
    vtep == ip || vtep.is_ipv4() != ip.is_ipv4() && !is_public(ip)
}

fn has_tcp_port(ports: &[Published], port: u16) -> bool {
    find_port(ports, port, Protocol::Tcp).is_some()
}
