//! Traffic shaping for one direction of one container: a FIFO queue that is emptied at a fixed rate, as by tc-tbf(8).
//!
//! A policer would need no queue, but TCP sends in bursts, and stays far below the rate of a link that drops them.
//! Leaving frames in the TAP would not do either: the kernel frees their socket's budget when it queues them there,
//! so seconds of data would wait.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Buf, BytesMut};

use super::bandwidth::BitRate;
use crate::core::Now;
use crate::wire::frame::View;
use crate::wire::gso::Split;
use crate::wire::vnet::Offload;

/// After a pause, the data of this much time passes at once.
const SHAPER_BURST: Duration = Duration::from_millis(25);
/// A frame that would wait longer is dropped.
const MAX_SHAPER_DELAY: Duration = Duration::from_millis(50);
/// So many frames may always wait, or a low rate would cut TCP's initial window (RFC 6928).
const MIN_SHAPER_FRAMES: usize = 16;
const MAX_SHAPER_BYTES: usize = 4 << 20;
/// A super-frame that takes longer at the rate is segmented. One frame of 64 KiB is half a second of 1mbit, and
/// would be dropped as a whole.
const MAX_SUPER_FRAME_TIME: Duration = Duration::from_millis(5);
/// How long after its last wait a container still counts as held back. TCP lets the queue run empty now and then.
const HELD_BACK_MEMORY: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
struct QueuedFrame {
    departure: Now,
    len: usize,
    offload: Offload,
}

#[derive(Debug)]
pub(crate) struct Shaper {
    pub(crate) rate: BitRate,
    /// When all frames so far have been paid for.
    idle_at: Now,
    /// The departure of the last frame that had to wait.
    delayed_until: Option<Now>,
    frames: VecDeque<QueuedFrame>,
    bytes: BytesMut,
}

impl Shaper {
    pub(crate) fn new(rate: BitRate) -> Shaper {
        Shaper { rate, idle_at: Now::ZERO, delayed_until: None, frames: VecDeque::new(), bytes: BytesMut::new() }
    }

    /// Whether a frame may go on at once. If so, it counts as sent.
    pub(crate) fn passes(&mut self, now: Now, view: &View, offload: &Offload) -> bool {
        let time = self.time(wire_len(view, offload));
        let passes =
            self.frames.is_empty() && self.idle_at <= now && (offload.gso.is_none() || time <= MAX_SUPER_FRAME_TIME);
        if passes {
            self.charge(now, time);
        }
        passes
    }

    /// Whether frames wait for the rate, or have done so a moment ago.
    pub(crate) fn holds_back(&self, now: Now) -> bool {
        self.delayed_until.is_some_and(|until| now < until + HELD_BACK_MEMORY)
    }

    pub(crate) fn is_full(&self, now: Now) -> bool {
        let is_late = self.idle_at > now + MAX_SHAPER_DELAY && self.frames.len() >= MIN_SHAPER_FRAMES;
        is_late || self.bytes.len() >= MAX_SHAPER_BYTES
    }

    /// Queues a frame that must wait for the rate limit. Returns how many of its packets have found no room.
    pub(crate) fn enqueue(&mut self, now: Now, frame: &[u8], view: &View, offload: Offload) -> usize {
        if self.is_full(now) {
            return packets(view, &offload);
        }

        // Segment a super-frame that takes long at this rate. Otherwise a full queue could only drop it as a whole.
        let time = self.time(wire_len(view, &offload));
        let gso = offload.gso.filter(|_| time > MAX_SUPER_FRAME_TIME);
        let Some(split) = gso.and_then(|gso| Split::new(frame, view, gso)) else {
            self.bytes.extend_from_slice(&frame[..view.end]);
            self.push(now, time, view.end, offload);
            return 0;
        };

        for i in 0..split.segments() {
            if self.is_full(now) {
                return split.segments() - i;
            }
            let start = self.bytes.len();
            self.bytes.resize(start + split.segment_len(), 0);
            let len = split.write(i, &mut self.bytes[start..]);
            self.bytes.truncate(start + len);
            self.push(now, self.time(len), len, Offload::NONE);
        }
        0
    }

    /// When the first frame may leave.
    pub(crate) fn due(&self) -> Option<Now> {
        self.frames.front().map(|frame| frame.departure)
    }

    /// Copies the first frame to the start of `out` if it is due, and returns its length.
    ///
    /// # Panics
    /// If `out` is shorter than the frame.
    pub(crate) fn dequeue(&mut self, now: Now, out: &mut [u8]) -> Option<(usize, Offload)> {
        self.due().filter(|due| *due <= now)?;
        let QueuedFrame { len, offload, .. } = self.frames.pop_front()?;
        self.bytes.copy_to_slice(&mut out[..len]);
        Some((len, offload))
    }

    fn push(&mut self, now: Now, time: Duration, len: usize, offload: Offload) {
        // Fixed now, so a worker that comes late sends what it has missed.
        let departure = self.charge(now, time);
        if departure > now {
            self.delayed_until = Some(departure);
        }
        self.frames.push_back(QueuedFrame { departure, len, offload });
    }

    /// Books the link for `time`, and returns the beginning.
    fn charge(&mut self, now: Now, time: Duration) -> Now {
        let departure = self.idle_at.max(now.saturating_sub(SHAPER_BURST));
        self.idle_at = departure + time;
        departure
    }

    fn time(&self, bytes: usize) -> Duration {
        Duration::from_nanos((bytes as u64 * 8_000_000_000).div_ceil(self.rate.bits_per_second()))
    }
}

/// The packets that a frame stands for.
pub(crate) fn packets(view: &View, offload: &Offload) -> usize {
    offload.gso.map_or(1, |gso| (view.end - view.payload).div_ceil(usize::from(gso.size)).max(1))
}

/// The bytes of these packets, each with its headers.
fn wire_len(view: &View, offload: &Offload) -> usize {
    view.end + (packets(view, offload) - 1) * view.payload
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::testing::{Packet, Sum};
    use crate::wire::vnet::Kind;

    /// Offers a super-frame each 100 µs for a second, and empties the queue each `interval` of these steps. Returns
    /// the bits that have left, the longest frame, and the packets that are neither sent, dropped nor waiting.
    fn flood(rate: &str, interval: u32) -> (u64, usize, usize) {
        let frame = Packet::udp(&[7; 56_000]).build(Sum::Partial);
        let view = View::parse(&frame).unwrap();
        let offload = Offload::super_frame(Kind::Udp, 1400, &view);
        let (mut shaper, mut out) = (Shaper::new(rate.parse().unwrap()), vec![0; 1 << 16]);
        let (mut sent, mut longest, mut missing) = (0, 0, 0);
        for step in 0..=10_000 {
            let now = Now::from_secs(9) + Duration::from_micros(100) * step;
            missing += 40;
            match shaper.passes(now, &view, &offload) {
                true => (sent, longest) = (sent + 40, view.end),
                false => missing -= shaper.enqueue(now, &frame, &view, offload),
            }
            while let Some((len, offload)) = (step % interval == 0).then(|| shaper.dequeue(now, &mut out)).flatten() {
                (sent, longest) = (sent + packets(&View::parse(&out[..len]).unwrap(), &offload), longest.max(len));
            }
            assert!(shaper.bytes.len() <= MAX_SHAPER_BYTES + frame.len());
        }
        let waiting: usize = shaper.frames.iter().map(|frame| frame.len / 1400).sum();
        (sent as u64 * 1442 * 8, longest, missing - sent - waiting)
    }

    #[test]
    fn a_flood_leaves_at_the_rate_also_if_the_worker_is_late() {
        for (rate, interval) in [("1mbit", 10), ("50mbit", 10), ("50mbit", 400), ("1gbit", 10), ("1gbit", 200)] {
            let (bits, _, missing) = flood(rate, interval);
            let percent = bits * 100 / rate.parse::<BitRate>().unwrap().bits_per_second();
            assert!((100..=104).contains(&percent), "{rate} each {interval}: {percent} %");
            assert_eq!(missing, 0, "{rate}");
        }
    }

    #[test]
    fn super_frames_are_segmented_at_low_rates_only() {
        assert_eq!(flood("50mbit", 10).1, 1442);
        assert_eq!(flood("1gbit", 10).1, 56_042);
    }

    #[test]
    fn frames_keep_their_order_and_wait_briefly() {
        let (mut shaper, mut out, now) = (Shaper::new("8mbit".parse().unwrap()), [0; 1000], Now::from_secs(1));
        let mut queued = Vec::new();
        for n in 0..200 {
            let frame = Packet::udp(&[n; 958]).build(Sum::Complete);
            let view = View::parse(&frame).unwrap();
            if !shaper.passes(now, &view, &Offload::NONE) && shaper.enqueue(now, &frame, &view, Offload::NONE) == 0 {
                queued.push(n);
            }
        }
        // A frame takes a millisecond.
        assert_eq!(queued, Vec::from_iter(26..76));
        assert_eq!(shaper.dequeue(now, &mut out), None);
        let left = std::iter::from_fn(|| shaper.dequeue(now + MAX_SHAPER_DELAY, &mut out).map(|_| out[999]));
        assert_eq!(Vec::from_iter(left), queued);
    }
}
