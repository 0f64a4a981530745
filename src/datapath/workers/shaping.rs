//! The bandwidth limits of a shard's TAPs, and the frames that wait for them.
//!
//! Frames of a container wait before they are counted and judged, and frames to it afterwards. So a rule that is
//! tightened meanwhile still stops the former, and a refused sender uses none of the receiver's rate.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io::IoSlice;
use std::sync::Arc;

use super::counters::Counters;
use super::tap;
use crate::core::Now;
use crate::core::limits::bandwidth::{Bandwidth, BitRate};
use crate::core::limits::shaper::{self, Shaper};
use crate::core::plan::PortId;
use crate::core::stats::drops::DropReason;
use crate::wire::frame::View;
use crate::wire::vnet::{self, Header, Offload};

/// What holds a TAP's frames back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PortLimits {
    pub rate: Bandwidth,
    /// The container's frames stay in its TAP, and it receives none.
    pub paused: bool,
    /// The TAP gets no frames above 64 KiB, which is also so under each other limit.
    pub no_big_tcp: bool,
}

/// As the container sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ShapedDirection {
    Egress,
    Ingress,
}

#[derive(Default)]
struct ShapedPort {
    paused: bool,
    /// By [`ShapedDirection`].
    shapers: [Option<Shaper>; 2],
}

pub(super) struct ShardShapers {
    /// By port number; empty unless a TAP of the shard has had limits.
    ports: Vec<Option<Box<ShapedPort>>>,
    /// An entry for each queue with frames, so that idle containers cost nothing. Entries outlive a removed TAP.
    timers: BinaryHeap<Reverse<(Now, PortId, ShapedDirection)>>,
    counters: Arc<Counters>,
}

impl ShardShapers {
    pub(super) fn new(counters: Arc<Counters>) -> ShardShapers {
        ShardShapers { ports: Vec::new(), timers: BinaryHeap::new(), counters }
    }

    /// A direction that loses its rate also loses its waiting frames.
    pub(super) fn set(&mut self, id: PortId, limits: PortLimits) {
        let slot = id.0 as usize;
        let before = self.ports.get_mut(slot).and_then(Option::take);
        if limits == PortLimits::default() {
            return;
        }

        let [egress, ingress] = before.unwrap_or_default().shapers;
        let shapers = [Self::with_rate(egress, limits.rate.egress), Self::with_rate(ingress, limits.rate.ingress)];
        self.ports.resize_with(self.ports.len().max(slot + 1), || None);
        self.ports[slot] = Some(Box::new(ShapedPort { paused: limits.paused, shapers }));
    }

    /// The shaper for a new rate. An existing one keeps its waiting frames.
    fn with_rate(shaper: Option<Shaper>, rate: Option<BitRate>) -> Option<Shaper> {
        let rate = rate?;
        let mut shaper = shaper.unwrap_or_else(|| Shaper::new(rate));
        shaper.rate = rate;
        Some(shaper)
    }

    #[inline(always)]
    fn port(&self, id: PortId) -> Option<&ShapedPort> {
        self.ports.get(id.0 as usize)?.as_deref()
    }

    #[inline(always)]
    pub(super) fn is_limited(&self, id: PortId) -> bool {
        self.port(id).is_some()
    }

    pub(super) fn is_paused(&self, id: PortId) -> bool {
        self.port(id).is_some_and(|port| port.paused)
    }

    pub(super) fn shaper(&mut self, id: PortId, direction: ShapedDirection) -> Option<&mut Shaper> {
        self.ports.get_mut(id.0 as usize)?.as_mut()?.shapers[direction as usize].as_mut()
    }

    /// Whether a frame from a TAP is queued or dropped. Broken frames pass, to be dropped for their own reason.
    pub(super) fn holds_sent(&mut self, now: Now, id: PortId, header: [u8; vnet::LEN], frame: &[u8]) -> bool {
        let Ok(view) = View::parse(frame) else { return false };
        let Ok(offload) = Header::from_bytes(header).check(&view) else { return false };
        self.holds(now, id, ShapedDirection::Egress, &[IoSlice::new(frame)], &view, offload)
    }

    /// Drops a frame to a TAP that has no room for it, before the frame counts as received.
    #[cold]
    pub(super) fn drops_received(&mut self, now: Now, id: PortId, view: &View, offload: &Offload) -> bool {
        let reason = if self.is_paused(id) {
            DropReason::LabelsPending
        } else if self.shaper(id, ShapedDirection::Ingress).is_some_and(|shaper| shaper.is_full(now)) {
            DropReason::RateLimit
        } else {
            return false;
        };
        self.counters.dropped_many(reason, shaper::packets(view, offload));
        true
    }

    /// Whether a frame is queued or dropped. `view.end` is the end of the last iovec's payload.
    #[cold]
    pub(super) fn holds(
        &mut self,
        now: Now,
        id: PortId,
        direction: ShapedDirection,
        iov: &[IoSlice<'_>],
        view: &View,
        offload: Offload,
    ) -> bool {
        let Some(shaper) = self.shaper(id, direction) else { return false };
        if shaper.passes(now, view, &offload) {
            return false;
        }
        let was_empty = shaper.due().is_none();
        let dropped = match iov {
            [frame] => shaper.enqueue(now, frame, view, offload),
            _ => shaper.enqueue(now, &tap::concat(iov), view, offload),
        };
        self.counters.dropped_many(DropReason::RateLimit, dropped);
        if was_empty {
            self.schedule(id, direction);
        }
        true
    }

    /// Those rates of a TAP for which frames wait.
    pub(super) fn reached_rates(&self, now: Now, id: PortId) -> Bandwidth {
        let Some(port) = self.port(id) else { return Bandwidth::default() };
        let reached = |shaper: &Option<Shaper>| shaper.as_ref().filter(|it| it.holds_back(now)).map(|it| it.rate);
        let [egress, ingress] = port.shapers.each_ref().map(reached);
        Bandwidth { egress, ingress }
    }

    /// When the next frame may leave.
    pub(super) fn due(&self) -> Option<Now> {
        self.timers.peek().map(|Reverse((due, ..))| *due)
    }

    /// The next queue with a frame that is due. Call [`ShardShapers::schedule`] after taking its frames.
    pub(super) fn take_due(&mut self, now: Now) -> Option<(PortId, ShapedDirection)> {
        self.due().filter(|due| *due <= now)?;
        self.timers.pop().map(|Reverse((_, id, direction))| (id, direction))
    }

    pub(super) fn schedule(&mut self, id: PortId, direction: ShapedDirection) {
        let due = self.shaper(id, direction).and_then(|shaper| shaper.due());
        self.timers.extend(due.map(|due| Reverse((due, id, direction))));
    }
}
