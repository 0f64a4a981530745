//! Conntrack for replies that no route leads back: records the host at which an external client entered, or the real
//! address of a host process that containers see as their gateway (SNAT).
//!
//! A client may use one source port for several hosts, and these may lead to one container. For UDP and for host
//! processes, the later flow's port is then translated here: see `ReturnPaths::choose_key`. For other TCP clients, the
//! ingress host chooses the port: see [`handshakes`](super::handshakes).

use std::collections::BTreeSet;
use std::hash::Hash;
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::flows::{ExternalClientKey, at_port, client_of, with_next_client_ports};
use crate::core::Now;
use crate::core::collections::map::{self, SeededMap};
use crate::core::conntrack::{ConntrackTimeouts, FlowKey, FlowSide, TcpPhase, TcpSegment, TcpState};
use crate::core::limits::bounds;
use crate::core::limits::purge::PurgeSchedule;
use crate::wire::frame::protocol;
use crate::wire::vxlan::Vni;

const RETURN_PATH_LIMIT: usize = bounds::MAX_RETURN_PATHS;
/// A client with more flows from one port, as a port scan has, counts as live without a look at all of them.
const MAX_SEARCHED_FLOWS: usize = 64;

#[derive(Debug)]
struct ReturnPath<V> {
    by: V,
    seen: Now,
    state: TcpState,
    /// Whether its first packet was seen. A connection that was picked up in mid-stream may be over: its last packet
    /// came after a restart.
    begun: bool,
}

impl<V> ReturnPath<V> {
    fn see(&mut self, sender: FlowSide, segment: Option<&TcpSegment>) {
        if let Some(segment) = segment {
            self.state.see(sender, segment);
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
    purges: PurgeSchedule,
    /// Connections that have begun.
    opened: u64,
    /// How often the table had no room for a connection.
    pub(crate) refused: u64,
}

impl<V: Copy + Eq + Hash> ReturnPaths<V> {
    /// `seed` keys the hash tables.
    pub fn new(seed: u64) -> ReturnPaths<V> {
        ReturnPaths {
            paths: map::map(seed),
            translated_ports: map::map(seed),
            by_client: BTreeSet::new(),
            purges: PurgeSchedule::new(RETURN_PATH_LIMIT),
            opened: 0,
            refused: 0,
        }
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
        Some((with_next_client_ports(so_far).find(is_free)?, true))
    }

    /// As [`ReturnPaths::record`], for a flow that the container sees as `shown`.
    pub(crate) fn record_as(
        &mut self,
        flow_key: FlowKey,
        shown: FlowKey,
        by: V,
        segment: Option<&TcpSegment>,
        now: Now,
    ) -> bool {
        if !self.record(shown, by, segment, now) {
            return false;
        }
        match shown == flow_key {
            true => self.translated_ports.remove(&(flow_key, by)),
            false => self.translated_ports.insert((flow_key, by), shown.outside.port()),
        };
        true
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
    pub fn has_client(&self, flow_key: &FlowKey, now: Now) -> bool {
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
    /// table is full.
    pub fn record(&mut self, flow_key: FlowKey, by: V, segment: Option<&TcpSegment>, now: Now) -> bool {
        // Any datagram may begin a flow.
        let opens = segment.is_none_or(TcpSegment::opens);

        match self.paths.get_mut(&flow_key) {
            // The flow is known with this path. A packet that opens begins it anew.
            Some(path) if path.by == by => {
                let is_reused = opens && (path.state.is_closing() || is_over(&flow_key, path, now));
                self.opened += u64::from(is_reused && flow_key.is_connection());
                path.seen = now;
                path.begun |= opens;
                match opens {
                    true => path.state = TcpState::ESTABLISHED,
                    false => path.see(FlowSide::Client, segment),
                }
                return true;
            }
            // A client may use its port again at once, and for another host.
            Some(path) if !yields(&flow_key, path, opens, now) => return false,
            _ => {}
        }
        self.insert(flow_key, by, segment, now)
    }

    /// Adds a flow's path, or replaces it. `false` if the table is full.
    #[inline]
    fn insert(&mut self, flow_key: FlowKey, by: V, segment: Option<&TcpSegment>, now: Now) -> bool {
        self.purge(now);
        if self.paths.len() >= RETURN_PATH_LIMIT && !self.paths.contains_key(&flow_key) {
            self.refused += 1;
            return false;
        }

        let begun = segment.is_none_or(TcpSegment::opens);
        let mut path = ReturnPath { by, seen: now, state: TcpState::ESTABLISHED, begun };
        path.see(FlowSide::Client, segment);

        self.paths.insert(flow_key, path);
        self.by_client.insert((client_of(&flow_key), flow_key.inside));
        self.opened += u64::from(flow_key.is_connection());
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
        let has_room = len < RETURN_PATH_LIMIT;
        self.paths.retain(|flow_key, path| {
            let is_open_tcp = flow_key.protocol == protocol::TCP && !path.state.is_closed();
            has_room && is_open_tcp || !is_over(flow_key, path, now)
        });

        let paths = &self.paths;
        self.by_client.retain(|&((vni, protocol, outside), inside)| {
            paths.contains_key(&FlowKey { vni, protocol, inside, outside })
        });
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
        if self.paths.remove(flow_key).is_some() {
            self.by_client.remove(&(client_of(flow_key), flow_key.inside));
        }
    }

    /// Records a container's reply, and returns its path.
    pub fn back(&mut self, flow_key: &FlowKey, segment: Option<&TcpSegment>, now: Now) -> Option<V> {
        let path = self.paths.get_mut(flow_key)?;
        path.seen = path.seen.max(now);
        path.see(FlowSide::Server, segment);
        Some(path.by)
    }
}

impl<V: Copy + Eq + Hash + Into<SocketAddr>> ReturnPaths<V> {
    /// The live connections, for the next daemon.
    pub(crate) fn save(&self, now: Now) -> impl Iterator<Item = SavedPathEntry> {
        let live =
            self.paths.iter().filter(move |(flow_key, path)| flow_key.is_connection() && is_live(flow_key, path, now));
        live.map(move |(&FlowKey { vni, protocol, inside, outside }, path)| {
            let age = now.saturating_sub(path.seen).as_secs() as u32;
            let by = path.by.into();
            let fins = path.state.fins();
            let begun = path.begun;
            SavedPathEntry { vni, protocol, inside, outside, by, fins, begun, age }
        })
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
        let path =
            ReturnPath { by: by(saved.by), seen: Now::ZERO, state: TcpState::restore(TcpPhase::Open, fins), begun };
        if is_over(&flow_key, &path, age) || self.paths.len() >= RETURN_PATH_LIMIT {
            return false;
        }

        if outside.port() != saved.by.port() {
            self.translated_ports.insert((at_port(&flow_key, saved.by.port()), path.by), outside.port());
        }
        self.paths.insert(flow_key, ReturnPath { seen: now.saturating_sub(age), ..path });
        self.by_client.insert((client_of(&flow_key), flow_key.inside));
        true
    }
}

/// Whether a new connection may replace this one.
fn yields<V>(flow_key: &FlowKey, path: &ReturnPath<V>, opens: bool, now: Now) -> bool {
    opens && (path.state.is_closed() || !path.begun || !flow_key.is_connection()) || is_over(flow_key, path, now)
}

fn is_live<V>(flow_key: &FlowKey, path: &ReturnPath<V>, now: Now) -> bool {
    !path.state.is_closed() && !is_over(flow_key, path, now)
}

fn is_over<V>(flow_key: &FlowKey, path: &ReturnPath<V>, now: Now) -> bool {
    now.saturating_sub(path.seen) > ConntrackTimeouts::RETURN_PATHS.of(flow_key.protocol == protocol::TCP, path.state)
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, SocketAddr};

    use super::*;
    use crate::wire::testing::flag;
    use crate::wire::vxlan::Vni;

    const HOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));
    const OTHER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 2));

    fn ends(client: u32) -> FlowKey {
        let [a, b, c, d] = client.to_be_bytes();
        FlowKey {
            vni: Vni::new(7).unwrap(),
            protocol: protocol::TCP,
            inside: "10.0.0.5:80".parse().unwrap(),
            outside: SocketAddr::new([a | 0x60, b, c, d].into(), 5000),
        }
    }

    fn segment(flags: u8) -> TcpSegment {
        TcpSegment { flags, sequence: 1, acknowledged: 1, len: 0 }
    }

    #[test]
    fn answers_go_back_the_way_that_the_client_came() {
        let mut paths = ReturnPaths::new(1);
        assert_eq!(paths.back(&ends(1), None, Now::ZERO), None);
        assert!(paths.record(ends(1), HOST, Some(&segment(flag::SYN)), Now::ZERO));
        assert_eq!(paths.back(&ends(1), None, Now::ZERO), Some(HOST));
        assert!(!paths.record(ends(1), OTHER, Some(&segment(flag::SYN)), Now::ZERO));
        assert_eq!(paths.back(&ends(1), None, Now::ZERO), Some(HOST));
    }

    #[test]
    fn a_closed_connection_makes_room_for_one_by_another_host() {
        let mut paths = ReturnPaths::new(1);
        assert!(paths.record(ends(1), HOST, Some(&segment(flag::SYN)), Now::ZERO));
        assert!(paths.record(ends(1), HOST, Some(&segment(flag::FIN | flag::ACK)), Now::ZERO));
        let later = ConntrackTimeouts::RETURN_PATHS.closed + Duration::from_secs(1);
        assert!(!paths.record(ends(1), OTHER, Some(&segment(flag::SYN)), later), "half closed");
        paths.back(&ends(1), Some(&segment(flag::FIN | flag::ACK)), Now::ZERO);
        assert!(!paths.record(ends(1), OTHER, Some(&segment(flag::ACK)), Now::ZERO));
        assert!(paths.record(ends(1), OTHER, Some(&segment(flag::SYN)), Now::ZERO));
        assert_eq!(paths.back(&ends(1), None, Now::ZERO), Some(OTHER));
    }

    #[test]
    fn of_two_clients_with_one_port_the_later_gets_another() {
        let mut paths = ReturnPaths::new(1);
        let (syn, ack) = (segment(flag::SYN), segment(flag::ACK));
        let mut enter = |by, segment| {
            let (shown, _) =
                paths.choose_key(ends(1), by, Some(segment), Now::ZERO, |key| key.outside.port() == 5001)?;
            paths.record_as(ends(1), shown, by, Some(segment), Now::ZERO).then_some(shown.outside.port())
        };
        assert_eq!(enter(HOST, &syn), Some(5000));
        assert_eq!(enter(OTHER, &ack), None, "it never began");
        assert_eq!(enter(OTHER, &syn), Some(5002));
        assert_eq!(enter(HOST, &syn), Some(5000), "a repeated SYN");
        assert_eq!([enter(OTHER, &syn), enter(OTHER, &ack)], [Some(5002); 2]);
        assert_eq!(paths.back(&at_port(&ends(1), 5002), None, Now::ZERO), Some(OTHER));
        assert_eq!(paths.back(&ends(1), None, Now::ZERO), Some(HOST));
        assert!(paths.has_client(&ends(1), Now::ZERO) && !paths.has_client(&ends(2), Now::ZERO));
    }

    /// The last packet of a connection came just after a restart.
    #[test]
    fn a_connection_whose_beginning_was_not_seen_makes_room() {
        let mut paths = ReturnPaths::new(1);
        assert!(paths.record(ends(1), HOST, Some(&segment(flag::ACK)), Now::ZERO));
        assert!(!paths.record(ends(1), OTHER, Some(&segment(flag::ACK)), Now::ZERO));
        assert!(paths.record(ends(1), OTHER, Some(&segment(flag::SYN)), Now::ZERO));
    }

    #[test]
    fn short_connections_do_not_fill_the_table_and_an_idle_one_stays() {
        let mut paths = ReturnPaths::new(1);
        paths.record(ends(0), HOST, Some(&segment(flag::SYN)), Now::ZERO);

        // Five a second, for three hours.
        for client in 1..54_000 {
            let now = Duration::from_millis(200) * client;
            paths.record(ends(client), HOST, Some(&segment(flag::RST)), now);
            assert!(paths.longest_table_len() <= 1024, "after {now:?}");
        }

        assert_eq!(paths.back(&ends(0), None, Duration::from_secs(3 * 3600)), Some(HOST));
    }

    #[test]
    fn a_full_table_forgets_what_is_over() {
        let mut paths = ReturnPaths::new(1);
        let opened =
            (0..100_000).filter(|client| paths.record(ends(*client), HOST, Some(&segment(flag::RST)), Now::ZERO));
        assert_eq!(opened.count(), RETURN_PATH_LIMIT);
        assert_eq!(paths.refused, 100_000 - RETURN_PATH_LIMIT as u64);
        assert!(paths.record(
            ends(100_000),
            HOST,
            Some(&segment(flag::SYN)),
            ConntrackTimeouts::RETURN_PATHS.closed * 2
        ));
        assert_eq!(paths.paths.len(), 1);
    }
}
