//! Peer queries: the JSON RPCs between nodes behind `top`, `flows`, `explain`, `capture`, `node drain` and `status`.
//! They are not part of the HTTP API.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use vxmesh_controlplane::node::ClaimKey;
use vxmesh_controlplane::tables::Id;

use super::capture::{CaptureOptions, CaptureRequest};
use super::container_list::ContainerQuery;
use super::explain::Explain;
use super::flow_reports::{FlowQuery, TrafficQuery};
use super::probe::ProbeQuery;

/// A query to another node, mostly about that node's own containers.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PeerQuery {
    /// Returns [`super::TrafficReport`].
    TrafficReport { query: TrafficQuery, max_links: usize },
    /// Returns the node's part of [`super::FlowList`].
    FlowList { query: FlowQuery, after: Option<u64> },
    /// Returns the node's part of [`super::DnsQueryList`].
    DnsQueries { query: FlowQuery, after: Option<u64> },
    /// Returns [`super::Calls`].
    Calls(FlowQuery),
    /// Returns [`super::Explanation`].
    Explain(Explain),
    /// Returns [`super::CaptureBatch`].
    Capture {
        endpoint: Id,
        request: CaptureRequest,
        #[serde(default)]
        options: CaptureOptions,
    },
    /// Returns [`UnderlayAnswer`]. With `call_back`, the receiver first connects to the sender's advertised address. A
    /// host that has the join token may send this before it joins.
    Underlay { call_back: bool },
    /// Drains the receiver, or makes it active again. Returns `null`.
    SetDrained { drained: bool },
    /// Drains the receiver's `endpoints`, or ends that. Returns `null`.
    SetEndpointsDrained { endpoints: Vec<Id>, drained: bool },
    /// Returns a [`super::drain::ContainerRole`] for each of the receiver's Docker containers on `networks`.
    ContainerRoles { networks: BTreeSet<Id> },
    /// Returns a [`super::drain::ReaderState`] for each of the receiver's readers. `replaced` are the drained endpoints
    /// that they should stop using.
    ReaderStates { replaced: Vec<Id> },
    /// Returns those drained `backends` to which the receiver has flows, and resets the flows to `reset`.
    BusyBackends { backends: Vec<Id>, reset: Vec<Id> },
    /// A part of an explanation that another host leads.
    Probe(ProbeQuery),
    /// Returns [`super::HostProblems`].
    Problems,
    /// Returns the open direct connections of the receiver's `backends`, without the idle ones of the endpoints
    /// `skip_idle_of`.
    BackendClients {
        backends: Vec<Id>,
        #[serde(default)]
        skip_idle_of: BTreeSet<Id>,
    },
    /// Returns those `backends` at whose own addresses the receiver's clients have lately connected.
    DirectlyUsed { backends: Vec<Id> },
    /// Returns the ids of the receiver's endpoints whose containers use Docker's bridge.
    Bridged,
    /// Returns those of the receiver's `endpoints` whose containers lack their link-local IPv6 address.
    WithoutLinkLocal { endpoints: Vec<Id> },
    /// Returns whether the receiver's daemon serves Docker.
    ServesDocker,
    /// Returns [`super::container_list::ContainerAnswer`].
    Containers(ContainerQuery),
    /// Says that the sender's last answer to [`PeerQuery::Containers`] is outdated. Returns `null`.
    ContainersChanged,
    /// Returns the [`KnownClaim`](vxmesh_controlplane::node::KnownClaim)s to `keys`.
    NameClaims { keys: Vec<ClaimKey> },
    /// Has the receiver put its rules in force in its containers' namespaces. Returns its [`EnforcementReport`]s.
    EnforceRules,
    /// Returns the name of a network of Docker's own that both of some pair of the receiver's endpoints are on, or
    /// `null`.
    SharedBridge { pairs: Vec<[Id; 2]> },
}

/// How far the rules of a container hold on its interfaces that are not vxmesh's.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct EnforcementReport {
    pub(crate) endpoints: Vec<Id>,
    /// Whether its egress has been moved from Docker's bridges to vxmesh.
    pub(crate) holds_egress: bool,
    /// Whether the clients of the ports that Docker has opened are filtered.
    pub(crate) holds_ingress: bool,
    /// Whether Docker has opened any.
    pub(crate) has_docker_ports: bool,
    /// The addresses of the other containers on its bridges, to which no rule applies.
    pub(crate) neighbours: Vec<RangeInclusive<IpAddr>>,
    /// The host's addresses on those of its bridges where its egress rules do not apply.
    pub(crate) open_gateways: Vec<IpAddr>,
    /// The one of `problems` that says how it gets around its egress rules.
    pub(crate) egress_bypass: Option<String>,
    pub(crate) problems: Vec<String>,
}

/// How the receiver of [`PeerQuery::Underlay`] sees the path.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct UnderlayAnswer {
    pub(crate) data_port: u16,
    /// The source address of the sender's connection, as the receiver sees it.
    pub(crate) source: Option<IpAddr>,
    /// The address at which the callback failed.
    pub(crate) unreached: Option<SocketAddr>,
}
