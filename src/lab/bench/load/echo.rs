//! Request/response latency over TCP and UDP: one-byte requests, one in flight.

use std::io::{self, Read, Write};
use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use vxmesh_controlplane::compact::OrderBy;

use super::{LOAD_TIMEOUT, LoadEndpoint, LoadStopFlag, tcp, udp_client};
use crate::host::error::is_timeout_or_eintr;
use crate::host::sandbox::netns::Namespace;
use crate::lab::bench::stats::quantile;
use crate::lab::{join_or_panic, received};

/// Retransmission timeout (UDP only).
const ECHO_RETRANSMIT_TIMEOUT: Duration = Duration::from_millis(200);

/// The latency of some requests.
#[derive(Clone, Copy, Debug)]
pub(in crate::lab::bench) struct LatencyStats {
    pub(in crate::lab::bench) per_second: f64,
    pub(in crate::lab::bench) p50_us: f64,
    pub(in crate::lab::bench) p99_us: f64,
}

/// Measures the round-trip times of one-byte requests for `time`, over one TCP connection with TCP_NODELAY. An answer
/// has `size` bytes.
pub(in crate::lab::bench) fn tcp(
    from: &Namespace,
    to: &LoadEndpoint,
    size: usize,
    time: Duration,
) -> io::Result<LatencyStats> {
    let pair = tcp::connect(from, to, 1)?.pop();
    let (mut client, mut server) = pair.ok_or(io::ErrorKind::NotConnected)?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let answers = thread::spawn(move || {
        let answer = vec![1; size];
        while server.read(&mut [0])? == 1 {
            server.write_all(&answer)?;
        }
        Ok::<_, io::Error>(())
    });
    let mut answer = vec![0; size];
    let echoes = ask(time, || {
        client.write_all(&[1])?;
        client.read_exact(&mut answer)?;
        Ok(true)
    });
    drop(client);
    join_or_panic(answers)?;
    echoes
}

/// Over UDP; a request that is lost is not counted.
pub(in crate::lab::bench) fn udp(from: &Namespace, to: &LoadEndpoint, time: Duration) -> io::Result<LatencyStats> {
    let server = to.namespace.run_io(|| UdpSocket::bind(to.at()))?;
    let client = udp_client(from, to.called_at(server.local_addr()?))?;
    client.set_read_timeout(Some(ECHO_RETRANSMIT_TIMEOUT))?;
    server.set_read_timeout(Some(ECHO_RETRANSMIT_TIMEOUT))?;
    let stop = LoadStopFlag::default();
    let ended = stop.flag();
    let answers = thread::spawn(move || answer(&server, &ended));
    let echoes = ask(time, || {
        client.send(&[1])?;
        received(client.recv(&mut [0]))
    });
    stop.raise();
    join_or_panic(answers)?;
    echoes
}

fn answer(server: &UdpSocket, ended: &AtomicBool) -> io::Result<()> {
    let mut byte = [0];
    while !ended.load(Ordering::Relaxed) {
        match server.recv_from(&mut byte) {
            Err(e) if is_timeout_or_eintr(&e) => {}
            received => drop(server.send_to(&byte, received?.1)?),
        }
    }
    Ok(())
}

/// Sends requests for a while; `request` says whether it was answered. The
/// first few are not counted: they resolve addresses and warm caches.
fn ask(time: Duration, mut request: impl FnMut() -> io::Result<bool>) -> io::Result<LatencyStats> {
    for _ in 0..100 {
        request()?;
    }
    let mut latencies = Vec::new();
    let start = Instant::now();
    // On a busy machine the first answer may come after that time.
    while start.elapsed() < time || latencies.is_empty() && start.elapsed() < LOAD_TIMEOUT {
        let sent = Instant::now();
        if request()? {
            latencies.push(sent.elapsed().as_secs_f64() * 1e6);
        }
    }
    LatencyStats::of("request", latencies, start.elapsed())
}

impl LatencyStats {
    /// Summarizes the latencies in microseconds of all requests in this time. An error calls a request `what`.
    pub(super) fn of(what: &str, mut latencies: Vec<f64>, time: Duration) -> io::Result<LatencyStats> {
        let per_second = latencies.len() as f64 / time.as_secs_f64();
        latencies.order_by(f64::total_cmp);

        let (Some(p50_us), Some(p99_us)) = (quantile(&latencies, 0.5), quantile(&latencies, 0.99)) else {
            return Err(io::Error::other(format!("no {what} was answered")));
        };
        Ok(LatencyStats { per_second, p50_us, p99_us })
    }
}
