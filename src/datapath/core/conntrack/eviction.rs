//! Which flow a full table gives up for a new one. Finished flows never keep out a new flow.
//!
//! 1. Closed TCP connections and stale handshakes go first, whoever has them.
//! 2. Then the user with the most UDP flows loses its idlest one: single exchanges before sessions, and those that are
//!    still active last. A user is a container, a published port or a client, as the table sees fit.
//!
//! Established and half-closed TCP connections stay, and a large user never takes a small user's flow.
//!
//! A table with room pays nothing for this. Its flows are queued only when it first is full, and no packet moves a
//! flow in its queue: the flow's rank is checked when it reaches the front.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::tcp::FlowSide;
use crate::core::Now;
use crate::core::collections::work;

/// For this long after a packet, its answer may still be under way.
const ACTIVE_FLOW_TIME: Duration = Duration::from_secs(2);
/// Linux's `nf_conntrack_udp_timeout`, within which VPNs and phones send their keepalives.
const SESSION_KEEPALIVE_TIME: Duration = Duration::from_secs(30);
/// A user with more UDP flows loses its finished exchanges even to a larger user, such as a proxy with many
/// connections. One with fewer is not the reason why a table is full.
const SMALL_USER_FLOWS: usize = 256;
/// Flows whose last packets lie within one such slot count as equally idle. A queue's cost therefore depends on the
/// timeouts, and not on the number of flows.
const IDLE_SLOT_MILLIS: u64 = 128;
/// Without this allowance, the queues of a tiny table would be rebuilt all the time.
const MIN_OUTDATED_KEYS: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FlowKind {
    Closed,
    Handshake,
    /// Never evicted: an established or half-closed connection.
    Connection,
    /// UDP with at most one datagram each way, such as a DNS query or a metric.
    Exchange,
    /// Any other UDP.
    Session,
}

/// What eviction needs to know about a flow.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FlowRank<U> {
    pub(crate) user: U,
    pub(crate) kind: FlowKind,
    pub(crate) last_packet: Now,
}

impl<U: Copy> FlowRank<U> {
    fn is_udp(&self) -> bool {
        matches!(self.kind, FlowKind::Exchange | FlowKind::Session)
    }

    fn is_active(&self, now: Now) -> bool {
        now < self.last_packet + ACTIVE_FLOW_TIME
    }

    /// Whether evicting the flow is likely to cost traffic, which `status` must then report.
    pub(crate) fn is_in_use(&self, now: Now) -> bool {
        match self.kind {
            FlowKind::Closed => false,
            FlowKind::Handshake | FlowKind::Exchange => self.is_active(now),
            FlowKind::Session => now < self.last_packet + SESSION_KEEPALIVE_TIME,
            FlowKind::Connection => true,
        }
    }

    pub(crate) fn is_finished_exchange(&self, now: Now) -> bool {
        self.kind == FlowKind::Exchange && !self.is_active(now)
    }

    /// The flow's queue, and its slot there. `None` if it is never evicted.
    fn position(&self) -> Option<(QueueId<U>, u64)> {
        let queue = match self.kind {
            FlowKind::Closed => QueueId::Closed,
            FlowKind::Handshake => QueueId::Handshakes,
            FlowKind::Connection => return None,
            FlowKind::Exchange => QueueId::Exchanges(self.user),
            FlowKind::Session => QueueId::Sessions(self.user),
        };
        Some((queue, self.last_packet.as_millis() as u64 / IDLE_SLOT_MILLIS))
    }
}

/// The packets of a flow in each direction, as far as they tell an exchange from a session.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PacketCount([u8; 2]);

impl PacketCount {
    /// For a flow from before a restart. Saved flows have no counts, and losing a session would be the worse error.
    pub(crate) const RESTORED: PacketCount = PacketCount([2; 2]);

    #[inline]
    pub(crate) fn add(&mut self, sender: FlowSide) {
        let count = &mut self.0[sender as usize];
        *count = count.saturating_add(1);
    }

    pub(crate) fn has_reply(self) -> bool {
        self.0[FlowSide::Server as usize] > 0
    }

    pub(crate) fn udp_kind(self) -> FlowKind {
        if self.0.iter().all(|count| *count <= 1) { FlowKind::Exchange } else { FlowKind::Session }
    }
}

/// The user that needs room for a new flow.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RoomRequest<U> {
    pub(crate) user: U,
    /// Its flows of all protocols. A limit on UDP alone may pass 0, since the queues count those flows themselves.
    pub(crate) flows: usize,
    pub(crate) now: Now,
}

/// The flow to evict.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EvictionVictim<K, U> {
    pub(crate) key: K,
    pub(crate) rank: FlowRank<U>,
}

/// The order in which one table evicts its flows. The table reports each flow that it adds, closes or removes.
#[derive(Debug)]
pub(crate) struct EvictionOrder<K, U>(Option<Box<EvictionQueues<K, U>>>);

impl<K, U> Default for EvictionOrder<K, U> {
    fn default() -> EvictionOrder<K, U> {
        EvictionOrder(None)
    }
}

impl<K: Copy, U: Copy + Ord> EvictionOrder<K, U> {
    #[inline]
    pub(crate) fn on_added(&mut self, key: K, rank: FlowRank<U>) {
        self.update(|queues| queues.add(key, rank));
    }

    #[inline]
    pub(crate) fn on_closed(&mut self, key: K, rank: FlowRank<U>) {
        self.update(|queues| queues.enqueue(key, rank));
    }

    #[inline]
    pub(crate) fn on_removed(&mut self, rank: FlowRank<U>) {
        self.update(|queues| queues.count(rank, -1));
    }

    #[inline]
    fn update(&mut self, change: impl FnOnce(&mut EvictionQueues<K, U>)) {
        let Some(queues) = &mut self.0 else { return };
        change(queues);
        // Mostly outdated keys mean that flows expire in time again. They have also paid for building new queues.
        if queues.keys > 3 * queues.flows + MIN_OUTDATED_KEYS {
            self.0 = None;
        }
    }

    /// The flow that the table should remove, or `None` if it must refuse. Takes constant time on average.
    ///
    /// `keys` lists the table, and is seldom read. `rank_of` returns `None` for a flow that is gone.
    pub(crate) fn victim(
        &mut self,
        request: RoomRequest<U>,
        keys: impl Iterator<Item = K>,
        rank_of: RankLookup<K, U>,
    ) -> Option<EvictionVictim<K, U>> {
        let queues = self.0.get_or_insert_with(|| Box::new(EvictionQueues::of_table(keys, rank_of)));
        queues.finished_tcp(request.now, rank_of).or_else(|| queues.udp_victim(request, rank_of))
    }

    /// Whether a victim is a session in use, and one of its user's few UDP flows.
    pub(crate) fn is_session_of_small_user(&self, victim: &FlowRank<U>, now: Now) -> bool {
        let udp_flows = self.0.as_ref().and_then(|queues| queues.udp_flows.get(&victim.user));
        victim.kind == FlowKind::Session
            && victim.is_in_use(now)
            && udp_flows.is_none_or(|flows| *flows <= SMALL_USER_FLOWS)
    }
}

type RankLookup<'a, K, U> = &'a dyn Fn(K) -> Option<FlowRank<U>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum QueueId<U> {
    Closed,
    Handshakes,
    Exchanges(U),
    Sessions(U),
}

#[derive(Debug)]
struct EvictionQueues<K, U> {
    /// Keys by the [`FlowRank::position`] that their flows had when they were queued. No slot is empty.
    slots: BTreeMap<(QueueId<U>, u64), VecDeque<K>>,
    /// The number of keys in `slots`.
    keys: usize,
    /// The number of flows in the table.
    flows: usize,
    udp_flows: BTreeMap<U, usize>,
    users_by_udp_flows: BTreeSet<(usize, U)>,
}

impl<K: Copy, U: Copy + Ord> EvictionQueues<K, U> {
    fn of_table(keys: impl Iterator<Item = K>, rank_of: RankLookup<K, U>) -> EvictionQueues<K, U> {
        let (slots, udp_flows, users_by_udp_flows) = Default::default();
        let mut queues = EvictionQueues { slots, keys: 0, flows: 0, udp_flows, users_by_udp_flows };
        for key in keys {
            if let Some(rank) = rank_of(key) {
                queues.add(key, rank);
            }
        }
        queues
    }

    fn add(&mut self, key: K, rank: FlowRank<U>) {
        self.count(rank, 1);
        self.enqueue(key, rank);
    }

    fn count(&mut self, rank: FlowRank<U>, change: isize) {
        self.flows = self.flows.saturating_add_signed(change);
        if !rank.is_udp() {
            return;
        }

        let before = self.udp_flows.remove(&rank.user).unwrap_or(0);
        self.users_by_udp_flows.remove(&(before, rank.user));
        let after = before.saturating_add_signed(change);
        if after > 0 {
            self.udp_flows.insert(rank.user, after);
            self.users_by_udp_flows.insert((after, rank.user));
        }
    }

    fn enqueue(&mut self, key: K, rank: FlowRank<U>) {
        work::count(1);
        if let Some(position) = rank.position() {
            self.slots.entry(position).or_default().push_back(key);
            self.keys += 1;
        }
    }

    fn finished_tcp(&mut self, now: Now, rank_of: RankLookup<K, U>) -> Option<EvictionVictim<K, U>> {
        let stale_handshake = self.idlest(QueueId::Handshakes, rank_of).filter(|it| !it.rank.is_active(now));
        let closed = self.idlest(QueueId::Closed, rank_of);
        closed.into_iter().chain(stale_handshake).min_by_key(|victim| victim.rank.last_packet)
    }

    fn udp_victim(&mut self, request: RoomRequest<U>, rank_of: RankLookup<K, U>) -> Option<EvictionVictim<K, U>> {
        let RoomRequest { user, flows, now } = request;
        let own_flows = flows.max(self.udp_flows.get(&user).copied().unwrap_or(0));

        if let Some(&(most_flows, largest)) = self.users_by_udp_flows.last()
            && let Some(victim) = self.udp_victim_of(largest, now, rank_of)
        {
            let is_spare = most_flows > SMALL_USER_FLOWS && victim.rank.is_finished_exchange(now);
            if most_flows > own_flows || is_spare {
                return Some(victim);
            }
        }
        self.udp_victim_of(user, now, rank_of)
    }

    fn udp_victim_of(&mut self, user: U, now: Now, rank_of: RankLookup<K, U>) -> Option<EvictionVictim<K, U>> {
        // Exchanges first: that moves those which have become sessions to their new queue.
        let exchange = self.idlest(QueueId::Exchanges(user), rank_of);
        let session = self.idlest(QueueId::Sessions(user), rank_of);
        exchange.into_iter().chain(session).min_by_key(|victim| victim.rank.is_active(now))
    }

    /// The idlest flow of a queue. On the way, it drops the keys of flows that are gone, and moves those of flows that
    /// have had packets since they were queued.
    fn idlest(&mut self, queue: QueueId<U>, rank_of: RankLookup<K, U>) -> Option<EvictionVictim<K, U>> {
        loop {
            let (&position, keys) = self.slots.range_mut((queue, 0)..=(queue, u64::MAX)).next()?;
            let key = *keys.front()?;
            let rank = rank_of(key);
            if let Some(rank) = rank.filter(|rank| rank.position() == Some(position)) {
                return Some(EvictionVictim { key, rank });
            }

            keys.pop_front();
            self.keys -= 1;
            if keys.is_empty() {
                self.slots.remove(&position);
            }
            // `on_closed` has queued a handshake that is closed by now.
            if let Some(rank) = rank.filter(|rank| (queue, rank.kind) != (QueueId::Handshakes, FlowKind::Closed)) {
                self.enqueue(key, rank);
            }
        }
    }
}

#[cfg(test)]
mod tests;
