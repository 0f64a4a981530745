//! Keeps the queue in front of a full uplink in the daemon, where it is fair and short, and not in the kernel's FIFO.
//!
//! | file | what it does |
//! | --- | --- |
//! | `backlog` | notices that datagrams to a host stand in the kernel |
//! | `mod` | gives each such host a queue and a socket, so that a dead or slow one holds up no other |
//! | `fq_codel` | decides which packet leaves next, and which is dropped |
//! | `window` | decides how much the kernel gets |
//!
//! While the line has room, frames pass none of this. Gossip, handshakes and probes never do.

pub(crate) mod backlog;
mod fq_codel;
#[cfg(test)]
mod tests;
mod window;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use self::fq_codel::FqCodel;
pub(crate) use self::fq_codel::UplinkPacket;
pub use self::fq_codel::UplinkUser;
use self::window::{KernelDelay, SocketWindow};
use crate::core::Now;
use crate::core::limits::bandwidth::BitRate;

pub(crate) const UPLINK_SOCKETS: usize = 16;
/// Further hosts share these sockets, since each one lengthens the kernel's queue. The rest are for hosts that must be
/// parted from a slow one.
const USUAL_SOCKETS: usize = 8;
/// Sockets behind one FIFO send their windows equally often. One that takes this much longer has a dead or slow host.
const SLOW_SOCKET_FACTOR: f64 = 2.0;
/// After so many epochs, the hosts of a slow socket are parted, and those of a sound one may share another.
const EPOCHS_UNTIL_SPLIT: u32 = 3;
const EPOCHS_UNTIL_MERGE: u32 = 30;
const MAX_QUEUED_HOSTS: usize = 4096;
const UPLINK_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// A queue in which nothing has waited for so long is closed.
const QUEUE_IDLE_TIMEOUT: Duration = Duration::from_millis(250);
/// A backlog that stands still for so long waits for ARP, and not for the line.
const STUCK_BACKLOG_TIME: Duration = Duration::from_millis(100);
/// The kernel drops what waits for a neighbour after three requests, a second apart.
const ARP_TIMEOUT: Duration = Duration::from_secs(3);
/// The kernel sends a UDP_SEGMENT message as a whole, so none may take longer than this.
const MAX_MESSAGE_TIME: Duration = Duration::from_micros(250);
/// A thread that comes late may make up for this much of `--uplink`.
const SHAPED_BURST: Duration = Duration::from_millis(4);
pub const UPLINK_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// A queue that sends less in an interval stands for a dead host, and not for a full line.
const MIN_REPORTED_BYTES: u64 = 32 << 10;

/// By which socket a queue's packets leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum UplinkSocket {
    /// One of [`UPLINK_SOCKETS`], which send nothing else.
    Own(usize),
    /// That of the VXLAN port, for all hosts behind NAT.
    VxlanPort,
    /// Each by its flow's usual socket, at the rate of `--uplink`.
    Shaped,
}

/// An interval in which packets have waited for most of the time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UplinkReport {
    pub ended: Now,
    /// The largest first.
    pub shares: Vec<UplinkShare>,
}

/// What a user has got of the line in a second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UplinkShare {
    pub user: UplinkUser,
    pub bits: u64,
    pub dropped_packets: u64,
}

/// The counts for the next [`UplinkReport`].
#[derive(Debug, Default)]
struct UplinkTally {
    start: Now,
    waited: Duration,
    /// The bytes that each user has sent, and the packets that it has lost.
    users: BTreeMap<UplinkUser, (u64, u64)>,
}

#[derive(Debug)]
struct SocketQueue<T> {
    packets: FqCodel<T>,
    window: SocketWindow,
    /// When packets were last left waiting.
    waited_at: Now,
    /// The kernel's backlog at the last look, and since when it has that size.
    backlog: (usize, Now),
    /// The part of the backlog that is stuck, and when that was found.
    stuck: (usize, Now),
    is_waiting: bool,
    /// Whether packets have waited all through this epoch.
    is_backlogged: bool,
    /// For how many such epochs in a row it has been slow, or has not.
    slow_epochs: u32,
    sound_epochs: u32,
}

/// What a call has decided about packets.
#[derive(Debug)]
pub(crate) struct UplinkOutput<T> {
    /// Without a socket, a packet leaves as if there were no queue.
    pub(crate) sent: Vec<(Option<UplinkSocket>, UplinkPacket<T>)>,
    pub(crate) dropped: Vec<UplinkPacket<T>>,
}

#[derive(Debug)]
pub(crate) struct UplinkScheduler<T> {
    queues: BTreeMap<UplinkSocket, SocketQueue<T>>,
    hosts: BTreeMap<IpAddr, UplinkSocket>,
    delay: KernelDelay,
    /// `--uplink`.
    pub(crate) limit: Option<BitRate>,
    /// When all shaped packets so far have been paid for.
    shaped_until: Now,
    served_at: Now,
    due: Option<Now>,
    tally: UplinkTally,
    /// The caller empties it after each [`UplinkScheduler::serve`].
    pub(crate) output: UplinkOutput<T>,
}

impl UplinkSocket {
    fn is_own(self) -> bool {
        matches!(self, UplinkSocket::Own(_))
    }
}

impl<T> SocketQueue<T> {
    fn new(now: Now, rate: f64) -> SocketQueue<T> {
        SocketQueue {
            packets: FqCodel::new(),
            window: SocketWindow::new(rate),
            waited_at: now,
            backlog: (0, now),
            stuck: (0, now),
            is_waiting: false,
            is_backlogged: false,
            slow_epochs: 0,
            sound_epochs: 0,
        }
    }

    /// How many bytes to give the kernel, which has `backlog`.
    fn budget(&mut self, now: Now, backlog: usize, delay: &mut KernelDelay) -> usize {
        if backlog == 0 && self.is_waiting {
            delay.starved();
        }
        if backlog == self.backlog.0 && now >= self.backlog.1 + STUCK_BACKLOG_TIME && self.is_waiting {
            self.stuck = (backlog, now);
        }
        self.stuck.0 = if now < self.stuck.1 + ARP_TIMEOUT { self.stuck.0.min(backlog) } else { 0 };
        let budget = self.window.bytes(delay).saturating_sub(backlog - self.stuck.0);
        if backlog != self.backlog.0 || budget > 0 {
            self.backlog = (backlog, now);
        }
        budget
    }
}

impl<T> UplinkScheduler<T> {
    pub(crate) fn new() -> UplinkScheduler<T> {
        UplinkScheduler {
            queues: BTreeMap::new(),
            hosts: BTreeMap::new(),
            delay: KernelDelay::new(Now::ZERO),
            limit: None,
            shaped_until: Now::ZERO,
            served_at: Now::ZERO,
            due: None,
            tally: UplinkTally::default(),
            output: UplinkOutput { sent: Vec::new(), dropped: Vec::new() },
        }
    }

    /// The hosts whose packets must come to [`UplinkScheduler::push`], in order.
    pub(crate) fn hosts(&self) -> impl ExactSizeIterator<Item = IpAddr> {
        self.hosts.keys().copied()
    }

    /// When to call [`UplinkScheduler::serve`] without new packets.
    pub(crate) fn due(&self) -> Option<Now> {
        self.due
    }

    /// Gives a host a queue, unless it has one. `rate` is a guess, in bytes a second.
    pub(crate) fn open(&mut self, now: Now, host: IpAddr, is_behind_nat: bool, rate: f64) {
        if self.hosts.contains_key(&host) || self.hosts.len() >= MAX_QUEUED_HOSTS {
            return;
        }
        let is_sound = |(socket, queue): &(&UplinkSocket, &SocketQueue<T>)| socket.is_own() && queue.slow_epochs == 0;
        let sound: Vec<UplinkSocket> = self.queues.iter().filter(is_sound).map(|(socket, _)| *socket).collect();
        let socket = match self.free_sockets().next() {
            _ if is_behind_nat => UplinkSocket::VxlanPort,
            Some(free) if sound.len() < USUAL_SOCKETS => free,
            _ => sound.get(self.hosts.len() % sound.len().max(1)).copied().unwrap_or(UplinkSocket::Own(0)),
        };
        self.hosts.insert(host, socket);
        self.queues.entry(socket).or_insert_with(|| SocketQueue::new(now, rate));
    }

    fn free_sockets(&self) -> impl Iterator<Item = UplinkSocket> {
        (0..UPLINK_SOCKETS).map(UplinkSocket::Own).filter(|socket| !self.queues.contains_key(socket))
    }

    /// Queues a packet. `is_shaped`: `--uplink` applies to its host.
    pub(crate) fn push(&mut self, now: Now, is_shaped: bool, packet: UplinkPacket<T>) {
        let socket = if is_shaped { Some(UplinkSocket::Shaped) } else { self.hosts.get(&packet.host).copied() };
        let Some(socket) = socket else { return self.output.sent.push((None, packet)) };
        let queue = self.queues.entry(socket).or_insert_with(|| SocketQueue::new(now, 0.0));
        queue.packets.push(now, packet, &mut self.output.dropped);
    }

    /// The most bytes of its packets that should leave as one message.
    pub(crate) fn message_bytes(&self) -> usize {
        let shaped = self.limit.map_or(0.0, |limit| limit.bits_per_second() as f64 / 8.0);
        let rate = shaped.max(self.queues.values().map(|queue| queue.window.rate).sum());
        (rate * MAX_MESSAGE_TIME.as_secs_f64()) as usize
    }

    /// Takes from each queue what the kernel has room for. `backlog` says how many bytes of a socket it holds.
    pub(crate) fn serve(&mut self, now: Now, mut backlog: impl FnMut(UplinkSocket) -> usize) -> Option<UplinkReport> {
        let (has_waited, mut is_backlogged) = (self.queues.values().any(|queue| queue.is_waiting), false);
        let UplinkOutput { sent, dropped } = &mut self.output;
        self.shaped_until = self.shaped_until.max(now.saturating_sub(SHAPED_BURST));
        for (socket, queue) in self.queues.iter_mut().filter(|(_, queue)| queue.packets.memory() > 0) {
            // Bytes a second. Packets that wait when `--uplink` is taken away leave at once.
            let rate = self.limit.map_or(1e12, |limit| limit.bits_per_second() as f64 / 8.0);
            let budget = match socket {
                UplinkSocket::Shaped => (now.saturating_sub(self.shaped_until).as_secs_f64() * rate).ceil() as usize,
                _ => queue.budget(now, backlog(*socket), &mut self.delay),
            };
            let mut bytes = 0;
            while bytes < budget
                && let Some(packet) = queue.packets.pop(now, dropped)
            {
                bytes += packet.wire_len;
                self.tally.users.entry(packet.user).or_default().0 += packet.wire_len as u64;
                sent.push((Some(*socket), packet));
            }
            queue.is_waiting = queue.packets.memory() > 0;
            queue.is_backlogged &= queue.is_waiting;
            queue.waited_at = if queue.is_waiting { now } else { queue.waited_at };
            if *socket == UplinkSocket::Shaped {
                self.shaped_until += Duration::from_secs_f64(bytes as f64 / rate);
            } else {
                queue.window.sent += bytes;
                is_backlogged |= queue.is_waiting;
            }
        }
        self.delay.is_backlogged &= is_backlogged;
        if self.delay.is_epoch_over(now, self.queues.values().map(|queue| queue.window.sent).sum()) {
            self.regroup_hosts(now);
            self.adapt_windows(now);
        }
        self.output.dropped.iter().for_each(|packet| self.tally.users.entry(packet.user).or_default().1 += 1);
        self.close_idle(now, backlog);
        let since = std::mem::replace(&mut self.served_at, now);
        self.report(now, if has_waited { now - since } else { Duration::ZERO })
    }

    /// A socket's backlog does not say whose datagrams stand. So the hosts of a slow socket move to two others, until
    /// the one that is to blame has its own. While few sockets are in use, the slow one may have none to compare with.
    fn regroup_hosts(&mut self, now: Now) {
        let turnover = |queue: &SocketQueue<T>| queue.window.sent as f64 / queue.window.bytes(&self.delay) as f64;
        let best = self.queues.values().map(turnover).fold(0.0, f64::max);
        let (has_few, mut suspects, mut sound) = (self.queues.len() < USUAL_SOCKETS, Vec::new(), Vec::new());
        for (socket, queue) in self.queues.iter_mut().filter(|(socket, _)| socket.is_own()) {
            let is_backlogged = std::mem::replace(&mut queue.is_backlogged, true);
            let is_slow = SLOW_SOCKET_FACTOR * turnover(queue) < best;
            queue.slow_epochs = if is_backlogged && is_slow { queue.slow_epochs.saturating_add(1) } else { 0 };
            queue.sound_epochs = if is_backlogged && !is_slow { queue.sound_epochs.saturating_add(1) } else { 0 };
            suspects.extend((queue.slow_epochs >= EPOCHS_UNTIL_SPLIT || is_backlogged && has_few).then_some(*socket));
            sound.extend((queue.sound_epochs >= EPOCHS_UNTIL_MERGE).then_some(*socket));
        }
        if let Some((usual, [.., spare])) = sound.split_at_checked(USUAL_SOCKETS) {
            self.move_hosts(now, *spare, usual);
        }
        for old in suspects {
            let free: Vec<UplinkSocket> = self.free_sockets().take(2).collect();
            if free.len() == 2 && self.hosts.values().filter(|socket| **socket == old).count() > 1 {
                self.move_hosts(now, old, &free);
            }
        }
    }

    /// Spreads a socket's hosts over others, with their packets.
    fn move_hosts(&mut self, now: Now, old: UplinkSocket, new: &[UplinkSocket]) {
        let Some(mut queue) = self.queues.remove(&old) else { return };
        for (socket, new) in self.hosts.values_mut().filter(|socket| **socket == old).zip(new.iter().cycle()) {
            *socket = *new;
            self.queues.entry(*new).or_insert_with(|| SocketQueue::new(now, queue.window.rate));
        }
        while let Some(packet) = queue.packets.pop(now, &mut self.output.dropped) {
            self.push(now, false, packet);
        }
        self.queues.insert(old, SocketQueue::new(now, 0.0));
    }

    fn adapt_windows(&mut self, now: Now) {
        // A user that waits in several queues has one share in all of them together.
        let mut counts: BTreeMap<UplinkUser, f64> = BTreeMap::new();
        let queues = self.queues.iter_mut().filter(|(socket, _)| **socket != UplinkSocket::Shaped);
        let queues: Vec<&mut SocketQueue<T>> = queues.map(|(_, queue)| queue).collect();
        queues.iter().flat_map(|queue| queue.packets.users()).for_each(|user| *counts.entry(user).or_default() += 1.0);
        let with_users = queues.into_iter().map(|queue| {
            let users = queue.packets.users().filter_map(|user| Some(1.0 / counts.get(&user)?)).sum();
            (&mut queue.window, users)
        });
        self.delay.adapt(now, &mut with_users.collect::<Vec<_>>());
    }

    /// Closes the queues that are not needed any more, and sets the timer for the others. No other host gets a socket
    /// whose datagrams are stuck.
    fn close_idle(&mut self, now: Now, mut backlog: impl FnMut(UplinkSocket) -> usize) {
        let before = self.queues.len();
        self.queues.retain(|socket, queue| {
            if now >= queue.waited_at + QUEUE_IDLE_TIMEOUT && socket.is_own() && backlog(*socket) > 0 {
                queue.waited_at = now;
            }
            now < queue.waited_at + QUEUE_IDLE_TIMEOUT
        });
        if self.queues.len() < before {
            self.hosts.retain(|_, socket| self.queues.contains_key(socket));
        }
        let due = |(socket, queue): (&UplinkSocket, &SocketQueue<T>)| match socket {
            _ if !queue.is_waiting => queue.waited_at + QUEUE_IDLE_TIMEOUT,
            UplinkSocket::Shaped => self.shaped_until.max(now + UPLINK_POLL_INTERVAL),
            // A line that takes long for each datagram, or a dead host, is asked less often.
            _ => now + UPLINK_POLL_INTERVAL.max((now - queue.backlog.1) / 4),
        };
        self.due = self.queues.iter().map(due).min();
    }

    fn report(&mut self, now: Now, waited: Duration) -> Option<UplinkReport> {
        self.tally.waited += waited;
        let length = Some(now - self.tally.start).filter(|length| *length >= UPLINK_REPORT_INTERVAL)?;
        let next = UplinkTally { start: now, ..UplinkTally::default() };
        let UplinkTally { waited, users, .. } = std::mem::replace(&mut self.tally, next);
        (waited > length / 2 && users.values().map(|(bytes, _)| bytes).sum::<u64>() >= MIN_REPORTED_BYTES).then(|| {
            let rate = |count: u64| (count as f64 / length.as_secs_f64()) as u64;
            let share =
                |(user, (bytes, lost))| UplinkShare { user, bits: rate(8 * bytes), dropped_packets: rate(lost) };
            let mut shares: Vec<UplinkShare> = users.into_iter().map(share).collect();
            shares.sort_by_key(|share| Reverse(share.bits));
            UplinkReport { ended: now, shares }
        })
    }
}
