//! The manifest, and the requests and answers that carry it.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::balance::Scheduler;
use vxmesh_datapath::core::policy::RuleSpec;
use vxmesh_datapath::wire::vxlan::Vni;

use crate::node::given;
use crate::tables::{Health, Mode, PortRange};

/// Networks, services and rules, by name. A manifest has no ids, so it works on any cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct Manifest {
    /// The networks, by name.
    pub networks: BTreeMap<String, NetworkSpec>,
    /// The services, by name.
    pub services: BTreeMap<String, ServiceSpec>,
    /// The rules, by subject: `service:NAME`, `network:NAME` or a label, `KEY=VALUE`.
    pub rules: BTreeMap<String, Vec<RuleSpec>>,
}

/// A network's desired state. Omitted fields use their defaults in a new network, and are otherwise left unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct NetworkSpec {
    /// All subnets. They can be added later, but not removed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "testing", schemars(with = "Vec<String>"))]
    pub subnets: Vec<IpNet>,
    /// The gateway addresses. A subnet without one uses its first address.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub gateways: Vec<IpAddr>,
    /// The part of a subnet from which addresses are allocated.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "testing", schemars(with = "Option<String>"))]
    pub ip_range: Option<IpNet>,
    /// The VXLAN network identifier.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vni: Option<Vni>,
    /// The MTU; by default the largest that fits the underlay.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    /// Whether the network is isolated from external networks and from the hosts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub internal: Option<bool>,
    /// Whether traffic between hosts is encrypted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encrypted: Option<bool>,
    /// Whether broadcast and multicast are flooded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub multicast: Option<bool>,
    /// All labels.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub labels: Option<BTreeMap<String, String>>,
}

/// A service's desired state. Omitted fields use their defaults in a new service, and are otherwise left unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct ServiceSpec {
    /// The names of all the service's networks; at least one.
    pub networks: Vec<String>,
    /// What the service's name resolves to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<Mode>,
    /// How an endpoint is chosen for a new flow.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scheduler: Option<Scheduler>,
    /// The client affinity timeout, in seconds; `null` for no affinity.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "given")]
    pub affinity: Option<Option<u32>>,
    /// The health check; `null` for none.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "given")]
    pub health: Option<Option<Health>>,
    /// How long a detach waits for open flows to finish, in seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain: Option<u32>,
    /// Whether each host sends new flows to its local backends, if any are ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefer_local: Option<bool>,
    /// All aliases.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub aliases: Option<Vec<String>>,
    /// All published ports. If the published port number is omitted, the current one is kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub published: Option<Vec<PortRange>>,
}

/// A manifest to check or to apply.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ManifestRequest {
    /// The desired state.
    pub manifest: Manifest,
    /// Also remove exportable objects that are not in the manifest.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub prune: bool,
}

/// The cluster's networks, services and rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ManifestExport {
    /// The manifest. Fields with default values are omitted.
    pub manifest: Manifest,
    /// Warnings about objects that cannot be exported, such as Docker Swarm services.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// What a manifest changed, or would change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ManifestOutcome {
    /// The exported state before the change.
    pub before: Manifest,
    /// The exported state after the change. A check omits subnets and VNIs that have not been allocated yet.
    pub after: Manifest,
    /// The manifest's rules, in canonical form.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub rules: BTreeMap<String, Vec<RuleSpec>>,
    /// Why the manifest cannot be applied. Only set by a check.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refusals: Vec<ManifestRefusal>,
    /// Warnings, one sentence each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Notes on what the rules block and allow. A check only returns notes about how the rules are written.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// Why one object in a manifest cannot be applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ManifestRefusal {
    /// `network NAME`, `service NAME` or `rules of SUBJECT`.
    pub object: String,
    /// One sentence that describes the problem and its fix.
    pub message: String,
}

impl ManifestRefusal {
    #[doc(hidden)]
    pub fn new(object: &str, message: String) -> ManifestRefusal {
        ManifestRefusal { object: object.to_owned(), message }
    }
}
