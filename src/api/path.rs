//! Data paths between two nodes.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The path of frames between this host and another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataPath {
    /// The round trip of the last probe, in microseconds; `None` without an answer.
    pub round_trip: Option<u64>,
    /// The same as `round_trip`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub round_trip_microseconds: Option<u64>,
    /// The time for which nothing from this host has reached the node, in seconds; `None` if all
    /// is well.
    pub silent: Option<u64>,
    /// The same as `silent`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent_seconds: Option<u64>,
    /// Whether frames from the node arrive here.
    pub arrives: bool,
}

/// The result of `vxmesh ping`. Times are round trips in microseconds; `None` without an answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ping {
    /// The node's name.
    pub node: String,
    /// The node's address.
    pub vtep: IpAddr,
    /// The port of control traffic.
    pub control_port: u16,
    /// The port of VXLAN.
    pub data_port: u16,
    /// Control traffic over TCP.
    pub control_tcp: Option<u64>,
    /// Control traffic over UDP.
    pub control_udp: Option<u64>,
    /// The VXLAN port, from this host to the node.
    pub data_there: Option<u64>,
    /// The VXLAN port, from the node to this host.
    pub data_back: Option<u64>,
    /// The same as `control_tcp`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub control_tcp_microseconds: Option<u64>,
    /// The same as `control_udp`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub control_udp_microseconds: Option<u64>,
    /// The same as `data_there`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_there_microseconds: Option<u64>,
    /// The same as `data_back`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_back_microseconds: Option<u64>,
    /// The largest IP packet that reaches the node, in bytes.
    pub packet: Option<u16>,
    /// The largest IP packet that the interfaces of both hosts allow.
    pub packet_limit: u16,
}

/// How an endpoint answers a ping of the daemon's host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointPing {
    /// The endpoint's name.
    pub name: String,
    /// The address that was pinged.
    pub address: IpAddr,
    /// Whether the host has tried. Internal networks are out of its reach.
    pub tried: bool,
    /// The round trip in microseconds; `None` without an answer.
    pub round_trip: Option<u64>,
    /// The same as `round_trip`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub round_trip_microseconds: Option<u64>,
}
