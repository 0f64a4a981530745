//! Bulk TCP transfers with an integrity check: the receiver verifies every byte.
//!
//! The stream is a window that slides over pseudo-random bytes. A block thus costs one write(2) to send and one memcmp
//! to check, and a block that arrives at the wrong offset does not match.

use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::host::sandbox::netns::Namespace;
use crate::lab::join_or_panic;

/// Bytes written, and compared, at a time.
const VERIFIED_BLOCK_BYTES: usize = 128 << 10;

/// A prime number, so that the window reaches every position before any repeats.
const PATTERN_STRIDE: usize = 8209;

/// Read and write timeout; longer than any pause on a working path.
const TRANSFER_STALL_TIMEOUT: Duration = Duration::from_secs(20);

/// When a sender stops, whichever comes first.
#[derive(Clone, Copy, Debug)]
pub struct TransferLimit {
    /// Bytes sent; rounded up to whole blocks of 128 KiB.
    pub bytes: u64,
    /// Time since the start.
    pub time: Duration,
}

/// A finished transfer that passed the integrity check.
#[derive(Clone, Copy, Debug)]
pub struct TransferResult {
    /// Bytes received.
    pub bytes: u64,
    /// From the connection to the last byte.
    pub elapsed: Duration,
    /// The longest that the receiver waited for the next bytes.
    pub longest_pause: Duration,
}

impl TransferResult {
    /// Throughput in 10⁹ bits a second.
    pub(crate) fn gbit_per_second(&self) -> f64 {
        self.bytes as f64 * 8.0 / self.elapsed.as_secs_f64().max(1e-9) / 1e9
    }
}

/// A transfer under way.
#[derive(Debug)]
pub struct VerifiedTransfer {
    shared: Arc<TransferProgress>,
    sender: JoinHandle<io::Result<u64>>,
    receiver: JoinHandle<io::Result<TransferResult>>,
}

#[derive(Debug, Default)]
struct TransferProgress {
    received: AtomicU64,
    stop: AtomicBool,
}

impl VerifiedTransfer {
    /// Connects from one namespace to an address of another, and starts sending.
    pub fn start(from: &Namespace, to: &Namespace, ip: IpAddr, limit: TransferLimit) -> io::Result<VerifiedTransfer> {
        let listener = to.run_io(|| TcpListener::bind((ip, 0)))?;
        let address: SocketAddr = listener.local_addr()?;
        let client = from.run_io(|| TcpStream::connect_timeout(&address, Duration::from_secs(5)))?;
        let (server, _) = listener.accept()?;
        client.set_write_timeout(Some(TRANSFER_STALL_TIMEOUT))?;
        server.set_read_timeout(Some(TRANSFER_STALL_TIMEOUT))?;

        let noise: Arc<[u8]> = noise().into();
        let shared = Arc::new(TransferProgress::default());
        let there = shared.clone();
        let here = shared.clone();
        let pattern = noise.clone();
        Ok(VerifiedTransfer {
            shared,
            sender: thread::spawn(move || send(client, &pattern, limit, &there.stop)),
            receiver: thread::spawn(move || receive(server, &noise, &here.received)),
        })
    }

    /// Bytes received and verified so far.
    pub fn received(&self) -> u64 {
        self.shared.received.load(Ordering::Relaxed)
    }

    /// Tells the sender to stop after its current block.
    pub fn stop(&self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }

    /// Waits for the end. An error if a byte was wrong or missing, or if
    /// nothing moved for 20 seconds.
    pub fn finish(self) -> io::Result<TransferResult> {
        let sent = join_or_panic(self.sender);
        let transfer = join_or_panic(self.receiver)?;
        let sent = sent?;
        if sent != transfer.bytes {
            let got = transfer.bytes;
            return Err(io::Error::other(format!("{sent} bytes were sent, but {got} arrived")));
        }
        Ok(transfer)
    }
}

/// Transfers until the limit, and returns the result.
pub fn bulk(from: &Namespace, to: &Namespace, ip: IpAddr, limit: TransferLimit) -> io::Result<TransferResult> {
    VerifiedTransfer::start(from, to, ip, limit)?.finish()
}

fn send(mut to: TcpStream, noise: &[u8], limit: TransferLimit, stop: &AtomicBool) -> io::Result<u64> {
    let start = Instant::now();
    let mut sent = 0;
    while sent < limit.bytes && start.elapsed() < limit.time && !stop.load(Ordering::Relaxed) {
        to.write_all(window(noise, sent)).map_err(stalled)?;
        sent += VERIFIED_BLOCK_BYTES as u64;
    }
    Ok(sent)
}

/// Reads a transfer to its end, and checks each block against the part of `noise` that was sent. Fails if the stream
/// stalls, is corrupted, or ends within a block. `received` shows other threads the bytes verified so far.
fn receive(mut from: TcpStream, noise: &[u8], received: &AtomicU64) -> io::Result<TransferResult> {
    let mut block = vec![0; VERIFIED_BLOCK_BYTES];
    let mut transfer = TransferResult { bytes: 0, elapsed: Duration::ZERO, longest_pause: Duration::ZERO };
    let start = Instant::now();
    let mut last = start;
    loop {
        let mut filled = 0;
        while filled < VERIFIED_BLOCK_BYTES {
            let more = from.read(&mut block[filled..]).map_err(stalled)?;
            let now = Instant::now();
            transfer.longest_pause = transfer.longest_pause.max(now - last);
            transfer.elapsed = now - start;
            last = now;
            if more == 0 && filled == 0 {
                return Ok(transfer);
            }
            if more == 0 {
                let at = transfer.bytes + filled as u64;
                return Err(io::Error::other(format!("the stream was cut off after {at} bytes")));
            }
            filled += more;
        }
        compare(&block, window(noise, transfer.bytes), transfer.bytes)?;
        transfer.bytes += VERIFIED_BLOCK_BYTES as u64;
        received.store(transfer.bytes, Ordering::Relaxed);
    }
}

fn compare(got: &[u8], wanted: &[u8], offset: u64) -> io::Result<()> {
    if got == wanted {
        return Ok(());
    }
    let wrong = got.iter().zip(wanted).position(|(a, b)| a != b).unwrap_or(0) as u64;
    Err(io::Error::other(format!("byte {} of the stream is wrong", offset + wrong)))
}

/// The block of the stream that begins at `offset`, a multiple of [`VERIFIED_BLOCK_BYTES`].
fn window(noise: &[u8], offset: u64) -> &[u8] {
    let position =
        (offset / VERIFIED_BLOCK_BYTES as u64 * PATTERN_STRIDE as u64 % VERIFIED_BLOCK_BYTES as u64) as usize;
    &noise[position..position + VERIFIED_BLOCK_BYTES]
}

/// Two blocks of xorshift64 output, the same every time.
fn noise() -> Vec<u8> {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut out = Vec::with_capacity(2 * VERIFIED_BLOCK_BYTES);
    while out.len() < 2 * VERIFIED_BLOCK_BYTES {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        out.extend_from_slice(&state.to_le_bytes());
    }
    out
}

fn stalled(e: io::Error) -> io::Error {
    match e.kind() {
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
            io::Error::other(format!("the transfer stalled for {} seconds", TRANSFER_STALL_TIMEOUT.as_secs()))
        }
        _ => e,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_neighbouring_blocks_are_alike_and_a_flipped_bit_is_found() {
        let noise = noise();
        let block = |n: u64| window(&noise, n * VERIFIED_BLOCK_BYTES as u64);
        assert!((0..100).all(|n| block(n) != block(n + 1)));

        let mut got = block(3).to_vec();
        assert!(compare(&got, block(3), 3 * VERIFIED_BLOCK_BYTES as u64).is_ok());
        got[777] ^= 1;
        let error = compare(&got, block(3), 3 * VERIFIED_BLOCK_BYTES as u64).unwrap_err();
        assert_eq!(error.to_string(), format!("byte {} of the stream is wrong", 3 * VERIFIED_BLOCK_BYTES + 777));
    }

    #[test]
    fn a_stream_that_ends_inside_a_block_is_an_error() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (server, _) = listener.accept().unwrap();
        client.write_all(&window(&noise(), 0)[..1000]).unwrap();
        drop(client);
        let error = receive(server, &noise(), &AtomicU64::new(0)).unwrap_err();
        assert_eq!(error.to_string(), "the stream was cut off after 1000 bytes");
    }
}
