//! Authenticated encryption (AEAD) of the UDP datagrams between members, with the key ring.
//!
//! ```text
//! 0        1              5                      29
//! | 1 (u8) | number (u32) | nonce (24)           | ciphertext | tag (16) |
//!                           start (16) | counter (u64)
//! ```
//!
//! Numbers are big-endian. The datagram is sealed by XChaCha20-Poly1305 with the key of that number, and the first 29
//! bytes are the associated data. The plaintext begins with the sender's id. No nonce repeats: each start of a node
//! draws a random number of 128 bits, and the counter only rises. If a running VM is cloned, both clones have the same
//! start and counter. The counter therefore skips a random number of values each second ([`EnvelopeSealer::skip`]).
//!
//! Unauthenticated bytes cost one look-up of the key and one Poly1305, and no allocation: only authentic datagrams are
//! decrypted. Any member with the ring can claim to be any sender, so data that must hold against a member is signed.

use chacha20poly1305::AeadInOut;
use vxmesh_datapath::core::named;

use super::replay::{GossipReplayFilter, NoncePrefix};
use super::ring::KeyRing;
use crate::cluster::entry::NodeId;

#[cfg(test)]
mod tests;

const ENVELOPE_FORMAT: u8 = 1;
const ENVELOPE_HEADER_LEN: usize = 29;
const ENVELOPE_SENDER_LEN: usize = 32;
const ENVELOPE_TAG_LEN: usize = 16;

/// How many bytes a datagram is longer than its content.
pub const ENVELOPE_OVERHEAD: usize = ENVELOPE_HEADER_LEN + ENVELOPE_SENDER_LEN + ENVELOPE_TAG_LEN;

/// Seals the datagrams that a node sends.
#[derive(Debug)]
pub struct EnvelopeSealer {
    node: NodeId,
    start: NoncePrefix,
    counter: u64,
}

impl EnvelopeSealer {
    /// Returns a sealer for one start of a node. The bytes must be random, and never used again.
    pub fn new(node: NodeId, start: NoncePrefix) -> Self {
        EnvelopeSealer { node, start, counter: 0 }
    }

    /// Skips up to 2^36 counters. The number must be random, and drawn just now. At one call a second the counters last
    /// for centuries.
    pub fn skip(&mut self, random: u64) {
        self.counter = self.counter.saturating_add(random >> 28);
    }

    /// Returns a datagram with `plaintext`, sealed with the primary key. `None` when all 2^64 - 1 counters
    /// are used up.
    pub fn seal(&mut self, ring: &KeyRing, plaintext: &[u8]) -> Option<Vec<u8>> {
        let counter = self.counter;
        self.counter = counter.checked_add(1)?;
        let number = ring.primary;

        let mut datagram = Vec::with_capacity(plaintext.len() + ENVELOPE_OVERHEAD);
        datagram.push(ENVELOPE_FORMAT);
        datagram.extend(number.to_be_bytes());
        datagram.extend(self.start);
        datagram.extend(counter.to_be_bytes());
        datagram.extend(self.node.0);
        datagram.extend(plaintext);

        // The nonce is the header without the format and the key's number: the session and the counter.
        let (header, body) = datagram.split_first_chunk_mut::<ENVELOPE_HEADER_LEN>()?;
        let [_, _, _, _, _, nonce @ ..] = &*header;
        let tag = ring.cipher(number)?.encrypt_inout_detached(nonce.into(), header, body.into()).ok()?;
        datagram.extend(tag);
        Some(datagram)
    }
}

named! {
    /// Why a datagram was not opened.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum DatagramRefusal {
        /// The datagram is too short, or has another format.
        Malformed = "malformed",
        /// The datagram names a key that the ring does not have or accept.
        UnknownKey = "unknown_key",
        /// The datagram was not sealed with the key that it names, or was changed since.
        Forged = "forged",
        /// The datagram was received before, or is too old to tell.
        Replayed = "replayed",
    }
}

/// Opens the datagrams that a node receives, each only once.
#[derive(Debug, Default)]
pub struct EnvelopeOpener {
    replay: GossipReplayFilter,
}

impl EnvelopeOpener {
    /// Frees the replay windows of all other senders.
    pub(crate) fn retain(&mut self, is_member: impl Fn(&NodeId) -> bool) {
        self.replay.retain(is_member);
    }

    /// Authenticates and decrypts a control datagram from another node in place, and rejects replays. Returns its
    /// sender, the number of its key in `ring`, and its content. A datagram that is malformed, forged or of an unknown
    /// key stays unchanged.
    ///
    /// The layout is: format (1 byte), key number (4), nonce (24), ciphertext, tag (16). The plaintext begins with the
    /// sender's id.
    pub fn open<'d>(
        &mut self,
        ring: &KeyRing,
        datagram: &'d mut [u8],
    ) -> Result<(NodeId, u32, &'d [u8]), DatagramRefusal> {
        let (header, rest) =
            datagram.split_first_chunk_mut::<ENVELOPE_HEADER_LEN>().ok_or(DatagramRefusal::Malformed)?;
        let (body, tag) = rest.split_last_chunk_mut::<ENVELOPE_TAG_LEN>().ok_or(DatagramRefusal::Malformed)?;
        let [ENVELOPE_FORMAT, n0, n1, n2, n3, nonce @ ..] = &*header else {
            return Err(DatagramRefusal::Malformed);
        };
        if body.len() < ENVELOPE_SENDER_LEN {
            return Err(DatagramRefusal::Malformed);
        }

        // The header is the associated data, so the key's number is authenticated too.
        let key_number = u32::from_be_bytes([*n0, *n1, *n2, *n3]);
        let cipher = ring.cipher(key_number).ok_or(DatagramRefusal::UnknownKey)?;
        cipher
            .decrypt_inout_detached(nonce.into(), header, (&mut *body).into(), (&*tag).into())
            .map_err(|_| DatagramRefusal::Forged)?;
        let (sender, plaintext) = body.split_first_chunk().ok_or(DatagramRefusal::Malformed)?;
        let sender = NodeId(*sender);

        // The nonce is a random session id, which the sender draws at each start, and a counter. The replay check comes
        // after the decryption, since only an authentic datagram may move the session's replay window.
        let (session, counter) = nonce.split_first_chunk().ok_or(DatagramRefusal::Malformed)?;
        let counter = counter.try_into().map_err(|_| DatagramRefusal::Malformed)?;
        if !self.replay.is_fresh(sender, *session, u64::from_be_bytes(counter)) {
            return Err(DatagramRefusal::Replayed);
        }
        Ok((sender, key_number, plaintext))
    }
}
