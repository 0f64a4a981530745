//! The packets that wait for one socket, and how many of them the kernel gets at a time.

use std::time::Duration;

use super::fq_codel::FqCodel;
use super::in_flight::InFlight;
use super::window::{KernelDelay, SocketWindow};
use crate::core::Now;

pub(super) const UPLINK_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// While packets wait, the socket is not asked again for each batch that adds to them.
const MIN_POLL_INTERVAL: Duration = Duration::from_micros(250);
/// The most polls for which a socket pauses to pay its debt.
const MAX_PAUSED_POLLS: f64 = 100.0;

#[derive(Debug)]
pub(super) struct UplinkQueue<T> {
    pub(super) packets: FqCodel<T>,
    pub(super) window: SocketWindow,
    pub(super) in_flight: InFlight,
    /// Bytes above the window, summed over the polls. A window can be a fraction of a datagram, since the 16 source
    /// ports of one container must not have more in the kernel than the one port of its neighbour.
    debt: f64,
    /// The longest packet that it has sent.
    pub(super) packet_len: usize,
    /// What has left the queue, and is not counted as in flight yet.
    pub(super) just_sent: usize,
    pub(super) polled_at: Now,
    /// Whether the last poll has left packets waiting, and when one last has.
    pub(super) is_waiting: bool,
    pub(super) waited_at: Now,
}

impl<T> UplinkQueue<T> {
    /// `rate` is a guess, in bytes a second.
    pub(super) fn new(now: Now, rate: f64) -> UplinkQueue<T> {
        UplinkQueue {
            packets: FqCodel::new(),
            window: SocketWindow::new(rate),
            in_flight: InFlight::new(now),
            debt: 0.0,
            packet_len: 0,
            just_sent: 0,
            polled_at: now,
            is_waiting: false,
            waited_at: Now::ZERO,
        }
    }

    pub(super) fn wants_poll(&self, now: Now) -> bool {
        let was_just_polled = self.is_waiting && now < self.polled_at + MIN_POLL_INTERVAL;
        !self.packets.is_empty() && !was_just_polled
    }

    /// When to poll again while packets wait. A line that takes long for each datagram is asked less often.
    pub(super) fn next_poll(&self, now: Now) -> Now {
        now + UPLINK_POLL_INTERVAL.max(self.in_flight.stalled_for(now) / 4)
    }

    /// How many bytes to give the kernel, which has `backlog`. The packet that exceeds them is sent too.
    pub(super) fn budget(&mut self, now: Now, backlog: usize, delay: &KernelDelay) -> usize {
        let window = self.window.bytes(delay);
        self.update_debt(now, window);
        self.window.completed += self.in_flight.on_backlog(now, backlog, delay.long_delay());

        (window - self.in_flight.bytes() - self.debt).max(0.0).ceil() as usize
    }

    /// Adds the bytes in flight above `window` to the debt, or takes off those below it.
    ///
    /// Only the rounding to whole packets is owed. A pause after a window has shrunk, or after a long wait, would
    /// leave the line idle.
    fn update_debt(&mut self, now: Now, window: f64) {
        if self.in_flight.is_round_long() {
            return;
        }

        let polls = (now - self.polled_at).div_duration_f64(UPLINK_POLL_INTERVAL).min(1.0);
        let excess = (self.in_flight.bytes() - window).min(self.packet_len as f64);
        self.debt = (self.debt + polls * excess).clamp(0.0, MAX_PAUSED_POLLS * window);
    }
}
