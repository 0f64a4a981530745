//! What the routes of `top` and `flows` take and return.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::named;

use super::traffic::{ContainerTraffic, Flow, Link, MissingNode, Party};

/// Chooses connections or DNS queries. All conditions must hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct FlowQuery {
    /// The client: a container by name, alias or id, a service, a workload, a host, an address, a subnet, a domain name
    /// (also `*.example.org`), or `outside`. `:PORT` and `/PROTOCOL` may follow.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The server, in the same forms as `from`. For DNS queries, the queried name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// The client or the server, in the same forms as `from`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// The port of either end: comma-separated numbers and ranges, such as `80,8000-8100`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<String>,
    /// A comma-separated list of `tcp`, `udp`, `sctp`, `icmp`, `arp`, `dns` or IP protocol numbers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol: Option<String>,
    /// The name of the network of either end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// Comma-separated labels (`KEY` or `KEY=VALUE`) that must all match one end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub label: Option<String>,
    /// Only connections active within this many seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<u64>,
    /// Only failed connections, including those a dry-run rule would refuse.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub refused: bool,
    /// Return only this many recent entries. The default and maximum is [`super::MOST_FLOWS`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last: Option<usize>,
    /// A cursor: `next` of an earlier response. Only connections that have since ended, or have been reported as still
    /// open.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
}

/// The rule that refuses a connection or a DNS query.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct RefusingRule {
    /// The blocking rule, or why no rule allows the connection, for display; `None` if the rules allow it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<String>,
    /// The id of a `deny` rule, as in `vxmesh policy ls`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule_id: Option<String>,
    /// Whether the rule is a dry run, so the packets pass.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
    /// Whether the server's ingress rules refuse the connection, and not the client's egress rules.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ingress: bool,
}

/// The workloads of both ends. A workload is a service, or else a service of Compose as `project-service`. Other
/// containers have none.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Workloads {
    /// The client's workload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_workload: Option<String>,
    /// The server's workload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination_workload: Option<String>,
}

named! {
    /// The state of a forwarded connection.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
    #[serde(rename_all = "kebab-case")]
    #[non_exhaustive]
    pub enum FlowState {
        /// The SYN or ping has not been answered yet.
        Connecting = "connecting",
        /// The connection is established.
        Open = "open",
        /// The server has not sent any datagram. Some, such as syslog servers, never do.
        NoReply = "no-reply",
        /// The connection closed normally or timed out.
        Closed = "closed",
        /// One end has sent a RST.
        Reset = "reset",
        /// A state of a later version.
        #[serde(other)]
        Unknown = "unknown",
    }
}

/// One connection.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct FlowReport {
    /// The ends, the verdict and the traffic.
    #[serde(flatten)]
    pub flow: Flow,
    /// `None` unless the verdict is `FORWARDED`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<FlowState>,
    /// The workloads.
    #[serde(flatten)]
    pub workloads: Workloads,
    /// The rule.
    #[serde(flatten)]
    pub refusal: RefusingRule,
}

/// What a list of connections or DNS queries lacks, and how it goes on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ListCoverage {
    /// The number of matches that were omitted.
    pub left_out: u64,
    /// The cursor to pass as [`FlowQuery::after`].
    pub next: String,
    /// Hosts that have not answered.
    pub missing: Vec<MissingNode>,
    /// The names of the hosts in `missing` that are intermittent, so their absence is expected.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub away: Vec<String>,
    /// A message for each name in the filter that matches nothing current or recent. The list is then empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unknown_names: Vec<String>,
    /// Other reasons why the results may be unexpected.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// Connections of all hosts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct FlowList {
    /// The connections, sorted by the time of their first packets.
    pub flows: Vec<FlowReport>,
    /// What the list lacks.
    #[serde(flatten)]
    pub coverage: ListCoverage,
}

/// A container's DNS query, with its result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct DnsQuery {
    /// The time of the answer: RFC 3339, UTC.
    pub time: String,
    /// The container's host.
    pub node_name: String,
    /// The container.
    pub source: Party,
    /// The queried name, in lower case.
    pub name: String,
    /// The type of records, such as `AAAA`.
    #[serde(rename = "type")]
    pub record_type: String,
    /// `NOERROR`, `NXDOMAIN`, `SERVFAIL`, `REFUSED`, or another response code.
    pub rcode: String,
    /// The first 16 addresses of the answer.
    pub addresses: Vec<IpAddr>,
    /// The rule.
    #[serde(flatten)]
    pub refusal: RefusingRule,
}

/// DNS queries of all hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct DnsQueryList {
    /// The queries, oldest first.
    pub queries: Vec<DnsQuery>,
    /// What the list lacks.
    #[serde(flatten)]
    pub coverage: ListCoverage,
}

/// Chooses the detail of a [`TrafficReport`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct TrafficQuery {
    /// Comma-separated workloads or containers whose links are merged last.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub focus: Option<String>,
    /// Only the containers.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_links: bool,
}

/// The traffic of all hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct TrafficReport {
    /// All endpoints, busiest first.
    pub containers: Vec<ContainerReport>,
    /// The last minute's traffic, largest first. Each byte is counted in one link.
    pub links: Vec<LinkReport>,
    /// Hosts whose traffic is not in the lists.
    pub missing: Vec<MissingNode>,
    /// The names of the hosts in `missing` that are intermittent, so their absence is expected.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub away: Vec<String>,
    /// How many links were saved by merging small ones. Merged links have an end of kind `others`, named after its
    /// workload, `outside` or `others`.
    #[serde(default)]
    pub folded_links: u64,
    /// Why links may be missing, and whose frames a full uplink drops.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// An endpoint's traffic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ContainerReport {
    /// The endpoint, and its counters.
    #[serde(flatten)]
    pub traffic: ContainerTraffic,
    /// See [`Workloads`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<String>,
    /// The id of the container's oldest endpoint: the same for all its networks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container_id: Option<String>,
}

/// The last minute's connections between two ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct LinkReport {
    /// The ends, the verdict and the traffic.
    #[serde(flatten)]
    pub link: Link,
    /// The client's address, if the client is neither a container nor of kind `others`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_ip: Option<IpAddr>,
    /// The seconds since the last packet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_seen_seconds: Option<u64>,
    /// The workloads.
    #[serde(flatten)]
    pub workloads: Workloads,
    /// The rule.
    #[serde(flatten)]
    pub refusal: RefusingRule,
}

/// What containers have called so far, for `policy suggest`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Calls {
    /// Sorted, each once.
    pub(crate) calls: Vec<Call>,
    /// `false` if a container has called more than is kept.
    pub(crate) is_complete: bool,
    pub(crate) missing: Vec<MissingNode>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Call {
    pub(crate) target: CallTarget,
    /// Whether an address is one of the container's own host.
    #[serde(default)]
    pub(crate) is_own_host: bool,
    /// As the key of [`Flow::l4`]. `None` for a name that a rule has refused to resolve.
    pub(crate) protocol: Option<String>,
    pub(crate) port: Option<u16>,
    /// Whether the call has failed.
    pub(crate) refused: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum CallTarget {
    Domain(String),
    Service(String),
    Container(String),
    Address(IpAddr),
    /// A name with an address that is not public.
    PrivateDomain(String, IpAddr),
}
