//! The API view of networks and endpoints, and their problems.

use std::collections::BTreeSet;
use std::net::IpAddr;

use vxmesh_controlplane::node::{EngineLabels, TapKind};
use vxmesh_controlplane::tables::{EndpointLocation, EndpointRecord, NetworkRecord};

use super::service;
use crate::api;
use crate::daemon::Control;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::daemon::shared::state::DaemonState;

/// A network in the shape of `docker network inspect`.
pub(in crate::daemon) fn network(control: &Control, state: &DaemonState, network: &NetworkRecord) -> api::Network {
    api::Network::new(&state.node.tables, network, peers(control, state, network))
}

/// The hosts with endpoints on a network, by name, then the foreign VTEPs. Only the latter differ
/// between hosts.
fn peers(control: &Control, state: &DaemonState, network: &NetworkRecord) -> Vec<api::NetworkVtep> {
    let mut hosts: BTreeSet<(String, IpAddr)> = BTreeSet::new();
    for endpoint in state.node.tables.endpoints_of(&network.id) {
        hosts.insert(match endpoint.holder {
            EndpointLocation::Here => (control.options.name.clone(), state.vtep()),
            EndpointLocation::Vtep(vtep) => (state.node.node_of(endpoint), vtep),
        });
    }
    let foreign = state.node.tables.foreign(&network.id).into_iter().map(|ip| (ip.to_string(), ip));
    hosts.into_iter().chain(foreign).map(|(name, ip)| api::NetworkVtep { name, ip }).collect()
}

/// Where an endpoint is: its interface on this host, or else its node.
fn holder(state: &DaemonState, endpoint: &EndpointRecord) -> api::Holder {
    match (endpoint.holder, state.node.attachments.get(&endpoint.id)) {
        (EndpointLocation::Here, Some(attachment)) => api::Holder::Local {
            sandbox: attachment.sandbox.clone(),
            ifname: attachment.ifname.clone(),
            tap: kind(attachment.kind).to_owned(),
        },
        (EndpointLocation::Here, None) => {
            api::Holder::Remote { vtep: state.node.tables.underlay().vtep, node: String::new() }
        }
        (EndpointLocation::Vtep(vtep), _) => api::Holder::Remote { vtep, node: state.node.node_of(endpoint) },
    }
}

/// Converts an endpoint of any host to the form that the API shows.
pub(in crate::daemon) fn endpoint(control: &Control, state: &DaemonState, endpoint: &EndpointRecord) -> api::Endpoint {
    let network = state.node.tables.network_of(endpoint);
    // Only an endpoint on this host has an attachment.
    let attachment = state.node.attachments.get(&endpoint.id);

    api::Endpoint {
        id: endpoint.id.to_string(),
        name: endpoint.name.clone(),
        network: network.map(|network| network.name.clone()).unwrap_or_default(),
        network_id: endpoint.network.to_string(),
        mac: endpoint.mac,
        addresses: network.map(|network| endpoint.prefixes(network)).unwrap_or_default(),
        gateways: network.map(|network| endpoint.gateways(network)).unwrap_or_default(),
        aliases: endpoint.aliases.clone(),
        created: endpoint.created.clone(),
        service: service::view::membership(state, endpoint),
        default_route: endpoint.default_route,
        container: endpoint.container.clone(),
        published: endpoint.published.iter().cloned().map(Into::into).collect(),
        // The published ports that are not open on this host.
        closed: control.edge.closed_ports(&endpoint.id),
        // The addresses that the endpoint may use besides its own.
        allowed: endpoint.allowed.clone(),
        origin: attachment.and_then(|attachment| attachment.origin.clone()),
        // Where the endpoint is: its interface on this host, or else its node.
        holder: holder(state, endpoint),
        // `away` marks an endpoint whose node does not answer. It is up to the caller to set that.
        away: false,
        warnings: dns_setup_failure(control, state, endpoint).into_iter().collect(),
    }
}

/// Why DNS setup has failed in an endpoint's sandbox, if it has.
fn dns_setup_failure(control: &Control, state: &DaemonState, endpoint: &EndpointRecord) -> Option<String> {
    control.container_dns.failure(state.node.attachments.get(&endpoint.id)?.namespace)
}

fn kind(kind: TapKind) -> &'static str {
    match kind {
        TapKind::Fast => "fast",
        TapKind::Threaded => "threaded",
        TapKind::Plain => "plain",
        TapKind::Machine => "machine",
    }
}

/// MTUs that are too large, VNI collisions, and DNS name collisions.
pub(in crate::daemon) fn network_problems(state: &DaemonState) -> Vec<ActiveProblem> {
    let tables = &state.node.tables;
    let mut problems = Vec::new();
    for network in tables.networks() {
        let largest = tables.underlay().largest_mtu(network.encrypted(), network.has_ipv6());
        let mtu = tables.mtu(network);
        if mtu > largest {
            problems.push(codes::network_mtu_too_large(&network.name, mtu, largest));
        }
    }

    for (one, other) in tables.displaced() {
        problems.push(codes::network_vni_taken(&one.name, &other.name, one.vni));
    }
    for (one, other) in tables.network_name_conflicts() {
        problems.push(codes::network_namesakes(other, one));
    }
    for (network, one, other) in tables.endpoint_name_conflicts() {
        let network = tables.get_network(&network).map_or("", |network| &network.name);
        problems.push(codes::endpoint_namesakes(other, one, network));
    }
    problems
}

/// Endpoints whose engine has not told the plug-in their labels. An old Podman never does, which is no problem for
/// those who use no rules.
pub(in crate::daemon) fn without_labels(state: &DaemonState) -> impl Iterator<Item = ActiveProblem> {
    let has_rules = state.node.tables.rule_sets().next().is_some();
    let attachments = state.node.attachments.iter();
    let unread = attachments.filter(move |(_, attachment)| has_rules && attachment.labels == EngineLabels::Unreadable);
    unread.filter_map(|(id, _)| Some(codes::labels_unread(&state.node.tables.get_endpoint(id)?.name)))
}

/// Endpoints without DNS.
pub(in crate::daemon) fn without_names(control: &Control, state: &DaemonState) -> impl Iterator<Item = ActiveProblem> {
    let endpoints = control.container_dns.has_failures().then(|| state.endpoints_here()).into_iter().flatten();
    endpoints
        .filter_map(|endpoint| Some(codes::dns_missing(&endpoint.name, dns_setup_failure(control, state, endpoint)?)))
}
