//! The underlay: this host's VTEP, and the MTU of its interface.

mod interfaces;
mod mtu;
mod select;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

use ipnet::IpNet;

use self::interfaces::Interfaces;
pub(crate) use self::select::Selection;
use super::error::Error;
use super::netlink::{Link, Netlink, Route};

/// The interface by which a host's own programs reach containers.
pub const HOST_PORT: &str = "vxmesh0";

/// The MTU of a host that has never had an address: Ethernet's.
const DEFAULT_MTU: u16 = 1500;

/// This host's VTEP and the interface that has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Underlay {
    /// The VTEP.
    pub vtep: IpAddr,
    /// The interface's name. Empty if the host has not had the VTEP since the daemon's start.
    pub interface: String,
    /// The MTU towards other hosts, in bytes.
    pub mtu: u16,
    /// This host's floating /32 and /128 addresses. Once the interface has lost its own address, nothing else tells
    /// them from the /32 that some clouds give a host.
    pub floating: Vec<IpAddr>,
}

impl Underlay {
    /// An underlay that the host does not have at present.
    pub(crate) fn absent(vtep: IpAddr, mtu: u16) -> Underlay {
        Underlay { vtep, interface: String::new(), mtu, floating: Vec::new() }
    }

    /// What a daemon starts with while the host has no address to advertise. Other hosts know the last address, and
    /// containers have its MTU. Fails if `advertise` can never appear.
    pub(crate) fn awaited(advertise: Option<&str>, last: Option<&Underlay>) -> Result<Underlay, Error> {
        let named = advertise.map(select::check_advertise).transpose()?.flatten();
        let vtep = named.or(last.map(|last| last.vtep)).unwrap_or(Ipv4Addr::LOCALHOST.into());
        Ok(Underlay::absent(vtep, last.map_or(DEFAULT_MTU, |last| last.mtu)))
    }
}

/// Finds the VTEP. The error is a [`Error::Refused`] if this host has no address to advertise at present.
pub(crate) fn select(netlink: &Netlink, selection: &Selection) -> Result<Underlay, Error> {
    Interfaces::read(netlink)?.select(selection)
}

/// Finds the VTEP of a host without a past and without peers.
pub fn discover(netlink: &Netlink, advertise: Option<&str>) -> Result<Underlay, Error> {
    select(netlink, &Selection { advertise, last: None, peers: &[] })
}

/// Finds the VTEP of a running daemon without peers.
pub fn follow(netlink: &Netlink, before: &Underlay, advertise: Option<&str>) -> Result<Underlay, Error> {
    select(netlink, &Selection { advertise, last: Some(before), peers: &[] })
}

/// The interface with the source address that the kernel chooses for a destination. Sends nothing.
pub(crate) fn interface_towards(netlink: &Netlink, to: SocketAddr) -> Option<String> {
    let any = if to.is_ipv4() { IpAddr::from([0u8; 4]) } else { IpAddr::from([0u8; 16]) };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(to).ok()?;
    let source = socket.local_addr().ok()?.ip();
    let address = netlink.addresses().ok()?.into_iter().find(|a| a.net.addr() == source)?;
    Some(netlink.link_at(address.index).ok()??.name)
}

/// The destinations of this host's own routes, without default routes. After the loss of the daemon's state, routes to
/// its networks are still there, and must not prevent that these are created again.
pub fn host_routes(netlink: &Netlink) -> Result<Vec<IpNet>, Error> {
    destinations(netlink, netlink.routes()?)
}

/// As [`host_routes`], for all routing tables.
pub fn all_host_routes(netlink: &Netlink) -> Result<Vec<IpNet>, Error> {
    destinations(netlink, netlink.all_routes()?)
}

fn destinations(netlink: &Netlink, mut routes: Vec<Route>) -> Result<Vec<IpNet>, Error> {
    for ours in netlink.links()?.into_iter().filter(Link::is_ours) {
        routes.retain(|route| route.index != Some(ours.index));
    }
    Ok(routes.iter().map(|route| route.destination).filter(|net| net.prefix_len() > 0).collect())
}
