//! The `name` step after DNS has failed: finds out why a name does not resolve for a container.

use std::net::IpAddr;

use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::{EndpointRecord, Id, NetworkRecord, ServiceRecord, Tables};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::policy::{ANY_PUBLIC_ADDRESS, Attempt, Direction, HTTPS_PORT};
use vxmesh_datapath::wire::frame::protocol::{ICMP, TCP};

use super::owners::silent_host_of_service;
use super::rule_fix::{Passage, PassageKind, RuleFix, cause_or_hint};
use super::source::TraceSource;
use super::steps::{StepFailed, StepKind, StepLog};
use crate::api::Destination;
use crate::host::dns::DnsLookupError;

/// What the tables have under a name that does not resolve.
#[derive(Debug)]
pub(super) enum UnresolvedTarget {
    /// A service, and the network that it shares with the container.
    Service { service: Id, network: Id },
    /// A container whose node is down.
    Away(IpAddr),
}

/// Tells for `explain` why DNS has no address for the name `to.host`, from the cluster's records of services and
/// containers. `why` is the resolver's error.
///
/// If the name belongs to a service or container on one of the source's networks, that is returned, so that the trace
/// can go on without DNS. In all other cases a failed step is added.
pub(super) fn diagnose(
    steps: &mut StepLog,
    node: &NodeState,
    now: Now,
    source: &TraceSource,
    to: &Destination,
    why: DnsLookupError,
) -> Result<UnresolvedTarget, StepFailed> {
    let tables = &node.tables;
    let name = to.host.as_str();
    let bare = bare_name(name);

    // The tables omit the containers of nodes that do not answer.
    let on_silent_nodes: Vec<_> = node.endpoints_of_silent_nodes(now).map(|(_, endpoint)| endpoint).collect();
    let endpoints = endpoints_named(tables, &on_silent_nodes, bare);
    let services = services_named(tables, bare);

    // The name may have a healthy namesake on a later network, which is not the one that DNS has chosen.
    let of_services = services.iter().map(|(_, network)| *network);
    let networks = of_services.chain(endpoints.iter().map(|(_, network)| *network));
    let chosen = networks
        .filter(|network| source.is_on(network))
        .min_by_key(|network| tables.lookup_order(network, source.attachment.engine));
    let is_chosen = |network: &NetworkRecord| chosen.is_some_and(|chosen| chosen.id == network.id);

    if let Some((service, network)) = services.iter().find(|(_, network)| is_chosen(network)) {
        let found = format!("{name} currently has no address; it is service {} on {}", service.name, network.name);
        steps.impaired(StepKind::Name, found);
        steps.record_silent_owner(silent_host_of_service(node, now, &service.id));
        return Ok(UnresolvedTarget::Service { service: service.id, network: network.id });
    }

    let on_chosen = endpoints.iter().filter(|(_, network)| is_chosen(network));
    let found = on_chosen.min_by_key(|(endpoint, _)| endpoint.marks.stands_by);
    if let Some((standby, network)) = found.filter(|(endpoint, _)| endpoint.marks.stands_by) {
        let container = node.container_name(standby);
        let advice = format!(
            "{container} has a volume and stands by for another host's container, which does not run: start that one, \
             or see `vxmesh status --cluster`"
        );
        return Err(steps.fail(StepKind::Name, format!("{name} has no address on {}", network.name), advice));
    }
    if let Some((endpoint, network)) = found
        && let Some(ip) = endpoint.addresses.first()
    {
        steps.impaired(
            StepKind::Name,
            format!("{name} currently has no address; its last address was {ip} on {}", network.name),
        );
        return Ok(UnresolvedTarget::Away(*ip));
    }

    // The name exists, but on a network that the source is not attached to.
    let of_service = services.first().map(|(_, network)| network);
    let of_endpoint = endpoints.first().map(|(_, network)| network);
    if let Some(network) = of_service.or(of_endpoint) {
        let found = format!("{name} is on network {}", network.name);
        return Err(steps.fail(StepKind::Name, found, other_network(source, name, network)));
    }

    // The source's rules forbid the lookup. They get the blame only for a domain: a name without a dot is more likely a
    // misspelt container.
    if why == DnsLookupError::Blocked && bare.contains('.') {
        return Err(fail_for_policy(steps, node, now, source, to));
    }
    Err(steps.fail(StepKind::Name, format!("{name} has no address"), unknown(source, name, why)))
}

/// A name without the cluster's domain, and without the prefix that asks for a service's backends.
pub(super) fn bare_name(name: &str) -> &str {
    let name = name.trim_end_matches('.').trim_end_matches(".vxmesh.internal");
    name.strip_prefix("tasks.").or(name.strip_prefix("all.")).unwrap_or(name)
}

/// The services that `bare` stands for, once for each network on which it does.
pub(super) fn services_named<'a>(tables: &'a Tables, bare: &str) -> Vec<(&'a ServiceRecord, &'a NetworkRecord)> {
    let mut named = Vec::new();
    for service in tables.services() {
        for network in service.networks.iter().filter_map(|id| tables.get_network(id)) {
            if stands_for(bare, &service.name, service.aliases_on(&network.id), network) {
                named.push((service, network));
            }
        }
    }
    named
}

/// The endpoints that `bare` stands for, with their networks. Those `on_silent_nodes` come first.
pub(super) fn endpoints_named<'a>(
    tables: &'a Tables,
    on_silent_nodes: &'a [EndpointRecord],
    bare: &str,
) -> Vec<(&'a EndpointRecord, &'a NetworkRecord)> {
    let mut named = Vec::new();
    for endpoint in on_silent_nodes.iter().chain(tables.endpoints()) {
        let Some(network) = tables.network_of(endpoint) else { continue };
        if stands_for(bare, &endpoint.name, &endpoint.aliases, network) {
            named.push((endpoint, network));
        }
    }
    named
}

/// Whether `bare` is `name` or one of its aliases, alone or as `NAME.NETWORK`.
fn stands_for(bare: &str, name: &str, aliases: &[String], network: &NetworkRecord) -> bool {
    let mut names = [name].into_iter().chain(aliases.iter().map(String::as_str));
    let zone = network.zone_name();
    names.any(|name| name.eq_ignore_ascii_case(bare) || format!("{name}.{zone}").eq_ignore_ascii_case(bare))
}

/// Fails the `policy` step for a name that the container may not look up: a rule denies it, or none allows it.
fn fail_for_policy(
    steps: &mut StepLog,
    node: &NodeState,
    now: Now,
    source: &TraceSource,
    to: &Destination,
) -> StepFailed {
    let container = &source.name;
    let name = to.host.as_str();
    let endpoint = source.sending_interface(ANY_PUBLIC_ADDRESS);
    let query = bare_name(name).to_ascii_lowercase();

    let denying_rule = node.tables.compile_policy(endpoint).and_then(|policy| policy.judge_query(&query).rule());
    let why = match denying_rule {
        Some(id) => format!(" by rule {id} ({})", node.tables.describe_rule(id).unwrap_or_default()),
        None => format!(": no egress rule of {container} allows the name"),
    };
    let found = format!("{container} -> {name} is refused{why}");

    let (protocol, port) = match to.port {
        Some((port, protocol)) => (protocol.number(), port),
        None if to.is_icmp => (ICMP, 0),
        // Without a port, a name opens every site at its addresses.
        None => (TCP, HTTPS_PORT),
    };
    // The lookup could carry data out, so this host does not make it either.
    let names = [query.into()];
    let attempt =
        Attempt { direction: Direction::Egress, peer: ANY_PUBLIC_ADDRESS, mac: None, protocol, port, names: &names };
    let fix = RuleFix::find(node, now, &[Passage::new(endpoint, attempt, PassageKind::UnresolvedName)]);

    let here = steps.here.clone();
    steps.refuse(StepKind::Policy, &here, found.clone(), cause_or_hint(found, fix.as_ref(), container), fix)
}

/// The problem of a destination on a network that the container is not on.
pub(super) fn other_network(source: &TraceSource, destination: &str, network: &NetworkRecord) -> String {
    format!(
        "{destination} is on network {}, and {} is on {}: attach both to the same network, or publish a port",
        network.name,
        source.name,
        source.networks()
    )
}

/// The problem of a name that nothing in the cluster has.
fn unknown(source: &TraceSource, name: &str, why: DnsLookupError) -> String {
    let inside = format!("no container or service on {} is named {name}", source.networks());
    let lists = "`vxmesh endpoint ls` and `vxmesh service ls` list the available names";
    match why {
        DnsLookupError::NotInCluster if source.interfaces.iter().all(|(_, network)| network.internal) => {
            format!("{inside}, and internal networks cannot resolve external names: {lists}")
        }
        DnsLookupError::NotInCluster => format!("{inside}: {lists}"),
        DnsLookupError::Blocked => {
            format!("{inside}, and no rule allows it as an external name: see `vxmesh policy ls`")
        }
        DnsLookupError::NotUpstream => {
            format!("{inside}, and the upstream resolvers return no address: {lists}")
        }
        DnsLookupError::UpstreamFailed => format!(
            "{inside}, and the upstream resolvers do not answer: check the name and the host's /etc/resolv.conf, or \
             set `dns` in the configuration and reload the daemon"
        ),
    }
}
