//! Answers frames of `vxmesh network verify`. With them, a host checks that an encrypted network
//! really is encrypted: the other host sends each frame back, sealed.

use super::arrival::{Arrival, Verdict};
use super::inside::Inside;
use crate::core::drops::Reason;
use crate::wire::verify::{Kind, frame, parse};

impl Inside {
    /// Handles a frame of `network verify`. `None` for all other frames.
    #[inline]
    pub(super) fn verify(&mut self, arrival: Arrival, bytes: &[u8]) -> Option<Verdict> {
        let Arrival { network, view, .. } = arrival;
        network.encrypted.as_ref()?;
        match parse(network.router_mac, view, bytes)? {
            (Kind::Reply, _) => Some(Verdict::Verified),
            // The rate limit is shared with ICMP errors.
            (Kind::Request, _) if !self.replies.allow(arrival) => Some(Verdict::Drop(Reason::VerifyRate)),
            (Kind::Request, mark) => {
                self.replies.frame = frame(network.router_mac, Kind::Reply, mark);
                Some(Verdict::Reply(None))
            }
        }
    }
}
