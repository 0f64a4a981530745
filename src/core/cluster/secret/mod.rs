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
//! | [`resolver`] | the cryptographic primitives for snow's Noise |
//!
//! Keys are zeroized when they are dropped, and no `Debug` prints them. The exception is what snow copies during a
//! handshake: its chaining key, and the token's secret while a host joins. Callers pass random bytes as seeds, and must
//! never use a seed twice.

pub mod envelope;
pub mod identity;
pub mod noise;
pub mod replay;
pub mod resolver;
pub mod ring;
pub mod session;
#[cfg(test)]
mod testing;
pub mod token;

use blake2::Blake2sMac256;
use blake2::digest::{FixedOutput, KeyInit, Update};
use zeroize::Zeroizing;

/// The KDF. Derives a key for one purpose from a secret: BLAKE2s of the purpose's label, keyed with the secret (RFC
/// 7693).
pub(in crate::core) fn derive(secret: &[u8; 32], label: &str) -> Zeroizing<[u8; 32]> {
    let mac = Blake2sMac256::new(secret.into()).chain(label);
    let mut key = Zeroizing::new([0; 32]);
    mac.finalize_into((&mut *key).into());
    key
}
