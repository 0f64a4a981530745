//! UDP request/response between many pairs of containers at once, with one request in flight per pair.

use std::io;
use std::net::UdpSocket;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};

use super::echo::LatencyStats;
use super::{LOAD_TIMEOUT, LoadEndpoint};

/// Retransmission timeout.
const PAIR_RETRANSMIT_TIMEOUT: Duration = Duration::from_millis(250);

/// Connects the two containers of each pair.
pub(in crate::lab::bench) fn connect(pairs: &[[LoadEndpoint; 2]]) -> io::Result<Vec<[UdpSocket; 2]>> {
    let mut sockets = Vec::new();
    for [near, far] in pairs {
        let near = near.namespace.run_io(|| UdpSocket::bind(near.at()))?;
        let far = far.namespace.run_io(|| UdpSocket::bind(far.at()))?;
        for (own, other) in [(&near, &far), (&far, &near)] {
            own.connect(other.local_addr()?)?;
            own.set_nonblocking(true)?;
        }
        sockets.push([near, far]);
    }
    Ok(sockets)
}

/// Measures UDP round-trip times between many pairs of containers at once, on one thread. The first socket of a pair is
/// the client, and the second the server. Each client has one request in flight, and sends the next at its answer,
/// until `time` is over. Returns when each client has its last answer.
pub(in crate::lab::bench) fn echo(pairs: &[[UdpSocket; 2]], time: Duration) -> io::Result<LatencyStats> {
    let mut poll = register_pairs(pairs)?;
    let mut events = Events::with_capacity(256);

    let start = Instant::now();
    let mut latencies_us = Vec::new();
    // For each pair, when its request was sent. `None` once the pair is done.
    let mut sent_at = Vec::new();
    for [client, _] in pairs {
        sent_at.push(Some(send_request(client)?));
    }

    while sent_at.iter().any(Option::is_some) {
        if start.elapsed() > time + LOAD_TIMEOUT {
            return Err(io::Error::other("some containers got no response"));
        }
        match poll.poll(&mut events, Some(PAIR_RETRANSMIT_TIMEOUT)) {
            Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
            polled => polled?,
        }
        // All pairs have been silent for the whole timeout, so the outstanding requests or their answers are lost.
        if events.is_empty() {
            retransmit(pairs, &sent_at)?;
        }

        for event in &events {
            let (pair, is_server) = pair_and_side(event.token());
            let [client, server] = &pairs[pair];
            if is_server {
                answer_request(server)?;
            } else if take_datagram(client)
                && let Some(sent) = sent_at[pair]
            {
                latencies_us.push(sent.elapsed().as_secs_f64() * 1e6);
                sent_at[pair] = if start.elapsed() < time { Some(send_request(client)?) } else { None };
            }
        }
    }
    LatencyStats::of("request", latencies_us, start.elapsed())
}

/// Returns a poll set with all sockets. The tokens count up: the first pair's client, its server, and so on.
fn register_pairs(pairs: &[[UdpSocket; 2]]) -> io::Result<Poll> {
    let poll = Poll::new()?;
    for (index, socket) in pairs.as_flattened().iter().enumerate() {
        poll.registry().register(&mut SourceFd(&socket.as_raw_fd()), Token(index), Interest::READABLE)?;
    }
    Ok(poll)
}

/// For a token of `register_pairs`: the index of its pair, and whether it is the server's.
fn pair_and_side(Token(index): Token) -> (usize, bool) {
    (index / 2, index % 2 == 1)
}

/// Reads and discards one datagram. Returns whether there was one.
fn take_datagram(socket: &UdpSocket) -> bool {
    socket.recv(&mut [0]).is_ok()
}

fn answer_request(server: &UdpSocket) -> io::Result<()> {
    if take_datagram(server) {
        server.send(&[1])?;
    }
    Ok(())
}

/// Returns when the request was sent.
fn send_request(client: &UdpSocket) -> io::Result<Instant> {
    client.send(&[1])?;
    Ok(Instant::now())
}

/// Repeats the requests that are in flight. Their latency still counts from the first attempt.
fn retransmit(pairs: &[[UdpSocket; 2]], sent_at: &[Option<Instant>]) -> io::Result<()> {
    for ([client, _], sent) in pairs.iter().zip(sent_at) {
        if sent.is_some() {
            send_request(client)?;
        }
    }
    Ok(())
}
