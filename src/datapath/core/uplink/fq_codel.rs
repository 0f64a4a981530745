//! FQ-CoDel (RFC 8290) in two levels: senders take turns, and within a sender its flows do.
//!
//! A sender's share therefore does not grow with the number of its flows. Each member of a round robin stands in
//! exactly one of its two lists. The `memory` of a flow, and of the whole queue, is that of the packets in it.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::net::IpAddr;
use std::time::Duration;

use super::shares::{QueueShares, QueueUsage, UplinkUser};
use crate::core::Now;
use crate::wire::ecn::Ecn;

/// No packet is dropped as stale if fewer are behind it: a slow line must not cut TCP's initial window (RFC 6928).
const MIN_FLOW_PACKETS: usize = 16;
const DRR_QUANTUM: isize = 1600;
/// Bounds the rounds for one packet.
const MIN_DRR_QUANTUM: isize = DRR_QUANTUM / 64;
/// The flows of one sender share so many queues.
const FLOW_BUCKETS: u64 = 1024;
/// Charged to each packet beyond its length, for its place in the queue.
const PACKET_OVERHEAD: usize = 176;

/// How long a flow's packets may wait.
#[derive(Clone, Copy, Debug)]
pub(super) struct DelayLimits {
    target: Duration,
    interval: Duration,
    /// CoDel needs minutes to tame a flood, so a packet that has waited this long is dropped at once.
    stale: Duration,
}

impl DelayLimits {
    /// CoDel's usual values.
    pub(super) const RFC_8289: DelayLimits = DelayLimits::from_millis(5, 100, 250);
    /// About what the kernel's FIFO would hold. A flow's queue delays no other flow, and its sender keeps the
    /// congestion window that it needs if another program begins to fill that FIFO. From a few packets, CUBIC would
    /// take half a minute to win its share back.
    pub(super) const AS_FIFO: DelayLimits = DelayLimits::from_millis(100, 300, 400);
    /// Nothing is dropped or marked.
    pub(super) const NONE: DelayLimits =
        DelayLimits { target: Duration::MAX, interval: Duration::ZERO, stale: Duration::MAX };

    const fn from_millis(target: u64, interval: u64, stale: u64) -> DelayLimits {
        DelayLimits {
            target: Duration::from_millis(target),
            interval: Duration::from_millis(interval),
            stale: Duration::from_millis(stale),
        }
    }
}

/// `T` says how to send it.
#[derive(Debug)]
pub(crate) struct UplinkPacket<T> {
    pub(crate) user: UplinkUser,
    /// Where its datagram goes: to a VTEP, or to that one's NAT or relay.
    pub(crate) host: IpAddr,
    /// A keyed hash.
    pub(crate) flow: u64,
    /// The index of the socket that has its flow's source port. `None` for the VXLAN port.
    pub(crate) flow_socket: Option<usize>,
    pub(crate) ecn: Ecn,
    /// An allocation of its own, since a buffer for each flow would keep its largest size.
    pub(crate) bytes: Box<[u8]>,
    /// With all outer headers.
    pub(crate) wire_len: usize,
    pub(crate) target: T,
}

impl<T> UplinkPacket<T> {
    pub(crate) fn memory(&self) -> usize {
        self.bytes.len() + PACKET_OVERHEAD
    }
}

/// Deficit round robin in which a member that was idle goes first (RFC 8290 section 4.2).
#[derive(Debug)]
struct RoundRobin<K, Q> {
    members: BTreeMap<K, Member<Q>>,
    /// The members that have just become active. They are served before those in `old`.
    new: VecDeque<K>,
    old: VecDeque<K>,
}

#[derive(Debug)]
struct Member<Q> {
    /// The bytes that it may still send in this round.
    deficit: isize,
    queue: Q,
}

/// The flows of one user, by bucket.
type UserFlows<T> = RoundRobin<u64, FlowQueue<T>>;

#[derive(Debug)]
struct FlowQueue<T> {
    /// Each with the time at which it was queued.
    packets: VecDeque<(Now, UplinkPacket<T>)>,
    memory: usize,
    codel: Codel,
}

#[derive(Debug, Default)]
struct Codel {
    /// When to signal congestion next. `None` while the delay is below the target.
    due: Option<Now>,
    is_dropping: bool,
    /// The signals so far, by which the time to the next one shrinks.
    count: u32,
    /// `count` when the last dropping began.
    first_count: u32,
    signalled_at: Now,
}

#[derive(Debug)]
pub(super) struct FqCodel<T> {
    users: RoundRobin<UplinkUser, UserFlows<T>>,
    usage: BTreeMap<UplinkUser, QueueUsage>,
    /// The bytes in each round of the users that want more than their share.
    quanta: BTreeMap<UplinkUser, isize>,
    memory: usize,
}

impl<K: Copy + Ord, Q> RoundRobin<K, Q> {
    fn new() -> RoundRobin<K, Q> {
        RoundRobin { members: BTreeMap::new(), new: VecDeque::new(), old: VecDeque::new() }
    }

    /// The queue of `key`. If there is none, `empty` makes it, and it joins the new members.
    fn member(&mut self, key: K, empty: impl FnOnce() -> Q) -> &mut Q {
        let member = self.members.entry(key).or_insert_with(|| {
            self.new.push_back(key);
            Member { deficit: DRR_QUANTUM, queue: empty() }
        });
        &mut member.queue
    }

    /// Dequeues one packet by deficit round robin, in which new members go before old ones (RFC 8290). `take` gets the
    /// packet from the queue of the member whose turn it is, and `quantum` gives a member's bytes for a round.
    ///
    /// A member is a sender, or one of a sender's flows: the same round robin runs at both levels.
    fn pop<T>(
        &mut self,
        quantum: impl Fn(K) -> isize,
        mut take: impl FnMut(&mut Q) -> Option<UplinkPacket<T>>,
    ) -> Option<UplinkPacket<T>> {
        debug_assert_eq!(self.members.len(), self.new.len() + self.old.len(), "each member is in one list");

        loop {
            let is_new = !self.new.is_empty();
            let list = if is_new { &mut self.new } else { &mut self.old };
            let key = *list.front()?;
            let member = self.members.get_mut(&key)?;

            if member.deficit <= 0 {
                // Its turn is over, and it gets the bytes for the next round.
                member.deficit += quantum(key);
                list.pop_front();
                self.old.push_back(key);
                continue;
            }

            if let Some(packet) = take(&mut member.queue) {
                member.deficit -= packet.wire_len as isize;
                return Some(packet);
            }

            // An empty new member waits a round, or a sender could always be new and starve the old ones.
            list.pop_front();
            if is_new && !self.old.is_empty() {
                self.old.push_back(key);
            } else {
                self.members.remove(&key);
            }
        }
    }
}

impl<T> UserFlows<T> {
    fn memory(&self) -> usize {
        self.members.values().map(|flow| flow.queue.memory).sum()
    }
}

impl Codel {
    /// Runs CoDel for the packet that leaves now, and returns whether to drop or mark it (RFC 8289 section 5.5).
    /// `is_late` says that it has waited longer than the target.
    fn signals(&mut self, now: Now, is_late: bool, interval: Duration) -> bool {
        if !is_late {
            self.due = None;
            self.is_dropping = false;
            return false;
        }

        // The first signal comes when the delay has been above the target for a whole interval.
        let mut due = *self.due.get_or_insert(now + interval);
        if now < due {
            return false;
        }

        if self.is_dropping {
            self.count = self.count.saturating_add(1);
        } else {
            // If the last dropping state has ended recently, resume near its drop rate instead of starting over.
            let is_soon = now < self.signalled_at + 16 * interval;
            self.count = if is_soon { (self.count - self.first_count).max(1) } else { 1 };
            self.first_count = self.count;
            self.is_dropping = true;
            due = now;
        }

        // The control law: signals come closer together for as long as the delay stays.
        self.due = Some(due + interval.div_f64(f64::from(self.count).sqrt()));
        self.signalled_at = now;
        true
    }
}

impl<T> FlowQueue<T> {
    fn new() -> FlowQueue<T> {
        FlowQueue { packets: VecDeque::new(), memory: 0, codel: Codel::default() }
    }

    fn pop_front(&mut self) -> Option<(Now, UplinkPacket<T>)> {
        let (queued_at, packet) = self.packets.pop_front()?;
        self.memory -= packet.memory();
        Some((queued_at, packet))
    }

    /// The next packet to send. One that has waited too long gets an ECN mark, or else goes to `dropped`.
    fn pop(&mut self, now: Now, limits: DelayLimits, dropped: &mut Vec<UplinkPacket<T>>) -> Option<UplinkPacket<T>> {
        // Shrink a queue that was long once: its unused places take memory that no limit counts.
        if self.packets.capacity() > 4 * self.packets.len().max(MIN_FLOW_PACKETS) {
            self.packets.shrink_to(2 * self.packets.len());
        }

        while let Some((queued_at, mut packet)) = self.pop_front() {
            let waited = now.saturating_sub(queued_at);
            let packets_behind = self.packets.len();

            // CoDel needs minutes to tame a flood, so a very old packet in a long queue is dropped at once.
            let is_stale = waited > limits.stale && packets_behind >= MIN_FLOW_PACKETS;
            if is_stale {
                dropped.push(packet);
                continue;
            }

            // On a slow line, two packets take longer than the target, so a queue that short is no sign of congestion.
            let is_late = waited >= limits.target && packets_behind >= 2;
            if !self.codel.signals(now, is_late, limits.interval) {
                return Some(packet);
            }

            if packet.ecn != Ecn::NotEct {
                packet.ecn = Ecn::Ce;
                return Some(packet);
            }
            dropped.push(packet);
        }
        None
    }
}

impl<T> FqCodel<T> {
    pub(super) fn new() -> FqCodel<T> {
        FqCodel { users: RoundRobin::new(), usage: BTreeMap::new(), quanta: BTreeMap::new(), memory: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.memory == 0
    }

    #[cfg(test)]
    pub(super) fn memory(&self) -> usize {
        self.memory
    }

    /// What each user has done since the last call.
    pub(super) fn take_usage(&mut self) -> BTreeMap<UplinkUser, QueueUsage> {
        let mut usage = mem::take(&mut self.usage);
        for (user, flows) in &self.users.members {
            if flows.queue.members.values().any(|flow| flow.queue.packets.len() > 1) {
                usage.entry(*user).or_default().is_busy = true;
            }
        }
        usage
    }

    /// Users get the queue's rate in proportion to these shares. Any other counts as the largest.
    pub(super) fn set_shares(&mut self, shares: &QueueShares) {
        let largest = shares.values().copied().fold(0.0, f64::max);

        self.quanta.clear();
        for (user, share) in shares {
            let quantum = (DRR_QUANTUM as f64 * share / largest) as isize;
            self.quanta.insert(*user, quantum.max(MIN_DRR_QUANTUM));
        }
    }

    /// Queues a packet. If the queue then has more than `max_bytes`, the largest user loses packets to `dropped`.
    pub(super) fn push(
        &mut self,
        now: Now,
        packet: UplinkPacket<T>,
        max_bytes: usize,
        dropped: &mut Vec<UplinkPacket<T>>,
    ) {
        let flows = self.users.member(packet.user, RoundRobin::new);
        let flow = flows.member(packet.flow % FLOW_BUCKETS, FlowQueue::new);
        // A second packet in one flow shows that the user wants more than it gets.
        if flow.packets.len() == 1 {
            self.usage.entry(packet.user).or_default().is_busy = true;
        }

        flow.memory += packet.memory();
        self.memory += packet.memory();
        flow.packets.push_back((now, packet));

        if self.memory > max_bytes {
            self.shed(dropped);
        }
    }

    /// The next packet of the user and the flow whose turn it is. Those that exceed `limits` go to `dropped`.
    pub(super) fn pop(
        &mut self,
        now: Now,
        limits: DelayLimits,
        dropped: &mut Vec<UplinkPacket<T>>,
    ) -> Option<UplinkPacket<T>> {
        let already_dropped = dropped.len();
        let packet = self.users.pop(
            |user| self.quanta.get(&user).copied().unwrap_or(DRR_QUANTUM),
            |flows| flows.pop(|_| DRR_QUANTUM, |flow| flow.pop(now, limits, dropped)),
        );
        for lost in &dropped[already_dropped..] {
            self.memory -= lost.memory();
        }

        let packet = packet?;
        self.count_sent(&packet);
        Some(packet)
    }

    /// A packet that waits alone in its flow, of a user within its share. It need not wait for the pause that other
    /// users of the queue have earned.
    pub(super) fn pop_sparse(&mut self) -> Option<UplinkPacket<T>> {
        if self.quanta.is_empty() {
            return None;
        }

        let (_, packet) = self.sparse_flow()?.pop_front()?;
        self.count_sent(&packet);
        Some(packet)
    }

    /// The first flow that has exactly one packet, among the users within their share.
    fn sparse_flow(&mut self) -> Option<&mut FlowQueue<T>> {
        for (user, flows) in &mut self.users.members {
            if self.quanta.contains_key(user) {
                continue;
            }
            if let Some(flow) = flows.queue.members.values_mut().find(|flow| flow.queue.packets.len() == 1) {
                return Some(&mut flow.queue);
            }
        }
        None
    }

    fn count_sent(&mut self, packet: &UplinkPacket<T>) {
        self.memory -= packet.memory();
        self.usage.entry(packet.user).or_default().sent_bytes += packet.wire_len;
    }

    /// Drops the oldest eighth of the largest user's large flows. The search is too slow to repeat for each packet.
    fn shed(&mut self, dropped: &mut Vec<UplinkPacket<T>>) {
        let users = self.users.members.values_mut().map(|user| &mut user.queue);
        let Some(flows) = users.max_by_key(|flows| flows.memory()) else { return };
        let mean_memory = flows.memory() / flows.members.len().max(1);

        for Member { queue: flow, .. } in flows.members.values_mut() {
            if flow.memory < mean_memory {
                continue;
            }

            for _ in 0..flow.packets.len().div_ceil(8) {
                let Some((_, packet)) = flow.pop_front() else { break };
                self.memory -= packet.memory();
                dropped.push(packet);
            }
        }
    }
}
