//! Bulk TCP as iperf3 does it: cubic, writes and reads of 128 KiB, one thread at each end that waits for all its
//! streams at once. The data is not verified.

use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Protocol, Socket, Type};

use super::{LOAD_TIMEOUT, LoadEndpoint, LoadStopFlag};
use crate::host::sandbox::netns::Namespace;
use crate::lab::cleanup::until;
use crate::lab::join_or_panic;

const BULK_BLOCK_BYTES: usize = 128 << 10;
/// Most blocks that are written to a stream before the next poll.
const BULK_WRITES_PER_POLL: usize = 10;

/// The result of the measured part of a transfer.
#[derive(Clone, Copy, Debug)]
pub(in crate::lab::bench) struct BulkThroughput {
    pub(in crate::lab::bench) gbit_per_second: f64,
    /// CPU seconds per 10⁹ bytes.
    pub(in crate::lab::bench) cpu_s_per_gb: f64,
}

/// The number of parallel streams.
#[derive(Clone, Copy, Debug)]
pub(in crate::lab::bench) struct BulkStreams {
    /// Threads at each end.
    pub(in crate::lab::bench) threads: usize,
    /// Streams for each thread.
    pub(in crate::lab::bench) streams: usize,
    /// The most bytes that a stream has in flight; `None` for the kernel's autotuning.
    pub(in crate::lab::bench) window: Option<usize>,
}

impl BulkStreams {
    pub(in crate::lab::bench) const ONE: BulkStreams = BulkStreams { threads: 1, streams: 1, window: None };
}

/// Warms up for a quarter of `time`, and then measures for `time`. `cpu` returns the CPU seconds used so far.
pub(in crate::lab::bench) fn bulk(
    from: &Namespace,
    to: &LoadEndpoint,
    crowd: BulkStreams,
    time: Duration,
    cpu: impl Fn() -> io::Result<f64>,
) -> io::Result<BulkThroughput> {
    let ((), throughput) = bulk_during(from, to, crowd, time / 4, cpu, || {
        thread::sleep(time);
        Ok(())
    })?;
    Ok(throughput)
}

/// Runs `work` during a bulk TCP transfer from `from` to `to`, and returns its result with the transfer's throughput
/// and CPU cost meanwhile. The transfer begins `warm_up` earlier. `cpu` returns the CPU seconds used so far.
pub(in crate::lab::bench) fn bulk_during<T>(
    from: &Namespace,
    to: &LoadEndpoint,
    streams: BulkStreams,
    warm_up: Duration,
    cpu: impl Fn() -> io::Result<f64>,
    work: impl FnOnce() -> io::Result<T>,
) -> io::Result<(T, BulkThroughput)> {
    let stop = LoadStopFlag::default();
    let received = Arc::new(AtomicU64::new(0));
    let mut threads = Vec::new();
    for _ in 0..streams.threads {
        threads.extend(spawn_sender_and_receiver(from, to, streams, stop.flag(), received.clone())?);
    }
    thread::sleep(warm_up);

    let cpu_before = cpu()?;
    let bytes_before = received.load(Ordering::Relaxed);
    let start = Instant::now();
    let result = work()?;
    // On a busy machine, no byte may have arrived while `work` ran. The measurement then lasts until one does.
    await_more_than(&received, bytes_before);
    let bytes_after = received.load(Ordering::Relaxed);
    let elapsed = start.elapsed();
    let cpu_after = cpu()?;

    stop.raise();
    threads.into_iter().try_for_each(join_or_panic)?;
    if bytes_after == bytes_before {
        return Err(io::Error::other("no data was received"));
    }

    let bytes = (bytes_after - bytes_before) as f64;
    let gbit_per_second = bytes * 8.0 / elapsed.as_secs_f64() / 1e9;
    let cpu_s_per_gb = (cpu_after - cpu_before) / (bytes / 1e9);
    Ok((result, BulkThroughput { gbit_per_second, cpu_s_per_gb }))
}

/// Waits until more than `bytes` have been received, or until `LOAD_TIMEOUT` is over.
fn await_more_than(received: &AtomicU64, bytes: u64) {
    until(LOAD_TIMEOUT, || (received.load(Ordering::Relaxed) > bytes).then_some(()));
}

/// Connects some streams, and starts a sender and a receiver for all of them.
fn spawn_sender_and_receiver(
    from: &Namespace,
    to: &LoadEndpoint,
    crowd: BulkStreams,
    stop: Arc<AtomicBool>,
    received: Arc<AtomicU64>,
) -> io::Result<[JoinHandle<io::Result<()>>; 2]> {
    let (clients, servers): (Vec<_>, Vec<_>) = connect(from, to, crowd.streams)?.into_iter().unzip();
    if let Some(window) = crowd.window {
        // The kernel doubles the value (socket(7)).
        clients.iter().try_for_each(|client| setsockopt(client, sockopt::SndBuf, &(window / 2)))?;
    }
    Ok([thread::spawn(move || send(clients, &stop)), thread::spawn(move || receive(servers, &received))])
}

/// Opens `count` connections one after the other, and returns both ends of each.
pub(in crate::lab::bench) fn connect(
    from: &Namespace,
    to: &LoadEndpoint,
    count: usize,
) -> io::Result<Vec<(TcpStream, TcpStream)>> {
    let listener = to.namespace.run_io(|| listen(to.at()))?;
    let address = to.called_at(listener.local_addr()?);
    from.run_io(|| (0..count).map(|_| pair(address, &listener)).collect())
}

fn pair(address: SocketAddr, listener: &TcpListener) -> io::Result<(TcpStream, TcpStream)> {
    let client = socket(address)?;
    client.connect_timeout(&address.into(), LOAD_TIMEOUT)?;
    let client = TcpStream::from(client);
    let (server, _) = listener.accept()?;
    for stream in [&client, &server] {
        stream.set_read_timeout(Some(LOAD_TIMEOUT))?;
        stream.set_write_timeout(Some(LOAD_TIMEOUT))?;
    }
    Ok((client, server))
}

fn listen(at: SocketAddr) -> io::Result<TcpListener> {
    let socket = socket(at)?;
    // Connections of the last measurement may still have the port.
    socket.set_reuse_address(true)?;
    // Bounds accept(2): a proxy accepts clients even if it cannot reach this listener.
    socket.set_read_timeout(Some(LOAD_TIMEOUT))?;
    socket.bind(&at.into())?;
    socket.listen(1)?;
    Ok(socket.into())
}

/// Makes a socket that uses cubic from its first packet on, also for accepted connections. A
/// connection that has begun with BBR, the default of many hosts, would still be paced by timers.
fn socket(at: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(at), Type::STREAM, Some(Protocol::TCP))?;
    // Without the module, the system's default has to do.
    let _ = setsockopt(&socket, sockopt::TcpCongestion, &OsString::from("cubic"));
    Ok(socket)
}

/// Writes round-robin to all writable streams.
fn send(to: Vec<TcpStream>, stop: &AtomicBool) -> io::Result<()> {
    let blocks: Vec<_> = to.iter().map(|_| vec![0x5a; BULK_BLOCK_BYTES]).collect();
    while !stop.load(Ordering::Relaxed) {
        let ready = ready(&to, PollFlags::POLLOUT)?;
        for _ in 0..BULK_WRITES_PER_POLL {
            for i in &ready {
                (&to[*i]).write_all(&blocks[*i])?;
            }
        }
    }
    to.iter().try_for_each(|stream| stream.shutdown(Shutdown::Write))
}

/// Reads round-robin from all readable streams.
fn receive(mut from: Vec<TcpStream>, received: &AtomicU64) -> io::Result<()> {
    let mut blocks: Vec<_> = from.iter().map(|_| vec![0; BULK_BLOCK_BYTES]).collect();
    while !from.is_empty() {
        for i in ready(&from, PollFlags::POLLIN)?.into_iter().rev() {
            match fill(&from[i], &mut blocks[i])? {
                0 => drop(from.remove(i)),
                n => drop(received.fetch_add(n as u64, Ordering::Relaxed)),
            }
        }
    }
    Ok(())
}

/// Reads until the block is full; less only at EOF.
fn fill(mut from: &TcpStream, block: &mut [u8]) -> io::Result<usize> {
    let mut len = 0;
    while len < block.len() {
        match from.read(&mut block[len..])? {
            0 => break,
            n => len += n,
        }
    }
    Ok(len)
}

/// Waits for events on streams. Returns the indexes of the ready ones.
fn ready(streams: &[TcpStream], what: PollFlags) -> io::Result<Vec<usize>> {
    let mut fds: Vec<_> = streams.iter().map(|s| PollFd::new(s.as_fd(), what)).collect();
    let timeout = PollTimeout::try_from(LOAD_TIMEOUT).map_err(io::Error::other)?;
    if poll(&mut fds, timeout)? == 0 {
        return Err(io::ErrorKind::TimedOut.into());
    }
    Ok((0..fds.len()).filter(|i| fds[*i].revents().is_some_and(|events| !events.is_empty())).collect())
}
