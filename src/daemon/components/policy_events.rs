//! The event for a refusal by policy: one sentence with the container, its peer, the port, the name and the rule.

use std::net::{IpAddr, SocketAddr};

use vxmesh_controlplane::tables::{Id, Tables};
use vxmesh_datapath::core::connections::{Denial, DenialCause, DeniedAttempt};
use vxmesh_datapath::core::policy::Direction;
use vxmesh_datapath::wire::frame::protocol;

use crate::daemon::shared::policy_view::WRONG_SERVER_NAME;
use crate::daemon::shared::state::DaemonShared;

/// Why a connection is refused, for people: the rule, or a clause.
pub(super) fn rule_text(tables: &Tables, denial: Denial) -> String {
    match denial.cause {
        DenialCause::Rule(cause) => {
            denial.rule().and_then(|id| tables.describe_rule(id)).unwrap_or_else(|| cause.to_string())
        }
        DenialCause::ServerName => WRONG_SERVER_NAME.into(),
        DenialCause::AnswerExpired => {
            "the DNS answer that contained this address expired hours ago; resolve the name again".into()
        }
        DenialCause::Flood => "broadcast and multicast would also reach containers that are denied by a rule".into(),
        DenialCause::Opaque => {
            "the frame is not IP, has unreadable ports, or has mismatched destination MAC and IP addresses".into()
        }
        DenialCause::TableFull => "the connection table is full".into(),
    }
}

pub(in crate::daemon) fn announce(shared: &DaemonShared, attempt: &DeniedAttempt) {
    let DeniedAttempt { port, denial, connection, .. } = *attempt;
    let state = shared.lock();
    let Some((endpoint, ..)) = state.attached_at(port) else { return };
    let tables = &state.node.tables;
    let neighbor = connection.and_then(|(_, peer)| neighbor_name(tables, &endpoint.network, peer.ip()));
    let why = rule_text(tables, denial);
    drop(state);

    // The name comes from the container.
    let name = attempt.name.as_ref().map(|name| name.escape_default().to_string()).or(neighbor);
    let sentence = sentence(&endpoint.name, attempt, name.as_deref());
    let rule = denial.rule().map(tracing::field::display);
    tracing::info!(endpoint = endpoint.name, rule, "{sentence}: {why}");
}

/// The container or service that has an address.
fn neighbor_name(tables: &Tables, network: &Id, ip: IpAddr) -> Option<String> {
    let container = tables.endpoint_at(network, ip).map(|endpoint| endpoint.name.clone());
    container.or_else(|| tables.vip_holders(network).get(&ip).map(|service| service.name.clone()))
}

fn sentence(container: &str, attempt: &DeniedAttempt, name: Option<&str>) -> String {
    let verb = match (attempt.denial.dry_run, attempt.was_open) {
        (true, _) => "would refuse",
        (false, true) => "ended",
        (false, false) => "refused",
    };
    let Some((number, at)) = attempt.connection else {
        return format!("policy {verb} a DNS query from {container} for {}", name.unwrap_or_default());
    };

    let peer = name.map_or_else(|| at.ip().to_string(), |name| format!("{name} ({})", at.ip()));
    let (from, to) =
        if attempt.denial.direction == Direction::Egress { (container, &*peer) } else { (&*peer, container) };
    format!("policy {verb} a connection from {from} to {to}, {}", service(number, at))
}

fn service(number: u8, at: SocketAddr) -> String {
    match number {
        protocol::TCP => format!("TCP port {}", at.port()),
        protocol::UDP => format!("UDP port {}", at.port()),
        protocol::SCTP => format!("SCTP port {}", at.port()),
        protocol::ICMP | protocol::ICMPV6 => "ICMP".to_owned(),
        _ => format!("IP protocol {number}"),
    }
}
