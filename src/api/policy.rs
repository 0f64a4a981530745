//! Rules: who may talk to whom.
//!
//! Requests that carry rules have routes of their own.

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
    /// Only rules that apply to this subject. For a container, this includes those of its service, labels and network.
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
    /// Cases where rules may not apply as expected, one sentence each.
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
    /// Which side opens the connections.
    pub direction: Direction,
    /// The other end, and the server's ports.
    pub target: String,
    /// Whether the rule only reports what it would refuse.
    pub dry_run: bool,
    /// Whether the rule waits for Compose to bring its subject back. A container's is listed only on its host.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub kept: bool,
}

/// Changes one subject's rules atomically.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct PolicyChange {
    /// A container, service or network (by name or id), or a `KEY=VALUE` label. Prefix a name with `container:`,
    /// `service:` or `network:` to disambiguate. Optional if the change only removes rules by id.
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
    /// Whether to remove all rules not in `add`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub replace: bool,
}

/// The result of a [`PolicyChange`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct PolicyChanged {
    /// The rules in `add`, including those the subject already had.
    pub added: Vec<PolicyRule>,
    /// The removed rules.
    pub removed: Vec<PolicyRule>,
    /// Consequences of the change, such as a subject becoming unrestricted. One sentence each.
    pub notes: Vec<String>,
    /// Added rules that may not apply as expected, one sentence each.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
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
    /// Which side opens the connection.
    pub direction: Direction,
    /// How long to wait for DNS, up to five seconds. An unresolved domain counts as public.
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
    /// The deciding rule; `null` if none matches.
    pub rule: Option<PolicyRule>,
    /// The remote address that was checked. Missing for an unresolved domain.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
    /// Why the check may not be about the intended connection, one sentence each.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The names in a container's /etc/hosts, which it never looks up in DNS.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct StaticHosts {
    /// The addresses of each name. Domain rules treat them as DNS answers for one day.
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
    /// The targets of successful connections.
    pub targets: Vec<String>,
    /// The targets of attempts that were refused.
    pub refused: Vec<String>,
    /// External servers reached by a name without a dot, such as `db:5432`. In a rule, that name would mean a
    /// container.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub short_names: Vec<String>,
    /// What the lists omit, one sentence each.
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
    /// Whether the network gets both address families. If it names no IPv4 subnet, the daemon chooses one. If it names
    /// no IPv6 subnet, it gets a unique local /64.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ipv6: bool,
    /// The rules, enforced from each container's first packet.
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
    /// Up to 64 labels, 8 KiB in total. Rules can use them as subjects and targets.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The rules, enforced from the first packet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<RuleSpec>,
    /// The container's bandwidth limits.
    #[serde(default, skip_serializing_if = "Bandwidth::is_unlimited")]
    pub rate: Bandwidth,
    /// Whether the container engine failed to provide the labels. The daemon reports this as a problem.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub labels_unknown: bool,
    /// Whether the container may reach this host's addresses.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub host_gateway: bool,
    /// Up to 3 resolvers for external names; defaults to the daemon's.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub resolvers: Vec<IpAddr>,
}

impl From<NewEndpoint> for AttachWithPolicy {
    fn from(endpoint: NewEndpoint) -> AttachWithPolicy {
        AttachWithPolicy { endpoint, ..AttachWithPolicy::default() }
    }
}

impl AttachWithPolicy {
    /// Whether `POST /v1/endpoints` does the same.
    pub(crate) fn is_plain(&self) -> bool {
        *self == AttachWithPolicy::from(self.endpoint.clone())
    }
}
