//! Numbered datagrams from one socket to several others. No datagram may overtake another one of its flow.

use std::io::ErrorKind;
use std::net::UdpSocket;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// Datagrams to each receiver that are under way at once. All queues have room for them.
const BURST: u64 = 48;

#[derive(Default)]
struct Shared {
    arrived: AtomicU64,
    enough: AtomicBool,
}

/// Sends until it is finished or dropped.
pub struct Numbered {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<u64>>,
}

impl Numbered {
    /// The receivers get datagrams in turn, so each batch mixes the receivers. A datagram counts as lost after
    /// `patience`.
    pub fn start(sender: UdpSocket, receivers: Vec<UdpSocket>, patience: Duration) -> Numbered {
        receivers.iter().for_each(|socket| socket.set_read_timeout(Some(patience)).unwrap());
        let shared = Arc::new(Shared::default());
        let own = shared.clone();
        Numbered { shared, thread: Some(thread::spawn(move || run(&sender, &receivers, &own))) }
    }

    /// How many datagrams have arrived. Panics if one has been overtaken.
    pub fn arrived(&self) -> u64 {
        assert!(!self.thread.as_ref().unwrap().is_finished(), "the datagrams have stopped");
        self.shared.arrived.load(Relaxed)
    }

    /// Returns how many datagrams are lost.
    pub fn finish(mut self) -> u64 {
        self.shared.enough.store(true, Relaxed);
        self.thread.take().unwrap().join().unwrap() - self.shared.arrived.load(Relaxed)
    }
}

impl Drop for Numbered {
    fn drop(&mut self) {
        self.shared.enough.store(true, Relaxed);
    }
}

/// Returns how many datagrams were sent.
fn run(sender: &UdpSocket, receivers: &[UdpSocket], shared: &Shared) -> u64 {
    let addresses: Vec<_> = receivers.iter().map(|socket| socket.local_addr().unwrap()).collect();
    let (mut sent, mut expected) = (0, vec![0; receivers.len()]);
    while !shared.enough.load(Relaxed) {
        // The first datagram goes alone. While ARP is under way, the sender's kernel itself may change the order.
        let end = if expected.contains(&0) { sent + 1 } else { sent + BURST };
        for (number, to) in (sent..end).flat_map(|n| addresses.iter().map(move |to| (n, to))) {
            sender.send_to(&number.to_be_bytes(), to).unwrap();
        }
        sent = end;
        for (socket, next) in receivers.iter().zip(&mut expected) {
            while *next < sent
                && let Some(number) = receive(socket)
            {
                assert!(number >= *next, "{number} comes after {} at {socket:?}", *next - 1);
                *next = number + 1;
                shared.arrived.fetch_add(1, Relaxed);
            }
        }
    }
    sent * receivers.len() as u64
}

fn receive(socket: &UdpSocket) -> Option<u64> {
    let mut number = [0; 8];
    match socket.recv(&mut number) {
        Err(e) if e.kind() == ErrorKind::Interrupted => receive(socket),
        received => received.ok().map(|_| u64::from_be_bytes(number)),
    }
}
