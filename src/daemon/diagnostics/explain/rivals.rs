//! Warns of a rival: something on another network that gets a container's name or published port while that container
//! is stopped. Nothing fails yet, so the rows carry no problem, and the exit status stays.

use std::collections::BTreeSet;
use std::net::IpAddr;

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::{EndpointRecord, NetworkRecord, Protocol, listed};
use vxmesh_datapath::core::Now;

use super::name::{bare_name, endpoints_named, services_named};
use super::owners::publishes_everywhere;
use super::source::TraceSource;
use super::steps::{StepKind, StepLog};
use crate::daemon::Control;
use crate::daemon::diagnostics::names::is_among_those_on;
use crate::host::dns::NameHolder;

/// Adds a row if `name`, which has led `source` to `address`, means something else on another of its networks.
pub(super) fn report_for_name(
    steps: &mut StepLog,
    node: &NodeState,
    now: Now,
    source: &TraceSource,
    name: &str,
    address: IpAddr,
) {
    let tables = &node.tables;
    let Some((_, chosen)) = source.interface_in_subnet_of(address) else { return };
    let name = bare_name(name);
    let is_visible = |network: &NetworkRecord| source.is_on(network) && !tables.is_isolated(network);

    let services = services_named(tables, name);
    let on_silent_nodes: Vec<_> = node.endpoints_of_silent_nodes(now).map(|(_, endpoint)| endpoint).collect();
    let endpoints = endpoints_named(tables, &on_silent_nodes, name);
    let owners: Vec<_> = endpoints.iter().filter(|(_, on)| on.id == chosen.id).map(|&(it, _)| it.clone()).collect();
    // A service keeps its name without any containers.
    if owners.is_empty() || services.iter().any(|(_, network)| network.id == chosen.id) {
        return;
    }

    let mut rivals = BTreeSet::new();
    for (service, network) in services {
        if is_visible(network) {
            rivals.insert(format!("service {} on {}", service.name, network.name));
        }
    }
    for (endpoint, network) in endpoints {
        if is_visible(network) && !is_among_those_on(node, endpoint, &owners, &chosen.id) {
            rivals.insert(format!("{} on {}", endpoint.name, network.name));
        }
    }

    if !rivals.is_empty() {
        let (rivals, network) = (listed(rivals), &chosen.name);
        let found =
            format!("while no {name} runs on {network}, the name means {rivals}: use {name}.{network}, or a service");
        steps.impaired(StepKind::Name, found);
    }
}

/// Adds a row if `name`, which has led `source` to `address`, means one thing on a network of Docker's own, and another
/// on one of ours.
pub(super) fn report_beside_docker(
    steps: &mut StepLog,
    control: &Control,
    source: &TraceSource,
    name: &str,
    address: IpAddr,
) {
    let name = name.trim_end_matches('.');
    let holders = control.engine_names().holders(source.attachment.namespace, name);
    let Some(NameHolder { network: bridge, .. }) = holders.first() else { return };
    let rivals = rivals_of_holders(&control.lock().node, control.now(), source, name, &holders);
    if rivals.is_empty() {
        return;
    }

    let rivals = listed(rivals);
    let on_bridge = listed(holders.iter().filter(|it| it.network == *bridge).map(|it| &it.container.name));
    let found = match source.interface_in_subnet_of(address) {
        None => format!("while no {name} runs on {bridge}, the name means {rivals}: use {name}.{bridge}"),
        Some(_) => format!("{name} means {rivals}, not {on_bridge} on {bridge}: for that one, use {name}.{bridge}"),
    };
    steps.impaired(StepKind::Name, found);
}

/// What has `name` on the networks of `source` that are ours, other than the `holders` themselves and their services.
fn rivals_of_holders(
    node: &NodeState,
    now: Now,
    source: &TraceSource,
    name: &str,
    holders: &[NameHolder],
) -> BTreeSet<String> {
    let tables = &node.tables;
    let is_visible = |network: &NetworkRecord| source.is_on(network) && !tables.is_isolated(network);

    let mut rivals = BTreeSet::new();
    for (service, network) in services_named(tables, name) {
        let is_theirs = holders.iter().all(|holder| holder.container.service.as_ref() == Some(&service.name));
        if is_visible(network) && !is_theirs {
            rivals.insert(format!("service {} on {}", service.name, network.name));
        }
    }

    let on_silent_nodes: Vec<_> = node.endpoints_of_silent_nodes(now).map(|(_, endpoint)| endpoint).collect();
    for (endpoint, network) in endpoints_named(tables, &on_silent_nodes, name) {
        let is_holder = holders.iter().any(|holder| endpoint.container.as_ref() == Some(&holder.container.id));
        if is_visible(network) && !is_holder {
            rivals.insert(format!("{} on {}", endpoint.name, network.name));
        }
    }
    rivals
}

/// Adds a row for the first of a published port's `owners` whose port would pass to a container that is no replica.
pub(super) fn report_for_port(
    steps: &mut StepLog,
    node: &NodeState,
    now: Now,
    owners: &[&EndpointRecord],
    (port, protocol): (u16, Protocol),
) {
    let tables = &node.tables;
    let on_silent_nodes: Vec<_> = node.endpoints_of_silent_nodes(now).map(|(_, endpoint)| endpoint).collect();
    let heirs: Vec<_> =
        tables.endpoints().chain(&on_silent_nodes).filter(|it| publishes_everywhere(it, port, protocol)).collect();

    for owner in owners {
        let rivals =
            heirs.iter().filter(|heir| heir.network != owner.network && !tables.are_port_replicas(owner, heir));
        let rivals = rivals.filter_map(|it| Some(format!("{} on {}", it.name, tables.network_of(it)?.name))).into_set();
        if !rivals.is_empty() {
            let found = format!(
                "while {} is stopped, port {port}/{protocol} can pass to {}: publish different ports, or use a service",
                owner.name,
                listed(rivals)
            );
            return steps.impaired(StepKind::Route, found);
        }
    }
}
