//! Stateless validation of an entry's size and content.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::super::entry::{EntryBody, EntryKey, IpamResource, SignedEntry};
use super::super::voting::MAX_VOTERS;
use super::gossip_queue::encoded_len;
use crate::core::named;
use crate::core::tables::{self, NetworkBody};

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
    let fits = match (&entry.key, &entry.body) {
        // None of these is ever deleted. A node's own entry is dropped with the node, and a decision with
        // the history.
        (EntryKey::Member(_) | EntryKey::Decision(_), None) => false,
        (EntryKey::Node(_) | EntryKey::Token | EntryKey::Pools, None) => false,
        (_, None) => true,
        (EntryKey::Member(_), Some(EntryBody::Member(_))) => true,
        (EntryKey::Decision(_), Some(EntryBody::Decision(decision))) => {
            (1..=MAX_VOTERS).contains(&decision.change.voters.len()) && decision.votes.len() <= MAX_VOTERS
        }
        (EntryKey::Secret(_) | EntryKey::Token, Some(EntryBody::Secret(_))) => true,
        (EntryKey::Pools, Some(EntryBody::Pools(pools))) => {
            let fits = |p: &ipnet::Ipv4Net| p.prefix_len() <= pools.length && *p == p.trunc();
            pools.length <= 30 && (1..=MAX_ENTRY_LIST_LEN).contains(&pools.pools.len()) && pools.pools.iter().all(fits)
        }
        (EntryKey::Node(_), Some(EntryBody::Node(node))) => {
            node.floor < entry.version
                && is_text(&node.name, 253)
                && is_text(&node.program, 64)
                && node.vouches.len() <= MAX_ENTRY_LIST_LEN
        }
        (EntryKey::Network(id), Some(EntryBody::Network(network))) => {
            if id.is_encrypted() != network.encrypted() {
                return Err(EntryRefusal::EncryptionChanged);
            }
            network.id == *id && is_network(network)
        }
        (EntryKey::Service(id), Some(EntryBody::Service(service))) => {
            service.id == *id && service.check().is_ok() && is_text(&service.created, 40)
        }
        (EntryKey::OwnedRanges(_, resource), Some(EntryBody::OwnedRanges(owned))) => {
            let bound = match resource {
                IpamResource::Vni => u128::from(crate::wire::vxlan::Vni::MAX),
                IpamResource::Ipv4 => u32::MAX.into(),
                IpamResource::Ipv6 | IpamResource::Pool(..) => u128::MAX,
            };
            owned.given.len() <= 4096
                && owned.ranges.iter().all(|r| r.last <= bound)
                && owned.given.iter().all(|g| g.range.first <= g.range.last)
        }
        (EntryKey::Vips(..), Some(EntryBody::Vips(vips))) => (1..=MAX_ENTRY_LIST_LEN).contains(&vips.len()),
        (EntryKey::Endpoint(..), Some(EntryBody::Endpoint(endpoint))) => {
            tables::check_name("an endpoint", &endpoint.name).is_ok()
                && endpoint.mac.is_unicast()
                && (1..=MAX_ENTRY_LIST_LEN).contains(&endpoint.addresses.len())
                && endpoint.aliases.len() <= MAX_ENTRY_LIST_LEN
                && endpoint.aliases.iter().all(|a| tables::check_name("an alias", a).is_ok())
                && is_text(&endpoint.created, 40)
                && endpoint.container.as_ref().is_none_or(|id| is_text(id, MAX_CONTAINER_ID_LEN))
                && endpoint.published.len() <= MAX_ENTRY_LIST_LEN
                && endpoint.published.iter().all(|port| port.check().is_ok())
        }
        // Only later versions know what is in it.
        (EntryKey::Extension(_), Some(EntryBody::Extension(_))) => true,
        _ => false,
    };
    if fits { Ok(()) } else { Err(EntryRefusal::Malformed) }
}

fn is_network(network: &NetworkBody) -> bool {
    let whole = |net: IpNet| net == net.trunc();
    tables::check_name("a network", &network.name).is_ok()
        && network.vni.get() != 0
        && (1..=MAX_ENTRY_LIST_LEN).contains(&network.pools.len())
        && network.pools.iter().all(|p| {
            whole(p.net) && p.net.contains(&p.gateway) && p.range.is_none_or(|r| whole(r) && p.net.contains(&r))
        })
        && is_text(&network.created, 40)
}

/// Whether a string is short enough, and printable on a terminal.
fn is_text(text: &str, longest: usize) -> bool {
    text.len() <= longest && !text.chars().any(char::is_control)
}
