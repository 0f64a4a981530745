//! Answers frames of `vxmesh network verify`. With them, a host checks that a network's frames
//! really are encrypted: the other host sends each frame back, sealed.

use super::arrival::{FrameContext, FrameVerdict};
use super::overlay::OverlayState;
use crate::core::stats::drops::DropReason;
use crate::wire::verify::{Kind, frame, parse};

impl OverlayState {
    /// Handles a sealed frame of `network verify`. `None` for all other frames.
    #[inline]
    pub(super) fn verify(&mut self, arrival: FrameContext, bytes: &[u8]) -> Option<FrameVerdict> {
        let FrameContext { network, view, .. } = arrival;
        match parse(network.router_mac, view, bytes)? {
            (Kind::Reply, _) => Some(FrameVerdict::Verified),
            // The rate limit is shared with ICMP errors.
            (Kind::Request, _) if !self.replies.allow(arrival) => Some(FrameVerdict::Drop(DropReason::VerifyRate)),
            (Kind::Request, mark) => {
                self.replies.frame = frame(network.router_mac, Kind::Reply, mark);
                Some(FrameVerdict::Reply(None))
            }
        }
    }
}
