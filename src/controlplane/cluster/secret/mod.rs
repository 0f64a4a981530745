//! Cryptography of the control plane: node identities, the key ring, join tokens, and Noise connections.
//!
//! | module | what it is |
//! | --- | --- |
//! | [`identity`] | a node's long-term keys; entries are signed and verified |
//! | [`ring`] | the numbered keys that all members share |
//! | [`envelope`] | datagrams sealed with the ring |
//! | [`replay`] | the anti-replay window for datagrams |
//! | [`token`] | the join token, as users copy it |
//! | [`noise`] | handshakes of a connection: between members, and to join |
//! | [`session`] | messages of any length after the handshake |
//!
//! Keys are zeroized when they are dropped, and no `Debug` prints them. The exception is what snow copies during a
//! handshake: its chaining key, and the token's secret while a host joins. Callers pass random bytes as seeds, and must
//! never use a seed twice.

pub mod envelope;
pub mod identity;
pub mod noise;
pub mod replay;
pub mod ring;
pub mod session;
#[cfg(test)]
mod testing;
pub mod token;
