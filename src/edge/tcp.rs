//! The TCP proxy: sets up and tears down egress and ingress connections.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::Instant;

use mio::event::Event;
use rustix::io::Errno;
use rustix::net::{SocketAddrAny, SocketType, acceptfrom_with, connect};

use super::connection::{ProxyConnection, ProxyOutcome};
use super::failure::of_errno;
use super::handover_socket::HandoverSocket;
use super::namespace::InnerSockets;
use super::quotas::FlowInitiator;
use super::relay::{RelayBuffers, RelaySocket};
use super::shared::{EdgeContext, EdgeEventSource};
use super::socket;
use crate::core::collections::map::{SeededMap, map};
use crate::core::edge::handover::{self, HandoverItem, ProxyStage};
use crate::core::edge::message::{
    ContainerSocket, EdgeFlowOrigin, EdgeReport, EdgeShortage, EgressFailure, IngressMapping,
};
use crate::core::edge::{EDGE_FLOW_PORT, EdgeFlowId};

#[derive(Debug)]
pub(super) struct TcpProxy {
    connections: SeededMap<EdgeFlowId, ProxyConnection>,
    /// Ingress flows whose inner socket has not begun to connect yet, and whether it uses IPv6.
    calls: Vec<(EdgeFlowId, bool)>,
    /// Connections that have more to do than one turn allows.
    busy: Vec<EdgeFlowId>,
    tools: RelayBuffers,
}

/// A client that a listener has accepted.
#[derive(Debug)]
pub(super) struct AcceptedClient {
    pub(super) socket: OwnedFd,
    pub(super) address: SocketAddr,
    pub(super) called: IpAddr,
    /// Whether the container's side uses IPv6.
    pub(super) v6: bool,
    pub(super) listener: u32,
}

impl TcpProxy {
    pub(super) fn new(tools: RelayBuffers, seed: u64) -> TcpProxy {
        TcpProxy { connections: map(seed), calls: Vec::new(), busy: Vec::new(), tools }
    }

    /// Starts a non-blocking connect to a server outside.
    pub(super) fn connect(
        &mut self,
        flow: EdgeFlowId,
        from: ContainerSocket,
        to: SocketAddr,
        shared: &mut EdgeContext,
    ) {
        let origin = EdgeFlowOrigin::Container { from, to, udp: false };
        // Over the quota, the container gets no answer, and retransmits its SYN.
        if shared.quotas.add(FlowInitiator::of(&origin)).is_err() {
            return shared.link.report(&EdgeReport::Failed { flow, failure: EgressFailure::Silence });
        }
        let begun = begin(to).and_then(|socket| {
            let watched = shared.watch(&socket, EdgeEventSource::Outer(flow));
            watched.map(|()| socket).map_err(|e| Errno::from_io_error(&e).unwrap_or(Errno::MFILE))
        });
        match begun {
            Ok(socket) => {
                let outer = RelaySocket::new(socket, false);
                let connection = ProxyConnection::new(origin, ProxyStage::Reaching, outer, None, shared.now);
                self.connections.insert(flow, connection);
            }
            Err(error) => {
                shared.shortages.note_error(error);
                shared.quotas.remove(FlowInitiator::of(&origin), true);
                shared.link.report(&EdgeReport::Failed { flow, failure: of_errno(error) });
            }
        }
    }

    /// Accepts the inner side of egress connections.
    pub(super) fn accept_inner(&mut self, listener: &OwnedFd, shared: &mut EdgeContext) {
        loop {
            match acceptfrom_with(listener, socket::EDGE_SOCKET_FLAGS) {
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

    fn arrived(&mut self, socket: OwnedFd, peer: Option<SocketAddrAny>, shared: &mut EdgeContext) {
        let peer = peer.and_then(|peer| SocketAddr::try_from(peer).ok());
        let flow = peer.and_then(|peer| EdgeFlowId::at(peer.ip()));
        let connection = flow.and_then(|flow| self.connections.get_mut(&flow));
        let awaiting = connection.filter(|connection| connection.stage == ProxyStage::Awaiting);
        let Some((flow, connection)) = flow.zip(awaiting) else { return };
        if shared.watch(&socket, EdgeEventSource::Inner(flow)).is_err() {
            return self.end(flow, shared);
        }
        shared.quotas.opened(FlowInitiator::of(&connection.origin));
        connection.arrived(RelaySocket::new(socket, true));
    }

    /// Sets up an ingress connection. [`TcpProxy::connect_inner`] connects to its container.
    pub(super) fn take(&mut self, client: AcceptedClient, inside: &mut InnerSockets, shared: &mut EdgeContext) {
        let AcceptedClient { socket, address, called, listener, v6 } = client;
        let origin = EdgeFlowOrigin::Client { client: address, listener, placed: None, udp: false };
        if shared.quotas.add(FlowInitiator::of(&origin)).is_err() {
            return;
        }
        // The flow id comes last, because it stays in use until its flow ends.
        let caller = inside.take_socket();
        if caller.is_none() {
            shared.shortages.note(EdgeShortage::Files);
        }
        let inner = caller.and_then(|caller| Some((shared.flow_ids.allocate(shared.now)?, caller)));
        let Some((flow, caller)) = inner else {
            shared.quotas.remove(FlowInitiator::of(&origin), true);
            return;
        };
        shared.link.report(&EdgeReport::Incoming { flow, listener, client: address, called });
        let watched = shared.watch(&socket, EdgeEventSource::Outer(flow));
        let (outer, inner) = (RelaySocket::new(socket, true), Some(RelaySocket::new(caller, false)));
        let connection = ProxyConnection::new(origin, ProxyStage::Calling, outer, inner, shared.now);
        self.connections.insert(flow, connection);
        match watched {
            Ok(()) => self.calls.push((flow, v6)),
            Err(_) => self.end(flow, shared),
        }
    }

    /// Connects the inner sockets of new ingress flows. The daemon must have the reports before the SYN arrives, or the
    /// switch drops it.
    pub(super) fn connect_inner(&mut self, shared: &mut EdgeContext) {
        if !self.calls.is_empty() {
            shared.link.flush(true);
        }
        for (flow, v6) in std::mem::take(&mut self.calls) {
            let connection = self.connections.get(&flow);
            let Some(inner) = connection.and_then(|c| c.inner.as_ref()) else { continue };
            let connected = connect(&inner.socket, &SocketAddr::new(flow.address(v6), EDGE_FLOW_PORT));
            let watched = shared.watch(&inner.socket, EdgeEventSource::Inner(flow));
            if watched.is_err() || connected.is_err_and(|e| e != Errno::INPROGRESS) {
                self.end(flow, shared);
            }
        }
    }

    /// Handles an event of a connection's inner or outer socket.
    pub(super) fn event(&mut self, flow: EdgeFlowId, inside: bool, event: &Event, shared: &mut EdgeContext) {
        let Some(connection) = self.connections.get_mut(&flow) else { return };
        let before = connection.stage;
        let outcome = connection.event(inside, event, shared.now, &mut self.tools);
        if (before, connection.stage) == (ProxyStage::Calling, ProxyStage::Open) {
            shared.quotas.opened(FlowInitiator::of(&connection.origin));
        }
        self.follow(flow, outcome, shared);
    }

    /// Goes on with the connections that had more to do than one turn allows.
    pub(super) fn resume(&mut self, shared: &mut EdgeContext) {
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

    fn follow(&mut self, flow: EdgeFlowId, outcome: ProxyOutcome, shared: &mut EdgeContext) {
        match outcome {
            ProxyOutcome::Waits => {}
            ProxyOutcome::Again => self.busy.push(flow),
            ProxyOutcome::Reached => shared.link.report(&EdgeReport::Connected { flow }),
            ProxyOutcome::Unreachable(error) => {
                self.remove(flow, false, shared);
                shared.link.report(&EdgeReport::Failed { flow, failure: of_errno(error) });
            }
            ProxyOutcome::Over => {
                self.remove(flow, false, shared);
                shared.link.report(&EdgeReport::Ended { flow });
            }
            ProxyOutcome::Reset => self.end(flow, shared),
        }
    }

    /// Resets both sides of a connection if it exists.
    pub(super) fn end(&mut self, flow: EdgeFlowId, shared: &mut EdgeContext) {
        if self.remove(flow, true, shared) {
            shared.link.report(&EdgeReport::Ended { flow });
        }
    }

    /// Closes a connection without a report. Returns whether there was one.
    pub(super) fn remove(&mut self, flow: EdgeFlowId, reset: bool, shared: &mut EdgeContext) -> bool {
        let Some(connection) = self.connections.remove(&flow) else { return false };
        shared.quotas.remove(FlowInitiator::of(&connection.origin), connection.stage != ProxyStage::Open);
        shared.flow_ids.ended(flow, shared.now);
        connection.close(reset, &mut self.tools);
        true
    }

    /// Resets connections whose container has not connected in time, and updates the others' keepalives.
    pub(super) fn sweep(&mut self, shared: &mut EdgeContext) {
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
    pub(super) fn give(&self, handover: &HandoverSocket, now: Instant) -> io::Result<()> {
        self.connections.iter().try_for_each(|(flow, connection)| {
            let (given, descriptors) = connection.export(*flow, now);
            handover.send_item(&HandoverItem::Connection(Box::new(given)), &descriptors)
        })
    }

    /// Takes a connection from the old process. `None` if that fails.
    pub(super) fn take_over(
        &mut self,
        given: handover::HandoverConnection,
        descriptors: &mut impl Iterator<Item = OwnedFd>,
        shared: &mut EdgeContext,
    ) -> Option<()> {
        let flow = given.flow;
        let connection = ProxyConnection::import(given, descriptors, shared.now, &mut self.tools)?;
        shared.watch(&connection.outer.socket, EdgeEventSource::Outer(flow)).ok()?;
        if let Some(inner) = &connection.inner {
            shared.watch(&inner.socket, EdgeEventSource::Inner(flow)).ok()?;
        }
        shared.quotas.keep(FlowInitiator::of(&connection.origin), connection.stage != ProxyStage::Open);
        shared.flow_ids.take(flow);
        self.connections.insert(flow, connection);
        Some(())
    }

    pub(super) fn report_known(&self, shared: &mut EdgeContext) {
        for (flow, connection) in &self.connections {
            shared.link.report(&EdgeReport::Known { flow: *flow, origin: connection.origin });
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
