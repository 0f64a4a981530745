//! The lock-free state that all shards share.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use crossbeam::queue::{ArrayQueue, SegQueue};
use crossbeam::utils::CachePadded;
use mio::Poll;
use tokio::sync::watch;

use super::counters::Counters;
use super::heartbeat::Heartbeat;
use super::mailbox::Mailbox;
use super::uplink::SharedUplink;
use crate::core::Now;
use crate::core::connections::{RecordCount, ResolverOutcome};
use crate::core::limits::relay::RelayBudget;
use crate::core::plan::{Plan, PortId};
use crate::core::seal::{SealUsage, SessionKeyring};
use crate::core::shard::{PerShard, ShardId};
use crate::sys::batching::BatchingTime;

/// Reports of session usage, from each shard, that may wait for the common shard. A shard makes about ten a second.
const USAGE_REPORTS_PER_SHARD: usize = 64;
/// Gossip datagrams that may wait for the common shard.
const LINK_GOSSIP_QUEUE_LEN: usize = 512;

/// A gossip datagram or a path probe on its way into a link.
pub(super) struct LinkGossip {
    pub(super) vtep: IpAddr,
    pub(super) datagram: Vec<u8>,
    pub(super) is_probe: bool,
}

/// The resolver's messages to one shard: a container, the name that it has asked for, and the outcome. They do not take
/// the queue of commands, which a shard cannot read in the middle of a batch.
pub(super) type ResolverQueue = SegQueue<(PortId, Arc<str>, ResolverOutcome)>;

/// A thread that runs shards.
#[derive(Clone, Debug)]
pub struct WorkerThread {
    pub directory_in_proc: PathBuf,
    pub batching_time: BatchingTime,
}

pub(super) struct SharedByShards {
    started: Instant,
    /// Whether workers may poll instead of sleeping.
    pub(super) busy_poll: bool,
    pub(super) plan: Arc<ArcSwap<Plan>>,
    /// Only the common shard writes this.
    pub(super) keyring: ArcSwap<SessionKeyring>,
    /// Only the common shard reads this.
    pub(super) usage: ArrayQueue<SealUsage>,
    /// From the daemon to the common shard. Members can cause gossip, so it does not take the queue of commands.
    pub(super) gossip: ArrayQueue<LinkGossip>,
    /// Only the common shard writes this.
    pub(super) seen_address: watch::Sender<Option<SocketAddr>>,
    pub(super) relay_budget: Arc<RelayBudget>,
    pub(super) uplink: SharedUplink,
    /// One for each shard. With one worker, there is only the common shard.
    mailboxes: Vec<CachePadded<Mailbox>>,
    pub(super) loads: PerShard<CachePadded<ShardLoad>>,
    /// One for each shard.
    pub(super) counters: Vec<Arc<Counters>>,
    pub(super) heartbeats: PerShard<CachePadded<Heartbeat>>,
    /// In the order of their start.
    pub(super) threads: ArcSwap<Vec<WorkerThread>>,
    pub(super) records: RecordCount,
    pub(super) queries: PerShard<ResolverQueue>,
    /// Set by the shards, and cleared by the daemon before it saves.
    pub(super) has_unsaved_connections: AtomicBool,
}

impl SharedByShards {
    /// `polls` has the epoll of each shard.
    pub(super) fn new(plan: Arc<ArcSwap<Plan>>, polls: &[Poll], busy_poll: bool) -> io::Result<SharedByShards> {
        let mailboxes = polls.iter().map(|poll| Ok(Mailbox::new(poll)?.into()));
        Ok(SharedByShards {
            started: Instant::now(),
            busy_poll,
            plan,
            keyring: ArcSwap::default(),
            usage: ArrayQueue::new(USAGE_REPORTS_PER_SHARD * polls.len()),
            gossip: ArrayQueue::new(LINK_GOSSIP_QUEUE_LEN),
            seen_address: watch::Sender::new(None),
            relay_budget: Arc::default(),
            uplink: SharedUplink::default(),
            mailboxes: mailboxes.collect::<io::Result<_>>()?,
            loads: Default::default(),
            counters: polls.iter().map(|_| Arc::default()).collect(),
            heartbeats: Default::default(),
            threads: ArcSwap::default(),
            records: RecordCount::default(),
            queries: Default::default(),
            has_unsaved_connections: AtomicBool::new(false),
        })
    }

    /// The monotonic clock of all shards.
    pub(super) fn now(&self) -> Now {
        self.started.elapsed()
    }

    /// Whether the host has several workers.
    pub(super) fn is_sharded(&self) -> bool {
        self.mailboxes.len() > 1
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        ShardId::all().take(self.mailboxes.len())
    }

    /// Panics for a shard that this host does not have.
    pub(super) fn mailbox(&self, shard: ShardId) -> &Mailbox {
        &self.mailboxes[shard.index()]
    }

    pub(super) fn is_stalled(&self, shard: ShardId) -> bool {
        self.heartbeats[shard.index()].is_stalled()
    }

    /// The UDP payload that all shards have sent to other hosts.
    pub(super) fn sent_bytes(&self) -> u64 {
        self.counters.iter().map(|counters| counters.udp_send_bytes.get()).sum()
    }

    /// Wakes every shard.
    pub(super) fn wake_all(&self) {
        for mailbox in &self.mailboxes {
            mailbox.wake();
        }
    }

    /// The time that each shard has taken in the last whole second.
    pub(super) fn last_loads(&self) -> PerShard<Duration> {
        let second = self.now().as_secs().wrapping_sub(1);
        self.loads.each_ref().map(|load| load.of(second))
    }
}

/// The time that a shard's turns have taken in an even and in an odd second. Each number has the second in its high
/// half, and nanoseconds in its low half.
#[derive(Debug, Default)]
pub(super) struct ShardLoad([AtomicU64; 2]);

impl ShardLoad {
    /// Only the shard's worker may call this.
    pub(super) fn add(&self, began: Now, ended: Now) {
        let second = ended.as_secs();
        let sum = (self.of(second) + (ended - began)).min(Duration::from_secs(1));
        self.0[second as usize % 2].store(second << 32 | sum.as_nanos() as u64, Relaxed);
    }

    fn of(&self, second: u64) -> Duration {
        let both = self.0[second as usize % 2].load(Relaxed);
        Duration::from_nanos(if both >> 32 == second { both & 0xffff_ffff } else { 0 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_second_has_its_own_load() {
        let (load, ms) = (ShardLoad::default(), Duration::from_millis);
        for (began, ended) in [(3100, 3500), (4000, 4100), (4300, 4500), (5000, 5050)] {
            load.add(ms(began), ms(ended));
        }
        assert_eq!([3, 4, 5, 6].map(|second| load.of(second)), [0, 300, 50, 0].map(ms));
    }
}
