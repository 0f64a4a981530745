//! Notices that datagrams to a host stand in the kernel's queue.
//!
//! A datagram counts against its socket until the interface has sent it, so SIOCOUTQ shows the queue. A sample costs a
//! system call, and is taken once a millisecond at most.

use std::net::IpAddr;
use std::time::Duration;

use crate::core::Now;

/// Hosts share a slot if they are more.
const BACKLOG_SLOTS: usize = 64;
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(1);
const MIN_SAMPLE_BYTES: usize = 8 << 10;
/// A backlog is what is sent in this time, and more than one datagram. A NIC with room holds less.
const BACKLOG_DELAY: Duration = Duration::from_millis(2);
const MIN_BACKLOG_BYTES: usize = 4 << 10;
/// A burst drains sooner.
const STANDING_TIME: Duration = Duration::from_millis(5);
/// Bytes a second above which the one thread of the scheduler could be slower than the line. Only a flood's backlog
/// counts then, which is longer than the window of a TCP stream.
const MAX_SCHEDULED_RATE: f64 = 3e9 / 8.0;
const FLOOD_BACKLOG_BYTES: usize = 8 << 20;

#[derive(Clone, Copy, Debug, Default)]
struct BacklogSlot {
    /// Sent since the last sample.
    bytes: usize,
    sampled_at: Now,
    backlog: usize,
    standing_since: Option<Now>,
}

#[derive(Debug)]
pub(crate) struct BacklogWatch([BacklogSlot; BACKLOG_SLOTS]);

impl Default for BacklogWatch {
    fn default() -> BacklogWatch {
        BacklogWatch([BacklogSlot::default(); BACKLOG_SLOTS])
    }
}

impl BacklogWatch {
    /// Counts a message that is about to be sent. `backlog` asks its socket. If a queue stands, returns the bytes a
    /// second that this host gets.
    #[inline]
    pub(crate) fn note(&mut self, now: Now, to: IpAddr, bytes: usize, backlog: impl FnOnce() -> usize) -> Option<f64> {
        let bits = match to {
            IpAddr::V4(ip) => u64::from(ip.to_bits()),
            IpAddr::V6(ip) => ip.to_bits() as u64 ^ (ip.to_bits() >> 64) as u64,
        };
        let slot = &mut self.0[(bits.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize % BACKLOG_SLOTS];
        slot.bytes += bytes;
        if slot.bytes < MIN_SAMPLE_BYTES || now < slot.sampled_at + MIN_SAMPLE_INTERVAL {
            return None;
        }
        slot.sample(now, backlog())
    }
}

impl BacklogSlot {
    #[cold]
    fn sample(&mut self, now: Now, backlog: usize) -> Option<f64> {
        let rate = std::mem::take(&mut self.bytes) as f64 / (now - self.sampled_at).as_secs_f64();
        let threshold = match rate > MAX_SCHEDULED_RATE {
            true => FLOOD_BACKLOG_BYTES,
            false => MIN_BACKLOG_BYTES.max((rate * BACKLOG_DELAY.as_secs_f64()) as usize),
        };
        // Datagrams to a dead neighbour wait for ARP at the same socket, and their number does not change.
        let stands = backlog >= threshold && backlog != self.backlog;
        (self.sampled_at, self.backlog) = (now, backlog);
        self.standing_since = stands.then(|| self.standing_since.unwrap_or(now));
        self.standing_since.filter(|since| now >= *since + STANDING_TIME).map(|_| rate)
    }
}
