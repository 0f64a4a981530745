//! The worker pool: schedules shards on worker threads, and rebalances them.
//!
//! A shard's epoll descriptor is nested in its worker's epoll, and moving the shard registers it with another worker's.
//! The old worker takes no part in that, so shards also escape from a worker that a container blocks in a system call.
//! A shard's mutex only transfers ownership: workers use `try_lock`, and never wait for it.

use std::io;
use std::os::fd::AsRawFd;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, fence};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use crossbeam::sync::{Parker, Unparker};
use crossbeam::utils::CachePadded;
use mio::unix::SourceFd;
use mio::{Interest, Poll, Registry, Token, Waker};

use super::shard::Shard;
use super::shared::SharedByShards;
use crate::core::Now;
use crate::core::shard::{ShardId, ShardMap};

/// Ends a worker. All other tokens are shard indices.
pub(super) const STOP_WORKER_TOKEN: Token = Token(usize::MAX);
/// A worker whose turn lasts this long counts as blocked. While frames pass, the mover thread checks at this interval.
const BLOCKED_TURN_THRESHOLD: Duration = Duration::from_millis(10);

/// A container shard, and the worker that it is assigned to.
struct ShardSlot {
    /// `None` after the shard's end.
    shard: Mutex<Option<Shard>>,
    /// The shard's epoll.
    poll: Registry,
    worker: AtomicUsize,
}

impl ShardSlot {
    #[inline]
    fn is_assigned_to(&self, worker: usize) -> bool {
        fence(SeqCst);
        self.worker.load(SeqCst) == worker
    }
}

/// A worker, as the mover sees it.
struct WorkerSlot {
    poll: Registry,
    stop: Waker,
    /// The start of the current turn in microseconds, above the shard's index in the lowest four bits. 0 between turns.
    turn: AtomicU64,
}

pub(super) struct WorkerPool {
    pub(super) shared: Arc<SharedByShards>,
    /// From shard 1 on: the common shard has its own thread.
    slots: Vec<CachePadded<ShardSlot>>,
    workers: Vec<CachePadded<WorkerSlot>>,
    /// Workers never take this lock.
    shard_map: Mutex<ShardMap>,
    rebalancer: Unparker,
    moves: AtomicU64,
    ended: AtomicBool,
}

impl WorkerPool {
    /// Creates the pool, and assigns each of `shards` to its first worker thread. Starts no threads.
    ///
    /// `polls` has the epoll of each worker. `rebalancer` is what the thread that moves shards later sleeps on.
    pub(super) fn new(
        shared: Arc<SharedByShards>,
        shards: Vec<Shard>,
        polls: &[Poll],
        rebalancer: &Parker,
    ) -> io::Result<WorkerPool> {
        let mut workers = Vec::new();
        for registry in polls.iter().map(Poll::registry) {
            let poll = registry.try_clone()?;
            let stop = Waker::new(registry, STOP_WORKER_TOKEN)?;
            // `turn` tells the rebalancer which shard the worker is running, and since when. 0 means none.
            workers.push(CachePadded::new(WorkerSlot { poll, stop, turn: 0.into() }));
        }

        let shard_map = ShardMap::new(polls.len());
        // The map avoids workers that are stuck in a system call. None is stuck yet.
        let none_blocked = vec![None; polls.len()];
        let mut slots = Vec::new();
        for (shard_id, shard) in ShardId::of_containers().zip(shards) {
            let worker = shard_map.worker(shard_id, &none_blocked);
            let poll = shard.poll.registry().try_clone()?;
            let slot = ShardSlot { shard: Mutex::new(Some(shard)), poll, worker: worker.into() };
            // Nest the shard's epoll in the worker's, so that the shard's events wake this worker.
            workers[worker].watch(shard_id, &slot)?;
            slots.push(CachePadded::new(slot));
        }

        let shard_map = Mutex::new(shard_map);
        let rebalancer = rebalancer.unparker().clone();
        Ok(WorkerPool { shared, slots, workers, shard_map, rebalancer, moves: 0.into(), ended: false.into() })
    }

    fn slot(&self, shard: ShardId) -> &ShardSlot {
        &self.slots[shard.index() - 1]
    }

    /// Lets a worker give a shard its turn, unless the shard has moved. Returns when the worker must call again.
    pub(super) fn serve(&self, worker: usize, shard_id: ShardId, turn: impl FnOnce(&mut Shard) -> bool) -> Option<Now> {
        let slot = self.slot(shard_id);
        let worker_slot = &self.workers[worker];
        if !slot.is_assigned_to(worker) {
            return None;
        }
        // If the previous owner still holds the lock, it wakes us on release (see below).
        let mut shard = slot.shard.try_lock().ok()?;

        // The mover watches how long the turn takes.
        worker_slot.turn.store((self.shared.now().as_micros() as u64) << 4 | shard_id.index() as u64, Relaxed);
        self.rebalancer.unpark();

        // A shard that has ended is dropped.
        shard.take_if(|shard| !turn(shard));
        let due = shard.as_ref().and_then(Shard::due);
        drop(shard);
        worker_slot.turn.store(0, Relaxed);

        if !slot.is_assigned_to(worker) {
            self.shared.mailbox(shard_id).wake();
        }
        due
    }

    /// The mover thread: takes shards away from overloaded and from blocked workers, until [`WorkerPool::stop`].
    pub(super) fn run_rebalancer(&self, parker: &Parker) {
        let mut relieved = 0;
        while !self.ended.load(SeqCst) {
            thread::sleep(BLOCKED_TURN_THRESHOLD);
            let second = self.shared.now().as_secs();
            let is_idle = self.workers.iter().all(|member| member.turn.load(Relaxed) == 0);
            self.change(|shard_map| {
                if std::mem::replace(&mut relieved, second) != second {
                    shard_map.rebalance(&self.shared.last_loads());
                }
            });
            // An idle host has no timer running here: the next turn of any worker unparks the mover.
            if is_idle {
                parker.park();
            }
        }
    }

    /// Edits the assignment, and moves each shard to its worker.
    pub(super) fn change(&self, change: impl FnOnce(&mut ShardMap)) {
        let mut shard_map = self.shard_map.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut shard_map);

        let now = self.shared.now();
        let blocked_by: Vec<_> = self.workers.iter().map(|worker| worker.blocked_by(now)).collect();
        for shard in ShardId::of_containers() {
            let slot = self.slot(shard);
            let from = slot.worker.load(SeqCst);
            let to = shard_map.worker(shard, &blocked_by);
            // If epoll_ctl(2) fails for lack of memory, the shard stays where it is.
            if from != to && self.workers[to].watch(shard, slot).is_ok() {
                slot.worker.store(to, SeqCst);
                // Fails only if the shard is not registered.
                let _ = self.workers[from].poll.deregister(&mut SourceFd(&slot.poll.as_raw_fd()));
                self.shared.mailbox(shard).wake();
                self.moves.fetch_add(1, Relaxed);
            }
        }
    }

    /// The worker of a container shard, counted from 0.
    pub(super) fn worker_of(&self, shard: ShardId) -> usize {
        self.slot(shard).worker.load(SeqCst)
    }

    /// The shards of each worker.
    pub(super) fn shards_by_worker(&self) -> Vec<Vec<ShardId>> {
        let mut shards = vec![Vec::new(); self.workers.len()];
        for shard in ShardId::of_containers() {
            shards[self.worker_of(shard)].push(shard);
        }
        shards
    }

    /// The number of shard moves so far.
    pub(super) fn moves(&self) -> u64 {
        self.moves.load(Relaxed)
    }

    /// Ends the workers and the mover.
    pub(super) fn stop(&self) {
        self.ended.store(true, SeqCst);
        self.rebalancer.unpark();
        for worker in &self.workers {
            // Fails only if the worker has ended.
            let _ = worker.stop.wake();
        }
    }
}

impl WorkerSlot {
    /// Adds the shard's epoll to this worker's.
    fn watch(&self, shard: ShardId, slot: &ShardSlot) -> io::Result<()> {
        let fd = slot.poll.as_raw_fd();
        self.poll.register(&mut SourceFd(&fd), Token(shard.index()), Interest::READABLE)
    }

    fn blocked_by(&self, now: Now) -> Option<ShardId> {
        let turn = self.turn.load(Relaxed);
        let is_late = turn != 0 && now >= Duration::from_micros(turn >> 4) + BLOCKED_TURN_THRESHOLD;
        if is_late { Some(ShardId::numbered(turn as usize)) } else { None }
    }
}
