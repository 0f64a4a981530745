//! A few hosts with a virtual clock, on an underlay that loses, duplicates and reorders packets.

mod changes;
mod flood;
mod groups;
mod hostile;
mod life;
mod loss;
mod routes;
mod vectors;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use x25519_dalek::{PublicKey, StaticSecret};
use zeroize::Zeroizing;

use super::cipher::{CipherBackend, CipherSuite};
use super::{CipherOffer, OpenedFrame, Seal, SealConfig, SealPeer, SealedRoute, SessionReport};
use crate::core::Now;
use crate::core::keys::ClusterSecret;
use crate::core::node_id::NodeId;
use crate::core::shard::ShardId;
use crate::core::stats::drops::DropReason;
use crate::wire::sealed::{HEADROOM, TAG};
use crate::wire::vxlan::Vni;

const PORT: u16 = 4789;
/// The source port of frames that go straight to a VTEP.
const FRAME_SOURCE_PORT: u16 = 51_111;

const BACKENDS: [CipherBackend; 2] = [CipherBackend::Portable, CipherBackend::Ring];

fn seconds(n: u64) -> Now {
    Duration::from_secs(n)
}

fn millis(n: u64) -> Now {
    Duration::from_millis(n)
}

fn vni() -> Vni {
    Vni::new(4_096).unwrap()
}

fn address(n: u8) -> SocketAddr {
    (Ipv4Addr::new(192, 0, 2, n), PORT).into()
}

fn node(n: u8) -> NodeId {
    NodeId([n; 32])
}

fn private(n: u8) -> Zeroizing<[u8; 32]> {
    Zeroizing::new([n + 100; 32])
}

fn public(n: u8) -> [u8; 32] {
    PublicKey::from(&StaticSecret::from(*private(n))).to_bytes()
}

fn peer(n: u8) -> SealPeer {
    SealPeer { node: node(n), public: public(n), vtep: address(n).ip(), listen: None, wanted: true }
}

fn offer(backend: CipherBackend) -> CipherOffer {
    let suites = match backend {
        CipherBackend::Portable => vec![CipherSuite::ChaCha20Poly1305],
        CipherBackend::Ring => vec![CipherSuite::Aes256Gcm, CipherSuite::ChaCha20Poly1305],
    };
    CipherOffer { suites, backend }
}

/// The configuration of host `n`. All hosts want sessions with each other.
fn config(n: u8, all: &[u8]) -> SealConfig {
    SealConfig {
        private: private(n),
        peers: all.iter().filter(|m| **m != n).map(|m| peer(*m)).collect(),
        keys: BTreeMap::from([(7, ClusterSecret([77; 32]))]),
        primary: 7,
        port: PORT,
        name: None,
    }
}

fn seal(now: Now, n: u8, offer: CipherOffer, generation: u64) -> Seal {
    let mut seed = [n; 32];
    seed[1..9].copy_from_slice(&generation.to_be_bytes());
    seed[9..17].copy_from_slice(&(now.as_nanos() as u64).to_be_bytes());
    Seal::new(now, false, offer, generation, seed)
}

/// A datagram with a frame and room around it.
fn datagram(frame: &[u8]) -> Vec<u8> {
    [&[0; HEADROOM], frame, &[0; TAG]].concat()
}

fn frame(datagram: &[u8]) -> &[u8] {
    &datagram[HEADROOM..datagram.len() - TAG]
}

/// One host.
struct SealTestHost {
    n: u8,
    seal: Seal,
    /// The host's address as others see it, behind NAT.
    outside: SocketAddr,
    /// The received frames, with the sending VTEP.
    got: Vec<(IpAddr, Vec<u8>)>,
    drops: Vec<DropReason>,
}

#[derive(Clone, Debug)]
struct SealTestPacket {
    from: SocketAddr,
    to: SocketAddr,
    bytes: Vec<u8>,
}

/// The probabilities of faults in percent, and the delay of packets.
#[derive(Clone, Copy)]
struct LinkFaults {
    lost: u64,
    doubled: u64,
    delay: (u64, u64),
}

const NO_LINK_FAULTS: LinkFaults = LinkFaults { lost: 0, doubled: 0, delay: (1, 1) };

struct SealTestWorld {
    now: Now,
    hosts: Vec<SealTestHost>,
    air: BTreeMap<(Now, u64), SealTestPacket>,
    weather: LinkFaults,
    random: u64,
    sent: u64,
    /// All packets that were sent, for replays.
    log: Vec<SealTestPacket>,
    /// How many handshake messages of a type are lost.
    eats: BTreeMap<u8, u32>,
}

impl SealTestWorld {
    fn new(offers: Vec<CipherOffer>) -> SealTestWorld {
        let mut world = SealTestWorld::empty();
        let all: Vec<u8> = (1..=offers.len() as u8).collect();
        for (n, offer) in all.iter().zip(offers) {
            world.add(*n, offer, 1);
            // The hosts run before they learn of each other.
            world.configure(*n, config(*n, &[]));
            world.configure(*n, config(*n, &all));
        }
        world
    }

    fn pair(backend: CipherBackend) -> SealTestWorld {
        SealTestWorld::new(vec![offer(backend), offer(backend)])
    }

    fn empty() -> SealTestWorld {
        SealTestWorld {
            now: seconds(1_000),
            hosts: Vec::new(),
            air: BTreeMap::new(),
            weather: NO_LINK_FAULTS,
            random: 88_172_645_463_325_252,
            sent: 0,
            log: Vec::new(),
            eats: BTreeMap::new(),
        }
    }

    fn add(&mut self, n: u8, offer: CipherOffer, generation: u64) {
        self.hosts.retain(|host| host.n != n);
        let seal = seal(self.now, n, offer, generation);
        let (got, drops) = Default::default();
        self.hosts.push(SealTestHost { n, seal, outside: address(n), got, drops });
        self.hosts.sort_by_key(|host| host.n);
    }

    fn host(&mut self, n: u8) -> &mut SealTestHost {
        self.hosts.iter_mut().find(|host| host.n == n).unwrap()
    }

    fn configure(&mut self, n: u8, config: SealConfig) {
        let now = self.now;
        self.host(n).seal.configure(now, config);
    }

    fn dice(&mut self, sides: u64) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        self.random % sides
    }

    /// Sends a packet.
    fn throw(&mut self, packet: SealTestPacket) {
        self.log.push(packet.clone());
        if let Some(left) = self.eats.get_mut(&packet.bytes[0])
            && *left > 0
        {
            *left -= 1;
            return;
        }
        let copies = 1 + u64::from(self.dice(100) < self.weather.doubled);
        for _ in 0..copies {
            if self.dice(100) < self.weather.lost {
                continue;
            }
            let (least, max) = self.weather.delay;
            let delay = least + self.dice(max - least + 1);
            self.sent += 1;
            self.air.insert((self.now + millis(delay), self.sent), packet.clone());
        }
    }

    fn drain(&mut self) {
        for at in 0..self.hosts.len() {
            while let Some(out) = self.hosts[at].seal.output() {
                let from = self.hosts[at].outside;
                self.throw(SealTestPacket { from, to: out.to, bytes: out.bytes });
            }
        }
    }

    /// Seals a frame from one host to another and sends it.
    fn send(&mut self, from: u8, to: u8, text: &[u8]) -> Result<(), DropReason> {
        let mut bytes = datagram(text);
        let now = self.now;
        let host = self.host(from);
        let SealedRoute { to, translated } =
            host.seal.seal(now, (address(to).ip(), ShardId::COMMON), vni(), &mut bytes)?;
        let port = if translated { host.outside.port() } else { FRAME_SOURCE_PORT };
        let from = SocketAddr::new(host.outside.ip(), port);
        self.drain();
        self.throw(SealTestPacket { from, to, bytes });
        Ok(())
    }

    fn deliver(&mut self, mut packet: SealTestPacket) {
        let now = self.now;
        let Some(host) = self.hosts.iter_mut().find(|host| host.outside == packet.to) else {
            return;
        };
        if packet.bytes[0] != crate::wire::sealed::DATA {
            let before = host.seal.output.len();
            let taken = host.seal.handshake(now, packet.from, &packet.bytes);
            let longest = host.seal.output.iter().skip(before).map(|out| out.bytes.len()).max();
            assert!(longest <= Some(packet.bytes.len()), "no answer is longer");
            host.drops.extend(taken.err());
            return;
        }
        match host.seal.open(now, packet.from, &mut packet.bytes) {
            Ok(None) => {}
            Ok(Some(OpenedFrame { vtep, vni: got })) => {
                assert_eq!(got, vni());
                host.got.push((vtep, frame(&packet.bytes).to_vec()));
            }
            Err(reason) => host.drops.push(reason),
        }
    }

    /// Runs the world until this time.
    fn until(&mut self, end: Now) {
        loop {
            self.drain();
            let due = self.hosts.iter().filter_map(|host| host.seal.due()).min();
            let next = self.air.keys().next().map(|(at, _)| *at);
            let Some(at) = due.into_iter().chain(next).min().filter(|at| *at <= end) else {
                break;
            };
            self.now = self.now.max(at);
            if next == Some(at) {
                let (_, packet) = self.air.pop_first().unwrap();
                self.deliver(packet);
            } else {
                let now = self.now;
                self.hosts.iter_mut().for_each(|host| host.seal.tick(now));
            }
        }
        self.now = end;
    }

    fn run(&mut self, time: Now) {
        self.until(self.now + time);
    }

    fn report(&mut self, of: u8, on: u8) -> SessionReport {
        let now = self.now;
        let reports = self.host(of).seal.report(now);
        reports.into_iter().find(|report| report.node == node(on)).unwrap()
    }

    /// Whether both hosts receive each other's frames.
    fn talks(&mut self, a: u8, b: u8) -> bool {
        let text = self.now.as_nanos().to_be_bytes();
        for (from, to) in [(a, b), (b, a)] {
            if self.send(from, to, &text).is_err() {
                return false;
            }
        }
        self.run(millis(50));
        let got = |world: &mut SealTestWorld, from: u8, to: u8| {
            world.host(to).got.contains(&(address(from).ip(), text.to_vec()))
        };
        got(self, a, b) && got(self, b, a)
    }

    /// Both numbers of the session that a host seals with.
    fn current(&mut self, of: u8, on: u8) -> Option<(u32, u32)> {
        let links = &self.host(of).seal.links;
        let link = links.iter().find(|link| link.peer.node == node(on)).unwrap();
        let terms = &link.current.as_ref()?.terms;
        Some((terms.index, terms.theirs))
    }

    /// Whether both hosts seal with the same session.
    fn is_settled(&mut self, a: u8, b: u8) -> bool {
        let other = self.current(b, a).map(|(own, theirs)| (theirs, own));
        other.is_some() && self.current(a, b) == other
    }

    /// The last packet of a type.
    fn last(&self, kind: u8) -> SealTestPacket {
        self.log.iter().rfind(|packet| packet.bytes[0] == kind).unwrap().clone()
    }

    /// Delivers a packet without faults, and returns the result.
    fn play(&mut self, n: u8, from: SocketAddr, bytes: &[u8]) -> Result<(), DropReason> {
        let now = self.now;
        let seal = &mut self.host(n).seal;
        if bytes.first() == Some(&crate::wire::sealed::DATA) {
            return seal.open(now, from, &mut bytes.to_vec()).map(|_| ());
        }
        seal.handshake(now, from, bytes)
    }

    /// The number of handshake messages of a type.
    fn count(&self, kind: u8) -> usize {
        self.log.iter().filter(|packet| packet.bytes[0] == kind).count()
    }
}
