//! The settings that a service loses at the ports that dockerd opens itself.
//!
//! On a kernel with ip_vs, dockerd does that for each service that was created outside the Docker context `vxmesh`.
//! With nftables, it needs no ip_vs, and gets the ports that it binds before vxmesh does.
//! The clients then reach the tasks on Docker's network `ingress`, at an interface that vxmesh does not see.

use std::collections::BTreeMap;

use vxmesh_controlplane::tables::{Id, NetworkRecord, PortRange, Published, ServiceRecord, Tables, listed};
use vxmesh_datapath::core::policy::{Direction, RuleSet, Subject};

use crate::daemon::monitor::problem::{ActiveProblem, codes};

/// `bound_first` has, by service, the ports that the tables give to vxmesh but that Docker has bound on this host.
pub(in crate::daemon) fn problems(
    tables: &Tables,
    mut bound_first: BTreeMap<Id, Vec<Published>>,
) -> impl Iterator<Item = ActiveProblem> {
    tables.services().filter_map(move |service| match bound_first.remove(&service.id) {
        Some(ports) => problem_at(tables, service, &PortRange::join(ports)),
        None => problem(tables, service),
    })
}

/// `None` if Docker opens no port of the service, or the service has no setting to lose.
pub(in crate::daemon) fn problem(tables: &Tables, service: &ServiceRecord) -> Option<ActiveProblem> {
    problem_at(tables, service, &service.engine.opened_by_docker)
}

fn problem_at(tables: &Tables, service: &ServiceRecord, ports: &[PortRange]) -> Option<ActiveProblem> {
    if ports.is_empty() {
        return None;
    }

    let mut bypassed = Vec::new();
    if service.has_balancing_options() {
        bypassed.push("balancing labels");
    }
    if has_ingress_rules(tables, service) {
        bypassed.push("ingress rules");
    }
    if service.networks.iter().filter_map(|id| tables.get_network(id)).any(NetworkRecord::encrypted) {
        bypassed.push("encryption");
    }
    if bypassed.is_empty() {
        return None;
    }

    let ports = listed(ports.iter().map(ToString::to_string));
    Some(codes::port_opened_by_docker(&service.name, ports, bypassed.join(" and ")))
}

fn has_ingress_rules(tables: &Tables, service: &ServiceRecord) -> bool {
    // These count also while the service has no task.
    let networks = service.networks.iter().map(|id| Subject::Network(*id));
    let subjects = networks.chain([Subject::Service(service.id)]);
    let of_service = subjects.filter_map(|subject| tables.rule_set(&subject));

    let of_tasks = tables.backends_of(&service.id).flat_map(|task| tables.rule_sets_of(task)).map(|(_, set)| set);
    of_service.chain(of_tasks).any(restricts_ingress)
}

fn restricts_ingress(set: &RuleSet) -> bool {
    set.rules().iter().any(|rule| rule.direction == Direction::Ingress && !rule.dry_run)
}
