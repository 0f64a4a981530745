//! The NAT table for egress and ingress: maps a container's 5-tuple to a flow id of the edge process, and back.

use std::collections::VecDeque;
use std::hash::Hash;
use std::net::{IpAddr, SocketAddr};

use super::{Flow, INCOMING};
use crate::core::Now;
pub use crate::core::conntrack::Ends;
use crate::core::conntrack::{NAT_CLOSED_TIMEOUT, SharedFlowKeys};
use crate::core::map::{self, Map};
use crate::wire::frame::protocol;
use crate::wire::vxlan::Vni;

/// The limit of egress flows until the edge process reports its capacity. Version 0.1 never does.
const MOST: usize = 8192;

/// Source ports that are tried for a client whose own is taken.
pub(super) const TRIES: usize = 64;

/// The state of a flow's sockets in the edge process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Phase {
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

impl Phase {
    fn end(&self) -> Option<Now> {
        match self {
            Phase::Ended(at) | Phase::Lost(at) => Some(*at),
            _ => None,
        }
    }

    pub fn is_over(&self) -> bool {
        self.end().is_some()
    }
}

/// Counters of egress (`out_`) and ingress (`in_`) flows by TCP and UDP, since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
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
enum Begun {
    Here,
    Outside,
}

impl Flow {
    fn begun(self) -> Begun {
        if self.0 < INCOMING { Begun::Here } else { Begun::Outside }
    }
}

/// A client's network, protocol and address.
pub(super) type Client = (Vni, u8, SocketAddr);

pub(super) fn client_of(ends: &Ends) -> Client {
    (ends.vni, ends.protocol, ends.outside)
}

#[derive(Debug)]
struct Entry {
    ends: Ends,
    phase: Phase,
    /// The sequence number of the last ICMP echo request.
    sequence: u16,
}

/// A bounded table of flows.
#[derive(Debug)]
pub struct Flows {
    entries: Map<Flow, Entry>,
    by_ends: Map<Ends, Flow>,
    /// The limit of egress flows. The edge process limits ingress flows.
    most: usize,
    /// The number of live egress and ingress flows of each container or virtual IP.
    live: Map<(Vni, IpAddr, Begun), usize>,
    /// The number of live egress flows.
    begun_here: usize,
    /// The number of live flows of each external client.
    clients: Map<Client, usize>,
    /// Flows by the time of their end. Some have been removed since.
    ended: VecDeque<(Now, Flow)>,
    /// Flows in [`Phase::Lost`].
    lost: usize,
    next: u32,
    stats: Stats,
    /// `None` with one worker.
    udp_egress: Option<SharedFlowKeys>,
}

impl Flows {
    /// `seed` keys the hash tables.
    pub fn new(seed: u64) -> Flows {
        Flows {
            entries: map::map(seed),
            by_ends: map::map(seed),
            most: MOST,
            live: map::map(seed),
            begun_here: 0,
            clients: map::map(seed),
            ended: VecDeque::new(),
            lost: 0,
            next: 0,
            stats: Stats::default(),
            udp_egress: None,
        }
    }

    /// Shares the keys of live UDP egress flows with other shards' tables. Call this before the first flow.
    pub(crate) fn share_udp_egress(&mut self, keys: SharedFlowKeys) {
        self.udp_egress = Some(keys);
    }

    /// Whether any shard's table has a live UDP egress flow with this key. Takes a lock.
    pub(crate) fn is_shared_udp_egress(&self, ends: &Ends) -> bool {
        self.udp_egress.as_ref().is_some_and(|keys| keys.contains(ends))
    }

    /// The shared set, if a flow of this kind belongs in it.
    fn shared_keys(&self, flow: Flow, ends: &Ends) -> Option<&SharedFlowKeys> {
        self.udp_egress.as_ref().filter(|_| ends.protocol == protocol::UDP && flow.begun() == Begun::Here)
    }

    /// Handles the exit of the edge process. Returns the TCP connections that are lost. All other flows are removed,
    /// because their next packet begins a new one.
    pub fn lose_all(&mut self, now: Now) -> Vec<Flow> {
        let lost = self.live_flows(Entry::is_connected);
        lost.iter().for_each(|flow| self.finish(*flow, Phase::Lost(now), now));
        self.forget_live();
        lost
    }

    /// Forgets the flows that are not over. The edge process will report them again.
    pub fn forget_live(&mut self) {
        self.live_flows(|_| true).into_iter().for_each(|flow| self.remove(flow));
    }

    fn live_flows(&self, is_wanted: impl Fn(&Entry) -> bool) -> Vec<Flow> {
        let found = self.entries.iter().filter(|(_, entry)| is_live(entry) && is_wanted(entry));
        found.map(|(flow, _)| *flow).collect()
    }

    /// Whether the edge process has lost a flow.
    pub fn is_lost(&self, flow: Flow) -> bool {
        self.lost > 0 && self.get(flow).is_some_and(|(_, phase)| matches!(phase, Phase::Lost(_)))
    }

    /// Sets the limit of egress flows.
    pub fn set_most(&mut self, most: usize) {
        // `free_number` must find a free id after a few tries.
        self.most = most.min(INCOMING as usize / 2);
    }

    pub fn stats(&self) -> Stats {
        self.stats
    }

    /// Counts a refused egress connection.
    pub fn refuse(&mut self, ends: &Ends) {
        self.stats.out_refused += u64::from(ends.is_connection());
    }

    pub fn find(&self, ends: &Ends) -> Option<Flow> {
        self.by_ends.get(ends).copied()
    }

    pub fn is_live(&self, ends: &Ends) -> bool {
        let entry = self.find(ends).and_then(|flow| self.entries.get(&flow));
        entry.is_some_and(is_live)
    }

    /// Whether the external end has a live ingress flow, to any container.
    pub fn has_client(&self, ends: &Ends) -> bool {
        self.clients.contains_key(&client_of(ends))
    }

    pub fn get(&self, flow: Flow) -> Option<(&Ends, &Phase)> {
        self.entries.get(&flow).map(|entry| (&entry.ends, &entry.phase))
    }

    pub fn ends(&self, flow: Flow) -> Option<Ends> {
        self.entries.get(&flow).map(|entry| entry.ends)
    }

    /// Records the sequence number of an echo request, for the quote in a later ICMP error.
    pub fn asked(&mut self, flow: Flow, sequence: u16) {
        if let Some(entry) = self.entries.get_mut(&flow) {
            entry.sequence = sequence;
        }
    }

    /// The sequence number of the last ICMP echo request.
    pub fn sequence(&self, flow: Flow) -> u16 {
        self.entries.get(&flow).map_or(0, |entry| entry.sequence)
    }

    /// Creates an egress flow. `None` if the container already has as many flows as are still free, so that there
    /// always is room for another container.
    pub fn open(&mut self, ends: Ends, phase: Phase) -> Option<Flow> {
        let own = (ends.vni, ends.inside.ip(), Begun::Here);
        let own = self.live.get(&own).copied().unwrap_or(0);
        if own >= self.most.saturating_sub(self.begun_here) {
            self.refuse(&ends);
            return None;
        }
        match ends.protocol {
            protocol::TCP => self.stats.out_tcp += 1,
            protocol::UDP => self.stats.out_udp += 1,
            _ => {}
        }
        let flow = self.free_number();
        self.insert(flow, ends, phase);
        Some(flow)
    }

    fn free_number(&mut self) -> Flow {
        // At most half of the numbers are in use.
        loop {
            self.next = (self.next + 1) % INCOMING;
            if !self.entries.contains_key(&Flow(self.next)) {
                return Flow(self.next);
            }
        }
    }

    /// Inserts a flow that has an id already. Replaces flows with the same id or key.
    pub fn insert(&mut self, flow: Flow, ends: Ends, phase: Phase) {
        self.remove(flow);
        if ends.inside.is_ipv4() != ends.outside.is_ipv4() {
            return; // no packet has such ends
        }
        if let Some(before) = self.find(&ends) {
            self.remove(before);
        }
        self.entries.insert(flow, Entry { ends, phase, sequence: 0 });
        self.by_ends.insert(ends, flow);
        if let Some(keys) = self.shared_keys(flow, &ends) {
            keys.insert(ends);
        }
        self.stats.open += u64::from(ends.is_connection());
        let begun = flow.begun();
        *self.live.entry((ends.vni, ends.inside.ip(), begun)).or_default() += 1;
        match begun {
            Begun::Here => self.begun_here += 1,
            Begun::Outside => *self.clients.entry(client_of(&ends)).or_default() += 1,
        }
    }

    /// The edge has connected to the server: returns the SYN that was held.
    pub fn connected(&mut self, flow: Flow) -> Option<Vec<u8>> {
        let entry = self.entries.get_mut(&flow)?;
        let Phase::Connecting(syn) = &mut entry.phase else { return None };
        let syn = std::mem::take(syn);
        entry.phase = Phase::Open;
        Some(syn)
    }

    /// Records that an ingress flow's packet has gone to a container. Returns whether that is news. With `anew`, the
    /// packet is a retransmitted SYN, which may have reached another container.
    pub fn placed(&mut self, flow: Flow, anew: bool) -> bool {
        let Some(entry) = self.entries.get_mut(&flow) else { return false };
        match entry.phase {
            Phase::Called => {
                entry.phase = Phase::Open;
                true
            }
            _ => anew && flow.0 >= INCOMING,
        }
    }

    /// Creates an ingress flow. If a live flow has the same key, or `is_taken` says so, the client's source port is
    /// translated. `false` if none of the next ports is free.
    pub fn call(&mut self, flow: Flow, ends: Ends, is_taken: impl Fn(&Ends) -> bool) -> bool {
        if !self.name(flow, ends, is_taken) {
            self.stats.in_refused += 1;
            return false;
        }
        match ends.protocol {
            protocol::TCP => self.stats.in_tcp += 1,
            _ => self.stats.in_udp += 1,
        }
        true
    }

    /// Translates the source port of an ingress flow anew, because the container has a connection with the present one.
    pub fn rename(&mut self, flow: Flow, is_taken: impl Fn(&Ends) -> bool) -> bool {
        self.ends(flow).is_some_and(|ends| self.name(flow, ends, is_taken))
    }

    fn name(&mut self, flow: Flow, mut ends: Ends, is_taken: impl Fn(&Ends) -> bool) -> bool {
        for _ in 0..TRIES {
            if !self.is_live(&ends) && !is_taken(&ends) {
                self.insert(flow, ends, Phase::Called);
                return true;
            }
            let port = ends.outside.port().checked_add(1).unwrap_or(1024);
            ends.outside.set_port(port);
        }
        false
    }

    /// The flows of containers and virtual IPs for which `is_there` returns false.
    pub fn stranded(&self, is_there: impl Fn(Vni, IpAddr) -> bool) -> Vec<Flow> {
        // There are far fewer containers than flows.
        if self.live.keys().all(|(vni, ip, _)| is_there(*vni, *ip)) {
            return Vec::new();
        }
        self.live_flows(|entry| !is_there(entry.ends.vni, entry.ends.inside.ip()))
    }

    /// Marks a flow as ended. Egress UDP and ICMP flows are removed at once, so that the next packet begins a new one.
    pub fn end(&mut self, flow: Flow, now: Now) {
        match self.entries.get(&flow) {
            Some(entry) if flow.0 < INCOMING && entry.ends.protocol != protocol::TCP => {
                self.remove(flow);
            }
            Some(entry) if is_live(entry) => self.finish(flow, Phase::Ended(now), now),
            _ => {}
        }
        self.forget_old(now);
    }

    fn finish(&mut self, flow: Flow, phase: Phase, now: Now) {
        let Some(entry) = self.entries.get_mut(&flow) else { return };
        self.lost += usize::from(matches!(phase, Phase::Lost(_)));
        entry.phase = phase;
        let ends = entry.ends;
        self.ended.push_back((now, flow));
        self.leave(flow, &ends);
    }

    pub fn remove(&mut self, flow: Flow) {
        let Some(entry) = self.entries.remove(&flow) else { return };
        self.by_ends.remove(&entry.ends);
        self.lost -= usize::from(matches!(entry.phase, Phase::Lost(_)));
        if is_live(&entry) {
            self.leave(flow, &entry.ends);
        }
    }

    fn leave(&mut self, flow: Flow, ends: &Ends) {
        if let Some(keys) = self.shared_keys(flow, ends) {
            keys.remove(ends);
        }
        self.stats.open -= u64::from(ends.is_connection());
        let begun = flow.begun();
        count_down(&mut self.live, &(ends.vni, ends.inside.ip(), begun));
        match begun {
            Begun::Here => self.begun_here -= 1,
            Begun::Outside => count_down(&mut self.clients, &client_of(ends)),
        }
    }

    fn forget_old(&mut self, now: Now) {
        while let Some((ended, flow)) = self.ended.front().copied()
            && (ended + NAT_CLOSED_TIMEOUT <= now || self.ended.len() > self.most)
        {
            self.ended.pop_front();
            // The number may have been given to another flow.
            if self.get(flow).is_some_and(|(_, phase)| phase.end() == Some(ended)) {
                self.remove(flow);
            }
        }
    }
}

fn count_down<K: Eq + Hash>(counts: &mut Map<K, usize>, key: &K) {
    if let Some(count) = counts.get_mut(key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(key);
        }
    }
}

fn is_live(entry: &Entry) -> bool {
    !entry.phase.is_over()
}

impl Entry {
    /// Whether the container may have a TCP connection.
    fn is_connected(&self) -> bool {
        self.ends.protocol == protocol::TCP && !matches!(self.phase, Phase::Connecting(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ends(container: u8, port: u16) -> Ends {
        Ends {
            vni: Vni::new(7).unwrap(),
            protocol: 6,
            inside: SocketAddr::new([10, 0, 0, container].into(), port),
            outside: "198.51.100.1:80".parse().unwrap(),
        }
    }

    #[test]
    fn one_container_leaves_room_for_others() {
        let mut flows = Flows::new(1);
        let opened = (0..=u16::MAX).filter(|port| flows.open(ends(1, *port), Phase::Open).is_some());
        assert_eq!(opened.count(), MOST / 2);
        let other = (0..=u16::MAX).filter(|port| flows.open(ends(2, *port), Phase::Open).is_some());
        assert_eq!(other.count(), MOST / 4);
        assert!(flows.open(ends(3, 1), Phase::Open).is_some());
    }

    #[test]
    fn clients_outside_take_no_room_from_containers() {
        let mut flows = Flows::new(1);
        for n in 0..2 * MOST as u32 {
            let client = SocketAddr::new([192, 0, 2, (n >> 14) as u8].into(), n as u16);
            let ends = Ends { outside: client, ..ends(1, 53) };
            assert!(flows.call(Flow(INCOMING + n), ends, |_| false));
        }
        let opened = (0..=u16::MAX).filter(|port| flows.open(ends(1, *port), Phase::Open).is_some());
        assert_eq!(opened.count(), MOST / 2);
        flows.set_most(4 * MOST);
        assert!(flows.open(ends(1, 9), Phase::Open).is_some());
    }

    #[test]
    fn a_flow_that_is_over_is_translated_a_little_longer_and_counts_no_more() {
        let mut flows = Flows::new(1);
        let first = flows.open(ends(1, 1), Phase::Open).unwrap();
        flows.end(first, Now::ZERO);
        flows.end(first, Now::ZERO);
        assert_eq!(flows.find(&ends(1, 1)), Some(first));
        assert!(flows.live.is_empty());
        let second = flows.open(ends(1, 2), Phase::Open).unwrap();
        flows.end(second, NAT_CLOSED_TIMEOUT);
        assert_eq!(flows.find(&ends(1, 1)), None);
        assert_eq!(flows.find(&ends(1, 2)), Some(second));
        // The container uses the port again.
        let third = flows.open(ends(1, 2), Phase::Open).unwrap();
        assert_eq!((flows.get(second), flows.find(&ends(1, 2))), (None, Some(third)));
        // Only the flow that ended is forgotten.
        flows.end(third, NAT_CLOSED_TIMEOUT * 3);
        assert_eq!(flows.entries.len(), 1);
    }

    #[test]
    fn flows_of_a_container_that_is_gone_are_found() {
        let mut flows = Flows::new(1);
        flows.open(ends(1, 1), Phase::Open).unwrap();
        let gone = flows.open(ends(2, 1), Phase::Open).unwrap();
        let ended = flows.open(ends(2, 2), Phase::Open).unwrap();
        flows.end(ended, Now::ZERO);
        assert!(flows.stranded(|_, _| true).is_empty());
        assert_eq!(flows.stranded(|_, ip| ip == ends(1, 1).inside.ip()), [gone]);
    }

    #[test]
    fn flows_without_end_take_bounded_memory() {
        let mut flows = Flows::new(1);
        for n in 0..100_000 {
            let flow = flows.open(ends((n >> 16) as u8, n as u16), Phase::Open).unwrap();
            flows.end(flow, Now::ZERO);
        }
        assert!(flows.entries.len() <= MOST + 1, "{}", flows.entries.len());
        assert_eq!(flows.entries.len(), flows.by_ends.len());
    }

    #[test]
    fn clients_with_one_address_and_port_get_some_others() {
        let mut flows = Flows::new(1);
        let called = (0..1000).filter(|n| flows.call(Flow(INCOMING + n), ends(1, 1), |_| false));
        assert_eq!(called.count(), TRIES);
    }

    #[test]
    fn connections_are_counted_and_pings_are_not() {
        let mut flows = Flows::new(1);
        let udp = Ends { protocol: protocol::UDP, ..ends(1, 1) };
        let ping = Ends { protocol: protocol::ICMP, ..ends(1, 1) };
        let tcp = flows.open(ends(1, 1), Phase::Open).unwrap();
        flows.open(udp, Phase::Open).unwrap();
        flows.open(ping, Phase::Open).unwrap();
        flows.refuse(&ping);
        flows.refuse(&udp);
        // A flow of before the start is open, but not new.
        flows.insert(Flow(INCOMING), ends(2, 1), Phase::Open);
        assert!(flows.call(Flow(INCOMING + 1), ends(2, 2), |_| false));
        let made = Stats { out_tcp: 1, out_udp: 1, out_refused: 1, in_tcp: 1, ..Stats::default() };
        assert_eq!(flows.stats(), Stats { open: 4, ..made });
        flows.end(tcp, Now::ZERO);
        flows.remove(tcp);
        flows.remove(Flow(INCOMING));
        assert_eq!(flows.stats(), Stats { open: 2, ..made });
        flows.lose_all(Now::ZERO);
        assert_eq!(flows.stats(), made);
    }

    #[test]
    fn the_syn_goes_on_once() {
        let mut flows = Flows::new(1);
        let flow = flows.open(ends(1, 1), Phase::Connecting(vec![7])).unwrap();
        assert_eq!(flows.connected(flow), Some(vec![7]));
        assert_eq!(flows.connected(flow), None);
        assert_eq!(flows.get(flow).unwrap().1, &Phase::Open);
    }
}
