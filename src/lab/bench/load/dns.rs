//! DNS query rate and latency in a container, while the upstream resolvers do not answer.

use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::echo::LatencyStats;
use super::{LOAD_TIMEOUT, LoadStopFlag, udp_client};
use crate::host::sandbox::netns::Namespace;
use crate::lab::{join_or_panic, received};

/// The embedded DNS server, as a container sees it.
const BENCH_RESOLVER: (Ipv4Addr, u16) = (Ipv4Addr::new(127, 0, 0, 11), 53);
/// Queries in flight, as in a busy container.
const BENCH_QUERIES_IN_FLIGHT: usize = 8;
/// The longest wait between two queries for the upstream resolvers.
const UPSTREAM_QUERY_INTERVAL: Duration = Duration::from_millis(2);

/// Queries `name`, which the daemon answers itself, while another thread keeps sending queries that it must forward.
pub(in crate::lab::bench) fn rate(from: &Namespace, name: &str, time: Duration) -> io::Result<LatencyStats> {
    let stop = LoadStopFlag::default();
    let stuck = udp_client(from, BENCH_RESOLVER.into())?;
    let ended = stop.flag();
    let forwarded = thread::spawn(move || ask_outside(&stuck, &ended));
    let socket = udp_client(from, BENCH_RESOLVER.into())?;
    socket.set_read_timeout(Some(LOAD_TIMEOUT))?;
    let echoes = ask(&socket, &a_query(name), time);
    stop.raise();
    join_or_panic(forwarded)?;
    echoes
}

/// An A query with ID 0 and RD set (RFC 1035, section 4.1).
fn a_query(name: &str) -> Vec<u8> {
    let mut message = vec![0, 0, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        message.push(label.len() as u8);
        message.extend(label.bytes());
    }
    message.extend([0, 0, 1, 0, 1]);
    message
}

fn ask(socket: &UdpSocket, query: &[u8], time: Duration) -> io::Result<LatencyStats> {
    let mut sent = VecDeque::with_capacity(BENCH_QUERIES_IN_FLIGHT);
    let mut latencies = Vec::new();
    let mut answer = [0; 512];
    let start = Instant::now();
    while start.elapsed() < time {
        while sent.len() < BENCH_QUERIES_IN_FLIGHT {
            socket.send(query)?;
            sent.push_back(Instant::now());
        }
        let len = socket.recv(&mut answer)?;
        // RCODE must be 0, and ANCOUNT 1.
        if len < 12 || answer[3] & 0x0f != 0 || answer[6..8] != [0, 1] {
            return Err(io::Error::other("a DNS query for a container's name failed or returned no records"));
        }
        // The daemon answers the queries in order.
        latencies.extend(sent.pop_front().map(|sent| sent.elapsed().as_secs_f64() * 1e6));
    }
    LatencyStats::of("DNS query", latencies, start.elapsed())
}

/// Fills the limit of forwarded queries with names that no resolver can answer.
fn ask_outside(socket: &UdpSocket, ended: &AtomicBool) -> io::Result<()> {
    socket.set_read_timeout(Some(UPSTREAM_QUERY_INTERVAL))?;
    let query = a_query("nobody.example");
    let mut answer = [0; 512];
    while !ended.load(Ordering::Relaxed) {
        socket.send(&query)?;
        // The daemon refuses queries above the limit at once, as it should.
        received(socket.recv(&mut answer))?;
    }
    Ok(())
}
