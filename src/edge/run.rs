//! The epoll loop of the edge process.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use mio::Events;
use mio::event::Event;

use super::inbox::{BATCH, Inbox};
use super::shared::{Shared, Source};
use super::state::Edge;
use crate::core::edge::message::{EdgeQuotaReached, EdgeReport};

/// How often timeouts are checked.
const SWEEP: Duration = Duration::from_secs(1);
/// The pause before reports are sent again to a daemon whose socket is full.
const RETRY: Duration = Duration::from_millis(10);
/// The process ends when it has had no daemon and no flow for so long.
const IDLE: Duration = Duration::from_secs(2);
/// The same with published ports: their clients can wait for the next daemon.
const LISTENING: Duration = Duration::from_secs(60);
/// Batches of datagrams that one socket may relay before the next socket has its turn.
const TURN: usize = 4;

impl Edge {
    /// Runs until [`EdgeOrder::Stop`](crate::core::edge::message::EdgeOrder::Stop), a handover, or the idle timeout.
    pub(super) fn run(mut self) -> io::Result<()> {
        self.watch()?;
        let mut events = Events::with_capacity(1024);
        let (mut swept, mut needed, mut more) = (self.shared.now, self.shared.now, false);
        while !self.stopped && self.shared.now.duration_since(needed) < self.patience() {
            let wait = match more {
                true => Duration::ZERO,
                false if self.shared.link.is_stuck() => RETRY,
                false => SWEEP,
            };
            match self.poll.poll(&mut events, Some(wait)) {
                Err(e) if e.kind() != io::ErrorKind::Interrupted => return Err(e),
                _ => {}
            }
            self.shared.now = Instant::now();
            events.iter().for_each(|event| self.event(event));
            more = self.go_on();
            let sweep = self.shared.now.duration_since(swept) >= SWEEP;
            if sweep {
                swept = self.shared.now;
                self.sweep();
            }
            if let Some(next) = self.next.take()
                && self.hand_over(next)
            {
                tracing::info!("the new edge process has taken over");
                return Ok(());
            }
            if self.is_needed() {
                needed = self.shared.now;
            }
            self.shared.link.flush(sweep);
        }
        let why = if self.stopped { "the daemon says so" } else { "nobody needs it" };
        tracing::info!("the edge process ends: {why}");
        Ok(())
    }

    fn watch(&mut self) -> io::Result<()> {
        self.shared.watch(&self.shared.link.listener.as_raw_fd(), Source::Daemons)?;
        for (family, inside) in self.inside.iter().enumerate() {
            self.shared.watch(&inside.listener, Source::Arrivals(family))?;
            self.shared.watch(&inside.datagrams, Source::Datagrams(family))?;
        }
        let mut sockets = self.pings.sockets.iter().enumerate();
        sockets.try_for_each(|(family, socket)| self.shared.watch(socket, Source::Icmp(family)))
    }

    fn event(&mut self, event: &Event) {
        let shared = &mut self.shared;
        match Source::of(event.token()) {
            Source::Daemons => self.greet(),
            Source::Daemon => self.obey(),
            Source::Arrivals(family) => self.tcp.arrive(&self.inside[family].listener, shared),
            Source::Listener(number) => self.listeners.event(number),
            Source::Outer(flow) => self.tcp.event(flow, false, event, shared),
            Source::Inner(flow) => self.tcp.event(flow, true, event, shared),
            Source::Icmp(family) => self.pings.hear(family, shared),
            source @ Source::Port(number) => {
                if event.is_error() {
                    self.datagrams.report_errors(number, shared);
                }
                self.pass(source);
            }
            source @ Source::Datagrams(_) => self.pass(source),
        }
    }

    /// Continues the work that was cut short for fairness: edge-triggered epoll does not report it again. Returns
    /// whether there is still more.
    fn go_on(&mut self) -> bool {
        self.tcp.go_on(&mut self.shared);
        for source in std::mem::take(&mut self.full) {
            self.pass(source);
        }
        let clients = self.listeners.accept(&mut self.tcp, &mut self.inside, &mut self.shared);
        self.tcp.call(&mut self.shared);
        clients || self.tcp.is_busy() || !self.full.is_empty()
    }

    /// Relays the datagrams that wait at a socket.
    fn pass(&mut self, source: Source) {
        // The orders that arrive meanwhile need the rest of `self`.
        let mut inbox = std::mem::take(&mut self.inbox);
        let batches = (0..TURN).map_while(|_| self.pass_batch(source, &mut inbox));
        if batches.last() == Some(BATCH) {
            self.full.push(source);
        }
        self.inbox = inbox;
    }

    /// Relays one batch, and returns its length. `None` if there was nothing.
    fn pass_batch(&mut self, source: Source, inbox: &mut Inbox) -> Option<usize> {
        let socket = match source {
            Source::Datagrams(family) => &self.inside.get(family)?.datagrams,
            Source::Port(number) => &self.datagrams.ports.get(number)?.socket,
            _ => return None,
        };
        let (arrivals, drops) = inbox.receive(socket).ok()?;
        self.shared.shortages.note_batch(source.token(), arrivals.len(), drops);
        if let Source::Port(number) = source {
            let inside: Vec<&OwnedFd> = self.inside.iter().map(|i| &i.datagrams).collect();
            self.datagrams.send_in(number, &arrivals, &inside, &mut self.shared);
        } else {
            // A datagram comes by the TAP, and can overtake its `EdgeOrder::Relay`.
            if !arrivals.iter().all(|arrival| self.datagrams.knows(arrival)) {
                self.obey();
            }
            self.datagrams.send_out(&arrivals, &mut self.shared);
        }
        Some(arrivals.len())
    }

    fn sweep(&mut self) {
        self.tcp.sweep(&mut self.shared);
        self.datagrams.sweep(&mut self.shared);
        self.pings.sweep(&mut self.shared);
        self.listeners.retry();
        self.shared.retry_unwatched();
        self.tell_full();
        for shortage in self.shared.shortages.take() {
            self.shared.link.tell_alone(&EdgeReport::Shortage(shortage));
        }
        for inside in &self.inside {
            self.tcp.arrive(&inside.listener, &mut self.shared);
        }
    }

    /// Tells the daemon who has the most flows, if a quota has refused one.
    fn tell_full(&mut self) {
        let Shared { shares, link, .. } = &mut self.shared;
        for (shares, udp) in [(shares, false), (&mut self.datagrams.shares, true)] {
            let most = shares.most().try_into().unwrap_or(u32::MAX);
            for by in shares.greediest() {
                link.tell_alone(&EdgeReport::Full(EdgeQuotaReached { by, most, udp }));
            }
        }
    }

    fn is_needed(&self) -> bool {
        self.shared.link.daemon.is_some() || !self.shared.shares.is_empty() || self.datagrams.has_flows()
    }

    fn patience(&self) -> Duration {
        let listens = !self.listeners.is_empty() || self.datagrams.ports.has_listeners();
        if listens { LISTENING } else { IDLE }
    }
}
