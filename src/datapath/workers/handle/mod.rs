//! [`Dataplane`], the daemon's handle: starts and stops the workers, binds the sockets, and delivers commands.
//!
//! Most of its methods are in the submodules, by subject.

mod commands;
mod flows;
mod links;
mod policy;
mod status;
#[cfg(test)]
mod tests;

pub use status::{OffloadStatus, WorkerState};

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use arc_swap::ArcSwap;
use crossbeam::channel;
use mio::Poll;
use socket2::Socket;
use tokio::sync::mpsc;
use zeroize::Zeroizing;

use super::command::{DataplaneEvent, PendingPeers, ShardCommand};
use super::counters::Counters;
use super::encap::EncapBuffer;
use super::forwarder::ShardForwarder;
use super::gso_paths::{GsoPaths, LastGsoError};
use super::outbox::Outbox;
use super::reply::PendingReply;
use super::sender::UnderlaySender;
use super::shard::Shard;
use super::shared::SharedByShards;
use super::source_ports::SourcePorts;
use super::udp::{UnderlaySockets, gso_unsupported};
use super::worker;
use super::worker_pool::WorkerPool;
use crate::core::Now;
use crate::core::balance::SharedFlowState;
use crate::core::plan::{Plan, PortId};
use crate::core::seal::{self, Seal, ShardSeal, ShardSessions};
use crate::core::shard::{MAX_WORKERS, ShardId};
use crate::core::stats::traffic::TrafficTotals;
use crate::core::switch::Switch;

#[derive(Clone, Debug)]
pub struct DataplaneConfig {
    /// This host's VTEP: VXLAN is sent from and received at this address.
    pub vtep: IpAddr,
    /// The VXLAN port, here and at every peer.
    pub port: u16,
    /// Why UDP_SEGMENT must not be used. `None`: use it where it works.
    pub no_udp_gso: Option<String>,
    /// The seed of all hash tables, from the operating system's randomness.
    pub seed: u64,
    /// The ciphers that this host offers for encrypted networks.
    pub offer: seal::CipherOffer,
    /// Higher at each start of the daemon on this host.
    pub generation: u64,
    /// The session keys are derived from this secret, which comes from the operating system's
    /// randomness and is never used again.
    pub secret: Zeroizing<[u8; 32]>,
    /// The number of workers, from 1 to [`MAX_WORKERS`].
    pub workers: usize,
    /// Whether workers may poll for the next frame instead of sleeping.
    pub busy_poll: bool,
}

/// Events in the queue to the daemon. More are lost.
const EVENT_QUEUE_LEN: usize = 4096;

/// The running data plane. Dropping it stops the workers.
pub struct Dataplane {
    shared: Arc<SharedByShards>,
    /// By shard index.
    shards: Vec<ShardHandle>,
    /// `None` with one worker.
    worker_pool: Option<Arc<WorkerPool>>,
    threads: Vec<JoinHandle<()>>,
    /// The shard that has each TAP.
    ports: Mutex<BTreeMap<PortId, ShardId>>,
    /// The VXLAN port. [`Dataplane::rebind`] needs it again, and `seed`.
    port: u16,
    seed: u64,
    source_ports: ArcSwap<SourcePorts>,
    prober: ArcSwap<SourcePorts>,
    no_gso: Option<String>,
    gso_refused: LastGsoError,
    no_gro: Option<String>,
    pending_peers: ArcSwap<PendingPeers>,
    /// The last reply, which stands in while the worker is stalled.
    last_sessions: ArcSwap<Vec<seal::SessionReport>>,
}

/// The daemon's handle to one shard.
struct ShardHandle {
    /// Unbounded, since some senders hold the state's lock and must not block. [`crate::workers::command`] says why
    /// it stays short.
    commands: channel::Sender<ShardCommand>,
    counters: Arc<Counters>,
    receiver: ArcSwap<Socket>,
    /// The last reply, which stands in while the worker is stalled.
    last_traffic: ArcSwap<Vec<(IpAddr, TrafficTotals)>>,
}

impl Dataplane {
    /// Binds the underlay sockets and starts the workers. The returned channel delivers events. No
    /// worker waits for it: when the channel is full, events are lost.
    ///
    /// # Errors
    /// If the port is taken, or the process is out of descriptors or threads.
    pub fn start(
        config: DataplaneConfig,
        plan: Arc<ArcSwap<Plan>>,
    ) -> io::Result<(Dataplane, mpsc::Receiver<DataplaneEvent>)> {
        let (plane, events) = Dataplane::start_halted(config, plan, Vec::new())?;
        plane.resume();
        Ok((plane, events))
    }

    /// Starts the data plane without forwarding yet: binds the underlay sockets, builds the shards and spawns their
    /// threads. Frames wait in the TAPs and sockets until [`Dataplane::resume`]. Returns the handle, and the channel of
    /// its events.
    ///
    /// `plan` is the snapshot of the tables to forward by. `inherited` are the previous daemon's receiving sockets,
    /// which are reused so that a restart loses no queued datagram.
    pub fn start_halted(
        config: DataplaneConfig,
        plan: Arc<ArcSwap<Plan>>,
        inherited: Vec<Socket>,
    ) -> io::Result<(Dataplane, mpsc::Receiver<DataplaneEvent>)> {
        let workers = config.workers.min(MAX_WORKERS);
        let address = SocketAddr::new(config.vtep, config.port);
        let has_several_workers = workers > 1;
        let underlay = UnderlaySockets::reuse_or_bind(address, config.seed, has_several_workers, inherited)?;

        // Each shard has one receiving socket and one epoll.
        let polls = underlay.receivers.iter().map(|_| Poll::new()).collect::<io::Result<Vec<_>>>()?;
        let shared = Arc::new(SharedByShards::new(plan, &polls, config.busy_poll)?);
        let mut plane = Dataplane::without_shards(shared.clone(), &config, &underlay);

        // `add_shard` keeps only a handle in `plane`. The shards themselves go to the threads below.
        let flows = SharedFlowState::default();
        let (event_sender, event_receiver) = mpsc::channel(EVENT_QUEUE_LEN);
        let mut shards = Vec::new();
        for poll in polls {
            shards.push(plane.add_shard(poll, &config, &underlay, &flows, &event_sender)?);
        }

        // Queue `Halt` before the threads exist. A shard executes its commands before it reads any frame.
        for shard in shared.shards() {
            let (unread_reply, _) = channel::bounded(1);
            plane.tell(shard, ShardCommand::Halt(unread_reply));
        }

        // The common shard (NAT, gateways, broadcasts, handshakes) has a thread of its own. With one worker it is the
        // only shard. Otherwise a pool of workers runs the others, which have the containers.
        let common_shard = shards.remove(0);
        plane.threads.push(worker::start_common(common_shard)?);
        if shared.is_sharded() {
            plane.worker_pool = Some(worker::start_pool(shared, shards, workers, &mut plane.threads)?);
        }
        Ok((plane, event_receiver))
    }

    /// The handle of a data plane that has neither shards nor threads yet.
    fn without_shards(shared: Arc<SharedByShards>, config: &DataplaneConfig, underlay: &UnderlaySockets) -> Dataplane {
        Dataplane {
            shared,
            shards: Vec::new(),
            worker_pool: None,
            threads: Vec::new(),
            ports: Mutex::default(),
            port: config.port,
            seed: config.seed,
            source_ports: ArcSwap::new(underlay.senders.clone()),
            prober: ArcSwap::new(underlay.prober.clone()),
            no_gso: config.no_udp_gso.clone().or_else(gso_unsupported),
            gso_refused: LastGsoError::default(),
            no_gro: underlay.no_gro.clone(),
            pending_peers: ArcSwap::default(),
            last_sessions: ArcSwap::default(),
        }
    }

    /// Lets the workers read TAPs and sockets.
    pub fn resume(&self) {
        for shard in self.shared.shards() {
            self.tell(shard, ShardCommand::Resume);
        }
    }

    /// The sockets that receive VXLAN, by shard index.
    pub fn receivers(&self) -> Vec<Arc<Socket>> {
        self.shards.iter().map(|shard| shard.receiver.load_full()).collect()
    }

    /// Builds the next shard. Returns it for a worker thread to run, and adds the daemon's handle for commanding it to
    /// `self.shards`.
    ///
    /// `flows` is the load balancer's state that all shards share, and `events` their channel to the daemon.
    fn add_shard(
        &mut self,
        poll: Poll,
        config: &DataplaneConfig,
        underlay: &UnderlaySockets,
        flows: &SharedFlowState,
        events: &mpsc::Sender<DataplaneEvent>,
    ) -> io::Result<Shard> {
        let shard = ShardId::numbered(self.shards.len());
        let seed = config.seed;
        let receiver = &underlay.receivers[shard.index()];
        let counters = self.shared.counters[shard.index()].clone();

        let outbox = self.new_outbox(shard, config, underlay);
        // With one worker there is only one shard, whose switch has nobody to share flows with.
        let switch =
            if self.shared.is_sharded() { Switch::of_shard(seed, shard, flows.clone()) } else { Switch::new(seed) };
        let forwarder = ShardForwarder::new(shard, self.shared.clone(), switch, outbox, counters.clone(), seed);

        let (command_sender, command_receiver) = channel::unbounded();
        self.shards.push(ShardHandle {
            commands: command_sender,
            counters,
            receiver: ArcSwap::new(receiver.clone()),
            last_traffic: ArcSwap::default(),
        });
        Shard::new(forwarder, poll, receiver.clone(), command_receiver, events.clone())
    }

    /// Builds the transmit queue of `shard` to other hosts, with its sockets and its encryption state.
    fn new_outbox(&self, shard: ShardId, config: &DataplaneConfig, underlay: &UnderlaySockets) -> Outbox {
        let DataplaneConfig { seed, port, generation, ref offer, ref secret, .. } = *config;
        let is_sharded = self.shared.is_sharded();

        let is_gso_off = self.no_gso.is_some();
        let paths = GsoPaths::new(is_gso_off, self.gso_refused.clone());
        // The receiving socket sends too: datagrams to a peer behind NAT must leave from the VXLAN port.
        let receiver = underlay.receivers[shard.index()].clone();
        let counters = self.shared.counters[shard.index()].clone();
        let sender = UnderlaySender::new(underlay.senders.clone(), receiver, port, paths, counters);

        // Only the first shard, the common one, does handshakes. The other shards get their keys from it.
        let sessions = if shard == ShardId::COMMON {
            ShardSessions::Common(Box::new(Seal::new(Now::ZERO, is_sharded, offer.clone(), generation, **secret)))
        } else {
            ShardSessions::OfShard(ShardSeal::new(shard, seed))
        };

        let outbox_shard = if is_sharded { Some(shard) } else { None };
        Outbox::new(sender, EncapBuffer::new(sessions), outbox_shard, seed)
    }

    /// Sends and receives at another address of this host from now on.
    ///
    /// # Errors
    /// As with [`Dataplane::start`]. After an error, the old address stays in use.
    pub fn rebind(&self, vtep: IpAddr) -> io::Result<()> {
        let underlay = UnderlaySockets::bind(vtep, self.port, self.seed, self.shared.is_sharded())?;
        for (shard, receiver) in ShardId::all().zip(underlay.receivers) {
            self.shards[shard.index()].receiver.store(receiver.clone());
            self.tell(shard, ShardCommand::Rebind(receiver, underlay.senders.clone()));
        }
        self.source_ports.store(underlay.senders);
        self.prober.store(underlay.prober);
        Ok(())
    }

    /// Stops sending from UDP ports that are `wanted`, or in `ip_local_reserved_ports`. They are free on return.
    pub fn vacate_ports(&self, wanted: &dyn Fn(u16) -> bool) {
        self.source_ports.load_full().vacate(wanted);
        self.prober.load_full().vacate(wanted);
    }

    /// Sends a probe to another host's VXLAN port, from a source port like those of VXLAN, or else from `fallback`. A
    /// probe that cannot be sent now is lost.
    pub fn send_probe(&self, vtep: IpAddr, probe: &[u8], fallback: &Socket) {
        let to = SocketAddr::new(vtep, self.port).into();
        let _ = self.prober.load().with(0, fallback, |socket| socket.send_to(probe, &to));
    }

    fn ports(&self) -> MutexGuard<'_, BTreeMap<PortId, ShardId>> {
        self.ports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The workers' monotonic clock.
    pub fn now(&self) -> Now {
        self.shared.now()
    }

    fn ask_all<T: Default>(&self, query: impl Fn(channel::Sender<T>) -> ShardCommand) -> Vec<T> {
        let answers: Vec<_> = self.shared.shards().map(|shard| self.ask(shard, &query)).collect();
        answers.into_iter().map(PendingReply::wait).collect()
    }

    fn ask<T>(&self, shard: ShardId, query: impl FnOnce(channel::Sender<T>) -> ShardCommand) -> PendingReply<T> {
        let (sender, receiver) = channel::bounded(1);
        self.tell(shard, query(sender));
        PendingReply(receiver)
    }

    /// Sends a command to the common shard.
    fn command(&self, command: ShardCommand) {
        self.tell(ShardId::COMMON, command);
    }

    fn tell(&self, shard: ShardId, command: ShardCommand) {
        // Fails only if the shard has ended. Then the command has no purpose.
        let _ = self.shards[shard.index()].commands.send(command);
        self.shared.mailbox(shard).wake();
    }
}

impl Drop for Dataplane {
    fn drop(&mut self) {
        self.command(ShardCommand::Stop);
        if let Some(pool) = &self.worker_pool {
            pool.stop();
        }
        for thread in self.threads.drain(..) {
            // A panic of a thread has already been reported.
            let _ = thread.join();
        }
    }
}
