//! The names of hidden hosts: members behind NAT, which accept nothing unasked.
//!
//! Private addresses repeat, and public ones are shared and change. The VTEP of a hidden host is therefore a *name*: an
//! address that follows from the node's id. Tables are keyed by it, and no packet has it as its address.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::wire::sealed::{HEADROOM, TAG};

/// 240.0.0.0/4 is reserved (RFC 1112 section 4).
pub(super) const NAME_PREFIX_V4: u32 = 0xf000_0000;
/// 100::/64 is discard-only (RFC 6666).
pub(super) const NAME_PREFIX_V6: u128 = 0x100 << 112;

/// Bytes that a link adds to a gossip datagram: the seal, and the kind of the message.
pub const LINK_GOSSIP_OVERHEAD: usize = HEADROOM + 1 + TAG;

/// Bytes that the way through a relay adds to a datagram: 39, or 51 with IPv6.
pub fn relay_overhead(family: IpAddr) -> usize {
    LINK_GOSSIP_OVERHEAD + if family.is_ipv4() { 4 } else { 16 }
}

/// Whether an address can be a name. Only the node's id makes it sure: some sites give their hosts addresses of
/// 240.0.0.0/4.
#[inline]
pub fn is_in_name_range(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => ip.to_bits() >= NAME_PREFIX_V4,
        IpAddr::V6(ip) => ip.to_bits() >> 64 == NAME_PREFIX_V6 >> 64,
    }
}

/// Who is hidden, as one host sees its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HiddenHosts {
    /// Whether this host is.
    pub is_own: bool,
    /// The names of the other hidden members.
    pub names: BTreeSet<IpAddr>,
    /// The VTEPs of the public members, if this host is hidden.
    pub public: BTreeSet<IpAddr>,
}

impl HiddenHosts {
    /// Whether this host or the one with this VTEP is hidden. Plain VXLAN proves its sender by the source address
    /// alone, which NAT changes and shares, so everything between the two takes their link.
    #[inline]
    pub fn seals_all_to(&self, vtep: IpAddr) -> bool {
        self.is_own || (is_in_name_range(vtep) && self.names.contains(&vtep))
    }

    /// Whether both hosts are hidden.
    pub fn may_relay_to(&self, vtep: IpAddr) -> bool {
        self.is_own && self.names.contains(&vtep)
    }
}
