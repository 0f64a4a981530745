//! The switch's input and output: a frame's context, and the verdict.

use std::net::IpAddr;

use crate::core::Now;
use crate::core::balance::PacketContext;
use crate::core::frames::envelope::{DEFAULT_HOP_LIMIT, FrameEnvelope};
use crate::core::frames::gateway_dns;
use crate::core::plan::{ForwardTarget, NetworkPlan, Plan};
use crate::core::stats::drops::DropReason;
use crate::wire::frame::View;
use crate::wire::nat::is_partial;
use crate::wire::vnet::Offload;
use crate::wire::{checksum, partial};

/// What to do with a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameVerdict {
    /// Drop the frame, and count the reason.
    Drop(DropReason),
    /// Drop the frame without counting it: the router has handled it.
    Consumed,
    /// Send the frame to this target. The switch may have rewritten its headers in place.
    To(ForwardTarget),
    /// Send the frame to this VTEP, as a frame of the network [`NatState::entered`](super::NatState::entered).
    /// Only frames of the edge process and of the host get this verdict.
    Tunnel(IpAddr),
    /// Send a copy to each of [`Switch::targets`](super::Switch::targets).
    Flood,
    /// The switch of the common shard must decide. The frame is unchanged.
    Common,
    /// The frame is the answer to a frame of `network verify`.
    Verified,
    /// The frame is a DNS query to the gateway; see [`crate::core::frames::gateway_dns`].
    Question,
    /// Send [`Switch::reply`](super::Switch::reply) to the sender, and drop the frame. If there is a reason, count it.
    Reply(Option<DropReason>),
}

impl FrameVerdict {
    /// Why the frame is dropped, if it counts as dropped.
    pub fn reason(self) -> Option<DropReason> {
        match self {
            FrameVerdict::Drop(reason) | FrameVerdict::Reply(Some(reason)) => Some(reason),
            _ => None,
        }
    }
}

/// A frame's headers, origin and network.
#[derive(Clone, Copy, Debug)]
pub(super) struct FrameContext<'a> {
    pub(super) plan: &'a Plan,
    pub(super) network: &'a NetworkPlan,
    pub(super) now: Now,
    pub(super) from: ForwardTarget,
    pub(super) view: &'a View,
    pub(super) offload: &'a Offload,
}

impl<'a> FrameContext<'a> {
    /// Length of the IP packet in bytes; for a super-frame, of its longest segment.
    #[inline]
    pub(super) fn packet_len(&self) -> usize {
        self.offload.packet_len(self.view)
    }

    /// The number of frames on the wire, after segmentation.
    #[inline]
    pub(super) fn frames(&self) -> u32 {
        let payload = self.view.end - self.view.payload;
        self.offload.gso.map_or(1, |gso| payload.div_ceil(usize::from(gso.size.max(1))) as u32)
    }

    /// Whether the transport checksum is partial. `frame` must not have changed since it arrived.
    #[inline]
    pub(super) fn is_partial(&self, frame: &[u8]) -> bool {
        match self.from {
            ForwardTarget::Port(_) => is_partial(self.offload, self.view),
            ForwardTarget::Vtep(_) => partial::looks_partial(frame, self.view),
        }
    }

    #[inline]
    pub(super) fn context(&self) -> PacketContext<'a> {
        let FrameContext { network, now, view, .. } = *self;
        let addresses = (view.source, view.destination);
        PacketContext { network, now, addresses, protocol: view.protocol }
    }

    /// The drop reason for malformed contents.
    pub(super) fn malformed(&self) -> DropReason {
        match self.from {
            ForwardTarget::Port(_) => DropReason::Malformed,
            ForwardTarget::Vtep(_) => DropReason::InnerMalformed,
        }
    }

    /// Whether an unfragmented UDP datagram has a partial checksum, a correct one, or none.
    pub(super) fn udp_checksum_ok(&self, frame: &[u8]) -> bool {
        let view = self.view;
        let datagram = gateway_dns::datagram(frame, view);
        if self.offload.checksum.is_some() || datagram[6..8] == [0, 0] {
            return true;
        }
        let pseudo = checksum::pseudo_header(view.addresses(frame), view.protocol, datagram.len());
        checksum::fold(pseudo + checksum::sum(datagram)) == 0xffff
    }

    /// The headers of the router's reply from `source` to the sender.
    pub(super) fn answer_from(&self, source: IpAddr) -> FrameEnvelope {
        let to = (self.view.src, self.view.source);
        FrameEnvelope { from: (self.network.router_mac, source), to, hop_limit: DEFAULT_HOP_LIMIT }
    }
}
