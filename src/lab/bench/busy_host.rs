//! A host whose containers want all cores: what traffic gets there, and what it leaves to them.
//!
//! Threads stand for the containers' cgroups, and the lowest nice value for the unit's `CPUWeight`. Its weight is 87
//! times the default, where the unit's is 100 times.

use std::io;
use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use nix::time::ClockId;
use rustix::process::{Pid, setpriority_pgrp};

use super::lanes::BenchLane;
use super::load::tcp::{self, BulkStreams};
use super::load::{LoadEndpoint, echo, ping, udp_client};
use super::sample::BenchSample;
use super::third_party::unsupported;

const BUSY_LOOPS_PER_CORE: usize = 4;
const NICE_OF_HIGHEST_WEIGHT: i32 = -20;
/// With the kernel's timer slack of 50 µs, the gaps between datagrams are just short enough for polling.
const TRICKLE_PAUSE: Duration = Duration::from_micros(10);
/// The receiver stops after a silence of this length.
const SINK_TIMEOUT: Duration = Duration::from_millis(50);

/// What is measured beside the busy loops.
#[derive(Clone, Copy, Debug)]
pub(super) enum BusyLoad {
    /// The median round-trip time in µs.
    Ping,
    /// Gbit/s of one TCP stream.
    Stream,
    /// Requests per second of one client.
    Requests,
    /// The cores that the busy loops get, while one thread sends small datagrams as fast as it can.
    Flood,
    /// The same with pauses between the datagrams.
    Trickle,
}

/// Gives a lane's daemons about the weight that their unit would.
pub(super) fn with_highest_weight(lane: BenchLane) -> anyhow::Result<BenchLane> {
    // Each daemon leads a process group, by which one call reaches all its threads.
    for pid in lane.daemons.iter().filter_map(|daemon| Pid::from_raw(daemon.pid()?.cast_signed())) {
        setpriority_pgrp(Some(pid), NICE_OF_HIGHEST_WEIGHT)
            .map_err(|e| unsupported(format!("cannot lower a daemon's nice value: {e}")))?;
    }
    Ok(lane)
}

pub(super) fn sample(lane: &BenchLane, to: &LoadEndpoint, load: BusyLoad, time: Duration) -> io::Result<BenchSample> {
    let from = &lane.from;
    let value = match load {
        BusyLoad::Ping => {
            let (pings, _) = beside_busy_loops(|| ping::pings(from, to, time))?;
            return Ok(BenchSample { value: pings.p50_us, details: vec![("p99_us", pings.p99_us)] });
        }
        BusyLoad::Requests => {
            let (answers, _) = beside_busy_loops(|| echo::tcp(from, to, 1, time))?;
            return Ok(answers.into());
        }
        BusyLoad::Stream => {
            let (bulk, _) = beside_busy_loops(|| tcp::bulk(from, to, BulkStreams::ONE, time, || Ok(0.0)))?;
            bulk.gbit_per_second
        }
        BusyLoad::Flood => cores_left_by_datagrams(lane, to, Duration::ZERO, time)?,
        BusyLoad::Trickle => cores_left_by_datagrams(lane, to, TRICKLE_PAUSE, time)?,
    };
    Ok(BenchSample { value, details: Vec::new() })
}

/// Sends small datagrams with a `pause` after each, and returns the cores that the busy loops get meanwhile.
fn cores_left_by_datagrams(lane: &BenchLane, to: &LoadEndpoint, pause: Duration, time: Duration) -> io::Result<f64> {
    let sink = to.namespace.run_io(|| UdpSocket::bind((to.ip, 0)))?;
    sink.set_read_timeout(Some(SINK_TIMEOUT))?;
    let sender = udp_client(&lane.from, sink.local_addr()?)?;
    let end = Instant::now() + time;

    thread::scope(|scope| {
        scope.spawn(|| while sink.recv(&mut [0; 64]).is_ok() || Instant::now() < end {});
        let ((), cores) = beside_busy_loops(|| {
            while Instant::now() < end {
                sender.send(&[0; 64])?;
                thread::sleep(pause);
            }
            Ok(())
        })?;
        Ok(cores)
    })
}

/// Runs `work` while busy loops want all cores. Also returns how many cores they have got.
fn beside_busy_loops<T>(work: impl FnOnce() -> io::Result<T>) -> io::Result<(T, f64)> {
    let count = BUSY_LOOPS_PER_CORE * thread::available_parallelism()?.get();
    let stop = AtomicBool::new(false);
    let start = Instant::now();

    thread::scope(|scope| {
        let loops: Vec<_> = (0..count).map(|_| scope.spawn(|| busy_loop(&stop))).collect();
        let result = work();
        stop.store(true, Relaxed);

        let elapsed = start.elapsed();
        let used: Duration = loops.into_iter().filter_map(|thread| thread.join().ok()?).sum();
        Ok((result?, used.div_duration_f64(elapsed)))
    })
}

/// Returns the CPU time that the loop has taken.
fn busy_loop(stop: &AtomicBool) -> Option<Duration> {
    while !stop.load(Relaxed) {
        // Not `spin_loop`: a hypervisor takes PAUSE instructions for a reason to give the core away.
        std::hint::black_box(());
    }
    ClockId::CLOCK_THREAD_CPUTIME_ID.now().ok().map(Duration::from)
}
