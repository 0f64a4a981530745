//! What hosts tell each other during an explanation. Not part of the HTTP API.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use vxmesh_controlplane::tables::Id;
use vxmesh_datapath::core::probe::ProbeSighting;
use vxmesh_datapath::wire::protocol::Protocol;

/// The probes that a TAP has seen, by their index in [`ProbeWatchRequest::clients`].
pub(crate) type TapSightings = BTreeMap<usize, ProbeSighting>;

/// A query of `vxmesh explain` to another host.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ProbeQuery {
    /// Begins to watch for probes. Returns the watch's id.
    Watch(ProbeWatchRequest),
    /// Returns [`TapSightings`] for each endpoint of a watch, or `null` for one that is not on the host.
    Sightings { watch: String, end: bool },
    /// Returns a `Result` with [`ContainerState`] or a sentence for each endpoint.
    Inspect(InspectRequest),
    /// Returns [`HostPort`].
    Port { port: u16, protocol: Protocol },
    /// Calls the sender's published port at these addresses. Returns [`super::Explanation`].
    CallBack { port: u16, protocol: Protocol, addresses: Vec<IpAddr> },
    /// Returns the key of the endpoint's label or annotation that has this `deny` rule, or the allowlist that lacks
    /// this `allow` rule. `null` if there is none.
    LabelOfRule { endpoint: Id, rule: String },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ProbeWatchRequest {
    pub(crate) endpoints: Vec<Id>,
    pub(crate) protocol: Protocol,
    /// The socket of each probe.
    pub(crate) clients: Vec<SocketAddr>,
    /// Whether the endpoints send the probes.
    pub(crate) are_clients: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct InspectRequest {
    /// Each with the port that is called.
    pub(crate) endpoints: Vec<(Id, u16)>,
    pub(crate) protocol: Protocol,
    /// The addresses that need a route back.
    pub(crate) clients: Vec<IpAddr>,
}

/// A container as its kernel has it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ContainerState {
    pub(crate) interface: InterfaceState,
    /// Those at the called port first.
    pub(crate) listeners: Vec<ListeningSocket>,
    /// The clients to which the container has no route, or one by the interface that is named.
    pub(crate) misrouted: BTreeMap<IpAddr, Option<String>>,
    /// For IPv4 and IPv6.
    pub(crate) udp: [Option<UdpCounters>; 2],
    /// Says so if its bandwidth limit holds it back.
    #[serde(default)]
    pub(crate) held_back: Option<String>,
}

/// An endpoint's interface inside its container.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct InterfaceState {
    /// `None` if the interface is gone.
    pub(crate) name: Option<String>,
    pub(crate) is_up: bool,
    /// The interface's MAC, if it is not the endpoint's.
    pub(crate) other_mac: Option<String>,
    /// The endpoint's addresses that no interface of the container has.
    pub(crate) lost: Vec<IpAddr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ListeningSocket {
    pub(crate) at: SocketAddr,
    /// IPV6_V6ONLY. This and `queue` are `None` without the kernel's sock_diag.
    pub(crate) is_v6_only: Option<bool>,
    pub(crate) queue: Option<SocketQueue>,
}

impl ListeningSocket {
    /// Whether it is bound to `to`, or to a wildcard address that covers it.
    pub(crate) fn accepts(&self, to: SocketAddr) -> bool {
        let is_dual_stack = self.at.is_ipv6() && self.is_v6_only != Some(true);
        let has_family = self.at.is_ipv6() == to.is_ipv6() || is_dual_stack;
        let has_address = self.at.ip() == to.ip() || self.at.ip().is_unspecified() && has_family;
        self.at.port() == to.port() && has_address
    }
}

impl From<SocketAddr> for ListeningSocket {
    fn from(at: SocketAddr) -> ListeningSocket {
        ListeningSocket { at, is_v6_only: None, queue: None }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SocketQueue {
    /// TCP: connections that wait for accept(2). UDP: bytes of memory that wait to be read.
    pub(crate) waiting: u32,
    /// TCP: the backlog of listen(2).
    pub(crate) backlog: u32,
}

/// Counters of a container's whole UDP (RFC 4113), which count behind its firewall.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UdpCounters {
    /// InDatagrams. Linux counts when a program reads the datagram.
    pub(crate) read: u64,
    /// RcvbufErrors.
    pub(crate) overflows: u64,
}

/// A published port on one host.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct HostPort {
    /// The host's addresses, first those of the underlay's interface.
    pub(crate) addresses: Vec<IpAddr>,
    /// How many of them are those of the underlay's interface.
    pub(crate) on_underlay: usize,
    /// Where the port is open. An unspecified address stands for all of its family.
    pub(crate) open: Vec<IpAddr>,
    /// Why the port is open nowhere.
    pub(crate) closed: Option<String>,
    /// Whether it is closed because it belongs to other hosts, as with `mode=host`.
    pub(crate) is_elsewhere: bool,
    /// Whether rootless Podman forwards it, so that its clients pass no TAP.
    #[serde(default)]
    pub(crate) is_engines: bool,
    /// The host's addresses at which Docker itself publishes the port.
    #[serde(default)]
    pub(crate) open_in_docker: Vec<IpAddr>,
    /// Where ingress rules keep it closed, since they could not judge that address family. As in `open`.
    #[serde(default)]
    pub(crate) closed_by_rules: Vec<IpAddr>,
}
