//! Keeps the queue in front of a full uplink in the daemon, where it is fair and short, and not in the kernel's FIFO.
//!
//! | file | what it does |
//! | --- | --- |
//! | `mode` | the values of `--uplink` |
//! | `backlog` | notices that datagrams to a host stand in the kernel |
//! | `hosts` | gives each source port of such a host a socket, so that a full link or a dead host holds up no other |
//! | `mod` | serves the sockets' queues |
//! | `socket_queue`, `window`, `in_flight` | decide how much of a queue the kernel gets |
//! | `shares` | divides the line among the users, over all queues |
//! | `fq_codel` | decides which packet leaves next, and which is dropped |
//! | `bypass` | steps aside if the kernel's delay stays long all the same |
//! | `report` | counts the senders' shares |
//!
//! The queues must never cost throughput: where they cannot keep the kernel's delay short, frames pass them. So they do
//! while the line has room. Gossip, handshakes and probes always do.

pub(crate) mod backlog;
mod bypass;
mod fq_codel;
mod hosts;
mod in_flight;
mod mode;
mod report;
mod shares;
mod socket_queue;
#[cfg(test)]
mod tests;
mod window;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use self::backlog::{HostRateMeter, MAX_SCHEDULED_RATE, StandingBacklog};
use self::bypass::QueueBypass;
use self::fq_codel::DelayLimits;
pub(crate) use self::fq_codel::UplinkPacket;
use self::hosts::QueuedHostTable;
pub(crate) use self::hosts::{UPLINK_SOCKETS, UplinkSocket};
pub use self::mode::UplinkMode;
use self::report::UplinkTally;
pub use self::report::{UPLINK_REPORT_INTERVAL, UplinkReport, UplinkShare};
pub use self::shares::UplinkUser;
use self::socket_queue::{UPLINK_POLL_INTERVAL, UplinkQueue};
use self::window::{KernelDelay, WindowDemand};
use crate::core::Now;
use crate::core::limits::bandwidth::BitRate;

/// The memory of one queue, and of all together.
const MAX_QUEUE_BYTES: usize = 4 << 20;
const MAX_TOTAL_QUEUE_BYTES: usize = 64 << 20;
/// How often queues that are not needed any more are closed.
const SWEEP_INTERVAL: Duration = Duration::from_millis(50);
/// A shared socket's backlog that stands still for so long waits for ARP, and says nothing about the line.
const STUCK_BACKLOG_TIME: Duration = Duration::from_millis(100);
/// The kernel sends a UDP_SEGMENT message as a whole, so none may take longer than this.
const MAX_MESSAGE_TIME: Duration = Duration::from_micros(250);
/// A thread that comes late may make up for this much of `--uplink`.
const SHAPED_BURST: Duration = Duration::from_millis(4);

/// What the caller must do after [`UplinkScheduler::serve`], in this order.
#[derive(Debug)]
pub(crate) struct UplinkOutput<T> {
    pub(crate) dropped: Vec<UplinkPacket<T>>,
    /// Without a socket, a packet leaves as if there were no queue.
    pub(crate) sent: Vec<(Option<UplinkSocket>, UplinkPacket<T>)>,
    pub(crate) closed: Vec<UplinkSocket>,
}

#[derive(Debug)]
pub(crate) struct UplinkScheduler<T> {
    hosts: QueuedHostTable,
    queues: BTreeMap<UplinkSocket, UplinkQueue<T>>,
    delay: KernelDelay,
    bypass: QueueBypass,
    host_rate: HostRateMeter,
    /// The rate of `--uplink`.
    limit: Option<BitRate>,
    /// When all shaped packets so far have been paid for.
    shaped_until: Now,
    served_at: Now,
    swept_at: Now,
    due: Option<Now>,
    tally: UplinkTally,
    pub(crate) output: UplinkOutput<T>,
}

impl<T> UplinkScheduler<T> {
    pub(crate) fn new() -> UplinkScheduler<T> {
        UplinkScheduler {
            hosts: QueuedHostTable::default(),
            queues: BTreeMap::new(),
            delay: KernelDelay::new(Now::ZERO),
            bypass: QueueBypass::default(),
            host_rate: HostRateMeter::default(),
            limit: None,
            shaped_until: Now::ZERO,
            served_at: Now::ZERO,
            swept_at: Now::ZERO,
            due: None,
            tally: UplinkTally::default(),
            output: UplinkOutput { dropped: Vec::new(), sent: Vec::new(), closed: Vec::new() },
        }
    }

    /// The hosts whose packets must come to [`UplinkScheduler::push`], in order.
    pub(crate) fn hosts(&self) -> impl ExactSizeIterator<Item = IpAddr> {
        self.hosts.addresses()
    }

    /// When to call [`UplinkScheduler::serve`] without new packets.
    pub(crate) fn due(&self) -> Option<Now> {
        self.due
    }

    /// Queues a host's packets from now on, if that helps. `sent_bytes` is all that this host has sent to others.
    pub(crate) fn on_backlog(&mut self, now: Now, backlog: &StandingBacklog, sent_bytes: u64) {
        let sample = self.host_rate.update(now, sent_bytes);

        // A bypassed host stays unqueued, and only counts for the report.
        if self.bypass.contains(now, backlog.host) {
            if let Some(sample) = sample {
                self.tally.bypassed.time += sample.time;
                self.tally.bypassed.bytes += sample.bytes;
            }
            return;
        }

        // On a faster line, the scheduler's one thread could be the bottleneck.
        let is_slow_enough = self.host_rate.rate().is_some_and(|rate| rate <= MAX_SCHEDULED_RATE);
        if !is_slow_enough && !backlog.is_flood {
            return;
        }

        if self.hosts.is_empty() {
            self.delay.resume(now);
        }
        self.hosts.open(now, backlog);
    }

    /// Packets that need not wait in this mode leave at once.
    pub(crate) fn set_mode(&mut self, now: Now, mode: UplinkMode) {
        self.limit = mode.rate();
        if mode == UplinkMode::Off {
            self.hosts = QueuedHostTable::default();
        }
        self.close_unused_queues(now);
    }

    /// Queues a packet. `is_shaped`: the rate of `--uplink` applies to its host.
    pub(crate) fn push(&mut self, now: Now, is_shaped: bool, packet: UplinkPacket<T>) {
        let socket = match is_shaped {
            true => Some(UplinkSocket::Shaped),
            false => self.hosts.socket_for(packet.host, packet.flow_socket),
        };
        let Some(socket) = socket else {
            self.output.sent.push((None, packet));
            return;
        };

        let max_bytes = MAX_QUEUE_BYTES.min(MAX_TOTAL_QUEUE_BYTES / (self.queues.len() + 1));
        let queue = self.queues.entry(socket).or_insert_with(|| {
            let rate = self.hosts.rate_per_socket(packet.host);
            UplinkQueue::new(now, rate)
        });
        queue.packets.push(now, packet, max_bytes, &mut self.output.dropped);
    }

    /// The most bytes of its packets that should leave as one message.
    pub(crate) fn message_bytes(&self) -> usize {
        let queued_rate: f64 = self.queues.values().map(|queue| queue.window.rate).sum();
        let rate = queued_rate.max(self.shaped_rate().unwrap_or(0.0));
        (rate * MAX_MESSAGE_TIME.as_secs_f64()) as usize
    }

    /// Bytes a second.
    fn shaped_rate(&self) -> Option<f64> {
        self.limit.map(|limit| limit.bits_per_second() as f64 / 8.0)
    }

    /// Takes from each queue what the kernel has room for. `backlog` reads a socket's SIOCOUTQ. The caller carries out
    /// the output, and then calls [`UplinkScheduler::on_sent`].
    pub(crate) fn serve(&mut self, now: Now, backlog: impl FnMut(UplinkSocket) -> usize) -> Option<UplinkReport> {
        let pause = now - self.served_at;
        self.served_at = now;
        if self.queues.values().any(|queue| queue.is_waiting) {
            self.tally.queued.time += pause;
        }

        self.serve_shaped(now);
        self.serve_windows(now, pause, backlog);

        let epoch_bytes = self.queues.values().map(|queue| queue.window.completed).sum();
        if self.delay.is_epoch_over(now, epoch_bytes) {
            self.end_epoch(now);
        }
        if now >= self.swept_at + SWEEP_INTERVAL {
            self.sweep(now);
        }
        self.due = self.next_due(now);

        for packet in &self.output.dropped {
            self.tally.count_dropped(packet.user);
        }
        self.tally.report(now)
    }

    /// Records how much the kernel has charged for the packets of the last [`UplinkScheduler::serve`].
    pub(crate) fn on_sent(&mut self, now: Now, mut backlog: impl FnMut(UplinkSocket) -> usize) {
        for (socket, queue) in self.queues.iter_mut().filter(|(_, queue)| queue.just_sent > 0) {
            queue.in_flight.on_sent(now, queue.just_sent, backlog(*socket));
            queue.just_sent = 0;
        }
    }

    /// Sends what the rate of `--uplink` has paid for since the last call: a token bucket, kept as a time.
    fn serve_shaped(&mut self, now: Now) {
        let Some(rate) = self.shaped_rate() else { return };
        debug_assert!(rate > 0.0, "a `BitRate` is at least 1000");
        let Some(queue) = self.queues.get_mut(&UplinkSocket::Shaped) else { return };

        self.shaped_until = self.shaped_until.max(now.saturating_sub(SHAPED_BURST));
        let credit = now.saturating_sub(self.shaped_until);
        let budget = (credit.as_secs_f64() * rate).ceil() as usize;

        let sent = dequeue(now, UplinkSocket::Shaped, queue, budget, &mut self.output, &mut self.tally);
        self.shaped_until += Duration::from_secs_f64(sent as f64 / rate);
    }

    /// Releases waiting packets to each socket that is due for a poll, as far as its window allows: the bytes that the
    /// kernel may hold for it. `backlog` tells how much it holds now, and `pause` is the time since the last call.
    fn serve_windows(&mut self, now: Now, pause: Duration, mut backlog: impl FnMut(UplinkSocket) -> usize) {
        let mut has_waited = false;
        let mut is_kernel_busy = false;
        let mut is_backlogged = false;

        for (socket, queue) in &mut self.queues {
            // This queue sends at the fixed rate of `--uplink`, and not by a window.
            if *socket == UplinkSocket::Shaped {
                continue;
            }

            let mut budget = None;
            if queue.wants_poll(now) {
                budget = Some(queue.budget(now, backlog(*socket), &self.delay));
                has_waited |= queue.is_waiting;
            }

            // Test this after the poll has subtracted what the kernel has sent, and before `dequeue` gives it more.
            is_kernel_busy |= queue.is_waiting && queue.in_flight.bytes() > 0.0;

            if let Some(budget) = budget {
                queue.just_sent = dequeue(now, *socket, queue, budget, &mut self.output, &mut self.tally);
            }
            is_backlogged |= queue.is_waiting;
        }

        // The line stood idle although packets waited here, so the windows were too small.
        if has_waited && !is_kernel_busy {
            self.delay.on_starved(now, pause);
        }

        // The measured rate is that of the line only if packets have waited all through the measurement.
        self.delay.is_backlogged &= is_backlogged;
    }

    /// Divides the line anew by what each user has sent in this epoch, and sizes the sockets' windows by those shares.
    fn end_epoch(&mut self, now: Now) {
        let mut usage = Vec::with_capacity(self.queues.len());
        let mut queues = Vec::with_capacity(self.queues.len());
        for (socket, queue) in &mut self.queues {
            let used = queue.packets.take_usage();
            // The shaped queue has a fixed rate, and no window.
            if *socket != UplinkSocket::Shaped {
                usage.push(used);
                queues.push(queue);
            }
        }

        let mut demands = Vec::with_capacity(queues.len());
        for (queue, shares) in queues.into_iter().zip(shares::fair_shares(&usage)) {
            queue.packets.set_shares(&shares);
            demands.push(WindowDemand { window: &mut queue.window, share: shares.values().sum() });
        }
        self.delay.end_epoch(now, &mut demands);
    }

    /// Gives up the hosts that need no queue any more, and those that a queue does not help.
    fn sweep(&mut self, now: Now) {
        self.swept_at = now;

        let mut hosts_to_bypass = Vec::new();
        for (socket, queue) in &self.queues {
            let is_stalled = queue.is_waiting && queue.in_flight.stalled_for(now) >= STUCK_BACKLOG_TIME;
            // One dead neighbour would hold up all other hosts of a shared socket.
            let is_stuck = is_stalled && socket.is_shared();
            if is_stuck || queue.in_flight.is_delay_lasting(now) || self.delay.is_exhausted {
                hosts_to_bypass.extend(self.hosts.close_users_of(*socket));
            }
        }

        // The probes may have raised the target for their line.
        if !hosts_to_bypass.is_empty() || self.delay.is_exhausted {
            self.delay = KernelDelay::new(now);
        }
        for host in hosts_to_bypass {
            self.bypass.insert(now, host);
        }

        self.hosts.close_idle(now, &self.queues);
        self.close_unused_queues(now);
    }

    /// Closes the queues that no host uses. Their packets leave at once, as if there had been no queue.
    fn close_unused_queues(&mut self, now: Now) {
        let in_use = self.hosts.sockets();
        let unused = self.queues.extract_if(.., |socket, queue| match socket {
            UplinkSocket::Shaped => self.limit.is_none() || queue.packets.is_empty(),
            _ => !in_use.contains(socket),
        });

        for (socket, mut queue) in unused {
            while let Some(packet) = queue.packets.pop(now, DelayLimits::NONE, &mut self.output.dropped) {
                self.output.sent.push((None, packet));
            }
            self.output.closed.push(socket);
        }
    }

    /// The next sweep, or an earlier poll of a queue in which packets wait. `None` while nothing is queued.
    fn next_due(&self, now: Now) -> Option<Now> {
        if self.hosts.is_empty() && self.queues.is_empty() {
            return None;
        }

        let mut due = self.swept_at + SWEEP_INTERVAL;
        for (socket, queue) in self.queues.iter().filter(|(_, queue)| queue.is_waiting) {
            let poll_at = match socket {
                UplinkSocket::Shaped => self.shaped_until.max(now + UPLINK_POLL_INTERVAL),
                _ => queue.next_poll(now),
            };
            due = due.min(poll_at);
        }
        Some(due)
    }
}

/// Moves packets from one socket's queue to `output` until their bytes reach `budget`, which the last one may exceed.
/// Returns these bytes.
fn dequeue<T>(
    now: Now,
    socket: UplinkSocket,
    queue: &mut UplinkQueue<T>,
    budget: usize,
    output: &mut UplinkOutput<T>,
    tally: &mut UplinkTally,
) -> usize {
    // Choose CoDel's limits: the standard ones at the fixed rate of `--uplink`, and otherwise about the delay that the
    // kernel's FIFO would allow.
    let limits = match socket {
        UplinkSocket::Shaped => DelayLimits::RFC_8289,
        // The kernel's delay is long in spite of this queue, so frames will probably bypass it soon. Drops would shrink
        // the senders' congestion windows just before that.
        _ if queue.in_flight.is_delayed() => DelayLimits::NONE,
        _ => DelayLimits::AS_FIFO,
    };

    // Without a budget, one packet of a sparse flow, such as a ping, may still leave.
    let mut bytes = 0;
    let mut next =
        if budget > 0 { queue.packets.pop(now, limits, &mut output.dropped) } else { queue.packets.pop_sparse() };
    while let Some(packet) = next {
        bytes += packet.wire_len;
        queue.packet_len = queue.packet_len.max(packet.wire_len);
        tally.count_sent(packet.user, packet.wire_len);
        output.sent.push((Some(socket), packet));

        next = if bytes < budget { queue.packets.pop(now, limits, &mut output.dropped) } else { None };
    }

    queue.polled_at = now;
    queue.is_waiting = !queue.packets.is_empty();
    if queue.is_waiting {
        queue.waited_at = now;
    }
    bytes
}
