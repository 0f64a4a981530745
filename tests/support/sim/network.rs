//! The underlay between the hosts, and all randomness.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};

/// The source of all randomness in a run.
pub struct Dice(ChaCha8Rng);

impl Dice {
    pub fn new(seed: u64) -> Dice {
        Dice(ChaCha8Rng::seed_from_u64(seed))
    }

    /// Returns a number below `n`, or 0 if `n` is 0.
    pub fn below(&mut self, n: usize) -> usize {
        (self.0.next_u64() % n.max(1) as u64) as usize
    }

    /// Returns true with a probability of `permille` in a thousand.
    pub fn chance(&mut self, permille: u32) -> bool {
        self.0.next_u32() % 1000 < permille
    }

    pub fn between(&mut self, least: Duration, most: Duration) -> Duration {
        let span = most.saturating_sub(least).as_micros() as usize;
        least + Duration::from_micros(self.below(span + 1) as u64)
    }

    pub fn millis(&mut self, least: u64, most: u64) -> Duration {
        self.between(Duration::from_millis(least), Duration::from_millis(most))
    }

    pub fn bytes<const N: usize>(&mut self) -> [u8; N] {
        let mut bytes = [0; N];
        self.0.fill_bytes(&mut bytes);
        bytes
    }

    pub fn pick<T: Clone>(&mut self, from: &[T]) -> Option<T> {
        from.get(self.below(from.len())).cloned()
    }
}

/// Faults of the underlay. Numbers are datagrams of a thousand.
#[derive(Clone, Copy, Debug, Default)]
pub struct Weather {
    pub loss: u32,
    pub duplicates: u32,
    pub corruption: u32,
    /// Datagrams that are up to two seconds late.
    pub spikes: u32,
    /// The largest addition to the latency. With jitter, datagrams overtake each other.
    pub jitter: Duration,
    /// For this long in each second, all datagrams are lost, as on disturbed Wi-Fi.
    pub burst: Duration,
    /// The further loss of datagrams that nearly fill a packet, as on a bad cable.
    pub large_loss: u32,
}

/// The underlay.
#[derive(Default)]
pub struct Network {
    pub weather: Weather,
    /// One-way links that are cut: from, to.
    pub cut: BTreeSet<(usize, usize)>,
    /// The island of each host, 0 by default. Hosts on different islands do not reach each other.
    pub islands: Vec<u8>,
    /// One-way links on which the data port is closed.
    pub closed: BTreeSet<(usize, usize)>,
    /// The first host cannot connect to the second.
    pub tcp_closed: BTreeSet<(usize, usize)>,
    /// One-way links that lose so many datagrams of a thousand. Connections retransmit, and pass.
    pub lossy: BTreeMap<(usize, usize), u32>,
    /// One-way links with bit errors, which lose so many full packets of a thousand, and shorter ones in proportion.
    pub bad_cables: BTreeMap<(usize, usize), u32>,
    /// Longer IP packets are lost.
    pub mtu: Option<usize>,
    /// Added to the latency of each packet.
    pub queue: Duration,
    /// The hosts behind a long line, with its latency in each direction.
    pub far: BTreeMap<usize, Duration>,
    /// Whether hidden hosts exchange datagrams without a relay.
    pub has_direct_paths: bool,
}

const LATENCY: Duration = Duration::from_micros(300);
const IP_AND_UDP_HEADERS: usize = 28;
const FULL_DATAGRAM_LEN: u32 = 1472;
const LARGE_DATAGRAM_LEN: usize = 1000;

impl Network {
    pub fn heal(&mut self) {
        *self = Network::default();
    }

    pub fn passes(&self, from: usize, to: usize) -> bool {
        let island = |host: usize| self.islands.get(host).copied().unwrap_or(0);
        island(from) == island(to) && !self.cut.contains(&(from, to))
    }

    /// The latency that a host's own line adds in each direction.
    pub fn line(&self, host: usize) -> Duration {
        self.far.get(&host).copied().unwrap_or_default()
    }

    /// Whether a datagram is lost because of its link, its time or its length.
    pub fn loses(&self, dice: &mut Dice, now: Duration, link: (usize, usize), len: usize) -> bool {
        let Weather { burst, large_loss, .. } = self.weather;
        now.subsec_nanos() < burst.subsec_nanos()
            || (large_loss > 0 && len >= LARGE_DATAGRAM_LEN && dice.chance(large_loss))
            || self.lossy.get(&link).is_some_and(|permille| dice.chance(*permille))
            || self.bad_cables.get(&link).is_some_and(|permille| dice.chance(permille * len as u32 / FULL_DATAGRAM_LEN))
    }

    /// Returns the copies of a datagram that arrive, each with its delay.
    pub fn carry(&self, dice: &mut Dice, bytes: Vec<u8>) -> Vec<(Duration, Vec<u8>)> {
        let mut arriving = Vec::new();
        if self.mtu.is_some_and(|mtu| IP_AND_UDP_HEADERS + bytes.len() > mtu) {
            return arriving;
        }
        let copies = 1 + usize::from(dice.chance(self.weather.duplicates));
        for _ in 0..copies {
            if dice.chance(self.weather.loss) {
                continue;
            }
            let mut copy = bytes.clone();
            if dice.chance(self.weather.corruption) {
                let bit = dice.below(copy.len() * 8);
                copy[bit / 8] ^= 1 << (bit % 8);
            }
            arriving.push((self.delay(dice), copy));
        }
        arriving
    }

    pub fn delay(&self, dice: &mut Dice) -> Duration {
        let spike = dice.chance(self.weather.spikes);
        let late = if spike { dice.millis(100, 2000) } else { Duration::ZERO };
        LATENCY + self.queue + dice.between(Duration::ZERO, LATENCY + self.weather.jitter) + late
    }

    /// Returns the delay of a segment of a connection, with its retransmissions. `None` if the
    /// connection gives up.
    pub fn segment(&self, dice: &mut Dice) -> Option<Duration> {
        let mut delay = self.delay(dice);
        let mut timeout = Duration::from_millis(200);
        while dice.chance(self.weather.loss) {
            delay += timeout;
            timeout *= 2;
        }
        (delay < self.queue + Duration::from_secs(3)).then_some(delay)
    }
}
