//! Measures one load on one lane.

use std::io;
use std::thread;
use std::time::{Duration, Instant};

use super::idle::Idle;
use super::lanes::Lane;
use super::load::tcp::Crowd;
use super::load::udp::{Range, Shape};
use super::load::{connect, crowd, echo, names, ping, tcp};
use super::mesh;
use super::neighbours::Neighbours;
use super::process;
use super::queued;
use super::rows::Load;
use super::sample::Sample;
use super::search::Search;
use crate::lab::neighbours::Attack;

/// Measures one load on one lane, and keeps state between the rounds.
#[derive(Debug)]
pub(super) struct Meter {
    load: Load,
    time: Duration,
    /// Where a search for a rate begins.
    rate: f64,
    /// A victim and its attacker, after the first sample of [`Load::Neighbour`].
    neighbours: Option<Neighbours>,
    /// Memory before the first sample of [`Load::IdleConnections`].
    idle: Option<Idle>,
}

/// A rate that every lane can carry, in packets per second.
const FIRST_RATE: f64 = 40_000.0;
/// Most rates in one search. Usually six or seven are enough.
const PROBES: u32 = 14;
/// The share of a measurement's time for one rate.
const PROBE: f64 = 1.0 / 6.0;
/// A new search begins a little below what the last one found.
const BACK: f64 = 0.8;
/// An idle daemon is watched for this many times as long as others are measured.
const PATIENT: u32 = 3;

impl Meter {
    pub(super) fn new(load: Load, time: Duration) -> Meter {
        Meter { load, time, rate: FIRST_RATE, neighbours: None, idle: None }
    }

    pub(super) fn sample(&mut self, lane: &Lane) -> io::Result<Sample> {
        let (from, to) = (&lane.from, lane.to.first().ok_or(io::ErrorKind::NotFound)?);
        let plain = |value| Sample { value, details: Vec::new() };
        match self.load {
            Load::Bulk(crowd) => self.bulk(lane, crowd),
            Load::BulkCpu => Ok(plain(tcp::bulk(from, to, Crowd::ONE, self.time, process::busy_seconds)?.cpu_s_per_gb)),
            Load::Datagrams(shape) => self.datagrams(lane, shape).map(plain),
            Load::EchoTcp => echo::tcp(from, to, 1, self.time).map(Sample::from),
            Load::LongAnswers => echo::tcp(from, to, 64 << 10, self.time).map(Sample::from),
            Load::LoadedPing => {
                let (pings, rate) = ping::beside_a_stream(from, to, self.time)?;
                let details = vec![("p99_us", pings.p99_us), ("stream_gbit_per_second", rate)];
                Ok(Sample { value: pings.p50_us, details })
            }
            Load::EchoUdp => echo::udp(from, to, self.time).map(Sample::from),
            Load::EchoCrowd => crowd::echo(&crowd::connect(&lane.pairs)?, self.time).map(Sample::from),
            Load::Queued => queued::drain(lane)
                .map(|(value, cpu)| Sample { value, details: vec![("daemon_cpu_us_per_packet", cpu)] }),
            Load::Connections(visit) => connect::rate(from, to, visit, self.time).map(plain),
            Load::IdleConnections => self.idle(lane).map(plain),
            Load::Names => names::rate(from, mesh::PEER, self.time).map(Sample::from),
            Load::NamesLatency => names::rate(from, mesh::PEER, self.time).map(|echoes| plain(echoes.p99_us)),
            Load::Neighbour(attack) => self.neighbour(lane, attack),
            Load::Memory => {
                self.bulk(lane, Crowd::ONE)?;
                process::resident_mb(&lane.daemons).map(plain)
            }
            Load::IdleMemory => process::resident_mb(&lane.daemons).map(plain),
            Load::IdleCpu => {
                let (before, start) = (process::cpu_seconds(&lane.daemons)?, Instant::now());
                thread::sleep(self.time * PATIENT);
                let used = process::cpu_seconds(&lane.daemons)? - before;
                Ok(plain(used / start.elapsed().as_secs_f64() * 100.0))
            }
        }
    }

    /// Measures a container while another one attacks. The attack goes on from the first
    /// round to the last, since some take long to prepare.
    fn neighbour(&mut self, lane: &Lane, attack: Option<Attack>) -> io::Result<Sample> {
        let neighbours = match &mut self.neighbours {
            Some(neighbours) => neighbours,
            none => none.insert(Neighbours::meet(lane, attack)?),
        };
        neighbours.sample(self.time)
    }

    fn idle(&mut self, lane: &Lane) -> io::Result<f64> {
        let idle = match &mut self.idle {
            Some(idle) => idle,
            none => none.insert(Idle::new(lane)?),
        };
        idle.sample(lane)
    }

    fn bulk(&self, lane: &Lane, crowd: Crowd) -> io::Result<Sample> {
        let to = lane.to.first().ok_or(io::ErrorKind::NotFound)?;
        let cpu = || process::cpu_seconds(&lane.daemons);
        let bulk = tcp::bulk(&lane.from, to, crowd, self.time, cpu)?;
        let mut details = Vec::new();
        if !lane.daemons.is_empty() {
            details.push(("daemons_cpu_s_per_gb", bulk.cpu_s_per_gb));
        }
        Ok(Sample { value: bulk.gbit_per_second, details })
    }

    /// The highest rate, in datagrams per second, with less than 1 % loss.
    fn datagrams(&mut self, lane: &Lane, shape: Shape) -> io::Result<f64> {
        let range = Range::new(&lane.from, &lane.to, shape)?;
        let time = self.time.mul_f64(PROBE);
        // The first packets resolve addresses, and wake up sleeping threads.
        range.probe(1000.0, time / 4)?;
        let mut search = Search::new(self.rate, PROBES);
        while let Some(rate) = search.next() {
            search.observe(range.probe(rate, time)?);
        }
        range.finish()?;
        if search.best() == 0.0 {
            return Err(io::Error::other("no rate passes with less than 1 % loss"));
        }
        self.rate = search.best() * BACK;
        Ok(search.best())
    }
}
