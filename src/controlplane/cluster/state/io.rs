//! The state machine's configuration, outputs and RPC bookkeeping.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use vxmesh_datapath::core::Now;

use crate::cluster::entry::{ClusterSecret, EntryKey, NodeBody, NodeId, SignedEntry};
use crate::cluster::rpc::RpcRequest;
use crate::cluster::secret::identity::NodeIdentity;
use crate::cluster::voting::Ballot;

/// The origin of a node's identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdentityOrigin {
    /// Made by this process: no other host has a copy.
    Made,
    /// Read from the disk, which may be a copy of another host's.
    Disk {
        /// Whether the machine-id is the same as at the last start.
        same_machine: bool,
    },
}

/// What the state machine starts from.
#[derive(Debug)]
pub struct ClusterStart {
    pub identity: NodeIdentity,
    pub origin: IdentityOrigin,
    /// The node's description. The state machine fills in `exchange`, `floor`, `settled` and `vote`.
    pub node: NodeBody,
    /// A number greater than at all earlier starts.
    pub generation: u64,
    /// All stored entries, or none on a fresh host.
    pub entries: Vec<SignedEntry>,
}

/// Identifies an outstanding RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub(super) u64);

/// An action or event for the caller that drives the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterOutput {
    /// Send a datagram.
    Datagram {
        to: SocketAddr,
        /// The bytes, sealed.
        bytes: Vec<u8>,
    },
    /// Send a datagram to the data port of a host, marked as [`sealed::PROBE`].
    ///
    /// [`sealed::PROBE`]: vxmesh_datapath::wire::sealed::PROBE
    Probe {
        vtep: IpAddr,
        /// The bytes, sealed.
        bytes: Vec<u8>,
    },
    /// As `Probe`, in a VXLAN datagram with the tag of the two hosts.
    TaggedProbe { vtep: IpAddr, bytes: Vec<u8> },
    /// An answer to [`ClusterState::send_ping`](super::ClusterState::send_ping) with this nonce.
    Pong(u64),
    /// Send a request over a connection, and pass the response to
    /// [`ClusterState::answered`](super::ClusterState::answered).
    Call {
        id: CallId,
        /// The node that must answer.
        to: NodeId,
        /// The node's X25519 public key.
        exchange: [u8; 32],
        at: SocketAddr,
        request: RpcRequest,
    },
    /// Another host has a copy of this host's data directory or memory. Replace all keys that exist only in
    /// this host's memory, and call [`ClusterState::reseed`](super::ClusterState::reseed).
    Copied {
        /// The other host's control address.
        at: SocketAddr,
    },
    /// This host's data directory is a copy, and the other host remains the node. This host was admitted as a
    /// new node, and must start again with the new identity.
    Renamed {
        /// The new node's secret seed.
        seed: ClusterSecret,
        /// The entries with which the new node starts.
        entries: Vec<SignedEntry>,
        /// The other host's control address.
        other: SocketAddr,
    },
    /// The result of a removal that [`ClusterState::remove`](super::ClusterState::remove) or a leaving node has begun.
    Removal(Result<(), String>),
    /// This node was removed because it has been away for too long. The host may join again.
    Forgotten,
    /// [`ClusterState::is_visible`](super::ClusterState::is_visible),
    /// `ClusterState::is_unheard` or
    /// [`ClusterState::is_silent`](super::ClusterState::is_silent) may have changed for a node, or its
    /// [`DiskReport`](super::DiskReport).
    Visible,
    /// The confirmed path MTU to a VTEP has changed.
    PathMtu {
        /// A VTEP with which this host exchanges frames.
        vtep: IpAddr,
        /// The size in bytes. `None` if no more frames are exchanged with the VTEP.
        mtu: Option<u16>,
    },
}

/// What a user must do next to remove a member that is lost for good.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RemovalAdvice {
    /// `vxmesh node rm`: a quorum answers.
    Remove,
    /// `vxmesh cluster invite`: no public member answers. This host can ask no voter, and cannot tell whether silent
    /// hidden members run.
    Invite,
    /// `vxmesh cluster recover`, which removes all these members.
    Recover(BTreeSet<NodeId>),
}

/// Why an RPC was made, which determines how its response is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallPurpose {
    /// The first half of an anti-entropy round: digests.
    Digests(SyncProgress),
    /// The second half: entries. The progress is the one for the next round.
    Exchange(SyncProgress),
    /// A request to a silent member that may not know this node, or to one whose address may be new.
    Join,
    /// Entries too long for a datagram.
    Push,
    /// The failure detector's TCP fallback, for a member that has not answered over UDP.
    Probe,
    /// Paxos: a prepare request, or an accept request if `signs`.
    Voter { ballot: Ballot, signs: bool },
    /// The successor's request for a digest of ranges, after a removal.
    Ranges,
    /// Clone detection: asks a member about starts of this node's daemon.
    Starts,
    /// Clone detection: asks at an address where another start of the daemon may be up.
    Other { at: SocketAddr },
    /// A request to be admitted as a new node, since the data directory is a copy.
    Admission,
}

/// The cursor of an anti-entropy sync. A pass compares everything that differs, one part in each round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SyncProgress {
    pub(super) rounds: u16,
    /// The last key that this pass has compared. `None` at the start.
    pub(super) resume_after: Option<EntryKey>,
    /// How many entries have differed in this pass, and in the whole one before.
    pub(super) differing: usize,
    pub(super) differing_in_last_pass: Option<usize>,
}

impl SyncProgress {
    /// Returns the progress after a part. Without `end`, the pass is over.
    pub(super) fn after(self, end: Option<EntryKey>) -> SyncProgress {
        let rounds = self.rounds + 1;
        match end {
            Some(_) => SyncProgress { rounds, resume_after: end, ..self },
            None => SyncProgress { rounds, differing_in_last_pass: Some(self.differing), ..SyncProgress::default() },
        }
    }
}

/// The backoff of the connections to a lost member.
#[derive(Clone, Copy, Debug)]
pub(super) struct UnansweredSeeks {
    /// When the first was made.
    pub(super) since: Now,
    pub(super) next: Now,
}
