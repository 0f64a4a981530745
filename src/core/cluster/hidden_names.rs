//! What follows from a node's id if it is [hidden](crate::core::hidden): its name, and its relays.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::entry::{NodeBody, NodeId};
use crate::core::hidden::{HiddenHosts, NAME_PREFIX_V4, NAME_PREFIX_V6};

/// Through how many public members a hidden host is called. It checks its links with them often, and parks connections
/// there.
pub(crate) const RELAYS_PER_HOST: usize = 2;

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

/// The description of a hidden host as the node `id`.
pub(crate) fn hide(node: NodeBody, id: &NodeId, family: IpAddr) -> NodeBody {
    let vtep = hidden_name(id, family);
    NodeBody { vtep, control: (vtep, node.control.port()).into(), ..node }
}

/// Who is hidden, as the node `me` sees it. `members` has that node too.
pub(crate) fn hidden_hosts(me: NodeId, members: &[(NodeId, IpAddr)]) -> HiddenHosts {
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
    use crate::core::hidden::is_in_name_range;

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
