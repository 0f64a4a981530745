//! Tells the rules that an engine's labels and options declare from those that came by command.

use std::collections::BTreeSet;

use vxmesh_datapath::core::policy::{Action, Direction, Rule, RuleSpec, Subject};

use super::NodeState;
use super::given_settings::hash;
use crate::tables::{Id, NetworkRecord};

/// The labels and options that have rules, without their prefix.
pub const RULE_KEYS: [(&str, Action, Direction); 4] = [
    ("allow", Action::Allow, Direction::Egress),
    ("deny", Action::Deny, Direction::Egress),
    ("allow-ingress", Action::Allow, Direction::Ingress),
    ("deny-ingress", Action::Deny, Direction::Ingress),
];
/// The prefix of labels that carry rules and ignored options to other hosts: Compose refuses a network whose options
/// differ from those in its file.
pub const OPTION_LABEL_PREFIX: &str = "vxmesh.option.";

impl NodeState {
    /// The [`rule_spelling`]s of the rules among the options with which Docker has created a network.
    pub fn declared_rules(&self, network: &NetworkRecord) -> BTreeSet<String> {
        let mut specs = Vec::new();
        for (key, action, direction) in RULE_KEYS {
            let targets = network.labels.get(&format!("{OPTION_LABEL_PREFIX}{key}"));
            specs.extend(targets.map(|targets| RuleSpec::new(action, direction, targets)));
        }

        let mut spellings = BTreeSet::new();
        spellings.extend(self.resolve_rules(&specs).unwrap_or_default().iter().map(rule_spelling));
        spellings
    }

    /// The key of the label or annotation to edit, so that a local endpoint loses the `deny` rule `rule`, or gains the
    /// `allow` rule. `None` if that `deny`, or the whole allowlist, has come from elsewhere.
    pub fn label_of_rule(&self, endpoint: &Id, rule: &Rule) -> Option<String> {
        let attachment = self.attachments.get(endpoint)?;
        let given = attachment.given.as_ref()?;
        let is_of_its_kind = |action, direction| (action, direction) == (rule.action, rule.direction);

        let is_declared = match rule.action {
            Action::Deny => given.has_single_rule(rule),
            Action::Allow => {
                let mut own = self.tables.rules_of(&Subject::Endpoint(*endpoint)).iter();
                own.any(|own| is_of_its_kind(own.action, own.direction) && given.has_single_rule(own))
            }
        };
        let (key, ..) = RULE_KEYS.into_iter().find(|(_, action, direction)| is_of_its_kind(*action, *direction))?;
        // Only CNI's attachments have an origin, and a pod's annotations have a slash.
        let prefix = if attachment.origin.is_some() { "vxmesh/" } else { "vxmesh." };
        is_declared.then(|| format!("{prefix}{key}"))
    }
}

/// A target as a user would write it. The daemon has written the kind before a name that is a network's, or looks like
/// a domain.
pub fn bare_target(target: &str) -> String {
    target.trim_start_matches("network:").trim_start_matches("name:").replace("host:self", "host")
}

/// A rule as a user writes it. Whether a name is resolved as a network's depends on what exists at the time.
pub fn rule_spelling(rule: &Rule) -> String {
    Vec::from_iter(rule.to_string().split(' ').map(bare_target)).join(" ")
}

/// Stands for a rule in a stored list, because one label can have thousands. A command may have made it a dry run.
pub(super) fn declaration_hash(rule: &Rule) -> u64 {
    hash(&rule_spelling(&rule.enforced()))
}
