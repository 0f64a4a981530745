//! Finds the IPv6 subnets of the host's LANs.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use ipnet::IpNet;
use vxmesh_datapath::core::policy::{LanSubnets, is_public};

use super::{KernelAddress, Netlink};

/// A wider subnet is a provider's, with other customers on it.
const WIDEST_LAN_PREFIX_LEN: u8 = 64;

impl Netlink {
    /// The LANs among the subnets of the namespace's `addresses`.
    pub(crate) fn lan_subnets(&self, addresses: &[KernelAddress]) -> LanSubnets {
        let mut subnets = Vec::new();
        for address in addresses {
            let IpAddr::V6(ip) = address.net.addr() else { continue };
            if !is_public(ip.into()) || !has_only_private_ipv4(address.index, addresses) {
                continue;
            }

            let subnet = match address.net.prefix_len() {
                128 => self.on_link_subnet(address.index, ip),
                _ => Some(address.net.trunc()),
            };
            subnets.extend(subnet.filter(|subnet| subnet.prefix_len() >= WIDEST_LAN_PREFIX_LEN));
        }

        // Privacy addresses share their subnet.
        subnets.sort_unstable();
        subnets.dedup();
        LanSubnets(subnets)
    }

    /// The subnet of an address from DHCPv6, which has no prefix of its own. Only the route to its neighbours has one.
    fn on_link_subnet(&self, ifindex: u32, own: Ipv6Addr) -> Option<IpNet> {
        let neighbour = Ipv6Addr::from_bits(own.to_bits() ^ 1);
        let route = self.udp_route(None, SocketAddr::new(neighbour.into(), 0))?;
        (route.index == Some(ifindex)).then_some(route.destination)
    }
}

/// A rented server's public interface may have a private address too, and shares its IPv6 subnet with strangers.
fn has_only_private_ipv4(ifindex: u32, addresses: &[KernelAddress]) -> bool {
    let of_interface = addresses.iter().filter(|address| address.index == ifindex && address.global);
    let mut ipv4 = of_interface.map(|address| address.net.addr()).filter(IpAddr::is_ipv4).peekable();
    ipv4.peek().is_some() && !ipv4.any(is_public)
}
