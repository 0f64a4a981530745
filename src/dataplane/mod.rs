//! The data plane: worker threads move batches of frames between TAPs and the underlay's UDP sockets.
//! [`crate::core::switch`] decides where each frame goes.
//!
//! The daemon starts the workers ([`Dataplane::start`]), publishes plans in a shared [`ArcSwap`](arc_swap::ArcSwap),
//! sends commands and receives events. All state belongs to a shard. With one worker, the common shard has everything.
//! With several, the common shard has its own thread, and the workers share the container shards.
//!
//! A *super-frame* is a GSO frame: one set of headers with the payload of many segments. A *turn* is one run of a shard
//! on a worker, and a *batch* what the turn reads from one source.
//!
//! | file | what is in it |
//! | --- | --- |
//! | handle | [`Dataplane`], the daemon's interface to the workers |
//! | command, reply | commands and events, and who may block on a reply |
//! | shard, shared | what a shard owns, and what all shards share |
//! | worker, busy_poll | the threads, and how they wait |
//! | worker_pool | schedules shards on workers |
//! | heartbeat | detects a stalled worker |
//! | handoff, mailbox | frames from one shard to another |
//! | forwarder | reads a batch, asks the switch, writes the frames |
//! | [`tap`] | TAP devices, with and without offloads |
//! | packet_socket | the AF_PACKET socket on a VM's TAP |
//! | [`monitor`] | a VM's TAP, served at a unix socket |
//! | read_ahead | batched reads from a TAP, by io_uring |
//! | queue_limit, bpf | the byte limit of a TAP's queue, and its eBPF loader |
//! | ports, gro | writes to TAPs: GRO, checksums, software fallbacks |
//! | big_tcp | probes for BIG TCP |
//! | stalls | detects containers that receive slowly |
//! | capture | packet capture |
//! | udp, steering | the underlay's sockets, and SO_REUSEPORT steering between them |
//! | source_ports | the sending sockets, which give way to published and reserved ports |
//! | mmsg, gro_layout | sendmmsg with UDP_SEGMENT; recvmmsg with UDP_GRO, and the datagrams in a message |
//! | outbox | the transmit queue to other hosts |
//! | encap, sessions | encapsulation, as VXLAN or sealed |
//! | sender, gso_paths | sends messages; falls back where UDP GSO fails |
//! | fallback | missing kernel features, and what happens instead |
//! | [`edge`] | the control socket to the edge process |
//! | peer_traffic, [`counters`] | traffic by VTEP, traffic in total, drops |

mod answer;
pub(crate) mod big_tcp;
pub(crate) mod bpf;
mod budget;
mod busy_poll;
mod capture;
mod command;
pub mod counters;
mod crew;
mod datagrams;
pub mod edge;
pub(crate) mod fallback;
mod flows;
mod forwarder;
mod gro;
mod gso_paths;
mod heartbeat;
mod layout;
mod mailbox;
mod mmsg;
pub mod monitor;
mod outbox;
mod packet;
mod peers;
mod ports;
mod post;
mod read_ahead;
mod sender;
mod sessions;
mod shard;
mod shared;
mod source_ports;
mod stalls;
mod steering;
pub mod tap;
mod udp;
mod worker;

pub use answer::{Answer, NoWaiting};
pub use capture::{Capture, Captured};
pub use command::Event;
pub(crate) use udp::gso_unsupported;
pub use udp::never_fragment;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use arc_swap::ArcSwap;
use crossbeam::channel;
use mio::Poll;
use socket2::Socket;
use tokio::sync::mpsc;
use zeroize::Zeroizing;

use crate::core::Now;
use crate::core::balance::{FlowCount, SaveScope, deal_saved, join_saved};
use crate::core::connections::{Connection, Cursor, Report};
use crate::core::drops::Reason;
use crate::core::group::{Group, MOST_WORKERS};
use crate::core::plan::{Plan, PortId};
use crate::core::seal::{self, GroupSeal, Seal};
use crate::core::switch::{FlowTally, Switch};
use crate::core::traffic::Traffic;
use crate::wire::vxlan::Vni;
use big_tcp::BigTcp;
use command::{Command, Left, PendingPeers};
use counters::{Counters, Snapshot};
use crew::Crew;
use datagrams::Datagrams;
use forwarder::Forwarder;
use gso_paths::{GsoPaths, GsoTrouble};
use outbox::Outbox;
use sender::Sender;
use sessions::Sessions;
use shard::Shard;
use shared::Shared;
use source_ports::SourcePorts;
use tap::Tap;
use udp::Underlay;

#[derive(Clone, Debug)]
pub struct Config {
    /// This host's VTEP: VXLAN is sent from and received at this address.
    pub vtep: IpAddr,
    /// The VXLAN port, here and at every peer.
    pub port: u16,
    /// Why UDP_SEGMENT must not be used. `None`: use it where it works.
    pub no_udp_gso: Option<String>,
    /// The seed of all hash tables, from the operating system's randomness.
    pub seed: u64,
    /// The ciphers that this host offers for encrypted networks.
    pub offer: seal::Offer,
    /// Higher at each start of the daemon on this host.
    pub generation: u64,
    /// The session keys are derived from this secret, which comes from the operating system's
    /// randomness and is never used again.
    pub secret: Zeroizing<[u8; 32]>,
    /// The number of workers, from 1 to [`MOST_WORKERS`].
    pub workers: usize,
}

/// A worker thread, for `status`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerState {
    /// The worker's number, from 1 on. `None` for the thread of the common shard, beside several workers.
    pub number: Option<usize>,
    /// For how long the thread has worked in the last second.
    pub busy: Duration,
    /// The TAPs of containers that the thread serves.
    pub containers: usize,
}

/// An offload of the underlay, and whether it is in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OffloadState {
    /// `udp-gso`, `udp-gro`, or the name of something else that is missing.
    pub name: &'static str,
    pub active: bool,
    /// Why not; empty if the offload works.
    pub reason: String,
}

/// Capacities of the queues to the daemon. What does not fit is lost.
const PROBES: usize = 256;
const QUESTIONS: usize = 1024;
/// Each shard sends one list of reports a second.
const REPORTS: usize = 64;
const EVENTS: usize = 4096;

/// The running data plane. Dropping it stops the workers.
pub struct Dataplane {
    shared: Arc<Shared>,
    /// By shard index.
    doors: Vec<Door>,
    /// `None` with one worker.
    crew: Option<Arc<Crew>>,
    threads: Vec<JoinHandle<()>>,
    /// The shard that has each TAP.
    ports: Mutex<BTreeMap<PortId, Group>>,
    /// The VXLAN port. [`Dataplane::rebind`] needs it again, and `seed`.
    port: u16,
    seed: u64,
    source_ports: ArcSwap<SourcePorts>,
    prober: ArcSwap<SourcePorts>,
    no_gso: Option<String>,
    gso_refused: GsoTrouble,
    no_gro: Option<String>,
    pending_peers: ArcSwap<PendingPeers>,
    /// The last reply, which stands in while the worker is stalled.
    last_sessions: ArcSwap<Vec<seal::SessionReport>>,
}

/// The daemon's handle to one shard.
struct Door {
    /// Unbounded, since some senders hold the state's lock and must not block. [`crate::dataplane::command`] says why
    /// it stays short.
    commands: channel::Sender<Command>,
    counters: Arc<Counters>,
    receiver: ArcSwap<Socket>,
    /// The last reply, which stands in while the worker is stalled.
    last_traffic: ArcSwap<Vec<(IpAddr, Traffic)>>,
}

impl Dataplane {
    /// Binds the underlay sockets and starts the workers. The returned channel delivers events. No
    /// worker waits for it: when the channel is full, events are lost.
    ///
    /// # Errors
    /// If the port is taken, or the process is out of descriptors or threads.
    pub fn start(config: Config, plan: Arc<ArcSwap<Plan>>) -> io::Result<(Dataplane, mpsc::Receiver<Event>)> {
        let workers = config.workers.min(MOST_WORKERS);
        let underlay = Underlay::bind(config.vtep, config.port, config.seed, workers > 1)?;
        let polls = underlay.receivers.iter().map(|_| Poll::new()).collect::<io::Result<Vec<_>>>()?;
        let shared = Arc::new(Shared::new(plan, &polls)?);
        let mut plane = Dataplane {
            shared: shared.clone(),
            doors: Vec::new(),
            crew: None,
            threads: Vec::new(),
            ports: Mutex::default(),
            port: config.port,
            seed: config.seed,
            source_ports: ArcSwap::new(underlay.senders.clone()),
            prober: ArcSwap::new(underlay.prober.clone()),
            no_gso: config.no_udp_gso.clone().or_else(gso_unsupported),
            gso_refused: GsoTrouble::default(),
            no_gro: underlay.no_gro.clone(),
            pending_peers: ArcSwap::default(),
            last_sessions: ArcSwap::default(),
        };
        let (flows, (events, heard)) = (FlowCount::default(), mpsc::channel(EVENTS));
        let shard = |poll| plane.add_group(poll, &config, &underlay, &flows, &events);
        let mut shards = polls.into_iter().map(shard).collect::<io::Result<Vec<_>>>()?;
        plane.threads.push(worker::start_common(shards.remove(0))?);
        if shared.is_grouped() {
            plane.crew = Some(worker::start_crew(shared, shards, workers, &mut plane.threads)?);
        }
        Ok((plane, heard))
    }

    /// Creates the next shard, and the handle to it.
    fn add_group(
        &mut self,
        poll: Poll,
        config: &Config,
        underlay: &Underlay,
        flows: &FlowCount,
        events: &mpsc::Sender<Event>,
    ) -> io::Result<Shard> {
        let group = Group::numbered(self.doors.len());
        let Config { seed, port, generation, ref offer, ref secret, .. } = *config;
        let (grouped, receiver) = (self.shared.is_grouped(), &underlay.receivers[group.index()]);
        let counters = Arc::new(Counters::default());
        let paths = GsoPaths::new(self.no_gso.is_some(), self.gso_refused.clone());
        let sender = Sender::new(underlay.senders.clone(), receiver.clone(), port, paths, counters.clone());
        let seal = || Seal::new(Now::ZERO, grouped, offer.clone(), generation, **secret);
        let sessions = match group {
            Group::COMMON => Sessions::Common(Box::new(seal())),
            _ => Sessions::OfGroup(GroupSeal::new(group, seed)),
        };
        let outbox = Outbox::new(sender, Datagrams::new(sessions), grouped.then_some(group), seed);
        let switch = if grouped { Switch::of_group(seed, group, flows.clone()) } else { Switch::new(seed) };
        let forwarder = Forwarder::new(group, self.shared.clone(), switch, outbox, counters.clone(), seed);
        let (commands, orders) = channel::unbounded();
        self.doors.push(Door {
            commands,
            counters,
            receiver: ArcSwap::new(receiver.clone()),
            last_traffic: ArcSwap::default(),
        });
        Shard::new(forwarder, poll, receiver.clone(), orders, events.clone())
    }

    /// Sends and receives at another address of this host from now on.
    ///
    /// # Errors
    /// As with [`Dataplane::start`]. After an error, the old address stays in use.
    pub fn rebind(&self, vtep: IpAddr) -> io::Result<()> {
        let underlay = Underlay::bind(vtep, self.port, self.seed, self.shared.is_grouped())?;
        for (group, receiver) in Group::all().zip(underlay.receivers) {
            self.doors[group.index()].receiver.store(receiver.clone());
            self.tell(group, Command::Rebind(receiver, underlay.senders.clone()));
        }
        self.source_ports.store(underlay.senders);
        self.prober.store(underlay.prober);
        Ok(())
    }

    /// Stops sending from UDP ports that are `wanted`, or in `ip_local_reserved_ports`. They are free on return.
    pub(crate) fn vacate_ports(&self, wanted: &dyn Fn(u16) -> bool) {
        self.source_ports.load_full().vacate(wanted);
        self.prober.load_full().vacate(wanted);
    }

    /// Sends a probe to another host's VXLAN port, from a source port like those of VXLAN, or else from `fallback`. A
    /// probe that cannot be sent now is lost.
    pub(crate) fn send_probe(&self, vtep: IpAddr, probe: &[u8], fallback: &Socket) {
        let to = SocketAddr::new(vtep, self.port).into();
        let _ = self.prober.load().with(0, fallback, |socket| socket.send_to(probe, &to));
    }

    /// Why UDP_SEGMENT is never used on this host. `None` if it is.
    pub(crate) fn why_no_udp_gso(&self) -> Option<&str> {
        self.no_gso.as_deref()
    }

    /// Hands a TAP to its worker. `group` is the container's ([`Group::of`]), or the common one for other TAPs.
    /// [`Event::PortGone`] follows if the TAP cannot be polled.
    pub fn add_port(&self, id: PortId, group: Group, tap: Tap) {
        let group = if self.shared.is_grouped() { group } else { Group::COMMON };
        self.ports().insert(id, group);
        self.tell(group, Command::Add(id, tap));
    }

    fn ports(&self) -> MutexGuard<'_, BTreeMap<PortId, Group>> {
        self.ports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a TAP back from the worker. Closing the TAP of a slow container may take seconds,
    /// because the kernel first delivers the frames in progress. Hold no lock then.
    #[must_use = "closing the TAP may take seconds: decide where"]
    pub fn remove_port(&self, id: PortId) -> Option<Tap> {
        self.begin_removal(id).wait()
    }

    /// As [`Dataplane::remove_port`], without waiting for the TAP. From now on, another TAP can have the number.
    pub fn begin_removal(&self, id: PortId) -> Answer<Option<Tap>> {
        let group = self.ports().remove(&id).unwrap_or(Group::COMMON);
        self.ask(group, |done| Command::Remove(id, done))
    }

    /// Sets the other hosts. This host keeps encrypted sessions with those that are wanted.
    pub fn set_peers(&self, config: seal::Config) {
        let pending = self.pending_peers.load_full();
        if pending.swap(Some(Box::new(config))).is_none() {
            self.command(Command::SetPeers(pending));
        }
    }

    /// Ends all sessions, and derives the keys of new ones from another secret. Call
    /// [`Dataplane::set_peers`] afterwards.
    pub fn renew_keys(&self, generation: u64, secret: Zeroizing<[u8; 32]>) {
        // A later `set_peers` must not overtake the renewal by way of a `SetPeers` that is still queued.
        self.pending_peers.store(Arc::default());
        self.command(Command::RenewKeys(generation, secret));
    }

    /// Sends a complete frame of a network to another host's VTEP, as if a container had sent it.
    /// [`Dataplane::hear`] receives the answer to a [`verify`](crate::wire::verify) frame.
    pub fn send(&self, to: IpAddr, vni: Vni, frame: Vec<u8>) {
        self.command(Command::Send(to, vni, frame));
    }

    /// Returns a new channel for replies to `network verify`, which replaces the previous one. Frames that do not fit
    /// are lost.
    pub fn hear(&self) -> channel::Receiver<Vec<u8>> {
        let (tell, told) = channel::bounded(EVENTS);
        self.command(Command::Hear(tell));
        told
    }

    /// Returns a new channel for DNS queries to a gateway, each with its port, which replaces the previous one. Queries
    /// that do not fit are lost.
    pub fn questions(&self) -> mpsc::Receiver<(PortId, Vec<u8>)> {
        let (tell, told) = mpsc::channel(QUESTIONS);
        self.command(Command::Questions(tell));
        told
    }

    /// Returns a new channel for the bytes that other hosts send behind
    /// [`PROBE`](crate::wire::sealed::PROBE). Probes that do not fit are lost.
    pub fn probes(&self) -> mpsc::Receiver<Vec<u8>> {
        let (tell, told) = mpsc::channel(PROBES);
        self.command(Command::Probes(tell));
        told
    }

    /// Returns a new channel for reports about the containers' connections. Their times are of [`Dataplane::now`].
    pub fn reports(&self) -> mpsc::Receiver<Vec<Report>> {
        let (tell, told) = mpsc::channel(REPORTS);
        self.shared.groups().for_each(|group| self.tell(group, Command::Reports(tell.clone())));
        told
    }

    /// Gives all present connections to `take`, some thousands at a time. Waits for the workers.
    pub fn connections(&self, take: &mut dyn FnMut(Vec<Connection>)) {
        for group in self.shared.groups() {
            let mut next = Some(Cursor::default());
            while let Some(from) = next {
                let listed;
                (listed, next) = self.ask(group, |tell| Command::Connections(from, tell)).wait();
                take(listed);
            }
        }
    }

    /// Copies frames to these captures from now on, and to no others.
    pub fn capture(&self, all: &[Arc<Capture>]) {
        self.shared.groups().for_each(|group| self.tell(group, Command::Capture(all.to_vec())));
    }

    /// Lets the workers write TCP super-frames above 64 KiB. Until this call, they write none.
    pub(crate) fn allow_big_tcp(&self, families: BigTcp) {
        self.shared.groups().for_each(|group| self.tell(group, Command::BigTcp(families)));
    }

    /// The workers' monotonic clock.
    pub fn now(&self) -> Now {
        self.shared.now()
    }

    /// Writes a complete frame to a TAP.
    pub fn answer(&self, id: PortId, frame: Vec<u8>) {
        self.command(Command::Answer(id, frame));
    }

    /// The state of all sessions with other hosts. Waits for the common shard, unless it is stalled. The other
    /// shards' numbers may be a tenth of a second old.
    pub fn sessions(&self) -> Vec<seal::SessionReport> {
        self.query(Group::COMMON, Command::Sessions, &self.last_sessions)().to_vec()
    }

    /// The datagrams exchanged with each VTEP. Waits for the workers that are not stalled.
    pub fn peer_traffic(&self) -> BTreeMap<IpAddr, Traffic> {
        let mut sums: BTreeMap<IpAddr, Traffic> = BTreeMap::new();
        let query = |group: Group| self.query(group, Command::PeerTraffic, &self.doors[group.index()].last_traffic);
        for wait in self.shared.groups().map(query).collect::<Vec<_>>() {
            for (vtep, traffic) in wait().iter() {
                *sums.entry(*vtep).or_default() += *traffic;
            }
        }
        sums
    }

    /// The number of open flows through virtual IPs to these backends. Waits for the workers.
    pub fn flows(&self, vni: Vni, backends: &[IpAddr]) -> u64 {
        self.ask_all(|tell| Command::Flows(vni, backends.to_vec(), tell)).iter().sum()
    }

    /// Ends all flows to these backends. Both ends of each TCP connection get a reset. Does not
    /// wait: a worker needs about a second for a million flows, beside its other work.
    pub fn reset_flows(&self, vni: Vni, backends: &[IpAddr]) {
        for group in self.shared.groups() {
            self.tell(group, Command::ResetFlows(vni, backends.to_vec()));
        }
    }

    /// Serializes all flows and return paths, for the next daemon. Waits for the workers. The flows go on here too.
    pub fn save_flows(&self) -> Vec<u8> {
        self.checkpoint_flows(SaveScope::ALL)
    }

    /// As [`Dataplane::save_flows`], within `scope`.
    pub fn checkpoint_flows(&self, scope: SaveScope) -> Vec<u8> {
        let parts = self.ask_all(|tell| Command::SaveFlows(scope, tell));
        flows::dated(&join_saved(parts), SystemTime::now())
    }

    /// How many flows there are to save, and whether they have changed. Does not wait for the workers.
    pub fn flow_tally(&self) -> FlowTally {
        self.doors.iter().fold(FlowTally::default(), |sum, door| door.counters.add_flow_tally(sum))
    }

    /// Restores the flows that the previous daemon has saved. Call this before the first TAP is added. `group_of` finds
    /// a client's shard. Returns the number of flows, and whether all could be read.
    pub fn restore_flows(&self, saved: &[u8], group_of: &dyn Fn(Vni, IpAddr) -> Group) -> (usize, bool) {
        let Some((saved, elapsed)) = flows::undated(saved, SystemTime::now()) else {
            return (0, saved.is_empty());
        };
        let restore = |(group, flows)| self.ask(group, |tell| Command::RestoreFlows(flows, elapsed, tell));
        if !self.shared.is_grouped() {
            return restore((Group::COMMON, saved.to_vec())).wait();
        }
        let (parts, whole) = deal_saved(saved, group_of);
        let answers: Vec<_> = Group::all().zip(parts).map(restore).collect();
        let answers = answers.into_iter().map(|answer| answer.wait());
        answers.fold((0, whole), |sum, part| (sum.0 + part.0, sum.1 && part.1))
    }

    /// Ends all forwarding. Returns the flows as [`Dataplane::save_flows`] does, and all TAPs. If the workers went on,
    /// the next daemon would not know the connections that begin meanwhile.
    pub fn end(&self) -> Left {
        self.ask_all(Command::Halt);
        // The common shard ends first, because its last frames go to the others.
        let left = self.shared.groups().map(|group| self.ask(group, Command::End).wait());
        let (flows, taps): (Vec<_>, Vec<_>) = left.unzip();
        (flows::dated(&join_saved(flows), SystemTime::now()), taps.into_iter().flatten().collect())
    }

    /// Gives a container shard to a worker, counted from 0. The shard moves again if that worker gets too busy.
    pub fn assign(&self, group: Group, worker: usize) {
        self.crew.iter().for_each(|crew| crew.change(|roster| roster.assign(group, worker)));
    }

    pub fn workers(&self) -> Vec<WorkerState> {
        let (loads, ports) = (self.shared.last_loads(), self.ports());
        let state = |number, groups: &[Group]| WorkerState {
            number,
            busy: groups.iter().map(|group| loads[group.index()]).sum(),
            containers: ports.range(PortId::FIRST..).filter(|(_, g)| groups.contains(g)).count(),
        };
        let Some(crew) = &self.crew else { return vec![state(Some(1), &[Group::COMMON])] };
        let workers = (1..).zip(crew.groups()).map(|(number, groups)| state(Some(number), &groups));
        workers.chain([state(None, &[Group::COMMON])]).collect()
    }

    /// Checks that each shard has had a turn since the last call, and wakes it. Call this once a second.
    pub(crate) fn check_workers(&self) {
        self.shared.groups().for_each(|group| self.shared.heartbeats[group.index()].check());
        self.shared.ring_all();
    }

    /// The stalled threads, numbered as in [`WorkerState::number`].
    pub(crate) fn stalled_workers(&self) -> Vec<Option<usize>> {
        let stalled = self.shared.groups().filter(|group| self.shared.is_stalled(*group));
        let worker = |group| match &self.crew {
            None => Some(1),
            Some(crew) => (group != Group::COMMON).then(|| crew.worker_of(group) + 1),
        };
        stalled.map(worker).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Sets the socket to the edge process; `None` if there is none. The switch forgets the flows of the previous one.
    pub fn set_edge(&self, link: Option<edge::Link>) {
        self.command(Command::SetEdge(link));
    }

    /// Wakes the workers after a new plan. Without this call, a shard would see the plan only
    /// with the next frame, and flows whose backends are gone would wait for one.
    pub fn replan(&self) {
        self.shared.ring_all();
    }

    /// The sums over all shards.
    pub fn counters(&self) -> Snapshot {
        let of_crew = Counters::default();
        of_crew.groups_moved.set(self.crew.as_deref().map_or(0, Crew::moves));
        let of_group = |door: &Door| door.counters.snapshot(udp::overflow(&door.receiver.load()));
        self.doors.iter().map(of_group).fold(of_crew.snapshot(0), Snapshot::plus)
    }

    /// For each shard, a container's TAP that had more frames than a batch takes, since the last call.
    pub(crate) fn take_backlogged_ports(&self) -> Vec<PortId> {
        self.doors.iter().filter_map(|door| door.counters.backlogged.take()).collect()
    }

    /// Frames of a VM that its packet socket has queued and dropped since the last call. Waits for the worker.
    pub(crate) fn take_vm_stats(&self, id: PortId) -> Option<(u64, u64)> {
        let group = *self.ports().get(&id)?;
        self.ask(group, |tell| Command::VmStats(id, tell)).wait_unless(|| self.shared.is_stalled(group))?
    }

    /// A TAP at which a frame was dropped for this reason since the last call.
    pub(crate) fn take_dropping_port(&self, reason: Reason) -> Option<PortId> {
        // Takes from every shard, so that none names an old port later.
        self.doors.iter().filter_map(|door| door.counters.take_dropping_port(reason)).max()
    }

    /// The offloads of the underlay, followed by all other fallbacks that are in use.
    pub fn offload(&self) -> Vec<OffloadState> {
        let refused = self.gso_refused.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let state = |name, never: Option<&String>, reason: Option<String>| OffloadState {
            name,
            active: never.is_none(),
            reason: reason.or(never.cloned()).unwrap_or_default(),
        };
        let mut all =
            vec![state("udp-gso", self.no_gso.as_ref(), refused), state("udp-gro", self.no_gro.as_ref(), None)];
        let off = |name, reason| OffloadState { name, active: false, reason };
        all.extend(self.source_ports.load().shortage().map(|why| off("source-ports", why)));
        for (feature, error) in fallback::missing() {
            if all.iter().all(|state| state.name != feature.name()) {
                let (fallback, since) = (feature.fallback(), feature.since());
                all.push(off(feature.name(), format!("{fallback} (needs Linux {since}): {error}")));
            }
        }
        all
    }

    /// Requests numbers for `status` and the metrics. The returned closure waits for the reply. If the shard is
    /// stalled, it returns the `last` reply, so that no counter seems to fall to 0.
    fn query<'a, T>(
        &'a self,
        group: Group,
        question: fn(channel::Sender<T>) -> Command,
        last: &'a ArcSwap<T>,
    ) -> impl FnOnce() -> Arc<T> {
        let is_stalled = move || self.shared.is_stalled(group);
        let asked = (!is_stalled()).then(|| self.ask(group, question));
        move || {
            if let Some(answer) = asked.and_then(|asked| asked.wait_unless(is_stalled)) {
                last.store(Arc::new(answer));
            }
            last.load_full()
        }
    }

    fn ask_all<T: Default>(&self, question: impl Fn(channel::Sender<T>) -> Command) -> Vec<T> {
        let answers: Vec<_> = self.shared.groups().map(|group| self.ask(group, &question)).collect();
        answers.into_iter().map(Answer::wait).collect()
    }

    fn ask<T>(&self, group: Group, question: impl FnOnce(channel::Sender<T>) -> Command) -> Answer<T> {
        let (tell, told) = channel::bounded(1);
        self.tell(group, question(tell));
        Answer(told)
    }

    /// Sends a command to the common shard.
    fn command(&self, command: Command) {
        self.tell(Group::COMMON, command);
    }

    fn tell(&self, group: Group, command: Command) {
        // Fails only if the shard has ended. Then the command has no purpose.
        let _ = self.doors[group.index()].commands.send(command);
        self.shared.mailbox(group).ring();
    }
}

impl fmt::Debug for Dataplane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dataplane").field("workers", &self.workers()).finish_non_exhaustive()
    }
}

impl Drop for Dataplane {
    fn drop(&mut self) {
        self.command(Command::Stop);
        self.crew.iter().for_each(|crew| crew.stop());
        // A panic of a thread has already been reported.
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

/// Probes each optional feature of the underlay's sockets, so that [`fallback`](super::fallback) knows the missing
/// ones. Call this in an empty network namespace.
pub(crate) fn try_underlay() {
    gso_unsupported();
    if let Ok(underlay) = Underlay::bind([0; 4].into(), 0, 0, true) {
        udp::overflow(&underlay.receivers[0]);
    }
}

/// Probes io_uring reads on a TAP, so that [`fallback`](super::fallback) knows if they are missing.
pub(crate) fn try_read_ahead(tap: &Tap) {
    read_ahead::ReadAhead::default().fetch(tap, 1);
}

/// Why UDP_SEGMENT should not be used on a kernel of this release (as
/// `uname -r` prints it): 7.0 to 7.1.4 corrupt segmented datagrams.
pub fn gso_distrust(release: &str) -> Option<String> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|number| number.parse::<u32>().unwrap_or(0));
    let mut next = || numbers.next().unwrap_or(0);
    let version = (next(), next(), next());
    ((7, 0, 0)..=(7, 1, 4))
        .contains(&version)
        .then(|| format!("Linux {release} corrupts datagrams that it segments; 7.1.5 has the correction"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);

    fn start(workers: usize) -> Dataplane {
        use seal::cipher::{Backend, Suite};
        let vtep = IpAddr::from([127, 0, 0, 1]);
        let offer = seal::Offer { suites: vec![Suite::ChaCha20Poly1305], backend: Backend::Portable };
        let secret = [1; 32].into();
        let config = Config { vtep, port: 0, no_udp_gso: None, seed: 1, offer, generation: 1, secret, workers };
        let plan = Arc::new(ArcSwap::from_pointee(Plan::new(1, vtep, [])));
        Dataplane::start(config, plan).unwrap().0
    }

    /// Keeps a shard's worker in its turn until the answer is taken.
    fn hold_up(plane: &Dataplane, group: Group) -> channel::Receiver<Vec<u8>> {
        let (tell, told) = channel::bounded(0);
        plane.tell(group, Command::SaveFlows(SaveScope::ALL, tell));
        let mut waiting = channel::Select::new();
        waiting.recv(&told);
        waiting.ready_timeout(TIMEOUT).unwrap();
        drop(waiting);
        told
    }

    #[test]
    fn a_stalled_worker_holds_up_neither_commands_nor_numbers() {
        let plane = start(1);
        let last = vec![(IpAddr::from([192, 0, 2, 1]), Traffic::default())];
        plane.doors[0].last_traffic.store(Arc::new(last.clone()));
        let held = hold_up(&plane, Group::COMMON);
        (0..4).for_each(|_| plane.check_workers());
        assert_eq!(plane.stalled_workers(), [Some(1)]);
        (0..1000).for_each(|_| plane.capture(&[]));
        assert_eq!(plane.sessions(), []);
        assert_eq!(plane.peer_traffic(), BTreeMap::from_iter(last));
        assert_eq!(plane.doors[0].commands.len(), 1000, "a stalled worker is asked nothing");
        held.recv().unwrap();
        let start = plane.now();
        while !plane.stalled_workers().is_empty() {
            assert!(plane.now() < start + TIMEOUT, "the stall does not end");
            std::thread::yield_now();
        }
        assert_eq!(plane.peer_traffic(), BTreeMap::new());
    }

    #[test]
    fn a_group_that_holds_up_its_worker_holds_up_no_other_group() {
        let (plane, slow, patience) = (start(2), Group::numbered(1), TIMEOUT);
        let told = hold_up(&plane, slow);
        for group in Group::all().filter(|group| *group != slow) {
            let Answer(answer) = plane.ask(group, |tell| Command::SaveFlows(SaveScope::ALL, tell));
            assert!(answer.recv_timeout(patience).is_ok(), "{group:?} waits");
        }
        told.recv().unwrap();
        let start = plane.shared.now();
        while plane.crew.as_ref().unwrap().groups()[0].len() != 8 {
            assert!(plane.shared.now() < start + patience, "the groups do not return");
            std::thread::yield_now();
        }
    }

    #[test]
    fn known_bad_kernels_are_distrusted() {
        for bad in ["7.0", "7.0.0-rc1", "7.0.12-1-amd64", "7.1.4"] {
            assert!(gso_distrust(bad).is_some(), "{bad}");
        }
        for good in ["6.18.44-fc-v657", "7.1.5", "7.10.2", "5.10.0", "unknown", ""] {
            assert_eq!(gso_distrust(good), None, "{good}");
        }
    }
}
