//! The TCP proxy: sets up and tears down egress and ingress connections.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::Instant;

use mio::event::Event;
use rustix::io::Errno;
use rustix::net::{SocketAddrAny, SocketType, acceptfrom_with, connect};

use super::connection::{Connection, Outcome};
use super::failure::of_errno;
use super::handover_socket::Line;
use super::inside::Inside;
use super::relay::{End, Tools};
use super::shared::{Shared, Source};
use super::shares::User;
use super::socket;
use crate::core::edge::handover::{self, HandoverItem, ProxyStage};
use crate::core::edge::message::{
    ContainerSocket, EdgeFlowOrigin, EdgeReport, EdgeShortage, EgressFailure, IngressMapping,
};
use crate::core::edge::{EDGE_FLOW_PORT, EdgeFlowId};
use crate::core::map::{SeededMap, map};

#[derive(Debug)]
pub(super) struct Tcp {
    connections: SeededMap<EdgeFlowId, Connection>,
    /// Ingress flows whose inner socket has not begun to connect yet, and whether it uses IPv6.
    calls: Vec<(EdgeFlowId, bool)>,
    /// Connections that have more to do than one turn allows.
    busy: Vec<EdgeFlowId>,
    tools: Tools,
}

/// A client that a listener has accepted.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) socket: OwnedFd,
    pub(super) address: SocketAddr,
    pub(super) called: IpAddr,
    /// Whether the container's side uses IPv6.
    pub(super) v6: bool,
    pub(super) listener: u32,
}

impl Tcp {
    pub(super) fn new(tools: Tools, seed: u64) -> Tcp {
        Tcp { connections: map(seed), calls: Vec::new(), busy: Vec::new(), tools }
    }

    /// Starts a non-blocking connect to a server outside.
    pub(super) fn connect(&mut self, flow: EdgeFlowId, from: ContainerSocket, to: SocketAddr, shared: &mut Shared) {
        let origin = EdgeFlowOrigin::Container { from, to, udp: false };
        // Over the quota, the container gets no answer, and retransmits its SYN.
        if shared.shares.add(User::of(&origin)).is_err() {
            return shared.link.tell(&EdgeReport::Failed { flow, failure: EgressFailure::Silence });
        }
        let begun = begin(to).and_then(|socket| {
            let watched = shared.watch(&socket, Source::Outer(flow));
            watched.map(|()| socket).map_err(|e| Errno::from_io_error(&e).unwrap_or(Errno::MFILE))
        });
        match begun {
            Ok(socket) => {
                let outer = End::new(socket, false);
                let connection = Connection::new(origin, ProxyStage::Reaching, outer, None, shared.now);
                self.connections.insert(flow, connection);
            }
            Err(error) => {
                shared.shortages.note_error(error);
                shared.shares.remove(User::of(&origin), true);
                shared.link.tell(&EdgeReport::Failed { flow, failure: of_errno(error) });
            }
        }
    }

    /// Accepts the inner side of egress connections.
    pub(super) fn arrive(&mut self, listener: &OwnedFd, shared: &mut Shared) {
        loop {
            match acceptfrom_with(listener, socket::FLAGS) {
                Ok((socket, peer)) => self.arrived(socket, peer, shared),
                Err(Errno::INTR | Errno::CONNABORTED) => {}
                Err(Errno::AGAIN) => return,
                Err(e) => {
                    shared.shortages.note_error(e);
                    return tracing::warn!("cannot accept a container's connection: {e}");
                }
            }
        }
    }

    fn arrived(&mut self, socket: OwnedFd, peer: Option<SocketAddrAny>, shared: &mut Shared) {
        let peer = peer.and_then(|peer| SocketAddr::try_from(peer).ok());
        let flow = peer.and_then(|peer| EdgeFlowId::at(peer.ip()));
        let connection = flow.and_then(|flow| self.connections.get_mut(&flow));
        let awaiting = connection.filter(|connection| connection.stage == ProxyStage::Awaiting);
        let Some((flow, connection)) = flow.zip(awaiting) else { return };
        if shared.watch(&socket, Source::Inner(flow)).is_err() {
            return self.end(flow, shared);
        }
        shared.shares.opened(User::of(&connection.origin));
        connection.arrived(End::new(socket, true));
    }

    /// Sets up an ingress connection. [`Tcp::call`] connects to its container.
    pub(super) fn take(&mut self, client: Client, inside: &mut Inside, shared: &mut Shared) {
        let Client { socket, address, called, listener, v6 } = client;
        let origin = EdgeFlowOrigin::Client { client: address, listener, placed: None, udp: false };
        if shared.shares.add(User::of(&origin)).is_err() {
            return;
        }
        // The flow id comes last, because it stays in use until its flow ends.
        let caller = inside.caller();
        if caller.is_none() {
            shared.shortages.note(EdgeShortage::Files);
        }
        let inner = caller.and_then(|caller| Some((shared.numbers.choose(shared.now)?, caller)));
        let Some((flow, caller)) = inner else {
            shared.shares.remove(User::of(&origin), true);
            return;
        };
        shared.link.tell(&EdgeReport::Incoming { flow, listener, client: address, called });
        let watched = shared.watch(&socket, Source::Outer(flow));
        let (outer, inner) = (End::new(socket, true), Some(End::new(caller, false)));
        let connection = Connection::new(origin, ProxyStage::Calling, outer, inner, shared.now);
        self.connections.insert(flow, connection);
        match watched {
            Ok(()) => self.calls.push((flow, v6)),
            Err(_) => self.end(flow, shared),
        }
    }

    /// Connects the inner sockets of new ingress flows. The daemon must have the reports before the SYN arrives, or the
    /// switch drops it.
    pub(super) fn call(&mut self, shared: &mut Shared) {
        if !self.calls.is_empty() {
            shared.link.flush(true);
        }
        for (flow, v6) in std::mem::take(&mut self.calls) {
            let connection = self.connections.get(&flow);
            let Some(inner) = connection.and_then(|c| c.inner.as_ref()) else { continue };
            let connected = connect(&inner.socket, &SocketAddr::new(flow.address(v6), EDGE_FLOW_PORT));
            let watched = shared.watch(&inner.socket, Source::Inner(flow));
            if watched.is_err() || connected.is_err_and(|e| e != Errno::INPROGRESS) {
                self.end(flow, shared);
            }
        }
    }

    /// Handles an event of a connection's inner or outer socket.
    pub(super) fn event(&mut self, flow: EdgeFlowId, inside: bool, event: &Event, shared: &mut Shared) {
        let Some(connection) = self.connections.get_mut(&flow) else { return };
        let before = connection.stage;
        let outcome = connection.event(inside, event, shared.now, &mut self.tools);
        if (before, connection.stage) == (ProxyStage::Calling, ProxyStage::Open) {
            shared.shares.opened(User::of(&connection.origin));
        }
        self.follow(flow, outcome, shared);
    }

    /// Goes on with the connections that had more to do than one turn allows.
    pub(super) fn go_on(&mut self, shared: &mut Shared) {
        for flow in std::mem::take(&mut self.busy) {
            if let Some(connection) = self.connections.get_mut(&flow) {
                let outcome = connection.run(&mut self.tools);
                self.follow(flow, outcome, shared);
            }
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        !self.busy.is_empty()
    }

    fn follow(&mut self, flow: EdgeFlowId, outcome: Outcome, shared: &mut Shared) {
        match outcome {
            Outcome::Waits => {}
            Outcome::Again => self.busy.push(flow),
            Outcome::Reached => shared.link.tell(&EdgeReport::Connected { flow }),
            Outcome::Unreachable(error) => {
                self.remove(flow, false, shared);
                shared.link.tell(&EdgeReport::Failed { flow, failure: of_errno(error) });
            }
            Outcome::Over => {
                self.remove(flow, false, shared);
                shared.link.tell(&EdgeReport::Ended { flow });
            }
            Outcome::Reset => self.end(flow, shared),
        }
    }

    /// Resets both sides of a connection if it exists.
    pub(super) fn end(&mut self, flow: EdgeFlowId, shared: &mut Shared) {
        if self.remove(flow, true, shared) {
            shared.link.tell(&EdgeReport::Ended { flow });
        }
    }

    /// Closes a connection without a report. Returns whether there was one.
    pub(super) fn remove(&mut self, flow: EdgeFlowId, reset: bool, shared: &mut Shared) -> bool {
        let Some(connection) = self.connections.remove(&flow) else { return false };
        shared.shares.remove(User::of(&connection.origin), connection.stage != ProxyStage::Open);
        shared.numbers.ended(flow, shared.now);
        connection.close(reset, &mut self.tools);
        true
    }

    /// Resets connections whose container has not connected in time, and updates the others' keepalives.
    pub(super) fn sweep(&mut self, shared: &mut Shared) {
        self.connections.values_mut().for_each(|connection| connection.keep_alive(shared.now));
        let late = self.connections.iter().filter(|(_, connection)| connection.is_late(shared.now));
        let late: Vec<EdgeFlowId> = late.map(|(flow, _)| *flow).collect();
        late.into_iter().for_each(|flow| self.end(flow, shared));
    }

    /// Stores the backend that the daemon has chosen for an ingress flow, for the next daemon.
    pub(super) fn place(&mut self, flow: EdgeFlowId, at: IngressMapping) {
        let connection = self.connections.get_mut(&flow);
        if let Some(EdgeFlowOrigin::Client { placed, .. }) = connection.map(|c| &mut c.origin) {
            *placed = Some(at);
        }
    }

    /// Gives all connections to the new process.
    pub(super) fn give(&self, line: &Line, now: Instant) -> io::Result<()> {
        self.connections.iter().try_for_each(|(flow, connection)| {
            let (given, descriptors) = connection.give(*flow, now);
            line.give(&HandoverItem::Connection(Box::new(given)), &descriptors)
        })
    }

    /// Takes a connection from the old process. `None` if that fails.
    pub(super) fn take_over(
        &mut self,
        given: handover::HandoverConnection,
        descriptors: &mut impl Iterator<Item = OwnedFd>,
        shared: &mut Shared,
    ) -> Option<()> {
        let flow = given.flow;
        let connection = Connection::take(given, descriptors, shared.now, &mut self.tools)?;
        shared.watch(&connection.outer.socket, Source::Outer(flow)).ok()?;
        if let Some(inner) = &connection.inner {
            shared.watch(&inner.socket, Source::Inner(flow)).ok()?;
        }
        shared.shares.keep(User::of(&connection.origin), connection.stage != ProxyStage::Open);
        shared.numbers.take(flow);
        self.connections.insert(flow, connection);
        Some(())
    }

    pub(super) fn tell_known(&self, shared: &mut Shared) {
        for (flow, connection) in &self.connections {
            shared.link.tell(&EdgeReport::Known { flow: *flow, origin: connection.origin });
        }
    }
}

/// A non-blocking socket whose connect is in progress.
fn begin(to: SocketAddr) -> rustix::io::Result<OwnedFd> {
    let socket = socket::open(to.is_ipv6(), SocketType::STREAM)?;
    socket::prepare_tcp(&socket)?;
    match connect(&socket, &to) {
        Ok(()) | Err(Errno::INPROGRESS) => Ok(socket),
        Err(e) => Err(e),
    }
}
