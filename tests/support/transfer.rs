//! A TCP transfer in which every byte is checked.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::netns::Netns;

/// The bytes that the acceptance list asks for, each way.
pub const BULK: u64 = 300 << 20;
/// Enough bytes to show faults of super-frames, fallbacks and losses.
pub const SOME: u64 = 50 << 20;
/// A connection without progress for this long is dead. The time is longer than a daemon's restart
/// with the retransmission timeouts that follow.
const STALL: Duration = Duration::from_secs(45);
const CHUNK: usize = 128 << 10;

/// A running transfer. The sender continues until [`Transfer::finish`], so the transfer never ends
/// before the other steps of the test.
#[derive(Debug)]
pub struct Transfer {
    received: Arc<AtomicU64>,
    enough: Enough,
    sender: JoinHandle<()>,
    receiver: JoinHandle<()>,
}

/// Ends the sender when dropped, also while a failed test unwinds.
#[derive(Debug, Default)]
struct Enough(Arc<AtomicBool>);

impl Drop for Enough {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Transfer {
    /// Sends at least this many bytes, in whole chunks, from one namespace to an address in
    /// another.
    pub fn start(from: &Netns, to: &Netns, address: impl Into<IpAddr>, bytes: u64) -> Transfer {
        let at = SocketAddr::new(address.into(), 0);
        let listener = to.enter(|| TcpListener::bind(at).unwrap());
        let at = listener.local_addr().unwrap();
        Transfer::to_listener(from, at, listener, bytes)
    }

    /// As [`Transfer::start`], to an address that leads to the listener, such as a virtual IP.
    pub fn to_listener(from: &Netns, at: SocketAddr, listener: TcpListener, bytes: u64) -> Transfer {
        let (received, enough) = (Arc::new(AtomicU64::new(0)), Enough::default());
        let (progress, end) = (received.clone(), enough.0.clone());
        let receiver = std::thread::spawn(move || receive(&listener, &progress));
        let stream = from.enter(|| TcpStream::connect_timeout(&at, STALL).unwrap());
        let sender = std::thread::spawn(move || send(stream, bytes, &end));
        Transfer { received, enough, sender, receiver }
    }

    /// Returns the number of bytes that were received and checked.
    pub fn received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }

    /// Ends the transfer. Panics if a byte was wrong or missing.
    pub fn finish(self) {
        drop(self.enough);
        self.receiver.join().expect("every byte arrives");
        self.sender.join().expect("every byte is acknowledged");
    }
}

/// Runs a transfer from beginning to end.
pub fn transfer(from: &Netns, to: &Netns, address: impl Into<IpAddr>, bytes: u64) {
    Transfer::start(from, to, address, bytes).finish();
}

fn send(mut stream: TcpStream, bytes: u64, enough: &AtomicBool) {
    stream.set_write_timeout(Some(STALL)).unwrap();
    stream.set_read_timeout(Some(STALL)).unwrap();
    let mut chunk = vec![0; CHUNK];
    let mut at = 0;
    while at < bytes || !enough.load(Ordering::Relaxed) {
        pattern(at, &mut chunk);
        stream.write_all(&chunk).expect("the transfer goes on");
        at += CHUNK as u64;
    }
    stream.shutdown(Shutdown::Write).expect("the end can be said");
    // The receiver answers with the number of bytes that it has checked.
    let mut seen = [0; 8];
    stream.read_exact(&mut seen).expect("the receiver has seen the end");
    assert_eq!(u64::from_be_bytes(seen), at, "bytes are missing");
}

fn receive(listener: &TcpListener, progress: &AtomicU64) {
    let (mut stream, _) = listener.accept().unwrap();
    stream.set_read_timeout(Some(STALL)).unwrap();
    let mut chunk = vec![0; CHUNK];
    let mut expected = vec![0; CHUNK];
    let mut at = 0;
    loop {
        let len = fill(&mut stream, &mut chunk).expect("the transfer goes on");
        pattern(at, &mut expected);
        assert!(chunk[..len] == expected[..len], "wrong bytes after {at}");
        at += len as u64;
        progress.store(at, Ordering::Relaxed);
        if len < CHUNK {
            break;
        }
    }
    stream.write_all(&at.to_be_bytes()).unwrap();
}

/// Reads until the chunk is full or the sender has ended. Returns the number of bytes.
fn fill(stream: &mut TcpStream, chunk: &mut [u8]) -> io::Result<usize> {
    let mut len = 0;
    while len < chunk.len() {
        match stream.read(&mut chunk[len..]) {
            Ok(0) => break,
            Ok(read) => len += read,
            // The machine was frozen for a moment.
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(len)
}

/// Fills `out` with the bytes of a stream from the position `at` on. They show any loss, duplication or move.
pub fn pattern(mut at: u64, mut out: &mut [u8]) {
    /// A prime, so that no buffer's size is a multiple of the period.
    const WORDS: u64 = 65_521;
    /// Copying is as fast without optimization, while computing each word would take most of a test's time.
    static PERIOD: LazyLock<Vec<u8>> = LazyLock::new(|| (0..WORDS).flat_map(splitmix64).collect());

    while !out.is_empty() {
        let start = (at % PERIOD.len() as u64) as usize;
        at += out.write(&PERIOD[start..]).unwrap() as u64;
    }
}

fn splitmix64(position: u64) -> [u8; 8] {
    let mut z = position.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    (z ^ (z >> 27)).to_le_bytes()
}
