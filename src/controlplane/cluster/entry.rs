//! Entries: the signed, versioned key-value records that the nodes of a cluster replicate.
//!
//! Every entry has a key, a version and its author's signature. The key alone determines which node may write
//! the entry: one node, or every member. A node's id *is* its Ed25519 verifying key, so an entry can be
//! checked without any other data.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::hidden::hidden_name;

use super::owned::OwnedRanges;
use super::voting::{AcceptorState, QuorumDecision};
pub use crate::tables::EndpointBody;
use crate::tables::{Id, NetworkBody, ServiceBody};
pub use vxmesh_datapath::core::keys::ClusterSecret;
pub use vxmesh_datapath::core::node_id::{NodeId, NodeSignature};

impl SignedEntry {
    /// The merge rule: whether this entry replaces `other`, an entry with the same key. Last writer wins, with
    /// exceptions for services and admissions. The order is total, so replicas converge whatever the order of arrival.
    pub(crate) fn supersedes(&self, other: &SignedEntry) -> bool {
        self.merge_rank() > other.merge_rank()
    }

    fn merge_rank(&self) -> (bool, u64, NodeId, NodeSignature) {
        // A service's tombstone always wins, so that a concurrent update does not resurrect the service.
        let is_deleted_service = matches!(self.key, EntryKey::Service(_)) && self.body.is_none();
        // The first admission counts, so no node can later claim to have admitted another node's member.
        let version_rank = match self.key {
            EntryKey::Member(_) => u64::MAX - self.version.0,
            _ => self.version.0,
        };
        (is_deleted_service, version_rank, self.author, self.signature)
    }

    /// The first 64 bits of the signature. They tell entries apart even if key and version are equal, and are XORed
    /// into the anti-entropy digests.
    pub fn fingerprint(&self) -> u64 {
        self.signature.r.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
    }
}

/// An entry's Lamport timestamp: greater than all versions that its author had seen until then. Wall clocks play no
/// part, so a clock that jumps can neither hide an entry nor make it immortal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EntryVersion(pub u64);

/// A number space that is divided among the nodes in ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum IpamResource {
    /// VXLAN network identifiers, 1 to 2^24 - 1.
    Vni,
    /// All IPv4 addresses, from which networks get their subnets.
    Ipv4,
    /// All IPv6 addresses, for the same purpose.
    Ipv6,
    /// The addresses of a network's pool: the network's id and the pool's number.
    Pool(Id, u8),
}

/// The subject of an entry. The variants are in the order in which entries depend on each other, so a batch
/// can be processed in the order of its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum EntryKey {
    /// The admission of a node to the cluster. Any member writes it.
    Member(NodeId),
    /// The decision of the voters with this number. Any member writes it; the votes prove it.
    Decision(u64),
    /// A key of the ring that control traffic is sealed with. Any member writes it.
    Secret(u32),
    /// The secret of the join token. Any member writes it.
    Token,
    /// The address pools for subnets that no user has chosen. Any member writes them.
    Pools,
    /// A node's description of itself.
    Node(NodeId),
    /// A network. Any member writes it.
    Network(Id),
    /// A service. Any member writes it; deletion wins.
    Service(Id),
    /// A node's ranges of a resource.
    OwnedRanges(NodeId, IpamResource),
    /// Virtual IPs that a node has given to a service: the node, the network, the service.
    Vips(NodeId, Id, Id),
    /// An endpoint: the node, the network and the endpoint's id.
    Endpoint(NodeId, Id, Id),
    /// An addition of a later version. Nodes keep extensions of unknown kinds, and pass them on.
    Extension(ExtensionKey),
}

/// The key of an extension, which is an entry that a later version adds. [`EntryKey`] and [`EntryBody`] are frozen,
/// because earlier versions cannot decode a message with a new variant or field. A new field of an endpoint
/// is therefore an extension beside the endpoint's entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ExtensionKey {
    /// The only node that may write the entry. `None` if every member may.
    pub owner: Option<NodeId>,
    /// The partition that the entry belongs to. Deleting a network also drops the extensions in its realm.
    pub realm: Realm,
    /// Identifies the type of the content. Numbers are never reused.
    pub kind: u16,
    /// The extension's id, such as the id of its endpoint.
    pub id: Id,
}

impl EntryKey {
    /// The least key.
    pub(crate) const FIRST: EntryKey = EntryKey::Member(NodeId([0; 32]));
    /// The greatest [`EntryKey::Member`]. Keys of all other kinds are greater.
    pub(crate) const LAST_MEMBER: EntryKey = EntryKey::Member(NodeId([0xff; 32]));

    /// Returns the only node that may write this key, or `None` if every member may.
    pub fn owner(&self) -> Option<NodeId> {
        match self {
            EntryKey::Member(_) | EntryKey::Decision(_) | EntryKey::Secret(_) | EntryKey::Token | EntryKey::Pools => {
                None
            }
            EntryKey::Network(_) | EntryKey::Service(_) => None,
            EntryKey::Node(node) | EntryKey::OwnedRanges(node, _) => Some(*node),
            EntryKey::Vips(node, ..) | EntryKey::Endpoint(node, ..) => Some(*node),
            EntryKey::Extension(extension) => extension.owner,
        }
    }

    /// The type of entry as a plural noun, for logs and messages.
    pub fn kind(&self) -> &'static str {
        match self {
            EntryKey::Member(_) => "members",
            EntryKey::Decision(_) => "decisions",
            EntryKey::Secret(_) => "keys",
            EntryKey::Token => "token",
            EntryKey::Pools => "address pools",
            EntryKey::Node(_) => "nodes",
            EntryKey::Network(_) => "networks",
            EntryKey::Service(_) => "services",
            EntryKey::OwnedRanges(..) => "ranges",
            EntryKey::Vips(..) => "virtual IPs",
            EntryKey::Endpoint(..) => "endpoints",
            EntryKey::Extension(_) => "extensions",
        }
    }

    pub fn realm(&self) -> Realm {
        match self {
            EntryKey::OwnedRanges(_, IpamResource::Pool(network, _))
            | EntryKey::Vips(_, network, _)
            | EntryKey::Endpoint(_, network, _) => Realm::Network(*network),
            EntryKey::Extension(extension) => extension.realm,
            _ => Realm::Cluster,
        }
    }
}

/// A partition of the key space with its own digest. Anti-entropy lists keys only for realms whose digests differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Realm {
    /// Members, nodes, networks, and all else that belongs to no single network.
    Cluster,
    /// The endpoints, virtual IPs and address ranges of one network.
    Network(Id),
}

/// The content of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryBody {
    Member(MemberBody),
    Decision(QuorumDecision),
    /// The body of a [`EntryKey::Secret`] or [`EntryKey::Token`].
    Secret(ClusterSecret),
    Pools(DefaultPools),
    Node(NodeBody),
    Network(NetworkBody),
    Service(ServiceBody),
    OwnedRanges(OwnedRanges),
    Vips(BTreeSet<IpAddr>),
    Endpoint(EndpointBody),
    /// Opaque bytes, so that nodes can store and forward kinds that they do not know.
    Extension(Vec<u8>),
}

/// Lets [`Replica::content`](super::replica::Replica::content) find the content of each kind of body by its type.
macro_rules! contents {
    ($($kind:ident($content:ty)),*) => {$(
        impl<'a> TryFrom<&'a EntryBody> for &'a $content {
            type Error = ();

            fn try_from(body: &'a EntryBody) -> Result<Self, ()> {
                if let EntryBody::$kind(content) = body { Ok(content) } else { Err(()) }
            }
        }
    )*};
}

contents!(
    Member(MemberBody),
    Decision(QuorumDecision),
    Secret(ClusterSecret),
    Pools(DefaultPools),
    Node(NodeBody),
    Network(NetworkBody)
);
contents!(
    Service(ServiceBody),
    OwnedRanges(OwnedRanges),
    Vips(BTreeSet<IpAddr>),
    Endpoint(EndpointBody),
    Extension(Vec<u8>)
);

/// The admission of a node. A [`QuorumDecision`] removes members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberBody {
    /// The node's X25519 public key, for Noise handshakes. Other nodes recognize a removed node by this key
    /// if the node comes back.
    pub exchange: [u8; 32],
}

/// The address pools for subnets that no user has chosen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DefaultPools {
    /// The pools, in any order.
    pub pools: Vec<Ipv4Net>,
    /// The prefix length of the subnets.
    pub length: u8,
}

/// A node's description of itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeBody {
    pub name: String,
    /// The node's X25519 public key. Only the node itself can write this one. Until this entry is known, the
    /// key in [`MemberBody`] counts.
    pub exchange: [u8; 32],
    /// The address at which the node sends and receives VXLAN.
    pub vtep: IpAddr,
    /// The address at which the node receives control traffic, UDP and TCP.
    pub control: SocketAddr,
    /// The MTU of the node's underlay interface.
    pub mtu: u16,
    /// The version of the node's binary, such as `0.11.0`.
    pub program: String,
    /// A random number, new at each start of the node.
    pub start: u64,
    /// The tombstone garbage-collection watermark: the node's other entries up to this version count as deleted, so
    /// their tombstones can be dropped.
    pub floor: EntryVersion,
    /// Whether the node has asked to be removed.
    pub leaving: bool,
    /// The number of the latest removal that the node has settled: the node has forgotten its transfers to
    /// and from the removed nodes.
    pub settled: u64,
    /// The node's Paxos acceptor state. It is part of the entry so that it survives a restart.
    pub vote: Option<Box<AcceptorState>>,
    /// Members that may become voters, as far as this node is concerned.
    pub vouches: BTreeSet<NodeId>,
}

impl NodeBody {
    /// This description for the hidden node `id`.
    pub fn hidden(self, id: &NodeId, family: IpAddr) -> NodeBody {
        let vtep = hidden_name(id, family);
        NodeBody { vtep, control: (vtep, self.control.port()).into(), ..self }
    }
}

/// A signed entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedEntry {
    pub key: EntryKey,
    pub version: EntryVersion,
    pub author: NodeId,
    /// `None` is a tombstone.
    pub body: Option<EntryBody>,
    /// The author's Ed25519 signature over all of the above.
    pub signature: NodeSignature,
}
