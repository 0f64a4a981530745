//! The daemon's HTTP API: the routes, and the types of their JSON requests and responses.
//!
//! The daemon serves HTTP/1.1 on a Unix socket, by default [`DEFAULT_SOCKET`]. The socket has mode 0660, so a caller
//! must be root or in the socket's group. The command line uses nothing but this API.
//!
//! # Getting started
//!
//! In Rust, call the methods of [`Client`](crate::client::Client), which take and return the types of the table below.
//! [`crate::client`] has a short example, and `examples/attach.rs` is a whole program that creates a network and
//! attaches a network namespace. Where a request type implements `Default`, set only the fields that you need.
//!
//! Any other HTTP client works too:
//!
//! ```text
//! curl --unix-socket /run/vxmesh/vxmesh.sock http://vxmesh/v1/status
//! ```
//!
//! `docs/reference/openapi.json` describes the API for other languages.
//!
//! # Routes
//!
//! A request body may have up to 4 MiB, and must arrive within 10 s. An idle connection is closed after 30 s.
//!
//! | method and path | request | response |
//! | --- | --- | --- |
//! | GET /metrics | – | metrics for Prometheus; `docs/reference/metrics.md` lists them |
//! | GET /v1/status | – | [`StatusWithCodes`], or its [`StatusDetails`] |
//! | GET /v1/events?after={id} | – | list of this node's [`Event`]s; `after` long-polls up to 20 s for newer ones |
//! | GET /v1/networks | – | list of [`Network`] |
//! | POST /v1/networks | [`NetworkCreate`] | 201, [`Network`] |
//! | GET /v1/networks/{network} | – | [`Network`] |
//! | DELETE /v1/networks/{network} | – | 204 |
//! | POST /v1/networks/{network}/update | [`NetworkUpdate`] | [`Network`] |
//! | POST /v1/networks/prune | – | [`Pruned`] |
//! | POST /v1/networks/{network}/verify | [`Verify`] | [`Verification`] |
//! | GET /v1/networks/{network}/vteps | – | list of addresses |
//! | PUT, DELETE /v1/networks/{network}/vteps/{ip} | – | 204 |
//! | GET /v1/endpoints?{filter} | [`EndpointFilter`], as parameters | list of [`Endpoint`] |
//! | POST /v1/endpoints | [`Attach`] | 201, [`Endpoint`] |
//! | GET /v1/endpoints/{endpoint} | – | [`EndpointDetails`] |
//! | DELETE /v1/endpoints/{endpoint}?drain={seconds} | – | 204 |
//! | GET /v1/endpoints/{endpoint}/ping | – | [`EndpointPing`] |
//! | POST /v1/endpoints/{endpoint}/capture | [`CapturePoll`] | [`CaptureBatch`]; 403 unless the caller is root |
//! | POST /v1/endpoints/{endpoint}/hosts | [`StaticHosts`] | 204 |
//! | POST /v1/endpoints/{endpoint}/flush | – | a list of [`ConnectionBacklog`] |
//! | POST /v1/containers/drain | [`ContainerDrain`] | [`DrainedContainers`], once their requests have ended |
//! | POST /v1/containers/undrain | [`ContainerUndrain`] | the containers' names |
//! | GET /v1/traffic?{detail} | [`TrafficQuery`], as parameters | [`TrafficReport`] |
//! | GET /v1/flows?{filter} | [`FlowQuery`], as parameters | [`FlowList`] |
//! | GET /v1/dns/queries?{filter} | [`FlowQuery`], as parameters | [`DnsQueryList`] |
//! | GET /v1/names/{name} | – | [`ChosenEndpoint`], for the name of a container or a service |
//! | POST /v1/explain | [`Explain`] | [`Explanation`] |
//! | POST /v1/explain/ingress | [`ExplainIngress`] | [`Explanation`] |
//! | GET /v1/services | – | list of [`ServiceDetails`] |
//! | POST /v1/services | [`ServiceCreateDetails`] | 201, [`ServiceDetails`] |
//! | GET /v1/services/{service} | – | [`ServiceDetails`] |
//! | POST /v1/services/{service}/update | [`ServiceUpdateDetails`] | [`ServiceDetails`] |
//! | DELETE /v1/services/{service}?notes={bool} | – | 204; with `notes`, [`PolicyChanged`] |
//! | GET /v1/policy?{filter} | [`PolicyFilter`], as parameters | [`Policy`] |
//! | POST /v1/policy | [`PolicyChange`] | [`PolicyChanged`] |
//! | POST /v1/policy/check | [`PolicyCheck`] | [`PolicyDecision`] |
//! | GET /v1/policy/suggestions?{filter} | [`PolicyFilter`], as parameters | [`PolicySuggestions`] |
//! | GET /v1/policy/labels | – | the labels of endpoints, by their ids |
//! | POST /v1/policy/networks | [`NetworkWithRules`] | 201, [`Network`] |
//! | POST /v1/policy/endpoints | [`AttachWithPolicy`] | 201, [`Endpoint`] |
//! | GET /v1/manifest | – | [`ManifestExport`] |
//! | POST /v1/manifest/check | [`ManifestRequest`] | [`ManifestOutcome`]; changes nothing |
//! | POST /v1/manifest/apply | [`ManifestRequest`] | [`ManifestOutcome`] |
//! | GET /v1/config | – | the configuration in effect, by the keys of vxmesh.toml |
//! | GET /v1/cluster | – | [`Cluster`] |
//! | GET /v1/cluster/status | – | [`ClusterStatus`] |
//! | POST /v1/cluster/init | [`ClusterInit`] | [`Cluster`] |
//! | GET /v1/cluster/token | – | [`Token`] |
//! | POST /v1/cluster/token/rotate | – | [`Token`] |
//! | POST /v1/cluster/key/rotate | – | [`Cluster`] |
//! | POST /v1/cluster/join | [`ClusterJoin`] | [`Joined`] |
//! | POST /v1/cluster/invite | [`ClusterInvite`] | [`Joined`] |
//! | POST /v1/cluster/leave | [`ClusterLeave`] | 204 |
//! | POST /v1/cluster/recover | – | names of the removed nodes |
//! | GET /v1/nodes | – | list of [`NodeDetails`] |
//! | GET /v1/nodes/{node} | – | [`NodeDetails`] |
//! | GET /v1/nodes/{node}/ping | – | [`PingDetails`] |
//! | GET /v1/nodes/{node}/events?after={id} | – | as /v1/events, for another node; long-polls up to 5 s |
//! | POST /v1/nodes/{node}/update | [`NodeUpdate`] | [`Node`] |
//! | POST /v1/nodes/{node}/drain | [`NodeDrain`] | [`DrainedNodeDetails`], once its backends' connections have ended |
//! | DELETE /v1/nodes/{node} | – | 204; a comma-separated list of nodes is removed together |
//!
//! `{network}`, `{endpoint}`, `{service}` and `{node}` are a name, an id, or an unambiguous prefix
//! of an id. An error has a 4xx or 5xx status, and [`ErrorDetails`] as its body. Unknown fields are refused.
//!
//! # Versions
//!
//! During an upgrade, the daemon and its clients are of different versions. Therefore:
//!
//! * Requests and responses only grow.
//! * A request omits each field that has its default value (`skip_serializing_if`), since an older daemon rejects
//!   unknown fields.
//! * Each new field of a response has a default (`serde(default)`), since an older daemon omits it.
//! * A response value that may gain forms is a [`KnownOrLater`], or has a catch-all variant.

mod capture;
mod cluster;
mod cluster_status;
pub(crate) mod conditions;
pub(crate) mod container_list;
pub(crate) mod drain;
mod encrypted;
mod error;
mod explain;
mod flow_reports;
mod known;
mod nat;
mod network;
#[cfg(test)]
#[cfg(feature = "testing")]
mod openapi;
mod path;
mod peer_query;
mod policy;
pub(crate) mod probe;
mod problem;
mod service;
#[cfg(test)]
mod tests;
mod traffic;
mod verify;

use std::collections::BTreeMap;
use std::net::IpAddr;

pub use capture::{Capture, CaptureBatch, CaptureOptions, CapturePoll, CaptureRequest, CapturedFrame, CapturedPacket};
pub use cluster::{
    Capacity, Cluster, ClusterInit, ClusterInvite, ClusterJoin, ClusterLeave, ClusterState, DirectConnections,
    DrainedNode, DrainedNodeDetails, Joined, Node, NodeDetails, NodeDrain, NodeState, NodeUpdate, Refused, Share,
    Token,
};
pub(crate) use cluster_status::{ClusterHost, HostProblems};
pub use cluster_status::{ClusterProblem, ClusterStatus};
pub use drain::{ContainerDrain, ContainerUndrain, DrainedContainers};
pub use encrypted::{Cipher, Encrypted, EncryptedNetwork, Session, Unreachable};
pub use error::{Error, ErrorCode, ErrorDetails};
pub use explain::{Destination, Explain, ExplainIngress, Explanation, Step, StepResult};
pub(crate) use flow_reports::{Call, CallTarget, Calls};
pub use flow_reports::{
    ContainerReport, DnsQuery, DnsQueryList, FlowList, FlowQuery, FlowReport, FlowState, LinkReport, ListCoverage,
    RefusingRule, TrafficQuery, TrafficReport, Workloads,
};
pub use known::{KnownOrLater, as_it_came};
pub use nat::{BehindNat, NatPath};
pub use network::{Container, Ipam, IpamConfig, Network, NetworkVtep, Pruned};
pub use path::{DataPath, EndpointPing, FrameProtection, Ping, PingDetails, ProbeLoss};

pub(crate) use peer_query::{EnforcementReport, PeerQuery, UnderlayAnswer};
pub use policy::{
    AttachWithPolicy, NetworkWithRules, Policy, PolicyChange, PolicyChanged, PolicyCheck, PolicyDecision, PolicyFilter,
    PolicyRule, PolicySuggestions, StaticHosts,
};
pub use problem::{Problem, ProblemDetails, ProblemParts, Remedy};
pub use service::{Backend, BackendState, ClosedPort, Membership, Service, ServiceDetails, ServiceNetwork};
pub use traffic::{
    Amounts, CalledService, ConnectionBacklog, ContainerTraffic, Fate, Flow, FlowAddresses, FlowPorts, Link,
    MOST_FLOWS, MissingNode, Party, PartyKind, Verdict,
};
pub use verify::{Check, PeerVerification, Verification, Verify};

use ipnet::IpNet;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_json::Value;

pub use vxmesh_controlplane::manifest::{
    Manifest, ManifestExport, ManifestOutcome, ManifestRefusal, ManifestRequest, NetworkSpec, ServiceSpec,
};
pub use vxmesh_controlplane::node::{
    NetworkUpdate, Origin, Sandbox, ServiceUpdate, ServiceUpdateDetails, Target, removal_notice,
};
pub use vxmesh_controlplane::tables::{
    Bind, Health, Mode, NewEndpoint as Attach, NewNetwork as NetworkCreate, PortRange, Probe, Protocol, PublishMode,
    Published, ServiceCreate, ServiceCreateDetails,
};
pub use vxmesh_datapath::core::balance::Scheduler;
pub use vxmesh_datapath::core::frames::guest_nat::GuestAddress;
pub use vxmesh_datapath::core::limits::bandwidth::{Bandwidth, BitRate};
pub use vxmesh_datapath::core::policy::{Action, Direction, RuleSpec};
use vxmesh_datapath::wire::mac::Mac;

/// The socket at which the daemon listens by default.
pub const DEFAULT_SOCKET: &str = "/run/vxmesh/vxmesh.sock";

/// Filters a list of endpoints. An endpoint must match all conditions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct EndpointFilter {
    /// Only endpoints on this network, by name or id.
    pub network: Option<String>,
    /// Only endpoints in this network namespace of the daemon's host: a name under /run/netns, or a
    /// path.
    pub netns: Option<String>,
    /// Only endpoints on the daemon's host.
    pub here: bool,
    /// Include endpoints on hosts that are down.
    pub away: bool,
}

/// A container interface on a network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Endpoint {
    /// 64 hexadecimal digits.
    pub id: String,
    /// The endpoint's name.
    pub name: String,
    /// The network's name.
    pub network: String,
    /// The network's id.
    pub network_id: String,
    /// The endpoint's MAC.
    pub mac: Mac,
    /// The addresses with the subnets' prefix lengths.
    #[cfg_attr(feature = "testing", schemars(with = "Vec<String>"))]
    pub addresses: Vec<IpNet>,
    /// The gateway for each address; empty on internal networks.
    pub gateways: Vec<IpAddr>,
    /// Additional DNS names.
    pub aliases: Vec<String>,
    /// RFC 3339, UTC.
    pub created: String,
    /// The endpoint's service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<Membership>,
    /// Whether the container's default route uses this network.
    #[serde(default)]
    pub default_route: bool,
    /// The container's id in its engine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<String>,
    /// Published ports: host ports that are forwarded to the container.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub published: Vec<KnownOrLater<Published>>,
    /// Published ports that are not open on this host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub closed: Vec<ClosedPort>,
    /// Addresses that the container may use besides its own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "testing", schemars(with = "Vec<String>"))]
    pub allowed: Vec<IpNet>,
    /// Metadata from the container engine's plug-in. Only for local endpoints.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// The host that has the endpoint.
    pub holder: Holder,
    /// Whether that host does not answer.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub away: bool,
    /// Problems that need attention, a sentence each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// An endpoint, with the extra fields that inspecting it returns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct EndpointDetails {
    /// What a list of endpoints has too.
    #[serde(flatten)]
    pub endpoint: Endpoint,
    /// The labels that rules can match.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The bandwidth limits. Only for local endpoints.
    #[serde(default, skip_serializing_if = "Bandwidth::is_unlimited")]
    pub rate: Bandwidth,
    /// Why it takes no new clients, for people. Absent if it takes them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub out_of_rotation: Option<String>,
}

/// The endpoint that a name selects in `explain`, `ping` and `capture`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ChosenEndpoint {
    /// The endpoint's id.
    pub id: String,
    /// The endpoint's name.
    pub name: String,
    /// The service, if the name selected one of its backends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The name, if it is an alias of the endpoint or of its service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alias: Option<String>,
}

impl ChosenEndpoint {
    /// Tells the user which container was chosen. `None` if the name was the endpoint's own.
    pub(crate) fn choice(&self) -> Option<String> {
        match (&self.service, &self.alias) {
            (Some(service), _) => Some(format!("using {} for service {service}", self.name)),
            (None, Some(alias)) => Some(format!("using {} for alias {alias}", self.name)),
            (None, None) => None,
        }
    }
}

/// The host that has an endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Holder {
    /// This host.
    Local {
        /// Where the interface is.
        sandbox: Sandbox,
        /// The interface's name there.
        ifname: String,
        /// The TAP's mode: `fast`; `threaded` (threaded NAPI) for a container that receives slowly; `plain`, with the
        /// reason in [`Status::offload`]; or `machine` for a VM.
        tap: String,
    },
    /// Another host.
    Remote {
        /// The VTEP of that host.
        vtep: IpAddr,
        /// The name of that host.
        node: String,
    },
    /// A location that only a later version knows.
    #[serde(untagged)]
    Later(Value),
}

/// The state of the daemon.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Status {
    /// The daemon's vxmesh version.
    pub version: String,
    /// The host's name.
    pub name: String,
    /// The daemon's process id.
    pub pid: u32,
    /// The time since the daemon's start, in seconds.
    pub uptime: u64,
    /// The same as `uptime`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uptime_seconds: Option<u64>,
    /// The directory with the daemon's state.
    pub data_dir: String,
    /// Docker's socket, if vxmesh is the network of this host's Docker.
    pub docker: Option<String>,
    /// The underlay.
    pub underlay: Underlay,
    /// The offloads, and why any of them is not in use.
    pub offload: Vec<OffloadState>,
    /// The data plane's worker threads.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub workers: Vec<Worker>,
    /// The cluster from this host's point of view.
    pub cluster: ClusterState,
    /// Encrypted networks, and the sessions with other hosts.
    pub encrypted: Encrypted,
    /// The number of networks.
    pub networks: usize,
    /// The number of services.
    pub services: usize,
    /// The number of endpoints on this host.
    pub endpoints: usize,
    /// The number of endpoints on other hosts.
    pub remote_endpoints: usize,
    /// Traffic counters by name; see [`vxmesh_datapath::workers::counters`].
    pub counters: BTreeMap<String, u64>,
    /// Dropped frames by reason, without reasons that have not occurred.
    pub drops: Vec<Drop>,
    /// Problems that need attention.
    pub problems: Vec<Problem>,
}

/// The daemon's state, with its settings and other details.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct StatusDetails {
    /// The basic state.
    #[serde(flatten)]
    pub status: Status,
    /// The `--uplink` in force: `auto`, `off`, or a rate in bits such as `18mbit`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uplink: Option<String>,
    /// Present while the uplink is saturated. This is not a problem: each sender gets its share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub full_uplink: Option<FullUplink>,
    /// Suggestions that are not problems, one sentence each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// Only if the daemon runs with `--user`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confinement: Option<Confinement>,
    /// The settings in force, by the keys of vxmesh.toml.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, Value>,
    /// The configuration file that a reload reads. Absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config_file: Option<String>,
}

/// The restrictions on a daemon that has dropped root.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Confinement {
    /// The user that the daemon runs as.
    pub user: String,
    /// Why Landlock does not restrict its files. Absent if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub landlock_error: Option<String>,
    /// Why seccomp does not restrict its system calls. Absent if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seccomp_error: Option<String>,
}

/// The traffic on a saturated uplink in the last second.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct FullUplink {
    /// The rate of all senders, with the outer headers.
    pub bits_per_second: u64,
    /// The top senders, largest first.
    pub senders: Vec<UplinkSender>,
    /// Whether frames bypass the fair queues because the kernel's queue stays long regardless. `senders` is then empty,
    /// and the rate excludes the outer Ethernet, IP and UDP headers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub bypassed: bool,
}

/// A sender that has a share of a full uplink.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct UplinkSender {
    /// An endpoint's name, or `(published ports)`, `(relayed)` or `(this host)`.
    pub name: String,
    /// Its rate, with the outer headers.
    pub bits_per_second: u64,
    /// Its frames that were dropped as `uplink-full`.
    pub drops_per_second: u64,
}

impl std::fmt::Display for FullUplink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.bypassed {
            return write!(
                f,
                "the uplink is full, and containers get {} without fair queueing: other programs on this host are \
                 saturating it, the link is very slow, or the CPU is overloaded",
                megabits(self.bits_per_second)
            );
        }

        let mut senders = Vec::new();
        for sender in &self.senders {
            let rate = megabits(sender.bits_per_second);
            senders.push(match sender.drops_per_second {
                0 => format!("{} {rate}", sender.name),
                drops => format!("{} {rate} ({drops} drops/s)", sender.name),
            });
        }
        write!(f, "the uplink is full at {}: {}", megabits(self.bits_per_second), senders.join(", "))
    }
}

fn megabits(bits_per_second: u64) -> String {
    format!("{:.1} Mbit/s", bits_per_second as f64 / 1e6)
}

/// A worker thread of the data plane.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Worker {
    /// A number from 1 up. With several workers, the one called `common` handles egress, ingress, the gateways and
    /// handshakes.
    pub name: String,
    /// The percentage of the last second in which the thread was busy.
    pub busy_percent: u8,
    /// The number of endpoints that the thread serves.
    pub endpoints: usize,
}

/// The state of the daemon, with the code of each problem.
///
/// [`Status::problems`] is frozen, so this replaces that list in the JSON.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct StatusWithCodes {
    /// The state, which has the same problems without their codes.
    pub details: StatusDetails,
    /// Problems that need attention.
    pub problems: Vec<ProblemDetails>,
}

impl Serialize for StatusWithCodes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut status = serde_json::to_value(&self.details).map_err(ser::Error::custom)?;
        status["problems"] = serde_json::to_value(&self.problems).map_err(ser::Error::custom)?;
        status.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for StatusWithCodes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<StatusWithCodes, D::Error> {
        let status = Value::deserialize(deserializer)?;
        let problems = Vec::deserialize(&status["problems"]).map_err(de::Error::custom)?;
        let details = StatusDetails::deserialize(&status).map_err(de::Error::custom)?;
        Ok(StatusWithCodes { details, problems })
    }
}

/// The underlay of this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Underlay {
    /// This host's VTEP.
    pub vtep: IpAddr,
    /// This host's own address, if it is behind NAT and therefore has another VTEP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local_address: Option<IpAddr>,
    /// Set with `--behind-nat`. The VTEP is then only an identifier, never used in packets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub behind_nat: Option<BehindNat>,
    /// The interface with the VTEP, or with the local address. Empty while the daemon waits for its first address.
    pub interface: String,
    /// The interface's MTU.
    pub mtu: u16,
    /// The VXLAN port.
    pub port: u16,
}

/// The state of one offload or optional kernel feature.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct OffloadState {
    /// `tap`, `udp-gso` or `udp-gro`. Others, such as `bpf-queue-limit`, are listed only while they are missing.
    pub name: String,
    /// Whether the feature is in use.
    pub active: bool,
    /// Why the feature is not in use, or only in part; otherwise empty.
    pub reason: String,
}

/// A log record of a host, at level `info` or above.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Event {
    /// The event's id. A host's ids increase, also across restarts.
    pub id: u64,
    /// The host's name.
    pub node: String,
    /// RFC 3339, UTC.
    pub time: String,
    /// `info`, `warn` or `error`.
    pub level: String,
    /// The message, one sentence.
    pub message: String,
    /// The record's structured fields.
    pub fields: BTreeMap<String, String>,
}

/// Frames dropped for one reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Drop {
    /// The reason's name.
    pub reason: String,
    /// The number of frames.
    pub frames: u64,
    /// An explanation of the reason.
    pub explanation: String,
}
