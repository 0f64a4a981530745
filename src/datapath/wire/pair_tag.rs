//! The pair tag: a secret of two members in VXLAN's reserved bits, which proves the sender of a plain frame.
//!
//! ```text
//! |R|R|R|R|I|R|R|R|                 tag, bits 31 to 8             |
//! |                VXLAN Network Identifier (VNI) | tag, 7 to 0   |
//! ```

use std::num::NonZeroU32;

use super::vxlan::{self, Vni};

/// The destination and source MAC of a probe's frame, and IEEE's first ethertype for local experiments.
const PROBE_ETHERNET_HEADER: [u8; 14] = [2, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 1, 0x88, 0xb5];

/// Never zero, which is what standard VXLAN has in these bits.
#[derive(Clone, Copy, PartialEq, Eq)]
#[doc(hidden)]
pub struct PairTag(NonZeroU32);

impl PairTag {
    pub fn from_secret(secret: &[u8; 32]) -> PairTag {
        let [a, b, c, d, ..] = *secret;
        PairTag(NonZeroU32::new(u32::from_be_bytes([a, b, c, d])).unwrap_or(NonZeroU32::MIN))
    }

    /// The tag of a VXLAN datagram, if it has one.
    #[inline]
    pub fn read(datagram: &[u8]) -> Option<PairTag> {
        let [_, a, b, c, _, _, _, d] = *datagram.first_chunk()?;
        NonZeroU32::new(u32::from_be_bytes([a, b, c, d])).map(PairTag)
    }

    /// The VXLAN header in front of a frame of `vni`.
    #[inline]
    pub fn header(self, vni: Vni) -> [u8; vxlan::LEN] {
        let [flags, _, _, _, x, y, z, _] = vxlan::header(vni);
        let [a, b, c, d] = self.0.get().to_be_bytes();
        [flags, a, b, c, x, y, z, d]
    }

    /// A path probe that looks like a container's frame to the devices on its way. No network has its VNI, 0.
    pub fn probe(self, payload: &[u8]) -> Vec<u8> {
        [&self.header(Vni::from_bytes([0; 3]))[..], &PROBE_ETHERNET_HEADER, payload].concat()
    }
}

/// The payload of a datagram from [`PairTag::probe`]. `None` for any other datagram.
#[inline]
pub fn probe_payload(datagram: &[u8]) -> Option<&[u8]> {
    vxlan::peek(datagram).filter(|vni| vni.get() == 0)?;
    datagram[vxlan::LEN..].strip_prefix(&PROBE_ETHERNET_HEADER)
}

/// Keeps the secret out of logs.
impl std::fmt::Debug for PairTag {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PairTag")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tag_fills_the_reserved_bits_and_leaves_the_rest() {
        let tag = PairTag::from_secret(&std::array::from_fn(|n| n as u8 + 1));
        let vni = Vni::new(0xab_cdef).unwrap();

        assert_eq!(tag.header(vni), [8, 1, 2, 3, 0xab, 0xcd, 0xef, 4]);
        assert_eq!((PairTag::read(&tag.header(vni)), vxlan::peek(&tag.header(vni))), (Some(tag), Some(vni)));
        assert_eq!(PairTag::read(&vxlan::header(vni)), None);
        assert!(PairTag::read(&PairTag::from_secret(&[0; 32]).header(vni)).is_some());
    }

    #[test]
    fn only_a_probe_has_a_payload() {
        let mut probe = PairTag::from_secret(&[7; 32]).probe(b"hello");
        assert_eq!(probe_payload(&probe), Some(&b"hello"[..]));
        assert_eq!(probe_payload(&probe[..20]), None);
        probe[6] = 1;
        assert_eq!(probe_payload(&probe), None);
    }
}
