//! The address at which containers reach the embedded DNS server, and its ports.

use std::net::Ipv4Addr;

/// The address of the resolver in every sandbox, as in Docker.
pub(crate) const RESOLVER_IP: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
pub(super) const RESOLVER_PORT: u16 = 53;
/// The TCP port of that address at which a container may get the read-only part of Docker's API.
pub(crate) const DOCKER_API_PORT: u16 = 2375;

/// What a Docker container reaches at [`RESOLVER_IP`] besides our resolver. Docker's own resolver is among these ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OtherPorts {
    Open,
    Closed,
    ClosedExceptApi,
}
