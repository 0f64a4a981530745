//! The NAT table for egress and ingress: maps a container's 5-tuple to a flow id of the edge process, and back.

use std::collections::VecDeque;
use std::hash::Hash;
use std::net::{IpAddr, SocketAddr};

use super::message::EdgeOrder;
use super::proxied_tcp::ProxiedTcp;
use super::{EdgeFlowId, FIRST_INGRESS_FLOW, FIRST_UNPRIVILEGED_PORT};
use crate::core::Now;
use crate::core::collections::map::{self, SeededMap};
pub use crate::core::conntrack::FlowKey;
use crate::core::conntrack::{
    EvictionOrder, FlowRank, FlowSide, NAT_CLOSED_TIMEOUT, PacketCount, RoomRequest, SharedFlowKeys,
};
use crate::core::plan::{IngressTarget, OtherFamilyLimits};
use crate::wire::frame::protocol;
use crate::wire::vxlan::Vni;

/// The limit of egress flows until the edge process reports its capacity.
const DEFAULT_MAX_EGRESS_FLOWS: usize = 8192;

/// Source ports that are tried for a client whose own is taken.
const MAX_CLIENT_PORT_TRIES: usize = 64;
/// Spreads half of these tries over all ports. Busy clients fill the whole ephemeral range, and leave the rest free.
const CLIENT_PORT_STRIDE: usize = 2011;

/// The keys that a new client's flow may get: its own, those with the next source ports, and then distant ones.
pub(crate) fn with_next_client_ports(flow_key: FlowKey) -> impl Iterator<Item = FlowKey> {
    let ports = (flow_key.outside.port()..=u16::MAX).chain(FIRST_UNPRIVILEGED_PORT..=u16::MAX);
    let near = ports.clone().take(MAX_CLIENT_PORT_TRIES / 2);
    let distant = ports.step_by(CLIENT_PORT_STRIDE).skip(1).take(MAX_CLIENT_PORT_TRIES / 2);
    near.chain(distant).map(move |port| at_port(&flow_key, port))
}

pub(super) fn at_port(flow_key: &FlowKey, port: u16) -> FlowKey {
    FlowKey { outside: SocketAddr::new(flow_key.outside.ip(), port), ..*flow_key }
}

/// The state of a flow's sockets in the edge process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NatFlowPhase {
    /// The edge is connecting to the server. This frame, the container's SYN, is held until then.
    Connecting(Vec<u8>),
    /// An external client has connected, and its first packet has not gone to a container yet.
    Called,
    Open,
    /// The flow has ended at this time.
    Ended(Now),
    /// The edge process exited at this time, and the connection with it. The container's segments get resets.
    Lost(Now),
}

impl NatFlowPhase {
    fn end(&self) -> Option<Now> {
        match self {
            NatFlowPhase::Ended(at) | NatFlowPhase::Lost(at) => Some(*at),
            _ => None,
        }
    }

    pub fn is_over(&self) -> bool {
        self.end().is_some()
    }
}

/// Counters of egress (`out_`) and ingress (`in_`) flows by TCP and UDP, since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NatStats {
    pub out_tcp: u64,
    pub out_udp: u64,
    pub out_refused: u64,
    pub in_tcp: u64,
    pub in_udp: u64,
    pub in_refused: u64,
    /// Connections that are not over.
    pub open: u64,
}

/// Egress or ingress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum NatDirection {
    Egress,
    Ingress,
}

impl EdgeFlowId {
    fn direction(self) -> NatDirection {
        if self.0 < FIRST_INGRESS_FLOW { NatDirection::Egress } else { NatDirection::Ingress }
    }
}

/// A client's network, protocol and address.
pub(super) type ExternalClientKey = (Vni, u8, SocketAddr);

pub(super) fn client_of(flow_key: &FlowKey) -> ExternalClientKey {
    (flow_key.vni, flow_key.protocol, flow_key.outside)
}

/// An external UDP client, which may move to another container while it keeps its flow.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UdpClient {
    /// The number of the port's socket in the edge process.
    pub(crate) listener: u32,
    /// The backend that the edge process has stored for the next daemon.
    pub(crate) reported_backend: Option<IpAddr>,
}

#[derive(Debug)]
struct NatEntry {
    flow_key: FlowKey,
    phase: NatFlowPhase,
    /// The sequence number of the last ICMP echo request.
    sequence: u16,
    tcp: ProxiedTcp,
    udp_client: Option<UdpClient>,
    /// The real address of an external client whose family the container lacks.
    other_family_client: Option<IpAddr>,
    /// Not kept for TCP.
    datagrams: PacketCount,
    last_datagram: Now,
}

/// A bounded table of flows.
#[derive(Debug)]
pub struct NatTable {
    entries: SeededMap<EdgeFlowId, NatEntry>,
    by_ends: SeededMap<FlowKey, EdgeFlowId>,
    /// The limit of egress flows. The edge process limits ingress flows.
    max_egress_flows: usize,
    /// The number of live egress and ingress flows of each container or virtual IP.
    live: SeededMap<(Vni, IpAddr, NatDirection), usize>,
    /// The number of live egress flows.
    egress_flows: usize,
    /// The number of live flows of each external client.
    clients: SeededMap<ExternalClientKey, usize>,
    /// Flows by the time of their end. Some have been removed since.
    ended: VecDeque<(Now, EdgeFlowId)>,
    /// Flows in [`NatFlowPhase::Lost`].
    lost: usize,
    next: u32,
    stats: NatStats,
    /// Of UDP egress flows. The edge process evicts ingress flows and pings.
    eviction: EvictionOrder<EdgeFlowId, (Vni, IpAddr)>,
    /// UDP flows that were evicted while they were in use.
    pub(crate) evicted_in_use: u64,
    /// `None` with one worker.
    udp_flows: Option<SharedFlowKeys>,
    /// The further key in `udp_flows` of each ingress flow to a virtual IP: the one that its backend's replies have.
    backend_keys: SeededMap<EdgeFlowId, FlowKey>,
}

impl NatTable {
    /// `seed` keys the hash tables.
    pub fn new(seed: u64) -> NatTable {
        NatTable {
            entries: map::map(seed),
            by_ends: map::map(seed),
            max_egress_flows: DEFAULT_MAX_EGRESS_FLOWS,
            live: map::map(seed),
            egress_flows: 0,
            clients: map::map(seed),
            ended: VecDeque::new(),
            lost: 0,
            next: 0,
            stats: NatStats::default(),
            eviction: EvictionOrder::default(),
            evicted_in_use: 0,
            udp_flows: None,
            backend_keys: map::map(seed),
        }
    }

    /// Shares the keys of live UDP flows with other shards' tables. Call this before the first flow.
    pub(crate) fn share_udp_flows(&mut self, keys: SharedFlowKeys) {
        self.udp_flows = Some(keys);
    }

    /// Whether any shard has shared a UDP flow with this key. Takes a lock if none has.
    pub(crate) fn is_shared_udp_flow(&mut self, flow_key: &FlowKey) -> bool {
        self.udp_flows.as_mut().is_some_and(|keys| keys.contains(flow_key))
    }

    /// Shares the key that an ingress flow has at its backend, in place of that at an earlier backend.
    pub(crate) fn share_backend_key(&mut self, flow: EdgeFlowId, at_backend: FlowKey) {
        let Some(keys) = self.udp_flows.as_ref().filter(|_| at_backend.protocol == protocol::UDP) else { return };
        if !self.entries.contains_key(&flow) {
            return;
        }

        keys.insert(at_backend);
        if let Some(earlier) = self.backend_keys.insert(flow, at_backend) {
            keys.remove(&earlier);
        }
    }

    /// Handles the exit of the edge process. Returns the TCP connections that are lost. All other flows are removed,
    /// because their next packet begins a new one.
    pub(crate) fn lose_all(&mut self, now: Now) -> Vec<EdgeFlowId> {
        let lost = self.live_flows(NatEntry::is_connected);
        for flow in &lost {
            self.finish(*flow, NatFlowPhase::Lost(now), now);
        }
        self.forget_live();
        lost
    }

    /// Forgets the flows that are not over. The edge process will report them again.
    pub(crate) fn forget_live(&mut self) {
        for flow in self.live_flows(|_| true) {
            self.remove(flow);
        }
    }

    fn live_flows(&self, is_wanted: impl Fn(&NatEntry) -> bool) -> Vec<EdgeFlowId> {
        let found = self.entries.iter().filter(|(_, entry)| is_live(entry) && is_wanted(entry));
        found.map(|(flow, _)| *flow).collect()
    }

    /// The live flows that containers have begun, and for which `is_wanted` returns true.
    pub(crate) fn egress_flows(&self, is_wanted: impl Fn(&FlowKey) -> bool) -> Vec<EdgeFlowId> {
        let mut flows = self.live_flows(|entry| is_wanted(&entry.flow_key));
        flows.retain(|flow| flow.direction() == NatDirection::Egress);
        flows
    }

    /// The UDP flows that containers have begun.
    pub(crate) fn udp_egress_flows(&self) -> impl Iterator<Item = (EdgeFlowId, FlowKey)> {
        let all = self.entries.iter().map(|(flow, entry)| (*flow, entry.flow_key));
        all.filter(|(flow, flow_key)| flow_key.protocol == protocol::UDP && flow.direction() == NatDirection::Egress)
    }

    /// Whether the edge process has lost a flow.
    pub fn is_lost(&self, flow: EdgeFlowId) -> bool {
        self.lost > 0 && self.get(flow).is_some_and(|(_, phase)| matches!(phase, NatFlowPhase::Lost(_)))
    }

    /// Sets the limit of egress flows.
    pub fn set_limit(&mut self, max: usize) {
        // `free_number` must find a free id after a few tries.
        self.max_egress_flows = max.min(FIRST_INGRESS_FLOW as usize / 2);
    }

    pub fn stats(&self) -> NatStats {
        self.stats
    }

    /// Counts a refused egress connection.
    pub fn refuse(&mut self, flow_key: &FlowKey) {
        self.stats.out_refused += u64::from(flow_key.is_connection());
    }

    pub fn find(&self, flow_key: &FlowKey) -> Option<EdgeFlowId> {
        self.by_ends.get(flow_key).copied()
    }

    pub(crate) fn is_live(&self, flow_key: &FlowKey) -> bool {
        let entry = self.find(flow_key).and_then(|flow| self.entries.get(&flow));
        entry.is_some_and(is_live)
    }

    /// Whether the external end has a live ingress flow, to any container.
    pub(crate) fn has_client(&self, flow_key: &FlowKey) -> bool {
        self.clients.contains_key(&client_of(flow_key))
    }

    pub fn get(&self, flow: EdgeFlowId) -> Option<(&FlowKey, &NatFlowPhase)> {
        self.entries.get(&flow).map(|entry| (&entry.flow_key, &entry.phase))
    }

    pub fn ends(&self, flow: EdgeFlowId) -> Option<FlowKey> {
        self.entries.get(&flow).map(|entry| entry.flow_key)
    }

    /// The TCP state of a flow that is not over.
    #[inline]
    pub(crate) fn tcp(&mut self, flow: EdgeFlowId) -> Option<&mut ProxiedTcp> {
        self.entries.get_mut(&flow).filter(|entry| is_live(entry)).map(|entry| &mut entry.tcp)
    }

    /// `None` unless an external client has begun the flow, by UDP.
    #[inline]
    pub(crate) fn udp_client(&mut self, flow: EdgeFlowId) -> Option<&mut UdpClient> {
        if flow.direction() == NatDirection::Egress {
            return None;
        }
        self.entries.get_mut(&flow)?.udp_client.as_mut()
    }

    pub(crate) fn set_udp_client(&mut self, flow: EdgeFlowId, client: UdpClient) {
        if let Some(entry) = self.entries.get_mut(&flow) {
            entry.udp_client = Some(client);
        }
    }

    /// Remembers the address of a flow's external client, if its family hides it from the container.
    pub(crate) fn record_client(&mut self, flow: EdgeFlowId, client: IpAddr) {
        if let Some(entry) = self.entries.get_mut(&flow)
            && client.is_ipv4() != entry.flow_key.inside.is_ipv4()
        {
            entry.other_family_client = Some(client);
        }
    }

    pub(crate) fn other_family_client(&self, flow: EdgeFlowId) -> Option<IpAddr> {
        self.entries.get(&flow)?.other_family_client
    }

    /// The live flows of clients whom `limits` keep out.
    pub(crate) fn flows_beyond(&self, limits: &OtherFamilyLimits) -> Vec<EdgeFlowId> {
        self.live_flows(|NatEntry { flow_key, other_family_client, .. }| {
            other_family_client.is_some_and(|client| !limits.admits(&IngressTarget::of_flow(flow_key), client))
        })
    }

    /// Records a datagram from the container, or one to it.
    #[inline]
    pub(crate) fn see_datagram(&mut self, flow: EdgeFlowId, is_from_container: bool, now: Now) {
        let Some(entry) = self.entries.get_mut(&flow) else { return };
        let is_from_client = is_from_container == (flow.direction() == NatDirection::Egress);
        entry.datagrams.add(if is_from_client { FlowSide::Client } else { FlowSide::Server });
        entry.last_datagram = now;
    }

    /// Whether the server of a UDP flow has ever replied.
    pub(crate) fn has_had_reply(&self, flow: EdgeFlowId) -> bool {
        self.entries.get(&flow).is_some_and(|entry| entry.datagrams.has_reply())
    }

    /// Records the sequence number of an echo request, for the quote in a later ICMP error.
    pub fn asked(&mut self, flow: EdgeFlowId, sequence: u16) {
        if let Some(entry) = self.entries.get_mut(&flow) {
            entry.sequence = sequence;
        }
    }

    /// The sequence number of the last ICMP echo request.
    pub fn sequence(&self, flow: EdgeFlowId) -> u16 {
        self.entries.get(&flow).map_or(0, |entry| entry.sequence)
    }

    /// Creates an egress flow. `None` if the container already has as many flows as are still free, so that there
    /// always is room for another container.
    pub fn open(&mut self, flow_key: FlowKey, phase: NatFlowPhase) -> Option<EdgeFlowId> {
        if !self.has_room_for(&flow_key) {
            self.refuse(&flow_key);
            return None;
        }
        Some(self.add_egress(flow_key, phase))
    }

    /// As [`NatTable::open`], but without room, the new flow takes the place of a UDP flow if it can. `orders` then
    /// gets the order that ends that flow in the edge process.
    pub(crate) fn open_or_evict(
        &mut self,
        flow_key: FlowKey,
        phase: NatFlowPhase,
        now: Now,
        orders: &mut Vec<EdgeOrder>,
    ) -> Option<EdgeFlowId> {
        if !self.has_room_for(&flow_key)
            && let Some(evicted) = self.evict_for(&flow_key, now)
        {
            orders.push(EdgeOrder::End { flow: evicted });
            return Some(self.add_egress(flow_key, phase));
        }
        self.open(flow_key, phase)
    }

    fn has_room_for(&self, flow_key: &FlowKey) -> bool {
        self.egress_flows_of(flow_key.container()) < self.max_egress_flows.saturating_sub(self.egress_flows)
    }

    fn egress_flows_of(&self, (vni, ip): (Vni, IpAddr)) -> usize {
        self.live.get(&(vni, ip, NatDirection::Egress)).copied().unwrap_or(0)
    }

    fn evict_for(&mut self, flow_key: &FlowKey, now: Now) -> Option<EdgeFlowId> {
        let user = flow_key.container();
        let request = RoomRequest { user, flows: self.egress_flows_of(user), now };
        let rank_of = |flow| self.entries.get(&flow)?.rank(flow);
        let victim = self.eviction.victim(request, self.entries.keys().copied(), &rank_of)?;

        self.evicted_in_use += u64::from(victim.rank.is_in_use(now));
        self.remove(victim.key);
        Some(victim.key)
    }

    fn add_egress(&mut self, flow_key: FlowKey, phase: NatFlowPhase) -> EdgeFlowId {
        match flow_key.protocol {
            protocol::TCP => self.stats.out_tcp += 1,
            protocol::UDP => self.stats.out_udp += 1,
            _ => {}
        }
        let flow = self.free_number();
        self.insert(flow, flow_key, phase);
        flow
    }

    fn free_number(&mut self) -> EdgeFlowId {
        // At most half of the numbers are in use.
        loop {
            self.next = (self.next + 1) % FIRST_INGRESS_FLOW;
            if !self.entries.contains_key(&EdgeFlowId(self.next)) {
                return EdgeFlowId(self.next);
            }
        }
    }

    /// Inserts a flow that has an id already. Replaces flows with the same id or key.
    pub fn insert(&mut self, flow: EdgeFlowId, flow_key: FlowKey, phase: NatFlowPhase) {
        self.remove(flow);
        if flow_key.inside.is_ipv4() != flow_key.outside.is_ipv4() {
            return; // no packet has such ends
        }
        if let Some(before) = self.find(&flow_key) {
            self.remove(before);
        }

        let entry = NatEntry {
            flow_key,
            phase,
            sequence: 0,
            tcp: ProxiedTcp::default(),
            udp_client: None,
            other_family_client: None,
            datagrams: PacketCount::default(),
            last_datagram: Now::ZERO,
        };
        if let Some(rank) = entry.rank(flow) {
            self.eviction.on_added(flow, rank);
        }
        self.entries.insert(flow, entry);
        self.by_ends.insert(flow_key, flow);
        if let Some(keys) = self.udp_flows.as_ref().filter(|_| flow_key.protocol == protocol::UDP) {
            keys.insert(flow_key);
        }

        self.stats.open += u64::from(flow_key.is_connection());
        let begun = flow.direction();
        *self.live.entry((flow_key.vni, flow_key.inside.ip(), begun)).or_default() += 1;
        match begun {
            NatDirection::Egress => self.egress_flows += 1,
            NatDirection::Ingress => *self.clients.entry(client_of(&flow_key)).or_default() += 1,
        }
    }

    /// Inserts a flow that the edge process already has.
    pub(crate) fn restore(&mut self, flow: EdgeFlowId, flow_key: FlowKey, now: Now) {
        self.insert(flow, flow_key, NatFlowPhase::Open);
        if let Some(entry) = self.entries.get_mut(&flow) {
            entry.datagrams = PacketCount::RESTORED;
            entry.last_datagram = now;
        }
    }

    /// The edge has connected to the server: returns the SYN that was held.
    pub fn connected(&mut self, flow: EdgeFlowId) -> Option<Vec<u8>> {
        let entry = self.entries.get_mut(&flow)?;
        let NatFlowPhase::Connecting(syn) = &mut entry.phase else { return None };
        let syn = std::mem::take(syn);
        entry.phase = NatFlowPhase::Open;
        Some(syn)
    }

    /// Records that an ingress flow's packet has gone to a container. Returns whether that is news. With `anew`, the
    /// packet is a retransmitted SYN, which may have reached another container.
    pub fn placed(&mut self, flow: EdgeFlowId, anew: bool) -> bool {
        let Some(entry) = self.entries.get_mut(&flow) else { return false };
        match entry.phase {
            NatFlowPhase::Called => {
                entry.phase = NatFlowPhase::Open;
                true
            }
            _ => anew && flow.0 >= FIRST_INGRESS_FLOW,
        }
    }

    /// Creates an ingress flow, or counts a refusal if no key was free for its client. Returns whether one was.
    pub(crate) fn open_ingress(&mut self, flow: EdgeFlowId, free_key: Option<FlowKey>) -> bool {
        let Some(flow_key) = free_key else {
            self.stats.in_refused += 1;
            return false;
        };

        self.insert(flow, flow_key, NatFlowPhase::Called);
        match flow_key.protocol {
            protocol::TCP => self.stats.in_tcp += 1,
            _ => self.stats.in_udp += 1,
        }
        true
    }

    /// The flows of containers and virtual IPs for which `is_there` returns false.
    pub(crate) fn stranded(&self, is_there: impl Fn(Vni, IpAddr) -> bool) -> Vec<EdgeFlowId> {
        // There are far fewer containers than flows.
        if self.live.keys().all(|(vni, ip, _)| is_there(*vni, *ip)) {
            return Vec::new();
        }
        self.live_flows(|entry| !is_there(entry.flow_key.vni, entry.flow_key.inside.ip()))
    }

    /// Marks a flow as ended. UDP and ICMP flows are removed at once, so that either side can begin a new one.
    pub fn end(&mut self, flow: EdgeFlowId, now: Now) {
        match self.entries.get(&flow) {
            Some(entry) if entry.flow_key.protocol != protocol::TCP => {
                self.remove(flow);
            }
            Some(entry) if is_live(entry) => self.finish(flow, NatFlowPhase::Ended(now), now),
            _ => {}
        }
        self.forget_old(now);
    }

    fn finish(&mut self, flow: EdgeFlowId, phase: NatFlowPhase, now: Now) {
        let Some(entry) = self.entries.get_mut(&flow) else { return };
        self.lost += usize::from(matches!(phase, NatFlowPhase::Lost(_)));
        entry.phase = phase;
        let flow_key = entry.flow_key;
        self.ended.push_back((now, flow));
        self.release_live(flow, &flow_key);
    }

    pub fn remove(&mut self, flow: EdgeFlowId) {
        let Some(entry) = self.entries.remove(&flow) else { return };
        self.by_ends.remove(&entry.flow_key);
        if let Some(rank) = entry.rank(flow) {
            self.eviction.on_removed(rank);
        }
        self.lost -= usize::from(matches!(entry.phase, NatFlowPhase::Lost(_)));
        if is_live(&entry) {
            self.release_live(flow, &entry.flow_key);
        }
    }

    fn release_live(&mut self, flow: EdgeFlowId, flow_key: &FlowKey) {
        if let Some(keys) = self.udp_flows.as_ref().filter(|_| flow_key.protocol == protocol::UDP) {
            keys.remove(flow_key);
            if let Some(at_backend) = self.backend_keys.remove(&flow) {
                keys.remove(&at_backend);
            }
        }
        self.stats.open -= u64::from(flow_key.is_connection());
        let begun = flow.direction();
        count_down(&mut self.live, &(flow_key.vni, flow_key.inside.ip(), begun));
        match begun {
            NatDirection::Egress => self.egress_flows -= 1,
            NatDirection::Ingress => count_down(&mut self.clients, &client_of(flow_key)),
        }
    }

    fn forget_old(&mut self, now: Now) {
        while let Some((ended, flow)) = self.ended.front().copied()
            && (ended + NAT_CLOSED_TIMEOUT <= now || self.ended.len() > self.max_egress_flows)
        {
            self.ended.pop_front();
            // The number may have been given to another flow.
            if self.get(flow).is_some_and(|(_, phase)| phase.end() == Some(ended)) {
                self.remove(flow);
            }
        }
    }
}

pub(super) fn count_down<K: Eq + Hash>(counts: &mut SeededMap<K, usize>, key: &K) {
    if let Some(count) = counts.get_mut(key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(key);
        }
    }
}

fn is_live(entry: &NatEntry) -> bool {
    !entry.phase.is_over()
}

impl NatEntry {
    /// `None` unless this is a UDP egress flow.
    fn rank(&self, flow: EdgeFlowId) -> Option<FlowRank<(Vni, IpAddr)>> {
        if self.flow_key.protocol != protocol::UDP || flow.direction() != NatDirection::Egress {
            return None;
        }
        let kind = self.datagrams.udp_kind();
        Some(FlowRank { user: self.flow_key.container(), kind, last_packet: self.last_datagram })
    }

    /// Whether the container may have a TCP connection.
    fn is_connected(&self) -> bool {
        self.flow_key.protocol == protocol::TCP && !matches!(self.phase, NatFlowPhase::Connecting(_))
    }
}

#[cfg(test)]
mod tests;
