//! The AEAD interface that all cipher libraries implement.

use crate::wire::sealed::TAG;

/// A key that seals and opens. The nonce is 32 zero bits and the counter, little-endian for all ciphers, as in
/// Noise's ChaChaPoly. A counter must never be used for two datagrams.
pub trait Aead: Send {
    /// Encrypts `text` in place. Returns the tag over `text` and the associated data `header`.
    fn seal(&self, number: u64, header: &[u8], text: &mut [u8]) -> [u8; TAG];

    /// Decrypts `text` in place. `false` if the tag is wrong: then the text must not be used.
    fn open(&self, number: u64, header: &[u8], text: &mut [u8], tag: &[u8; TAG]) -> bool;
}

/// The nonce for a datagram's counter.
#[inline]
pub(super) fn nonce(number: u64) -> [u8; 12] {
    let mut nonce = [0; 12];
    nonce[4..].copy_from_slice(&number.to_le_bytes());
    nonce
}
