//! Entries: the signed, versioned key-value records that the nodes of a cluster replicate.
//!
//! Every entry has a key, a version and its author's signature. The key alone determines which node may write
//! the entry: one node, or every member. A node's id *is* its Ed25519 verifying key, so an entry can be
//! checked without any other data.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use super::owned::OwnedRanges;
pub use super::signer::{NodeId, Signature};
use super::voting::{Decision, Record};
pub use crate::core::tables::EndpointBody;
use crate::core::tables::{Id, NetworkBody, ServiceBody};

impl Entry {
    /// The merge rule: whether this entry replaces `other`, an entry with the same key. Last writer wins, with
    /// exceptions for services and admissions. The order is total, so replicas converge whatever the order of arrival.
    pub fn beats(&self, other: &Entry) -> bool {
        // A service's tombstone always wins, so that a concurrent update does not resurrect the service.
        let gone = |e: &Entry| matches!(e.key, Key::Service(_)) && e.body.is_none();
        // The first admission counts, so no node can later claim to have admitted another node's member.
        let age = |e: &Entry| match e.key {
            Key::Member(_) => u64::MAX - e.version.0,
            _ => e.version.0,
        };
        let rank = |e: &Entry| (gone(e), age(e), e.author, e.signature);
        rank(self) > rank(other)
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
pub struct Version(pub u64);

/// A number space that is divided among the nodes in ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Resource {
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
pub enum Key {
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
    OwnedRanges(NodeId, Resource),
    /// Virtual IPs that a node has given to a service: the node, the network, the service.
    Vips(NodeId, Id, Id),
    /// An endpoint: the node, the network and the endpoint's id.
    Endpoint(NodeId, Id, Id),
    /// An addition of a later version. Nodes keep extensions of unknown kinds, and pass them on.
    Extension(Extension),
}

/// The key of an extension, which is an entry that a later version adds. [`Key`] and [`Body`] are frozen,
/// because earlier versions cannot decode a message with a new variant or field. A new field of an endpoint
/// is therefore an extension beside the endpoint's entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Extension {
    /// The only node that may write the entry. `None` if every member may.
    pub owner: Option<NodeId>,
    /// The partition that the entry belongs to. Deleting a network also drops the extensions in its realm.
    pub realm: Realm,
    /// Identifies the type of the content. Numbers are never reused.
    pub kind: u16,
    /// The extension's id, such as the id of its endpoint.
    pub id: Id,
}

impl Key {
    /// The greatest [`Key::Member`]. Keys of all other kinds are greater.
    pub const LAST_MEMBER: Key = Key::Member(NodeId([0xff; 32]));

    /// Returns the only node that may write this key, or `None` if every member may.
    pub fn owner(&self) -> Option<NodeId> {
        match self {
            Key::Member(_) | Key::Decision(_) | Key::Secret(_) | Key::Token | Key::Pools => None,
            Key::Network(_) | Key::Service(_) => None,
            Key::Node(node) | Key::OwnedRanges(node, _) => Some(*node),
            Key::Vips(node, ..) | Key::Endpoint(node, ..) => Some(*node),
            Key::Extension(extension) => extension.owner,
        }
    }

    /// The type of entry as a plural noun, for logs and messages.
    pub fn kind(&self) -> &'static str {
        match self {
            Key::Member(_) => "members",
            Key::Decision(_) => "decisions",
            Key::Secret(_) => "keys",
            Key::Token => "token",
            Key::Pools => "address pools",
            Key::Node(_) => "nodes",
            Key::Network(_) => "networks",
            Key::Service(_) => "services",
            Key::OwnedRanges(..) => "ranges",
            Key::Vips(..) => "virtual IPs",
            Key::Endpoint(..) => "endpoints",
            Key::Extension(_) => "extensions",
        }
    }

    pub fn realm(&self) -> Realm {
        match self {
            Key::OwnedRanges(_, Resource::Pool(network, _))
            | Key::Vips(_, network, _)
            | Key::Endpoint(_, network, _) => Realm::Network(*network),
            Key::Extension(extension) => extension.realm,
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
pub enum Body {
    Member(Member),
    Decision(Decision),
    /// The body of a [`Key::Secret`] or [`Key::Token`].
    Secret(Secret),
    Pools(Pools),
    Node(Node),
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
        impl<'a> TryFrom<&'a Body> for &'a $content {
            type Error = ();

            fn try_from(body: &'a Body) -> Result<Self, ()> {
                if let Body::$kind(content) = body { Ok(content) } else { Err(()) }
            }
        }
    )*};
}

contents!(Member(Member), Decision(Decision), Secret(Secret), Pools(Pools), Node(Node), Network(NetworkBody));
contents!(
    Service(ServiceBody),
    OwnedRanges(OwnedRanges),
    Vips(BTreeSet<IpAddr>),
    Endpoint(EndpointBody),
    Extension(Vec<u8>)
);

/// The admission of a node. A [`Decision`] removes members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node's X25519 public key, for Noise handshakes. Other nodes recognize a removed node by this key
    /// if the node comes back.
    pub exchange: [u8; 32],
}

/// A key of the ring, or the secret of the join token. `Debug` does not print the bytes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, zeroize::ZeroizeOnDrop)]
pub struct Secret(pub [u8; 32]);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// The address pools for subnets that no user has chosen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pools {
    /// The pools, in any order.
    pub pools: Vec<Ipv4Net>,
    /// The prefix length of the subnets.
    pub length: u8,
}

/// A node's description of itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub name: String,
    /// The node's X25519 public key. Only the node itself can write this one. Until this entry is known, the
    /// key in [`Member`] counts.
    pub exchange: [u8; 32],
    /// The address at which the node sends and receives VXLAN.
    pub vtep: IpAddr,
    /// The address at which the node receives control traffic, UDP and TCP.
    pub control: SocketAddr,
    /// The MTU of the node's underlay interface.
    pub mtu: u16,
    /// The version of the node's binary, such as `0.2.0`.
    pub program: String,
    /// A random number, new at each start of the node.
    pub start: u64,
    /// The tombstone garbage-collection watermark: the node's other entries up to this version count as deleted, so
    /// their tombstones can be dropped.
    pub floor: Version,
    /// Whether the node has asked to be removed.
    pub leaving: bool,
    /// The number of the latest removal that the node has settled: the node has forgotten its transfers to
    /// and from the removed nodes.
    pub settled: u64,
    /// The node's Paxos acceptor state. It is part of the entry so that it survives a restart.
    pub vote: Option<Box<Record>>,
    /// Members that may become voters, as far as this node is concerned.
    pub vouches: BTreeSet<NodeId>,
}

/// A signed entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub key: Key,
    pub version: Version,
    pub author: NodeId,
    /// `None` is a tombstone.
    pub body: Option<Body>,
    /// The author's Ed25519 signature over all of the above.
    pub signature: Signature,
}
