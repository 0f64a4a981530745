//! The outer UDP sockets: one for each source port of a container, and one for each published port.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::{setsockopt, sockopt};
use rustix::net::SocketType;

use super::handover_socket::HandoverSocket;
use super::quotas::FlowInitiator;
use super::shared::{EdgeContext, EdgeEventSource};
use super::socket::{self, address};
use crate::core::collections::map::{SeededMap, map};
use crate::core::edge::handover::{HandoverItem, UdpSocketOwner};
use crate::core::edge::message::{ContainerSocket, EdgeReport};

/// All outer UDP sockets, by sequential numbers.
#[derive(Debug)]
pub(super) struct OuterUdpSockets {
    ports: SeededMap<u32, OuterUdpSocket>,
    /// The sockets of containers' ports.
    containers: SeededMap<ContainerSocket, u32>,
    /// The sockets of published ports, by listener.
    listeners: SeededMap<u32, u32>,
    next: u32,
}

#[derive(Debug)]
pub(super) struct OuterUdpSocket {
    pub(super) socket: OwnedFd,
    pub(super) owner: UdpSocketOwner,
    /// Whether the container's side has IPv6 addresses.
    pub(super) v6: bool,
    flows: usize,
}

impl OuterUdpSockets {
    pub(super) fn new(seed: u64) -> OuterUdpSockets {
        OuterUdpSockets { ports: map(seed), containers: map(seed), listeners: map(seed), next: 0 }
    }

    pub(super) fn get(&self, number: u32) -> Option<&OuterUdpSocket> {
        self.ports.get(&number)
    }

    /// The socket of a container's port, opened if there is none. `None` if the container is over its quota, or the
    /// kernel refuses.
    pub(super) fn of_container(&mut self, from: ContainerSocket, v6: bool, shared: &mut EdgeContext) -> Option<u32> {
        if let Some(number) = self.containers.get(&from) {
            return Some(*number);
        }
        let user = FlowInitiator::Container(from.at.ip());
        shared.quotas.add(user).ok()?;
        shared.quotas.opened(user);
        let socket = socket::open(v6, SocketType::DGRAM).inspect_err(|e| shared.shortages.note_error(*e)).ok();
        let port = socket.map(|socket| OuterUdpSocket { socket, owner: UdpSocketOwner::Container(from), v6, flows: 0 });
        let number = port.and_then(|port| self.open(port, v6, shared));
        if number.is_none() {
            shared.quotas.remove(user, false);
        }
        number
    }

    /// Takes over a socket that is bound to a published port.
    pub(super) fn listen(&mut self, listener: u32, socket: OwnedFd, v6: bool, shared: &mut EdgeContext) {
        let Some(at) = address(&socket) else {
            return tracing::warn!("listener {listener} is not an IP socket");
        };
        let port = OuterUdpSocket { socket, owner: UdpSocketOwner::Listener(listener), v6, flows: 0 };
        self.open(port, at.is_ipv6(), shared);
    }

    /// Gives a new socket its options and its number. `outside_v6` is the socket's own family.
    fn open(&mut self, port: OuterUdpSocket, outside_v6: bool, shared: &mut EdgeContext) -> Option<u32> {
        let number = self.next;
        let is_published = matches!(port.owner, UdpSocketOwner::Listener(_));
        if let Err(e) = prepare(&port.socket, outside_v6, is_published) {
            tracing::warn!("cannot set the options of a UDP socket: {e}");
            return None;
        }
        match is_published {
            true => shared.watch_published(&port.socket, EdgeEventSource::Port(number)),
            false => shared.watch(&port.socket, EdgeEventSource::Port(number)).ok()?,
        }
        self.next = self.next.wrapping_add(1);
        self.insert(number, port);
        Some(number)
    }

    fn insert(&mut self, number: u32, port: OuterUdpSocket) {
        match port.owner {
            UdpSocketOwner::Container(container) => self.containers.insert(container, number),
            UdpSocketOwner::Listener(listener) => self.listeners.insert(listener, number),
        };
        self.ports.insert(number, port);
    }

    /// The number of a published port's socket.
    pub(super) fn listener(&self, listener: u32) -> Option<u32> {
        self.listeners.get(&listener).copied()
    }

    pub(super) fn has_listeners(&self) -> bool {
        !self.listeners.is_empty()
    }

    /// Increments a socket's reference count.
    pub(super) fn hold(&mut self, number: u32) {
        if let Some(port) = self.ports.get_mut(&number) {
            port.flows += 1;
        }
    }

    /// Decrements a socket's reference count. A container's socket is closed at 0.
    pub(super) fn release(&mut self, number: u32, shared: &mut EdgeContext) {
        let Some(port) = self.ports.get_mut(&number) else { return };
        port.flows -= 1;
        if let (0, UdpSocketOwner::Container(container)) = (port.flows, port.owner) {
            self.containers.remove(&container);
            self.ports.remove(&number);
            shared.quotas.remove(FlowInitiator::Container(container.at.ip()), false);
        }
    }

    /// Closes a published port, which no flow uses any more.
    pub(super) fn close(&mut self, number: u32, shared: &mut EdgeContext) {
        if let Some(port) = self.ports.remove(&number) {
            if let UdpSocketOwner::Listener(listener) = port.owner {
                self.listeners.remove(&listener);
            }
            shared.unwatch(&port.socket);
        }
    }

    /// Gives all sockets to the new process.
    pub(super) fn give(&self, handover: &HandoverSocket) -> io::Result<()> {
        self.ports.iter().try_for_each(|(number, OuterUdpSocket { socket, owner, v6, .. })| {
            let item = HandoverItem::Port { port: *number, owner: *owner, v6: *v6 };
            handover.send_item(&item, &[socket.as_fd()])
        })
    }

    /// Takes a socket from the old process. `None` if that fails.
    pub(super) fn take(
        &mut self,
        number: u32,
        socket: OwnedFd,
        owner: UdpSocketOwner,
        v6: bool,
        shared: &mut EdgeContext,
    ) -> Option<()> {
        shared.watch(&socket, EdgeEventSource::Port(number)).ok()?;
        if let UdpSocketOwner::Container(container) = owner {
            shared.quotas.keep(FlowInitiator::Container(container.at.ip()), false);
        }
        self.next = self.next.max(number.wrapping_add(1));
        self.insert(number, OuterUdpSocket { socket, owner, v6, flows: 0 });
        Some(())
    }

    pub(super) fn report_known(&self, shared: &mut EdgeContext) {
        for port in self.ports.values() {
            if let (UdpSocketOwner::Listener(listener), Some(at)) = (port.owner, address(&port.socket)) {
                shared.link.report(&EdgeReport::Listening { listener, udp: true, at });
            }
        }
    }
}

/// Enables UDP_GRO, the error queue (IP_RECVERR) and the drop counter (SO_RXQ_OVFL). A published port also needs
/// IP_PKTINFO, to reply from the address that the client has sent to.
fn prepare(socket: &OwnedFd, v6: bool, published: bool) -> Result<(), Errno> {
    if v6 {
        setsockopt(socket, sockopt::Ipv6RecvErr, &true)?;
        setsockopt(socket, sockopt::Ipv6RecvPacketInfo, &published)?;
    } else {
        setsockopt(socket, sockopt::Ipv4RecvErr, &true)?;
        setsockopt(socket, sockopt::Ipv4PacketInfo, &published)?;
    }
    setsockopt(socket, sockopt::RxqOvfl, &1)?;
    // UDP_GRO came with Linux 5.0.
    let _ = setsockopt(socket, sockopt::UdpGroSegment, &true);
    Ok(())
}
