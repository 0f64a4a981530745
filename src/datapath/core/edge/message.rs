//! The messages between the daemon and the edge process, over a SOCK_SEQPACKET socket.
//!
//! A message is one or several [`EdgeOrder`]s (from the daemon) or [`EdgeReport`]s (from the edge),
//! one behind the other. After an upgrade a new daemon talks to the edge of the old one, so
//! variants are only ever appended, and none is changed.
//!
//! A reader cannot read what follows an unknown variant in the same message. A variant that the oldest supported
//! release does not have must therefore be alone in its message.

use std::net::{IpAddr, SocketAddr};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::EdgeFlowId;

/// The largest message in bytes.
pub const MAX_EDGE_MESSAGE_LEN: usize = 32 << 10;
/// The longest echo request or reply that crosses the NAT, in bytes. Must fit into a message.
pub const MAX_EGRESS_ECHO_LEN: usize = MAX_EDGE_MESSAGE_LEN - 64;
/// The most payload bytes that an ICMP error quotes across the NAT. The error then fits 576 bytes (RFC 1812).
pub const MAX_ICMP_QUOTE_LEN: usize = 512;

/// An order of the daemon to the edge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EdgeOrder {
    /// Connect by TCP. The answer is [`EdgeReport::Connected`] or [`EdgeReport::Failed`]; after the
    /// first the container's connection arrives from the flow's address.
    Connect {
        /// Chosen by the daemon.
        flow: EdgeFlowId,
        /// The container that connects.
        from: ContainerSocket,
        /// The server outside.
        to: SocketAddr,
    },
    /// Send what arrives from the flow's address to `to`, as UDP datagrams. All flows of one
    /// container address and port leave from one socket. There is no answer.
    Relay {
        /// Chosen by the daemon.
        flow: EdgeFlowId,
        /// The container that sends.
        from: ContainerSocket,
        /// The host outside.
        to: SocketAddr,
    },
    /// Ignored. A daemon of 0.10 may send it in place of [`EdgeOrder::Echo`] in the moment after it has connected, so
    /// the orders behind it must stay readable.
    Ping { flow: EdgeFlowId, to: IpAddr, ttl: u8, sequence: u16, payload: Vec<u8> },
    /// End a flow in any phase.
    End {
        /// An id that either side has allocated.
        flow: EdgeFlowId,
    },
    /// Accept connections or datagrams on the socket that comes with this message (SCM_RIGHTS), which has no other
    /// order in it.
    Listen {
        /// Chosen by the daemon.
        listener: u32,
        /// Whether the socket is a UDP one.
        udp: bool,
        /// Whether the destination has IPv6. Clients of both families may come.
        v6: bool,
    },
    /// Close a listener. TCP connections go on; UDP flows end, since they use the listener's socket. An unknown
    /// listener is ignored, which the daemon's liveness probe relies on.
    Unlisten {
        /// As in [`EdgeOrder::Listen`].
        listener: u32,
    },
    /// The backend that the daemon has chosen for an ingress flow. The edge keeps this for the next daemon.
    Placed {
        /// Chosen by the edge.
        flow: EdgeFlowId,
        /// The placement.
        at: IngressMapping,
    },
    /// End all flows, and the process.
    Stop,
    /// Give everything to a new edge process, and end: see [`super::handover`]. The message has a
    /// socket to the new process. The edge closes the daemon's connection first. If the new process
    /// fails, the edge continues.
    HandOver,
    /// Whether the edge may send datagrams with UDP_SEGMENT. Each daemon says this first, since the edge may have had
    /// another daemon before. Until then, an edge of 0.10 reports neither server names nor [`EdgeReport::EchoReply`].
    UdpGso {
        /// `false` with `--udp-gso off`, and on kernels that lack it or corrupt the datagrams.
        enabled: bool,
    },
    /// Find out whether the peer of a TCP connection is alive, because the container has sent a keepalive. If it is,
    /// [`EdgeReport::PeerLiveness`] says so.
    ProbePeer {
        /// An id that either side has allocated.
        flow: EdgeFlowId,
    },
    /// As [`EdgeOrder::Connect`], from a source port below 1024. The bound socket comes with this message (SCM_RIGHTS),
    /// unless no such port is free.
    ConnectPrivileged {
        /// Chosen by the daemon.
        flow: EdgeFlowId,
        /// The container that connects.
        from: ContainerSocket,
        /// The server outside.
        to: SocketAddr,
    },
    /// A part of the list of the host's addresses. The edge ends the flows of addresses that only the previous list
    /// had.
    HostAddresses {
        /// Those of interfaces that are up.
        addresses: Vec<IpAddr>,
        /// Whether the list begins with this part.
        first: bool,
        /// Whether the list ends with this part.
        last: bool,
    },
    /// As [`EdgeOrder::Relay`], with a choice of the host's port. Replaces a flow with the same id.
    RelayFrom {
        /// Chosen by the daemon.
        flow: EdgeFlowId,
        /// The container that sends.
        from: ContainerSocket,
        /// The host outside.
        to: SocketAddr,
        /// The published ports that lead to `from`. The flow leaves from the first that is open on the route to `to`,
        /// and that `to` does not use for another container.
        listeners: Vec<u32>,
        /// Whether it may otherwise leave from the container's own port number.
        keep_port: bool,
    },
    /// End the UDP flows of containers that leave from these ports of the host, which are about to be published.
    Vacate {
        /// In ascending order.
        ports: Vec<u16>,
    },
    /// Send an ICMP echo request. Answers are [`EdgeReport::EchoReply`].
    Echo {
        /// Chosen by the daemon.
        flow: EdgeFlowId,
        /// The host outside.
        to: IpAddr,
        /// Whether a path with a smaller MTU answers with an error.
        dont_fragment: bool,
        /// The request, with the TTL that it leaves with.
        request: EchoMessage,
    },
    /// Tell the peer of a UDP flow by ICMP that the container's port is closed. The flow goes on (RFC 4787, REQ-12).
    PortUnreachable {
        /// An id that either side has allocated.
        flow: EdgeFlowId,
        /// The beginning of the refused datagram's payload.
        quote: Vec<u8>,
    },
    /// As [`EdgeOrder::Connect`], but no byte is relayed before [`EdgeOrder::ReleaseName`]. The edge reports
    /// [`EdgeReport::ServerName`].
    ConnectTls {
        /// Chosen by the daemon.
        flow: EdgeFlowId,
        /// The container that connects.
        from: ContainerSocket,
        /// The server outside.
        to: SocketAddr,
    },
    /// Ignored. It only keeps the numbers of the later variants.
    Release { flow: EdgeFlowId },
    /// As [`EdgeOrder::ConnectTls`], for plain HTTP. The edge also reports each later request whose host is another
    /// one.
    ConnectHttp {
        /// Chosen by the daemon.
        flow: EdgeFlowId,
        /// The container that connects.
        from: ContainerSocket,
        /// The server outside.
        to: SocketAddr,
    },
    /// The rules allow the server name that the edge has reported: relay the connection, unless it waits with another
    /// name by now. A repeated report gets a second answer. A refusal is [`EdgeOrder::End`].
    ReleaseName {
        /// As in [`EdgeReport::ServerName`].
        flow: EdgeFlowId,
        /// As in [`EdgeReport::ServerName`].
        name: Option<String>,
    },
    /// A container is about to go: list its TCP connections that have more to deliver to the outside. Those whose FIN
    /// has been passed on are no longer reset when they end, since their peers may not have read everything yet.
    ///
    /// The answer is one message with a `Vec<EdgeBacklog>`, on the socket that comes with this message (SCM_RIGHTS).
    Flush {
        /// The VNI of the container's network.
        vni: u32,
        /// The container's addresses.
        addresses: Vec<IpAddr>,
    },
}

/// What the edge has yet to deliver to one peer outside, for [`EdgeOrder::Flush`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EdgeBacklog {
    /// The server, or the client of a published port.
    pub peer: SocketAddr,
    /// The container's bytes that the peer has not acknowledged. 0 if only the container's FIN is missing.
    pub bytes: u64,
}

/// What the NAT leaves unchanged in an ICMP echo request or reply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EchoMessage {
    /// The TTL or hop limit outside.
    pub ttl: u8,
    /// DSCP and ECN.
    pub traffic_class: u8,
    /// The ICMP sequence number.
    pub sequence: u16,
    /// The bytes after the ICMP header.
    pub payload: Vec<u8>,
}

/// An ICMP or ICMPv6 error from outside.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayedIcmpError {
    /// The sender, whose family says whether this is ICMPv6.
    pub from: IpAddr,
    /// The ICMP type.
    pub kind: u8,
    /// The ICMP code.
    pub code: u8,
    /// The MTU, or the pointer of a parameter problem.
    pub info: u32,
    /// What it quotes of a datagram's payload, or of an echo request from the sequence number on. traceroute and QUIC
    /// recognize their packets by this.
    pub quote: Vec<u8>,
}

/// A container's side of a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ContainerSocket {
    /// The network's VNI.
    pub vni: u32,
    /// Address and port in the network.
    pub at: SocketAddr,
}

/// The NAT mapping of an ingress flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IngressMapping {
    /// The client as the container sees it.
    pub client: SocketAddr,
    /// The virtual IP or container that the published port leads to.
    pub service: ContainerSocket,
    /// The backend's address.
    pub backend: IpAddr,
}

/// A report of the edge to the daemon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EdgeReport {
    /// The first report of a connection. The edge's network namespace comes with it.
    Hello,
    /// The server outside has accepted.
    Connected {
        /// Of [`EdgeOrder::Connect`].
        flow: EdgeFlowId,
    },
    /// There is no connection, and the flow is over.
    Failed {
        /// Of [`EdgeOrder::Connect`].
        flow: EdgeFlowId,
        /// The reason.
        failure: EgressFailure,
    },
    /// A client outside connects, or sends the first datagram. The edge's connection to the flow's
    /// address follows.
    Incoming {
        /// Chosen by the edge.
        flow: EdgeFlowId,
        /// The listener to which the client has connected.
        listener: u32,
        /// The client's address.
        client: SocketAddr,
        /// The host's address to which the client has connected.
        called: IpAddr,
    },
    /// The host has refused to send a datagram or an echo request.
    Error {
        /// The flow.
        flow: EdgeFlowId,
        /// The sender of the error.
        from: IpAddr,
        /// The meaning of the error.
        failure: EgressFailure,
    },
    /// Ignored. An edge of 0.10 sends it in place of [`EdgeReport::EchoReply`] until it gets [`EdgeOrder::UdpGso`], so
    /// the reports behind it must stay readable.
    Echoed { flow: EdgeFlowId, sequence: u16, payload: Vec<u8> },
    /// The flow is over on both sides. The last packets may still be under way.
    Ended {
        /// An id that either side has allocated.
        flow: EdgeFlowId,
    },
    /// A listener that the edge had before this daemon connected. Listeners and flows of before
    /// come after [`EdgeReport::Hello`], and [`EdgeReport::Complete`] comes after them.
    Listening {
        /// As in [`EdgeOrder::Listen`].
        listener: u32,
        /// Whether the socket is a UDP one.
        udp: bool,
        /// The address of the listener.
        at: SocketAddr,
    },
    /// A flow that the edge had before this daemon connected, or that a TFTP server starts with its reply to a
    /// container.
    Known {
        /// The flow.
        flow: EdgeFlowId,
        /// The flow's beginning.
        origin: EdgeFlowOrigin,
    },
    /// All earlier listeners and flows have been reported.
    Complete,
    /// The edge's version. It follows [`EdgeReport::Hello`] in the same message.
    Program {
        /// As `vxmesh --version` prints it.
        version: String,
    },
    /// How many flows the edge can hold. Comes soon after [`EdgeReport::Hello`].
    Room {
        /// Flows of all protocols.
        flows: u32,
    },
    /// New flows are refused, because there are too many. Comes once a second at most.
    Full(EdgeQuotaReached),
    /// Flows have failed for lack of a resource. Comes once a second at most.
    Shortage(EdgeShortage),
    /// The peers of TCP connections have stopped or resumed acknowledging data, or have answered
    /// [`EdgeOrder::ProbePeer`].
    PeerLiveness {
        /// Ids that either side has allocated.
        flows: Vec<EdgeFlowId>,
        /// Whether their peers answer.
        answers: bool,
    },
    /// The answer to [`EdgeOrder::Echo`].
    EchoReply {
        /// The flow.
        flow: EdgeFlowId,
        /// The reply, with the TTL that it has arrived with.
        reply: EchoMessage,
    },
    /// An ICMP error about a datagram or an echo request.
    IcmpError {
        /// The flow.
        flow: EdgeFlowId,
        /// The error.
        error: RelayedIcmpError,
    },
    /// Comes before [`EdgeReport::Complete`], and once a second at most if it changes.
    PortRoom(EdgePortRoom),
    /// Datagrams that the edge's sockets have dropped since the last such report.
    UdpDrops {
        /// At a full receive buffer. The kernel may count a UDP_GRO batch as one.
        receive: u32,
        /// At a full send buffer or qdisc.
        send: u32,
    },
    /// A connection waits for [`EdgeOrder::ReleaseName`]. Repeated every second until then, also to the next daemon.
    ServerName {
        /// Of [`EdgeOrder::ConnectTls`] or [`EdgeOrder::ConnectHttp`].
        flow: EdgeFlowId,
        /// As [`ServerName::Named`](crate::wire::tls::ServerName::Named). `None` if the connection has none.
        name: Option<String>,
    },
}

/// The descriptors that the edge has for published ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EdgePortRoom {
    /// How many listeners there may be in all.
    pub sockets: u32,
    /// The process's RLIMIT_NOFILE.
    pub files: u32,
    /// The first listener whose socket did not arrive for lack of a descriptor, until its [`EdgeOrder::Unlisten`].
    pub first_lost: Option<u32>,
}

/// What the kernel has refused to the edge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EdgeShortage {
    /// File descriptors.
    Files,
    /// A source port or address.
    Ports,
    /// Memory for a socket, or an epoll watch (fs.epoll.max_user_watches).
    Memory,
    /// The socket for pings.
    RawSocket,
    /// Room in the receive buffer of a UDP socket.
    ReceiveBuffer,
    /// Room in the send buffer of a UDP socket, or in the qdisc behind it.
    SendBuffer,
    /// Netfilter's permission to send a datagram (EPERM).
    Firewall,
    /// A source port below 1024, for [`EdgeOrder::ConnectPrivileged`].
    PrivilegedPorts,
}

/// A flow quota of the edge that was reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EdgeQuotaReached {
    /// The one who has the most flows.
    pub by: EdgeQuotaOwner,
    /// How many there may be in all.
    pub most: u32,
    /// Whether it concerns UDP flows. The longest idle ones are then evicted.
    pub udp: bool,
}

/// The owner of a flow quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum EdgeQuotaOwner {
    /// The container with this address.
    Container(IpAddr),
    /// The published port with this listener.
    Listener(u32),
}

/// How a flow began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EdgeFlowOrigin {
    /// By [`EdgeOrder::Connect`] (`udp: false`) or [`EdgeOrder::Relay`].
    Container {
        /// The container's side.
        from: ContainerSocket,
        /// The address outside.
        to: SocketAddr,
        /// Whether it carries datagrams.
        udp: bool,
    },
    /// With [`EdgeReport::Incoming`].
    Client {
        /// The client's address.
        client: SocketAddr,
        /// The listener to which the client has connected.
        listener: u32,
        /// As [`EdgeOrder::Placed`] said. `None` if the client called while no daemon was there.
        placed: Option<IngressMapping>,
        /// Whether it carries datagrams.
        udp: bool,
    },
}

/// Why an address outside cannot be reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EgressFailure {
    /// TCP: a reset. UDP: port unreachable.
    Refused,
    /// No route to the network.
    NoNetwork,
    /// No host has the address.
    NoHost,
    /// A firewall said no (administratively prohibited).
    Prohibited,
    /// The datagram exceeds this path MTU.
    TooBig(u16),
    /// The TTL or hop limit has expired.
    HopLimit,
    /// A timeout, or no answer that could be passed on.
    Silence,
}

/// Appends a value to a message.
pub fn encode<T: Serialize>(value: &T, message: &mut Vec<u8>) {
    // postcard can serialize all of these types.
    if let Ok(bytes) = postcard::to_vec(value) {
        message.extend(bytes);
    }
}

/// The values of a message, up to the first that cannot be read.
pub fn decode<T: DeserializeOwned>(mut message: &[u8]) -> impl Iterator<Item = T> {
    std::iter::from_fn(move || {
        let (value, rest) = postcard::take_from_bytes(message).ok()?;
        message = rest;
        Some(value)
    })
}
