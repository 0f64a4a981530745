//! L2 forwarding: looks up a unicast frame's destination MAC in the plan and the FDB.

use super::arrival::{FrameContext, FrameVerdict};
use super::overlay::OverlayState;
use crate::core::plan::{ForwardTarget, NetworkPlan};
use crate::core::stats::drops::DropReason;
use crate::wire::frame::View;

impl OverlayState {
    /// Forwards a unicast frame from a container within its network.
    #[inline]
    pub(super) fn bridge(&mut self, arrival: FrameContext, frame: &mut [u8]) -> FrameVerdict {
        match self.fdb_lookup(arrival.network, arrival.view.dst, arrival.now) {
            Some(target) if self.is_served(arrival.network) => self.forward_with_nat(arrival, frame, target),
            Some(target) => self.forward(arrival, frame, target),
            None if arrival.network.foreign.is_empty() => FrameVerdict::Drop(DropReason::UnknownUnicast),
            None => self.flood.foreign(arrival.network),
        }
    }

    /// As [`OverlayState::forward`], on a network with services or published ports.
    #[inline(never)] // out of the way of other networks
    fn forward_with_nat(&mut self, arrival: FrameContext, frame: &mut [u8], target: ForwardTarget) -> FrameVerdict {
        let verdict = self.forward(arrival, frame, target);
        if verdict == FrameVerdict::To(target) {
            self.translate(arrival, frame, target);
        }
        verdict
    }
}

/// Delivers a unicast frame from another host, if its receiver is on this host.
#[inline]
pub(super) fn deliver(network: &NetworkPlan, view: &View) -> FrameVerdict {
    match network.lookup(view.dst) {
        Some(target @ ForwardTarget::Port(_)) => FrameVerdict::To(target),
        _ => FrameVerdict::Drop(DropReason::NotHere),
    }
}
