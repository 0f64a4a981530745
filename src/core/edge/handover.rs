//! The messages with which an old edge process gives everything to a new one, over a pair of
//! SOCK_SEQPACKET sockets:
//!
//! 1. The new process sends [`READY`].
//! 2. The old process sends [`Item`]s, one a message, each with its descriptors.
//! 3. The new process sends [`TAKEN`], and the old process ends. Without this answer, the old
//!    process continues.
//!
//! Later versions read these messages. Variants are therefore only appended, and none is changed.
//! A new process that does not know an item gives up.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Flow;
use super::message::{Container, Origin};

/// The new process is ready.
pub const READY: &[u8] = &[1];
/// The new process has everything.
pub const TAKEN: &[u8] = &[2];
/// The most descriptors in a message.
pub const DESCRIPTORS: usize = 6;

/// A part of what an edge process has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Item {
    /// The first item. Its descriptors are the edge's network namespace, and the socket at which
    /// daemons connect. For each address family, the listener and the datagram socket in the
    /// namespace follow.
    Process {
        /// The number of the next flow from outside.
        next: u32,
    },
    /// A published port for TCP, with its socket.
    Listener {
        /// As the daemon gave it.
        listener: u32,
        /// Whether the destination has IPv6.
        v6: bool,
    },
    /// A UDP socket outside.
    Port {
        /// The port's number.
        port: u32,
        /// The user of the socket.
        owner: Owner,
        /// Whether the container's side has IPv6.
        v6: bool,
    },
    /// Flows of datagrams. Their ports come before.
    Datagrams(Vec<Datagrams>),
    /// A TCP connection. Its descriptors are the socket outside, the socket inside if there is
    /// one, and both ends of each way's pipe, the reading one first.
    Connection(Box<Connection>),
    /// The last item.
    End,
}

/// The user of a UDP socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Owner {
    /// A container's port.
    Container(Container),
    /// The number that the daemon gave to a published port.
    Listener(u32),
}

/// A flow of datagrams.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Datagrams {
    /// The flow.
    pub flow: Flow,
    /// The flow's beginning.
    pub origin: Origin,
    /// The number of the socket outside.
    pub port: u32,
    /// The address outside.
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
pub struct Connection {
    /// The flow.
    pub flow: Flow,
    /// The flow's beginning.
    pub origin: Origin,
    /// How far the connection has come.
    pub stage: Stage,
    /// The time since the stage began.
    pub age: Duration,
    /// Whether there is a socket inside.
    pub inner: bool,
    /// From the container to the outside, and back.
    pub ways: [Way; 2],
}

/// How far a connection has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// Connecting to a server outside.
    Reaching,
    /// The server has accepted, and the container's own connection has not arrived yet.
    Awaiting,
    /// Connecting to the container, for a client outside.
    Calling,
    /// Both sides are connected.
    Open,
}

/// One direction of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Way {
    /// Whether all has been read.
    pub over: bool,
    /// Read, and not written yet.
    pub rest: Rest,
}

/// Bytes that were read and not written yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rest {
    /// These bytes, or none.
    Bytes(Vec<u8>),
    /// As many bytes in a pipe.
    Pipe(u32),
}
