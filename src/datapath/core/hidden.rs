//! The names of hidden hosts: members behind NAT, which accept nothing unasked.
//!
//! Private addresses repeat, and public ones are shared and change. The VTEP of a hidden host is therefore a *name*: an
//! address that follows from the node's id. Tables are keyed by it, and no packet has it as its address.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::node_id::NodeId;
use crate::wire::sealed::{HEADROOM, TAG};

/// 240.0.0.0/4 is reserved (RFC 1112 section 4).
const NAME_PREFIX_V4: u32 = 0xf000_0000;
/// 100::/64 is discard-only (RFC 6666).
const NAME_PREFIX_V6: u128 = 0x100 << 112;

/// Above the ports that vxmesh and Swarm use, so that nobody takes a hidden host's for one of those.
pub const FIRST_HIDDEN_PORT: u16 = 10_000;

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

/// Whether another host can be at an address. A member must not make this host send to its own services.
pub fn is_candidate(address: SocketAddr) -> bool {
    let ip = address.ip();
    let is_special = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local() || ip.to_ipv4_mapped().is_some(),
    };
    !(is_special || ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || is_in_name_range(ip))
        && address.port() != 0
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
    pub fn has_nat_towards(&self, vtep: IpAddr) -> bool {
        self.is_own || (is_in_name_range(vtep) && self.names.contains(&vtep))
    }

    /// Whether both hosts are hidden.
    pub fn may_relay_to(&self, vtep: IpAddr) -> bool {
        self.is_own && self.names.contains(&vtep)
    }
}

/// Through how many public members a hidden host is called. It checks its links with them often, and parks connections
/// there.
pub const RELAYS_PER_HOST: usize = 2;

/// The name of a node, in the address family of `family`.
pub fn hidden_name(node: &NodeId, family: IpAddr) -> IpAddr {
    let bits = u64::from_be_bytes(std::array::from_fn(|n| node.0[n]));
    match family {
        // 255.255.255.255 is the broadcast address.
        IpAddr::V4(_) => Ipv4Addr::from_bits((NAME_PREFIX_V4 | (bits >> 36) as u32).min(u32::MAX - 1)).into(),
        IpAddr::V6(_) => Ipv6Addr::from_bits(NAME_PREFIX_V6 | u128::from(bits)).into(),
    }
}

/// Whether the node with this VTEP is hidden.
pub fn is_hidden(node: &NodeId, vtep: IpAddr) -> bool {
    hidden_name(node, vtep) == vtep
}

/// Who is hidden, as the node `me` sees it. `members` has that node too.
pub fn hidden_hosts(me: NodeId, members: &[(NodeId, IpAddr)]) -> HiddenHosts {
    let is_own = members.iter().any(|(id, vtep)| *id == me && is_hidden(id, *vtep));
    let mut hosts = HiddenHosts { is_own, ..HiddenHosts::default() };
    for (id, vtep) in members.iter().filter(|(id, _)| *id != me) {
        if is_hidden(id, *vtep) {
            hosts.names.insert(*vtep);
        } else if is_own {
            hosts.public.insert(*vtep);
        }
    }
    hosts
}

/// The public members in the order in which they serve as relays for a hidden host (rendezvous hashing).
pub fn rank_relays(name: IpAddr, public: impl Iterator<Item = NodeId>) -> Vec<NodeId> {
    let mut ranked: Vec<NodeId> = public.collect();
    ranked.sort_by_cached_key(|relay| (relay_rank(name, relay), *relay));
    ranked
}

/// The lowest is the best. All versions must agree on it: callers look for a hidden host at its relays.
pub(crate) fn relay_rank(name: IpAddr, relay: &NodeId) -> u64 {
    let name = match name {
        IpAddr::V4(ip) => u64::from(ip.to_bits()),
        IpAddr::V6(ip) => ip.to_bits() as u64,
    };
    // The finalizer of SplitMix64.
    let mut x = name ^ u64::from_be_bytes(std::array::from_fn(|n| relay.0[n]));
    x = (x ^ x >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ x >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ x >> 31
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hidden_hosts_spread_over_the_relays_and_keep_theirs_when_another_leaves() {
        let public = || (1..=4).map(|n| NodeId([n; 32]));
        let mut firsts = [0; 4];
        for n in 0..200 {
            let name = IpAddr::from([240, 0, 0, n]);
            let all = rank_relays(name, public());
            firsts[usize::from(all[0].0[0]) - 1] += 1;
            assert_eq!(rank_relays(name, public().filter(|id| *id != all[1])), [all[0], all[2], all[3]]);
        }
        assert!(firsts.iter().all(|n| *n > 25), "{firsts:?}");
    }

    #[test]
    fn a_name_is_the_prefix_and_the_first_bits_of_the_id() {
        let node = NodeId(std::array::from_fn(|n| 0x12 + 0x22 * (n % 7) as u8));
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        for (family, name) in [("192.0.2.1", "241.35.69.103"), ("2001:db8::1", "100::1234:5678:9abc:de12")] {
            assert_eq!(hidden_name(&node, ip(family)), ip(name));
            assert!(is_hidden(&node, ip(name)) && is_in_name_range(ip(name)));
            assert!(!is_hidden(&node, ip(family)) && !is_in_name_range(ip(family)));
        }
        assert!(!is_hidden(&node, ip("240.0.0.1")), "a host's own address");
        assert_eq!(hidden_name(&NodeId([0xff; 32]), ip("0.0.0.0")), ip("255.255.255.254"));
    }
}
