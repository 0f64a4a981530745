//! The sockets that send VXLAN, one for each outer UDP source port.
//!
//! Any port will do, so every other use of a port wins: a published port, and one in `ip_local_reserved_ports`. The
//! socket then moves to another port while the workers go on sending. Without any free port, its flows leave from the
//! VXLAN port.
//!
//! A socket can have twins at the same port, each with a send backlog of its own, for [`crate::core::uplink`].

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
use crate::core::uplink::UPLINK_SOCKETS;

/// Where ports are taken from, the best first. RFC 7348 section 5 recommends the dynamic range of RFC 6335, all of
/// which coturn publishes. The second is the rest of Linux's ephemeral range. Servers listen below that.
const SOURCE_PORT_RANGES: [RangeInclusive<u16>; 2] = [49152..=65535, 32768..=49151];
/// The most calls of bind(2) for one socket in one range. A restart must not wait for thousands of them.
const MAX_SOURCE_PORT_BINDS: usize = 32;
/// How long to wait for a worker that is just sending with a replaced socket.
const SOURCE_PORT_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Counts for IPv6 too, and belongs to the reading thread's network namespace.
const RESERVED_PORTS_SYSCTL: &str = "/proc/sys/net/ipv4/ip_local_reserved_ports";

/// The indexes of twins count in steps of this, which is more than there are source ports.
const TWIN_INDEX_STEP: usize = 256;

/// Makes a socket with the options for sending from an address, and does not bind it.
type OpenSocket = fn(SocketAddr) -> io::Result<Socket>;

/// The sending sockets of one VTEP. All shards share them, so a flow keeps its source port.
#[derive(Debug)]
pub(super) struct SourcePorts {
    vtep: IpAddr,
    seed: u64,
    open: OpenSocket,
    /// A port has the same lowest four bits as its index: they name the receiving shard.
    slots: Box<[ArcSwapOption<BoundSourcePort>]>,
}

#[derive(Debug)]
struct BoundSourcePort {
    port: u16,
    socket: Socket,
    /// They live here, so that they give up the port together with `socket`.
    twins: [ArcSwapOption<Socket>; UPLINK_SOCKETS],
}

/// The index of a twin of the socket `index`. `slot` is below [`UPLINK_SOCKETS`].
pub(super) fn twin_index(index: usize, slot: usize) -> usize {
    index + (slot + 1) * TWIN_INDEX_STEP
}

impl BoundSourcePort {
    /// The inverse of [`twin_index`].
    fn twin_slot(&self, index: usize) -> Option<&ArcSwapOption<Socket>> {
        self.twins.get((index / TWIN_INDEX_STEP).checked_sub(1)?)
    }
}

impl SourcePorts {
    /// Binds as many of `count` sockets as there are free ports for.
    pub(super) fn bind(vtep: IpAddr, seed: u64, count: usize, open: OpenSocket) -> SourcePorts {
        let slots = (0..count).map(|_| ArcSwapOption::empty()).collect();
        let ports = SourcePorts { vtep, seed, open, slots };
        ports.vacate(&|_| false);
        ports
    }

    /// Calls `send` with the socket of this index, or with `fallback` if there is none.
    pub(super) fn with<T>(&self, index: usize, fallback: &Socket, send: impl FnOnce(&Socket) -> T) -> T {
        let Some(slot) = self.slots.get(index % TWIN_INDEX_STEP) else { return send(fallback) };
        let bound = slot.load();
        let Some(bound) = bound.as_ref() else { return send(fallback) };

        let twin = if index < TWIN_INDEX_STEP { None } else { self.twin(bound, index) };
        send(twin.as_deref().unwrap_or(&bound.socket))
    }

    /// Binds the twin at its first use. `None` if the kernel refuses, for example without a free descriptor.
    #[inline(never)]
    fn twin(&self, bound: &BoundSourcePort, index: usize) -> Option<Arc<Socket>> {
        let slot = bound.twin_slot(index)?;
        if slot.load().is_none() {
            slot.store(self.bind_twin(bound).ok().map(Arc::new));
        }
        slot.load_full()
    }

    /// SO_REUSEADDR is set only for the moment: with it, other programs could bind the port too. SO_REUSEPORT would
    /// fail after `--user` has changed the daemon's user.
    fn bind_twin(&self, bound: &BoundSourcePort) -> io::Result<Socket> {
        let at = SocketAddr::new(self.vtep, bound.port);
        let twin = (self.open)(at)?;
        twin.set_reuse_address(true)?;

        let twins: Vec<Arc<Socket>> = bound.twins.iter().filter_map(ArcSwapOption::load_full).collect();
        let holders: Vec<&Socket> = twins.iter().map(Arc::as_ref).chain([&bound.socket]).collect();
        let shared = holders.iter().try_for_each(|socket| socket.set_reuse_address(true));
        let result = shared.and_then(|()| twin.bind(&at.into()));

        for socket in holders.into_iter().chain([&twin]) {
            socket.set_reuse_address(false)?;
        }
        result.map(|()| twin)
    }

    /// What the twin has given to the kernel is still sent.
    pub(super) fn close_twin(&self, index: usize) {
        if let Some(bound) = self.slots.get(index % TWIN_INDEX_STEP).and_then(ArcSwapOption::load_full)
            && let Some(twin) = bound.twin_slot(index)
        {
            twin.store(None);
        }
    }

    /// Moves sockets away from ports that are `wanted` or reserved, and binds missing sockets. The ports are free on
    /// return.
    pub(super) fn vacate(&self, wanted: &dyn Fn(u16) -> bool) {
        let reserved = reserved_ports();
        let is_avoided = |port| wanted(port) || reserved.iter().any(|range| range.contains(&port));

        let mut random = ChaCha8Rng::seed_from_u64(self.seed);
        let mut replaced = Vec::new();
        for (index, slot) in self.slots.iter().enumerate() {
            let start = random.next_u32() as usize;
            if slot.load().as_ref().is_none_or(|bound| is_avoided(bound.port)) {
                let free = SOURCE_PORT_RANGES.iter().find_map(|range| {
                    let ports = candidates(range, index, start).filter(|port| !is_avoided(*port));
                    self.bind_first(ports.take(MAX_SOURCE_PORT_BINDS))
                });
                replaced.extend(slot.swap(free.map(Arc::new)));
            }
        }

        // A worker may still be sending from an old socket, whose port is free only after the last reference.
        let deadline = Instant::now() + SOURCE_PORT_CLOSE_TIMEOUT;
        while replaced.iter().any(|old| Arc::strong_count(old) > 1) && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(1));
        }
    }

    fn bind_first(&self, mut ports: impl Iterator<Item = u16>) -> Option<BoundSourcePort> {
        ports.find_map(|port| {
            let at = SocketAddr::new(self.vtep, port);
            let socket = (self.open)(at).ok()?;
            socket.bind(&at.into()).ok()?;
            Some(BoundSourcePort { port, socket, twins: std::array::from_fn(|_| ArcSwapOption::empty()) })
        })
    }

    /// Says how many sockets are missing, if any are.
    pub(super) fn shortage(&self) -> Option<String> {
        let missing = self.slots.iter().filter(|slot| slot.load().is_none()).count();
        if missing == 0 {
            return None;
        }
        let all = self.slots.len();
        let first = SOURCE_PORT_RANGES[1].start();
        Some(format!(
            "{missing} of {all} source ports are unavailable, because UDP ports starting at {first} are published, \
             reserved or in use: the affected flows are sent from the VXLAN port instead"
        ))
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
    match File::open(RESERVED_PORTS_SYSCTL).and_then(|mut file| file.read(&mut text)) {
        Ok(length) => parse_ranges(&String::from_utf8_lossy(&text[..length])),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(e) => {
            tracing::warn!("cannot read {RESERVED_PORTS_SYSCTL}, so vxmesh may send from a reserved port: {e}");
            Vec::new()
        }
    }
}

/// Reads a list such as `8080,50000-50100`.
fn parse_ranges(text: &str) -> Vec<RangeInclusive<u16>> {
    text.trim().split(',').filter_map(parse_range).collect()
}

fn parse_range(item: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = item.split_once('-').unwrap_or((item, item));
    Some(first.parse().ok()?..=last.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::{Ipv4Addr, UdpSocket};
    use std::os::fd::AsRawFd;

    use socket2::{Domain, Type};

    use super::*;

    fn pool(seed: u64) -> SourcePorts {
        let open = |_| Socket::new(Domain::IPV4, Type::DGRAM, None);
        SourcePorts::bind(Ipv4Addr::LOCALHOST.into(), seed, 64, open)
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
        assert!(pool.shortage().unwrap().starts_with("64 of 64 source ports are unavailable"));
        let vxlan_port = Socket::from(UdpSocket::bind("127.0.0.1:0").unwrap());
        assert!(pool.with(3, &vxlan_port, |socket| std::ptr::eq(socket, &vxlan_port)));

        pool.vacate(&|_| false);
        assert!(names_groups(&ports(&pool)));
    }

    #[test]
    fn twins_share_their_port_with_nobody_else_and_move_with_it() {
        let pool = pool(103);
        let vxlan_port = Socket::from(UdpSocket::bind("127.0.0.1:0").unwrap());
        let address = |index| pool.with(index, &vxlan_port, |socket| socket.local_addr().unwrap());
        let descriptor = |index| pool.with(index, &vxlan_port, Socket::as_raw_fd);
        let indexes = [5, twin_index(5, 0), twin_index(5, UPLINK_SOCKETS - 1)];

        let before = address(5);
        assert!(indexes.iter().all(|index| address(*index) == before));
        assert_eq!(BTreeSet::from(indexes.map(descriptor)).len(), 3);

        let stranger = Socket::new(Domain::IPV4, Type::DGRAM, None).unwrap();
        stranger.set_reuse_address(true).unwrap();
        assert_eq!(stranger.bind(&before).unwrap_err().kind(), io::ErrorKind::AddrInUse);

        let old = Arc::downgrade(&pool.slots[5].load_full().unwrap().twins[0].load_full().unwrap());
        pool.vacate(&|port| port == before.as_socket().unwrap().port());
        assert!(old.upgrade().is_none());
        assert!(address(5) != before && address(indexes[1]) == address(5));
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
