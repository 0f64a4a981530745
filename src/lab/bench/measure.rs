//! Measures one load on one lane.

use std::io;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use super::busy_host;
use super::idle::IdleMemoryMeter;
use super::lanes::BenchLane;
use super::load::tcp::BulkStreams;
use super::load::udp::{DatagramShape, UdpLoad};
use super::load::{LoadEndpoint, connect, dns, echo, many_pairs, ping, tcp};
use super::mesh;
use super::noisy_neighbour::NoisyNeighbourMeter;
use super::process;
use super::queued;
use super::rows::BenchLoad;
use super::sample::BenchSample;
use super::search::RateSearch;
use super::steady_stream;
use super::uplink;
use crate::host::sandbox::netns::Namespace;
use crate::lab::noisy_neighbour::Attack;

/// Measures one load on one lane, and keeps state between the rounds.
#[derive(Debug)]
pub(super) struct LoadMeter {
    load: BenchLoad,
    time: Duration,
    /// Where a search for a rate begins.
    rate: f64,
    /// A victim and its attacker, after the first sample of [`BenchLoad::Neighbour`].
    neighbours: Option<NoisyNeighbourMeter>,
    /// Memory before the first sample of [`BenchLoad::IdleConnections`].
    idle: Option<IdleMemoryMeter>,
}

/// A rate that every lane can carry, in packets per second.
const RATE_SEARCH_START: f64 = 40_000.0;
/// Most rates in one search. Usually six or seven are enough.
const MAX_RATE_PROBES: u32 = 14;
/// The share of a measurement's time for one rate.
const RATE_PROBE_TIME_SHARE: f64 = 1.0 / 6.0;
/// A new search begins a little below what the last one found.
const RATE_SEARCH_RESTART_FACTOR: f64 = 0.8;
/// An idle daemon is watched for this many times as long as others are measured.
const IDLE_CPU_TIME_FACTOR: u32 = 3;

fn seconds_to_run_empty_command() -> io::Result<f64> {
    let start = Instant::now();
    let output = Command::new("/proc/self/exe").args(["run", "--allow", "any", "--", "true"]).output()?;
    match output.status.success() {
        true => Ok(start.elapsed().as_secs_f64()),
        false => Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned())),
    }
}

fn without_details(value: f64) -> BenchSample {
    BenchSample { value, details: Vec::new() }
}

/// The packets per second that a daemon forwards from queues that were filled while it was stopped.
fn rate_from_full_tap_queues(lane: &BenchLane) -> io::Result<BenchSample> {
    let (packets_per_second, cpu) = queued::drain(lane)?;
    Ok(BenchSample { value: packets_per_second, details: vec![("daemon_cpu_us_per_packet", cpu)] })
}

/// The connection rate once many closed connections are in TIME_WAIT, divided by the rate at the beginning.
fn slowdown_by_time_wait(from: &Namespace, to: &LoadEndpoint) -> io::Result<BenchSample> {
    let [first, last] = connect::churn(from, to)?;
    let details = vec![("first_per_second", first), ("last_per_second", last)];
    Ok(BenchSample { value: last / first, details })
}

impl LoadMeter {
    pub(super) fn new(load: BenchLoad, time: Duration) -> LoadMeter {
        LoadMeter { load, time, rate: RATE_SEARCH_START, neighbours: None, idle: None }
    }

    /// Takes one measurement: runs this meter's load on `lane`, which is one setup under test, such as two containers
    /// connected by vxmesh or by the kernel's VXLAN. The sample has the main value, and for some loads named details.
    pub(super) fn sample(&mut self, lane: &BenchLane) -> io::Result<BenchSample> {
        let from = &lane.from;
        let to = lane.to.first().ok_or(io::ErrorKind::NotFound)?;

        match self.load {
            // Throughput.
            BenchLoad::Bulk(streams) => self.tcp_throughput(lane, streams),
            BenchLoad::BulkCpu => {
                let throughput = tcp::bulk(from, to, BulkStreams::ONE, self.time, process::busy_seconds)?;
                Ok(without_details(throughput.cpu_s_per_gb))
            }
            BenchLoad::Datagrams(shape) => self.highest_datagram_rate(lane, shape).map(without_details),
            BenchLoad::Queued => rate_from_full_tap_queues(lane),

            // Requests and responses.
            BenchLoad::EchoTcp => {
                let answer_bytes = 1;
                echo::tcp(from, to, answer_bytes, self.time).map(BenchSample::from)
            }
            BenchLoad::LongAnswers => {
                let answer_bytes = 64 << 10;
                echo::tcp(from, to, answer_bytes, self.time).map(BenchSample::from)
            }
            BenchLoad::EchoUdp => echo::udp(from, to, self.time).map(BenchSample::from),
            BenchLoad::EchoCrowd => {
                let pairs = many_pairs::connect(&lane.pairs)?;
                many_pairs::echo(&pairs, self.time).map(BenchSample::from)
            }
            BenchLoad::DnsRate => dns::rate(from, mesh::BENCH_PEER_NAME, self.time).map(BenchSample::from),
            BenchLoad::DnsLatency => Ok(without_details(dns::rate(from, mesh::BENCH_PEER_NAME, self.time)?.p99_us)),

            // What a container gets beside other traffic: a TCP stream, a saturated uplink, or another tenant's attack.
            BenchLoad::LoadedPing => self.ping_beside_tcp_stream(from, to),
            BenchLoad::FullLine(load) => uplink::sample(lane, load, self.time),
            BenchLoad::Neighbour(attack) => self.latency_under_attack(lane, attack),

            // Beside threads that want all cores.
            BenchLoad::BusyHost(load) => busy_host::sample(lane, to, load, self.time),

            // New connections.
            BenchLoad::Connections(payload) => connect::rate(from, to, payload, self.time).map(without_details),
            BenchLoad::ConnectionChurn => slowdown_by_time_wait(from, to),

            // Memory, CPU time and start-up time.
            BenchLoad::IdleConnections => self.memory_per_idle_connection(lane).map(without_details),
            BenchLoad::Memory => {
                // The daemons' memory is measured after a transfer, whose rate does not matter.
                self.tcp_throughput(lane, BulkStreams::ONE)?;
                process::resident_mb(&lane.daemons).map(without_details)
            }
            BenchLoad::IdleMemory => process::resident_mb(&lane.daemons).map(without_details),
            BenchLoad::SteadyStreamCpu => steady_stream::cpu_percent(lane, self.time),
            BenchLoad::IdleCpu => self.idle_cpu_percent(lane).map(without_details),
            BenchLoad::RunCommand => from.run_io(seconds_to_run_empty_command).map(without_details),
        }
    }

    /// The median round-trip time in microseconds.
    fn ping_beside_tcp_stream(&self, from: &Namespace, to: &LoadEndpoint) -> io::Result<BenchSample> {
        let (pings, rate) = ping::beside_a_stream(from, to, self.time)?;
        let details = vec![("p99_us", pings.p99_us), ("stream_gbit_per_second", rate)];
        Ok(BenchSample { value: pings.p50_us, details })
    }

    /// The CPU time of the daemons without traffic, in per cent of one core.
    fn idle_cpu_percent(&self, lane: &BenchLane) -> io::Result<f64> {
        let before = process::cpu_seconds(&lane.daemons)?;
        let start = Instant::now();
        thread::sleep(self.time * IDLE_CPU_TIME_FACTOR);
        let used = process::cpu_seconds(&lane.daemons)? - before;
        Ok(used / start.elapsed().as_secs_f64() * 100.0)
    }

    /// Measures a container while another one attacks. The attack's sockets stay open from the first round to the last,
    /// since they take long to prepare.
    fn latency_under_attack(&mut self, lane: &BenchLane, attack: Option<Attack>) -> io::Result<BenchSample> {
        let neighbours = match &mut self.neighbours {
            Some(neighbours) => neighbours,
            none => none.insert(NoisyNeighbourMeter::start(lane, attack)?),
        };
        neighbours.sample(self.time)
    }

    fn memory_per_idle_connection(&mut self, lane: &BenchLane) -> io::Result<f64> {
        let idle = match &mut self.idle {
            Some(idle) => idle,
            none => none.insert(IdleMemoryMeter::new(lane)?),
        };
        idle.sample(lane)
    }

    fn tcp_throughput(&self, lane: &BenchLane, crowd: BulkStreams) -> io::Result<BenchSample> {
        let to = lane.to.first().ok_or(io::ErrorKind::NotFound)?;
        let bulk = tcp::bulk(&lane.from, to, crowd, self.time, || process::cpu_seconds(&lane.daemons))?;
        let mut details = Vec::new();
        if !lane.daemons.is_empty() {
            details.push(("daemons_cpu_s_per_gb", bulk.cpu_s_per_gb));
        }
        Ok(BenchSample { value: bulk.gbit_per_second, details })
    }

    /// The highest rate, in datagrams per second, with less than 1 % loss.
    fn highest_datagram_rate(&mut self, lane: &BenchLane, shape: DatagramShape) -> io::Result<f64> {
        let range = UdpLoad::new(&lane.from, &lane.to, shape)?;
        let time = self.time.mul_f64(RATE_PROBE_TIME_SHARE);
        // The first packets resolve addresses, and wake up sleeping threads.
        range.probe(1000.0, time / 4)?;

        let mut search = RateSearch::new(self.rate, MAX_RATE_PROBES);
        while let Some(rate) = search.next() {
            search.observe(range.probe(rate, time)?);
        }
        range.finish()?;

        if search.best() == 0.0 {
            return Err(io::Error::other("every tested rate had 1 % loss or more"));
        }
        self.rate = search.best() * RATE_SEARCH_RESTART_FACTOR;
        Ok(search.best())
    }
}
