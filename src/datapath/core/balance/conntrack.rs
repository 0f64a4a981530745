//! The balancer's conntrack table: the flows of a shard's clients, indexed by both directions. The number of flows is
//! bounded, and the host's containers share it fairly.
//!
//! Flows lie in chunks, so adding a flow never moves others. The index is split into many small hash tables: rehashing
//! a single large one would stall the worker. A million flows take 155 MB.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::hash::BuildHasher;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use foldhash::fast::FixedState;
use hashbrown::HashTable;

use super::flow::ConntrackEntry;
use super::load::{BackendLoads, HostBackendLoads};
use super::slab::{FlowIndex, FlowSlab};
use crate::core::Now;
use crate::core::conntrack::{FlowSide, FlowTuple, SharedFlowKeys, TcpPhase, TcpSegment};
use crate::core::plan::schedule::mix;
use crate::core::plan::{Neighbor, PortId};
use crate::core::shard::ShardId;
use crate::wire::vxlan::Vni;

const CONNTRACK_INDEX_TABLES: usize = 256;

/// The maximum number of half-open flows of a container. New ones evict the oldest, so a SYN flood evicts only its own
/// flows.
const MAX_HALF_OPEN_FLOWS: usize = 16_384;

/// The size of the random sample from which a flow is evicted.
const EVICTION_SAMPLE_SIZE: usize = 48;

/// Counters of flows through services since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BalancerStats {
    pub active: u64,
    /// Flows that were created.
    pub made: u64,
    pub expired: u64,
    /// Live flows that were removed to make room for others.
    pub evicted: u64,
    /// Flows that were reset because their backend is gone.
    pub reset: u64,
    /// Flows that were retried at another backend after a refusal.
    pub moved: u64,
}

/// The table is full, and the client may not evict any of the sampled flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ConntrackFull;

/// Which flows a full table gives up, the first first. A container is greedy if it has more than its share of flows.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum EvictionRank {
    /// Closed or expired.
    Over,
    HalfOpenOfGreedy,
    HalfOpen,
    OpenOfGreedy,
    Open,
}

/// The flows that are charged to one TAP.
#[derive(Default)]
struct TapFlows {
    flows: usize,
    /// The latest flows that began half-open, with their serial numbers, oldest first.
    fresh: VecDeque<(FlowIndex, u32)>,
}

/// What the shards of a host share about their flows.
#[derive(Clone, Debug, Default)]
pub struct SharedFlowState {
    /// The limit is the host's, but each shard can always have a sixteenth of it.
    total: Arc<AtomicUsize>,
    pub(super) by_backend: HostBackendLoads,
    /// The UDP flows of egress and ingress NAT, and of return paths. Only the common shard writes them.
    pub(crate) udp_nat_flows: SharedFlowKeys,
}

pub(super) struct Conntrack {
    limit: usize,
    pub(super) of_host: SharedFlowState,
    hasher: FixedState,
    flows: FlowSlab,
    /// Entries are twice the flow's id, plus 1 for the backend's packets.
    index: Vec<HashTable<u32>>,
    /// Indexed by `PortId`.
    holders: Vec<TapFlows>,
    sharers: usize,
    /// Flows that are not closed, by backend.
    pub(super) loads: BackendLoads,
    /// Serial number of the last flow. Unlike ids, serial numbers tell a flow from a later one in its slot. Also the
    /// seed for random samples.
    last_serial: u32,
    pub(super) stats: BalancerStats,
}

impl Conntrack {
    pub(super) fn new(seed: u64, limit: usize) -> Conntrack {
        Conntrack {
            limit,
            of_host: SharedFlowState::default(),
            hasher: FixedState::with_seed(seed),
            flows: FlowSlab::default(),
            index: (0..CONNTRACK_INDEX_TABLES).map(|_| HashTable::new()).collect(),
            holders: Vec::new(),
            sharers: 0,
            loads: BackendLoads::new(seed),
            last_serial: 0,
            stats: BalancerStats::default(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.flows.len()
    }

    /// The flows of all shards.
    pub(super) fn len_of_host(&self) -> usize {
        self.of_host.total.load(Relaxed)
    }

    /// The serial number of the latest flow.
    pub(super) fn serial(&self) -> u32 {
        self.last_serial
    }

    /// The flow that a packet belongs to, and who sent the packet.
    pub(super) fn find(&self, tuple: &FlowTuple) -> Option<(FlowIndex, FlowSide)> {
        let hash = self.hasher.hash_one(tuple);
        let shard = &self.index[shard_of(hash)];
        let entry = *shard.find(hash, |entry| tuple_of(&self.flows, *entry) == Some(*tuple))?;
        Some((entry >> 1, if entry & 1 == 0 { FlowSide::Client } else { FlowSide::Server }))
    }

    pub(super) fn get(&self, id: FlowIndex) -> Option<&ConntrackEntry> {
        self.flows.get(id)
    }

    /// How many flows to a backend are not closed.
    pub(super) fn live(&self, vni: Vni, backend: IpAddr) -> u32 {
        self.loads.of_shard((vni, backend))
    }

    /// All ids are below this.
    pub(super) fn end(&self) -> FlowIndex {
        self.flows.end()
    }

    pub(super) fn ports(&self) -> impl Iterator<Item = PortId> {
        (0..).zip(&self.holders).filter(|(_, h)| h.flows > 0).map(|(at, _)| PortId(at))
    }

    /// Updates a flow's state and timer with a packet.
    pub(super) fn see(&mut self, id: FlowIndex, sender: FlowSide, segment: Option<&TcpSegment>, now: Now) {
        let Some(flow) = self.flows.get_mut(id) else { return };
        let closed = flow.state.is_closed();
        match sender {
            FlowSide::Client => flow.sent_by_client(segment, now),
            FlowSide::Server => flow.sent_by_backend(segment, now),
        }
        if !closed && flow.state.is_closed() {
            let load = flow.load();
            self.release_load(load);
        }
    }

    pub(super) fn close(&mut self, id: FlowIndex) {
        let Some(flow) = self.flows.get_mut(id).filter(|flow| !flow.state.is_closed()) else {
            return;
        };
        flow.state.close();
        let load = flow.load();
        self.release_load(load);
    }

    /// Records that the flow's backend is valid in this version of its virtual IP. A restored flow also learns its
    /// client's TAP.
    pub(super) fn confirm(&mut self, id: FlowIndex, version: u64, neighbor: Option<Neighbor>, port: Option<PortId>) {
        let Some(flow) = self.flows.get_mut(id) else { return };
        flow.version = version;
        flow.neighbor = neighbor;
        if flow.port().is_none()
            && let Some(port) = port
        {
            flow.set_port(port);
            self.charge_tap(port);
        }
    }

    /// Inserts a flow into the connection tracking table. The caller has checked that no other flow has its original or
    /// reply tuple. If the table is full, a less valuable flow is evicted; without one, the insertion fails.
    pub(super) fn insert(&mut self, mut flow: ConntrackEntry, now: Now) -> Result<FlowIndex, ConntrackFull> {
        // The id of a removed flow is reused, so each flow also gets a serial number.
        self.last_serial = self.last_serial.wrapping_add(1);
        let serial = self.last_serial;
        flow.number = serial;

        self.make_room(flow.port(), now)?;
        self.count_new_flow(&flow);

        let port = flow.port();
        let forward = flow.original_tuple();
        let reply = flow.reply_tuple();
        let half_open = flow.state.is_half_open();
        let id = self.flows.insert(flow);
        self.of_host.total.fetch_add(1, Relaxed);

        // The lowest bit of an index entry says which tuple it is: 0 for the client's, 1 for the reply's.
        self.add_to_index(&forward, id << 1);
        self.add_to_index(&reply, id << 1 | 1);

        // The flow counts against the client's TAP, and each TAP may have only so many half-open flows.
        if let Some(port) = port {
            self.charge_tap(port);
            if half_open {
                self.track_half_open(port, (id, serial), now);
            }
        }
        Ok(id)
    }

    /// Evicts a flow for a new one from the TAP `port`, if the table is full.
    #[inline]
    fn make_room(&mut self, port: Option<PortId>, now: Now) -> Result<(), ConntrackFull> {
        // Each shard has its own table, and the limit is for their sum. A shard below its equal part of the limit may
        // always insert.
        if self.len() >= self.limit / ShardId::COUNT && self.len_of_host() >= self.limit {
            let victim = self.victim(port, now).ok_or(ConntrackFull)?;
            self.evict(victim, now);
        }
        Ok(())
    }

    /// Adds a flow to a service to the statistics and, while it is open, to its backend's load.
    #[inline]
    fn count_new_flow(&mut self, flow: &ConntrackEntry) {
        self.stats.made += u64::from(flow.has_service());
        self.stats.active += u64::from(flow.has_service());
        if let Some(backend) = flow.load().filter(|_| !flow.state.is_closed()) {
            self.loads.add(backend);
        }
    }

    fn add_to_index(&mut self, tuple: &FlowTuple, entry: u32) {
        let flows = &self.flows;
        let hasher = &self.hasher;
        let hash = hasher.hash_one(tuple);
        self.index[shard_of(hash)].insert_unique(hash, entry, |entry| hash_of_entry(hasher, flows, *entry));
    }

    pub(super) fn remove(&mut self, id: FlowIndex) -> Option<ConntrackEntry> {
        let flow = self.flows.get(id)?;
        let forward = flow.original_tuple();
        let reply = flow.reply_tuple();
        self.remove_from_index(&forward, id << 1);
        self.remove_from_index(&reply, id << 1 | 1);

        let flow = self.flows.remove(id)?;
        self.of_host.total.fetch_sub(1, Relaxed);
        if !flow.state.is_closed() {
            self.release_load(flow.load());
        }
        self.stats.active -= u64::from(flow.has_service());

        if let Some(holder) = flow.port().and_then(|port| self.holders.get_mut(port.0 as usize)) {
            holder.flows -= 1;
            if holder.flows == 0 {
                *holder = TapFlows::default();
                self.sharers -= 1;
            }
        }
        Some(flow)
    }

    /// Frees the client's tuple for a new connection. The reply tuple stays, because the backend may be in TIME-WAIT.
    pub(super) fn retire(&mut self, id: FlowIndex) {
        if let Some(forward) = self.flows.get(id).map(ConntrackEntry::original_tuple) {
            self.remove_from_index(&forward, id << 1);
        }
    }

    /// Removes an entry from the index, if it is there.
    fn remove_from_index(&mut self, tuple: &FlowTuple, entry: u32) {
        let hash = self.hasher.hash_one(tuple);
        let shard = &mut self.index[shard_of(hash)];
        if let Ok(found) = shard.find_entry(hash, |e| *e == entry) {
            found.remove();
        }
        // Frees memory after a flood.
        if shard.capacity() > 64 && shard.len() < shard.capacity() / 8 {
            let flows = &self.flows;
            let hasher = &self.hasher;
            let half = shard.capacity() / 2;
            shard.shrink_to(half, |entry| hash_of_entry(hasher, flows, *entry));
        }
    }

    /// Subtracts a flow from its backend's load.
    fn release_load(&mut self, load: Option<(Vni, IpAddr)>) {
        if let Some(key) = load {
            self.loads.remove(key);
        }
    }

    fn charge_tap(&mut self, port: PortId) {
        let at = port.0 as usize;
        if self.holders.len() <= at {
            self.holders.resize_with(at + 1, TapFlows::default);
        }
        let holder = &mut self.holders[at];
        self.sharers += usize::from(holder.flows == 0);
        holder.flows += 1;
    }

    fn track_half_open(&mut self, port: PortId, fresh: (FlowIndex, u32), now: Now) {
        let Some(holder) = self.holders.get_mut(port.0 as usize) else { return };
        holder.fresh.push_back(fresh);
        let bound = MAX_HALF_OPEN_FLOWS.min(self.limit / 2);
        if holder.fresh.len() <= bound {
            return;
        }

        let Some((id, number)) = holder.fresh.pop_front() else { return };
        // The oldest one may be established by now, or its id may be another flow's.
        if self.flows.get(id).is_some_and(|flow| flow.number == number && flow.state.is_half_open()) {
            self.evict(id, now);
        }
    }

    fn evict(&mut self, id: FlowIndex, now: Now) {
        let Some(flow) = self.remove(id) else { return };
        let over = flow.state.is_closed() || flow.is_expired(now);
        let count = if over { &mut self.stats.expired } else { &mut self.stats.evicted };
        *count += u64::from(flow.has_service());
    }

    /// The flow to evict for a new one of `port`: of some random flows the one with the lowest [`EvictionRank`], and
    /// among equals the oldest. A container with more than its share cannot replace the established flows of
    /// containers within their share.
    fn victim(&self, port: Option<PortId>, now: Now) -> Option<FlowIndex> {
        let end = u64::from(self.flows.end()).max(1);
        let share = self.len() / self.sharers.max(1);
        let seed = mix(self.last_serial.into());

        let sample = (0..EVICTION_SAMPLE_SIZE as u64).filter_map(|draw| {
            let id = (mix(seed ^ draw) % end) as FlowIndex;
            let flow = self.flows.get(id)?;
            Some((self.eviction_rank(flow, share, now), Reverse(flow.age(now)), id))
        });
        let (rank, _, id) = sample.min()?;

        if rank == EvictionRank::Open && self.is_greedy(port, share) { None } else { Some(id) }
    }

    #[inline]
    fn eviction_rank(&self, flow: &ConntrackEntry, share: usize, now: Now) -> EvictionRank {
        if flow.is_expired(now) {
            return EvictionRank::Over;
        }

        let is_greedy = self.is_greedy(flow.port(), share);
        match flow.state.phase() {
            TcpPhase::Closed => EvictionRank::Over,
            _ if is_greedy && flow.state.is_half_open() => EvictionRank::HalfOpenOfGreedy,
            TcpPhase::Opening | TcpPhase::Answered => EvictionRank::HalfOpen,
            TcpPhase::Open if is_greedy => EvictionRank::OpenOfGreedy,
            TcpPhase::Open => EvictionRank::Open,
        }
    }

    /// Whether a TAP has more than `share` flows.
    #[inline]
    fn is_greedy(&self, port: Option<PortId>, share: usize) -> bool {
        let holder = port.and_then(|port| self.holders.get(port.0 as usize));
        holder.is_some_and(|holder| holder.flows > share)
    }

    /// Bytes allocated for flows and their index.
    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        let index: usize = self.index.iter().map(HashTable::allocation_size).sum();
        index + self.flows.bytes()
    }
}

fn shard_of(hash: u64) -> usize {
    // hashbrown uses the lowest and the highest bits.
    (hash >> 48) as usize % CONNTRACK_INDEX_TABLES
}

/// The hash under which an entry is in the index. Every entry has a flow, so the 0 is never used.
#[inline]
fn hash_of_entry(hasher: &FixedState, flows: &FlowSlab, entry: u32) -> u64 {
    tuple_of(flows, entry).map_or(0, |tuple| hasher.hash_one(tuple))
}

fn tuple_of(flows: &FlowSlab, entry: u32) -> Option<FlowTuple> {
    let flow = flows.get(entry >> 1)?;
    Some(if entry & 1 == 0 { flow.original_tuple() } else { flow.reply_tuple() })
}
