//! The handshake: `Noise_IKpsk2_25519_ChaChaPoly_BLAKE2s`, prologue `vxmesh data 1`.
//!
//! All messages have fixed lengths, and no reply is longer than its request, so there is no amplification. Numbers
//! are big-endian.
//!
//! ```text
//! initiation, 161 bytes
//!  0        1                5           9                   129      145      161
//! | type 1 | ring key (u32) | index (u32) | e, s, payload (120) | mac1   | mac2   |
//!   payload: generation (u64), count (u64), suites (8 × u8)
//!
//! response, 83 bytes
//!  0        1                5           9                   67       83
//! | type 2 | receiver (u32) | index (u32) | e, payload (58)     | mac1   |
//!   payload: suite (u8), translated (u8), suites (8 × u8)
//!
//! cookie, 61 bytes
//!  0        1                5           29                  61
//! | type 3 | receiver (u32) | nonce (24)  | cookie, sealed (32) |
//! ```
//!
//! *Index* is the sender's number for the future session. *Receiver* is the number that the
//! receiver has chosen. *Suites* are the numbers of the sender's ciphers in order of preference,
//! padded with zeros. The response's *suite* is the chosen cipher. 0 means that the hosts have none
//! in common, and there is no session. *Translated* is 1 if the initiation did not come from its
//! sender's VTEP. Generation and count rise with each initiation of a host, so that none is
//! accepted twice. For the MACs and the cookie see [`gate`](super::gate).
//!
//! A host with several workers ends its suites with [`SHARDED_MARKER`], which is no cipher's number.
//!
//! Keys are wiped when they are dropped. The exceptions are copies inside snow: its chaining key
//! and the pre-shared key. Their memory is freed when the handshake ends.

use snow::{Builder, HandshakeState};
use x25519_dalek::{PublicKey, StaticSecret};
use zeroize::Zeroizing;

use super::cipher::CipherSuite;
use crate::core::keys::resolver::NoiseResolver;
use crate::wire::sealed;

const SEAL_NOISE_PATTERN: &str = "Noise_IKpsk2_25519_ChaChaPoly_BLAKE2s";
const SEAL_NOISE_PROLOGUE: &[u8] = b"vxmesh data 1";

/// Bytes of a MAC, and of a cookie.
pub(super) const HANDSHAKE_MAC_LEN: usize = 16;
/// Bytes in front of the Noise message.
const HANDSHAKE_HEADER_LEN: usize = 9;
const HANDSHAKE_KEY_LEN: usize = 32;
const HANDSHAKE_TAG_LEN: usize = 16;
/// The most suites in a message.
const MAX_OFFERED_SUITES: usize = 8;
/// The sender receives in all rows of [lanes](super::keys).
const SHARDED_MARKER: u8 = 0x80;
const INITIATION_PAYLOAD_LEN: usize = 16 + MAX_OFFERED_SUITES;
const RESPONSE_PAYLOAD_LEN: usize = 2 + MAX_OFFERED_SUITES;
const NOISE_INITIATION_LEN: usize =
    HANDSHAKE_KEY_LEN + HANDSHAKE_KEY_LEN + HANDSHAKE_TAG_LEN + INITIATION_PAYLOAD_LEN + HANDSHAKE_TAG_LEN;
const NOISE_RESPONSE_LEN: usize = HANDSHAKE_KEY_LEN + RESPONSE_PAYLOAD_LEN + HANDSHAKE_TAG_LEN;

/// Bytes of an initiation.
pub(super) const INITIATION_LEN: usize = HANDSHAKE_HEADER_LEN + NOISE_INITIATION_LEN + 2 * HANDSHAKE_MAC_LEN;
/// Bytes of a response.
pub(super) const HANDSHAKE_RESPONSE_LEN: usize = HANDSHAKE_HEADER_LEN + NOISE_RESPONSE_LEN + HANDSHAKE_MAC_LEN;
/// The offsets of mac1.
pub(super) const INITIATION_MAC1: usize = INITIATION_LEN - 2 * HANDSHAKE_MAC_LEN;
pub(super) const RESPONSE_MAC1: usize = HANDSHAKE_RESPONSE_LEN - HANDSHAKE_MAC_LEN;
/// Bytes of a cookie's message.
pub(super) const COOKIE_REPLY_LEN: usize = 5 + COOKIE_NONCE_LEN + SEALED_COOKIE_LEN;
/// Bytes of a cookie's nonce.
pub(super) const COOKIE_NONCE_LEN: usize = 24;
/// Bytes of a sealed cookie.
pub(super) const SEALED_COOKIE_LEN: usize = HANDSHAKE_MAC_LEN + HANDSHAKE_TAG_LEN;

/// A host's X25519 key pair.
pub(super) struct StaticKeyPair {
    private: Zeroizing<[u8; HANDSHAKE_KEY_LEN]>,
    pub(super) public: [u8; HANDSHAKE_KEY_LEN],
}

impl StaticKeyPair {
    pub(super) fn new(private: Zeroizing<[u8; HANDSHAKE_KEY_LEN]>) -> StaticKeyPair {
        let public = PublicKey::from(&StaticSecret::from(*private)).to_bytes();
        StaticKeyPair { private, public }
    }
}

/// The plaintext parts of a handshake message.
pub(super) enum HandshakeMessage<'a> {
    /// The first message.
    Initiation { ring: u32, index: u32, noise: &'a [u8] },
    /// The second message.
    Response { receiver: u32, index: u32, noise: &'a [u8] },
    /// Sent instead of the second message, under load.
    Cookie { receiver: u32, nonce: &'a [u8; COOKIE_NONCE_LEN], sealed: &'a [u8; SEALED_COOKIE_LEN] },
}

impl HandshakeMessage<'_> {
    /// `None` if type or length do not fit.
    pub(super) fn parse(datagram: &[u8]) -> Option<HandshakeMessage<'_>> {
        let (head, rest) = datagram.split_first_chunk::<5>()?;
        let [kind, number @ ..] = *head;
        let number = u32::from_be_bytes(number);

        if (kind, datagram.len()) == (sealed::COOKIE, COOKIE_REPLY_LEN) {
            let (nonce, sealed) = rest.split_first_chunk()?;
            return Some(HandshakeMessage::Cookie { receiver: number, nonce, sealed: sealed.try_into().ok()? });
        }

        let (index, rest) = rest.split_first_chunk()?;
        let index = u32::from_be_bytes(*index);
        match (kind, datagram.len()) {
            (sealed::INITIATION, INITIATION_LEN) => {
                Some(HandshakeMessage::Initiation { ring: number, index, noise: &rest[..NOISE_INITIATION_LEN] })
            }
            (sealed::RESPONSE, HANDSHAKE_RESPONSE_LEN) => {
                Some(HandshakeMessage::Response { receiver: number, index, noise: &rest[..NOISE_RESPONSE_LEN] })
            }
            _ => None,
        }
    }
}

/// Rises with each initiation of a host, also across restarts. Prevents replay without a wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct InitiationStamp {
    pub(super) generation: u64,
    pub(super) count: u64,
}

/// The encrypted content of an initiation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct InitiationPayload {
    pub(super) stamp: InitiationStamp,
    pub(super) suites: Vec<CipherSuite>,
    /// The sender has several workers.
    pub(super) grouped: bool,
}

/// The encrypted content of a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ResponsePayload {
    /// The chosen cipher. `None` if the hosts have none in common.
    pub(super) suite: Option<CipherSuite>,
    /// The initiation came through NAT.
    pub(super) translated: bool,
    /// The responder's ciphers.
    pub(super) suites: Vec<CipherSuite>,
    /// The sender has several workers.
    pub(super) grouped: bool,
}

/// The keys of a session, one for each direction: the result of Noise's `TransportKeys()`.
pub(super) struct TransportKeys {
    pub(super) sending: Zeroizing<[u8; HANDSHAKE_KEY_LEN]>,
    pub(super) receiving: Zeroizing<[u8; HANDSHAKE_KEY_LEN]>,
}

/// The state of a handshake between initiation and response.
pub(super) struct HandshakeInitiator(Box<HandshakeState>);

impl HandshakeInitiator {
    /// Writes an initiation to the peer with this public key, without the MACs. `None` if the
    /// public key is invalid. `seed` must be random, and never used again.
    pub(super) fn new(
        pair: &StaticKeyPair,
        peer: &[u8; HANDSHAKE_KEY_LEN],
        psk: &[u8; HANDSHAKE_KEY_LEN],
        seed: &[u8; HANDSHAKE_KEY_LEN],
        (ring, index): (u32, u32),
        hello: &InitiationPayload,
    ) -> Option<(HandshakeInitiator, Vec<u8>)> {
        let mut state = state(pair, Some(peer), psk, seed);
        let mut text = [0; INITIATION_PAYLOAD_LEN];
        text[..8].copy_from_slice(&hello.stamp.generation.to_be_bytes());
        text[8..16].copy_from_slice(&hello.stamp.count.to_be_bytes());
        text[16..].copy_from_slice(&numbers(&hello.suites, hello.grouped));
        let mut message = header(sealed::INITIATION, ring, index, INITIATION_LEN);
        state.write_message(&text, &mut message[HANDSHAKE_HEADER_LEN..][..NOISE_INITIATION_LEN]).ok()?;
        Some((HandshakeInitiator(state), message))
    }

    /// Reads a response. A forged response changes nothing.
    pub(super) fn read(&mut self, noise: &[u8]) -> Option<(ResponsePayload, TransportKeys)> {
        let mut text = [0; RESPONSE_PAYLOAD_LEN];
        self.0.read_message(noise, &mut text).ok()?;
        let [suite, translated, numbers @ ..] = text;
        let suite = known_suite(suite);
        let (suites, grouped) = suites(numbers);
        let reply = ResponsePayload { suite, translated: translated != 0, suites, grouped };
        let (sending, receiving) = self.0.dangerously_get_raw_split();
        let sending = Zeroizing::new(sending);
        let receiving = Zeroizing::new(receiving);
        Some((reply, TransportKeys { sending, receiving }))
    }
}

/// An authentic initiation that is not answered yet.
pub(super) struct HandshakeResponder {
    state: Box<HandshakeState>,
    /// The sender's public key. The caller must check that it is a member's.
    pub(super) peer: [u8; HANDSHAKE_KEY_LEN],
    pub(super) hello: InitiationPayload,
}

impl HandshakeResponder {
    /// Reads an initiation; `None` if it is not authentic.
    pub(super) fn read(
        pair: &StaticKeyPair,
        psk: &[u8; HANDSHAKE_KEY_LEN],
        seed: &[u8; HANDSHAKE_KEY_LEN],
        noise: &[u8],
    ) -> Option<HandshakeResponder> {
        let mut state = state(pair, None, psk, seed);
        let mut text = [0; INITIATION_PAYLOAD_LEN];
        state.read_message(noise, &mut text).ok()?;
        let peer = state.get_remote_static()?.try_into().ok()?;
        let (generation, rest) = text.split_first_chunk()?;
        let (count, rest) = rest.split_first_chunk()?;
        let generation = u64::from_be_bytes(*generation);
        let count = u64::from_be_bytes(*count);
        let (suites, grouped) = suites(*rest.first_chunk()?);
        let hello = InitiationPayload { stamp: InitiationStamp { generation, count }, suites, grouped };
        Some(HandshakeResponder { state, peer, hello })
    }

    /// Writes the response, without its MAC. `None` if the initiation has an invalid key.
    pub(super) fn answer(
        mut self,
        receiver: u32,
        index: u32,
        reply: &ResponsePayload,
    ) -> Option<(Vec<u8>, TransportKeys)> {
        let mut text = [0; RESPONSE_PAYLOAD_LEN];
        text[0] = reply.suite.map_or(0, |suite| suite as u8);
        text[1] = u8::from(reply.translated);
        text[2..].copy_from_slice(&numbers(&reply.suites, reply.grouped));
        let mut message = header(sealed::RESPONSE, receiver, index, HANDSHAKE_RESPONSE_LEN);
        self.state.write_message(&text, &mut message[HANDSHAKE_HEADER_LEN..][..NOISE_RESPONSE_LEN]).ok()?;
        let (receiving, sending) = self.state.dangerously_get_raw_split();
        let sending = Zeroizing::new(sending);
        let receiving = Zeroizing::new(receiving);
        Some((message, TransportKeys { sending, receiving }))
    }
}

/// Writes the header of a message, with room for the rest.
fn header(kind: u8, first: u32, second: u32, len: usize) -> Vec<u8> {
    let mut message = Vec::with_capacity(len);
    message.push(kind);
    message.extend(first.to_be_bytes());
    message.extend(second.to_be_bytes());
    message.resize(len, 0);
    message
}

/// Creates an initiator's state if `peer` is known, otherwise a responder's.
fn state(
    pair: &StaticKeyPair,
    peer: Option<&[u8; HANDSHAKE_KEY_LEN]>,
    psk: &[u8; HANDSHAKE_KEY_LEN],
    seed: &[u8; HANDSHAKE_KEY_LEN],
) -> Box<HandshakeState> {
    let state = SEAL_NOISE_PATTERN
        .parse()
        .map(|params| Builder::with_resolver(params, Box::new(NoiseResolver::new(seed))))
        .and_then(|builder| builder.prologue(SEAL_NOISE_PROLOGUE))
        .and_then(|builder| builder.local_private_key(&*pair.private))
        .and_then(|builder| builder.psk(2, psk))
        .and_then(|builder| match peer {
            Some(peer) => builder.remote_public_key(peer)?.build_initiator(),
            None => builder.build_responder(),
        });
    Box::new(state.expect("the pattern is given all that it needs, in the right lengths"))
}

fn numbers(suites: &[CipherSuite], grouped: bool) -> [u8; MAX_OFFERED_SUITES] {
    let mut numbers = [0; MAX_OFFERED_SUITES];
    numbers[MAX_OFFERED_SUITES - 1] = if grouped { SHARDED_MARKER } else { 0 };
    for (number, suite) in numbers.iter_mut().zip(suites) {
        *number = *suite as u8;
    }
    numbers
}

/// Leaves out suites that this version does not know. Also returns whether the sender has several workers.
fn suites(numbers: [u8; MAX_OFFERED_SUITES]) -> (Vec<CipherSuite>, bool) {
    (numbers.into_iter().filter_map(known_suite).collect(), numbers.contains(&SHARDED_MARKER))
}

fn known_suite(number: u8) -> Option<CipherSuite> {
    CipherSuite::ALL.iter().copied().find(|known| *known as u8 == number)
}

/// Chooses the cipher of two hosts. The sum of its positions in both lists must be lowest. If two
/// ciphers have equal sums, the lower number wins. Either host can thus start the handshake, with
/// the same result.
///
/// Only common ciphers have a position, because a peer cannot count those that it does not know.
pub(super) fn choose(ours: &[CipherSuite], theirs: &[CipherSuite]) -> Option<CipherSuite> {
    let ranked = CipherSuite::ALL.iter().filter_map(|&suite| {
        let sum = common_position(ours, theirs, suite)? + common_position(theirs, ours, suite)?;
        Some((sum, suite))
    });
    ranked.min().map(|(_, suite)| suite)
}

/// The position of `suite` among those ciphers of `list` that `other` has too.
fn common_position(list: &[CipherSuite], other: &[CipherSuite], suite: CipherSuite) -> Option<usize> {
    list.iter().filter(|listed| other.contains(listed)).position(|listed| *listed == suite)
}
