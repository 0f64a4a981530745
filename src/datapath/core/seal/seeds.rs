//! A forward-secure random generator: a hash ratchet over one seed.

use zeroize::Zeroizing;

use crate::core::keys::derive;

/// After each 32 bytes, the seed is replaced by a hash of itself. An attacker who reads the host's
/// memory therefore cannot compute the keys of earlier sessions.
pub(super) struct SeedRatchet(Zeroizing<[u8; 32]>);

impl SeedRatchet {
    /// The seed is random and never used again.
    pub(super) fn new(seed: [u8; 32]) -> SeedRatchet {
        SeedRatchet(Zeroizing::new(seed))
    }

    pub(super) fn draw(&mut self) -> Zeroizing<[u8; 32]> {
        let drawn = derive(&self.0, "vxmesh data random");
        self.0 = derive(&self.0, "vxmesh data next seed");
        drawn
    }

    pub(super) fn number(&mut self) -> u64 {
        let [a, b, c, d, e, f, g, h, ..] = *self.draw();
        u64::from_be_bytes([a, b, c, d, e, f, g, h])
    }
}
