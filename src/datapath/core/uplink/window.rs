//! How many bytes of one socket the kernel may hold: enough to keep the line busy, and no more, as with the kernel's
//! byte queue limits.
//!
//! A window is what the socket sends in a target time. Sockets behind one FIFO get rates in proportion to their
//! windows, so a window follows the socket's fair share, as far as its rate is near that. That needs no knowledge of
//! which sockets share a line.

use std::time::Duration;

use crate::core::Now;

/// A little more than the millisecond in which epoll counts a timeout.
const MIN_KERNEL_DELAY: Duration = Duration::from_micros(1500);
/// On a busy CPU, the thread waits for a time slice or two.
const MAX_STARVED_DELAY: Duration = Duration::from_millis(8);
const MAX_KERNEL_DELAY: Duration = Duration::from_millis(24);
/// Two datagrams as the kernel counts them.
const MIN_WINDOW_BYTES: f64 = 4096.0;
/// Rates are measured over this time, and longer until so many bytes have left.
const MIN_EPOCH: Duration = Duration::from_millis(20);
const MAX_EPOCH: Duration = Duration::from_millis(500);
const MIN_EPOCH_BYTES: usize = 64 << 10;
/// Rates and the target rise at once, and fall by this factor in each epoch.
const EPOCH_DECAY: f64 = 0.95;
/// A cycle ends with a probe of two epochs. Its first one fills the larger windows, and the one after it drains them,
/// so these two say nothing about the line's rate.
const DRAINING_EPOCH: u32 = 0;
const FILLING_EPOCH: u32 = 14;
const PROBING_EPOCH: u32 = 15;
/// A probe has shown that the windows are too small if it sends this much more.
const PROBE_GAIN: f64 = 1.03;
/// The target falls again after this time.
const PROBE_RESULT_LIFETIME: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct SocketWindow {
    /// Bytes a second.
    pub(super) rate: f64,
    /// The rate that its users should get, as a part of `rate`.
    fair_factor: f64,
    /// Its users, as a multiple of the fewest that a socket has. On a slow line, only the minimum windows count.
    weight: f64,
    /// In this epoch.
    pub(super) sent: usize,
}

/// The target time of all windows.
///
/// Wi-Fi, USB and tunnels give a datagram back only milliseconds after they have taken it, which looks like a queue.
/// The windows are therefore doubled now and then, and the target rises if that sends more.
#[derive(Debug)]
pub(super) struct KernelDelay {
    target: Duration,
    held_until: Now,
    epoch_began: Now,
    /// Within the cycle.
    epoch: u32,
    /// The highest rate of all sockets together since the last probe.
    usual_rate: f64,
    /// Whether packets have waited all through this epoch. Otherwise its rate is that of the senders.
    pub(super) is_backlogged: bool,
}

impl SocketWindow {
    pub(super) fn new(rate: f64) -> SocketWindow {
        SocketWindow { rate, fair_factor: 1.0, weight: 1.0, sent: 0 }
    }

    pub(super) fn bytes(&self, delay: &KernelDelay) -> usize {
        let bytes = MIN_WINDOW_BYTES * self.weight + self.rate * self.fair_factor * delay.target.as_secs_f64();
        bytes as usize * if delay.epoch >= FILLING_EPOCH { 2 } else { 1 }
    }
}

impl KernelDelay {
    pub(super) fn new(now: Now) -> KernelDelay {
        let (target, epoch) = (MIN_KERNEL_DELAY, DRAINING_EPOCH);
        KernelDelay { target, held_until: now, epoch_began: now, epoch, usual_rate: 0.0, is_backlogged: false }
    }

    /// The kernel has run out of a socket's datagrams while packets waited: the line has room, or the thread was late.
    pub(super) fn starved(&mut self) {
        self.target = self.target.max(MAX_STARVED_DELAY.min(self.target.mul_f64(1.1)));
    }

    pub(super) fn is_epoch_over(&self, now: Now, sent: usize) -> bool {
        now >= self.epoch_began + if sent >= MIN_EPOCH_BYTES { MIN_EPOCH } else { MAX_EPOCH }
    }

    /// Ends an epoch. Each window comes with the number of users that it serves.
    pub(super) fn adapt(&mut self, now: Now, windows: &mut [(&mut SocketWindow, f64)]) {
        let seconds = (now - std::mem::replace(&mut self.epoch_began, now)).as_secs_f64();
        let total = windows.iter().map(|(window, _)| window.sent).sum::<usize>() as f64 / seconds;
        let is_backlogged = std::mem::replace(&mut self.is_backlogged, true);
        if [DRAINING_EPOCH, FILLING_EPOCH].contains(&self.epoch) {
            self.epoch += 1;
            return windows.iter_mut().for_each(|(window, _)| window.sent = 0);
        }
        let users: f64 = windows.iter().map(|(_, users)| users).sum();
        let fewest = windows.iter().map(|(_, users)| *users).filter(|users| *users > 0.0).fold(users, f64::min);
        for (window, own) in windows {
            let rate = std::mem::take(&mut window.sent) as f64 / seconds;
            window.rate = (window.rate * EPOCH_DECAY).clamp(rate, 4.0 * rate);
            window.weight = if *own > 0.0 { (*own / fewest).min(4.0) } else { 1.0 };
            // Sockets on different lines cannot come to their shares.
            window.fair_factor = if *own * rate > 0.0 { (total * *own / users / rate).clamp(0.5, 2.0) } else { 1.0 };
        }
        if self.epoch < PROBING_EPOCH {
            (self.epoch, self.usual_rate) = (self.epoch + 1, self.usual_rate.max(total));
        } else if is_backlogged && total > self.usual_rate * PROBE_GAIN && self.target < MAX_KERNEL_DELAY {
            (self.target, self.held_until) = (MAX_KERNEL_DELAY.min(2 * self.target), now + PROBE_RESULT_LIFETIME);
            (self.epoch, self.usual_rate) = (FILLING_EPOCH, total);
        } else {
            (self.epoch, self.usual_rate) = (DRAINING_EPOCH, 0.0);
        }
        if now >= self.held_until {
            self.target = MIN_KERNEL_DELAY.max(self.target.mul_f64(EPOCH_DECAY));
        }
    }
}
