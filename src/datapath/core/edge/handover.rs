//! The handover protocol for upgrades: an old edge process passes its sockets (SCM_RIGHTS) and their state to a new
//! one, over a pair of SOCK_SEQPACKET sockets:
//!
//! 1. The new process sends `HANDOVER_READY`.
//! 2. The old process sends [`HandoverItem`]s, one a message, each with its descriptors.
//! 3. The new process sends `HANDOVER_TAKEN`, and the old process ends. Without this answer, the old
//!    process continues.
//!
//! Later versions read these messages. Variants are therefore only appended, and none is changed.
//! A new process that does not know an item gives up.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::EdgeFlowId;
use super::inspector::NameInspector;
use super::message::{ContainerSocket, EdgeFlowOrigin};

pub(crate) const HANDOVER_READY: &[u8] = &[1];
pub(crate) const HANDOVER_TAKEN: &[u8] = &[2];
/// The most descriptors in a message.
pub(crate) const MAX_HANDOVER_FDS: usize = 6;

/// A part of what an edge process has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HandoverItem {
    /// The first item. Its descriptors are the edge's network namespace, and the socket at which
    /// daemons connect. For each address family, the listener and the datagram socket in the
    /// namespace follow.
    Process {
        /// The id of the next ingress flow.
        next: u32,
    },
    /// A published port for TCP, with its socket.
    Listener {
        /// As the daemon gave it.
        listener: u32,
        /// Whether the destination has IPv6.
        v6: bool,
    },
    /// A UDP socket in the host's namespace.
    Port {
        /// The socket's id, as in [`HandoverUdpFlow::port`].
        port: u32,
        owner: UdpSocketOwner,
        /// Whether the container's side has IPv6.
        v6: bool,
    },
    /// UDP flows. Their sockets come before, as [`HandoverItem::Port`].
    Datagrams(Vec<HandoverUdpFlow>),
    /// A TCP connection. Its descriptors are the socket in the host's namespace, the one in the edge's if there is one,
    /// and both ends of each direction's pipe, the reading one first.
    Connection(Box<HandoverConnection>),
    /// The last item.
    End,
    /// As [`HandoverItem::InspectedConnection`], for TLS of which nothing has been inspected. Only read: an edge
    /// process of 0.10 writes it.
    HeldConnection(Box<HandoverConnection>),
    /// As [`HandoverItem::Connection`], for one whose further bytes may have a server name.
    InspectedConnection {
        connection: Box<HandoverConnection>,
        inspector: NameInspector,
        /// The container's bytes that have passed the inspector, and have not been read yet.
        allowance: u64,
    },
}

/// The user of a UDP socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UdpSocketOwner {
    /// A container's port.
    Container(ContainerSocket),
    /// The number that the daemon gave to a published port.
    Listener(u32),
}

/// A UDP flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandoverUdpFlow {
    pub flow: EdgeFlowId,
    pub origin: EdgeFlowOrigin,
    /// The id of the socket in the host's namespace.
    pub port: u32,
    /// The external peer.
    pub to: SocketAddr,
    /// The address of the host that datagrams leave from, if it is not the kernel's choice.
    pub source: Option<IpAddr>,
    /// The time since the last datagram.
    pub idle: Duration,
    /// Whether a DNS server has answered.
    pub answered: bool,
}

/// A TCP connection between a container and the outside.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandoverConnection {
    pub flow: EdgeFlowId,
    pub origin: EdgeFlowOrigin,
    pub stage: ProxyStage,
    /// The time since the stage began.
    pub age: Duration,
    /// Whether there is a socket in the edge's namespace.
    pub inner: bool,
    /// From the container to the outside, and back.
    pub ways: [HandoverDirection; 2],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProxyStage {
    /// Egress: connecting to the server.
    Reaching,
    /// Egress: the server has accepted, and the container's own connection has not arrived yet.
    Awaiting,
    /// Ingress: connecting to the container.
    Calling,
    /// Both sides are connected.
    Open,
}

/// One direction of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandoverDirection {
    /// Whether the reader has reached EOF.
    pub over: bool,
    pub rest: UnsentBytes,
}

/// Bytes that were read and not written yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UnsentBytes {
    /// These bytes, or none.
    Bytes(Vec<u8>),
    /// This many bytes in the direction's pipe.
    Pipe(u32),
}
