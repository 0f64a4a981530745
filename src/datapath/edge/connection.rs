//! One proxied TCP connection: the outer socket, the inner socket, and the state machine between them.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use mio::event::Event;
use rustix::io::{Errno, Result, ioctl_fionread};
use rustix::net::{Shutdown, shutdown, sockopt};

use super::handover_socket::ago;
use super::keepalive::{PeerMonitor, ProbeOutcome};
use super::name_gate::{GateProgress, NameGate};
use super::relay::{RelayBuffers, RelayDirection, RelaySocket};
use super::socket::{address, reset_at_close};
use crate::core::edge::EdgeFlowId;
use crate::core::edge::handover::{self, HandoverItem, ProxyStage};
use crate::core::edge::inspector::NameInspector;
use crate::core::edge::message::EdgeFlowOrigin;
use crate::sys::tcp_state::unacknowledged_bytes;

/// How long the container may take to complete its handshake, after the server outside has accepted.
const INNER_CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a server outside is called. A container that gives up connect(2) says nothing, and one that still waits
/// begins another attempt with its next SYN.
const OUTER_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Younger connections are not watched.
const PEER_MONITOR_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ProxyOutcome {
    /// Wait for the next event.
    Waits,
    /// Run it again after others have had their turn.
    Again,
    /// The server outside has accepted.
    Reached,
    /// The server outside cannot be reached.
    Unreachable(Errno),
    /// The daemon must judge this server name.
    Asks(Option<String>),
    /// Both sides have sent their FIN, and all data is relayed.
    Over,
    /// One side has been reset: reset the other.
    Reset,
}

#[derive(Debug)]
pub(super) struct ProxyConnection {
    pub(super) origin: EdgeFlowOrigin,
    pub(super) stage: ProxyStage,
    pub(super) outer: RelaySocket,
    pub(super) inner: Option<RelaySocket>,
    /// From the container to the outside, and back.
    directions: [RelayDirection; 2],
    /// When the stage began.
    since: Instant,
    pub(super) peer: PeerMonitor,
    /// Whether the outer socket has the container's own source port.
    pub(super) preserves_port: bool,
    /// `None` if no rule concerns its server names, or no more of them can come.
    gate: Option<Box<NameGate>>,
}

impl ProxyConnection {
    pub(super) fn new(
        origin: EdgeFlowOrigin,
        stage: ProxyStage,
        outer: RelaySocket,
        inner: Option<RelaySocket>,
        now: Instant,
    ) -> ProxyConnection {
        ProxyConnection {
            origin,
            stage,
            outer,
            inner,
            directions: Default::default(),
            since: now,
            peer: PeerMonitor::default(),
            preserves_port: false,
            gate: None,
        }
    }

    /// Takes the accepted inner socket of an egress connection.
    pub(super) fn arrived(&mut self, inner: RelaySocket) {
        self.inner = Some(inner);
        self.stage = ProxyStage::Open;
    }

    /// Whether it has waited too long for the server, or for the container.
    pub(super) fn is_late(&self, now: Instant) -> bool {
        let age = now.saturating_duration_since(self.since);
        match self.stage {
            ProxyStage::Reaching => age > OUTER_CONNECT_TIMEOUT,
            ProxyStage::Awaiting => age > INNER_CONNECT_TIMEOUT,
            ProxyStage::Calling | ProxyStage::Open => false,
        }
    }

    /// Looks at the peer outside. Returns whether it has stopped or resumed acknowledging data.
    pub(super) fn watch_peer(&mut self, now: Instant) -> bool {
        let is_watched = self.stage == ProxyStage::Open && now >= self.since + PEER_MONITOR_DELAY;
        let inner = self.inner.as_ref().filter(|_| is_watched);
        inner.is_some_and(|inner| self.peer.sweep(&inner.socket, &self.outer.socket))
    }

    /// Mirrors a keepalive of the container.
    pub(super) fn probe_peer(&mut self, now: Instant) -> ProbeOutcome {
        match &self.inner {
            Some(inner) => self.peer.probe(&inner.socket, &self.outer.socket, now),
            None => ProbeOutcome::Answered,
        }
    }

    /// Handles an epoll event of a proxied TCP connection: completes a connect, or relays data. The connection has an
    /// inner socket to the container, and an outer one to the peer outside. `inside` says that the event is the inner
    /// socket's.
    pub(super) fn event(
        &mut self,
        inside: bool,
        event: &Event,
        now: Instant,
        tools: &mut RelayBuffers,
    ) -> ProxyOutcome {
        // Relaying below also reads the other socket, whose own waiting event could then miss TCP urgent data.
        self.guard_urgent_data_of_other_socket(inside);

        let ready = if inside { self.inner.as_mut() } else { Some(&mut self.outer) };
        let Some(ready) = ready else { return ProxyOutcome::Waits };
        ready.on_event(event);
        // Tell the monitor of the outside peer's liveness that data may have passed.
        self.peer.has_data();

        let failed = event.is_error();
        match self.stage {
            // Egress: connect(2) to the server outside has failed.
            ProxyStage::Reaching if failed => ProxyOutcome::Unreachable(connect_error(&ready.socket)),
            // Egress: the server has accepted. Now wait for the container's connection, which becomes the inner socket.
            ProxyStage::Reaching if ready.writable => {
                self.stage = ProxyStage::Awaiting;
                self.since = now;
                ProxyOutcome::Reached
            }

            // Ingress: connect(2) to the container has succeeded, so relaying starts.
            ProxyStage::Calling if inside && ready.writable && !failed => {
                self.stage = ProxyStage::Open;
                self.run(tools)
            }

            // Data that arrived before the RST is relayed first.
            ProxyStage::Open if failed => {
                while self.run(tools) == ProxyOutcome::Again {}
                ProxyOutcome::Reset
            }
            ProxyStage::Open => self.run(tools),

            _ if failed => ProxyOutcome::Reset,
            _ => ProxyOutcome::Waits,
        }
    }

    /// Relaying for one socket's event also reads the other socket, whose own event may already be waiting. That event
    /// could then miss TCP urgent data (EPOLLPRI), so `is_ahead` makes its handler assume that there is some.
    #[inline]
    fn guard_urgent_data_of_other_socket(&mut self, is_inner_event: bool) {
        let other = if is_inner_event { Some(&mut self.outer) } else { self.inner.as_mut() };
        if let Some(other) = other {
            other.is_ahead |= other.readable;
        }
    }

    /// Relays in both directions, and passes on a half-close.
    pub(super) fn run(&mut self, tools: &mut RelayBuffers) -> ProxyOutcome {
        self.try_run(tools).unwrap_or(ProxyOutcome::Reset)
    }

    /// Relays only `allowance` more bytes of the container, and then those that the inspector lets pass.
    pub(super) fn hold(&mut self, inspector: NameInspector, allowance: u64) {
        self.gate = Some(Box::new(NameGate { inspector, asked: None }));
        self.directions[0].allowance = Some(allowance);
    }

    /// The server name that waits for its verdict.
    pub(super) fn asked(&self) -> Option<&Option<String>> {
        self.gate.as_ref()?.asked.as_ref()
    }

    /// Goes on, because the daemon has allowed that name.
    pub(super) fn release(&mut self, tools: &mut RelayBuffers) -> ProxyOutcome {
        if let Some(gate) = &mut self.gate
            && let Some(name) = gate.asked.take()
        {
            gate.inspector.allow(name);
        }
        self.peer.has_data();
        self.run(tools)
    }

    /// Relays data between the container (`inner`) and the peer outside (`outer`), and passes on a FIN. Returns `Again`
    /// if there is more to relay without a new epoll event. An error means that one side has been reset.
    ///
    /// A connection that is subject to rules by domain name has a gate. It holds the container's bytes until the daemon
    /// has allowed their TLS server name or HTTP host, and goes away when no more names can follow.
    fn try_run(&mut self, tools: &mut RelayBuffers) -> Result<ProxyOutcome> {
        let Some(inner) = &mut self.inner else { return Ok(ProxyOutcome::Waits) };
        if let Some(gate) = &mut self.gate {
            match gate.inspect(inner, &mut self.outer, &mut self.directions)? {
                GateProgress::Relays if gate.inspector.is_done() => self.gate = None,
                GateProgress::Relays => {}
                GateProgress::Holds => return Ok(ProxyOutcome::Waits),
                GateProgress::Asks(name) => return Ok(ProxyOutcome::Asks(name)),
                GateProgress::Closed => return Ok(ProxyOutcome::Over),
            }
        }

        self.relay_both_directions(tools)
    }

    /// Relays a proxied TCP connection's data as far as the sockets take it, and passes on a FIN. `inner` is the socket
    /// to the container, and `outer` the one to the peer outside.
    ///
    /// Under rules by domain name, a gate inspects the bytes for a server name first. A direction's `allowance` is how
    /// many more it has let pass.
    #[inline]
    fn relay_both_directions(&mut self, tools: &mut RelayBuffers) -> Result<ProxyOutcome> {
        let Some(inner) = &mut self.inner else { return Ok(ProxyOutcome::Waits) };
        let outer = &mut self.outer;
        // `out` is the direction from the container, and `back` the one to it. A direction is over once it has read EOF
        // and written all its data.
        let [out, back] = &mut self.directions;
        let allowance_before = out.allowance;
        let out_was_over = out.is_over();
        let back_was_over = back.is_over();

        // `run` returns whether the direction has relayed all that it can for now. If one direction fails, the other
        // still delivers what it can before the reset.
        let out_is_idle = out.run(inner, outer, tools).inspect_err(|_| back.drain_before_reset(outer, inner, tools))?;
        let back_is_idle =
            back.run(outer, inner, tools).inspect_err(|_| out.drain_before_reset(inner, outer, tools))?;

        // A direction that has just reached its end is half-closed.
        match (out.is_over(), back.is_over()) {
            (true, true) => return Ok(ProxyOutcome::Over),
            (true, _) if !out_was_over => shutdown(&outer.socket, Shutdown::Write)?,
            (_, true) if !back_was_over => shutdown(&inner.socket, Shutdown::Write)?,
            _ => {}
        }

        // More bytes may wait behind an allowance that has just been used up. Edge-triggered epoll does not report them
        // again, so another run must show them to the gate.
        let has_used_up_allowance = out.allowance == Some(0) && allowance_before != Some(0);
        Ok(if out_is_idle && back_is_idle && !has_used_up_allowance {
            ProxyOutcome::Waits
        } else {
            ProxyOutcome::Again
        })
    }

    /// Prepares for the container's end. Returns how many of its bytes the peer outside has yet to acknowledge, or
    /// `None` if there is nothing to wait for, not even the container's FIN.
    pub(super) fn flush(&self) -> Option<u64> {
        let inner = self.inner.as_ref().filter(|_| self.stage == ProxyStage::Open)?;
        let [out, _] = &self.directions;
        let unacknowledged = unacknowledged_bytes(&self.outer.socket);
        if !out.is_over() {
            let unread = ioctl_fionread(&inner.socket).unwrap_or(0);
            return Some(unread + out.backlog_len() as u64 + unacknowledged);
        }

        // The stream is complete. After an RST, the peer could discard what it has acknowledged but not read yet.
        let _ = reset_at_close(&self.outer.socket, false);
        if unacknowledged > 0 { Some(unacknowledged) } else { None }
    }

    /// Describes the connection for the new process, and lists its descriptors.
    pub(super) fn export(&self, flow: EdgeFlowId, now: Instant) -> (HandoverItem, Vec<BorrowedFd<'_>>) {
        let inner = self.inner.as_ref().map(|end| end.socket.as_fd());
        let mut descriptors: Vec<_> = [self.outer.socket.as_fd()].into_iter().chain(inner).collect();
        let directions = self.directions.each_ref().map(|direction| direction.give(&mut descriptors));
        let ProxyConnection { origin, stage, .. } = *self;

        let age = now.saturating_duration_since(self.since);
        let inner = inner.is_some();
        let connection = Box::new(handover::HandoverConnection { flow, origin, stage, age, inner, ways: directions });
        let item = match self.gate.as_ref().map(|gate| gate.inspector.clone()) {
            None => HandoverItem::Connection(connection),
            Some(inspector) => {
                let allowance = self.directions[0].allowance.unwrap_or(0);
                HandoverItem::InspectedConnection { connection, inspector, allowance }
            }
        };
        (item, descriptors)
    }

    /// Takes a connection from the old process. `None` if a descriptor is missing.
    pub(super) fn import(
        given: handover::HandoverConnection,
        descriptors: &mut impl Iterator<Item = OwnedFd>,
        now: Instant,
        tools: &mut RelayBuffers,
    ) -> Option<ProxyConnection> {
        let handover::HandoverConnection { origin, stage, age, inner: has_inner, ways: [out, back], .. } = given;

        // The descriptors come in the order of `export`: the two sockets, and then those of each direction.
        let outer = import_socket(descriptors.next()?);
        let inner = if has_inner { Some(import_socket(descriptors.next()?)) } else { None };
        let out = RelayDirection::take(out, descriptors, &mut tools.pipes)?;
        let directions = [out, RelayDirection::take(back, descriptors, &mut tools.pipes)?];

        let port = address(&outer.socket).map(|at| at.port());
        let preserves_port = matches!(origin, EdgeFlowOrigin::Container { from, .. } if Some(from.at.port()) == port);

        let mut connection = ProxyConnection::new(origin, stage, outer, inner, ago(now, age));
        connection.directions = directions;
        connection.preserves_port = preserves_port;
        // A socket that is full reports no event.
        connection.peer.has_data();
        Some(connection)
    }

    /// Closes both sockets: with an RST if `reset`, otherwise with a FIN.
    pub(super) fn close(mut self, reset: bool, tools: &mut RelayBuffers) {
        for direction in &mut self.directions {
            direction.close(&mut tools.pipes);
        }

        // All sockets begin with SO_LINGER 0.
        if !reset {
            let inner = self.inner.as_ref().map(|end| &end.socket);
            for socket in inner.into_iter().chain([&self.outer.socket]) {
                // This fails only for a socket that is closed already.
                let _ = reset_at_close(socket, false);
            }
        }
    }
}

/// Takes a socket of the old process.
fn import_socket(socket: OwnedFd) -> RelaySocket {
    // epoll reports a socket's present readiness when it is registered.
    RelaySocket::new(socket, false)
}

/// Why a non-blocking connect(2) has failed (SO_ERROR). An unknown reason counts as a timeout.
fn connect_error(socket: &OwnedFd) -> Errno {
    match sockopt::socket_error(socket) {
        Ok(Err(error)) => error,
        _ => Errno::TIMEDOUT,
    }
}
