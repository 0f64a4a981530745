//! RPC between nodes: requests and responses over TCP.
//!
//! A connection is TCP under Noise, so both ends have authenticated each other before the first request. Each
//! request gets one response, until the requesting node closes the connection.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::entry::{
    EntryBody, EntryKey, EntryVersion, IpamResource, NodeBody, NodeId, NodeSignature, Realm, SignedEntry,
};
use super::owned::RangeRequest;
use super::secret::identity::NodeIdentity;
use super::voting::{AcceptorState, Ballot, MembershipChange};
use crate::tables::Id;

/// The longest encoded request or response, in bytes. Longer ones are refused unread. A longer sync takes
/// several rounds.
pub const MAX_RPC_MESSAGE_LEN: usize = 4 << 20;

// Hosts recognize these four refusals by their text, so it is frozen.

/// The refusal of a member of another cluster.
pub const OTHER_CLUSTER: &str = "it has the same token as this host, but is in another cluster";
/// The refusal of a node whose admission no longer counts.
pub const ADMITTER_REMOVED: &str =
    "the node that has admitted this host was removed: run `vxmesh cluster leave --force` here, and join again";
/// How a member's refusal begins if its call back has failed. The newcomer may know the cause better.
pub const UNREACHED: &str = "it cannot reach the advertised address";
/// A part of the refusals of another address family.
pub const ONE_FAMILY: &str = "the hosts of a cluster need addresses of one family";

/// The realms that differ between two nodes, and the keys in them. A long list is sent in parts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncSummaries {
    /// The differing realms in this part.
    pub realms: Vec<Realm>,
    /// The keys that the responding node has in this part, with versions and fingerprints.
    pub have: Vec<(EntryKey, EntryVersion, u64)>,
    /// The last key of the part, ordered by realm and key. `None` if no further part follows.
    pub end: Option<EntryKey>,
}

/// The keys in buckets whose digests differ between two nodes. A long list is sent in parts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketSummaries {
    /// The buckets of the request.
    pub buckets: BTreeSet<u16>,
    /// The keys that the responding node has in this part, with versions and fingerprints.
    pub have: Vec<(EntryKey, EntryVersion, u64)>,
    /// The last key of the part, ordered by bucket and key. `None` if no further part follows.
    pub end: Option<EntryKey>,
}

/// One run of a node's daemon. Clone detection compares these to find hosts that share a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DaemonStart {
    /// A random number, new at each start.
    pub number: u64,
    /// The address at which this start receives control traffic.
    pub control: SocketAddr,
    /// Whether this start takes part in the cluster as its node.
    pub settled: bool,
}

/// A request to another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RpcRequest {
    /// The failure detector's TCP fallback, after a UDP probe timed out. From a host that connects with the token: asks
    /// whether the receiver can admit the host.
    Ping,
    /// Clone detection: announces a start of the sender, and asks for the node's other starts. A request to the
    /// sender's own node id is for a host with a copy of its data directory.
    Start(DaemonStart),
    /// Compares the digests of all realms. Only 0.10 sends this, in place of [`RpcRequest::GroupDigests`], to a member
    /// whose description it lacks.
    Digests {
        /// The digests of all realms in which the sender has entries.
        realms: Vec<(Realm, u64)>,
        /// The last key compared so far, ordered by realm and key. `None` at first.
        behind: Option<Box<EntryKey>>,
    },
    /// Anti-entropy, second round: sends entries that the receiver lacks or has in an older version, and asks
    /// for others.
    Exchange {
        /// The entries, in the order of their keys.
        entries: Vec<SignedEntry>,
        /// Keys that the sender lacks or has in an older version.
        want: Vec<EntryKey>,
    },
    /// Asks for a part of the receiver's ranges.
    Share {
        resource: IpamResource,
        want: RangeRequest,
        /// The sender's own ranges of the resource. The receiver repeats a transfer until it knows that the
        /// sender has taken the transfer, and gossip may be late.
        entries: Vec<SignedEntry>,
    },
    /// Asks for the sender's removal. The entries are all that the sender has written, such as admissions and
    /// networks.
    Leave(Vec<SignedEntry>),
    /// Paxos phase 1 (prepare): asks a voter to reject earlier ballots for this decision, and to report the change that
    /// it has accepted.
    Promise {
        /// The number of the decision.
        number: u64,
        ballot: Ballot,
    },
    /// Paxos phase 2 (accept): asks a voter to sign a change.
    Vote {
        /// The number of the decision.
        number: u64,
        ballot: Ballot,
        change: Box<MembershipChange>,
        /// The [`EntryKey::Node`] entries of the voters and of the members to remove: they show who vouches for a new
        /// voter, and who wants to leave.
        entries: Vec<SignedEntry>,
    },
    /// Asks for a digest of all ranges that the receiver knows, once the receiver has settled the removal
    /// with this number. The sender is the successor of the removed nodes.
    Ranges(u64),
    /// Asks to admit a host. Accepted from hosts that connect with the token, and from members that have
    /// found out that they are copies.
    Join {
        /// The host's X25519 public key.
        exchange: [u8; 32],
        /// The host's own [`EntryKey::Node`] entry. A member that joins again adds the admission of itself, of the
        /// member by which it was admitted, and so on.
        entries: Vec<SignedEntry>,
    },
    /// Announces that the sender will detach an endpoint. Asks for the number of the receiver's flows to the
    /// endpoint, or for their reset.
    Drain {
        /// The endpoint's entry.
        entries: Vec<SignedEntry>,
        endpoint: Id,
        /// Whether to reset the flows now.
        reset: bool,
    },
    /// Asks the receiver to detach an endpoint.
    Detach {
        endpoint: Id,
        /// Seconds of connection draining. `None` takes the service's setting.
        drain: Option<u32>,
    },
    /// Asks for the latest events of the receiver.
    Events {
        /// Only events after this id are wanted. If there are none, the receiver briefly waits for one (long polling).
        after: Option<u64>,
    },
    /// Asks for the destinations of the receiver's own routes.
    Routes,
    /// A JSON query about the traffic of the receiver's containers, or about its underlay.
    Question(String),
    /// Anti-entropy, first round: compares the digests of all groups of buckets.
    GroupDigests {
        digests: Vec<u64>,
        /// The last key compared so far, ordered by bucket and key. `None` at first.
        behind: Option<Box<EntryKey>>,
    },
    /// Asks for the keys in the buckets whose digests differ. [`RpcRequest::Exchange`] follows.
    BucketKeys {
        buckets: BTreeSet<u16>,
        /// As in [`RpcRequest::GroupDigests`].
        behind: Option<Box<EntryKey>>,
    },
    /// A hidden host leaves this connection at a relay, for a later [`RpcRequest::Through`]. After
    /// [`RpcResponse::Done`], the next bytes are a caller's handshake.
    Park {
        /// The port of the sender's control address, which tells the starts of a node apart.
        port: u16,
    },
    /// Asks a relay for a parked connection of a hidden host. After [`RpcResponse::Done`], the relay copies bytes
    /// between the two connections.
    Through { node: NodeId, port: u16 },
    /// From a member that connects with the token, to a host that waits with it. The response has the entries of the
    /// host's [`RpcRequest::Join`], or is [`RpcResponse::Done`] if it is a member already.
    Invite,
    /// Follows [`RpcRequest::Invite`], with the response to that [`RpcRequest::Join`].
    Welcome(Vec<SignedEntry>),
}

impl RpcRequest {
    /// The request's name in the log.
    pub fn name(&self) -> &'static str {
        match self {
            RpcRequest::Ping => "a probe",
            RpcRequest::Start(_) => "a check for cloned hosts",
            RpcRequest::Digests { .. } | RpcRequest::GroupDigests { .. } => "a comparison of tables",
            RpcRequest::BucketKeys { .. } => "a comparison of keys",
            RpcRequest::Exchange { .. } => "an exchange of entries",
            RpcRequest::Share { .. } => "a request for a share of a range",
            RpcRequest::Leave(_) => "a request to leave",
            RpcRequest::Promise { .. } => "a ballot",
            RpcRequest::Vote { .. } => "a request to vote",
            RpcRequest::Ranges(_) => "a request for owned ranges",
            RpcRequest::Join { .. } => "a request to join",
            RpcRequest::Drain { .. } => "a request to drain an endpoint",
            RpcRequest::Detach { .. } => "a request to detach an endpoint",
            RpcRequest::Events { .. } => "a request for events",
            RpcRequest::Routes => "a request for routes",
            RpcRequest::Question(_) => "a traffic query",
            RpcRequest::Park { .. } => "a request to park a connection",
            RpcRequest::Through { .. } => "a request for a parked connection",
            RpcRequest::Invite => "an invitation",
            RpcRequest::Welcome(_) => "the entries for an invited host",
        }
    }

    /// Returns the request of a host to become a member under an identity. `node` describes the host.
    pub fn to_join(identity: &NodeIdentity, node: &NodeBody) -> RpcRequest {
        let exchange = identity.x25519_public();
        let node = NodeBody { exchange, ..node.clone() };
        let key = EntryKey::Node(identity.id());
        let entry = identity.sign_entry(key, EntryVersion(1), Some(EntryBody::Node(node)));
        RpcRequest::Join { exchange, entries: vec![entry] }
    }

    /// Whether request and response are free of entries. A node that cannot write its state can still send
    /// such requests.
    pub fn is_without_entries(&self) -> bool {
        matches!(
            self,
            RpcRequest::Ping
                | RpcRequest::Start(_)
                | RpcRequest::Events { .. }
                | RpcRequest::Routes
                | RpcRequest::Question(_)
                | RpcRequest::Park { .. }
                | RpcRequest::Through { .. }
        )
    }
}

/// The response to a [`RpcRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RpcResponse {
    /// The response to [`RpcRequest::Ping`], and to requests that need no data.
    Done,
    /// The response to [`RpcRequest::Start`]: the known other starts, or the receiver's own.
    Starts(Vec<DaemonStart>),
    /// The response to [`RpcRequest::Digests`].
    Summaries(SyncSummaries),
    /// Entries, in the order of their keys.
    Entries(Vec<SignedEntry>),
    /// A refusal, with the reason in one sentence.
    Refused(String),
    /// A refusal because the requesting node was removed from the cluster: the decision, and those before it.
    Removed(Vec<SignedEntry>),
    /// The response to [`RpcRequest::Promise`]: the voter's promise, and the change that it has accepted.
    Promise(AcceptorState),
    /// The response to [`RpcRequest::Vote`].
    Vote(NodeSignature),
    /// The response to [`RpcRequest::Ranges`].
    Ranges(u64),
    /// The response to [`RpcRequest::Drain`]: how many flows this node has to the endpoint.
    Flows(u64),
    /// The response to [`RpcRequest::Events`]: the events as JSON, as the API has them.
    Events(String),
    /// The response to a host that connects with the token, if this node belongs to no cluster yet and waits
    /// too.
    Waiting(NodeId),
    /// The response to [`RpcRequest::Routes`], without default routes.
    Routes(Vec<IpNet>),
    /// The response to [`RpcRequest::Question`], in JSON.
    Answer(String),
    /// The response to [`RpcRequest::GroupDigests`]: the groups that differ, each with the digests of its buckets.
    BucketDigests(Vec<(u8, Vec<u64>)>),
    /// The response to [`RpcRequest::BucketKeys`].
    BucketKeys(BucketSummaries),
}
