//! Stand-ins: the addresses that a container sees for clients on the internet whose address family it lacks.
//!
//! Such a client must not appear as the gateway, because servers trust private addresses.

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::Now;
use super::family::IpFamily;

/// The retired range of 6to4's relays (RFC 7526). No real client lives there, and servers take it for public.
const FOR_IPV6_CLIENTS: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(192, 88, 99, 0), 24);
/// NAT64's well-known prefix (RFC 6052), which has room for the whole address.
const FOR_IPV4_CLIENTS: Ipv6Net = Ipv6Net::new_assert(Ipv6Addr::new(0x64, 0xff9b, 0, 0, 0, 0, 0, 0), 96);
/// About a megabyte.
const MAX_LOGGED_USES: usize = 16_384;

/// The range of the stand-ins that a container of this family sees.
pub fn stand_in_range(family: IpFamily) -> IpNet {
    match family {
        IpFamily::V4 => FOR_IPV6_CLIENTS.into(),
        IpFamily::V6 => FOR_IPV4_CLIENTS.into(),
    }
}

pub fn is_stand_in(ip: IpAddr) -> bool {
    stand_in_range(IpFamily::of(ip)).contains(&ip)
}

/// A client's address in the other family. All hosts and versions must choose the same, or affinity would break.
pub fn stand_in(client: IpAddr) -> IpAddr {
    match client {
        IpAddr::V4(ip) => Ipv6Addr::from_bits(FOR_IPV4_CLIENTS.addr().to_bits() | u128::from(ip.to_bits())).into(),
        IpAddr::V6(ip) => {
            // Only the /64 counts: a client changes the rest daily (RFC 8981). The factor is 2^64 by the golden ratio.
            let prefix = (ip.to_bits() >> 64) as u64;
            let hash = (prefix.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as u32;
            Ipv4Addr::from_bits(FOR_IPV6_CLIENTS.addr().to_bits() + 1 + hash % 254).into()
        }
    }
}

/// A flow whose client has got a stand-in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StandInUse {
    /// The IP protocol number.
    pub protocol: u8,
    /// The client as the container sees it.
    pub shown: SocketAddr,
    pub client: IpAddr,
    pub at: Now,
}

/// The latest flows with a stand-in that have entered at this host. No other host knows their clients.
#[derive(Debug, Default)]
pub(crate) struct StandInLog(VecDeque<StandInUse>);

impl StandInLog {
    pub(crate) fn add(&mut self, used: StandInUse) {
        if self.0.len() == MAX_LOGGED_USES {
            self.0.pop_front();
        }
        self.0.push_back(used);
    }

    pub(crate) fn list(&self) -> Vec<StandInUse> {
        self.0.iter().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::core::policy::is_public;

    fn of(client: &str) -> String {
        stand_in(client.parse().unwrap()).to_string()
    }

    #[test]
    fn a_client_keeps_its_stand_in() {
        assert_eq!(of("2001:db8:1:2::7"), "192.88.99.76");
        assert_eq!(of("2001:db8:1:2:aaaa:bbbb:cccc:dddd"), of("2001:db8:1:2::7"));
        assert_eq!(of("198.51.100.9"), "64:ff9b::c633:6409");
    }

    #[test]
    fn neighbouring_subnets_spread_over_all_public_stand_ins() {
        let clients = (0..4096).map(|subnet| Ipv6Addr::new(0x2001, 0xdb8, 7, subnet, 0, 0, 0, 1));
        let used: BTreeSet<IpAddr> = clients.map(|client| stand_in(client.into())).collect();

        assert_eq!(used, stand_in_range(IpFamily::V4).hosts().collect());
        assert!(used.into_iter().all(is_public));
    }
}
