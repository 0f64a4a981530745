//! Flow observability: connections and traffic statistics. Fields are named as in Hubble's flows where they mean the
//! same.
//!
//! Byte counts are payload only, without Ethernet, IP, TCP and UDP headers.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use vxmesh_datapath::core::named;
use vxmesh_datapath::core::stats::traffic;

named! {
    /// What is at one end of a connection.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
    #[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
    #[serde(rename_all = "lowercase")]
    pub enum PartyKind {
        /// An endpoint of the cluster.
        Container = "container",
        /// A service's virtual IP.
        Service = "service",
        /// A host of the cluster, by its own address.
        Host = "host",
        /// A network's gateway. Processes on a host appear with this address, too.
        Gateway = "gateway",
        /// An address outside the cluster.
        Outside = "outside",
        /// Several parties, too many to list individually. The name is their workload, `outside` or `others`.
        Others = "others",
        /// Another address of a network, or a kind of a later version.
        #[serde(other)]
        Unknown = "unknown",
    }
}

/// One end of a connection.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Party {
    /// What this end is.
    pub kind: PartyKind,
    /// The name, or the address if there is none. For external servers, the name the container resolved.
    pub name: String,
    /// The id of a container's endpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The network's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// The name of a container's host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_name: Option<String>,
    /// The name of a container's service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
}

/// The service that a client connected to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct CalledService {
    /// The service's name.
    pub name: String,
}

named! {
    /// The outcome of a connection.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
    #[serde(rename_all = "UPPERCASE")]
    pub enum Verdict {
        /// The packets pass.
        Forwarded = "forwarded",
        /// vxmesh drops the packets.
        Dropped = "dropped",
        /// The destination, or a router on the way, has refused the connection.
        Refused = "refused",
        /// The destination does not reply.
        Unanswered = "unanswered",
        /// A verdict of a later version.
        #[serde(other)]
        Unknown = "unknown",
    }
}

/// A verdict with its cause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Fate {
    /// The verdict.
    pub verdict: Verdict,
    /// The name of the drop reason, as in `vxmesh status`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drop_reason_desc: Option<String>,
    /// The cause, for display; `None` if the packets are forwarded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// Byte and packet counters for both directions. For a connection, "sent" is from the client to the server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Amounts {
    /// Bytes sent.
    pub sent_bytes: u64,
    /// Bytes received.
    pub received_bytes: u64,
    /// Packets sent.
    pub sent_packets: u64,
    /// Packets received.
    pub received_packets: u64,
}

impl Amounts {
    /// The bytes of both directions.
    pub fn bytes(&self) -> u64 {
        self.sent_bytes.saturating_add(self.received_bytes)
    }

    pub(crate) fn include(&mut self, more: Amounts) {
        self.sent_bytes = self.sent_bytes.saturating_add(more.sent_bytes);
        self.received_bytes = self.received_bytes.saturating_add(more.received_bytes);
        self.sent_packets = self.sent_packets.saturating_add(more.sent_packets);
        self.received_packets = self.received_packets.saturating_add(more.received_packets);
    }
}

impl From<traffic::TrafficTotals> for Amounts {
    fn from(traffic: traffic::TrafficTotals) -> Amounts {
        Amounts {
            sent_bytes: traffic.sent.bytes,
            received_bytes: traffic.received.bytes,
            sent_packets: traffic.sent.packets,
            received_packets: traffic.received.packets,
        }
    }
}

/// One connection.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Flow {
    /// The time of the first packet: RFC 3339, UTC.
    pub time: String,
    /// The host that reports the connection: the client's, if the client is a container.
    pub node_name: String,
    /// `EGRESS` if the client is a container on that host, else `INGRESS`.
    pub traffic_direction: String,
    /// The client.
    pub source: Party,
    /// The server; for a virtual IP, the chosen backend.
    pub destination: Party,
    /// The service that the client connected to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination_service: Option<CalledService>,
    /// The addresses.
    #[serde(rename = "IP")]
    pub ip: FlowAddresses,
    /// One key: `TCP`, `UDP`, `SCTP`, `ICMPv4`, `ICMPv6`, or another protocol's number. `ARP` and `NDP` indicate an
    /// attempt to reach an unused address, and `DNS` a name refused by a rule.
    pub l4: BTreeMap<String, FlowPorts>,
    /// The connection's outcome.
    #[serde(flatten)]
    pub fate: Fate,
    /// Whether the connection is still open, and its packets pass.
    pub open: bool,
    /// The time from the first packet to the last.
    pub duration_seconds: f64,
    /// The traffic so far.
    #[serde(flatten)]
    pub amounts: Amounts,
}

/// What a TCP connection of a container has yet to deliver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ConnectionBacklog {
    /// The other end.
    pub peer: SocketAddr,
    /// The container's bytes that the peer has not acknowledged. 0 if only the container's FIN is missing.
    pub bytes: u64,
}

/// The addresses of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct FlowAddresses {
    /// The client's address.
    pub source: IpAddr,
    /// The address that the client connected to, such as a virtual IP. For an external client, the container's address.
    pub destination: IpAddr,
    /// The address of the backend behind `destination`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend: Option<IpAddr>,
    /// `IPv4` or `IPv6`.
    #[serde(rename = "ipVersion")]
    pub version: String,
}

/// The ports of a connection, if its protocol has ports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct FlowPorts {
    /// The client's port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_port: Option<u16>,
    /// The port at the destination's address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination_port: Option<u16>,
}

/// The maximum number of connections in one response.
pub const MOST_FLOWS: usize = 3000;

/// A host that did not answer the query.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct MissingNode {
    /// The host's name.
    pub node_name: String,
    /// Why there is no answer.
    pub reason: String,
}

/// An endpoint's traffic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct ContainerTraffic {
    /// The container.
    #[serde(flatten)]
    pub container: Party,
    /// Bytes sent in the last second.
    pub sent_bytes_per_second: u64,
    /// Bytes received in the last second.
    pub received_bytes_per_second: u64,
    /// The bytes of both directions in the last minute.
    pub last_minute_bytes: u64,
    /// The traffic since the attach, or since the daemon's start.
    #[serde(flatten)]
    pub amounts: Amounts,
    /// The number of the container's open connections.
    pub connections: u64,
    /// The number of connection attempts by the container that failed in the last minute.
    pub refused: u64,
}

impl ContainerTraffic {
    /// A sort key that puts the busiest container first.
    pub fn order(&self) -> impl Ord + '_ {
        let rate = self.sent_bytes_per_second.saturating_add(self.received_bytes_per_second);
        (std::cmp::Reverse((rate, self.last_minute_bytes)), &self.container)
    }
}

/// An aggregate of the last minute's connections that differ only in the client's port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Link {
    /// The client.
    pub source: Party,
    /// The server.
    pub destination: Party,
    /// The service that the client connected to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination_service: Option<CalledService>,
    /// As [`FlowAddresses::destination`], if the client is a container and the server is not of kind `others`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination_ip: Option<IpAddr>,
    /// As the key of [`Flow::l4`]; `None` if the link covers several protocols and ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protocol: Option<String>,
    /// The server's port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination_port: Option<u16>,
    /// The connections' outcome.
    #[serde(flatten)]
    pub fate: Fate,
    /// The number of new connections.
    pub connections: u64,
    /// The traffic.
    #[serde(flatten)]
    pub amounts: Amounts,
}
