//! The scheduler in front of simulated lines, with a thread that comes late at random.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};

use crate::core::Now;
use crate::core::plan::PortId;
use crate::core::uplink::backlog::BacklogWatch;
use crate::core::uplink::{MAX_QUEUE_BYTES, UplinkPacket, UplinkReport, UplinkScheduler, UplinkSocket, UplinkUser};
use crate::wire::ecn::Ecn;

pub(super) const STEP: Duration = Duration::from_micros(100);
pub(super) const MBIT: f64 = 1e6 / 8.0;
const FULL: usize = 1500;
const SOURCE_PORTS: u64 = 16;
/// Linux's `txqueuelen`.
const FIFO_PACKETS: usize = 1000;
/// What the kernel charges a socket for a datagram, beyond its length.
const SKB_OVERHEAD: usize = 800;

/// Hosts from this one on are behind a second line, of 1 Mbit/s.
pub(super) const SLOW_HOST: u8 = 100;
/// A neighbour that does not answer ARP.
pub(super) const DEAD_HOST: u8 = 200;

pub(super) fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

pub(super) fn address(host: u8) -> IpAddr {
    IpAddr::from([192, 0, 2, host])
}

/// Sends at a fixed rate, whatever it loses.
#[derive(Clone, Copy)]
pub(super) struct Source {
    pub(super) port: u32,
    pub(super) flows: u64,
    pub(super) host: u8,
    pub(super) rate: f64,
    pub(super) len: usize,
    pub(super) ecn: Ecn,
}

pub(super) fn flood(port: u32, host: u8, mbit: f64) -> Source {
    Source { port, flows: 1, host, rate: mbit * MBIT, len: FULL, ecn: Ecn::NotEct }
}

/// Twenty packets a second.
pub(super) fn ping(port: u32, host: u8) -> Source {
    Source { len: 150, rate: 3000.0, ..flood(port, host, 0.0) }
}

/// A link with a FIFO in the kernel.
#[derive(Clone, Default)]
pub(super) struct Link {
    rate: f64,
    /// From the end of a transmission until the socket gets its bytes back.
    pub(super) completion: Duration,
    /// Another program of the host keeps as much in the FIFO as the link sends in this time.
    pub(super) foreign_delay: Duration,
    foreign_bytes: usize,
    busy_until: Now,
    held: VecDeque<Datagram>,
}

#[derive(Clone)]
struct Datagram {
    /// `None` for the other program's.
    socket: Option<UplinkSocket>,
    len: usize,
    completed: Now,
}

impl Link {
    pub(super) fn new(mbit: f64) -> Link {
        Link { rate: mbit * MBIT, ..Link::default() }
    }

    /// Returns when the datagram has been sent.
    fn enqueue(&mut self, now: Now, socket: Option<UplinkSocket>, len: usize) -> Now {
        self.busy_until = self.busy_until.max(now) + Duration::from_secs_f64(len as f64 / self.rate);
        self.held.push_back(Datagram { socket, len, completed: self.busy_until + self.completion });
        self.busy_until
    }
}

/// What a source has got in the second half of a run.
#[derive(Clone, Debug, Default)]
pub(super) struct Outcome {
    pub(super) mbit: f64,
    delays: Vec<Duration>,
    pub(super) marked: usize,
    pub(super) dropped: usize,
}

impl Outcome {
    pub(super) fn median_delay(&self) -> Duration {
        let mut delays = self.delays.clone();
        delays.sort();
        delays[delays.len() / 2]
    }
}

pub(super) struct Stamp {
    source: usize,
    host: u8,
    made: Now,
}

pub(super) struct UplinkLab {
    pub(super) scheduler: UplinkScheduler<Stamp>,
    watch: BacklogWatch,
    /// The members of a bond, chosen by the source port.
    pub(super) links: Vec<Link>,
    pub(super) slow_link: Link,
    dead_link: Link,
    /// SIOCOUTQ of each socket.
    pub(super) backlogs: BTreeMap<UplinkSocket, usize>,
    sent_bytes: u64,
    rng: ChaCha8Rng,
    /// Keys the hashes of flows and of the bond.
    hash_key: u64,
    pub(super) now: Now,
    /// The longest time by which the thread misses a timer.
    pub(super) jitter: Duration,
    /// How many of 1,000 waits take 30 ms longer.
    pub(super) stalls: u32,
    pub(super) is_behind_nat: bool,
    /// `--uplink off`.
    pub(super) is_off: bool,
    pub(super) report: Option<UplinkReport>,
}

impl UplinkLab {
    pub(super) fn new(seed: u64, mbit: f64) -> UplinkLab {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        UplinkLab {
            scheduler: UplinkScheduler::new(),
            watch: BacklogWatch::default(),
            links: vec![Link::new(mbit)],
            slow_link: Link::new(1.0),
            dead_link: Link::new(1e-6),
            backlogs: BTreeMap::new(),
            sent_bytes: 0,
            hash_key: rng.next_u64(),
            rng,
            now: Now::from_secs(seed),
            jitter: 3 * STEP,
            stalls: 0,
            is_behind_nat: false,
            is_off: false,
            report: None,
        }
    }

    pub(super) fn run(&mut self, time: Duration, sources: &[Source]) -> Vec<Outcome> {
        let measured = self.now + time / 2..self.now + time;
        let mut outcomes = vec![Outcome::default(); sources.len()];
        let mut credits = vec![0.0; sources.len()];
        let mut wake = self.now;

        while self.now < measured.end {
            self.now += STEP;
            self.advance_links();
            for (credit, source) in credits.iter_mut().zip(sources) {
                *credit += source.rate * STEP.as_secs_f64();
            }
            if self.now < wake {
                continue;
            }

            // The thread reads the containers' packets in batches, when it runs.
            for (index, (credit, source)) in credits.iter_mut().zip(sources).enumerate() {
                while *credit >= source.len as f64 {
                    *credit -= source.len as f64;
                    self.offer(index, source);
                }
            }
            for (packet, sent) in self.serve() {
                let outcome = &mut outcomes[packet.target.source];
                match sent {
                    None => outcome.dropped += 1,
                    Some(sent) if measured.contains(&sent) => {
                        outcome.mbit += packet.wire_len as f64 / MBIT / (time / 2).as_secs_f64();
                        outcome.delays.push(sent - packet.target.made);
                        outcome.marked += usize::from(packet.ecn == Ecn::Ce);
                    }
                    Some(_) => {}
                }
            }
            wake = self.now + self.next_wait();
        }
        outcomes
    }

    fn hash(&self, value: u64) -> u64 {
        let mixed = (value ^ self.hash_key).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (mixed ^ mixed >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 32
    }

    fn next_wait(&mut self) -> Duration {
        let jitter = self.jitter.mul_f64(f64::from(self.rng.next_u32() % 100) / 100.0);
        let is_stalled = self.rng.next_u32() % 1000 < self.stalls;
        ms(1) + jitter + if is_stalled { ms(30) } else { Duration::ZERO }
    }

    fn advance_links(&mut self) {
        for link in self.links.iter_mut().chain([&mut self.slow_link, &mut self.dead_link]) {
            while let Some(datagram) = link.held.pop_front_if(|datagram| datagram.completed <= self.now) {
                match datagram.socket {
                    Some(socket) => *self.backlogs.entry(socket).or_default() -= datagram.len + SKB_OVERHEAD,
                    None => link.foreign_bytes -= datagram.len,
                }
            }

            while (link.foreign_bytes as f64) < link.rate * link.foreign_delay.as_secs_f64() {
                link.foreign_bytes += FULL;
                link.enqueue(self.now, None, FULL);
            }
        }
    }

    fn usual_socket(&self, packet: &UplinkPacket<Stamp>) -> UplinkSocket {
        match packet.flow_socket {
            Some(index) if !self.is_behind_nat => UplinkSocket::Flow(index),
            _ => UplinkSocket::VxlanPort,
        }
    }

    fn offer(&mut self, index: usize, source: &Source) {
        let flow = 100 * index as u64 + self.rng.next_u64() % source.flows;
        let packet = UplinkPacket {
            user: UplinkUser::Port(PortId(source.port)),
            host: address(source.host),
            flow,
            flow_socket: Some((self.hash(flow) % SOURCE_PORTS) as usize),
            ecn: source.ecn,
            bytes: vec![0; source.len].into(),
            wire_len: source.len,
            target: Stamp { source: index, host: source.host, made: self.now },
        };

        let is_shaped = self.scheduler.limit.is_some();
        if !is_shaped && !self.is_off && self.scheduler.hosts().all(|host| host != packet.host) {
            let socket = self.usual_socket(&packet);
            let sender = packet.flow_socket.filter(|_| !self.is_behind_nat).unwrap_or(usize::MAX);
            let backlog = || self.backlogs.get(&socket).copied().unwrap_or(0);
            if let Some(mut standing) = self.watch.record(self.now, packet.host, sender, source.len, backlog) {
                standing.is_behind_nat = self.is_behind_nat;
                self.scheduler.on_backlog(self.now, &standing, self.sent_bytes);
            }
        }
        self.scheduler.push(self.now, is_shaped, packet);
    }

    /// The packets that have left the scheduler, each with the time at which it is on the wire, unless it is lost.
    fn serve(&mut self) -> Vec<(UplinkPacket<Stamp>, Option<Now>)> {
        let report = self.scheduler.serve(self.now, |socket| self.backlogs.get(&socket).copied().unwrap_or(0));
        self.report = report.or(self.report.take());
        assert!(self.scheduler.queues.values().all(|queue| queue.packets.memory() <= MAX_QUEUE_BYTES));

        let mut packets: Vec<_> = self.scheduler.output.dropped.drain(..).map(|packet| (packet, None)).collect();
        for (socket, packet) in std::mem::take(&mut self.scheduler.output.sent) {
            let socket = socket.filter(|socket| *socket != UplinkSocket::Shaped).unwrap_or(self.usual_socket(&packet));
            let sent = self.transmit(socket, &packet);
            packets.push((packet, sent));
        }

        self.scheduler.on_sent(self.now, |socket| self.backlogs.get(&socket).copied().unwrap_or(0));
        for socket in std::mem::take(&mut self.scheduler.output.closed) {
            self.close(socket);
        }
        packets
    }

    fn transmit(&mut self, socket: UplinkSocket, packet: &UplinkPacket<Stamp>) -> Option<Now> {
        let source_port = match socket {
            UplinkSocket::Twin { flow_socket, .. } | UplinkSocket::Flow(flow_socket) => Some(flow_socket),
            UplinkSocket::VxlanPort | UplinkSocket::Shaped => None,
        };
        assert!(self.is_behind_nat || source_port == packet.flow_socket, "a flow keeps its source port");

        let member = self.hash(!source_port.unwrap_or(0) as u64) as usize % self.links.len();
        let link = match packet.target.host {
            DEAD_HOST => &mut self.dead_link,
            SLOW_HOST.. => &mut self.slow_link,
            _ => &mut self.links[member],
        };
        self.sent_bytes += packet.wire_len as u64;
        if link.held.len() >= FIFO_PACKETS + link.foreign_bytes / FULL {
            return None;
        }

        *self.backlogs.entry(socket).or_default() += packet.wire_len + SKB_OVERHEAD;
        Some(link.enqueue(self.now, Some(socket), packet.wire_len))
    }

    /// The datagrams of a closed twin stay in the kernel, and do not count for the next one in its slot.
    fn close(&mut self, socket: UplinkSocket) {
        if !matches!(socket, UplinkSocket::Twin { .. }) {
            return;
        }
        let charged = self.backlogs.remove(&socket).unwrap_or(0);
        *self.backlogs.entry(UplinkSocket::Shaped).or_default() += charged;

        let links = self.links.iter_mut().chain([&mut self.slow_link, &mut self.dead_link]);
        for datagram in links.flat_map(|link| &mut link.held).filter(|datagram| datagram.socket == Some(socket)) {
            datagram.socket = Some(UplinkSocket::Shaped);
        }
    }
}
