//! Conntrack for replies that no route leads back: records the host at which an external client entered, or the real
//! address of a host process that containers see as their gateway (SNAT).
//!
//! A client may use one source port for several hosts, and these may lead to one container. For UDP and for host
//! processes, the later flow's port is then translated here: see [`ReturnPaths::enter`]. For other TCP clients, the
//! ingress host chooses the port: see [`handshakes`](super::handshakes).

use std::hash::Hash;
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::flows::{Client, TRIES, client_of};
use crate::core::Now;
use crate::core::bounds;
use crate::core::conntrack::{Ends, Phase, Segment, Sender, TcpState, Timeouts};
use crate::core::map::{self, Map};
use crate::wire::frame::protocol;
use crate::wire::vxlan::Vni;

const MOST: usize = bounds::MAX_RETURN_PATHS;
/// The minimum time between two searches of a full table for expired paths.
const PURGE: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Path<V> {
    by: V,
    seen: Now,
    state: TcpState,
    /// Whether its first packet was seen. A connection that was picked up in mid-stream may be over: its last packet
    /// came after a restart.
    begun: bool,
}

impl<V> Path<V> {
    fn see(&mut self, sender: Sender, segment: Option<&Segment>) {
        if let Some(segment) = segment {
            self.state.see(sender, segment);
        }
    }
}

/// A path as it is saved for the next daemon. The format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedPath {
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
    paths: Map<Ends, Path<V>>,
    /// Translated source ports, by the untranslated key and the path.
    moved: Map<(Ends, V), u16>,
    /// The latest connection of each client, as the container sees them.
    clients: Map<Client, Ends>,
    purged: Now,
    /// Connections that have begun.
    opened: u64,
    /// How often the table had no room for a connection.
    pub(crate) refused: u64,
}

impl<V: Copy + Eq + Hash> ReturnPaths<V> {
    /// `seed` keys the hash tables.
    pub fn new(seed: u64) -> ReturnPaths<V> {
        let (paths, moved, clients) = (map::map(seed), map::map(seed), map::map(seed));
        ReturnPaths { paths, moved, clients, purged: Now::ZERO, opened: 0, refused: 0 }
    }

    pub fn is_empty(&self) -> bool {
        self.paths.is_empty()
    }

    /// A number that changes with each new connection.
    pub(crate) fn serial(&self) -> u64 {
        self.opened
    }

    /// As [`ReturnPaths::note`], but translates the source port if another connection has it, or `is_taken` says so.
    /// Returns the port that the container sees.
    pub fn enter(
        &mut self,
        ends: Ends,
        by: V,
        segment: Option<&Segment>,
        now: Now,
        is_taken: impl Fn(&Ends) -> bool,
    ) -> Option<u16> {
        let own = ends.outside.port();
        let opens = segment.is_none_or(Segment::opens);
        let first = self.moved(&ends, by, opens).unwrap_or(own);
        let tries = if opens && ends.is_connection() { TRIES } else { 1 };
        let next = |port: &u16| Some(port.checked_add(1).unwrap_or(1024));
        for port in std::iter::successors(Some(first), next).take(tries) {
            let shown = at_port(&ends, port);
            let known = self.paths.get(&shown).is_some_and(|path| path.by == by);
            if (known || !opens || !is_taken(&shown)) && self.note(shown, by, segment, now) {
                match port == own {
                    true => self.moved.remove(&(ends, by)),
                    false => self.moved.insert((ends, by), port),
                };
                return Some(port);
            }
        }
        None
    }

    /// The client's translated source port. After a close, a new connection may have its own port again.
    fn moved(&self, ends: &Ends, by: V, opens: bool) -> Option<u16> {
        if self.moved.is_empty() {
            return None;
        }
        let port = *self.moved.get(&(*ends, by))?;
        let path = self.paths.get(&at_port(ends, port)).filter(|path| path.by == by)?;
        (!opens || !path.state.is_closed()).then_some(port)
    }

    /// Whether the flow is known with this path, also under a translated port.
    pub fn is_known(&self, ends: &Ends, by: V) -> bool {
        let own = self.paths.get(ends).is_some_and(|path| path.by == by);
        own || self.moved(ends, by, false).is_some()
    }

    /// Whether a connection of this client is not over.
    pub fn has_client(&self, ends: &Ends, now: Now) -> bool {
        let ends = self.clients.get(&client_of(ends));
        let found = ends.and_then(|ends| Some((ends, self.paths.get(ends)?)));
        found.is_some_and(|(ends, path)| !path.state.is_closed() && !is_over(ends, path, now))
    }

    /// Records a client's packet and its path. `false` if a connection by another path has the same key, or if the
    /// table is full.
    pub fn note(&mut self, ends: Ends, by: V, segment: Option<&Segment>, now: Now) -> bool {
        let opens = segment.is_none_or(Segment::opens);
        match self.paths.get_mut(&ends) {
            Some(path) if path.by == by => {
                let is_reused = opens && (path.state.is_closing() || is_over(&ends, path, now));
                self.opened += u64::from(is_reused && ends.is_connection());
                path.seen = now;
                path.begun |= opens;
                match opens {
                    true => path.state = TcpState::ESTABLISHED,
                    false => path.see(Sender::Client, segment),
                }
                return true;
            }
            // A client may use its port again at once, and for another host.
            Some(path) if !yields(&ends, path, opens, now) => return false,
            _ => {}
        }
        self.purge(now);
        let room = self.paths.len() < MOST || self.paths.contains_key(&ends);
        self.refused += u64::from(!room);
        if room {
            let mut path = Path { by, seen: now, state: TcpState::ESTABLISHED, begun: opens };
            path.see(Sender::Client, segment);
            self.paths.insert(ends, path);
            self.clients.insert(client_of(&ends), ends);
            self.opened += u64::from(ends.is_connection());
        }
        room
    }

    /// Removes expired paths if a table is full.
    fn purge(&mut self, now: Now) {
        let most = self.paths.len().max(self.moved.len()).max(self.clients.len());
        if most < MOST || now < self.purged + PURGE {
            return;
        }
        self.purged = now;
        self.paths.retain(|ends, path| !is_over(ends, path, now));
        let paths = &self.paths;
        self.clients.retain(|_, ends| paths.contains_key(ends));
        self.moved.retain(|(ends, by), port| paths.get(&at_port(ends, *port)).is_some_and(|path| path.by == *by));
    }

    /// Replaces each path by what `to` makes of it.
    pub(crate) fn redirect(&mut self, to: impl Fn(V) -> V) {
        self.paths.values_mut().for_each(|path| path.by = to(path.by));
        let moved: Vec<_> = self.moved.drain().collect();
        self.moved.extend(moved.into_iter().map(|((ends, by), port)| ((ends, to(by)), port)));
        // The saved paths are outdated.
        self.opened += 1;
    }

    pub fn forget(&mut self, ends: &Ends) {
        self.paths.remove(ends);
    }

    /// Records a container's reply, and returns its path.
    pub fn back(&mut self, ends: &Ends, segment: Option<&Segment>, now: Now) -> Option<V> {
        let path = self.paths.get_mut(ends)?;
        path.seen = path.seen.max(now);
        path.see(Sender::Server, segment);
        Some(path.by)
    }
}

impl<V: Copy + Eq + Hash + Into<SocketAddr>> ReturnPaths<V> {
    /// The live connections, for the next daemon.
    pub(crate) fn save(&self, now: Now) -> impl Iterator<Item = SavedPath> {
        let live = self
            .paths
            .iter()
            .filter(move |(ends, path)| ends.is_connection() && !path.state.is_closed() && !is_over(ends, path, now));
        live.map(move |(&Ends { vni, protocol, inside, outside }, path)| {
            let age = now.saturating_sub(path.seen).as_secs() as u32;
            let (by, fins, begun) = (path.by.into(), path.state.fins(), path.begun);
            SavedPath { vni, protocol, inside, outside, by, fins, begun, age }
        })
    }

    /// Restores a path, `elapsed` after it was saved. `by` is the inverse of `V::into`. Returns `false`
    /// if the path has timed out, or the table is full.
    pub(crate) fn restore(&mut self, saved: &SavedPath, by: fn(SocketAddr) -> V, elapsed: Duration, now: Now) -> bool {
        let SavedPath { vni, protocol, inside, outside, fins, begun, .. } = *saved;
        let ends = Ends { vni, protocol, inside, outside };
        let age = elapsed.saturating_add(Duration::from_secs(saved.age.into()));
        let path = Path { by: by(saved.by), seen: Now::ZERO, state: TcpState::restore(Phase::Open, fins), begun };
        if is_over(&ends, &path, age) || self.paths.len() >= MOST {
            return false;
        }
        if outside.port() != saved.by.port() {
            self.moved.insert((at_port(&ends, saved.by.port()), path.by), outside.port());
        }
        self.paths.insert(ends, Path { seen: now.saturating_sub(age), ..path });
        self.clients.insert(client_of(&ends), ends);
        true
    }
}

fn at_port(ends: &Ends, port: u16) -> Ends {
    Ends { outside: SocketAddr::new(ends.outside.ip(), port), ..*ends }
}

/// Whether a new connection may replace this one.
fn yields<V>(ends: &Ends, path: &Path<V>, opens: bool, now: Now) -> bool {
    opens && (path.state.is_closed() || !path.begun || !ends.is_connection()) || is_over(ends, path, now)
}

fn is_over<V>(ends: &Ends, path: &Path<V>, now: Now) -> bool {
    now.saturating_sub(path.seen) > Timeouts::RETURN_PATHS.of(ends.protocol == protocol::TCP, path.state)
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, SocketAddr};

    use super::*;
    use crate::wire::testing::flag;
    use crate::wire::vxlan::Vni;

    const HOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));
    const OTHER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 2));

    fn ends(client: u32) -> Ends {
        let [a, b, c, d] = client.to_be_bytes();
        Ends {
            vni: Vni::new(7).unwrap(),
            protocol: protocol::TCP,
            inside: "10.0.0.5:80".parse().unwrap(),
            outside: SocketAddr::new([a | 0x60, b, c, d].into(), 5000),
        }
    }

    fn segment(flags: u8) -> Segment {
        Segment { flags, sequence: 1, acknowledged: 1, len: 0 }
    }

    #[test]
    fn answers_go_back_the_way_that_the_client_came() {
        let mut paths = ReturnPaths::new(1);
        assert_eq!(paths.back(&ends(1), None, Now::ZERO), None);
        assert!(paths.note(ends(1), HOST, Some(&segment(flag::SYN)), Now::ZERO));
        assert_eq!(paths.back(&ends(1), None, Now::ZERO), Some(HOST));
        assert!(!paths.note(ends(1), OTHER, Some(&segment(flag::SYN)), Now::ZERO));
        assert_eq!(paths.back(&ends(1), None, Now::ZERO), Some(HOST));
    }

    #[test]
    fn a_closed_connection_makes_room_for_one_by_another_host() {
        let mut paths = ReturnPaths::new(1);
        assert!(paths.note(ends(1), HOST, Some(&segment(flag::SYN)), Now::ZERO));
        assert!(paths.note(ends(1), HOST, Some(&segment(flag::FIN | flag::ACK)), Now::ZERO));
        let later = Timeouts::RETURN_PATHS.closed + Duration::from_secs(1);
        assert!(!paths.note(ends(1), OTHER, Some(&segment(flag::SYN)), later), "half closed");
        paths.back(&ends(1), Some(&segment(flag::FIN | flag::ACK)), Now::ZERO);
        assert!(!paths.note(ends(1), OTHER, Some(&segment(flag::ACK)), Now::ZERO));
        assert!(paths.note(ends(1), OTHER, Some(&segment(flag::SYN)), Now::ZERO));
        assert_eq!(paths.back(&ends(1), None, Now::ZERO), Some(OTHER));
    }

    #[test]
    fn of_two_clients_with_one_port_the_later_gets_another() {
        let mut paths = ReturnPaths::new(1);
        let (syn, ack) = (segment(flag::SYN), segment(flag::ACK));
        let mut enter =
            |by, segment| paths.enter(ends(1), by, Some(segment), Now::ZERO, |ends| ends.outside.port() == 5001);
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
        assert!(paths.note(ends(1), HOST, Some(&segment(flag::ACK)), Now::ZERO));
        assert!(!paths.note(ends(1), OTHER, Some(&segment(flag::ACK)), Now::ZERO));
        assert!(paths.note(ends(1), OTHER, Some(&segment(flag::SYN)), Now::ZERO));
    }

    #[test]
    fn a_full_table_forgets_what_is_over() {
        let mut paths = ReturnPaths::new(1);
        let opened =
            (0..100_000).filter(|client| paths.note(ends(*client), HOST, Some(&segment(flag::RST)), Now::ZERO));
        assert_eq!(opened.count(), MOST);
        assert_eq!(paths.refused, 100_000 - MOST as u64);
        assert!(paths.note(ends(100_000), HOST, Some(&segment(flag::SYN)), Timeouts::RETURN_PATHS.closed * 2));
        assert_eq!(paths.paths.len(), 1);
    }
}
