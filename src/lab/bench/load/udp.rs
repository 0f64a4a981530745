//! UDP packet rate: a paced sender, and receivers that count.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::UdpSocket;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::sys::prctl::set_timerslack;
use nix::sys::socket::{MsgFlags, MultiHeaders, recvmmsg, sendmmsg, setsockopt, sockopt};

use super::{LoadEndpoint, LoadStopFlag, udp_client};
use crate::host::error::is_timeout_or_eintr;
use crate::host::sandbox::netns::Namespace;
use crate::lab::bench::search::RateProbe;
use crate::lab::{ignore_enobufs, join_or_panic};

/// Datagrams per sendmmsg(2).
const UDP_LOAD_BATCH: usize = 32;
/// The receive buffer in bytes, large enough for the bursts of a sender on the same core.
const UDP_LOAD_RCVBUF: usize = 4 << 20;
/// How often a receiver checks the stop flag.
const UDP_LOAD_READ_TIMEOUT: Duration = Duration::from_millis(50);
/// The shortest pause between batches, when nothing is due.
const PACING_SLEEP: Duration = Duration::from_micros(20);
/// A sender that was descheduled may catch up on this many seconds. More would be a burst that measures the scheduler,
/// and not the path.
const MAX_CATCH_UP_SECONDS: f64 = 0.002;
/// How long the last datagrams of a probe may take.
const UDP_LOAD_DRAIN_TIMEOUT: Duration = Duration::from_millis(60);

/// The sizes and flows of datagrams.
#[derive(Clone, Copy, Debug)]
pub(in crate::lab::bench) enum DatagramShape {
    /// One flow, with this payload in each datagram.
    Even(usize),
    /// This many flows, spread over all peers, of sizes that change from one
    /// datagram to the next.
    Mixed(usize),
    /// A single flow, with this payload in each datagram. The application sends them in GSO batches
    /// (UDP_SEGMENT), and the peer receives them one by one.
    Gso(usize),
    /// As [`DatagramShape::Gso`], and the peer receives coalesced datagrams (UDP_GRO).
    GsoGro(usize),
}

/// Payload bytes of mixed datagrams, in turn.
const MIXED_PAYLOAD_SIZES: [usize; 5] = [64, 200, 64, 600, 1200];
/// Payload of a GSO batch at most. With its headers the batch must fit 64 KiB.
const UDP_LOAD_GSO_BYTES: usize = 60_000;

/// Senders and receivers in place, to be probed at several rates.
#[derive(Debug)]
pub(in crate::lab::bench) struct UdpLoad {
    flows: Vec<UdpSocket>,
    shape: DatagramShape,
    received: Arc<AtomicU64>,
    stop: LoadStopFlag,
    receivers: Vec<JoinHandle<io::Result<()>>>,
}

impl UdpLoad {
    /// Prepares a UDP load, but sends nothing yet: starts receivers that count datagrams, and connects one socket per
    /// flow to them from `from`. `Mixed` spreads its flows over all peers in `to`. The other shapes have one flow, to
    /// the first peer.
    pub(in crate::lab::bench) fn new(
        from: &Namespace,
        to: &[LoadEndpoint],
        shape: DatagramShape,
    ) -> io::Result<UdpLoad> {
        let (flow_count, peers) = match shape {
            DatagramShape::Mixed(flows) => (flows, to),
            DatagramShape::Even(_) | DatagramShape::Gso(_) | DatagramShape::GsoGro(_) => (1, &to[..to.len().min(1)]),
        };
        let mut load = UdpLoad {
            flows: Vec::new(),
            shape,
            received: Arc::default(),
            stop: LoadStopFlag::default(),
            receivers: Vec::new(),
        };

        let mut addresses = Vec::new();
        for peer in peers {
            let socket = peer.namespace.run_io(|| UdpSocket::bind(peer.at()))?;
            // Senders may have to use another address than the bound one, such as a virtual IP.
            addresses.push(peer.called_at(socket.local_addr()?));
            load.start_receiver(socket)?;
        }

        for address in addresses.iter().cycle().take(flow_count) {
            load.flows.push(udp_client(from, *address)?);
        }
        if let DatagramShape::Gso(size) | DatagramShape::GsoGro(size) = shape
            && let [flow] = &load.flows[..]
        {
            setsockopt(flow, sockopt::UdpGsoSegment, &(size as i32))?;
        }
        Ok(load)
    }

    /// Starts to count what arrives at a socket.
    fn start_receiver(&mut self, socket: UdpSocket) -> io::Result<()> {
        socket.set_read_timeout(Some(UDP_LOAD_READ_TIMEOUT))?;
        // SO_RCVBUFFORCE is not allowed in a user namespace; net.core.rmem_max has to do there.
        if setsockopt(&socket, sockopt::RcvBufForce, &UDP_LOAD_RCVBUF).is_err() {
            setsockopt(&socket, sockopt::RcvBuf, &UDP_LOAD_RCVBUF)?;
        }

        let gro_size = match self.shape {
            DatagramShape::GsoGro(size) => Some(size),
            DatagramShape::Even(_) | DatagramShape::Mixed(_) | DatagramShape::Gso(_) => None,
        };
        if gro_size.is_some() {
            setsockopt(&socket, sockopt::UdpGroSegment, &true)?;
        }

        let received = self.received.clone();
        let ended = self.stop.flag();
        self.receivers.push(thread::spawn(move || receive(&socket, gro_size, &received, &ended)));
        Ok(())
    }

    /// Offers `rate` datagrams per second for `time`, and waits for those still in flight.
    pub(in crate::lab::bench) fn probe(&self, rate: f64, time: Duration) -> io::Result<RateProbe> {
        let before = self.received.load(Ordering::Relaxed);
        let start = Instant::now();
        let sent = thread::scope(|scope| {
            let sender = scope.spawn(|| self.send(rate, time));
            sender.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })?;
        let seconds = start.elapsed().as_secs_f64();

        let waiting = Instant::now();
        while self.received_since(before) < sent && waiting.elapsed() < UDP_LOAD_DRAIN_TIMEOUT {
            thread::sleep(Duration::from_millis(1));
        }
        Ok(RateProbe { sent, received: self.received_since(before), seconds })
    }

    fn received_since(&self, count_before: u64) -> u64 {
        self.received.load(Ordering::Relaxed) - count_before
    }

    /// Stops the receivers.
    pub(in crate::lab::bench) fn finish(self) -> io::Result<()> {
        self.stop.raise();
        self.receivers.into_iter().try_for_each(join_or_panic)
    }

    /// How many datagrams went out.
    fn send(&self, rate: f64, time: Duration) -> io::Result<u64> {
        // The default timer slack would add 50 µs to each sleep (prctl(2)).
        set_timerslack(1)?;
        let mut sender = UdpLoadSender::new(&self.flows, self.shape);
        let mut sent = 0;
        let start = Instant::now();
        let mut due = 0.0;
        let mut last = start;
        // Even at a low rate a whole GSO batch must become due.
        let most = (rate * MAX_CATCH_UP_SECONDS).max(64.0);

        while start.elapsed() < time {
            let now = Instant::now();
            due = f64::min(due + rate * (now - last).as_secs_f64(), most);
            last = now;
            let taken = if due < 1.0 { 0 } else { sender.send(due as u64)? };
            if taken == 0 {
                let until_due = Duration::from_secs_f64((1.0 - due).max(0.0) / rate);
                thread::sleep(until_due.max(PACING_SLEEP));
            }
            due -= taken as f64;
            sent += taken;
        }
        Ok(sent)
    }
}

/// Sends batches from each flow in turn.
struct UdpLoadSender<'a> {
    flows: &'a [UdpSocket],
    shape: DatagramShape,
    turn: usize,
    payload: Vec<u8>,
    headers: MultiHeaders<()>,
}

impl<'a> UdpLoadSender<'a> {
    fn new(flows: &'a [UdpSocket], shape: DatagramShape) -> UdpLoadSender<'a> {
        let headers = MultiHeaders::preallocate(UDP_LOAD_BATCH, None);
        UdpLoadSender { flows, shape, turn: 0, payload: vec![0x5a; UDP_LOAD_GSO_BYTES], headers }
    }

    /// Sends one batch of at most `due` datagrams, and returns how many the kernel took. A full queue
    /// loses datagrams, which is what the search looks for.
    fn send(&mut self, due: u64) -> io::Result<u64> {
        let turn = self.turn;
        self.turn += 1;
        let flow = &self.flows[turn % self.flows.len()];
        match self.shape {
            DatagramShape::Gso(size) | DatagramShape::GsoGro(size) => {
                let count = (UDP_LOAD_GSO_BYTES / size).min(64) as u64;
                // Bulk senders fill each GSO batch before they send it.
                if due < count {
                    return Ok(0);
                }
                ignore_enobufs(flow.send(&self.payload[..count as usize * size]).map(|_| count))
            }
            DatagramShape::Even(size) => self.batch(flow, due.min(UDP_LOAD_BATCH as u64), |_| size),
            // Few at a time, so that the flows are mixed as well.
            DatagramShape::Mixed(_) => {
                self.batch(flow, due.min(4), |i| MIXED_PAYLOAD_SIZES[(turn + i) % MIXED_PAYLOAD_SIZES.len()])
            }
        }
    }

    fn batch(&mut self, flow: &UdpSocket, count: u64, size: impl Fn(usize) -> usize) -> io::Result<u64> {
        let slices: Vec<_> = (0..count as usize).map(|i| [IoSlice::new(&self.payload[..size(i)])]).collect();
        let none = vec![None; slices.len()];
        let fd = flow.as_raw_fd();
        let taken = sendmmsg(fd, &mut self.headers, &slices, none, [], MsgFlags::empty());
        ignore_enobufs(taken.map(|results| results.count() as u64).map_err(io::Error::from))
    }
}

/// Counts received datagrams. With UDP_GRO, `gro_size` is the length of each.
fn receive(socket: &UdpSocket, gro_size: Option<usize>, received: &AtomicU64, ended: &AtomicBool) -> io::Result<()> {
    let (slot, slots) = if gro_size.is_some() { (64 << 10, 8) } else { (2048, 64) };
    let mut memory = vec![0; slot * slots];
    let mut headers: MultiHeaders<()> = MultiHeaders::preallocate(slots, None);
    while !ended.load(Ordering::Relaxed) {
        let mut slices: Vec<_> = memory.chunks_mut(slot).map(|c| [IoSliceMut::new(c)]).collect();
        let flags = MsgFlags::MSG_WAITFORONE;
        match recvmmsg(socket.as_raw_fd(), &mut headers, &mut slices, flags, None) {
            Ok(messages) => {
                let count: usize =
                    messages.map(|message| gro_size.map_or(1, |size| message.bytes.div_ceil(size))).sum();
                received.fetch_add(count as u64, Ordering::Relaxed);
            }
            Err(e) if is_timeout_or_eintr(&e.into()) => {}
            Err(e) => return Err(e.into()),
        }
    }
    Ok(())
}
