//! DNS query rate and latency in a container, while the upstream resolvers do not answer.

use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::echo::Echoes;
use super::{PATIENCE, Stop, udp_client};
use crate::host::netns::Namespace;
use crate::lab::{joined, received};

/// The embedded DNS server, as a container sees it.
const RESOLVER: (Ipv4Addr, u16) = (Ipv4Addr::new(127, 0, 0, 11), 53);
/// Queries in flight, as in a busy container.
const WINDOW: usize = 8;
/// The longest wait between two queries for the upstream resolvers.
const PACE: Duration = Duration::from_millis(2);

/// Queries `name`, which the daemon answers itself, while another thread keeps sending queries that it must forward.
pub(in crate::lab::bench) fn rate(from: &Namespace, name: &str, time: Duration) -> io::Result<Echoes> {
    let stop = Stop::default();
    let stuck = udp_client(from, RESOLVER.into())?;
    let ended = stop.flag();
    let forwarded = thread::spawn(move || ask_outside(&stuck, &ended));
    let socket = udp_client(from, RESOLVER.into())?;
    socket.set_read_timeout(Some(PATIENCE))?;
    let echoes = ask(&socket, &question(name), time);
    stop.raise();
    joined(forwarded)?;
    echoes
}

/// An A query with ID 0 and RD set (RFC 1035, section 4.1).
fn question(name: &str) -> Vec<u8> {
    let mut message = vec![0, 0, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        message.push(label.len() as u8);
        message.extend(label.bytes());
    }
    message.extend([0, 0, 1, 0, 1]);
    message
}

fn ask(socket: &UdpSocket, query: &[u8], time: Duration) -> io::Result<Echoes> {
    let mut sent = VecDeque::with_capacity(WINDOW);
    let mut latencies = Vec::new();
    let mut answer = [0; 512];
    let start = Instant::now();
    while start.elapsed() < time {
        while sent.len() < WINDOW {
            socket.send(query)?;
            sent.push_back(Instant::now());
        }
        let len = socket.recv(&mut answer)?;
        // RCODE must be 0, and ANCOUNT 1.
        if len < 12 || answer[3] & 0x0f != 0 || answer[6..8] != [0, 1] {
            return Err(io::Error::other("a DNS query for a container's name got an error or no record"));
        }
        // The daemon answers the queries in order.
        latencies.extend(sent.pop_front().map(|sent| sent.elapsed().as_secs_f64() * 1e6));
    }
    Echoes::of("DNS query", latencies, start.elapsed())
}

/// Fills the limit of forwarded queries with names that no resolver can answer.
fn ask_outside(socket: &UdpSocket, ended: &AtomicBool) -> io::Result<()> {
    socket.set_read_timeout(Some(PACE))?;
    let query = question("nobody.example");
    let mut answer = [0; 512];
    while !ended.load(Ordering::Relaxed) {
        socket.send(&query)?;
        // The daemon refuses queries above the limit at once, as it should.
        received(socket.recv(&mut answer))?;
    }
    Ok(())
}
