//! FQ-CoDel (RFC 8290) in two levels: senders take turns, and within a sender its flows do.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use crate::core::Now;
use crate::core::plan::PortId;
use crate::wire::ecn::Ecn;

/// The values of RFC 8289 section 4.
const CODEL_TARGET: Duration = Duration::from_millis(5);
const CODEL_INTERVAL: Duration = Duration::from_millis(100);
/// CoDel needs minutes to tame a flood, so a packet that has waited this long is dropped at once.
const MAX_UPLINK_DELAY: Duration = Duration::from_millis(250);
/// Unless fewer are behind it: a slow line must not cut TCP's initial window (RFC 6928).
const MIN_FLOW_PACKETS: usize = 16;
const DRR_QUANTUM: isize = 1600;
/// The flows of one sender share so many queues.
const FLOW_BUCKETS: u64 = 1024;
pub(super) const MAX_QUEUE_BYTES: usize = 4 << 20;
/// Charged to each packet beyond its length, for its place in the queue.
const PACKET_OVERHEAD: usize = 176;

/// Who gets a share of a full uplink.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum UplinkUser {
    Port(PortId),
    /// Clients of published ports whose containers are on other hosts, and frames that this host makes itself.
    Ingress,
    /// Hosts behind NAT for which this host relays.
    Relay,
}

/// `T` says how to send it.
#[derive(Debug)]
pub(crate) struct UplinkPacket<T> {
    pub(crate) user: UplinkUser,
    /// Where its datagram goes: to a VTEP, or to that one's NAT or relay.
    pub(crate) host: IpAddr,
    /// A keyed hash.
    pub(crate) flow: u64,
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
    /// Each with its deficit.
    members: BTreeMap<K, (isize, Q)>,
    new: VecDeque<K>,
    old: VecDeque<K>,
}

#[derive(Debug)]
struct FlowQueue<T> {
    packets: VecDeque<(Now, UplinkPacket<T>)>,
    memory: usize,
    codel: Codel,
}

#[derive(Debug, Default)]
struct Codel {
    /// When to signal congestion next. `None` while the delay is below the target.
    due: Option<Now>,
    is_dropping: bool,
    count: u32,
    /// `count` when the last dropping began.
    first_count: u32,
    signalled_at: Now,
}

#[derive(Debug)]
pub(super) struct FqCodel<T> {
    users: RoundRobin<UplinkUser, RoundRobin<u64, FlowQueue<T>>>,
    memory: usize,
}

impl<K: Copy + Ord, Q> RoundRobin<K, Q> {
    fn new() -> RoundRobin<K, Q> {
        RoundRobin { members: BTreeMap::new(), new: VecDeque::new(), old: VecDeque::new() }
    }

    fn member(&mut self, key: K, empty: impl FnOnce() -> Q) -> &mut Q {
        let join = || {
            self.new.push_back(key);
            (DRR_QUANTUM, empty())
        };
        &mut self.members.entry(key).or_insert_with(join).1
    }

    fn pop<T>(&mut self, mut take: impl FnMut(&mut Q) -> Option<UplinkPacket<T>>) -> Option<UplinkPacket<T>> {
        loop {
            let is_new = !self.new.is_empty();
            let list = if is_new { &mut self.new } else { &mut self.old };
            let key = *list.front()?;
            let (deficit, queue) = self.members.get_mut(&key)?;
            let has_turn = *deficit > 0;
            if has_turn && let Some(packet) = take(queue) {
                *deficit -= packet.wire_len as isize;
                return Some(packet);
            }
            list.pop_front();
            *deficit += if has_turn { 0 } else { DRR_QUANTUM };
            // An empty new member waits a round, or a sender could always be new and starve the old ones.
            match !has_turn || is_new && !self.old.is_empty() {
                true => self.old.push_back(key),
                false => drop(self.members.remove(&key)),
            }
        }
    }
}

impl Codel {
    /// Whether to drop or mark the packet that leaves now (RFC 8289 section 5.5).
    fn signals(&mut self, now: Now, is_late: bool) -> bool {
        self.due = is_late.then(|| self.due.unwrap_or(now + CODEL_INTERVAL));
        self.is_dropping &= is_late;
        let Some(mut due) = self.due.filter(|due| *due <= now) else { return false };
        if std::mem::replace(&mut self.is_dropping, true) {
            self.count = self.count.saturating_add(1);
        } else {
            // Soon after the last dropping, its rate is a good guess.
            let is_soon = now < self.signalled_at + 16 * CODEL_INTERVAL;
            self.count = if is_soon { (self.count - self.first_count).max(1) } else { 1 };
            (self.first_count, due) = (self.count, now);
        }
        (self.due, self.signalled_at) = (Some(due + CODEL_INTERVAL.div_f64(f64::from(self.count).sqrt())), now);
        true
    }
}

impl<T> FlowQueue<T> {
    fn pop_front(&mut self) -> Option<(Now, UplinkPacket<T>)> {
        self.packets.pop_front().inspect(|(_, packet)| self.memory -= packet.memory())
    }

    fn pop(&mut self, now: Now, dropped: &mut Vec<UplinkPacket<T>>) -> Option<UplinkPacket<T>> {
        // The places of a long queue count as memory only while they are used.
        if self.packets.capacity() > 4 * self.packets.len().max(MIN_FLOW_PACKETS) {
            self.packets.shrink_to(2 * self.packets.len());
        }
        while let Some((came, mut packet)) = self.pop_front() {
            let (waited, behind) = (now.saturating_sub(came), self.packets.len());
            let is_stale = waited > MAX_UPLINK_DELAY && behind >= MIN_FLOW_PACKETS;
            // On a slow line, two packets take longer than the target.
            if !is_stale && !self.codel.signals(now, waited >= CODEL_TARGET && behind >= 2) {
                return Some(packet);
            }
            if !is_stale && packet.ecn != Ecn::NotEct {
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
        FqCodel { users: RoundRobin::new(), memory: 0 }
    }

    pub(super) fn memory(&self) -> usize {
        self.memory
    }

    /// The users that have a turn coming.
    pub(super) fn users(&self) -> impl Iterator<Item = UplinkUser> {
        self.users.members.keys().copied()
    }

    pub(super) fn push(&mut self, now: Now, packet: UplinkPacket<T>, dropped: &mut Vec<UplinkPacket<T>>) {
        let empty = || FlowQueue { packets: VecDeque::new(), memory: 0, codel: Codel::default() };
        let flow = self.users.member(packet.user, RoundRobin::new).member(packet.flow % FLOW_BUCKETS, empty);
        flow.memory += packet.memory();
        self.memory += packet.memory();
        flow.packets.push_back((now, packet));
        if self.memory > MAX_QUEUE_BYTES {
            self.shed(dropped);
        }
    }

    pub(super) fn pop(&mut self, now: Now, dropped: &mut Vec<UplinkPacket<T>>) -> Option<UplinkPacket<T>> {
        let before = dropped.len();
        let packet = self.users.pop(|flows| flows.pop(|flow| flow.pop(now, dropped)));
        self.memory -= dropped[before..].iter().chain(&packet).map(UplinkPacket::memory).sum::<usize>();
        packet
    }

    /// Drops the oldest eighth of the largest user's large flows. The search is too slow to repeat for each packet.
    fn shed(&mut self, dropped: &mut Vec<UplinkPacket<T>>) {
        let memory = |flows: &RoundRobin<u64, FlowQueue<T>>| flows.members.values().map(|(_, flow)| flow.memory).sum();
        let users = self.users.members.values_mut().map(|(_, flows)| (memory(flows), flows));
        let Some((all, flows)) = users.max_by_key(|(memory, _): &(usize, _)| *memory) else { return };
        let mean = all / flows.members.len().max(1);
        for (_, flow) in flows.members.values_mut().filter(|(_, flow)| flow.memory >= mean) {
            for (_, packet) in (0..flow.packets.len().div_ceil(8)).filter_map(|_| flow.pop_front()) {
                self.memory -= packet.memory();
                dropped.push(packet);
            }
        }
    }
}
