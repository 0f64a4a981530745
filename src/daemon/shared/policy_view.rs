//! Rules as the API, the event log and `status` show them.

use std::net::SocketAddr;

use vxmesh_controlplane::node::{KeptRules, NodeState};
use vxmesh_controlplane::tables::{EndpointRecord, Tables, listed};
use vxmesh_datapath::core::family::IpFamily;
use vxmesh_datapath::core::policy::{
    ANY_PUBLIC_ADDRESS, Attempt, Peer, PeerPlace, PolicyVerdict, Ports, Rule, RuleId, Target,
};
use vxmesh_datapath::wire::frame::protocol::{ICMP, TCP};

use crate::api;
use crate::daemon::monitor::problem::{ActiveProblem, codes};

/// Why a connection to TCP port 80 or 443 is reset, although a rule for a domain has opened its address.
pub(in crate::daemon) const WRONG_SERVER_NAME: &str =
    "the TLS server name or HTTP host is not one of the allowed names for this address";

pub(in crate::daemon) fn rule(subject: &str, id: RuleId, rule: &Rule) -> api::PolicyRule {
    let Rule { action, direction, dry_run, .. } = *rule;
    let id = id.to_string();
    let subject = subject.to_owned();
    let target = rule.target.to_string();
    api::PolicyRule { id, subject, action, direction, target, dry_run, kept: false }
}

/// Shows these `rules`, which are or were among `kept`.
pub(in crate::daemon) fn kept_rules(kept: &KeptRules, rules: &[Rule]) -> Vec<api::PolicyRule> {
    let digest = kept.subject.digest();
    rules.iter().map(|it| api::PolicyRule { kept: true, ..rule(&kept.name, it.id(&digest), it) }).collect()
}

pub(in crate::daemon) fn rule_by_id(tables: &Tables, id: RuleId) -> Option<api::PolicyRule> {
    tables.find_rule(id).map(|(subject, found)| rule(&tables.subject_name(subject), id, found))
}

/// Whether a rule for the name `wanted` matches a container or a service with this name and these aliases.
pub(in crate::daemon) fn has_name(name: &str, aliases: &[String], wanted: &str) -> bool {
    name.eq_ignore_ascii_case(wanted) || aliases.iter().any(|alias| alias.eq_ignore_ascii_case(wanted))
}

/// Says of a published port that rules have closed it to a family that its containers lack, and why.
pub(in crate::daemon) fn closed_to(family: IpFamily) -> String {
    format!("closed to {family} clients, because ingress rules cannot see their addresses")
}

/// Says why a container may not connect to a destination that `EgressDenyList::is_guarded`.
pub(in crate::daemon) fn guarded_destination(to: SocketAddr) -> String {
    format!(
        "{to} leads to a container on Docker's bridge, whose ingress rules cannot tell containers apart there: connect \
         to it on a vxmesh network that both are on"
    )
}

/// An address that the rule for its name does not cover.
pub(in crate::daemon) struct UncoveredAddress {
    pub(in crate::daemon) cause: String,
    /// A target that covers it.
    pub(in crate::daemon) target: Target,
}

/// Explains an attempt that no rule allows although one has its name. `None` if the attempt is refused for another
/// reason.
pub(in crate::daemon) fn uncovered_address(
    tables: &Tables,
    interface: &EndpointRecord,
    attempt: &Attempt<'_>,
) -> Option<UncoveredAddress> {
    let name = attempt.names.first()?;
    let ip = attempt.peer;
    let place = tables.place_of(interface, ip)?;

    // `NAME@ADDRESS` does not cover a host either, so this is also for those who have tried that.
    if matches!(place, PeerPlace::OwnHost | PeerPlace::Host) {
        let may_resolve = tables.compile_policy(interface)?.judge_query(name).passes();
        return may_resolve.then(|| UncoveredAddress {
            cause: format!("{name} resolves to {ip}, but name-based rules do not cover the cluster's hosts"),
            target: target_on_host(tables, place, attempt),
        });
    }

    let if_public = tables.judge(interface, &Attempt { peer: ANY_PUBLIC_ADDRESS, ..*attempt });
    if place != PeerPlace::Outside || !matches!(if_public, PolicyVerdict::AllowByName(_)) {
        return None;
    }
    let peer = Peer::DomainIn(Box::new(Peer::Domain(name.to_string())), ip.into());
    Some(UncoveredAddress {
        cause: format!("{name} resolves to {ip}, but name-based rules do not cover private addresses"),
        target: Target { peer, ports: Ports::ALL },
    })
}

/// The narrowest target that lets an attempt reach a host of the cluster.
fn target_on_host(tables: &Tables, place: PeerPlace, attempt: &Attempt<'_>) -> Target {
    let ports = ports_of(attempt);

    // A program on the container's own host is blocked, unless the rule says `host`.
    let is_own_program =
        place == PeerPlace::OwnHost && ports.range.is_some() && tables.behind_published(attempt).is_none();
    Target { peer: if is_own_program { Peer::Host } else { Peer::Prefix(attempt.peer.into()) }, ports }
}

/// The ports of a rule for one attempt. People write TCP's without the protocol.
pub(in crate::daemon) fn ports_of(&Attempt { protocol, port, .. }: &Attempt<'_>) -> Ports {
    let range = (protocol != ICMP).then_some((port, port));
    Ports { protocol: Some(protocol).filter(|protocol| *protocol != TCP), range }
}

/// Each host logs each change, with the host that has signed it. A compromised member would not log its own.
pub(in crate::daemon) fn log_changes(node: &mut NodeState) {
    for change in node.take_rule_changes() {
        tracing::info!(
            subject = change.name,
            by = listed(change.authors.iter().map(|author| node.machine.name_of(author))),
            added = listed_rules(&change.added),
            removed = listed_rules(&change.removed),
            "rules changed"
        );
    }
}

/// `None` for no rules, which leaves the field out of the log line.
fn listed_rules(rules: &[Rule]) -> Option<String> {
    let text = listed(rules.iter().map(Rule::to_string));
    if text.is_empty() { None } else { Some(text) }
}

pub(in crate::daemon) fn problems(node: &NodeState) -> Vec<ActiveProblem> {
    let tables = &node.tables;
    let pending = tables.rule_sets().filter(|(_, set)| set.is_pending());
    pending.map(|(subject, _)| codes::rules_missing(tables.subject_name(subject))).collect()
}
