//! The worker threads. A worker owns only its buffers and its epoll. All state is in the [`Shard`]s.

use std::fs;
use std::io;
use std::mem;
use std::sync::Arc;
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use crossbeam::sync::Parker;
use mio::{Events, Poll, Token};

use super::busy_poll::BusyPoll;
use super::forwarder::WorkerBuffers;
use super::shard::Shard;
use super::shared::{SharedByShards, WorkerThread};
use super::worker_pool::{STOP_WORKER_TOKEN, WorkerPool};
use crate::core::Now;
use crate::core::shard::{PerShard, ShardId};
use crate::sys::batching::Batching;
use crate::sys::priority;

/// Most events of one epoll_wait(2).
const WORKER_EPOLL_EVENTS: usize = 256;
/// A single client causes up to three frames at TAPs for each wait, and one stream about four.
const MIN_FRAMES_PER_BATCH: usize = 6;

/// Starts the thread of the common shard. With one worker, this thread is the worker.
pub(super) fn start_common(mut shard: Shard) -> io::Result<JoinHandle<()>> {
    let shared = shard.forwarder.shared.clone();
    let name = if shared.is_sharded() { "vxmesh-common" } else { "vxmesh-worker" };
    Builder::new().name(name.into()).spawn(move || {
        let mut waiting = become_worker(&shared);
        while waiting.give_turn(&mut shard) && waiting.wait(shard.due(), &mut shard.poll) {
            shard.on_events(&waiting.polled);
        }
    })
}

/// Starts `workers` threads that run `shards`, the partitions of the data plane that have the containers, and one
/// thread that rebalances the shards between them. Appends the handles of all these threads to `threads`.
pub(super) fn start_pool(
    shared: Arc<SharedByShards>,
    mut shards: Vec<Shard>,
    workers: usize,
    threads: &mut Vec<JoinHandle<()>>,
) -> io::Result<Arc<WorkerPool>> {
    // In a pool, packet buffers belong to the workers, and a shard borrows those of the worker that runs it. There are
    // at least as many shards as workers, so each worker gets one shard's set, and the rest is freed.
    let buffers = take_buffers(&mut shards);

    let polls = (0..workers).map(|_| Poll::new()).collect::<io::Result<Vec<_>>>()?;
    // The rebalancing thread sleeps on this, and the pool can wake it.
    let parker = Parker::new();
    let pool = Arc::new(WorkerPool::new(shared, shards, &polls, &parker)?);

    for (number, (poll, buffers)) in polls.into_iter().zip(buffers).enumerate() {
        let name = format!("vxmesh-worker{}", number + 1);
        threads.push(spawn(&pool, name, Box::new(move |pool| work(pool, number, poll, buffers)))?);
    }
    threads.push(spawn(&pool, "vxmesh-mover".into(), Box::new(move |pool| pool.run_rebalancer(&parker)))?);
    Ok(pool)
}

/// Takes the packet buffers that each shard was built with, and leaves it empty ones.
fn take_buffers(shards: &mut [Shard]) -> Vec<WorkerBuffers> {
    let mut taken = Vec::with_capacity(shards.len());
    for shard in shards {
        let mut buffers = WorkerBuffers::default();
        shard.forwarder.swap(&mut buffers);
        taken.push(buffers);
    }
    taken
}

/// Starts a thread of the pool. If that fails, stops the pool, so that its other threads can be joined.
fn spawn(
    pool: &Arc<WorkerPool>,
    name: String,
    body: Box<dyn FnOnce(&WorkerPool) + Send>,
) -> io::Result<JoinHandle<()>> {
    let pool_of_thread = pool.clone();
    Builder::new().name(name).spawn(move || body(&pool_of_thread)).inspect_err(|_| pool.stop())
}

/// Raises the calling thread's priority, and lets the daemon find out how long it still waits for a core.
fn become_worker(shared: &Arc<SharedByShards>) -> EpollWaiter {
    priority::raise_for_forwarding();
    let waiter = EpollWaiter::new(shared.clone());

    // Not gettid(2): /proc may be that of another PID namespace.
    if let Ok(directory_in_proc) = fs::canonicalize("/proc/thread-self") {
        let thread = WorkerThread { directory_in_proc, batching_time: waiter.batching.time.clone() };
        shared.threads.rcu(|others| Vec::from_iter(others.iter().chain([&thread]).cloned()));
    }
    waiter
}

/// A worker's main loop: gives a turn to each of its shards that has events or an expired timer.
fn work(pool: &WorkerPool, number: usize, mut poll: Poll, mut buffers: WorkerBuffers) {
    let mut waiting = become_worker(&pool.shared);

    // When each shard needs its next turn. An event makes it due at once.
    let mut due: PerShard<Option<Now>> = Default::default();
    while waiting.wait(due.into_iter().flatten().min(), &mut poll) {
        let mut woken: PerShard<bool> = Default::default();
        for event in &waiting.polled {
            match event.token() {
                STOP_WORKER_TOKEN => return,
                Token(shard_index) => {
                    woken[shard_index] = true;
                    due[shard_index] = Some(Now::ZERO);
                }
            }
        }

        let now = pool.shared.now();
        for (shard_id, due) in ShardId::all().zip(&mut due) {
            if due.is_some_and(|due| due <= now) {
                // `serve` locks the shard for the turn, and returns when it is due again. It skips a shard that has
                // moved to another worker.
                *due = pool.serve(number, shard_id, |shard| {
                    if woken[shard_id.index()] {
                        waiting.take_events(shard);
                    }
                    // The shard borrows the worker's buffers for its turn.
                    shard.forwarder.swap(&mut buffers);
                    let goes_on = waiting.give_turn(shard);
                    shard.forwarder.swap(&mut buffers);
                    goes_on
                });
            }
        }
    }
}

/// A thread's state for waiting on an epoll.
struct EpollWaiter {
    shared: Arc<SharedByShards>,
    busy_poll: BusyPoll,
    batching: Batching,
    polled: Events,
}

impl EpollWaiter {
    fn new(shared: Arc<SharedByShards>) -> EpollWaiter {
        let busy_poll = BusyPoll::new(shared.busy_poll);
        let batching = Batching::new(MIN_FRAMES_PER_BATCH);
        EpollWaiter { shared, busy_poll, batching, polled: Events::with_capacity(WORKER_EPOLL_EVENTS) }
    }

    /// Runs a turn of `shard`, whose traffic decides how the thread waits. Returns whether the shard goes on.
    fn give_turn(&mut self, shard: &mut Shard) -> bool {
        let goes_on = shard.turn().is_continue();
        let traffic = mem::take(&mut shard.forwarder.ports.turn_traffic);
        self.busy_poll.record_turn(traffic);
        self.batching.add_items(traffic.frames);
        goes_on
    }

    /// Waits for events, until `due` at most. Returns whether the thread can go on.
    fn wait(&mut self, due: Option<Now>, poll: &mut Poll) -> bool {
        let timeout = due.map(|due| due.saturating_sub(self.shared.now()));
        match self.batching.wait(timeout, |timeout| self.busy_poll.wait(poll, &mut self.polled, timeout)) {
            Err(e) if e.kind() != io::ErrorKind::Interrupted => {
                tracing::error!("the data plane cannot wait for frames: {e}");
                false
            }
            _ => true,
        }
    }

    /// Drains the shard's own epoll. The worker's epoll is edge-triggered, and does not report the remaining events
    /// again.
    fn take_events(&mut self, shard: &mut Shard) {
        while self.wait(Some(Duration::ZERO), &mut shard.poll) {
            shard.on_events(&self.polled);
            if self.polled.iter().count() < WORKER_EPOLL_EVENTS {
                return;
            }
        }
    }
}
