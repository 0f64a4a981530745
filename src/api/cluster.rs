//! Cluster membership: init, join and leave, nodes, and IPAM capacity.

use std::net::{IpAddr, SocketAddr};

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use super::{DataPath, FrameProtection, MissingNode, NatPath, ProbeLoss, Session};

/// The settings of a new cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct ClusterInit {
    /// The pools from which the daemon chooses subnets; 10.0.0.0/8 if empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "testing", schemars(with = "Vec<String>"))]
    pub default_addr_pool: Vec<Ipv4Net>,
    /// The prefix length of chosen subnets; 24 if not given.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_addr_pool_mask_length: Option<u8>,
}

/// A cluster to join.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ClusterJoin {
    /// From `vxmesh cluster token` on a member.
    pub token: String,
    /// Members to contact, as `HOST[:PORT]`. They are tried in order until one answers.
    pub hosts: Vec<String>,
}

/// Keeps the token out of logs.
impl std::fmt::Debug for ClusterJoin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterJoin").field("hosts", &self.hosts).finish_non_exhaustive()
    }
}

/// A public host to admit, whose daemon is waiting with the cluster's token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ClusterInvite {
    /// `HOST[:PORT]`.
    pub host: String,
}

impl ClusterInvite {
    /// An invitation of `HOST[:PORT]`.
    pub fn new(host: String) -> ClusterInvite {
        ClusterInvite { host }
    }
}

/// Options for leaving the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct ClusterLeave {
    /// Leave even if no member can take over this host's address ranges. They stay unusable until a member runs `vxmesh
    /// node rm`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// The secret with which hosts join the cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Token {
    /// The secret, as text.
    pub token: String,
    /// The `HOST:PORT` for joining through this host. A placeholder if all members are behind NAT.
    pub address: SocketAddr,
}

/// Keeps the token out of logs.
impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Token").field("address", &self.address).finish_non_exhaustive()
    }
}

/// The level of a response that has none.
fn first_level() -> String {
    "0.1".to_owned()
}

/// The response to a join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Joined {
    /// The joined cluster. In JSON, its fields are flattened into this object.
    #[serde(flatten)]
    pub cluster: Cluster,
    /// Connectivity problems between this host and the member that admitted it, one sentence each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Cluster {
    /// 16 hexadecimal digits, the same on every member.
    pub id: String,
    /// The pools from which the daemon chooses subnets.
    #[cfg_attr(feature = "testing", schemars(with = "Vec<String>"))]
    pub default_addr_pool: Vec<Ipv4Net>,
    /// The prefix length of chosen subnets.
    pub default_addr_pool_mask_length: u8,
    /// The number of the key that encrypts control traffic.
    pub key: u32,
    /// The number of a new key, which is used as soon as all members have it.
    pub next_key: Option<u32>,
    /// The lowest version that a member runs, such as `0.10`. See `docs/operate/upgrades.md`.
    #[serde(default = "first_level")]
    pub level: String,
    /// All members, this host first.
    pub nodes: Vec<Node>,
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Node {
    /// The host's verifying key, as 64 hexadecimal digits.
    pub id: String,
    /// The host's name.
    pub name: String,
    /// Whether this is the local host.
    pub this: bool,
    /// The host's state.
    pub state: NodeState,
    /// The host's address for sending and receiving VXLAN.
    pub vtep: IpAddr,
    /// The address at which the host receives control traffic.
    pub control: SocketAddr,
    /// The vxmesh version that the host runs.
    pub version: String,
    /// 16 hexadecimal digits that change whenever the host's daemon starts.
    pub start: String,
    /// Whether the host is a voter: removing a host takes a quorum of voters.
    pub votes: bool,
    /// The number of endpoints on the host.
    pub endpoints: usize,
    /// Whether the host is drained: its backends get no new connections.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drained: bool,
    /// Whether the host runs with `--behind-nat`. `vtep` and `control` are then only identifiers, never used in
    /// packets.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub behind_nat: bool,
    /// The path that frames take, if either host is behind NAT.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<NatPath>,
    /// The path MTU of the underlay to the host, in bytes; `None` while unknown.
    pub path_mtu: Option<u16>,
    /// The data path to the host; `None` for the local host, or without a common network.
    pub data: Option<DataPath>,
    /// The encrypted session with the host; `None` for the local host, or if there is nothing to report.
    pub seal: Option<Session>,
}

/// A cluster member, with its details.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct NodeDetails {
    /// The member's basic fields.
    #[serde(flatten)]
    pub node: Node,
    /// The loss on the data path, as last measured. Absent without loss.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss: Option<ProbeLoss>,
    /// Whether the host is intermittent and does not answer, which is expected. `state` is then `down` or `unknown`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub away: bool,
    /// What protects the frames of unencrypted networks between this host and that one. Absent for the local host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protection: Option<FrameProtection>,
}

impl From<Node> for NodeDetails {
    fn from(node: Node) -> NodeDetails {
        NodeDetails { node, loss: None, away: false, protection: None }
    }
}

/// An update to a host. Omitted fields stay unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct NodeUpdate {
    /// As in [`Node::drained`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drained: Option<bool>,
}

/// Options for draining a host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct NodeDrain {
    /// Seconds to wait for open connections; defaults to each service's drain timeout.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain: Option<u32>,
}

/// The result of draining a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct DrainedNode {
    /// The host's name.
    pub name: String,
    /// The number of its backends.
    pub backends: usize,
    /// The names of the backends whose connections exceeded the timeout and were reset.
    pub reset: Vec<String>,
    /// Hosts that may still have connections to the backends.
    pub missing: Vec<MissingNode>,
}

/// The result of draining a host, with its details.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "DrainedNode"))]
#[non_exhaustive]
pub struct DrainedNodeDetails {
    /// The result's basic fields.
    #[serde(flatten)]
    pub node: DrainedNode,
    /// The direct connections that exceeded the timeout and are still open, from up to 16 clients per backend.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub direct: Vec<DirectConnections>,
}

/// One client's TCP connections to a backend's own address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct DirectConnections {
    /// A container's name, or an address.
    pub client: String,
    /// The backend's name.
    pub backend: String,
    /// The backend's port.
    pub port: u16,
    /// The number of connections.
    pub count: u64,
}

/// The state of a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// The host answers.
    Up,
    /// The host has not answered since this daemon started.
    Unknown,
    /// The host does not answer, and its endpoints are hidden.
    Down {
        /// The time since the host's last answer, in seconds.
        seconds: u64,
    },
    /// The local host was removed from the cluster while it was down.
    Removed {
        /// The name of the host that removed this host.
        by: String,
    },
    /// A state that only a later version knows.
    #[serde(untagged)]
    Later(serde_json::Value),
}

/// The cluster as one host sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct ClusterState {
    /// 16 hexadecimal digits.
    pub id: String,
    /// The number of members, including this host.
    pub nodes: usize,
    /// The number of members that answer.
    pub up: usize,
    /// The address at which this host receives control traffic.
    pub control: SocketAddr,
    /// The failure detector's local health score (Lifeguard): 0 if timers and probes are on time, at most 8.
    pub health: u8,
    /// The number of the key in use.
    pub key: u32,
    /// The lowest version that a member runs, such as `0.10`. See `docs/operate/upgrades.md`.
    #[serde(default = "first_level")]
    pub level: String,
    /// Members that run an earlier version than this host.
    #[serde(default)]
    pub older: Vec<String>,
    /// Hosts whose digests differed from this host's at the last comparison.
    pub differing: Vec<String>,
    /// Messages, entries and connections that this host has refused.
    pub refused: Vec<Refused>,
    /// IPAM: the usage of VNIs, of subnets, and of each subnet's addresses.
    pub capacity: Vec<Capacity>,
}

/// Refused input from one source, for one reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Refused {
    /// The sending host's name; empty if the sender is unknown.
    pub node: String,
    /// The reason for the refusal.
    pub reason: String,
    /// The number of refusals.
    pub count: u64,
}

/// The usage of one IPAM resource.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Capacity {
    /// `vni`, `subnets`, or a network's name and subnet.
    pub resource: String,
    /// The number of VNIs, subnets or addresses.
    pub total: u64,
    /// The number of these in use.
    pub used: u64,
    /// How the resource is divided among the hosts.
    pub shares: Vec<Share>,
}

/// A host's part of a resource.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Share {
    /// The host's name.
    pub node: String,
    /// The number that the host owns.
    pub owned: u64,
    /// The number of these that are free.
    pub free: u64,
}
