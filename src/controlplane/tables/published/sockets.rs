//! The listening sockets of one published port on this host.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use vxmesh_datapath::core::family::IpFamily;
use vxmesh_datapath::core::plan::IngressTarget;
use vxmesh_datapath::wire::frame::protocol;

use crate::tables::{Bind, Id, NetworkRecord, Protocol, PublishMode, Published};

/// A socket at which this host listens for a published port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListenSocket {
    /// The address and port; an unspecified address stands for all addresses of its family.
    pub at: SocketAddr,
    /// UDP rather than TCP.
    pub udp: bool,
}

impl ListenSocket {
    pub fn family(&self) -> IpFamily {
        IpFamily::of(self.at.ip())
    }

    /// The key of the plan's hairpin table for this socket at `ip`.
    pub(super) fn called_at(&self, ip: IpAddr) -> (SocketAddr, u8) {
        let protocol = if self.udp { protocol::UDP } else { protocol::TCP };
        (SocketAddr::new(ip, self.at.port()), protocol)
    }
}

/// The state of a published port on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublishedPortState {
    /// The service or endpoint that publishes it.
    pub owner: Id,
    /// As the user wrote it.
    pub port: Published,
    /// The sockets to open on this host, each with its destination; or the reason why there are
    /// none.
    pub bindings: Result<Vec<(ListenSocket, IngressTarget)>, PortClosedReason>,
    /// The sockets that stay closed, because ingress rules could not judge the clients of their address family.
    pub closed_by_rules: Vec<ListenSocket>,
}

/// Why a published port is closed on this host.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PortClosedReason {
    /// The edge carries TCP and UDP only.
    #[error("{} ports cannot be opened on hosts", .0.to_string().to_uppercase())]
    Protocol(Protocol),
    /// Internal networks have no clients outside.
    #[error("its networks are internal")]
    Internal,
    /// Clients are refused at once.
    #[error("no container is ready")]
    Idle,
    /// The port has `mode=host`, so containers of other hosts do not count.
    #[error("no container on this host is ready")]
    IdleHere,
    /// The port belongs to an address or interface of other hosts.
    #[error("this host does not have the address {0}")]
    Elsewhere(Bind),
    /// Another service or endpoint published the port earlier, during a partition.
    #[error("it is in use by {0}")]
    Taken(String),
    /// Containers on several hosts publish the port, and this host forwards it to another one.
    #[error("on this host, the port forwards to {0}")]
    Shared(String),
    /// The container publishes the port on several networks, and clients come through another one.
    #[error("the port forwards to the container on network {0}")]
    OtherNetwork(String),
    /// Rules close this address family, and the port has no socket in the other.
    #[error("its containers have no {0}, so their ingress rules cannot see the addresses of {0} clients")]
    OtherFamily(IpFamily),
}

/// An interface's name, and an address of the interface.
pub type InterfaceAddress = (String, IpAddr);

/// The sockets of a port on this host. `targets` are the addresses to which clients are forwarded.
pub(super) fn bindings(
    port: &Published,
    network: Option<&NetworkRecord>,
    targets: &[IpAddr],
    own: &[InterfaceAddress],
) -> Result<Vec<(ListenSocket, IngressTarget)>, PortClosedReason> {
    if !port.protocol.opens_on_hosts() {
        return Err(PortClosedReason::Protocol(port.protocol));
    }
    let network = network.ok_or(PortClosedReason::Internal)?;
    if targets.is_empty() {
        let here = port.mode == PublishMode::Host;
        return Err(if here { PortClosedReason::IdleHere } else { PortClosedReason::Idle });
    }
    let places = bind_addresses(port.bind.as_ref(), own);
    if let Some(bind) = port.bind.as_ref().filter(|_| places.is_empty()) {
        return Err(PortClosedReason::Elsewhere(bind.clone()));
    }
    Ok(sockets_with_targets(network, port, &places, targets))
}

/// The sockets for a port at these addresses of a host, each with its destination.
pub(super) fn sockets_with_targets(
    network: &NetworkRecord,
    port: &Published,
    places: &[IpAddr],
    targets: &[IpAddr],
) -> Vec<(ListenSocket, IngressTarget)> {
    let number = port.published.unwrap_or_default();
    let udp = port.protocol == Protocol::Udp;

    let mut sockets = Vec::new();
    for place in places {
        // Prefer the client's family. Clients of both families reach a single-stack network.
        let Some(ip) = targets.iter().max_by_key(|ip| ip.is_ipv6() == place.is_ipv6()) else { continue };
        let socket = ListenSocket { at: SocketAddr::new(*place, number), udp };
        sockets.push((socket, IngressTarget { vni: network.vni, to: SocketAddr::new(*ip, port.target), udp }));
    }
    sockets
}

/// The local addresses to bind a port to.
pub(super) fn bind_addresses(bind: Option<&Bind>, own: &[InterfaceAddress]) -> Vec<IpAddr> {
    match bind {
        None => vec![Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()],
        Some(Bind::Address(ip)) if ip.is_loopback() || ip.is_unspecified() => vec![*ip],
        Some(Bind::Address(ip)) => own.iter().map(|(_, own)| *own).filter(|own| own == ip).collect(),
        Some(Bind::Interface(name)) => {
            let on_it = own.iter().filter(|(interface, _)| interface == name);
            on_it.map(|(_, ip)| *ip).filter(|ip| !is_link_local(*ip)).collect()
        }
    }
}

/// Whether an address is link-local. Clients outside do not know the scope of such an address.
fn is_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}
