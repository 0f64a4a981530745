//! Words the answer of a check.

use vxmesh_controlplane::tables::Tables;
use vxmesh_datapath::core::policy::{
    ANY_PUBLIC_ADDRESS, Direction, Peer, PeerPlace, PolicyVerdict, RefusalCause, Target,
};

use super::paths::CheckedPath;
use super::ruling::Ruling;
use crate::api;
use crate::daemon::shared::docker_bridge::leave_bridge;
use crate::daemon::shared::policy_view;

/// Builds the answer of `policy check` from the firewall's `ruling`. Its reason is one sentence: the connection, the
/// outcome, and why.
pub(super) fn decision(
    tables: &Tables,
    check: &api::PolicyCheck,
    target: &Target,
    ruling: &Ruling<'_>,
) -> api::PolicyDecision {
    let Ruling { verdict, address, ref obstacle, .. } = *ruling;
    let connection = connection_text(check, target);

    let allowed = ruling.passes();
    let dry_run = allowed && matches!(verdict, PolicyVerdict::WouldRefuse(_));
    let outcome = match (allowed, dry_run) {
        (false, _) => "is refused",
        (true, true) => "is allowed in dry-run mode, but would otherwise be refused",
        (true, false) => "is allowed",
    };

    let place = if ruling.evaded.is_some() { format!(" at {address}") } else { String::new() };
    api::PolicyDecision {
        allowed,
        dry_run,
        reason: format!("{connection} {outcome}{place}{}", cause_clause(tables, ruling)),
        rule: verdict.rule().filter(|_| obstacle.is_none()).and_then(|id| policy_view::rule_by_id(tables, id)),
        address: Some(address).filter(|address| *address != ANY_PUBLIC_ADDRESS),
        warnings: Vec::from_iter(evasion_warning(tables, target, ruling)),
    }
}

/// Says which rule the connection evades by another address of its peer.
fn evasion_warning(tables: &Tables, target: &Target, ruling: &Ruling<'_>) -> Option<String> {
    let evaded = ruling.evaded.as_ref()?;
    let outcome = if evaded.passes() { "would be refused" } else { "is refused" };
    Some(format!(
        "{} has several addresses, and {} {outcome}{}",
        target.peer,
        evaded.address,
        cause_clause(tables, evaded)
    ))
}

/// The answer of `policy check` for a connection that takes Docker's bridge instead of `path`.
pub(super) fn bridge_decision(
    tables: &Tables,
    check: &api::PolicyCheck,
    target: &Target,
    path: &CheckedPath<'_>,
) -> api::PolicyDecision {
    let outcome =
        if tables.restricts(path.interface, check.direction) { "can bypass the rules" } else { "bypasses vxmesh" };
    let reason = format!(
        "{} {outcome}, because {} uses Docker's bridge: {}",
        connection_text(check, target),
        path.interface.name,
        leave_bridge(tables, path.interface)
    );
    let address = Some(path.other.ip).filter(|address| *address != ANY_PUBLIC_ADDRESS);
    api::PolicyDecision { allowed: true, reason, address, ..Default::default() }
}

/// The answer for a connection that `ruling` refuses, if the container's host has reported a way around that.
pub(super) fn bypass_decision(
    tables: &Tables,
    check: &api::PolicyCheck,
    target: &Target,
    ruling: &Ruling<'_>,
    report: &api::EnforcementReport,
) -> Option<api::PolicyDecision> {
    let Ruling { address, by, direction, .. } = *ruling;
    let is_own_host = address.is_loopback() || tables.place_of(by, address) == Some(PeerPlace::OwnHost);

    let outcome = match (direction, &report.egress_bypass) {
        (Direction::Ingress, _) if is_own_host && report.has_docker_ports => {
            "is allowed: programs on a container's own host always reach the ports that Docker has opened".to_owned()
        }
        _ if report.neighbours.iter().any(|range| range.contains(&address)) => format!(
            "can bypass the rules: {address} is on a bridge network of {}, whose containers reach each other",
            by.name
        ),
        (Direction::Egress, Some(problem)) => format!("can bypass the rules: {problem}"),
        (Direction::Egress, None) if report.open_gateways.contains(&address) => format!(
            "can bypass the rules: {address} is the gateway of a bridge network of {}, which only egress rules of the \
             container or its service close",
            by.name
        ),
        _ => return None,
    };
    let reason = format!("{} {outcome}", connection_text(check, target));
    Some(api::PolicyDecision { allowed: true, reason, ..Default::default() })
}

/// The answer for a refused connection between two containers that are both on Docker's own network `bridge` too.
pub(super) fn shared_bridge_decision(check: &api::PolicyCheck, target: &Target, bridge: &str) -> api::PolicyDecision {
    let reason = format!(
        "{} can bypass the rules, because both containers are also on Docker's network {bridge}: disconnect one of \
         them from it, or make it a vxmesh network",
        connection_text(check, target)
    );
    api::PolicyDecision { allowed: true, reason, ..Default::default() }
}

/// `CLIENT -> SERVER:PORT`.
fn connection_text(check: &api::PolicyCheck, target: &Target) -> String {
    match check.direction {
        Direction::Egress => format!("{} -> {target}", check.subject),
        Direction::Ingress => {
            // The port belongs to the subject, which is the server. Format it as `any:443`, and cut `any` off.
            let server = Target { peer: Peer::Any, ports: target.ports }.to_string();
            format!("{} -> {}{}", target.peer, check.subject, server.trim_start_matches("any"))
        }
    }
}

/// The end of a decision's sentence, which says why.
fn cause_clause(tables: &Tables, ruling: &Ruling<'_>) -> String {
    if let Some(obstacle) = &ruling.obstacle {
        return format!(": {obstacle}");
    }
    if let Some(id) = ruling.verdict.rule() {
        return format!(" by rule {id} ({})", tables.describe_rule(id).unwrap_or_default());
    }

    match ruling.verdict.refusal() {
        None => ": no rule blocks it".to_owned(),
        Some(RefusalCause::NotAllowed) => format!(": no {} rule of {} allows it", ruling.direction, ruling.by.name),
        Some(cause) => format!(": {cause}"),
    }
}
