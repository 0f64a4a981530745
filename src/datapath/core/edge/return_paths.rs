//! Conntrack for replies that no route leads back: records the host at which an external client entered, or the real
//! address of a host process that containers see as their gateway (SNAT).
//!
//! A client may use one source port for several hosts, and these may lead to one container. For UDP and for host
//! processes, the later flow's port is then translated here: see `ReturnPaths::choose_key`. For other TCP clients, the
//! ingress host chooses the port: see [`handshakes`](super::handshakes).

use std::collections::BTreeSet;
use std::hash::Hash;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::flows::{ExternalClientKey, at_port, client_of, count_down, with_next_client_ports};
use crate::core::Now;
use crate::core::collections::map::{self, SeededMap};
use crate::core::conntrack::{
    ConntrackTimeouts, EvictionOrder, FlowKey, FlowKind, FlowRank, FlowSide, PacketCount, RoomRequest, SavePriority,
    SaveRank, SharedFlowKeys, TcpPhase, TcpSegment, TcpState, select_for_checkpoint,
};
use crate::core::limits::bounds;
use crate::core::limits::purge::PurgeSchedule;
use crate::core::stats::drops::DropReason;
use crate::wire::frame::protocol;
use crate::wire::vxlan::Vni;

/// A client with more flows from one port, as a port scan has, counts as live without a look at all of them.
const MAX_SEARCHED_FLOWS: usize = 64;

/// Which of a flow's packets has created its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FlowStart {
    /// A SYN, or any datagram.
    Opening,
    /// A later TCP segment, after a restart or an eviction. It may have been the connection's last one.
    MidStream,
}

#[derive(Debug)]
struct ReturnPath<V> {
    by: V,
    seen: Now,
    state: TcpState,
    start: FlowStart,
    /// The side whose next ACK shows that the connection is established. Until then, a full table may evict it.
    awaits_ack_of: Option<FlowSide>,
    packets: PacketCount,
    /// The table's serial number when the flow began.
    serial: u64,
}

impl<V> ReturnPath<V> {
    /// Records a packet. Returns whether it has closed the connection.
    #[inline]
    fn see(&mut self, sender: FlowSide, segment: Option<&TcpSegment>, now: Now) -> bool {
        self.seen = self.seen.max(now);
        self.packets.add(sender);
        let Some(segment) = segment else { return false };

        let was_closed = self.state.is_closed();
        self.state.see(sender, segment);
        self.awaits_ack_of.take_if(|side| *side == sender && segment.ack());
        !was_closed && self.state.is_closed()
    }

    fn rank(&self, flow_key: &FlowKey) -> FlowRank<(Vni, IpAddr)> {
        let kind = match flow_key.protocol {
            protocol::TCP if self.state.is_closed() => FlowKind::Closed,
            protocol::TCP if self.awaits_ack_of.is_some() => FlowKind::Handshake,
            protocol::TCP | protocol::SCTP => FlowKind::Connection,
            _ => self.packets.udp_kind(),
        };
        FlowRank { user: flow_key.container(), kind, last_packet: self.seen }
    }

    fn save_priority(&self, flow_key: &FlowKey) -> SavePriority {
        match self.rank(flow_key).kind {
            FlowKind::Connection => SavePriority::Established,
            FlowKind::Session if self.packets.has_reply() => SavePriority::Replied,
            FlowKind::Exchange if self.packets.has_reply() => SavePriority::SingleExchange,
            _ => SavePriority::Other,
        }
    }
}

/// A path as it is saved for the next daemon. The format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedPathEntry {
    vni: Vni,
    protocol: u8,
    inside: SocketAddr,
    /// The client as the container sees it.
    outside: SocketAddr,
    /// Where replies go: a host process's address or a host's VTEP, with the client's own port.
    by: SocketAddr,
    /// As `TcpState::fins`.
    fins: u8,
    /// Whether the path's start is [`FlowStart::Opening`].
    begun: bool,
    /// Seconds since the last packet.
    age: u32,
}

/// A bounded table. Every packet of a client creates its path if that is missing.
#[derive(Debug)]
pub struct ReturnPaths<V> {
    paths: SeededMap<FlowKey, ReturnPath<V>>,
    /// Translated source ports, by the untranslated key and the path.
    translated_ports: SeededMap<(FlowKey, V), u16>,
    /// The keys of `paths`, as a client and the socket that it has called.
    by_client: BTreeSet<(ExternalClientKey, SocketAddr)>,
    /// The number of paths of each container or virtual IP.
    per_container: SeededMap<(Vni, IpAddr), usize>,
    limit: usize,
    purges: PurgeSchedule,
    eviction: EvictionOrder<FlowKey, (Vni, IpAddr)>,
    /// Connections that have begun.
    opened: u64,
    /// How often the table had no room for a connection.
    pub(crate) refused: u64,
    /// UDP flows that were evicted while they were in use.
    pub(crate) evicted_in_use: u64,
    /// Where other shards find the keys of the UDP paths, if they need to.
    udp_flows: Option<SharedFlowKeys>,
}

impl<V: Copy + Eq + Hash> ReturnPaths<V> {
    /// `seed` keys the hash tables.
    pub fn new(seed: u64) -> ReturnPaths<V> {
        ReturnPaths::with_limit(seed, bounds::MAX_RETURN_PATHS)
    }

    pub(crate) fn with_limit(seed: u64, limit: usize) -> ReturnPaths<V> {
        ReturnPaths {
            paths: map::map(seed),
            translated_ports: map::map(seed),
            by_client: BTreeSet::new(),
            per_container: map::map(seed),
            limit,
            purges: PurgeSchedule::new(limit),
            eviction: EvictionOrder::default(),
            opened: 0,
            refused: 0,
            evicted_in_use: 0,
            udp_flows: None,
        }
    }

    /// Shares the keys of the UDP paths with other shards. Call this before the first path.
    pub(crate) fn share_udp_flows(&mut self, keys: SharedFlowKeys) {
        self.udp_flows = Some(keys);
    }

    /// The shared set, if a path of this protocol belongs in it.
    fn shared_keys(&self, flow_key: &FlowKey) -> Option<&SharedFlowKeys> {
        self.udp_flows.as_ref().filter(|_| flow_key.protocol == protocol::UDP)
    }

    pub fn is_empty(&self) -> bool {
        self.paths.is_empty()
    }

    /// A number that changes with each new connection.
    pub(crate) fn serial(&self) -> u64 {
        self.opened
    }

    /// The key that the container sees for a client's packet, and whether the packet begins a flow. A new flow gets
    /// another source port if one by another path has its own, or `is_taken` says so.
    pub(crate) fn choose_key(
        &self,
        flow_key: FlowKey,
        by: V,
        segment: Option<&TcpSegment>,
        now: Now,
        is_taken: impl Fn(&FlowKey) -> bool,
    ) -> Option<(FlowKey, bool)> {
        let opens = segment.is_none_or(TcpSegment::opens);
        let so_far = self.translated_port(&flow_key, by, opens).map_or(flow_key, |port| at_port(&flow_key, port));
        if !opens || self.is_live_by(&so_far, by, now) {
            return Some((so_far, false));
        }

        let is_free = |candidate: &FlowKey| {
            self.paths.get(candidate).is_none_or(|path| yields(candidate, path, opens, now)) && !is_taken(candidate)
        };
        // The processes of all hosts share the gateway's ports, and their DNS queries can take them all.
        let is_finished = |candidate: &FlowKey| {
            let path = self.paths.get(candidate);
            path.is_some_and(|path| path.rank(candidate).is_finished_exchange(now)) && !is_taken(candidate)
        };
        let candidates = || with_next_client_ports(so_far);
        Some((candidates().find(is_free).or_else(|| candidates().find(is_finished))?, true))
    }

    /// As [`ReturnPaths::record`], for a flow that the container sees as `shown`, which
    /// [`ReturnPaths::choose_key`] has returned.
    pub(crate) fn record_as(
        &mut self,
        flow_key: FlowKey,
        shown: FlowKey,
        by: V,
        segment: Option<&TcpSegment>,
        now: Now,
    ) -> Result<(), DropReason> {
        self.try_record(shown, by, segment, now)?;
        match shown == flow_key {
            true => self.translated_ports.remove(&(flow_key, by)),
            false => self.translated_ports.insert((flow_key, by), shown.outside.port()),
        };
        Ok(())
    }

    /// The client's translated source port. After a close, a new connection may have its own port again.
    fn translated_port(&self, flow_key: &FlowKey, by: V, opens: bool) -> Option<u16> {
        if self.translated_ports.is_empty() {
            return None;
        }
        let port = *self.translated_ports.get(&(*flow_key, by))?;
        let path = self.paths.get(&at_port(flow_key, port)).filter(|path| path.by == by)?;
        if opens && path.state.is_closed() { None } else { Some(port) }
    }

    /// Whether the flow is known with this path, also under a translated port.
    pub fn is_known(&self, flow_key: &FlowKey, by: V) -> bool {
        let own = self.paths.get(flow_key).is_some_and(|path| path.by == by);
        own || self.translated_port(flow_key, by, false).is_some()
    }

    /// Whether the client has a live flow from its port, to any container.
    pub(crate) fn has_client(&self, flow_key: &FlowKey, now: Now) -> bool {
        let client = client_of(flow_key);
        let lowest = SocketAddr::from(([0; 4], 0));
        let flows = self.by_client.range((client, lowest)..).take_while(|(of, _)| *of == client);
        let mut keys = flows.map(|&(_, inside)| FlowKey { inside, ..*flow_key });
        keys.by_ref().take(MAX_SEARCHED_FLOWS).any(|key| self.is_live(&key, now)) || keys.next().is_some()
    }

    /// Whether this very connection is not over, and has this path.
    fn is_live_by(&self, flow_key: &FlowKey, by: V, now: Now) -> bool {
        self.paths.get(flow_key).is_some_and(|path| path.by == by && is_live(flow_key, path, now))
    }

    /// Whether this very connection is not over.
    pub(crate) fn is_live(&self, flow_key: &FlowKey, now: Now) -> bool {
        self.paths.get(flow_key).is_some_and(|path| is_live(flow_key, path, now))
    }

    /// Records a client's packet and its path. `false` if a connection by another path has the same key, or if the
    /// table is full of flows that it cannot evict.
    pub fn record(&mut self, flow_key: FlowKey, by: V, segment: Option<&TcpSegment>, now: Now) -> bool {
        self.try_record(flow_key, by, segment, now).is_ok()
    }

    /// Records a client's packet, whose replies must leave through `by`. If its key has a path, the packet continues
    /// that flow, replaces it, or clashes with it. Also fails if the table is full.
    fn try_record(
        &mut self,
        flow_key: FlowKey,
        by: V,
        segment: Option<&TcpSegment>,
        now: Now,
    ) -> Result<(), DropReason> {
        // Any datagram may begin a flow.
        let opens = segment.is_none_or(TcpSegment::opens);

        if let Some(path) = self.paths.get_mut(&flow_key) {
            let begins_anew = opens && (path.state.is_closing() || is_over(&flow_key, path, now));
            let continues_flow = path.by == by && !begins_anew;
            if continues_flow {
                // A path that began mid-stream yields to any new connection. After a SYN, it no longer may.
                if opens {
                    path.start = FlowStart::Opening;
                }
                if path.see(FlowSide::Client, segment, now) {
                    self.eviction.on_closed(flow_key, path.rank(&flow_key));
                }
                return Ok(());
            }

            // A new flow wants the key, as when a client uses its port again at once. By the same path, it always
            // replaces the old flow. By another host's, it does so only if the old flow may have ended.
            let gives_way = yields(&flow_key, path, opens, now) || path.rank(&flow_key).is_finished_exchange(now);
            if path.by != by && !gives_way {
                return Err(DropReason::FlowClash);
            }
            self.forget(&flow_key);
        }
        self.create_path(flow_key, by, segment, now)
    }

    /// Creates the path of a flow that has none, for a packet of its client. Replies will leave through `by`. Fails if
    /// the table is full, and no flow can be evicted.
    #[inline]
    fn create_path(
        &mut self,
        flow_key: FlowKey,
        by: V,
        segment: Option<&TcpSegment>,
        now: Now,
    ) -> Result<(), DropReason> {
        let was_full_before_purge = self.paths.len() >= self.limit;
        self.purge(now);
        if self.paths.len() >= self.limit && !self.evict_for(&flow_key, now) {
            self.refused += 1;
            return Err(DropReason::ReturnPathsFull);
        }

        // Until the awaited ACK arrives, a TCP path counts as a handshake, which a full table may evict.
        let start = if segment.is_none_or(TcpSegment::opens) { FlowStart::Opening } else { FlowStart::MidStream };
        let awaits_ack_of = match start {
            // The client's ACK ends the three-way handshake.
            FlowStart::Opening => Some(FlowSide::Client),
            // This may be the last ACK of an evicted connection, whose new path nothing would ever close. Only an
            // answer shows that the connection is alive.
            FlowStart::MidStream if was_full_before_purge => Some(FlowSide::Server),
            // The table had room, so this is an established connection whose path was lost, as in a restart.
            FlowStart::MidStream => None,
        };

        if flow_key.is_connection() {
            self.opened += 1;
        }
        let mut path = ReturnPath {
            by,
            seen: now,
            // `awaits_ack_of` tracks the handshake, so the TCP state only has to notice the close.
            state: TcpState::ESTABLISHED,
            start,
            awaits_ack_of,
            packets: PacketCount::default(),
            serial: self.opened,
        };
        path.see(FlowSide::Client, segment, now);
        self.insert(flow_key, path);
        Ok(())
    }

    /// The key must be free.
    fn insert(&mut self, flow_key: FlowKey, path: ReturnPath<V>) {
        self.eviction.on_added(flow_key, path.rank(&flow_key));
        self.paths.insert(flow_key, path);
        self.by_client.insert((client_of(&flow_key), flow_key.inside));
        *self.per_container.entry(flow_key.container()).or_default() += 1;
        if let Some(keys) = self.shared_keys(&flow_key) {
            keys.insert(flow_key);
        }
    }

    /// Removes a path to make room for this flow. `false` if all must stay.
    fn evict_for(&mut self, flow_key: &FlowKey, now: Now) -> bool {
        let user = flow_key.container();
        let request = RoomRequest { user, flows: self.per_container.get(&user).copied().unwrap_or(0), now };
        let rank_of = |key| Some(self.paths.get(&key)?.rank(&key));
        let Some(victim) = self.eviction.victim(request, self.paths.keys().copied(), &rank_of) else { return false };

        self.evicted_in_use += u64::from(victim.rank.is_in_use(now));
        self.forget(&victim.key);
        true
    }

    fn longest_table_len(&self) -> usize {
        self.paths.len().max(self.translated_ports.len())
    }

    /// Removes expired paths, if that is due.
    fn purge(&mut self, now: Now) {
        let len = self.longest_table_len();
        if !self.purges.is_due(len, now) {
            return;
        }

        // The edge process has no idle timeout, so a server may still write to a connection after hours of silence.
        // Such connections expire only if they are what fills the table, as after the deaths of their ingress hosts.
        let mut expired = Vec::new();
        let mut expired_connections = Vec::new();
        let mut connections = 0;
        for (flow_key, path) in &self.paths {
            let is_open_tcp = flow_key.protocol == protocol::TCP && !path.state.is_closed();
            connections += usize::from(is_open_tcp);
            if is_over(flow_key, path, now) {
                let list = if is_open_tcp { &mut expired_connections } else { &mut expired };
                list.push(*flow_key);
            }
        }
        if len >= self.limit && connections > self.limit / 2 {
            expired.append(&mut expired_connections);
        }
        for flow_key in &expired {
            self.forget(flow_key);
        }

        let paths = &self.paths;
        self.translated_ports
            .retain(|(flow_key, by), port| paths.get(&at_port(flow_key, *port)).is_some_and(|path| path.by == *by));
        self.purges.on_purged(self.longest_table_len(), now);
    }

    /// Replaces each path by what `to` makes of it.
    pub(crate) fn redirect(&mut self, to: impl Fn(V) -> V) {
        for path in self.paths.values_mut() {
            path.by = to(path.by);
        }

        let moved: Vec<_> = self.translated_ports.drain().collect();
        self.translated_ports.extend(moved.into_iter().map(|((flow_key, by), port)| ((flow_key, to(by)), port)));

        // The saved paths are outdated.
        self.opened += 1;
    }

    pub fn forget(&mut self, flow_key: &FlowKey) {
        if let Some(path) = self.paths.remove(flow_key) {
            self.eviction.on_removed(path.rank(flow_key));
            count_down(&mut self.per_container, &flow_key.container());
            self.by_client.remove(&(client_of(flow_key), flow_key.inside));
            if let Some(keys) = self.shared_keys(flow_key) {
                keys.remove(flow_key);
            }
        }
    }

    /// Records a container's reply, and returns its path.
    pub fn back(&mut self, flow_key: &FlowKey, segment: Option<&TcpSegment>, now: Now) -> Option<V> {
        let path = self.paths.get_mut(flow_key)?;
        if path.see(FlowSide::Server, segment, now) {
            self.eviction.on_closed(*flow_key, path.rank(flow_key));
        }
        Some(path.by)
    }
}

impl<V: Copy + Eq + Hash + Into<SocketAddr>> ReturnPaths<V> {
    /// At most `limit` live connections, for the next daemon.
    pub(crate) fn save(&self, limit: usize, now: Now) -> impl Iterator<Item = SavedPathEntry> {
        let live =
            self.paths.iter().filter(move |(flow_key, path)| flow_key.is_connection() && is_live(flow_key, path, now));
        let ranked = live.map(|(flow_key, path)| {
            let newer_flows = self.opened - path.serial;
            (SaveRank::new(path.save_priority(flow_key), newer_flows), (flow_key, path))
        });

        select_for_checkpoint(ranked, limit).into_iter().map(
            move |(&FlowKey { vni, protocol, inside, outside }, path)| {
                let age = now.saturating_sub(path.seen).as_secs() as u32;
                let by = path.by.into();
                let fins = path.state.fins();
                let begun = path.start == FlowStart::Opening;
                SavedPathEntry { vni, protocol, inside, outside, by, fins, begun, age }
            },
        )
    }

    /// Restores a path, `elapsed` after it was saved. `by` is the inverse of `V::into`. Returns `false`
    /// if the path has timed out, or the table is full.
    pub(crate) fn restore(
        &mut self,
        saved: &SavedPathEntry,
        by: fn(SocketAddr) -> V,
        elapsed: Duration,
        now: Now,
    ) -> bool {
        let SavedPathEntry { vni, protocol, inside, outside, fins, begun, .. } = *saved;
        let flow_key = FlowKey { vni, protocol, inside, outside };
        let age = elapsed.saturating_add(Duration::from_secs(saved.age.into()));
        let path = ReturnPath {
            by: by(saved.by),
            seen: Now::ZERO,
            state: TcpState::restore(TcpPhase::Open, fins),
            start: if begun { FlowStart::Opening } else { FlowStart::MidStream },
            awaits_ack_of: None,
            packets: PacketCount::RESTORED,
            serial: 0,
        };
        if is_over(&flow_key, &path, age) || self.paths.len() >= self.limit {
            return false;
        }

        if outside.port() != saved.by.port() {
            self.translated_ports.insert((at_port(&flow_key, saved.by.port()), path.by), outside.port());
        }
        self.forget(&flow_key);
        self.insert(flow_key, ReturnPath { seen: now.saturating_sub(age), ..path });
        true
    }
}

/// Whether a new connection may replace this one.
fn yields<V>(flow_key: &FlowKey, path: &ReturnPath<V>, opens: bool, now: Now) -> bool {
    let may_have_ended = path.state.is_closed() || path.start == FlowStart::MidStream || !flow_key.is_connection();
    (opens && may_have_ended) || is_over(flow_key, path, now)
}

fn is_live<V>(flow_key: &FlowKey, path: &ReturnPath<V>, now: Now) -> bool {
    !path.state.is_closed() && !is_over(flow_key, path, now)
}

fn is_over<V>(flow_key: &FlowKey, path: &ReturnPath<V>, now: Now) -> bool {
    now.saturating_sub(path.seen) > ConntrackTimeouts::RETURN_PATHS.of(flow_key.protocol == protocol::TCP, path.state)
}

#[cfg(test)]
mod tests;
