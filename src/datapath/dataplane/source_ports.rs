//! The sockets that send VXLAN, one for each outer UDP source port.
//!
//! Any port will do, so every other use of a port wins: a published port, and one in `ip_local_reserved_ports`. The
//! socket then moves to another port while the workers go on sending. Without any free port, its flows leave from the
//! VXLAN port.

use std::fs::File;
use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};
use socket2::Socket;

use crate::core::shard::ShardId;

/// Where ports are taken from, the best first. RFC 7348 section 5 recommends the dynamic range of RFC 6335, all of
/// which coturn publishes. The second is the rest of Linux's ephemeral range. Servers listen below that.
const SOURCE_PORT_RANGES: [RangeInclusive<u16>; 2] = [49152..=65535, 32768..=49151];
/// The most calls of bind(2) for one socket in one range. A restart must not wait for thousands of them.
const MAX_SOURCE_PORT_BINDS: usize = 32;
/// How long to wait for a worker that is just sending with a replaced socket.
const SOURCE_PORT_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Counts for IPv6 too, and belongs to the reading thread's network namespace.
const RESERVED_PORTS_SYSCTL: &str = "/proc/sys/net/ipv4/ip_local_reserved_ports";

/// Makes a socket that is ready to send from an address.
type BindSourcePort = fn(SocketAddr) -> io::Result<Socket>;

/// The sending sockets of one VTEP. All shards share them, so a flow keeps its source port.
#[derive(Debug)]
pub(super) struct SourcePorts {
    vtep: IpAddr,
    seed: u64,
    bind: BindSourcePort,
    /// A port has the same lowest four bits as its index: they name the receiving shard.
    slots: Box<[ArcSwapOption<BoundSourcePort>]>,
}

#[derive(Debug)]
struct BoundSourcePort {
    port: u16,
    socket: Socket,
}

impl SourcePorts {
    /// Binds as many of `count` sockets as there are free ports for.
    pub(super) fn bind(vtep: IpAddr, seed: u64, count: usize, bind: BindSourcePort) -> SourcePorts {
        let slots = (0..count).map(|_| ArcSwapOption::empty()).collect();
        let ports = SourcePorts { vtep, seed, bind, slots };
        ports.vacate(&|_| false);
        ports
    }

    /// Calls `send` with the socket of this index, or with `fallback` if there is none.
    pub(super) fn with<T>(&self, index: usize, fallback: &Socket, send: impl FnOnce(&Socket) -> T) -> T {
        let Some(slot) = self.slots.get(index) else { return send(fallback) };
        send(slot.load().as_ref().map_or(fallback, |bound| &bound.socket))
    }

    /// Moves sockets away from ports that are `wanted` or reserved, and binds missing sockets. The ports are free on
    /// return.
    pub(super) fn vacate(&self, wanted: &dyn Fn(u16) -> bool) {
        let reserved = reserved_ports();
        let avoided = |port| wanted(port) || reserved.iter().any(|range| range.contains(&port));
        let mut random = ChaCha8Rng::seed_from_u64(self.seed);
        let mut replaced = Vec::new();
        for (index, slot) in self.slots.iter().enumerate() {
            let start = random.next_u32() as usize;
            if slot.load().as_ref().is_none_or(|bound| avoided(bound.port)) {
                let free = SOURCE_PORT_RANGES.iter().find_map(|range| {
                    let ports = candidates(range, index, start).filter(|port| !avoided(*port));
                    self.bind_first(ports.take(MAX_SOURCE_PORT_BINDS))
                });
                replaced.extend(slot.swap(free.map(Arc::new)));
            }
        }
        let deadline = Instant::now() + SOURCE_PORT_CLOSE_TIMEOUT;
        while replaced.iter().any(|old| Arc::strong_count(old) > 1) && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(1));
        }
    }

    fn bind_first(&self, mut ports: impl Iterator<Item = u16>) -> Option<BoundSourcePort> {
        ports.find_map(|port| {
            let socket = (self.bind)(SocketAddr::new(self.vtep, port)).ok()?;
            Some(BoundSourcePort { port, socket })
        })
    }

    /// Says how many sockets are missing, if any are.
    pub(super) fn shortage(&self) -> Option<String> {
        let missing = self.slots.iter().filter(|slot| slot.load().is_none()).count();
        let (all, first) = (self.slots.len(), SOURCE_PORT_RANGES[1].start());
        (missing > 0).then(|| {
            format!(
                "{missing} of {all} source ports are missing, since UDP ports from {first} on are published, reserved \
                 or taken: their flows leave from the VXLAN port"
            )
        })
    }
}

/// All ports of a range that fit the socket of this index, in an order that depends on `start`.
fn candidates(range: &RangeInclusive<u16>, index: usize, start: usize) -> impl Iterator<Item = u16> + use<> {
    // Odd, so it reaches each of 1,024 ports. Large, so a few steps leave a range that another program has.
    const SOURCE_PORT_STRIDE: usize = 633;
    let first = usize::from(*range.start()) + ShardId::numbered(index).index();
    let count = range.len() / ShardId::COUNT;
    (0..count).map(move |n| (first + (start % count + n * SOURCE_PORT_STRIDE) % count * ShardId::COUNT) as u16)
}

pub fn reserved_ports() -> Vec<RangeInclusive<u16>> {
    // The kernel answers only the first read of this file, and `read_to_string` begins with one of 32 bytes.
    let mut text = vec![0; 16 << 10];
    let length = File::open(RESERVED_PORTS_SYSCTL).and_then(|mut file| file.read(&mut text)).unwrap_or(0);
    parse_ranges(&String::from_utf8_lossy(&text[..length]))
}

/// Reads a list such as `8080,50000-50100`.
fn parse_ranges(text: &str) -> Vec<RangeInclusive<u16>> {
    let range = |item: &str| {
        let (first, last) = item.split_once('-').unwrap_or((item, item));
        Some(first.parse().ok()?..=last.parse().ok()?)
    };
    text.trim().split(',').filter_map(range).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::{Ipv4Addr, UdpSocket};

    use super::*;

    fn pool(seed: u64) -> SourcePorts {
        let bind = |at| UdpSocket::bind(at).map(Socket::from);
        SourcePorts::bind(Ipv4Addr::LOCALHOST.into(), seed, 64, bind)
    }

    fn ports(pool: &SourcePorts) -> Vec<u16> {
        pool.slots.iter().filter_map(|slot| Some(slot.load().as_ref()?.port)).collect()
    }

    fn names_groups(ports: &[u16]) -> bool {
        ports.len() == 64 && ports.iter().zip(0..).all(|(port, index)| port % 16 == index % 16)
    }

    #[test]
    fn only_the_socket_at_a_wanted_port_moves() {
        let pool = pool(101);
        let before = ports(&pool);
        assert!(names_groups(&before) && before.iter().all(|port| *port >= 49152), "{before:?}");
        pool.vacate(&|port| port == before[5]);
        let after = ports(&pool);
        let moved: Vec<usize> = (0..64).filter(|n| before[*n] != after[*n]).collect();
        assert_eq!(moved, [5]);
        assert!(names_groups(&after), "{after:?}");
    }

    #[test]
    fn without_the_dynamic_range_lower_ports_are_used_and_then_the_vxlan_port() {
        let pool = pool(102);
        pool.vacate(&|port| port >= 49152);
        let lower = ports(&pool);
        assert!(names_groups(&lower) && lower.iter().all(|port| SOURCE_PORT_RANGES[1].contains(port)));
        assert_eq!(pool.shortage(), None);

        pool.vacate(&|_| true);
        assert!(pool.shortage().unwrap().starts_with("64 of 64 source ports are missing"));
        let vxlan_port = Socket::from(UdpSocket::bind("127.0.0.1:0").unwrap());
        assert!(pool.with(3, &vxlan_port, |socket| std::ptr::eq(socket, &vxlan_port)));

        pool.vacate(&|_| false);
        assert!(names_groups(&ports(&pool)));
    }

    #[test]
    fn each_port_of_a_group_is_a_candidate() {
        for range in &SOURCE_PORT_RANGES {
            let all: BTreeSet<u16> = candidates(range, 31, u32::MAX as usize).collect();
            assert_eq!(all, range.clone().filter(|port| port % 16 == 15).collect());
        }
    }

    #[test]
    fn reserved_ports_are_numbers_and_ranges() {
        assert_eq!(parse_ranges("8080,50000-50100\n"), [8080..=8080, 50000..=50100]);
        assert_eq!(parse_ranges("\n"), []);
    }
}
