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
use super::shared::Shared;
use crate::core::Now;
use crate::core::shard::{ShardId, ShardMap};

/// Ends a worker. All other tokens are shard indices.
pub(super) const STOP: Token = Token(usize::MAX);
/// A worker whose turn lasts this long counts as blocked. While frames pass, the mover thread checks at this interval.
const HELD_UP: Duration = Duration::from_millis(10);

/// A container shard, and the worker that it is assigned to.
struct Slot {
    /// `None` after the shard's end.
    shard: Mutex<Option<Shard>>,
    /// The shard's epoll.
    poll: Registry,
    worker: AtomicUsize,
}

/// A worker, as the mover sees it.
struct Member {
    poll: Registry,
    stop: Waker,
    /// The start of the current turn in microseconds, above the shard's index in the lowest four bits. 0 between turns.
    turn: AtomicU64,
}

pub(super) struct Crew {
    pub(super) shared: Arc<Shared>,
    /// From shard 1 on: the common shard has its own thread.
    slots: Vec<CachePadded<Slot>>,
    members: Vec<CachePadded<Member>>,
    /// Workers never take this lock.
    roster: Mutex<ShardMap>,
    mover: Unparker,
    moves: AtomicU64,
    ended: AtomicBool,
}

impl Crew {
    /// Distributes the container shards over the workers, whose epolls are `polls`.
    pub(super) fn new(shared: Arc<Shared>, shards: Vec<Shard>, polls: &[Poll], mover: &Parker) -> io::Result<Crew> {
        let roster = ShardMap::new(polls.len());
        let (mut members, mut slots) = (Vec::new(), Vec::new());
        for registry in polls.iter().map(Poll::registry) {
            let (poll, stop) = (registry.try_clone()?, Waker::new(registry, STOP)?);
            members.push(CachePadded::new(Member { poll, stop, turn: 0.into() }));
        }
        for (group, shard) in ShardId::of_containers().zip(shards) {
            let worker = roster.worker(group, &vec![None; polls.len()]);
            let poll = shard.poll.registry().try_clone()?;
            let slot = Slot { shard: Mutex::new(Some(shard)), poll, worker: worker.into() };
            members[worker].watch(group, &slot)?;
            slots.push(CachePadded::new(slot));
        }
        let (roster, mover) = (Mutex::new(roster), mover.unparker().clone());
        Ok(Crew { shared, slots, members, roster, mover, moves: 0.into(), ended: false.into() })
    }

    fn slot(&self, group: ShardId) -> &Slot {
        &self.slots[group.index() - 1]
    }

    /// Lets a worker give a shard its turn, unless the shard has moved. Returns when the worker must call again.
    pub(super) fn serve(&self, worker: usize, group: ShardId, turn: impl FnOnce(&mut Shard) -> bool) -> Option<Now> {
        let (slot, member) = (self.slot(group), &self.members[worker]);
        let is_ours = || {
            fence(SeqCst);
            slot.worker.load(SeqCst) == worker
        };
        // If the previous owner still holds the lock, it wakes us on release (see below).
        let mut shard = is_ours().then(|| slot.shard.try_lock())?.ok()?;
        member.turn.store((self.shared.now().as_micros() as u64) << 4 | group.index() as u64, Relaxed);
        self.mover.unpark();
        shard.take_if(|shard| !turn(shard));
        let due = shard.as_ref().and_then(Shard::due);
        drop(shard);
        member.turn.store(0, Relaxed);
        if !is_ours() {
            self.shared.mailbox(group).ring();
        }
        due
    }

    /// The mover thread: takes shards away from overloaded and from blocked workers, until [`Crew::stop`].
    pub(super) fn run_mover(&self, parker: &Parker) {
        let mut relieved = 0;
        while !self.ended.load(SeqCst) {
            thread::sleep(HELD_UP);
            let second = self.shared.now().as_secs();
            let is_idle = self.members.iter().all(|member| member.turn.load(Relaxed) == 0);
            self.change(|roster| {
                if std::mem::replace(&mut relieved, second) != second {
                    roster.relieve(&self.shared.last_loads());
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
        let mut roster = self.roster.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut roster);
        let now = self.shared.now();
        let stuck: Vec<_> = self.members.iter().map(|member| member.held_up_by(now)).collect();
        for group in ShardId::of_containers() {
            let slot = self.slot(group);
            let (from, to) = (slot.worker.load(SeqCst), roster.worker(group, &stuck));
            // If epoll_ctl(2) fails for lack of memory, the shard stays where it is.
            if from != to && self.members[to].watch(group, slot).is_ok() {
                slot.worker.store(to, SeqCst);
                // Fails only if the shard is not registered.
                let _ = self.members[from].poll.deregister(&mut SourceFd(&slot.poll.as_raw_fd()));
                self.shared.mailbox(group).ring();
                self.moves.fetch_add(1, Relaxed);
            }
        }
    }

    /// The worker of a container shard, counted from 0.
    pub(super) fn worker_of(&self, group: ShardId) -> usize {
        self.slot(group).worker.load(SeqCst)
    }

    /// The shards of each worker.
    pub(super) fn groups(&self) -> Vec<Vec<ShardId>> {
        let mut groups = vec![Vec::new(); self.members.len()];
        ShardId::of_containers().for_each(|g| groups[self.worker_of(g)].push(g));
        groups
    }

    /// The number of shard moves so far.
    pub(super) fn moves(&self) -> u64 {
        self.moves.load(Relaxed)
    }

    /// Ends the workers and the mover.
    pub(super) fn stop(&self) {
        self.ended.store(true, SeqCst);
        self.mover.unpark();
        // Fails only if the worker has ended.
        self.members.iter().for_each(|member| drop(member.stop.wake()));
    }
}

impl Member {
    /// Adds the shard's epoll to this worker's.
    fn watch(&self, group: ShardId, slot: &Slot) -> io::Result<()> {
        let fd = slot.poll.as_raw_fd();
        self.poll.register(&mut SourceFd(&fd), Token(group.index()), Interest::READABLE)
    }

    fn held_up_by(&self, now: Now) -> Option<ShardId> {
        let turn = self.turn.load(Relaxed);
        let is_late = turn != 0 && now >= Duration::from_micros(turn >> 4) + HELD_UP;
        is_late.then(|| ShardId::numbered(turn as usize))
    }
}
