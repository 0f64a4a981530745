//! The rules as they would be after some changes, so that a change can be tried without making it.

use std::collections::BTreeMap;
use std::sync::Arc;

use vxmesh_datapath::core::policy::{EndpointPolicy, Rule, RuleSet, Subject};

use super::{EndpointRecord, Tables};

/// The rules of the tables, with those of some subjects replaced.
#[derive(Clone, Debug)]
pub struct PolicyDraft<'a> {
    tables: &'a Tables,
    changed: BTreeMap<Subject, Arc<RuleSet>>,
}

impl<'a> PolicyDraft<'a> {
    pub fn new(tables: &'a Tables) -> PolicyDraft<'a> {
        PolicyDraft { tables, changed: BTreeMap::new() }
    }

    /// Adds a rule, in place of its form in a dry run.
    pub fn add(&mut self, subject: &Subject, rule: &Rule) {
        let mut rules = self.rules_without(subject, rule);
        rules.push(rule.clone());
        self.changed.insert(subject.clone(), self.tables.index_rules(subject, rules));
    }

    pub fn remove(&mut self, subject: &Subject, rule: &Rule) {
        let rules = self.rules_without(subject, rule);
        self.changed.insert(subject.clone(), self.tables.index_rules(subject, rules));
    }

    /// As [`Tables::compile_policy`].
    pub fn compile(&self, endpoint: &EndpointRecord) -> Option<EndpointPolicy> {
        let subjects = self.tables.policy.subjects_of(endpoint);
        EndpointPolicy::new(subjects.filter_map(|subject| self.rule_set(&subject).cloned()).collect())
    }

    fn rule_set(&self, subject: &Subject) -> Option<&Arc<RuleSet>> {
        self.changed.get(subject).or_else(|| self.tables.policy.sets.get(subject))
    }

    fn rules_without(&self, subject: &Subject, left_out: &Rule) -> Vec<Rule> {
        let rules = self.rule_set(subject).map(|set| set.rules()).unwrap_or_default();
        rules.iter().filter(|rule| rule.enforced() != *left_out).cloned().collect()
    }
}
