//! L2 forwarding: looks up a unicast frame's destination MAC in the plan and the FDB.

use super::arrival::{Arrival, Verdict};
use super::inside::Inside;
use crate::core::drops::Reason;
use crate::core::plan::{Network, Target};
use crate::wire::frame::View;

impl Inside {
    /// Forwards a unicast frame from a container within its network.
    #[inline]
    pub(super) fn bridge(&mut self, arrival: Arrival, frame: &mut [u8]) -> Verdict {
        match self.locate(arrival.network, arrival.view.dst, arrival.now) {
            Some(target) if self.is_served(arrival.network) => self.forward_served(arrival, frame, target),
            Some(target) => self.forward(arrival, frame, target),
            None if arrival.network.foreign.is_empty() => Verdict::Drop(Reason::UnknownUnicast),
            None => self.flood.foreign(arrival.network),
        }
    }

    /// As [`Inside::forward`], on a network with services or published ports.
    #[inline(never)] // out of the way of other networks
    fn forward_served(&mut self, arrival: Arrival, frame: &mut [u8], target: Target) -> Verdict {
        let verdict = self.forward(arrival, frame, target);
        if verdict == Verdict::To(target) {
            self.translate(arrival, frame, target);
        }
        verdict
    }
}

/// Delivers a unicast frame from another host, if its receiver is on this host.
#[inline]
pub(super) fn deliver(network: &Network, view: &View) -> Verdict {
    match network.lookup(view.dst) {
        Some(target @ Target::Port(_)) => Verdict::To(target),
        _ => Verdict::Drop(Reason::NotHere),
    }
}
