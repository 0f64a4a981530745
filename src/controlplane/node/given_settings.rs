//! The rules and the service that an endpoint got from its container's labels.
//!
//! Labels never change, but `policy rm` and `service rm` can undo them. This record tells such a wish of the user from
//! a label that has never arrived.

use std::collections::BTreeSet;

use blake2::{Blake2s256, Digest};
use serde::{Deserialize, Serialize};

use vxmesh_datapath::core::policy::{Action, Direction, Rule, RuleSpec};

/// How many rules of one label are recorded singly.
const MAX_SINGLE_RULES: usize = 256;

/// Hashes, because one label can list thousands of targets. They are stored, so the hashed texts are frozen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GivenSettings(BTreeSet<u64>);

impl GivenSettings {
    pub fn new(rules: &[RuleSpec], service: Option<&str>) -> GivenSettings {
        let mut hashes = BTreeSet::new();
        hashes.extend(rules.iter().map(rule_hash));
        hashes.extend(service.map(service_hash));
        GivenSettings(hashes)
    }

    /// Also records the first rules that each label has resolved to, by which `explain` tells them from those that
    /// commands have added.
    pub fn with_single_rules(mut self, rules: &[Rule]) -> GivenSettings {
        for action in [Action::Allow, Action::Deny] {
            for direction in [Direction::Egress, Direction::Ingress] {
                let of_label = rules.iter().filter(|rule| (rule.action, rule.direction) == (action, direction));
                self.0.extend(of_label.take(MAX_SINGLE_RULES).map(single_rule_hash));
            }
        }
        self
    }

    /// See [`GivenSettings::with_single_rules`].
    pub fn has_single_rule(&self, rule: &Rule) -> bool {
        self.0.contains(&single_rule_hash(rule))
    }

    pub fn has_rule(&self, rule: &RuleSpec) -> bool {
        self.0.contains(&rule_hash(rule))
    }

    pub fn has_service(&self, name: &str) -> bool {
        self.0.contains(&service_hash(name))
    }
}

fn rule_hash(rule: &RuleSpec) -> u64 {
    hash(&format!("{} {} {}", rule.action, rule.direction, rule.target))
}

fn single_rule_hash(rule: &Rule) -> u64 {
    hash(&format!("rule {}", rule.enforced()))
}

fn service_hash(name: &str) -> u64 {
    hash(&format!("service {name}"))
}

pub(super) fn hash(text: &str) -> u64 {
    let mut first = [0; 8];
    first.copy_from_slice(&Blake2s256::digest(text)[..8]);
    u64::from_be_bytes(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_hashes_stay() {
        let rule = RuleSpec::new(Action::Allow, Direction::Egress, "pypi.org");
        let given = GivenSettings::new(&[rule], Some("shop"));
        assert_eq!(given.0, [0x7279_8dca_b826_3a65, 0xc6b5_f352_0773_3f69].into());
    }
}
