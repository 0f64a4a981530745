//! Questions for DNS in a container, while the way to other resolvers is stuck.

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

/// The resolver in a container.
const RESOLVER: (Ipv4Addr, u16) = (Ipv4Addr::new(127, 0, 0, 11), 53);
/// Questions that wait at the same time, as in a busy container.
const WINDOW: usize = 8;
/// Time between questions that nobody answers.
const PACE: Duration = Duration::from_millis(2);

/// Asks for the address of `name`, which the daemon knows, always with some
/// questions under way; and all the time for names that it must forward.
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

/// A question for an A record, with the id 0.
fn question(name: &str) -> Vec<u8> {
    let mut message = vec![0, 0, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        message.push(label.len() as u8);
        message.extend(label.bytes());
    }
    message.extend([0, 0, 1, 0, 1]);
    message
}

fn ask(socket: &UdpSocket, question: &[u8], time: Duration) -> io::Result<Echoes> {
    let mut sent = VecDeque::with_capacity(WINDOW);
    let mut latencies = Vec::new();
    let mut answer = [0; 512];
    let start = Instant::now();
    while start.elapsed() < time {
        while sent.len() < WINDOW {
            socket.send(question)?;
            sent.push_back(Instant::now());
        }
        let len = socket.recv(&mut answer)?;
        // One answer, and no error.
        if len < 12 || answer[3] & 0x0f != 0 || answer[6..8] != [0, 1] {
            return Err(io::Error::other("a question about the cluster was not answered"));
        }
        // The daemon answers the questions in order.
        latencies.extend(sent.pop_front().map(|sent| sent.elapsed().as_secs_f64() * 1e6));
    }
    Echoes::of("question", latencies, start.elapsed())
}

/// Fills the limit of forwarded questions with names that no resolver can answer.
fn ask_outside(socket: &UdpSocket, ended: &AtomicBool) -> io::Result<()> {
    socket.set_read_timeout(Some(PACE))?;
    let question = question("nobody.example");
    let mut answer = [0; 512];
    while !ended.load(Ordering::Relaxed) {
        socket.send(&question)?;
        // The daemon refuses questions above the limit at once, as it should.
        received(socket.recv(&mut answer))?;
    }
    Ok(())
}
