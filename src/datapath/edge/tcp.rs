//! The TCP proxy: sets up and tears down egress and ingress connections.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::Instant;

use mio::event::Event;
use rustix::io::Errno;
use rustix::net::{SocketAddrAny, acceptfrom_with, connect};

use super::connection::{ProxyConnection, ProxyOutcome};
use super::failure::of_errno;
use super::handover_socket::HandoverSocket;
use super::keepalive::ProbeOutcome;
use super::namespace::InnerSockets;
use super::quotas::FlowInitiator;
use super::relay::{RelayBuffers, RelaySocket};
use super::shared::{EdgeContext, EdgeEventSource};
use super::socket;
use super::source_ports::SourcePortAllocator;
use super::udp::UdpProxy;
use crate::core::collections::map::{SeededMap, map};
use crate::core::edge::handover::{self, ProxyStage};
use crate::core::edge::inspector::NameInspector;
use crate::core::edge::message::{
    ContainerSocket, EdgeBacklog, EdgeFlowOrigin, EdgeReport, EdgeShortage, EgressFailure, IngressMapping,
};
use crate::core::edge::{EDGE_FLOW_PORT, EdgeFlowId};

/// Four bytes each at most, which fits `MAX_EDGE_MESSAGE_LEN`.
const FLOWS_PER_REPORT: usize = 4096;
/// 30 bytes each at most, which fits `MAX_EDGE_MESSAGE_LEN`.
const MAX_LISTED_BACKLOGS: usize = 1024;

#[derive(Debug)]
pub(super) struct TcpProxy {
    connections: SeededMap<EdgeFlowId, ProxyConnection>,
    /// Ingress flows whose inner socket has not begun to connect yet, and whether it uses IPv6.
    calls: Vec<(EdgeFlowId, bool)>,
    /// Connections that have more to do than one turn allows.
    busy: Vec<EdgeFlowId>,
    /// The number of connections in [`ProxyStage::Awaiting`].
    awaiting: usize,
    /// When to look for the answers to keepalives.
    polls: BinaryHeap<Reverse<(Instant, EdgeFlowId)>>,
    /// Flows whose peers have answered a keepalive in this turn.
    answered: Vec<EdgeFlowId>,
    pub(super) source_ports: SourcePortAllocator,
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
    pub(super) fn new(tools: RelayBuffers, source_ports: SourcePortAllocator, seed: u64) -> TcpProxy {
        TcpProxy {
            connections: map(seed),
            calls: Vec::new(),
            busy: Vec::new(),
            awaiting: 0,
            polls: BinaryHeap::new(),
            answered: Vec::new(),
            source_ports,
            tools,
        }
    }

    /// Starts the edge's non-blocking connect to the outside server `to`, for a container's new TCP connection. Reports
    /// a failure to the daemon. `bound` is a socket that has its source port already.
    pub(super) fn connect(
        &mut self,
        flow: EdgeFlowId,
        from: ContainerSocket,
        to: SocketAddr,
        bound: Option<OwnedFd>,
        udp: &mut UdpProxy,
        shared: &mut EdgeContext,
    ) {
        let origin = EdgeFlowOrigin::Container { from, to, udp: false };
        // Over the quota, the container gets no answer, and retransmits its SYN.
        if !udp.reserve_connection(FlowInitiator::of(&origin), shared) {
            return shared.link.report(&EdgeReport::Failed { flow, failure: EgressFailure::Silence });
        }

        match self.open_outer(flow, from.at.port(), to, bound, shared) {
            Ok((socket, preserves_port)) => {
                let outer = RelaySocket::new(socket, false);
                let mut connection = ProxyConnection::new(origin, ProxyStage::Reaching, outer, None, shared.now);
                connection.preserves_port = preserves_port;
                self.insert(flow, connection);
            }
            Err(error) => {
                shared.shortages.record_error(error);
                shared.quotas.remove(FlowInitiator::of(&origin), true);
                shared.link.report(&EdgeReport::Failed { flow, failure: of_errno(error) });
            }
        }
    }

    /// Begins to connect an outer socket, and registers it with epoll. Also returns whether the socket has the
    /// container's own source port.
    fn open_outer(
        &mut self,
        flow: EdgeFlowId,
        container_port: u16,
        to: SocketAddr,
        bound: Option<OwnedFd>,
        shared: &mut EdgeContext,
    ) -> Result<(OwnedFd, bool), Errno> {
        let (socket, preserves_port) = match bound {
            Some(socket) => {
                socket::connect_tcp(&socket, to)?;
                (socket, false)
            }
            None => self.source_ports.connect(container_port, to)?,
        };
        let watched = shared.watch(&socket, EdgeEventSource::Outer(flow));
        watched.map_err(|e| Errno::from_io_error(&e).unwrap_or(Errno::MFILE))?;
        Ok((socket, preserves_port))
    }

    /// Makes a new connection wait for [`TcpProxy::release`].
    pub(super) fn hold(&mut self, flow: EdgeFlowId, inspector: NameInspector) {
        if let Some(connection) = self.connections.get_mut(&flow) {
            connection.hold(inspector, 0);
        }
    }

    /// Relays a connection that waits with a server name which the daemon has allowed.
    pub(super) fn release(&mut self, flow: EdgeFlowId, allowed_name: Option<&str>, shared: &mut EdgeContext) {
        if let Some(connection) = self.connections.get_mut(&flow)
            && connection.asked().is_some_and(|asked| asked.as_deref() == allowed_name)
        {
            let outcome = connection.release(&mut self.tools);
            self.apply_outcome(flow, outcome, shared);
        }
    }

    /// Repeats the server names that have no verdict. The daemon may be a new one, or a full queue has lost them.
    fn ask_again(&mut self, shared: &mut EdgeContext) {
        let asked = self.connections.iter().filter_map(|(flow, connection)| Some((*flow, connection.asked()?.clone())));
        for (flow, name) in asked.collect::<Vec<_>>() {
            self.apply_outcome(flow, ProxyOutcome::Asks(name), shared);
        }
    }

    fn insert(&mut self, flow: EdgeFlowId, connection: ProxyConnection) {
        self.awaiting += usize::from(connection.stage == ProxyStage::Awaiting);
        if connection.preserves_port {
            self.source_ports.preserve();
        }
        self.connections.insert(flow, connection);
    }

    /// Accepts the inner side of egress connections.
    pub(super) fn accept_inner(&mut self, listener: &OwnedFd, shared: &mut EdgeContext) {
        loop {
            match acceptfrom_with(listener, socket::EDGE_SOCKET_FLAGS) {
                Ok((socket, peer)) => {
                    let awaited = self.awaiting;
                    self.arrived(socket, peer, shared);
                    // accept(2) allocates a socket even if the queue is empty. The sweep resets any strays.
                    if (awaited, self.awaiting) == (1, 0) {
                        return;
                    }
                }
                Err(Errno::INTR | Errno::CONNABORTED) => {}
                Err(Errno::AGAIN) => return,
                Err(e) => {
                    shared.shortages.record_error(e);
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
        self.awaiting -= 1;
    }

    /// Starts to proxy a client that was accepted on a published port: pairs its socket (the outer one) with an inner
    /// socket for the container, and reports the new flow to the daemon. The inner socket connects later, in
    /// `connect_inner`, because the daemon must have the report before it sees the SYN.
    ///
    /// If the quota, the descriptors or the flow ids are exhausted, the client's socket is dropped, which closes it.
    pub(super) fn take(
        &mut self,
        client: AcceptedClient,
        inside: &mut InnerSockets,
        udp: &mut UdpProxy,
        shared: &mut EdgeContext,
    ) {
        // `called` is the host's address to which the client has connected. The daemon has not yet `placed` the client
        // at a backend.
        let AcceptedClient { socket, address, called, listener, v6 } = client;
        let origin = EdgeFlowOrigin::Client { client: address, listener, placed: None, udp: false };
        let Some((flow, inner_socket)) = Self::reserve_for_client(&origin, inside, udp, shared) else { return };

        shared.link.report(&EdgeReport::Incoming { flow, listener, client: address, called });
        let epoll_registration = shared.watch(&socket, EdgeEventSource::Outer(flow));
        let is_outer_connected = true;
        let is_inner_connected = false;
        let outer = RelaySocket::new(socket, is_outer_connected);
        let inner = Some(RelaySocket::new(inner_socket, is_inner_connected));
        self.insert(flow, ProxyConnection::new(origin, ProxyStage::Calling, outer, inner, shared.now));

        // `calls` is the queue of `connect_inner`. If epoll has refused the socket, `end` undoes all of the above,
        // which is why the connection was inserted in either case.
        match epoll_registration {
            Ok(()) => self.calls.push((flow, v6)),
            Err(_) => self.end(flow, shared),
        }
    }

    /// Reserves what a new client needs: a place in the quota, an inner socket and a flow id. `None` if one is lacking.
    fn reserve_for_client(
        origin: &EdgeFlowOrigin,
        inside: &mut InnerSockets,
        udp: &mut UdpProxy,
        shared: &mut EdgeContext,
    ) -> Option<(EdgeFlowId, OwnedFd)> {
        if !udp.reserve_connection(FlowInitiator::of(origin), shared) {
            return None;
        }

        // The quota counts the new connection as half-open, so a failure must release it as such.
        let is_half_open = true;
        let Some(inner_socket) = inside.take_socket() else {
            shared.shortages.record(EdgeShortage::Files);
            shared.quotas.remove(FlowInitiator::of(origin), is_half_open);
            return None;
        };
        // The flow id is allocated last, because only the end of a flow gives it back.
        let Some(flow) = shared.flow_ids.allocate() else {
            shared.quotas.remove(FlowInitiator::of(origin), is_half_open);
            return None;
        };
        Some((flow, inner_socket))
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
        self.apply_outcome(flow, outcome, shared);
    }

    /// Goes on with the connections that had more to do than one turn allows.
    pub(super) fn resume(&mut self, shared: &mut EdgeContext) {
        for flow in std::mem::take(&mut self.busy) {
            if let Some(connection) = self.connections.get_mut(&flow) {
                let outcome = connection.run(&mut self.tools);
                self.apply_outcome(flow, outcome, shared);
            }
        }
        self.poll_peers(shared);
    }

    /// Mirrors a container's keepalive. Without a connection, the keepalive goes on, and the kernel resets it.
    pub(super) fn probe_peer(&mut self, flow: EdgeFlowId, now: Instant) {
        let outcome = self.connections.get_mut(&flow).map(|connection| connection.probe_peer(now));
        self.apply_probe_outcome(flow, outcome.unwrap_or(ProbeOutcome::Answered));
    }

    /// When [`TcpProxy::resume`] has to look for an answer next.
    pub(super) fn next_poll(&self) -> Option<Instant> {
        self.polls.peek().map(|Reverse((at, _))| *at)
    }

    fn poll_peers(&mut self, shared: &mut EdgeContext) {
        while self.next_poll().is_some_and(|at| at <= shared.now)
            && let Some(Reverse((_, flow))) = self.polls.pop()
        {
            if let Some(connection) = self.connections.get_mut(&flow) {
                let outcome = connection.peer.poll(&connection.outer.socket, shared.now);
                self.apply_probe_outcome(flow, outcome);
            }
        }
        report_liveness(&self.answered, true, shared);
        self.answered.clear();
    }

    fn apply_probe_outcome(&mut self, flow: EdgeFlowId, outcome: ProbeOutcome) {
        match outcome {
            ProbeOutcome::Answered => self.answered.push(flow),
            ProbeOutcome::PollAt(at) => self.polls.push(Reverse((at, flow))),
            ProbeOutcome::Nothing => {}
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        !self.busy.is_empty()
    }

    /// Does what a connection asks for after its turn: queues it for another, reports to the daemon, or closes it.
    fn apply_outcome(&mut self, flow: EdgeFlowId, outcome: ProxyOutcome, shared: &mut EdgeContext) {
        match outcome {
            ProxyOutcome::Waits => {}
            ProxyOutcome::Again => self.busy.push(flow),
            ProxyOutcome::Reached => {
                self.awaiting += 1;
                shared.link.report(&EdgeReport::Connected { flow });
            }
            ProxyOutcome::Unreachable(error) => {
                self.remove(flow, false, shared);
                shared.link.report(&EdgeReport::Failed { flow, failure: of_errno(error) });
            }
            ProxyOutcome::Asks(name) => shared.link.report(&EdgeReport::ServerName { flow, name }),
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
        shared.flow_ids.ended(flow);
        self.awaiting -= usize::from(connection.stage == ProxyStage::Awaiting);
        if connection.preserves_port {
            self.source_ports.release(shared.now);
        }
        connection.close(reset, &mut self.tools);
        true
    }

    /// Resets connections that were not set up in time, and reports peers that have stalled or recovered.
    pub(super) fn sweep(&mut self, shared: &mut EdgeContext) {
        self.source_ports.sweep(shared.now);

        let mut stalled = Vec::new();
        let mut recovered = Vec::new();
        for (flow, connection) in &mut self.connections {
            if connection.watch_peer(shared.now) {
                let flows = if connection.peer.is_stalled() { &mut stalled } else { &mut recovered };
                flows.push(*flow);
            }
        }
        report_liveness(&stalled, false, shared);
        report_liveness(&recovered, true, shared);

        for flow in self.flows_where(|connection| connection.is_late(shared.now)) {
            self.end(flow, shared);
        }
        self.ask_again(shared);
    }

    /// Resets the connections of addresses that the host has lost.
    pub(super) fn end_from(&mut self, gone: &BTreeSet<IpAddr>, shared: &mut EdgeContext) {
        let flows = self.flows_where(|connection| {
            socket::address(&connection.outer.socket).is_some_and(|at| gone.contains(&at.ip().to_canonical()))
        });
        if !flows.is_empty() {
            tracing::info!("{} connections were reset, because the host no longer has their address", flows.len());
        }
        for flow in flows {
            self.end(flow, shared);
        }
    }

    /// Calls [`ProxyConnection::flush`] for the container with these addresses. Returns the largest backlogs.
    pub(super) fn flush(&self, vni: u32, addresses: &[IpAddr]) -> Vec<EdgeBacklog> {
        let mut backlogs = Vec::new();
        for connection in self.connections.values() {
            let (network, container, peer) = match connection.origin {
                EdgeFlowOrigin::Container { from, to, .. } => (from.vni, from.at.ip(), to),
                EdgeFlowOrigin::Client { client, placed: Some(at), .. } => (at.service.vni, at.backend, client),
                EdgeFlowOrigin::Client { placed: None, .. } => continue,
            };
            if network == vni && addresses.contains(&container) {
                backlogs.extend(connection.flush().map(|bytes| EdgeBacklog { peer, bytes }));
            }
        }

        backlogs.sort_unstable_by_key(|backlog| Reverse(backlog.bytes));
        backlogs.truncate(MAX_LISTED_BACKLOGS);
        backlogs
    }

    fn flows_where(&self, is_wanted: impl Fn(&ProxyConnection) -> bool) -> Vec<EdgeFlowId> {
        self.connections.iter().filter(|(_, connection)| is_wanted(connection)).map(|(flow, _)| *flow).collect()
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
            let (item, descriptors) = connection.export(*flow, now);
            handover.send_item(&item, &descriptors)
        })
    }

    /// Takes a connection from the old process, with the arguments of [`ProxyConnection::hold`]. `None` if that fails.
    pub(super) fn take_over(
        &mut self,
        given: handover::HandoverConnection,
        gate: Option<(NameInspector, u64)>,
        descriptors: &mut impl Iterator<Item = OwnedFd>,
        shared: &mut EdgeContext,
    ) -> Option<()> {
        let flow = given.flow;
        let mut connection = ProxyConnection::import(given, descriptors, shared.now, &mut self.tools)?;
        if let Some((inspector, allowance)) = gate {
            connection.hold(inspector, allowance);
        }

        shared.watch(&connection.outer.socket, EdgeEventSource::Outer(flow)).ok()?;
        if let Some(inner) = &connection.inner {
            shared.watch(&inner.socket, EdgeEventSource::Inner(flow)).ok()?;
        }

        shared.quotas.keep(FlowInitiator::of(&connection.origin), connection.stage != ProxyStage::Open);
        shared.flow_ids.take(flow);
        self.insert(flow, connection);
        Some(())
    }

    pub(super) fn report_known(&self, shared: &mut EdgeContext) {
        for (flow, connection) in &self.connections {
            shared.link.report(&EdgeReport::Known { flow: *flow, origin: connection.origin });
        }
        report_liveness(&self.flows_where(|connection| connection.peer.is_stalled()), false, shared);
    }
}

/// Tells the daemon whether the peers of these flows answer.
fn report_liveness(flows: &[EdgeFlowId], answers: bool, shared: &mut EdgeContext) {
    for flows in flows.chunks(FLOWS_PER_REPORT) {
        shared.link.report(&EdgeReport::PeerLiveness { flows: flows.to_vec(), answers });
    }
}
