//! A machine's configuration, output and calls.

use std::net::{IpAddr, SocketAddr};

use crate::core::cluster::entry::{Entry, Key, Node, NodeId, Secret};
use crate::core::cluster::rpc::Request;
use crate::core::cluster::secret::identity::Identity;
use crate::core::cluster::voting::Ballot;

/// The origin of a node's identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// Made by this process: no other host has a copy.
    Made,
    /// Read from the disk, which may be a copy of another host's.
    Disk {
        /// Whether the machine-id is the same as at the last start.
        same_machine: bool,
    },
}

/// The initial state of a machine.
#[derive(Debug)]
pub struct Start {
    /// The node's identity.
    pub identity: Identity,
    /// The origin of the identity.
    pub origin: Origin,
    /// The node's description. The machine fills in `exchange`, `floor`, `settled` and `vote`.
    pub node: Node,
    /// A number greater than at all earlier starts.
    pub generation: u64,
    /// All stored entries, or none on a fresh host.
    pub entries: Vec<Entry>,
}

/// Identifies a call until it is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub(super) u64);

/// A task or a report for the machine's owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send a datagram.
    Datagram {
        /// The receiver.
        to: SocketAddr,
        /// The bytes, sealed.
        bytes: Vec<u8>,
    },
    /// Send a datagram to the data port of a host, marked as [`sealed::PROBE`].
    ///
    /// [`sealed::PROBE`]: crate::wire::sealed::PROBE
    Probe {
        /// The host's VTEP.
        vtep: IpAddr,
        /// The bytes, sealed.
        bytes: Vec<u8>,
    },
    /// An answer to the probe of [`Machine::ping`](super::Machine::ping) with this number.
    Pong(u64),
    /// Send a request over a connection, and pass the response to [`Machine::answered`](super::Machine::answered).
    Call {
        /// The id of the call.
        id: CallId,
        /// The node that must answer.
        to: NodeId,
        /// The node's X25519 public key.
        exchange: [u8; 32],
        /// The node's control address.
        at: SocketAddr,
        /// The request.
        request: Request,
    },
    /// Another host has a copy of this host's data directory or memory. Replace all keys that exist only in
    /// this host's memory, and call [`Machine::reseed`](super::Machine::reseed).
    Copied {
        /// The other host's control address.
        at: SocketAddr,
    },
    /// This host's data directory is a copy, and the other host remains the node. This host was admitted as a
    /// new node, and must start again with the new identity.
    Renamed {
        /// The new node's secret seed.
        seed: Secret,
        /// The entries with which the new node starts.
        entries: Vec<Entry>,
        /// The other host's control address.
        other: SocketAddr,
    },
    /// The result of a removal that [`Machine::remove`](super::Machine::remove) or a leaving node has begun.
    Removal(Result<(), String>),
    /// This node was removed because it has been away for too long. The host may join again.
    Forgotten,
    /// [`Machine::is_visible`](super::Machine::is_visible) or
    /// [`Machine::is_silent`](super::Machine::is_silent) may have changed for a node.
    Visible,
    /// The largest IP packet that is known to reach a VTEP.
    PathMtu {
        /// A VTEP with which this host exchanges frames.
        vtep: IpAddr,
        /// The size in bytes. `None` if no more frames are exchanged with the VTEP.
        mtu: Option<u16>,
    },
}

/// The purpose of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Call {
    /// The first half of a sync round: digests.
    Digests(Progress),
    /// The second half: entries. The progress is the one for the next round.
    Exchange(Progress),
    /// A request to a silent member that may not know this node.
    Join,
    /// Entries too long for a datagram.
    Push,
    /// A probe of a member that has not answered by datagram.
    Probe,
    /// A request to a voter in a ballot, for a promise or for a signature.
    Voter { ballot: Ballot, signs: bool },
    /// The successor's question for a digest of ranges, after a removal.
    Ranges,
    /// A question to a member about starts of this node's daemon.
    Starts,
    /// A question to an address where another start of the daemon may be up.
    Other { at: SocketAddr },
    /// A request to be admitted as a new node, since the data directory is a copy.
    Admission,
}

/// The progress of a sync. A pass compares everything that differs, one part in each round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    pub(super) rounds: u16,
    /// The last key that this pass has compared. `None` at the start.
    pub(super) behind: Option<Key>,
    /// How many entries have differed in this pass, and in the whole one before.
    pub(super) differing: usize,
    pub(super) before: Option<usize>,
}

impl Progress {
    /// Returns the progress after a part. Without `end`, the pass is over.
    pub(super) fn after(self, end: Option<Key>) -> Progress {
        let rounds = self.rounds + 1;
        match end {
            Some(_) => Progress { rounds, behind: end, ..self },
            None => Progress { rounds, before: Some(self.differing), ..Progress::default() },
        }
    }
}
