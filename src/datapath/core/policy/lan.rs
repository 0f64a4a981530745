//! Tells the internet from the host's own LAN, whose IPv6 addresses look public.

use std::net::IpAddr;

use ipnet::IpNet;

use super::target::is_public;

/// The global IPv6 subnets of the links on which a host has a private IPv4 address: its home's LAN, or its cloud's VPC.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LanSubnets(pub Vec<IpNet>);

impl LanSubnets {
    /// Whether an address is public, and no neighbour's. A NAS is then `private` by both of its addresses.
    ///
    /// Decisions for other hosts need [`is_public`] instead, since each host has its own LAN.
    pub fn is_internet(&self, ip: IpAddr) -> bool {
        is_public(ip) && !self.0.iter().any(|subnet| subnet.contains(&ip))
    }
}
