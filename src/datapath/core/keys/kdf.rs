//! The key derivation function (KDF).

use blake2::Blake2sMac256;
use blake2::digest::{FixedOutput, KeyInit, Update};
use zeroize::Zeroizing;

/// Derives a key for one purpose from a secret: BLAKE2s of the purpose's label, keyed with the secret (RFC
/// 7693).
pub fn derive(secret: &[u8; 32], label: &str) -> Zeroizing<[u8; 32]> {
    let mac = Blake2sMac256::new(secret.into()).chain(label);
    let mut key = Zeroizing::new([0; 32]);
    mac.finalize_into((&mut *key).into());
    key
}
