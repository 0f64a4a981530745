//! A shard: one partition of the data plane's state, with its TAPs, receiving socket, switch and lanes, and an epoll
//! for them.
//!
//! One worker at a time gives a shard its turns. Between two turns, another worker can take over, and no frame is lost
//! or reordered: all waiting frames are in queues of the shard.
//!
//! epoll is edge-triggered here, so the shard remembers which sources are ready, and reads one batch from each,
//! round-robin, until all are drained. A batch never waits for more frames, and ends when all of its frames are
//! written.

use std::collections::VecDeque;
use std::io;
use std::ops::ControlFlow;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crossbeam::channel;
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use socket2::Socket;
use tokio::sync::mpsc;

use super::command::{DataplaneEvent, FlowsAndTaps, PendingPeers, ShardCommand};
use super::edge::EdgeLink;
use super::forwarder::{BatchEnd, ShardForwarder};
use super::mailbox::MAILBOX_TOKEN;
use super::shaping::PortLimits;
use super::source_ports::SourcePorts;
use super::tap::Tap;
use crate::core::Now;
use crate::core::connections::ConnectionReport;
use crate::core::plan::{Plan, PortId};
use crate::core::seal::SessionReport;

/// The receiving socket.
const UNDERLAY_TOKEN: Token = Token(usize::MAX - 1);
/// The socket to the edge process. All other tokens are the numbers of ports.
const EDGE_SOCKET_TOKEN: Token = Token(usize::MAX - 2);

/// After this time, a turn begins no other batch, because other shards may wait.
const TURN_TIME_SLICE: Duration = Duration::from_millis(1);

pub(super) struct Shard {
    pub(super) forwarder: ShardForwarder,
    pub(super) poll: Poll,
    receiver: Arc<Socket>,
    receiver_ready: bool,
    edge_ready: bool,
    /// Ports that may have frames, each once, in the order in which they are served.
    ready: VecDeque<PortId>,
    /// By port number: whether the port is in `ready`.
    is_ready: Vec<bool>,
    /// See [`ShardCommand::Halt`].
    halted: bool,
    commands: channel::Receiver<ShardCommand>,
    events: mpsc::Sender<DataplaneEvent>,
    listener: Option<channel::Sender<Vec<u8>>>,
    resolver: Option<mpsc::Sender<(PortId, Vec<u8>)>>,
    prober: Option<mpsc::Sender<Vec<u8>>>,
    observer: Option<mpsc::Sender<Vec<ConnectionReport>>>,
}

impl Shard {
    /// Creates a shard that reads the underlay from `receiver`, and the daemon's commands from `commands`. Fails if the
    /// socket cannot be registered with epoll.
    pub(super) fn new(
        forwarder: ShardForwarder,
        poll: Poll,
        receiver: Arc<Socket>,
        commands: channel::Receiver<ShardCommand>,
        events: mpsc::Sender<DataplaneEvent>,
    ) -> io::Result<Shard> {
        let fd = receiver.as_raw_fd();
        poll.registry().register(&mut SourceFd(&fd), UNDERLAY_TOKEN, Interest::READABLE)?;
        Ok(Shard {
            forwarder,
            poll,
            receiver,
            receiver_ready: false,
            edge_ready: false,
            ready: VecDeque::new(),
            is_ready: Vec::new(),
            halted: false,
            commands,
            events,
            listener: None,
            resolver: None,
            prober: None,
            observer: None,
        })
    }

    /// Marks the sources that [`Shard::poll`] has reported as ready.
    pub(super) fn on_events(&mut self, polled: &Events) {
        for event in polled {
            match event.token() {
                MAILBOX_TOKEN => {}
                UNDERLAY_TOKEN => self.receiver_ready = true,
                EDGE_SOCKET_TOKEN => self.edge_ready = true,
                Token(id) => self.mark_ready(PortId(id as u32)),
            }
        }
    }

    /// When the shard needs a turn, also without an event.
    pub(super) fn due(&self) -> Option<Now> {
        let can_read = !self.halted && (self.receiver_ready || !self.ready.is_empty());
        if can_read || self.forwarder.has_mail() { Some(Now::ZERO) } else { self.forwarder.due() }
    }

    /// Runs one iteration of the event loop of this shard: executes the daemon's commands, runs timers, and forwards a
    /// batch of frames from each source. Returns `Break` when a command has ended the shard.
    pub(super) fn turn(&mut self) -> ControlFlow<()> {
        // Fetch the frames that other shards have handed over, and only then the plan, so that it is at least as new as
        // the one that their senders used.
        self.forwarder.collect();
        let mut plan = self.forwarder.refresh();

        // Most turns forward one request and nothing else, so the clock is read again only after a step that did work.
        // The first reading follows `refresh`, which gives the switch a time too: that time must not go back.
        let began = self.now();
        let mut now = began;

        // Commands come before frames, because the plan may rely on a command that was sent before it.
        while let Ok(command) = self.commands.try_recv() {
            // A command in turn may rely on a plan that was published just before it.
            plan = self.forwarder.refresh();
            self.execute(&plan, command)?;
            now = self.now();
            self.forwarder.flush(&plan, now);
        }

        // Expire old flows and take in news of others first, so that the frames are judged by the current state.
        now = self.update_flows(&plan, now);
        now = self.forward_batches(&plan, now);
        self.work_between_batches(&plan, now);

        // Publish how long the shard was busy, and that it is not stuck.
        let ShardForwarder { shared, shard, .. } = &self.forwarder;
        shared.loads[shard.index()].add(began, now);
        shared.heartbeats[shard.index()].beat();
        ControlFlow::Continue(())
    }

    /// Brings the state up to date by which the turn's frames are judged. Returns the time afterwards.
    #[inline]
    fn update_flows(&mut self, plan: &Plan, mut now: Now) -> Now {
        // Record the DNS answers that containers have got, by which rules for domain names open addresses.
        self.forwarder.record_dns_answers(now);

        if std::mem::take(&mut self.edge_ready) {
            self.read_edge_reports(plan);
            now = self.now();
        }
        if self.forwarder.flows_due().is_some_and(|due| due <= now) {
            self.forwarder.tick_flows(plan, now);
            now = self.now();
        }
        now
    }

    /// Forwards frames from each source that has some. Returns the time afterwards.
    #[inline]
    fn forward_batches(&mut self, plan: &Plan, mut now: Now) -> Now {
        // Frames that a bandwidth limit has delayed come first.
        let until = now + TURN_TIME_SLICE;
        while now < until && self.forwarder.release_shaped(plan, now) {
            now = self.now();
        }

        now = self.receive_from_shards_and_hosts(plan, now);
        now = self.read_taps(plan, now);

        // Frames that are queued for a full uplink come last.
        if self.forwarder.uplink_due().is_some_and(|due| due <= now) {
            self.forwarder.serve_uplink(plan, now);
            now = self.now();
        }
        now
    }

    /// Notifies the ends of refused connections, has the TLS server names that the edge has reported checked against
    /// the rules, runs the timers of encrypted sessions, and passes events to the daemon.
    #[inline]
    fn work_between_batches(&mut self, plan: &Plan, now: Now) {
        self.forwarder.send_policy_notices(plan, now);
        if self.forwarder.switch.outside.has_server_names() {
            self.forwarder.route_server_names(plan, now);
        }
        self.forwarder.tick_sessions(now);
        self.report();
    }

    fn now(&self) -> Now {
        self.forwarder.shared.now()
    }

    /// Reads a batch from each TAP that is ready, for as long as a turn may last. Returns the time afterwards.
    fn read_taps(&mut self, plan: &Plan, mut now: Now) -> Now {
        let until = now + TURN_TIME_SLICE;
        for _ in 0..self.ready.len() {
            if self.halted || now >= until {
                break;
            }
            let Some(id) = self.ready.pop_front() else { break };
            self.is_ready[id.0 as usize] = false;
            match self.forwarder.read(plan, now, id) {
                BatchEnd::More => self.mark_ready(id),
                BatchEnd::Drained => {}
                BatchEnd::Gone => self.lose(id),
            }
            // Other hosts and shards get every other batch, however many containers send.
            now = self.receive_from_shards_and_hosts(plan, self.now());
        }
        now
    }

    /// Forwards a batch from other shards, and one from the underlay. Returns the time afterwards.
    fn receive_from_shards_and_hosts(&mut self, plan: &Plan, mut now: Now) -> Now {
        if self.forwarder.has_handed_frames() {
            self.forwarder.forward_handed_frames(plan);
            now = self.now();
        }
        if self.receiver_ready && !self.halted {
            self.receiver_ready = self.forwarder.receive(plan, now, &self.receiver) == BatchEnd::More;
            now = self.now();
        }
        now
    }

    fn mark_ready(&mut self, id: PortId) {
        let at = id.0 as usize;
        if self.is_ready.len() <= at {
            self.is_ready.resize(at + 1, false);
        }
        if !std::mem::replace(&mut self.is_ready[at], true) {
            self.ready.push_back(id);
        }
    }

    /// Passes the turn's events, DNS queries, probes and reports to the daemon. Never waits for it.
    fn report(&mut self) {
        self.report_events();

        for answer in std::mem::take(&mut self.forwarder.verified) {
            if let Some(listener) = &self.listener {
                // If the queue is full, `network verify` retries.
                let _ = listener.try_send(answer);
            }
        }

        for query in std::mem::take(&mut self.forwarder.dns_queries) {
            if let Some(resolver) = &self.resolver
                && resolver.try_send(query).is_err()
            {
                self.forwarder.counters.names_queue_overflow.add(1);
            }
        }

        for probe in std::mem::take(&mut self.forwarder.probes) {
            if let Some(prober) = &self.prober {
                // If the queue is full, the sender repeats its probe.
                let _ = prober.try_send(probe);
            }
        }

        let reports = self.forwarder.ports.connections.take_reports();
        if !reports.is_empty()
            && let Some(observer) = &self.observer
        {
            // Frames must not wait for a daemon that is seconds behind.
            let _ = observer.try_send(reports);
        }
    }

    /// Sends the turn's [`DataplaneEvent`]s, and flags connections that the daemon has yet to save.
    #[inline]
    fn report_events(&mut self) {
        for port in self.forwarder.ports.write_timer.take_slow() {
            self.tell(DataplaneEvent::PortSlow(port));
        }
        for refusal in self.forwarder.switch.take_refusals() {
            self.tell(DataplaneEvent::Refused(refusal));
        }
        for attempt in self.forwarder.ports.connections.take_denials() {
            self.tell(DataplaneEvent::Denied(attempt));
        }
        if self.forwarder.ports.connections.take_unsaved() {
            self.forwarder.shared.has_unsaved_connections.store(true, Relaxed);
        }
        for full in self.forwarder.switch.outside.take_full() {
            self.tell(DataplaneEvent::EdgeFull(full));
        }
    }

    /// Carries out one command of the daemon in this shard. A command that has a result brings a `reply` channel for
    /// it. Returns `Break` if the command ends the shard.
    fn execute(&mut self, plan: &Plan, command: ShardCommand) -> ControlFlow<()> {
        let now = self.now();
        let forwarder = &mut self.forwarder;
        match command {
            // TAPs.
            ShardCommand::Add(id, tap, limits) => self.add(id, tap, limits),
            ShardCommand::Remove(id, reply) => answer(&reply, self.remove(id)),
            ShardCommand::Suspend(id, reply) => answer(&reply, self.take_tap(id)),
            ShardCommand::Limit(id, limits) => self.set_limits(id, limits),
            ShardCommand::VmStats(id, reply) => answer(&reply, forwarder.ports.tap(id).and_then(Tap::take_vm_stats)),
            ShardCommand::ReachedRates(id, reply) => answer(&reply, forwarder.ports.shapers.reached_rates(now, id)),
            ShardCommand::Capture(queues) => forwarder.ports.captures.all = queues,
            ShardCommand::BigTcp(families) => forwarder.ports.big_tcp = families,
            ShardCommand::WriteFrame(port, frame) => forwarder.ports.write_from_router(now, port, &frame),

            // The underlay.
            ShardCommand::Rebind(receiver, senders) => self.rebind(receiver, senders),
            ShardCommand::Send(to, vni, frame) => forwarder.send(plan, now, to, vni, &frame),
            ShardCommand::PeerTraffic(reply) => answer(&reply, forwarder.outbox.peers.read()),

            // Encrypted sessions with other hosts. `seal()` is their state, and `None` in all but the common shard.
            ShardCommand::SetPeers(pending) => self.configure_peers(now, &pending),
            ShardCommand::RenewKeys(generation, secret) => {
                if let Some(seal) = forwarder.seal() {
                    seal.renew(now, generation, *secret);
                }
            }
            ShardCommand::Reconnect(vtep) => {
                if let Some(seal) = forwarder.seal() {
                    seal.reconnect(now, vtep);
                }
            }
            ShardCommand::LocalAddresses(addresses) => {
                if let Some(seal) = forwarder.seal() {
                    seal.set_local_addresses(now, addresses);
                }
            }
            ShardCommand::Sessions(reply) => answer(&reply, self.report_sessions(now)),

            // The daemon registers the channels on which it wants to receive these four kinds of messages.
            ShardCommand::VerifyReplies(listener) => self.listener = Some(listener),
            ShardCommand::DnsQueries(resolver) => self.resolver = Some(resolver),
            ShardCommand::Probes(prober) => self.prober = Some(prober),
            ShardCommand::Reports(observer) => self.observer = Some(observer),

            // The load balancer's flows, through virtual IPs.
            ShardCommand::Flows(vni, backends, reply) => answer(&reply, forwarder.switch.flows(vni, &backends)),
            ShardCommand::ResetFlows(vni, backends) => forwarder.switch.reset_flows(vni, &backends),
            ShardCommand::DirectClients(reply) => answer(&reply, forwarder.switch.direct_clients(now)),
            ShardCommand::StandInUses(reply) => answer(&reply, forwarder.switch.stand_in_uses()),
            ShardCommand::SaveFlows(limit, reply) => {
                answer(&reply, forwarder.switch.checkpoint_flows(limit, now));
            }
            ShardCommand::RestoreFlows(flows, elapsed, reply) => {
                answer(&reply, forwarder.switch.restore_flows(&flows, elapsed, now));
            }

            // The firewall's connection tracking.
            ShardCommand::Connections(from, reply) => answer(&reply, forwarder.connections(now, from)),
            ShardCommand::Accepted(port, table, reply) => {
                answer(&reply, forwarder.ports.connections.accepted(now, port, table));
            }
            ShardCommand::ResetAccepted(port, table, reply) => {
                answer(&reply, forwarder.ports.connections.reset_accepted(plan, now, port, table));
            }
            ShardCommand::SaveConnections(budget, reply) => answer(&reply, self.save_connections(plan, now, budget)),
            ShardCommand::RestoreConnections(saved, elapsed) => {
                forwarder.ports.connections.restore(saved, elapsed);
                forwarder.ports.adopt_saved_connections(now);
            }

            // The socket to the edge process.
            ShardCommand::SetEdge(link) => self.replace_edge(plan, link),

            // The shard itself. While it is halted, it reads neither TAPs nor the underlay.
            ShardCommand::Halt(reply) => {
                self.halted = true;
                answer(&reply, ());
            }
            ShardCommand::Resume => self.halted = false,
            // `End` hands the flows and TAPs back, for a restart. `Stop` saves nothing.
            ShardCommand::End(reply) => {
                answer(&reply, self.end(plan));
                return ControlFlow::Break(());
            }
            ShardCommand::Stop => return ControlFlow::Break(()),
        }
        ControlFlow::Continue(())
    }

    fn set_limits(&mut self, id: PortId, limits: PortLimits) {
        self.forwarder.ports.shapers.set(id, limits);
        // The new limits may end a pause. epoll is edge-triggered, and does not report waiting frames again.
        self.mark_ready(id);
    }

    /// Takes the latest list of peers out of `pending`, and makes encrypted sessions with them.
    fn configure_peers(&mut self, now: Now, pending: &PendingPeers) {
        if let Some((seal, config)) = self.forwarder.seal().zip(pending.take()) {
            seal.configure(now, *config);
        }
    }

    /// The state of all encrypted sessions. Empty in all but the common shard.
    fn report_sessions(&mut self, now: Now) -> Vec<SessionReport> {
        // Send new keys to the other shards first: they must have them before the report shows the session.
        self.forwarder.tick_sessions(now);
        self.forwarder.seal().map(|seal| seal.report(now)).unwrap_or_default()
    }

    /// Serializes the containers' connections for the next daemon. With a `budget` (a number of entries), only
    /// containers that have firewall rules are saved.
    fn save_connections(&mut self, plan: &Plan, now: Now, budget: Option<usize>) -> Vec<u8> {
        // Rules for domain names allow the addresses in DNS answers. Record pending ones, so that they are saved too.
        self.forwarder.record_dns_answers(now);
        let ports = self.forwarder.ports.ids().filter(|port| budget.is_none() || plan.policy(*port).is_some());
        self.forwarder.ports.connections.save(plan, now, budget.unwrap_or(usize::MAX), ports)
    }

    fn replace_edge(&mut self, plan: &Plan, link: Option<EdgeLink>) {
        // Read the old socket once more. If the old process has died and this shard has not noticed yet, that resets
        // the connections that went through it.
        self.read_edge_reports(plan);
        self.set_edge(link);
    }

    fn end(&mut self, plan: &Plan) -> FlowsAndTaps {
        // A slow container must not delay the restart.
        let until = self.now() + 20 * TURN_TIME_SLICE;
        while self.forwarder.has_mail() && self.now() < until {
            self.forwarder.collect();
            self.forwarder.forward_handed_frames(plan);
        }
        (self.forwarder.switch.save_flows(self.now()), self.forwarder.ports.take_all())
    }

    fn rebind(&mut self, receiver: Arc<Socket>, senders: Arc<SourcePorts>) {
        let before = self.receiver.as_raw_fd();
        // Fails only if the socket is not registered.
        let _ = self.poll.registry().deregister(&mut SourceFd(&before));
        let fd = receiver.as_raw_fd();
        let mut source = SourceFd(&fd);
        if let Err(e) = self.poll.registry().register(&mut source, UNDERLAY_TOKEN, Interest::READABLE) {
            tracing::error!("cannot register the VXLAN socket with epoll: {e}");
        }
        self.forwarder.outbox.sender.rebind(receiver.clone(), senders);
        self.receiver = receiver;
        self.receiver_ready = true;
    }

    fn set_edge(&mut self, link: Option<EdgeLink>) {
        if let Some(before) = self.forwarder.set_edge(link) {
            let _ = self.poll.registry().deregister(&mut SourceFd(&before.as_raw_fd()));
        }
        let Some(fd) = self.forwarder.edge.as_ref().map(EdgeLink::as_raw_fd) else { return };
        let interest = Interest::READABLE | Interest::WRITABLE;
        if let Err(e) = self.poll.registry().register(&mut SourceFd(&fd), EDGE_SOCKET_TOKEN, interest) {
            tracing::error!("cannot register the edge process's socket with epoll: {e}");
        }
        // Reports that arrived before the registration cause no event.
        self.edge_ready = true;
    }

    fn read_edge_reports(&mut self, plan: &Plan) {
        let now = self.now();
        if self.forwarder.read_edge_reports(plan, now).is_err() {
            self.forwarder.switch.outside.lose_edge(now);
            self.set_edge(None);
            self.tell(DataplaneEvent::EdgeGone);
        }
    }

    fn add(&mut self, id: PortId, tap: Tap, limits: PortLimits) {
        // A suspended port has no TAP, and keeps its container's connections.
        if self.forwarder.ports.tap(id).is_some() {
            self.remove(id);
        }

        let token = Token(id.0 as usize);
        let fd = tap.as_raw_fd();
        match self.poll.registry().register(&mut SourceFd(&fd), token, Interest::READABLE) {
            Ok(()) => {
                self.forwarder.ports.insert(id, tap);
                self.forwarder.ports.shapers.set(id, limits);
                let now = self.now();
                self.forwarder.ports.adopt_saved_connections(now);
                self.mark_ready(id);
            }
            Err(e) => {
                tracing::error!("cannot register the TAP of port {} with epoll: {e}", id.0);
                self.tell(DataplaneEvent::PortGone(id));
            }
        }
    }

    fn remove(&mut self, id: PortId) -> Option<Tap> {
        self.forwarder.forget_container(self.now(), id);
        self.take_tap(id)
    }

    /// Stops serving a TAP, and keeps what is known of its container.
    fn take_tap(&mut self, id: PortId) -> Option<Tap> {
        let tap = self.forwarder.ports.remove(id)?;
        // close(2) does not remove a TAP from epoll while another process has a duplicate descriptor. Deregistering
        // fails only if the TAP is not registered.
        let _ = self.poll.registry().deregister(&mut SourceFd(&tap.as_raw_fd()));
        Some(tap)
    }

    fn lose(&mut self, id: PortId) {
        self.remove(id);
        self.tell(DataplaneEvent::PortGone(id));
    }

    fn tell(&self, event: DataplaneEvent) {
        if let Err(e) = self.events.try_send(event) {
            tracing::error!("cannot pass the event {:?} to the daemon: its queue is full or closed", e.into_inner());
        }
    }
}

fn answer<T>(reply: &channel::Sender<T>, value: T) {
    // An error means that the caller no longer waits.
    let _ = reply.send(value);
}
