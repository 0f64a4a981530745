//! A node's long-term keys: Ed25519 (RFC 8032) for its entries, X25519 (RFC 7748) for connections. Both are
//! derived from one seed, and only the seed is stored.

use std::fmt;

use ed25519_dalek::{Signer, SigningKey, VerifyingKey};
use serde::Serialize;
use vxmesh_datapath::core::keys::derive;
use vxmesh_datapath::wire::pair_tag::PairTag;
use x25519_dalek::{PublicKey, StaticSecret};
use zeroize::Zeroizing;

use crate::cluster::entry::{EntryBody, EntryKey, EntryVersion, NodeId, NodeSignature, SignedEntry};
use crate::cluster::voting::{Ballot, MembershipChange};

#[cfg(test)]
mod tests;

/// Domain separation: entry signatures cover this prefix, so that no other signature by the same key passes for one.
const ENTRY_SIGNATURE_DOMAIN: &str = "vxmesh entry 1";
/// Domain separation for votes.
const VOTE_SIGNATURE_DOMAIN: &str = "vxmesh vote 1";

/// A node's private keys.
pub struct NodeIdentity {
    signing: SigningKey,
    exchange: StaticSecret,
}

impl NodeIdentity {
    /// Derives the identity from a seed. The seed must come from a good source of randomness, and be kept
    /// secret.
    pub fn from_seed(seed: &[u8; 32]) -> Self {
        NodeIdentity {
            signing: SigningKey::from_bytes(&derive(seed, "vxmesh identity 1 signing")),
            exchange: StaticSecret::from(*derive(seed, "vxmesh identity 1 exchange")),
        }
    }

    /// Returns the node's Ed25519 verifying key.
    pub fn id(&self) -> NodeId {
        NodeId(self.signing.verifying_key().to_bytes())
    }

    /// Returns the node's X25519 public key, for Noise handshakes.
    pub fn x25519_public(&self) -> [u8; 32] {
        PublicKey::from(&self.exchange).to_bytes()
    }

    /// Returns a signed entry of this node. A body of `None` is a tombstone.
    pub fn sign_entry(&self, key: EntryKey, version: EntryVersion, body: Option<EntryBody>) -> SignedEntry {
        let author = self.id();
        let signature = self.sign(&signed(&(ENTRY_SIGNATURE_DOMAIN, &key, version, author, &body)));
        SignedEntry { key, version, author, body, signature }
    }

    /// Returns this node's vote for a change, as the decision with this number.
    pub fn sign_vote(&self, number: u64, ballot: Ballot, change: &MembershipChange) -> NodeSignature {
        self.sign(&signed(&(VOTE_SIGNATURE_DOMAIN, number, ballot, change)))
    }

    fn sign(&self, message: &[u8]) -> NodeSignature {
        let signature = self.signing.sign(message);
        NodeSignature { r: *signature.r_bytes(), s: *signature.s_bytes() }
    }

    /// Returns the node's X25519 private key as bytes, for the data plane, which makes sessions in the node's
    /// name.
    pub fn x25519_private(&self) -> Zeroizing<[u8; 32]> {
        Zeroizing::new(self.exchange.to_bytes())
    }

    /// The tag of plain frames between this node and the one with this X25519 key. No rotation of keys changes it.
    pub(crate) fn pair_tag(&self, peer: [u8; 32]) -> PairTag {
        let shared = self.exchange.diffie_hellman(&PublicKey::from(peer));
        PairTag::from_secret(&derive(shared.as_bytes(), "vxmesh pair tag"))
    }

    /// Returns the node's X25519 private key.
    pub(crate) fn exchange(&self) -> &StaticSecret {
        &self.exchange
    }
}

/// Prints only the id, which is public.
impl fmt::Debug for NodeIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("NodeIdentity").field(&self.id()).finish_non_exhaustive()
    }
}

/// Returns whether the author has signed the entry. The check is strict: a key of small order or another
/// encoding of a signature fails. Whether the author may write under this key is not checked.
pub fn verify(entry: &SignedEntry) -> bool {
    let message = signed(&(ENTRY_SIGNATURE_DOMAIN, &entry.key, entry.version, entry.author, &entry.body));
    is_signed_by(entry.author, &message, &entry.signature)
}

/// Whether a node has voted for a change, as the decision with this number.
pub(crate) fn verify_vote(
    voter: NodeId,
    signature: &NodeSignature,
    number: u64,
    ballot: Ballot,
    change: &MembershipChange,
) -> bool {
    is_signed_by(voter, &signed(&(VOTE_SIGNATURE_DOMAIN, number, ballot, change)), signature)
}

fn is_signed_by(node: NodeId, message: &[u8], signature: &NodeSignature) -> bool {
    let signature = ed25519_dalek::Signature::from_components(signature.r, signature.s);
    VerifyingKey::from_bytes(&node.0).is_ok_and(|key| key.verify_strict(message, &signature).is_ok())
}

/// Returns the bytes that a signature covers.
fn signed(message: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(message).expect("a growing buffer holds all, and every length is known")
}
