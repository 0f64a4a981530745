//! Rules: who may talk to whom.
//!
//! Requests that carry rules have routes of their own, which an older daemon refuses instead of leaving a container
//! open.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use vxmesh_controlplane::tables::{NewEndpoint, NewNetwork};
use vxmesh_datapath::core::limits::bandwidth::Bandwidth;
use vxmesh_datapath::core::policy::{Action, Direction, RuleSpec};

/// Selects rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct PolicyFilter {
    /// Only the rules that this subject obeys: for a container, also those of its service, labels and network.
    pub subject: Option<String>,
}

/// A list of rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct Policy {
    /// Sorted by subject.
    pub rules: Vec<PolicyRule>,
    /// Where rules do not hold as they seem to, one sentence each.
    pub warnings: Vec<String>,
}

/// A rule of a subject.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct PolicyRule {
    /// Twelve hexadecimal digits, the same on all hosts.
    pub id: String,
    /// `container:NAME`, `service:NAME`, `network:NAME` or `KEY=VALUE`.
    pub subject: String,
    /// Whether the rule allows or denies.
    pub action: Action,
    /// Who begins the connections.
    pub direction: Direction,
    /// The other end, and the server's ports.
    pub target: String,
    /// Whether the rule only reports what it would refuse.
    pub dry_run: bool,
}

/// Changes the rules of one subject, all at once.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct PolicyChange {
    /// A container, a service or a network, by name or id, or a label as `KEY=VALUE`. `container:`, `service:` or
    /// `network:` before a name says which is meant. May be left out if the change only removes rules by their ids.
    pub subject: Option<String>,
    /// Rules to add.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub add: Vec<RuleSpec>,
    /// Rules to remove, by id or by target. A target means its egress rules, or its ingress rules if it has none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub remove: Vec<String>,
    /// Whether the targets of `remove` mean ingress rules only.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub remove_ingress: bool,
    /// Whether all rules go that `add` does not have.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub replace: bool,
}

/// The result of a [`PolicyChange`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct PolicyChanged {
    /// The rules of `add`, also those that the subject had already.
    pub added: Vec<PolicyRule>,
    /// The rules that have gone.
    pub removed: Vec<PolicyRule>,
    /// What follows from the change, such as that a subject is open again. One sentence each.
    pub notes: Vec<String>,
}

/// Asks whether the rules let a connection pass.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct PolicyCheck {
    /// As in [`PolicyChange`].
    pub subject: String,
    /// A domain, an address, a container or a service, with the server's port; or a URL.
    pub target: String,
    /// Who begins the connection.
    pub direction: Direction,
    /// How long to wait for a domain's addresses, if less than five seconds. Without any, it counts as public.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lookup_timeout_ms: Option<u64>,
}

/// The answer to a [`PolicyCheck`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct PolicyDecision {
    /// Whether the rules of both ends let the connection pass.
    pub allowed: bool,
    /// Whether rules in a dry run would refuse it.
    pub dry_run: bool,
    /// One sentence.
    pub reason: String,
    /// The rule that has decided; `null` if none matches.
    pub rule: Option<PolicyRule>,
    /// The other end's address that was judged. Missing for a domain that has not been resolved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
}

/// The names that a container finds in its /etc/hosts, and therefore never asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct StaticHosts {
    /// The addresses of each name. For a day, rules by domain take them for answers of the resolver.
    pub names: BTreeMap<String, Vec<IpAddr>>,
    /// The short forms of each name, such as `mirror` for `mirror.corp.example`. At the name's addresses, such a TLS
    /// server name or HTTP host counts as the name itself, until the daemon restarts.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub aliases: BTreeMap<String, Vec<String>>,
}

/// The rules that would allow what a subject has done.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct PolicySuggestions {
    /// The targets of connections that have passed.
    pub targets: Vec<String>,
    /// The targets of attempts that were refused.
    pub refused: Vec<String>,
    /// Servers outside that were reached by a name without a dot, such as `db:5432`. In a rule, that name would mean a
    /// container.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub short_names: Vec<String>,
    /// What the lists lack, one sentence each.
    pub warnings: Vec<String>,
}

/// A network to create, with the rules of its containers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NetworkWithRules {
    /// The network.
    pub network: NewNetwork,
    /// They hold from each container's first packet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<RuleSpec>,
}

/// A container interface to create, with its labels and its own rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct AttachWithPolicy {
    /// The interface.
    pub endpoint: NewEndpoint,
    /// At most 64, of 8 KiB in all. Rules can name them as subjects and as targets.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// They hold from the first packet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<RuleSpec>,
    /// The container's bandwidth limits.
    #[serde(default, skip_serializing_if = "Bandwidth::is_unlimited")]
    pub rate: Bandwidth,
    /// Whether the container's engine has failed to tell its labels. The daemon reports that as a problem.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub labels_unknown: bool,
    /// Whether the container may reach this host's addresses.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub host_gateway: bool,
    /// The resolvers for the container's outside names, at most 3; the daemon's if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub resolvers: Vec<IpAddr>,
}

impl From<NewEndpoint> for AttachWithPolicy {
    fn from(endpoint: NewEndpoint) -> AttachWithPolicy {
        AttachWithPolicy { endpoint, ..AttachWithPolicy::default() }
    }
}

impl AttachWithPolicy {
    /// Whether `POST /v1/endpoints`, which daemons of all versions have, does the same.
    pub(crate) fn is_plain(&self) -> bool {
        *self == AttachWithPolicy::from(self.endpoint.clone())
    }
}
