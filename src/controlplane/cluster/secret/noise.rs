//! Noise handshakes for TCP connections: IK between members, XXpsk0 to join.
//!
//! The first byte of a connection is its [`HandshakeKind`]. The messages of the handshake follow without framing. All
//! have fixed lengths, so an unauthenticated peer cannot lie about a length.
//!
//! | | member | join |
//! | --- | --- | --- |
//! | pattern | `Noise_IK_25519_ChaChaPoly_BLAKE2s` | `Noise_XXpsk0_25519_ChaChaPoly_BLAKE2s` |
//! | prologue | `vxmesh member 1`, the cluster's tag | `vxmesh join 1`, the cluster's tag |
//! | may connect | nodes with the X25519 key of a member | hosts with the token |
//! | lengths, in bytes | 96, 48 | 48, 96, 64 |
//!
//! A responder answers only authentic messages: after an error, the handshake has nothing to write. Anybody
//! can make a key, though. Before its first [`RpcHandshake::write`] in a member's handshake, a responder must
//! therefore check that [`RpcHandshake::peer_static`] belongs to a member, or to a removed node, which is then
//! told of its removal. An attacker can replay the first message of a member's handshake, but cannot use the
//! answer, and no request is read from such a connection.

use std::fmt;

use snow::{Builder, HandshakeState};
use vxmesh_datapath::core::keys::resolver::NoiseResolver;

use super::identity::NodeIdentity;
pub use super::session::NoiseError;
use super::session::RpcSession;
use super::token::{ClusterTag, JoinToken};

#[cfg(test)]
mod tests;

/// The purpose of a connection, sent as the first byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum HandshakeKind {
    /// A connection between two members.
    Member = 1,
    /// A connection from a host that wants to join.
    Join = 2,
}

/// Returns the purpose of a connection by its first byte. `None` if the byte is unknown.
pub fn opening(byte: u8) -> Option<HandshakeKind> {
    [HandshakeKind::Member, HandshakeKind::Join].into_iter().find(|kind| *kind as u8 == byte)
}

pub struct RpcHandshake {
    state: Box<HandshakeState>,
    lengths: &'static [usize],
    done: usize,
}

impl RpcHandshake {
    /// Starts a handshake with the member that has this X25519 public key. The seed must be random, and never
    /// used again, here and below.
    pub fn initiate_member(me: &NodeIdentity, peer: &[u8; 32], tag: ClusterTag, seed: &[u8; 32]) -> Self {
        Self::new(me, PriorKeys::Peer(peer), tag, seed, true)
    }

    /// Responds to a member.
    pub fn respond_member(me: &NodeIdentity, tag: ClusterTag, seed: &[u8; 32]) -> Self {
        Self::new(me, PriorKeys::Nothing, tag, seed, false)
    }

    /// Starts a handshake with any member of the token's cluster.
    pub fn initiate_join(me: &NodeIdentity, token: &JoinToken, seed: &[u8; 32]) -> Self {
        Self::new(me, PriorKeys::Token(token), token.tag(), seed, true)
    }

    /// Responds to a host that wants to join with this token.
    pub fn respond_join(me: &NodeIdentity, token: &JoinToken, seed: &[u8; 32]) -> Self {
        Self::new(me, PriorKeys::Token(token), token.tag(), seed, false)
    }

    fn new(me: &NodeIdentity, known: PriorKeys<'_>, tag: ClusterTag, seed: &[u8; 32], initiator: bool) -> Self {
        let (pattern, label, lengths): (_, &[u8], &[usize]) = match known {
            PriorKeys::Nothing | PriorKeys::Peer(_) => {
                ("Noise_IK_25519_ChaChaPoly_BLAKE2s", b"vxmesh member 1", &[96, 48])
            }
            PriorKeys::Token(_) => ("Noise_XXpsk0_25519_ChaChaPoly_BLAKE2s", b"vxmesh join 1", &[48, 96, 64]),
        };
        let prologue = [label, &tag.0].concat();

        let state = Self::noise_state(pattern, &prologue, me, known, seed, initiator)
            .expect("each pattern is given all that it needs, in the right lengths");
        RpcHandshake { state: Box::new(state), lengths, done: 0 }
    }

    /// Sets up one side of a Noise pattern, with the keys that this side has before the first message.
    fn noise_state(
        pattern: &str,
        prologue: &[u8],
        me: &NodeIdentity,
        known: PriorKeys<'_>,
        seed: &[u8; 32],
        initiator: bool,
    ) -> Result<HandshakeState, snow::Error> {
        let builder = Builder::with_resolver(pattern.parse()?, Box::new(NoiseResolver::new(seed)))
            .prologue(prologue)?
            .local_private_key(me.exchange().as_bytes())?;

        let builder = match known {
            PriorKeys::Nothing => builder,
            PriorKeys::Peer(key) => builder.remote_public_key(key)?,
            PriorKeys::Token(token) => builder.psk(0, token.psk())?,
        };

        if initiator { builder.build_initiator() } else { builder.build_responder() }
    }

    /// Returns the length of the message that [`RpcHandshake::read`] needs next, in bytes. 0 if the handshake is
    /// finished, or has a message to write.
    pub fn expected_len(&self) -> usize {
        if self.state.is_my_turn() { 0 } else { self.lengths.get(self.done).copied().unwrap_or(0) }
    }

    /// Returns the next message to send.
    pub fn write(&mut self) -> Result<Vec<u8>, NoiseError> {
        let length = *self.lengths.get(self.done).ok_or(NoiseError::Protocol)?;
        let mut message = vec![0; length];
        self.state.write_message(&[], &mut message).map_err(|error| match error {
            snow::Error::Dh => NoiseError::Forged,
            _ => NoiseError::Protocol,
        })?;
        self.done += 1;
        Ok(message)
    }

    /// Handles a received message of [`RpcHandshake::expected_len`] bytes.
    pub fn read(&mut self, message: &[u8]) -> Result<(), NoiseError> {
        if message.is_empty() || message.len() != self.expected_len() {
            return Err(NoiseError::Protocol);
        }
        self.state.read_message(message, &mut []).map_err(|_| NoiseError::Forged)?;
        self.done += 1;
        Ok(())
    }

    pub fn is_finished(&self) -> bool {
        self.state.is_handshake_finished()
    }

    /// The remote static key (X25519), once it is known. A member's responder knows the key after its first read. When
    /// a host joins, each end knows the key after the message that contains it.
    pub fn peer_static(&self) -> Option<[u8; 32]> {
        self.state.get_remote_static()?.try_into().ok()
    }

    /// Returns the session after a finished handshake.
    pub fn into_session(self) -> Result<RpcSession, NoiseError> {
        let peer = self.peer_static().ok_or(NoiseError::Protocol)?;
        let state = self.state.into_transport_mode().map_err(|_| NoiseError::Protocol)?;
        Ok(RpcSession::new(state, peer))
    }
}

/// Prints only how many messages are done.
impl fmt::Debug for RpcHandshake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RpcHandshake").field("done", &self.done).finish_non_exhaustive()
    }
}

/// The keys that an end knows before the handshake, besides its own. Only a handshake to join has a token.
enum PriorKeys<'a> {
    Nothing,
    Peer(&'a [u8; 32]),
    Token(&'a JoinToken),
}
