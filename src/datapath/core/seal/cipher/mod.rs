//! The AEAD ciphers (RFC 5116) that seal frames, and the two backends that implement them.

mod aead;
mod aegis;
mod fast;
mod portable;
#[cfg(test)]
pub(super) mod tests;
mod wiped;

use blake2::{Blake2s256, Digest};
use zeroize::Zeroizing;

pub use self::aead::Aead;

/// Long enough for the libraries' widest vector loops, and no multiple of a block.
const SELF_TEST_TEXT_LEN: usize = 1453;

/// A cipher suite. The discriminant is its number in the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum CipherSuite {
    /// RFC 8439.
    ChaCha20Poly1305 = 1,
    /// NIST SP 800-38D.
    Aes256Gcm = 2,
    /// RFC 10032, with tags of 128 bits.
    Aegis256X2 = 3,
}

impl CipherSuite {
    /// All, by number.
    pub const ALL: &[CipherSuite] = &[CipherSuite::ChaCha20Poly1305, CipherSuite::Aes256Gcm, CipherSuite::Aegis256X2];

    pub fn name(self) -> &'static str {
        match self {
            CipherSuite::ChaCha20Poly1305 => "ChaCha20-Poly1305",
            CipherSuite::Aes256Gcm => "AES-256-GCM",
            CipherSuite::Aegis256X2 => "AEGIS-256X2",
        }
    }

    /// A known-answer test: whether `make`'s keys seal and open as this cipher must, and refuse a wrong tag.
    pub fn passes_self_test(self, make: AeadConstructor) -> bool {
        // The first half of BLAKE2s over ciphertext and tag. OpenSSL has computed the first two, and a Python
        // transcription of the specification the third.
        let expected: u128 = match self {
            CipherSuite::ChaCha20Poly1305 => 0x8726_2dcc_1bb9_4767_526c_78db_a96c_a45b,
            CipherSuite::Aes256Gcm => 0x8308_69bf_e704_7e0c_4444_1564_3948_b98f,
            CipherSuite::Aegis256X2 => 0x8381_ca09_d191_b744_460b_21c7_a55d_9c0d,
        };
        let key = make(&Zeroizing::new(std::array::from_fn(|n| n as u8)));
        let plaintext: [u8; SELF_TEST_TEXT_LEN] = std::array::from_fn(|n| n as u8);
        let header = &plaintext[..14];
        let mut text = plaintext;
        let tag = key.seal(1, header, &mut text);
        Blake2s256::new().chain_update(text).chain_update(tag).finalize().starts_with(&expected.to_be_bytes())
            && !key.open(1, header, &mut { text }, &tag.map(|byte| !byte))
            && key.open(1, header, &mut text, &tag)
            && text == plaintext
    }

    /// Datagrams that one key seals before a new key is needed.
    pub(crate) const fn rekey_after(self) -> u64 {
        match self {
            CipherSuite::ChaCha20Poly1305 => 1 << 60,
            CipherSuite::Aes256Gcm => 1 << 26,
            CipherSuite::Aegis256X2 => 1 << 46,
        }
    }

    /// Most datagrams that one key may seal.
    ///
    /// ChaCha20-Poly1305 is only limited by its counter. Like WireGuard, we leave a margin below
    /// the limit. AES-GCM leaks through collisions of its 128-bit blocks: an attacker can tell σ
    /// blocks from random ones with a probability of about σ² / 2^129. A datagram of 1500 bytes has
    /// less than 2^7 blocks, the tag's included, so 2^28 datagrams are 2^35 blocks, and the
    /// probability is 2^-59. RFC 8446 (section 5.5) stops at 2^24.5 records of 2^10 blocks, which
    /// comes to 2^-60. On an underlay of 9000 bytes a datagram has 2^9.2 blocks, and the
    /// probability is 2^-55; for that, one lane would have to send 100 Gbit/s for all of the three
    /// minutes that a key lives.
    ///
    /// These three minutes also limit forgery: both ciphers allow 2^36 attempts (RFC 9147, section
    /// 4.5.3), which would be 380 million a second.
    ///
    /// AEGIS-256X2 has no practical limit. We take the strictest figure of its specification, that
    /// for AEGIS-128L with random nonces, which no lane reaches in three minutes.
    pub const fn reject_after(self) -> u64 {
        match self {
            CipherSuite::ChaCha20Poly1305 => u64::MAX - (1 << 13) + 1,
            CipherSuite::Aes256Gcm => 1 << 28,
            CipherSuite::Aegis256X2 => 1 << 48,
        }
    }
}

/// The library that implements the ciphers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CipherBackend {
    /// The chacha20poly1305 crate: pure Rust, for every CPU.
    Portable,
    /// The ring crate: assembly, several times as fast, and AES-GCM. The aegis crate adds AEGIS.
    Ring,
}

/// Makes a key of one cipher.
pub type AeadConstructor = fn(&Zeroizing<[u8; 32]>) -> Box<dyn Aead>;

impl CipherBackend {
    /// The function that makes keys of a cipher. `None` if the library does not have the cipher.
    pub fn aead_constructor(self, suite: CipherSuite) -> Option<AeadConstructor> {
        match (self, suite) {
            (CipherBackend::Portable, CipherSuite::ChaCha20Poly1305) => Some(portable::chacha20_poly1305),
            (CipherBackend::Portable, CipherSuite::Aes256Gcm | CipherSuite::Aegis256X2) => None,
            (CipherBackend::Ring, CipherSuite::ChaCha20Poly1305) => Some(fast::chacha20_poly1305),
            (CipherBackend::Ring, CipherSuite::Aes256Gcm) => Some(fast::aes_256_gcm),
            (CipherBackend::Ring, CipherSuite::Aegis256X2) => Some(aegis::aegis_256x2),
        }
    }
}
