//! The epoll loop of the edge process.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use mio::Events;
use mio::event::Event;

use super::shared::{EdgeContext, EdgeEventSource};
use super::state::EdgeState;
use super::udp_recv::{UDP_PROXY_RECV_BATCH, UdpRecvBuffers};
use crate::core::edge::message::{EdgeQuotaReached, EdgeReport};
use crate::sys::batching::Batching;

/// How often timeouts are checked.
const EDGE_SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// The pause before reports are sent again to a daemon whose socket is full.
const REPORT_RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// The process ends when it has had no daemon and no flow for so long.
const EDGE_IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// The idle timeout of a process with published ports: their clients can wait for the next daemon.
const EDGE_IDLE_TIMEOUT_WITH_PORTS: Duration = Duration::from_secs(60);
/// Batches of datagrams that one socket may relay before the next socket has its turn.
const UDP_BATCHES_PER_TURN: usize = 4;
/// A single client causes about one event for each wait.
const MIN_EVENTS_PER_BATCH: usize = 2;

impl EdgeState {
    /// The event loop of the edge process. Runs until the daemon orders it to stop, until a new edge process has taken
    /// over its sockets, or until it has had neither a daemon nor flows for the idle timeout.
    pub(super) fn run(mut self) -> io::Result<()> {
        // Register the process's sockets with epoll.
        self.watch()?;
        let mut events = Events::with_capacity(1024);
        let mut batching = Batching::new(MIN_EVENTS_PER_BATCH);
        let mut last_sweep = self.shared.now;
        let mut last_needed = self.shared.now;
        let mut has_more_work = false;

        while !self.stopped && self.shared.now.duration_since(last_needed) < self.idle_timeout() {
            let timeout = self.poll_timeout(has_more_work);
            if let Err(e) = batching.wait(Some(timeout), |timeout| self.poll.poll(&mut events, timeout))
                && e.kind() != io::ErrorKind::Interrupted
            {
                return Err(e);
            }

            self.shared.now = Instant::now();
            for event in &events {
                self.event(event);
                batching.add_items(1);
            }
            // Continue the work that was cut short for fairness, which edge-triggered epoll does not report again.
            has_more_work = self.resume();

            // The periodic sweep expires idle flows and connections that were not set up in time.
            let is_sweep_due = self.shared.now.duration_since(last_sweep) >= EDGE_SWEEP_INTERVAL;
            if is_sweep_due {
                last_sweep = self.shared.now;
                self.sweep();
            }

            // The daemon has ordered a handover to a new process. If that fails, this one goes on.
            if let Some(next_process) = self.next.take()
                && self.hand_over(next_process)
            {
                tracing::info!("the new edge process has taken over");
                return Ok(());
            }

            if self.is_needed() {
                last_needed = self.shared.now;
            }
            // Send the queued reports to the daemon: at once if one is urgent, and otherwise with each sweep.
            self.shared.link.flush(is_sweep_due);
        }

        let why = if self.stopped { "the daemon told it to stop" } else { "it is no longer needed" };
        tracing::info!("the edge process is exiting: {why}");
        Ok(())
    }

    /// How long epoll may wait: until the next sweep, retry of reports, or look at a keepalive's answer.
    fn poll_timeout(&self, has_more_work: bool) -> Duration {
        if has_more_work {
            return Duration::ZERO;
        }
        let timeout = if self.shared.link.is_stuck() { REPORT_RETRY_INTERVAL } else { EDGE_SWEEP_INTERVAL };
        match self.tcp.next_poll() {
            Some(at) => timeout.min(at.saturating_duration_since(self.shared.now)),
            None => timeout,
        }
    }

    fn watch(&mut self) -> io::Result<()> {
        self.shared.watch(&self.shared.link.listener.as_raw_fd(), EdgeEventSource::Daemons)?;
        for (family, inside) in self.inside.iter().enumerate() {
            self.shared.watch(&inside.listener, EdgeEventSource::Arrivals(family))?;
            self.shared.watch(&inside.datagrams, EdgeEventSource::Datagrams(family))?;
        }
        let mut sockets = self.pings.sockets.iter().enumerate();
        sockets.try_for_each(|(family, socket)| self.shared.watch(socket, EdgeEventSource::Icmp(family)))
    }

    fn event(&mut self, event: &Event) {
        let shared = &mut self.shared;
        match EdgeEventSource::of(event.token()) {
            EdgeEventSource::Daemons => self.greet(),
            EdgeEventSource::Daemon => self.read_orders(),
            EdgeEventSource::Arrivals(family) => self.tcp.accept_inner(&self.inside[family].listener, shared),
            EdgeEventSource::Listener(number) => self.listeners.event(number),
            EdgeEventSource::Outer(flow) => self.tcp.event(flow, false, event, shared),
            EdgeEventSource::Inner(flow) => self.tcp.event(flow, true, event, shared),
            EdgeEventSource::Icmp(family) => self.pings.receive(family, shared),
            source @ EdgeEventSource::Port(number) => {
                if event.is_error() {
                    self.datagrams.report_errors(number, None, shared);
                }
                self.pass(source);
            }
            source @ EdgeEventSource::Datagrams(_) => self.pass(source),
        }
    }

    /// Continues the work that was cut short for fairness: edge-triggered epoll does not report it again. Returns
    /// whether there is still more.
    fn resume(&mut self) -> bool {
        self.tcp.resume(&mut self.shared);
        for source in std::mem::take(&mut self.full) {
            self.pass(source);
        }
        let clients = self.listeners.accept(&mut self.tcp, &mut self.datagrams, &mut self.inside, &mut self.shared);
        self.tcp.connect_inner(&mut self.shared);
        clients || self.tcp.is_busy() || !self.full.is_empty()
    }

    /// Relays the datagrams that wait at a socket.
    fn pass(&mut self, source: EdgeEventSource) {
        // The orders that arrive meanwhile need the rest of `self`.
        let mut inbox = std::mem::take(&mut self.inbox);
        let batches = (0..UDP_BATCHES_PER_TURN).map_while(|_| self.pass_batch(source, &mut inbox));
        if batches.last() == Some(UDP_PROXY_RECV_BATCH) {
            self.full.push(source);
        }
        self.inbox = inbox;
    }

    /// Relays one batch of datagrams from an outer socket to the containers, or from the inner socket to the outside.
    /// Returns its length, or `None` if there was nothing.
    fn pass_batch(&mut self, source: EdgeEventSource, inbox: &mut UdpRecvBuffers) -> Option<usize> {
        let socket = match source {
            EdgeEventSource::Datagrams(family) => &self.inside.get(family)?.datagrams,
            EdgeEventSource::Port(number) => &self.datagrams.ports.get(number)?.socket,
            _ => return None,
        };
        let arrivals = inbox.receive(socket).ok()?;

        if let EdgeEventSource::Port(number) = source {
            self.datagrams.ports.record_batch(number, &arrivals);
            let inside: Vec<&OwnedFd> = self.inside.iter().map(|sockets| &sockets.datagrams).collect();
            self.datagrams.send_in(number, &arrivals, &inside, &mut self.shared);
        } else if let EdgeEventSource::Datagrams(family) = source {
            self.inside[family].drops.record_batch(arrivals.len());
            // A datagram comes by the TAP, and can overtake its `EdgeOrder::Relay`.
            if !arrivals.iter().all(|arrival| self.datagrams.knows(arrival)) {
                self.read_orders();
            }
            self.datagrams.send_out(&arrivals, &mut self.shared);
        }
        Some(arrivals.len())
    }

    fn sweep(&mut self) {
        self.tcp.sweep(&mut self.shared);
        self.datagrams.sweep(&mut self.shared);
        self.fit_udp_ports();
        self.pings.sweep(&mut self.shared);
        self.listeners.retry();
        self.shared.retry_unwatched();
        self.tell_full();
        self.report_port_room();
        self.report_udp_drops();
        for shortage in self.shared.shortages.take() {
            self.shared.link.report(&EdgeReport::Shortage(shortage));
        }
        for inside in &self.inside {
            self.tcp.accept_inner(&inside.listener, &mut self.shared);
        }
    }

    fn report_udp_drops(&mut self) {
        self.datagrams.ports.count_drops(&mut self.shared);
        for inside in &mut self.inside {
            inside.drops.sample(&inside.datagrams, &mut self.shared.shortages);
        }
        if let Some(report) = self.shared.shortages.take_drops() {
            self.shared.link.report(&report);
        }
    }

    /// Tells the daemon who has the most flows, if a quota has refused one, or has evicted one that was in use.
    fn tell_full(&mut self) {
        let EdgeContext { quotas, link, .. } = &mut self.shared;
        for (quotas, udp) in [(quotas, false), (&mut self.datagrams.flows.quotas, true)] {
            let max = quotas.most().try_into().unwrap_or(u32::MAX);
            for by in quotas.top_users() {
                link.report(&EdgeReport::Full(EdgeQuotaReached { by, most: max, udp }));
            }
        }
        if let Some(full) = self.datagrams.ports.limit_reached.take() {
            link.report(&EdgeReport::Full(full));
        }
    }

    fn is_needed(&self) -> bool {
        self.shared.link.daemon.is_some() || !self.shared.quotas.is_empty() || !self.datagrams.flows.quotas.is_empty()
    }

    fn idle_timeout(&self) -> Duration {
        if self.port_sockets() > 0 { EDGE_IDLE_TIMEOUT_WITH_PORTS } else { EDGE_IDLE_TIMEOUT }
    }
}
