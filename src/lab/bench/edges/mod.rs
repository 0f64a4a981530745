//! Egress and ingress lanes, through vxmesh and through what it is compared with.
//!
//! ```text
//!   container --- host --- external host
//! ```
//!
//! | module | how the host connects the other two |
//! | --- | --- |
//! | [`mesh`] | a vxmesh daemon and its edge process |
//! | [`plain`] | the kernel's NAT, haproxy or slirp4netns |

pub(super) mod mesh;
pub(super) mod plain;

use std::io;
use std::net::Ipv4Addr;

use ipnet::IpNet;

use super::lanes::Lane;
use super::load::Counterpart;
use super::load::connect;
use crate::host::netns::Namespace;
use crate::lab::link::{self, End};

/// The host's address that the external host sees.
const HOST: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 2);
/// The host's interface to the outside.
const IFNAME: &str = "outside";
const MTU: u32 = 1500;
/// The published port; containers listen on the same number.
const PORT: u16 = 8080;

/// Connects a new external host to `host`.
fn outside(host: &Namespace) -> io::Result<Counterpart> {
    connected(End { namespace: host, name: IFNAME }, HOST, OUTSIDE)
}

/// A new namespace with the address `far`, behind a new veth interface of a host with the address `near`.
fn connected(host: End<'_>, near: Ipv4Addr, far: Ipv4Addr) -> io::Result<Counterpart> {
    let peer = Counterpart::new(far.into())?;
    link::veth(host, End { namespace: &peer.namespace, name: "eth0" }, MTU)?;
    link::add_address(host.namespace, host.name, IpNet::new_assert(near.into(), 24))?;
    link::add_address(&peer.namespace, "eth0", IpNet::new_assert(peer.ip, 24))?;
    link::use_cubic(host.namespace, host.name, peer.ip)?;
    Ok(peer)
}

/// Makes clients address the container by the host's published port.
fn published(container: Counterpart) -> Counterpart {
    Counterpart { called: HOST.into(), port: PORT, ..container }
}

/// Returns the lane once it has answered a request.
fn answering(lane: Lane) -> io::Result<Lane> {
    let to = lane.to.first().ok_or(io::ErrorKind::NotFound)?;
    connect::await_answer(&lane.from, to)?;
    Ok(lane)
}
