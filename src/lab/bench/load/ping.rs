//! Latency under load: pings beside a bulk stream between the same two containers.

use std::io;
use std::thread;
use std::time::{Duration, Instant};

use super::echo::Echoes;
use super::tcp::{self, Crowd};
use super::{Counterpart, PATIENCE};
use crate::host::netns::Namespace;
use crate::host::ping::{EchoOutcome, EchoSocket};

/// Longer than most answers take. Otherwise the moments with empty queues would get most of the pings.
const INTERVAL: Duration = Duration::from_millis(5);
const TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the pings' round-trip times, and the stream's Gbit/s meanwhile.
pub(in crate::lab::bench) fn beside_a_stream(
    from: &Namespace,
    to: &Counterpart,
    time: Duration,
) -> io::Result<(Echoes, f64)> {
    let mut echo = from.run_io(|| EchoSocket::open(to.called))?;
    let mut latencies = Vec::new();
    let pings = || {
        let (start, mut sequence) = (Instant::now(), 0_u16);
        while start.elapsed() < time || latencies.is_empty() && start.elapsed() < PATIENCE {
            let sent = Instant::now();
            if let EchoOutcome::Answered(rtt) = echo.one(sequence, TIMEOUT)? {
                latencies.push(rtt.as_secs_f64() * 1e6);
            }
            sequence = sequence.wrapping_add(1);
            thread::sleep(INTERVAL.saturating_sub(sent.elapsed()));
        }
        Ok(())
    };
    let bulk = tcp::bulk_during(from, to, Crowd::ONE, time / 4, || Ok(0.0), pings)?;
    Ok((Echoes::of("ping", latencies, time)?, bulk.gbit_per_second))
}
