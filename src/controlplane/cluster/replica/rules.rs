//! Stateless validation of an entry's size and content.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::named;

use super::super::entry::{
    DefaultPools, EndpointBody, EntryBody, EntryKey, EntryVersion, IpamResource, NodeBody, SignedEntry,
};
use super::super::owned::OwnedRanges;
use super::super::voting::{MAX_VOTERS, QuorumDecision};
use super::gossip_queue::encoded_len;
use crate::tables::{self, NetworkBody};

/// The longest entry, in bytes.
pub const MAX_ENTRY_LEN: usize = 16 << 10;
/// The most addresses, aliases or pools of an entry: more than anybody uses.
const MAX_ENTRY_LIST_LEN: usize = 64;

/// The longest container id, in bytes. Engines use 64 digits, and some add a prefix.
pub const MAX_CONTAINER_ID_LEN: usize = 128;

named! {
    /// Why an entry from a member was refused.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
    pub enum EntryRefusal {
        /// The signature is not the author's.
        Forged = "forged",
        /// The key belongs to another node than the author.
        NotTheOwner = "not-the-owner",
        /// The author was never a member, or not yet.
        Stranger = "stranger",
        /// The version is far ahead of all versions seen so far.
        Future = "future",
        /// The entry is longer than [`MAX_ENTRY_LEN`].
        Oversize = "oversize",
        /// The content does not fit the key, or is not allowed in any entry.
        Malformed = "malformed",
        /// The memory budget is exhausted, and the entry's author uses most of it.
        TooMuch = "too-much",
        /// The entry is a decision without a quorum of votes.
        TooFewVotes = "too-few-votes",
        /// The network's options and its id disagree about encryption.
        EncryptionChanged = "encryption-changed",
    }
}

/// Checks an entry's size and content, whoever wrote it.
pub fn shape(entry: &SignedEntry) -> Result<(), EntryRefusal> {
    if encoded_len(entry) > MAX_ENTRY_LEN {
        return Err(EntryRefusal::Oversize);
    }

    if let (EntryKey::Network(id), Some(EntryBody::Network(network))) = (&entry.key, &entry.body)
        && id.is_encrypted() != network.encrypted()
    {
        return Err(EntryRefusal::EncryptionChanged);
    }

    let is_valid = match &entry.body {
        Some(body) => is_valid_body(entry, body),
        None => may_have_tombstone(&entry.key),
    };
    if is_valid { Ok(()) } else { Err(EntryRefusal::Malformed) }
}

fn may_have_tombstone(key: &EntryKey) -> bool {
    // None of these is ever deleted. A node's own entry is dropped with the node, and a decision with the history.
    !matches!(key, EntryKey::Member(_) | EntryKey::Decision(_) | EntryKey::Node(_) | EntryKey::Token | EntryKey::Pools)
}

/// Validates the value (`body`) of an entry that the nodes replicate: it must be of the kind that the entry's key asks
/// for, and within the limits for that kind. The number given to `is_text` is the greatest length in bytes.
fn is_valid_body(entry: &SignedEntry, body: &EntryBody) -> bool {
    match (&entry.key, body) {
        // The cluster itself.
        (EntryKey::Member(_), EntryBody::Member(_)) => true,
        (EntryKey::Decision(_), EntryBody::Decision(decision)) => is_valid_decision(decision),
        (EntryKey::Secret(_) | EntryKey::Token, EntryBody::Secret(_)) => true,
        (EntryKey::Pools, EntryBody::Pools(pools)) => are_default_pools(pools),
        (EntryKey::Node(_), EntryBody::Node(node)) => is_valid_node(node, entry.version),

        // Networks, and what is on them.
        (EntryKey::Network(id), EntryBody::Network(network)) => network.id == *id && is_network(network),
        (EntryKey::Service(id), EntryBody::Service(service)) => {
            service.id == *id && service.check().is_ok() && is_text(&service.created, 40)
        }
        (EntryKey::OwnedRanges(_, resource), EntryBody::OwnedRanges(owned)) => are_ranges_of(resource, owned),
        (EntryKey::Vips(..), EntryBody::Vips(vips)) => (1..=MAX_ENTRY_LIST_LEN).contains(&vips.len()),
        (EntryKey::Endpoint(..), EntryBody::Endpoint(endpoint)) => is_endpoint(endpoint),

        // An extension is opaque bytes, by which later versions of vxmesh add fields. It cannot be checked here.
        (EntryKey::Extension(_), EntryBody::Extension(_)) => true,
        _ => false,
    }
}

/// A decision is a change of the membership that a quorum of the voting nodes has signed.
fn is_valid_decision(decision: &QuorumDecision) -> bool {
    (1..=MAX_VOTERS).contains(&decision.change.voters.len()) && decision.votes.len() <= MAX_VOTERS
}

/// Validates a node's description of itself, whose entry has this `version`.
fn is_valid_node(node: &NodeBody, version: EntryVersion) -> bool {
    // A node's entries with versions up to its `floor` count as deleted, so this entry must be newer. `program` is its
    // software version, and `vouches` are the members that it accepts as voters.
    node.floor < version
        && tables::check_node_name(&node.name).is_ok()
        && is_text(&node.program, 64)
        && node.vouches.len() <= MAX_ENTRY_LIST_LEN
}

fn are_default_pools(defaults: &DefaultPools) -> bool {
    defaults.length <= 30
        && (1..=MAX_ENTRY_LIST_LEN).contains(&defaults.pools.len())
        && defaults.pools.iter().all(|pool| pool.prefix_len() <= defaults.length && *pool == pool.trunc())
}

fn are_ranges_of(resource: &IpamResource, owned: &OwnedRanges) -> bool {
    let highest = match resource {
        IpamResource::Vni => u128::from(vxmesh_datapath::wire::vxlan::Vni::MAX),
        IpamResource::Ipv4 => u32::MAX.into(),
        IpamResource::Ipv6 | IpamResource::Pool(..) => u128::MAX,
    };
    owned.given.len() <= 4096
        && owned.ranges.iter().all(|range| range.last <= highest)
        && owned.given.iter().all(|transfer| transfer.range.first <= transfer.range.last)
}

fn is_endpoint(endpoint: &EndpointBody) -> bool {
    tables::check_name("an endpoint", &endpoint.name).is_ok()
        && endpoint.mac.is_unicast()
        && (1..=MAX_ENTRY_LIST_LEN).contains(&endpoint.addresses.len())
        && endpoint.aliases.len() <= MAX_ENTRY_LIST_LEN
        && endpoint.aliases.iter().all(|alias| tables::check_name("an alias", alias).is_ok())
        && is_text(&endpoint.created, 40)
        && endpoint.container.as_ref().is_none_or(|id| is_text(id, MAX_CONTAINER_ID_LEN))
        && endpoint.published.len() <= MAX_ENTRY_LIST_LEN
        && endpoint.published.iter().all(|port| port.check().is_ok())
}

fn is_network(network: &NetworkBody) -> bool {
    tables::check_name("a network", &network.name).is_ok()
        && network.vni.get() != 0
        && (1..=MAX_ENTRY_LIST_LEN).contains(&network.pools.len())
        && network.pools.iter().all(|pool| {
            has_no_host_bits(pool.net)
                && pool.net.contains(&pool.gateway)
                && pool.range.is_none_or(|range| has_no_host_bits(range) && pool.net.contains(&range))
        })
        && is_text(&network.created, 40)
}

fn has_no_host_bits(net: IpNet) -> bool {
    net == net.trunc()
}

/// Whether a string is short enough, and printable on a terminal.
fn is_text(text: &str, longest: usize) -> bool {
    text.len() <= longest && !text.chars().any(char::is_control)
}
