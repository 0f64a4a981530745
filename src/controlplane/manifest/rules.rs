//! The rules of a manifest, and the commands that add and remove them.

use std::collections::BTreeMap;

use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::policy::{Peer, Ports, Rule, RuleSpec, Subject, Target, parse_rule_targets};

use super::rule_rounds::SubjectChange;
use super::{networks, services};
use crate::node::NodeState;
use crate::tables::{AddressAllocator, PeerNames, Refusal, Tables};

/// The subject for `service:NAME`, `network:NAME`, `KEY=VALUE`, or a name that only one of both kinds has.
pub(super) fn find_subject(tables: &Tables, text: &str) -> Result<Subject, Refusal> {
    if text.contains('=') {
        return match text.parse().map_err(Refusal::Invalid)? {
            Target { peer: Peer::Label(key, value), ports: Ports::ALL } => Ok(Subject::Label(key, value)),
            _ => Err(Refusal::Invalid("a subject cannot have a port: put the port after each target".to_owned())),
        };
    }

    let subject = find_service_or_network(tables, text)?;
    if !is_exported(tables, &subject) {
        return Err(Refusal::Conflict(
            "it belongs to Docker's Swarm: use one of its containers' labels as the subject".to_owned(),
        ));
    }
    Ok(subject)
}

fn find_service_or_network(tables: &Tables, text: &str) -> Result<Subject, Refusal> {
    let (kind, name) = text.split_once(':').unwrap_or(("", text));
    let service = if matches!(kind, "" | "service") { services::named(tables, name)? } else { None };
    let network = if matches!(kind, "" | "network") { networks::named(tables, name) } else { None };

    match (service, network) {
        (Some(service), None) => Ok(Subject::Service(service.id)),
        (None, Some(network)) => Ok(Subject::Network(network.id)),
        (Some(_), Some(_)) => {
            let why = format!("both a service and a network have this name: use service:{name} or network:{name}");
            Err(Refusal::Conflict(why))
        }
        (None, None) if matches!(kind, "service" | "network") => {
            Err(Refusal::NotFound(format!("there is no {kind} {name:?}: add it, or use a different name")))
        }
        (None, None) => Err(Refusal::NotFound(format!(
            "{text:?} is not a service or network: use service:NAME, network:NAME, or a container label as KEY=VALUE"
        ))),
    }
}

pub fn change_rules(node: &mut NodeState, now: Now, changes: &[SubjectChange]) -> Result<(), Refusal> {
    for SubjectChange { subject, add, remove } in changes {
        node.change_rules(now, &find_subject(&node.tables, subject)?, add, remove)?;
    }
    Ok(())
}

/// Whether `apply` can create the subject. A container's own rules go with the container.
pub(super) fn is_exported(tables: &Tables, subject: &Subject) -> bool {
    match subject {
        Subject::Endpoint(_) => false,
        Subject::Service(id) => tables.get_service(id).is_some_and(|service| !services::is_of_swarm(tables, service)),
        Subject::Network(id) => tables
            .get_network(id)
            .is_some_and(|n| n.allocator == AddressAllocator::Vxmesh && !n.belongs_to_one_dockerd()),
        Subject::Label(..) => true,
    }
}

/// Whether a rule names a container or a service that is called as a network is, or `host`.
fn is_ambiguous(tables: &Tables, rule: &Rule) -> bool {
    matches!(&rule.target.peer, Peer::Name(name) if networks::named(tables, name).is_some())
        || rule.target.may_mean_host()
}

/// A rule as an export has it.
pub(super) fn spec(tables: &Tables, rule: &Rule) -> RuleSpec {
    match is_ambiguous(tables, rule) {
        true => rule.into(),
        false => RuleSpec::new(rule.action, rule.direction, rule.target.to_string()).with_dry_run(rule.dry_run),
    }
}

/// The rules that one subject should have.
#[derive(Default)]
pub(super) struct WantedRules(BTreeMap<Rule, Rule>);

impl WantedRules {
    /// `old` are the subject's rules, sorted.
    pub(super) fn add(&mut self, spec: &RuleSpec, old: &[Rule], names: &PeerNames) -> Result<(), Refusal> {
        let action = spec.action;
        let direction = spec.direction;
        for written in parse_rule_targets(action, &spec.target).map_err(Refusal::Invalid)? {
            let mut rule = Rule { action, direction, target: written.target.clone(), dry_run: false };
            // What a word means depends on the containers of the moment, and a second run must not change it.
            if [false, true].iter().all(|&dry_run| old.binary_search(&Rule { dry_run, ..rule.clone() }).is_err()) {
                rule.target = names.resolve(direction, written);
            }
            let rule = rule.checked().map_err(Refusal::Invalid)?;
            // Of both forms of one rule, the enforced one counts.
            let wanted = self.0.entry(rule.clone()).or_insert(Rule { dry_run: true, ..rule });
            wanted.dry_run &= spec.dry_run;
        }
        Ok(())
    }

    pub(super) fn rules(&self) -> impl Iterator<Item = &Rule> {
        self.0.values()
    }

    /// The subject's other rules.
    pub(super) fn unwanted<'a>(&self, tables: &'a Tables, subject: &Subject) -> impl Iterator<Item = &'a Rule> {
        tables.rules_of(subject).iter().filter(|rule| !self.0.contains_key(&rule.enforced()))
    }

    /// `None` if there is nothing to do.
    pub(super) fn change(&self, tables: &Tables, subject: &Subject, prune: bool) -> Option<SubjectChange> {
        let old = tables.rules_of(subject);
        let add: Vec<Rule> = self.rules().filter(|rule| old.binary_search(rule).is_err()).cloned().collect();
        let remove: Vec<Rule> = self.unwanted(tables, subject).filter(|_| prune).cloned().collect();
        if add.is_empty() && remove.is_empty() {
            return None;
        }
        Some(SubjectChange { subject: tables.subject_name(subject), add, remove })
    }
}
