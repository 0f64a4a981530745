//! The address at which containers reach the embedded DNS server.

use std::net::Ipv4Addr;

/// The address of the resolver in every sandbox, as in Docker.
pub(crate) const RESOLVER_IP: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
pub(super) const RESOLVER_PORT: u16 = 53;
