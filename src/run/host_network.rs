//! What an address is to the host. Call these in the host's network namespace.

use std::net::IpAddr;
use std::sync::LazyLock;

use vxmesh_datapath::core::policy::{LanSubnets, is_public};

use crate::host::net::netlink::Netlink;
use crate::host::net::underlay::source_towards;

/// Whether an interface of the host has the address. Sends nothing.
pub(super) fn is_own_address(address: IpAddr) -> bool {
    !address.is_loopback() && source_towards((address, 9).into()) == Some(address)
}

/// Whether the rule `internet` covers an address. The daemon enforces that by its own knowledge, so an unknown LAN only
/// costs good advice.
pub(super) fn is_internet(address: IpAddr) -> bool {
    static LAN: LazyLock<LanSubnets> = LazyLock::new(|| {
        let read = Netlink::open().and_then(|netlink| Ok(netlink.lan_subnets(&netlink.addresses()?)));
        read.unwrap_or_default()
    });
    // Most jobs meet no IPv6 address, and need not ask the kernel.
    if address.is_ipv4() { is_public(address) } else { LAN.is_internet(address) }
}
