//! The worker: one thread that reads batches from TAPs and from the underlay
//! and writes them to the other side.
//!
//! The worker waits in epoll until a source is readable. Readiness is edge-triggered, so the worker
//! remembers which sources are ready, and reads one batch from each in turn until all are empty. A
//! batch never waits for more frames, and ends when all of its frames are written.

use std::io;
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use crossbeam::channel;
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use socket2::Socket;
use tokio::sync::mpsc;
use zeroize::Zeroizing;

use super::busy_poll::BusyPoll;
use super::edge::Link;
use super::forwarder::{Batch, Forwarder};
use super::tap::Tap;
use crate::core::edge::message::Full;
use crate::core::plan::{Plan, PortId};
use crate::core::seal;
use crate::core::switch::RefusedPacket;
use crate::core::traffic::Traffic;
use crate::wire::vxlan::Vni;

/// The waker of the command channel.
pub(super) const COMMANDS: Token = Token(usize::MAX);
/// The receiving socket. All other tokens are the numbers of ports.
const UNDERLAY: Token = Token(usize::MAX - 1);

/// The socket to the edge process.
const EDGE: Token = Token(usize::MAX - 2);

/// The serialized flows and the TAPs of a worker that has ended.
pub(super) type Left = (Vec<u8>, Vec<(PortId, Tap)>);

/// News from the worker for the daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The port's interface is gone: somebody deleted it or its namespace. The worker no longer
    /// reads it.
    PortGone(PortId),
    /// The container at this port receives slowly, and delays the others.
    PortSlow(PortId),
    /// The edge process has ended.
    EdgeGone,
    /// The edge process refuses flows, or ends old ones early.
    EdgeFull(Full),
    /// A container's packets to the outside are dropped. At most one event for each container and
    /// reason every ten seconds.
    Refused(RefusedPacket),
}

/// Orders from the daemon.
pub(super) enum Command {
    /// Serve this TAP.
    Add(PortId, Tap),
    /// Give the TAP back, if there is one.
    Remove(PortId, channel::Sender<Option<Tap>>),
    /// Make sessions with these hosts.
    SetPeers(Box<seal::Config>),
    /// Receive with this socket, and send with the others.
    Rebind(Arc<Socket>, Vec<Socket>),
    /// Forget all sessions and keys.
    RenewKeys(u64, Zeroizing<[u8; 32]>),
    /// Send a frame of a network to a VTEP.
    Send(IpAddr, Vni, Vec<u8>),
    /// Send returned frames of `network verify` to this channel.
    Hear(channel::Sender<Vec<u8>>),
    /// Send DNS questions to this channel.
    Questions(mpsc::Sender<(PortId, Vec<u8>)>),
    /// Send other hosts' probes to this channel.
    Probes(mpsc::Sender<Vec<u8>>),
    /// Write a frame to a TAP.
    Answer(PortId, Vec<u8>),
    /// Report the state of all sessions.
    Sessions(channel::Sender<Vec<seal::SessionReport>>),
    /// Report the traffic with each VTEP.
    PeerTraffic(channel::Sender<Vec<(IpAddr, Traffic)>>),
    /// Count the open flows to these backends.
    Flows(Vni, Vec<IpAddr>, channel::Sender<u64>),
    /// Reset all flows to these backends.
    ResetFlows(Vni, Vec<IpAddr>),
    /// Serialize all flows for the next daemon.
    SaveFlows(channel::Sender<Vec<u8>>),
    /// Use this socket to the edge process, or none.
    SetEdge(Option<Link>),
    /// Serialize all flows for the next daemon, give all TAPs back, and stop the thread.
    End(channel::Sender<Left>),
    /// Stop the thread.
    Stop,
}

/// The thread's loop and what wakes it.
pub(super) struct Worker {
    forwarder: Forwarder,
    receiver: Arc<Socket>,
    receiver_ready: bool,
    /// Ports that may have frames, each once, in the order in which they are served.
    ready: Vec<PortId>,
    plan: Arc<ArcSwap<Plan>>,
    /// The plan that the switch last saw.
    known: Arc<Plan>,
    poll: Poll,
    busy_poll: BusyPoll,
    commands: channel::Receiver<Command>,
    events: mpsc::Sender<Event>,
    listener: Option<channel::Sender<Vec<u8>>>,
    resolver: Option<mpsc::Sender<(PortId, Vec<u8>)>>,
    prober: Option<mpsc::Sender<Vec<u8>>>,
    started: Instant,
}

impl Worker {
    /// Fails if the socket cannot be polled.
    pub(super) fn new(
        forwarder: Forwarder,
        receiver: Arc<Socket>,
        plan: Arc<ArcSwap<Plan>>,
        poll: Poll,
        commands: channel::Receiver<Command>,
        events: mpsc::Sender<Event>,
    ) -> io::Result<Worker> {
        let fd = receiver.as_raw_fd();
        poll.registry().register(&mut SourceFd(&fd), UNDERLAY, Interest::READABLE)?;
        Ok(Worker {
            forwarder,
            receiver,
            receiver_ready: true,
            ready: Vec::new(),
            known: plan.load_full(),
            plan,
            poll,
            busy_poll: BusyPoll::new(),
            commands,
            events,
            listener: None,
            resolver: None,
            prober: None,
            started: Instant::now(),
        })
    }

    /// Runs until told to stop.
    pub(super) fn run(mut self) {
        let mut polled = Events::with_capacity(256);
        loop {
            let patience = self.patience();
            match self.busy_poll.wait(&mut self.poll, &mut polled, patience) {
                Ok(()) => {}
                Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
                Err(e) => return tracing::error!("the data plane cannot wait for frames: {e}"),
            }
            for event in &polled {
                match event.token() {
                    COMMANDS if self.obey().is_break() => return,
                    COMMANDS => {}
                    UNDERLAY => self.receiver_ready = true,
                    EDGE => self.hear_edge(),
                    Token(id) => self.mark_ready(PortId(id as u32)),
                }
            }
            self.turn();
            self.forwarder.converse(self.started.elapsed());
            for port in self.forwarder.ports.watch.take_slow() {
                self.tell(Event::PortSlow(port));
            }
            for refusal in self.forwarder.switch.take_refusals() {
                self.tell(Event::Refused(refusal));
            }
            for full in self.forwarder.switch.outside.take_full() {
                self.tell(Event::EdgeFull(full));
            }
            for answer in self.forwarder.take_verified() {
                // `network verify` repeats frames without an answer.
                let _ = self.listener.as_ref().map(|listener| listener.try_send(answer));
            }
            for question in self.forwarder.take_questions() {
                // Clients repeat a question that is lost.
                let _ = self.resolver.as_ref().map(|resolver| resolver.try_send(question));
            }
            for probe in self.forwarder.take_probes() {
                // The sender repeats a probe without an answer.
                let _ = self.prober.as_ref().map(|prober| prober.try_send(probe));
            }
        }
    }

    /// How long the worker may sleep: until the next timer, or forever.
    fn patience(&mut self) -> Option<Duration> {
        if self.receiver_ready || !self.ready.is_empty() {
            return Some(Duration::ZERO);
        }
        let due = self.forwarder.due()?;
        Some(due.saturating_sub(self.started.elapsed()))
    }

    /// One batch from each source that is ready.
    fn turn(&mut self) {
        let plan = self.plan.load_full();
        if !Arc::ptr_eq(&plan, &self.known) {
            self.forwarder.replan(&plan, self.started.elapsed());
            self.known = plan.clone();
        }
        self.forwarder.look_after_flows(&plan, self.started.elapsed());
        self.receive(&plan);
        for id in std::mem::take(&mut self.ready) {
            match self.forwarder.read(&plan, self.started.elapsed(), id) {
                Batch::More => self.ready.push(id),
                Batch::Dry => {}
                Batch::Gone => self.lose(id),
            }
            // The underlay gets every other turn, however many containers send.
            self.receive(&plan);
        }
    }

    /// Reads a batch from the underlay if its socket may have datagrams.
    fn receive(&mut self, plan: &Plan) {
        if self.receiver_ready {
            let now = self.started.elapsed();
            self.receiver_ready = self.forwarder.receive(plan, now, &self.receiver) == Batch::More;
        }
    }

    fn mark_ready(&mut self, id: PortId) {
        if !self.ready.contains(&id) {
            self.ready.push(id);
        }
    }

    fn obey(&mut self) -> ControlFlow<()> {
        while let Ok(command) = self.commands.try_recv() {
            match command {
                Command::Add(id, tap) => self.add(id, tap),
                Command::Remove(id, done) => {
                    // An error means that the caller no longer waits.
                    let _ = done.send(self.remove(id));
                }
                Command::SetPeers(config) => {
                    let now = self.started.elapsed();
                    self.forwarder.seal().configure(now, *config);
                }
                Command::Rebind(receiver, senders) => self.rebind(receiver, senders),
                Command::RenewKeys(generation, secret) => {
                    let now = self.started.elapsed();
                    self.forwarder.seal().renew(now, generation, *secret);
                }
                Command::Send(to, vni, frame) => {
                    let plan = self.plan.load();
                    self.forwarder.send(&plan, self.started.elapsed(), to, vni, &frame);
                }
                Command::Hear(listener) => self.listener = Some(listener),
                Command::Questions(resolver) => self.resolver = Some(resolver),
                Command::Probes(prober) => self.prober = Some(prober),
                Command::Answer(port, frame) => self.forwarder.ports.answer(port, &frame),
                Command::Sessions(asker) => {
                    let report = self.forwarder.seal().report(self.started.elapsed());
                    let _ = asker.send(report);
                }
                Command::PeerTraffic(asker) => {
                    let _ = asker.send(self.forwarder.peer_traffic());
                }
                Command::Flows(vni, backends, asker) => {
                    let _ = asker.send(self.forwarder.switch.flows(vni, &backends));
                }
                Command::ResetFlows(vni, backends) => {
                    self.forwarder.switch.reset_flows(vni, &backends);
                }
                Command::SaveFlows(asker) => {
                    let _ = asker.send(self.forwarder.switch.save_flows(self.started.elapsed()));
                }
                Command::SetEdge(link) => self.set_edge(link),
                Command::End(asker) => {
                    let flows = self.forwarder.switch.save_flows(self.started.elapsed());
                    let _ = asker.send((flows, self.forwarder.ports.take_all()));
                    return ControlFlow::Break(());
                }
                Command::Stop => return ControlFlow::Break(()),
            }
        }
        ControlFlow::Continue(())
    }

    fn rebind(&mut self, receiver: Arc<Socket>, senders: Vec<Socket>) {
        let before = self.receiver.as_raw_fd();
        // Fails only if the socket is not polled.
        let _ = self.poll.registry().deregister(&mut SourceFd(&before));
        let fd = receiver.as_raw_fd();
        let mut source = SourceFd(&fd);
        if let Err(e) = self.poll.registry().register(&mut source, UNDERLAY, Interest::READABLE) {
            tracing::error!("other hosts cannot be heard: {e}");
        }
        self.forwarder.rebind(receiver.clone(), senders);
        (self.receiver, self.receiver_ready) = (receiver, true);
    }

    fn set_edge(&mut self, link: Option<Link>) {
        if let Some(before) = self.forwarder.set_edge(link) {
            let _ = self.poll.registry().deregister(&mut SourceFd(&before.as_raw_fd()));
        }
        let Some(fd) = self.forwarder.edge.as_ref().map(Link::as_raw_fd) else { return };
        let interest = Interest::READABLE | Interest::WRITABLE;
        if let Err(e) = self.poll.registry().register(&mut SourceFd(&fd), EDGE, interest) {
            tracing::error!("the edge cannot be heard: {e}");
        }
        // Reports that arrived before the registration cause no event.
        self.hear_edge();
    }

    fn hear_edge(&mut self) {
        let plan = self.plan.load_full();
        let now = self.started.elapsed();
        if self.forwarder.hear_edge(&plan, now).is_err() {
            self.forwarder.switch.outside.lose_edge(now);
            self.set_edge(None);
            self.tell(Event::EdgeGone);
        }
    }

    fn add(&mut self, id: PortId, tap: Tap) {
        self.remove(id);
        let token = Token(id.0 as usize);
        let fd = tap.as_raw_fd();
        match self.poll.registry().register(&mut SourceFd(&fd), token, Interest::READABLE) {
            Ok(()) => {
                self.forwarder.ports.insert(id, tap);
                self.mark_ready(id);
            }
            Err(e) => {
                tracing::error!("port {} cannot be served: {e}", id.0);
                self.tell(Event::PortGone(id));
            }
        }
    }

    /// Takes out the TAP of a port, if there is one.
    fn remove(&mut self, id: PortId) -> Option<Tap> {
        self.ready.retain(|ready| *ready != id);
        let tap = self.forwarder.ports.remove(id)?;
        // Closing the TAP does not end its polling if another process has a duplicate descriptor.
        // Deregistering fails only if the TAP is not polled.
        let _ = self.poll.registry().deregister(&mut SourceFd(&tap.as_raw_fd()));
        Some(tap)
    }

    fn lose(&mut self, id: PortId) {
        self.remove(id);
        self.tell(Event::PortGone(id));
    }

    fn tell(&self, event: Event) {
        if let Err(e) = self.events.try_send(event) {
            tracing::error!("nobody hears that {:?}", e.into_inner());
        }
    }
}
