//! Configures the running shards: TAPs, peers, keys and captures, and the channels back to the daemon.

use std::net::IpAddr;
use std::sync::Arc;

use crossbeam::channel;
use tokio::sync::mpsc;
use zeroize::Zeroizing;

use super::{Dataplane, EVENT_QUEUE_LEN};
use crate::core::connections::{ConnectionCursor, ConnectionReport, ConnectionSnapshot};
use crate::core::plan::PortId;
use crate::core::seal;
use crate::core::shard::ShardId;
use crate::wire::vxlan::Vni;
use crate::workers::big_tcp::BigTcpFamilies;
use crate::workers::capture::CaptureQueue;
use crate::workers::command::ShardCommand;
use crate::workers::edge::EdgeLink;
use crate::workers::reply::PendingReply;
use crate::workers::shaping::PortLimits;
use crate::workers::tap::Tap;

/// Path probes in the queue to the daemon. More are lost.
const PROBE_QUEUE_LEN: usize = 256;
/// DNS queries in the queue to the daemon. More are lost.
const DNS_QUERY_QUEUE_LEN: usize = 1024;
/// Lists of reports in the queue to the daemon. Each shard sends one a second. More are lost.
const CONNECTION_REPORT_QUEUE_LEN: usize = 64;

impl Dataplane {
    /// Hands a TAP to its worker. `shard` is the container's ([`ShardId::of`]), or the common one for other TAPs.
    /// [`DataplaneEvent::PortGone`](crate::workers::DataplaneEvent::PortGone) follows if the TAP cannot be polled.
    pub fn add_port(&self, id: PortId, shard: ShardId, tap: Tap) {
        self.add_limited_port(id, shard, tap, PortLimits::default());
    }

    /// As [`Dataplane::add_port`], with limits that hold from the first frame.
    pub fn add_limited_port(&self, id: PortId, shard: ShardId, tap: Tap, limits: PortLimits) {
        let shard = if self.shared.is_sharded() { shard } else { ShardId::COMMON };
        self.ports().insert(id, shard);
        self.tell(shard, ShardCommand::Add(id, tap, limits));
    }

    pub fn limit_port(&self, id: PortId, limits: PortLimits) {
        let Some(shard) = self.ports().get(&id).copied() else { return };
        self.tell(shard, ShardCommand::Limit(id, limits));
    }

    /// Takes a TAP back from the worker. Closing the TAP of a slow container may take seconds,
    /// because the kernel first delivers the frames in progress. Hold no lock then.
    #[must_use = "closing the TAP may take seconds: decide where"]
    pub fn remove_port(&self, id: PortId) -> Option<Tap> {
        self.begin_removal(id).wait()
    }

    /// As [`Dataplane::remove_port`], without waiting for the TAP. From now on, another TAP can have the number.
    pub fn begin_removal(&self, id: PortId) -> PendingReply<Option<Tap>> {
        let shard = self.ports().remove(&id).unwrap_or(ShardId::COMMON);
        self.ask(shard, |done| ShardCommand::Remove(id, done))
    }

    /// Takes a TAP back in order to reopen it. Its container's connections, and the addresses that its names have
    /// opened, stay until the port is removed.
    pub fn suspend_port(&self, id: PortId) -> PendingReply<Option<Tap>> {
        let shard = self.ports().get(&id).copied().unwrap_or(ShardId::COMMON);
        self.ask(shard, |done| ShardCommand::Suspend(id, done))
    }

    /// Sets the other hosts. This host keeps encrypted sessions with those that are wanted.
    pub fn set_peers(&self, config: seal::SealConfig) {
        let pending = self.pending_peers.load_full();
        if pending.swap(Some(Box::new(config))).is_none() {
            self.command(ShardCommand::SetPeers(pending));
        }
    }

    /// Ends all sessions, and derives the keys of new ones from another secret. Call
    /// [`Dataplane::set_peers`] afterwards.
    pub fn renew_keys(&self, generation: u64, secret: Zeroizing<[u8; 32]>) {
        // A later `set_peers` must not overtake the renewal by way of a `SetPeers` that is still queued.
        self.pending_peers.store(Arc::default());
        self.command(ShardCommand::RenewKeys(generation, secret));
    }

    /// Sends a complete frame of a network to another host's VTEP, as if a container had sent it.
    /// [`Dataplane::hear`] receives the answer to a [`verify`](crate::wire::verify) frame.
    pub fn send(&self, to: IpAddr, vni: Vni, frame: Vec<u8>) {
        self.command(ShardCommand::Send(to, vni, frame));
    }

    /// Returns a new channel for replies to `network verify`, which replaces the previous one. Frames that do not fit
    /// are lost.
    pub fn hear(&self) -> channel::Receiver<Vec<u8>> {
        let (tell, told) = channel::bounded(EVENT_QUEUE_LEN);
        self.command(ShardCommand::VerifyReplies(tell));
        told
    }

    /// Returns a new channel for DNS queries to a gateway, each with its port, which replaces the previous one. Queries
    /// that do not fit are lost.
    pub fn dns_queries(&self) -> mpsc::Receiver<(PortId, Vec<u8>)> {
        let (tell, told) = mpsc::channel(DNS_QUERY_QUEUE_LEN);
        self.command(ShardCommand::DnsQueries(tell));
        told
    }

    /// Returns a new channel for the bytes that other hosts send behind
    /// [`PROBE`](crate::wire::sealed::PROBE). Probes that do not fit are lost.
    pub fn probes(&self) -> mpsc::Receiver<Vec<u8>> {
        let (tell, told) = mpsc::channel(PROBE_QUEUE_LEN);
        // A tagged probe arrives at any shard, as frames do.
        for shard in self.shared.shards() {
            self.tell(shard, ShardCommand::Probes(tell.clone()));
        }
        told
    }

    /// Returns a new channel for reports about the containers' connections. Their times are of [`Dataplane::now`].
    pub fn reports(&self) -> mpsc::Receiver<Vec<ConnectionReport>> {
        let (sender, receiver) = mpsc::channel(CONNECTION_REPORT_QUEUE_LEN);
        for shard in self.shared.shards() {
            self.tell(shard, ShardCommand::Reports(sender.clone()));
        }
        receiver
    }

    /// Gives all present connections to `take`, some thousands at a time. Waits for the workers.
    pub fn connections(&self, take: &mut dyn FnMut(Vec<ConnectionSnapshot>)) {
        for shard in self.shared.shards() {
            let mut next = Some(ConnectionCursor::default());
            while let Some(from) = next {
                let listed;
                (listed, next) = self.ask(shard, |tell| ShardCommand::Connections(from, tell)).wait();
                take(listed);
            }
        }
    }

    /// Copies frames to these captures from now on, and to no others.
    pub fn capture(&self, all: &[Arc<CaptureQueue>]) {
        for shard in self.shared.shards() {
            self.tell(shard, ShardCommand::Capture(all.to_vec()));
        }
    }

    /// Lets the workers write TCP super-frames above 64 KiB. Until this call, they write none.
    pub fn allow_big_tcp(&self, families: BigTcpFamilies) {
        for shard in self.shared.shards() {
            self.tell(shard, ShardCommand::BigTcp(families));
        }
    }

    /// Writes a complete frame to a TAP.
    pub fn answer(&self, id: PortId, frame: Vec<u8>) {
        self.command(ShardCommand::WriteFrame(id, frame));
    }

    /// Sets the socket to the edge process; `None` if there is none. The switch forgets the flows of the previous one.
    pub fn set_edge(&self, link: Option<EdgeLink>) {
        self.command(ShardCommand::SetEdge(link));
    }

    /// Wakes the workers after a new plan. Without this call, a shard would see the plan only
    /// with the next frame, and flows whose backends are gone would wait for one.
    pub fn replan(&self) {
        self.shared.wake_all();
    }

    /// Gives a container shard to a worker, counted from 0. The shard moves again if that worker gets too busy.
    pub fn assign(&self, shard: ShardId, worker: usize) {
        if let Some(pool) = &self.worker_pool {
            pool.change(|shard_map| shard_map.assign(shard, worker));
        }
    }
}
