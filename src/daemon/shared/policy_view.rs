//! Rules as the API, the event log and `status` show them.

use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::{Tables, listed};
use vxmesh_datapath::core::family::IpFamily;
use vxmesh_datapath::core::policy::{Rule, RuleId};

use crate::api;
use crate::daemon::monitor::problem::{ActiveProblem, codes};

pub(in crate::daemon) fn rule(subject: &str, id: RuleId, rule: &Rule) -> api::PolicyRule {
    let Rule { action, direction, dry_run, .. } = *rule;
    let id = id.to_string();
    let subject = subject.to_owned();
    let target = rule.target.to_string();
    api::PolicyRule { id, subject, action, direction, target, dry_run }
}

pub(in crate::daemon) fn rule_by_id(tables: &Tables, id: RuleId) -> Option<api::PolicyRule> {
    tables.find_rule(id).map(|(subject, found)| rule(&tables.subject_name(subject), id, found))
}

/// Says of a published port that rules have closed it to a family that its containers lack, and why.
pub(in crate::daemon) fn closed_to(family: IpFamily) -> String {
    format!("closed to {family} clients, because ingress rules would see them all as the gateway")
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
    let mut problems: Vec<_> = pending.map(|(subject, _)| codes::rules_missing(tables.subject_name(subject))).collect();

    let old_members = node.members_without_rules();
    if !old_members.is_empty() && tables.rule_sets().next().is_some() {
        problems.push(codes::rules_unknown(listed(old_members)));
    }
    problems
}
