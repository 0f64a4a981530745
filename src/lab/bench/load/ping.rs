//! Latency under load: pings beside a bulk stream between the same two containers.

use std::io;
use std::thread;
use std::time::{Duration, Instant};

use super::echo::LatencyStats;
use super::tcp::{self, BulkStreams};
use super::{LOAD_TIMEOUT, LoadEndpoint};
use crate::host::netns::Namespace;
use crate::host::ping::{EchoOutcome, EchoSocket};

/// Longer than most answers take. Otherwise the moments with empty queues would get most of the pings.
const LOADED_PING_INTERVAL: Duration = Duration::from_millis(5);
const LOADED_PING_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the pings' round-trip times, and the stream's Gbit/s meanwhile.
pub(in crate::lab::bench) fn beside_a_stream(
    from: &Namespace,
    to: &LoadEndpoint,
    time: Duration,
) -> io::Result<(LatencyStats, f64)> {
    let mut echo = from.run_io(|| EchoSocket::open(to.called))?;
    let mut latencies = Vec::new();
    let pings = || {
        let (start, mut sequence) = (Instant::now(), 0_u16);
        while start.elapsed() < time || latencies.is_empty() && start.elapsed() < LOAD_TIMEOUT {
            let sent = Instant::now();
            if let EchoOutcome::Answered(rtt) = echo.one(sequence, LOADED_PING_TIMEOUT)? {
                latencies.push(rtt.as_secs_f64() * 1e6);
            }
            sequence = sequence.wrapping_add(1);
            thread::sleep(LOADED_PING_INTERVAL.saturating_sub(sent.elapsed()));
        }
        Ok(())
    };
    let bulk = tcp::bulk_during(from, to, BulkStreams::ONE, time / 4, || Ok(0.0), pings)?;
    Ok((LatencyStats::of("ping", latencies, time)?, bulk.gbit_per_second))
}
