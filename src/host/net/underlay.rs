//! The underlay network: finds this host's VTEP address, and the MTU towards its peers.

mod interfaces;
mod mtu;
mod select;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, SocketAddr, UdpSocket};

use ipnet::IpNet;
use vxmesh_datapath::wire::vxlan;

pub use self::interfaces::HOST_TAP_NAME;
use self::interfaces::InterfaceSnapshot;
pub use self::select::HostUnderlay;
pub(crate) use self::select::VtepSelection;
use super::netlink::{KernelLink, KernelRoute, Netlink, RouteWatch};
use crate::host::error::Error;

/// Finds the VTEP. The error is a [`Error::Refused`] if this host has no address to advertise at present.
pub(crate) fn select(
    netlink: &Netlink,
    routes: &mut RouteWatch,
    selection: &VtepSelection,
    data_port: u16,
) -> Result<HostUnderlay, Error> {
    let look_up = |vtep, peer| {
        // A hidden host's sockets are bound to no address.
        let source = if selection.is_hidden { None } else { Some(vtep) };
        netlink.udp_route(source, SocketAddr::new(peer, data_port))
    };
    InterfaceSnapshot::read(netlink, routes, selection.peers)?.select(selection, &look_up)
}

/// Finds the VTEP of a host without a previous address and without peers.
pub fn discover(netlink: &Netlink, advertise: Option<&str>) -> Result<HostUnderlay, Error> {
    let selection = VtepSelection { advertise, public: None, is_hidden: false, last: None, peers: &[] };
    select(netlink, &mut RouteWatch::default(), &selection, vxlan::PORT)
}

/// Finds the VTEP of a running daemon without peers.
pub fn follow(netlink: &Netlink, before: &HostUnderlay, advertise: Option<&str>) -> Result<HostUnderlay, Error> {
    let selection = VtepSelection { advertise, public: None, is_hidden: false, last: Some(before), peers: &[] };
    select(netlink, &mut RouteWatch::default(), &selection, vxlan::PORT)
}

/// The addresses at which a neighbour in a LAN may reach this host, beginning with `first`. Other bridges than that of
/// `first` are taken for a container engine's.
pub(crate) fn lan_addresses(netlink: &Netlink, first: IpAddr) -> Result<Vec<IpAddr>, Error> {
    let mut links = netlink.links()?;
    links.retain(|link| link.carrier && !link.dead_end && !link.bridge && link.name != HOST_TAP_NAME);
    let addresses = netlink.addresses()?;
    let on_lan = addresses.iter().filter(|a| a.global && links.iter().any(|link| link.index == a.index));
    let others = on_lan.map(|a| a.net.addr()).filter(|ip| *ip != first && ip.is_ipv4() == first.is_ipv4());
    Ok(std::iter::once(first).filter(|ip| !ip.is_loopback()).chain(others).collect())
}

/// The subnets whose hosts are neighbours. A tunnel such as WireGuard has no MAC, and its peers may be anywhere.
pub(crate) fn lan_subnets(netlink: &Netlink) -> Result<Vec<IpNet>, Error> {
    let mut links = netlink.links()?;
    links.retain(|link| link.mac.is_some() && link.name != HOST_TAP_NAME);
    let addresses = netlink.addresses()?.into_iter();
    Ok(addresses.filter(|a| links.iter().any(|link| link.index == a.index)).map(|a| a.net.trunc()).collect())
}

/// The source address that the kernel chooses for a destination. Sends nothing.
pub(crate) fn source_towards(to: SocketAddr) -> Option<IpAddr> {
    let any = if to.is_ipv4() { IpAddr::from([0u8; 4]) } else { IpAddr::from([0u8; 16]) };
    // connect(2) on a UDP socket does the route lookup, and binds the source address.
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(to).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// The interface with the address of [`source_towards`].
pub(crate) fn interface_towards(netlink: &Netlink, to: SocketAddr) -> Option<String> {
    let source = source_towards(to)?;
    let address = netlink.addresses().ok()?.into_iter().find(|a| a.net.addr() == source)?;
    Some(netlink.link_at(address.index).ok()??.name)
}

/// The destinations of this host's own routes, without default routes. After the loss of the daemon's state, routes to
/// its networks are still there, and must not prevent that these are created again.
pub fn host_routes(netlink: &Netlink) -> Result<Vec<IpNet>, Error> {
    destinations(netlink, netlink.routes()?)
}

/// As [`host_routes`], for all routing tables.
pub(crate) fn all_host_routes(netlink: &Netlink) -> Result<Vec<IpNet>, Error> {
    destinations(netlink, netlink.all_routes()?)
}

fn destinations(netlink: &Netlink, mut routes: Vec<KernelRoute>) -> Result<Vec<IpNet>, Error> {
    for ours in netlink.links()?.into_iter().filter(KernelLink::is_ours) {
        routes.retain(|route| route.index != Some(ours.index));
    }
    Ok(routes.iter().filter(|route| !route.is_catch_all()).map(|route| route.destination).collect())
}
