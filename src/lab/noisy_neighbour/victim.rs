//! The victim: a UDP echo client, whose server is a container on another host.
//!
//! A packet is due every millisecond, and its latency counts from then, not from the send. This avoids coordinated
//! omission: if the client is descheduled, or blocks on its own full queue, the latency still grows.

use std::io;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::prctl::set_timerslack;

use crate::host::sandbox::netns::Namespace;
use crate::lab::{ignore_enobufs, received};

/// Time from one packet to the next.
const VICTIM_SEND_INTERVAL: Duration = Duration::from_millis(1);
const VICTIM_PAYLOAD_BYTES: usize = 64;
/// After this time without an answer a packet counts as lost.
pub(crate) const VICTIM_LOSS_TIMEOUT: Duration = Duration::from_secs(2);
/// How often threads check the stop flag.
const VICTIM_READ_TIMEOUT: Duration = Duration::from_millis(50);

/// Latency and loss of one measurement.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct VictimLatency {
    /// Median of the answered packets' delays. `None` if none was answered.
    pub p50: Option<Duration>,
    /// The 99th percentile of these delays.
    pub p99: Option<Duration>,
    /// Share of packets that were not answered within two seconds.
    pub loss: f64,
    /// The longest time without an answer.
    pub silence: Duration,
}

/// A client and its echo server.
#[derive(Debug)]
pub struct Victim {
    client: UdpSocket,
    server: UdpSocket,
    /// The first packet number of the next measurement. Late answers have lower numbers.
    first: u64,
}

impl Victim {
    /// Opens both sockets, the server's at `ip`, and checks that packets are answered.
    pub fn new(client: &Namespace, server: &Namespace, ip: IpAddr) -> io::Result<Victim> {
        let server = server.run_io(|| UdpSocket::bind((ip, 0)))?;
        let client = client.run_io(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))?;
        client.connect(server.local_addr()?)?;
        server.connect(client.local_addr()?)?;
        for socket in [&client, &server] {
            socket.set_read_timeout(Some(VICTIM_READ_TIMEOUT))?;
        }
        let mut victim = Victim { client, server, first: 0 };
        let first = victim.measure(VICTIM_SEND_INTERVAL * 100)?;
        match first.p50 {
            Some(_) => Ok(victim),
            None => Err(io::Error::other("the victim's packets got no response")),
        }
    }

    /// Sends for this long, and waits for the last answers.
    pub fn measure(&mut self, time: Duration) -> io::Result<VictimLatency> {
        let count = (time.as_nanos() / VICTIM_SEND_INTERVAL.as_nanos()).max(1) as usize;
        let ended = AtomicBool::new(false);
        let victim = &*self;
        let start = Instant::now();
        let arrivals = thread::scope(|scope| {
            let echo = scope.spawn(|| victim.echo(&ended));
            let sender = scope.spawn(|| victim.send(start, count));
            let arrivals = victim.receive(start, count);
            ended.store(true, Ordering::Relaxed);
            for thread in [echo, sender] {
                thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            }
            arrivals
        })?;
        self.first += count as u64;
        Ok(summarize(&arrivals))
    }

    fn send(&self, start: Instant, count: usize) -> io::Result<()> {
        // The default timer slack is 50 µs (prctl(2)).
        set_timerslack(1)?;
        let mut payload = [0; VICTIM_PAYLOAD_BYTES];
        for number in 0..count {
            thread::sleep(due(number).saturating_sub(start.elapsed()));
            payload[..8].copy_from_slice(&(self.first + number as u64).to_be_bytes());
            ignore_enobufs(self.client.send(&payload))?;
        }
        Ok(())
    }

    /// When each packet's answer came, counted from `start`.
    fn receive(&self, start: Instant, count: usize) -> io::Result<Vec<Option<Duration>>> {
        let mut arrivals = vec![None; count];
        let mut missing = count;
        let mut payload = [0; VICTIM_PAYLOAD_BYTES];
        while missing > 0 && start.elapsed() < due(count) + VICTIM_LOSS_TIMEOUT {
            if !received(self.client.recv(&mut payload))? {
                continue;
            }
            let number = payload.first_chunk().map_or(0, |number| u64::from_be_bytes(*number));
            let index = number.checked_sub(self.first).and_then(|n| usize::try_from(n).ok());
            if let Some(arrival @ None) = index.and_then(|n| arrivals.get_mut(n)) {
                *arrival = Some(start.elapsed());
                missing -= 1;
            }
        }
        Ok(arrivals)
    }

    fn echo(&self, ended: &AtomicBool) -> io::Result<()> {
        let mut payload = [0; VICTIM_PAYLOAD_BYTES];
        while !ended.load(Ordering::Relaxed) {
            if received(self.server.recv(&mut payload))? {
                self.server.send(&payload)?;
            }
        }
        Ok(())
    }
}

/// When a packet is due, counted from the first.
fn due(number: usize) -> Duration {
    VICTIM_SEND_INTERVAL * number as u32
}

/// Summarizes the arrival times of answers, which count from the first packet's due time.
fn summarize(arrivals: &[Option<Duration>]) -> VictimLatency {
    let delays = arrivals.iter().enumerate().filter_map(|(number, arrival)| {
        arrival.map(|arrival| arrival.saturating_sub(due(number))).filter(|delay| *delay < VICTIM_LOSS_TIMEOUT)
    });
    let mut delays: Vec<Duration> = delays.collect();
    delays.sort_unstable();

    VictimLatency {
        p50: delays.get(delays.len() / 2).copied(),
        p99: delays.get(delays.len() * 99 / 100).copied(),
        loss: 1.0 - delays.len() as f64 / arrivals.len().max(1) as f64,
        silence: silence(arrivals),
    }
}

/// The longest time without an answer, from the first packet to the end.
fn silence(arrivals: &[Option<Duration>]) -> Duration {
    let end = due(arrivals.len());
    let mut times: Vec<Duration> = arrivals.iter().flatten().copied().collect();
    times.extend([Duration::ZERO, end]);
    times.sort_unstable();
    times.array_windows().map(|&[earlier, later]| later - earlier).max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// A thousand packets, each answered as `arrival` says of its due time in milliseconds.
    fn delays(arrival: impl Fn(u32) -> Option<u32>) -> VictimLatency {
        let arrivals: Vec<_> = (0..1000).map(|due| arrival(due).map(|at| MS * at)).collect();
        summarize(&arrivals)
    }

    #[test]
    fn prompt_answers() {
        let seen = delays(|due| Some(due + 1));
        assert_eq!(seen, VictimLatency { p50: Some(MS), p99: Some(MS), loss: 0.0, silence: MS });
    }

    #[test]
    fn a_stalled_client_does_not_hide_the_stall() {
        // The client sends nothing from 200 to 500, then everything that is due, and each
        // packet is answered 1 ms after it was sent.
        let seen = delays(|due| Some(if (200..500).contains(&due) { 501 } else { due + 1 }));
        assert_eq!(seen.p50, Some(MS));
        assert_eq!(seen.p99, Some(MS * 292));
        assert_eq!((seen.loss, seen.silence), (0.0, MS * 301));
    }

    #[test]
    fn lost_packets_count_as_lost_and_as_silence() {
        let seen = delays(|due| (due < 600).then_some(due));
        assert_eq!((seen.p99, seen.loss), (Some(Duration::ZERO), 0.4));
        assert_eq!(seen.silence, MS * 401);
        let late = delays(|due| Some(due + 2000));
        assert_eq!((late.p50, late.loss), (None, 1.0));
        assert_eq!(delays(|_| None).silence, MS * 1000);
    }
}
