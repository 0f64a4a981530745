//! IPAM arithmetic: address pools and their reserved addresses, as 128-bit numbers for both families.
//!
//! `controlplane::node::allocation` assigns the addresses, from the ranges that `controlplane::cluster::allocate` finds
//! free.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// An IPAM pool: a subnet of a network, and the range that addresses are allocated from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpamPool {
    /// The subnet, without host bits.
    pub net: IpNet,
    /// Never allocated.
    pub gateway: IpAddr,
    /// The allocation range (`--ip-range`); the whole subnet if `None`. Users may ask for addresses outside it.
    pub range: Option<IpNet>,
}

impl IpamPool {
    /// The subnet's [reserved](IpamPool::reserved) addresses; some may come twice.
    pub fn all_reserved(&self) -> impl Iterator<Item = IpAddr> {
        [self.net.network(), self.net.broadcast(), self.gateway].into_iter().filter(|ip| self.reserved(*ip).is_some())
    }

    /// The range that addresses are allocated from.
    pub fn part(&self) -> IpNet {
        self.range.unwrap_or(self.net)
    }

    /// Why an address cannot be allocated: it is the network address, the broadcast address (IPv4 only) or the gateway.
    pub fn reserved(&self, ip: IpAddr) -> Option<&'static str> {
        if ip == self.net.network() {
            Some("the subnet's own address")
        } else if ip.is_ipv4() && ip == self.net.broadcast() {
            Some("the subnet's broadcast address")
        } else if ip == self.gateway {
            Some("the gateway's address")
        } else {
            None
        }
    }
}

/// The default gateway of a subnet: the first address.
pub fn default_gateway(net: IpNet) -> IpAddr {
    address(number(net.network()).saturating_add(1), net)
}

/// Whether two subnets share an address.
pub fn overlap(a: IpNet, b: IpNet) -> bool {
    a.contains(&b) || b.contains(&a)
}

/// An address as a number: its 32 or 128 bits.
pub fn number(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

/// `n` as an address of `net`'s family; an IPv4 number never exceeds 32 bits,
/// because it comes from an address of `net`.
pub fn address(n: u128, net: IpNet) -> IpAddr {
    match net {
        IpNet::V4(_) => Ipv4Addr::from_bits(n as u32).into(),
        IpNet::V6(_) => Ipv6Addr::from_bits(n).into(),
    }
}
