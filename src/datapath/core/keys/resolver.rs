//! The primitives for snow's handshakes. Random bytes come from a seed. Unlike snow's own primitives, these zeroize
//! their keys, and refuse public keys of small order.

use chacha20poly1305::{AeadInOut, ChaCha20Poly1305, KeyInit, Nonce};
use snow::Error;
use snow::params::{CipherChoice, DHChoice, HashChoice};
use snow::resolvers::{CryptoResolver, DefaultResolver};
use snow::types::{Cipher, Dh, Hash, Random};
use x25519_dalek::{PublicKey, StaticSecret};
use zeroize::Zeroizing;

use super::kdf::derive;

#[cfg(test)]
mod tests;

const NOISE_KEY_LEN: usize = 32;
const CHACHAPOLY_TAG_LEN: usize = 16;

/// Makes the primitives of one handshake.
pub struct NoiseResolver {
    seed: Zeroizing<[u8; 32]>,
}

impl NoiseResolver {
    /// Returns a resolver that derives the handshake's ephemeral key from the seed, which must be random and
    /// never used again.
    pub fn new(seed: &[u8; 32]) -> Self {
        NoiseResolver { seed: Zeroizing::new(*seed) }
    }
}

impl CryptoResolver for NoiseResolver {
    fn resolve_rng(&self) -> Option<Box<dyn Random>> {
        Some(Box::new(SeededRandom(self.seed.clone())))
    }

    fn resolve_dh(&self, choice: &DHChoice) -> Option<Box<dyn Dh>> {
        match choice {
            DHChoice::Curve25519 => Some(Box::new(X25519::new([0; NOISE_KEY_LEN]))),
            _ => None,
        }
    }

    fn resolve_hash(&self, choice: &HashChoice) -> Option<Box<dyn Hash>> {
        DefaultResolver.resolve_hash(choice)
    }

    fn resolve_cipher(&self, choice: &CipherChoice) -> Option<Box<dyn Cipher>> {
        match choice {
            CipherChoice::ChaChaPoly => Some(Box::new(ChaChaPoly::new(&[0; NOISE_KEY_LEN]))),
            _ => None,
        }
    }
}

/// A deterministic RNG with fast key erasure: the seed is ratcheted after each 32 bytes, so earlier output cannot be
/// recovered.
struct SeededRandom(Zeroizing<[u8; 32]>);

impl Random for SeededRandom {
    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Error> {
        for chunk in bytes.chunks_mut(32) {
            let block = derive(&self.0, "vxmesh noise 1 random");
            chunk.copy_from_slice(&block[..chunk.len()]);
            self.0 = derive(&self.0, "vxmesh noise 1 next seed");
        }
        Ok(())
    }
}

struct X25519 {
    private: StaticSecret,
    public: PublicKey,
}

impl X25519 {
    fn new(private: [u8; NOISE_KEY_LEN]) -> Self {
        let private = StaticSecret::from(private);
        X25519 { public: PublicKey::from(&private), private }
    }
}

impl Dh for X25519 {
    fn name(&self) -> &'static str {
        "25519"
    }

    fn pub_len(&self) -> usize {
        NOISE_KEY_LEN
    }

    fn priv_len(&self) -> usize {
        NOISE_KEY_LEN
    }

    fn set(&mut self, private: &[u8]) {
        let mut key = Zeroizing::new([0; NOISE_KEY_LEN]);
        key.copy_from_slice(private);
        *self = X25519::new(*key);
    }

    fn generate(&mut self, random: &mut dyn Random) -> Result<(), Error> {
        let mut key = Zeroizing::new([0; NOISE_KEY_LEN]);
        random.try_fill_bytes(&mut *key)?;
        self.set(&*key);
        Ok(())
    }

    fn pubkey(&self) -> &[u8] {
        self.public.as_bytes()
    }

    fn privkey(&self) -> &[u8] {
        self.private.as_bytes()
    }

    /// Fails for public keys of small order, with which all private keys would give the same result.
    fn dh(&self, public: &[u8], out: &mut [u8]) -> Result<(), Error> {
        let public: [u8; NOISE_KEY_LEN] = *public.first_chunk().ok_or(Error::Dh)?;
        let shared = self.private.diffie_hellman(&PublicKey::from(public));
        if !shared.was_contributory() {
            return Err(Error::Dh);
        }
        *out.first_chunk_mut().ok_or(Error::Dh)? = *shared.as_bytes();
        Ok(())
    }
}

/// The cipher zeroizes its key on drop.
struct ChaChaPoly(ChaCha20Poly1305);

impl ChaChaPoly {
    fn new(key: &[u8; NOISE_KEY_LEN]) -> Self {
        ChaChaPoly(ChaCha20Poly1305::new(key.into()))
    }

    /// Section 12.3 of the Noise specification: 32 zero bits, then the number.
    fn nonce(number: u64) -> Nonce {
        let mut nonce = Nonce::default();
        nonce[4..].copy_from_slice(&number.to_le_bytes());
        nonce
    }
}

impl Cipher for ChaChaPoly {
    fn name(&self) -> &'static str {
        "ChaChaPoly"
    }

    fn set(&mut self, key: &[u8; NOISE_KEY_LEN]) {
        *self = ChaChaPoly::new(key);
    }

    fn encrypt(&self, number: u64, header: &[u8], plaintext: &[u8], out: &mut [u8]) -> usize {
        let (text, tag) = out[..plaintext.len() + CHACHAPOLY_TAG_LEN].split_at_mut(plaintext.len());
        text.copy_from_slice(plaintext);
        let sealed = self
            .0
            .encrypt_inout_detached(&Self::nonce(number), header, text.into())
            .expect("only fails for 256 GiB, and a Noise message has less than 64 KiB");
        tag.copy_from_slice(&sealed);
        plaintext.len() + CHACHAPOLY_TAG_LEN
    }

    fn decrypt(&self, number: u64, header: &[u8], ciphertext: &[u8], out: &mut [u8]) -> Result<usize, Error> {
        let (text, tag) = ciphertext.split_last_chunk::<CHACHAPOLY_TAG_LEN>().ok_or(Error::Decrypt)?;
        let out = out.get_mut(..text.len()).ok_or(Error::Decrypt)?;
        out.copy_from_slice(text);
        self.0
            .decrypt_inout_detached(&Self::nonce(number), header, out.into(), tag.into())
            .map_err(|_| Error::Decrypt)?;
        Ok(text.len())
    }
}
