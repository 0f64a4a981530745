//! Moves groups between workers.
//!
//! A group moves when its epoll leaves one worker's epoll, and enters another's. The old worker need not take part, so
//! groups also get away from a worker that a container holds up in a system call. A shard's mutex only hands the shard
//! over: no worker ever waits for it.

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
use crate::core::group::{Group, Roster};

/// Ends a worker. All other tokens are the numbers of groups.
pub(super) const STOP: Token = Token(usize::MAX);
/// A worker whose turn lasts for this long is held up. The mover looks as often, while frames pass.
const HELD_UP: Duration = Duration::from_millis(10);

/// A group of containers.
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
    /// The start of the present turn in microseconds, and the group in the lowest four bits. 0 between turns.
    turn: AtomicU64,
}

pub(super) struct Crew {
    pub(super) shared: Arc<Shared>,
    /// From group 1 on.
    slots: Vec<CachePadded<Slot>>,
    members: Vec<CachePadded<Member>>,
    /// Workers never take this lock.
    roster: Mutex<Roster>,
    mover: Unparker,
    moves: AtomicU64,
    ended: AtomicBool,
}

impl Crew {
    /// Deals out the shards of all groups of containers. `polls` are the workers'.
    pub(super) fn new(shared: Arc<Shared>, shards: Vec<Shard>, polls: &[Poll], mover: &Parker) -> io::Result<Crew> {
        let roster = Roster::new(polls.len());
        let (mut members, mut slots) = (Vec::new(), Vec::new());
        for registry in polls.iter().map(Poll::registry) {
            let (poll, stop) = (registry.try_clone()?, Waker::new(registry, STOP)?);
            members.push(CachePadded::new(Member { poll, stop, turn: 0.into() }));
        }
        for (group, shard) in Group::of_containers().zip(shards) {
            let worker = roster.worker(group, &vec![None; polls.len()]);
            let poll = shard.poll.registry().try_clone()?;
            let slot = Slot { shard: Mutex::new(Some(shard)), poll, worker: worker.into() };
            members[worker].watch(group, &slot)?;
            slots.push(CachePadded::new(slot));
        }
        let (roster, mover) = (Mutex::new(roster), mover.unparker().clone());
        Ok(Crew { shared, slots, members, roster, mover, moves: 0.into(), ended: false.into() })
    }

    fn slot(&self, group: Group) -> &Slot {
        &self.slots[group.index() - 1]
    }

    /// Lets a worker give a group its turn, unless the group has moved. Returns when the worker must call again.
    pub(super) fn serve(&self, worker: usize, group: Group, turn: impl FnOnce(&mut Shard) -> bool) -> Option<Now> {
        let (slot, member) = (self.slot(group), &self.members[worker]);
        let is_ours = || {
            fence(SeqCst);
            slot.worker.load(SeqCst) == worker
        };
        // If the worker before is still in its turn, it rings afterwards.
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

    /// Moves groups from busy workers and from those that are held up, until [`Crew::stop`].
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
            if is_idle {
                parker.park();
            }
        }
    }

    /// Changes the roster, and moves each group to its worker.
    pub(super) fn change(&self, change: impl FnOnce(&mut Roster)) {
        let mut roster = self.roster.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut roster);
        let now = self.shared.now();
        let stuck: Vec<_> = self.members.iter().map(|member| member.held_up_by(now)).collect();
        for group in Group::of_containers() {
            let slot = self.slot(group);
            let (from, to) = (slot.worker.load(SeqCst), roster.worker(group, &stuck));
            // If the kernel is out of memory, the group stays.
            if from != to && self.members[to].watch(group, slot).is_ok() {
                slot.worker.store(to, SeqCst);
                // Fails only if the group is not polled.
                let _ = self.members[from].poll.deregister(&mut SourceFd(&slot.poll.as_raw_fd()));
                self.shared.mailbox(group).ring();
                self.moves.fetch_add(1, Relaxed);
            }
        }
    }

    /// The worker of a group of containers, counted from 0.
    pub(super) fn worker_of(&self, group: Group) -> usize {
        self.slot(group).worker.load(SeqCst)
    }

    /// The groups of each worker.
    pub(super) fn groups(&self) -> Vec<Vec<Group>> {
        let mut groups = vec![Vec::new(); self.members.len()];
        Group::of_containers().for_each(|g| groups[self.worker_of(g)].push(g));
        groups
    }

    /// How often a group has moved.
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
    /// Makes the events of a group wake this worker.
    fn watch(&self, group: Group, slot: &Slot) -> io::Result<()> {
        let fd = slot.poll.as_raw_fd();
        self.poll.register(&mut SourceFd(&fd), Token(group.index()), Interest::READABLE)
    }

    fn held_up_by(&self, now: Now) -> Option<Group> {
        let turn = self.turn.load(Relaxed);
        let is_late = turn != 0 && now >= Duration::from_micros(turn >> 4) + HELD_UP;
        is_late.then(|| Group::numbered(turn as usize))
    }
}
