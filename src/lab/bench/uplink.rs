//! One container fills a slow line, and a neighbour on its host uses the same line.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use super::lanes::BenchLane;
use super::load::echo::LatencyStats;
use super::load::udp::{DatagramShape, UdpLoad};
use super::load::{LoadEndpoint, connect, ping, tcp};
use super::sample::BenchSample;
use crate::host::error::is_timeout_or_eintr;

/// Cubic needs seconds to fill a FIFO. So it warms up, and is measured, for this multiple of the usual time.
const LINE_TIME_FACTOR: u32 = 2;
const FLOOD_PAYLOAD_BYTES: usize = 1400;
/// Datagrams a second: twice 100 Mbit/s.
const FLOOD_RATE: f64 = 2.0 * 100e6 / 8.0 / FLOOD_PAYLOAD_BYTES as f64;
/// How often a blocked stream looks whether the measurement is over.
const STREAM_STOP_INTERVAL: Duration = Duration::from_millis(50);

/// What fills the line, and what the neighbour measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LineLoad {
    /// Its ping in µs, beside one TCP stream.
    Stream,
    /// Its ping in µs, beside a UDP flood.
    Flood,
    /// The share of its one TCP stream in per cent, beside eight.
    EightStreams,
}

/// Fills the line from the lane's first container, and measures its neighbour, which is the lane's first pair.
pub(super) fn sample(lane: &BenchLane, load: LineLoad, time: Duration) -> io::Result<BenchSample> {
    let (Some(to), Some(neighbour)) = (lane.to.first(), lane.pairs.first()) else {
        return Err(io::ErrorKind::NotFound.into());
    };

    let time = time * LINE_TIME_FACTOR;
    match load {
        LineLoad::Flood => beside_flood(lane, neighbour, time),
        LineLoad::Stream | LineLoad::EightStreams => beside_streams(lane, to, neighbour, load, time),
    }
}

/// Floods the line with UDP for twice `time`. The neighbour pings during the second half.
fn beside_flood(lane: &BenchLane, [near, far]: &[LoadEndpoint; 2], time: Duration) -> io::Result<BenchSample> {
    let flood = UdpLoad::new(&lane.from, &lane.to, DatagramShape::Even(FLOOD_PAYLOAD_BYTES))?;
    let (pings, probe) = thread::scope(|scope| {
        let sender = scope.spawn(|| flood.probe(FLOOD_RATE, 2 * time));
        thread::sleep(time);
        let pings = ping::pings(&near.namespace, far, time);
        (pings, sender.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    });
    flood.finish().and(probe)?;

    let pings = pings?;
    Ok(BenchSample { value: pings.p50_us, details: vec![("p99_us", pings.p99_us)] })
}

/// Measures how a container fares while another on its host saturates their slow uplink with TCP. The filler sends from
/// `lane.from` to `to`. Its neighbour `near` talks to `far`, across the same link.
///
/// With `LineLoad::Stream`, the filler has one stream, and the value is the neighbour's median ping time in µs.
/// Otherwise the filler has eight and the neighbour one, and the value is the neighbour's share of the goodput in per
/// cent.
fn beside_streams(
    lane: &BenchLane,
    to: &LoadEndpoint,
    [near, far]: &[LoadEndpoint; 2],
    load: LineLoad,
    time: Duration,
) -> io::Result<BenchSample> {
    let (filler_count, neighbour_count) = if load == LineLoad::Stream { (1, 0) } else { (8, 1) };
    // The filler's connections, and then the neighbour's.
    let streams = [tcp::connect(&lane.from, to, filler_count)?, tcp::connect(&near.namespace, far, neighbour_count)?];

    let (pings, [filler_mbit, neighbour_mbit]) = ping_during_transfers(&streams, near, far, time);

    // Close with RST: after a FIN, the data in the send buffers would occupy the link for seconds.
    for (client, _) in streams.iter().flatten() {
        connect::reset(client)?;
    }

    let pings = pings?;
    let goodput = filler_mbit + neighbour_mbit;
    if goodput == 0.0 {
        return Err(io::Error::other("no data was received"));
    }
    let value = if load == LineLoad::Stream { pings.p50_us } else { 100.0 * neighbour_mbit / goodput };
    let details = vec![("p50_us", pings.p50_us), ("p99_us", pings.p99_us), ("goodput_mbit_per_second", goodput)];
    Ok(BenchSample { value, details })
}

/// Sends as fast as possible on two groups of connections, each a client and its server. After `time`, `near` pings
/// `far` for as long again. Returns the pings, and each group's goodput meanwhile in Mbit/s.
fn ping_during_transfers(
    groups: &[Vec<(TcpStream, TcpStream)>; 2],
    near: &LoadEndpoint,
    far: &LoadEndpoint,
    time: Duration,
) -> (io::Result<LatencyStats>, [f64; 2]) {
    let received = [0, 0].map(AtomicU64::new);
    let stop = AtomicBool::new(false);

    thread::scope(|scope| {
        for (connections, received) in groups.iter().zip(&received) {
            for (client, server) in connections {
                scope.spawn(|| repeat(client, &stop, |mut client, block| client.write(block)));
                scope.spawn(|| count_received(server, &stop, received));
            }
        }

        // Warm up, and then count from zero during the pings.
        thread::sleep(time);
        for bytes in &received {
            bytes.store(0, Relaxed);
        }
        let start = Instant::now();
        let pings = ping::pings(&near.namespace, far, time);
        let mbit = received.each_ref().map(|bytes| bytes.load(Relaxed) as f64 * 8e-6 / start.elapsed().as_secs_f64());
        stop.store(true, Relaxed);
        (pings, mbit)
    })
}

/// Reads until the stop, and adds the bytes to `received`.
fn count_received(stream: &TcpStream, stop: &AtomicBool, received: &AtomicU64) -> io::Result<()> {
    repeat(stream, stop, |mut stream, block| {
        let len = stream.read(block)?;
        received.fetch_add(len as u64, Relaxed);
        Ok(len)
    })
}

/// Reads or writes until the stop. A stream that fails shows as missing goodput.
fn repeat(
    stream: &TcpStream,
    stop: &AtomicBool,
    step: impl Fn(&TcpStream, &mut [u8]) -> io::Result<usize>,
) -> io::Result<()> {
    stream.set_read_timeout(Some(STREAM_STOP_INTERVAL))?;
    stream.set_write_timeout(Some(STREAM_STOP_INTERVAL))?;
    let mut block = [0x5a; 16 << 10];
    while !stop.load(Relaxed) {
        step(stream, &mut block).or_else(|e| if is_timeout_or_eintr(&e) { Ok(0) } else { Err(e) })?;
    }
    Ok(())
}
