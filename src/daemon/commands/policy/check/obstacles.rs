//! Why a connection fails, where the verdict of the rules does not tell.

use std::net::SocketAddr;

use vxmesh_controlplane::tables::{EndpointLocation, EndpointRecord, Tables};
use vxmesh_datapath::core::family::IpFamily;
use vxmesh_datapath::core::hidden::is_candidate;
use vxmesh_datapath::core::plan::EgressDenyList;
use vxmesh_datapath::core::policy::Attempt;

use super::paths::{NO_PORT, source_for};
use crate::daemon::shared::policy_view::{closed_to, guarded_destination};
use crate::daemon::shared::state::DaemonState;

/// Explains why a client outside is refused although the rules allow its address: the container lacks its family.
pub(super) fn closed_family_obstacle(
    tables: &Tables,
    interface: &EndpointRecord,
    attempt: &Attempt<'_>,
) -> Option<String> {
    let port = tables.port_closed_to_family(interface, attempt.peer, attempt.protocol, attempt.port)?;
    Some(format!("published port {port} is {}: use a dual-stack network", closed_to(IpFamily::of(attempt.peer))))
}

/// Explains why an outgoing connection from a container's `interface` fails although the firewall rules allow it: its
/// network is internal, or its host's egress deny list has the destination. `None` if nothing blocks it.
pub(super) fn egress_obstacle(
    state: &DaemonState,
    interface: &EndpointRecord,
    attempt: &Attempt<'_>,
) -> Option<String> {
    let tables = &state.node.tables;
    let Attempt { peer: ip, protocol, port, .. } = *attempt;
    let network = tables.network_of(interface)?;
    // A destination on the container's own network needs no egress.
    if network.pool_of(ip).is_some() || attempt.mac.is_some() {
        return None;
    }
    if network.internal {
        return Some(format!("network {} is internal and has no egress", network.name));
    }
    // Neither leaves by egress: a published port leads back into the overlay, and multicast stays on the network.
    if tables.behind_published(attempt).is_some() || ip.is_multicast() {
        return None;
    }

    let deny_list = deny_list_of_host(state, interface);
    let to = SocketAddr::new(ip, port);
    let from = source_for(interface, ip).unwrap_or(ip);
    if deny_list.is_guarded(to, protocol) {
        return Some(guarded_destination(to));
    }
    if deny_list.allow_from(from, to, protocol) {
        let rule = deny_list.refusing_docker_rule(from, to, protocol)?;
        return Some(format!("this host's firewall has the rule `{rule}`"));
    }

    // A rule for `host:PORT` opens a port of the container's own host in spite of the deny list.
    let is_host_port = deny_list.is_host_service(to) || is_placeholder_of_host(tables, interface, to);
    if is_host_port && tables.compile_policy(interface).is_some_and(|policy| policy.opens_host_port(protocol, port)) {
        return None;
    }

    // No option opens an address on another overlay network.
    if deny_list.is_inside(ip) {
        return Some(format!("{ip} is on a different network from {}", network.name));
    }
    Some(denial_with_remedy(state, interface, deny_list, to, is_host_port))
}

/// The egress deny list of the host that has `interface`. Of another host, only the VTEP address is known, and its
/// `--allow-egress` is assumed to be empty, which is the default.
fn deny_list_of_host(state: &DaemonState, interface: &EndpointRecord) -> EgressDenyList {
    let tables = &state.node.tables;
    let mut deny_list = EgressDenyList { allowed: state.allow_egress.clone(), ..tables.egress_deny_list() };
    if let EndpointLocation::Vtep(vtep) = interface.holder {
        deny_list.own = vec![vtep];
        deny_list.allowed = Vec::new();
        deny_list.guarded_addresses.clear();
    }
    deny_list
}

/// Whether `to` means the host of `interface`, and that host is behind NAT. The cluster knows such a host by a
/// placeholder VTEP address, at which no real host can be.
fn is_placeholder_of_host(tables: &Tables, interface: &EndpointRecord, to: SocketAddr) -> bool {
    to.ip() == tables.vtep_of_host(interface) && !is_candidate(to)
}

/// Tells the user that `deny_list` blocks `to`, and how to open it if that is possible. `is_host_port` says that `to`
/// is on the container's own host, where a firewall rule can open it too.
fn denial_with_remedy(
    state: &DaemonState,
    interface: &EndpointRecord,
    deny_list: EgressDenyList,
    to: SocketAddr,
    is_host_port: bool,
) -> String {
    let ip = to.ip();
    let port = to.port();

    // Suggest `--allow-egress` only if it would help.
    let with_allow_egress = EgressDenyList { allowed: vec![ip.into()], ..deny_list };
    if !with_allow_egress.allow(to) {
        return format!("{to} is one of vxmesh's own ports, or is not a unicast address");
    }

    let rule_hint = if is_host_port && port != NO_PORT { format!(", or allow host:{port}") } else { String::new() };
    match interface.holder {
        EndpointLocation::Here => {
            format!(
                "this host blocks containers from reaching {ip}: add it to `allow-egress` and reload the \
                 daemon{rule_hint}"
            )
        }
        _ => format!(
            "host {} blocks containers from reaching {ip} unless its daemon runs with --allow-egress {ip}{rule_hint}",
            state.node.node_of(interface)
        ),
    }
}
