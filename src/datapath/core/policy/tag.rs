//! Rules name containers, and packets name addresses. Tags join the two: each rule has the tag of its peer, and each
//! endpoint those of its names and labels. Neither a new container nor a new rule makes the other side compile again.

use std::hash::{DefaultHasher, Hash, Hasher};

use super::target::Peer;

/// A hash that is keyed by the daemon's secret seed, so that nobody can choose a label that collides with another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PeerTag(u64);

impl PeerTag {
    /// A name or an alias of a container or a service.
    pub fn name(seed: u64, name: &str) -> PeerTag {
        PeerTag::hashed((seed, 0u8, name.to_ascii_lowercase()))
    }

    pub fn network(seed: u64, name: &str) -> PeerTag {
        PeerTag::hashed((seed, 1u8, name.to_ascii_lowercase()))
    }

    pub fn label(seed: u64, key: &str, value: &str) -> PeerTag {
        PeerTag::hashed((seed, 2u8, key, value))
    }

    /// `None` for peers that are addresses or domains.
    pub(super) fn of(seed: u64, peer: &Peer) -> Option<PeerTag> {
        match peer {
            Peer::Name(name) => Some(PeerTag::name(seed, name)),
            Peer::Network(name) => Some(PeerTag::network(seed, name)),
            Peer::Label(key, value) => Some(PeerTag::label(seed, key, value)),
            _ => None,
        }
    }

    fn hashed(value: impl Hash) -> PeerTag {
        let mut hasher = DefaultHasher::new();
        value.hash(&mut hasher);
        PeerTag(hasher.finish())
    }
}
