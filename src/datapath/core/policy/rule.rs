//! Rules, their subjects and their ids.

use std::fmt;
use std::str::FromStr;

use blake2::{Blake2s256, Digest};
use serde::{Deserialize, Serialize};

use super::action::Action;
use super::parse::{WrittenTarget, parse_rule_targets};
use super::target::{Peer, Target};
use crate::core::id::Id;

/// Which side opens the connections that a rule applies to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Direction {
    /// The subject connects to the target.
    #[default]
    Egress,
    /// The target connects to the subject's ports.
    Ingress,
}

/// A rule as written by a user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RuleSpec {
    /// Whether the rule allows or denies.
    pub action: Action,
    /// Defaults to egress.
    #[serde(default)]
    pub direction: Direction,
    /// A target, such as `pypi.org`, `203.0.113.0/24:5432` or `team=video`. Comma-separated targets each become a rule.
    pub target: String,
    /// Whether the rule only reports what it would refuse.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

impl RuleSpec {
    /// A rule that is enforced.
    pub fn new(action: Action, direction: Direction, target: impl Into<String>) -> RuleSpec {
        RuleSpec { action, direction, target: target.into(), dry_run: false }
    }

    /// Sets whether the rule only reports what it would refuse.
    #[doc(hidden)]
    pub fn with_dry_run(self, dry_run: bool) -> RuleSpec {
        RuleSpec { dry_run, ..self }
    }
}

/// The endpoints that obey a rule. Entries have this type, so variants are only appended.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Subject {
    Endpoint(Id),
    Service(Id),
    Network(Id),
    Label(String, String),
}

impl Subject {
    /// The keys of its entries begin with this.
    pub fn digest(&self) -> [u8; 32] {
        Blake2s256::digest(postcard::to_vec(self).unwrap_or_default()).into()
    }
}

/// Entries have the text form: `allow|deny [ingress] TARGET [dry-run]`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule {
    pub direction: Direction,
    pub action: Action,
    pub target: Target,
    pub dry_run: bool,
}

/// 48 bits of a hash of the subject and the rule, so all hosts agree on it. Never 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RuleId(pub(crate) u64);

impl Rule {
    /// A rule for each target of a list.
    pub fn parse_list(action: Action, direction: Direction, list: &str) -> Result<Vec<Rule>, String> {
        let mut rules = Vec::new();
        for WrittenTarget { target, .. } in parse_rule_targets(action, list)? {
            rules.push(Rule { action, direction, target, dry_run: false }.checked()?);
        }
        Ok(rules)
    }

    /// Fails for a rule that could not be kept.
    pub fn checked(self) -> Result<Rule, String> {
        let target = &self.target;
        match (self.direction, self.action) {
            (Direction::Ingress, _) if target.peer.is_domain() => Err(format!(
                "{target} is a domain, and clients cannot be matched by domain: use the client's address or a \
                 container name"
            )),
            (Direction::Ingress, _) if target.peer == Peer::Host => Err(format!(
                "{target} is the container's own host, which can always connect to the container: remove the rule"
            )),
            (_, Action::Deny) if matches!(target.peer, Peer::DomainIn(..)) => Err(format!(
                "{target} combines a domain and a subnet, so it can only be allowed, not denied: deny either the \
                 domain or the subnet"
            )),
            _ => Ok(self),
        }
    }

    /// Whether it is a `deny` of a domain.
    pub fn denies_name(&self) -> bool {
        self.action == Action::Deny && self.target.peer.is_domain()
    }

    /// This rule outside a dry run. A subject has a rule in one form only.
    pub fn enforced(&self) -> Rule {
        Rule { dry_run: false, ..self.clone() }
    }

    /// `subject` is the [`Subject::digest`].
    pub fn id(&self, subject: &[u8; 32]) -> RuleId {
        let hash = Blake2s256::new().chain_update(subject).chain_update(self.enforced().to_string()).finalize();
        RuleId(hash[..6].iter().fold(0, |id, byte| id << 8 | u64::from(*byte)).max(1))
    }
}

impl From<&Rule> for RuleSpec {
    fn from(rule: &Rule) -> RuleSpec {
        let mut target = rule.target.to_string();
        // Where the container is missing, the bare name could mean a network, or the host.
        if matches!(&rule.target.peer, peer @ Peer::Name(name) if peer.to_string() == *name) {
            target.insert_str(0, "name:");
        }
        RuleSpec::new(rule.action, rule.direction, target).with_dry_run(rule.dry_run)
    }
}

impl FromStr for Rule {
    type Err = String;

    fn from_str(text: &str) -> Result<Rule, String> {
        let no_rule = || format!("{text:?} is not a valid rule: write allow or deny, followed by a target");
        let words: Vec<&str> = text.split(' ').collect();
        let (action, rest) = match words.as_slice() {
            ["allow", rest @ ..] => (Action::Allow, rest),
            ["deny", rest @ ..] => (Action::Deny, rest),
            _ => return Err(no_rule()),
        };
        let (direction, target, dry_run) = match *rest {
            [target] => (Direction::Egress, target, false),
            ["ingress", target] => (Direction::Ingress, target, false),
            [target, "dry-run"] => (Direction::Egress, target, true),
            ["ingress", target, "dry-run"] => (Direction::Ingress, target, true),
            _ => return Err(no_rule()),
        };
        Rule { action, direction, target: target.parse()?, dry_run }.checked()
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Rule { action, target, .. } = self;
        let direction = if self.direction == Direction::Ingress { " ingress" } else { "" };
        write!(f, "{action}{direction} {target}{}", if self.dry_run { " dry-run" } else { "" })
    }
}

impl fmt::Display for Direction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Direction::Egress { "egress" } else { "ingress" })
    }
}

impl fmt::Display for RuleId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:012x}", self.0)
    }
}
