//! Local delivery to the gateway's addresses: ping, DNS and DHCP.

use super::arrival::{FrameContext, FrameVerdict};
use super::icmp::{self, IcmpError, IcmpPeek};
use super::overlay::OverlayState;
use super::replies::router_address;
use crate::core::frames::gateway_dns;
use crate::core::plan::{ForwardTarget, PortId};
use crate::core::stats::drops::DropReason;
use crate::wire::frame::protocol;

impl OverlayState {
    /// Handles a packet to one of the virtual router's own addresses. The router answers ping from anywhere, but DNS
    /// over UDP, DHCP and fragmented pings only from this host's ports. Other protocols get a "port unreachable", and
    /// other ICMP is dropped.
    pub(super) fn at_router(&mut self, arrival: FrameContext, frame: &[u8]) -> FrameVerdict {
        if let ForwardTarget::Port(port) = arrival.from
            && let Some(verdict) = self.serve_local_port(arrival, port, frame)
        {
            return verdict;
        }

        let view = arrival.view;
        let icmp_type = icmp::peek(frame, view);
        if icmp_type == IcmpPeek::Nothing {
            // The packet is not ICMP, or is a later fragment. The error comes from the gateway of the sender's subnet.
            // A process of the host is in no subnet, so its error comes from the address that it has sent to.
            let router = router_address(arrival.network, view.source).or(Some(view.destination));
            return self.replies.error_from(arrival, frame, IcmpError::PortUnreachable, router);
        }

        let (echo_request, _) = icmp::echo_types(view.source);
        if icmp_type != IcmpPeek::Type(echo_request) {
            return FrameVerdict::Drop(DropReason::GatewayClosed);
        }
        self.answer_short_ping(arrival, frame)
    }

    /// Answers DNS, DHCP and fragmented pings. `None` for all other packets.
    #[inline]
    fn serve_local_port(&mut self, arrival: FrameContext, port: PortId, frame: &[u8]) -> Option<FrameVerdict> {
        let view = arrival.view;
        if gateway_dns::is_question(view) {
            return Some(self.dns_query(arrival, port, frame));
        }
        if let Some((_, port)) = arrival.plan.port(port)
            && let Some(verdict) = self.lease(arrival, port, frame)
        {
            return Some(verdict);
        }
        // Reassembly needs the fragments in order, as they come from a local kernel.
        if view.fragment && matches!(view.protocol, protocol::ICMP | protocol::ICMPV6) {
            return Some(self.answer_long_ping(arrival, frame));
        }
        None
    }

    /// Answers an echo request that is one packet within the network's MTU, so that the equally long reply fits too.
    #[inline]
    fn answer_short_ping(&mut self, arrival: FrameContext, frame: &[u8]) -> FrameVerdict {
        let view = arrival.view;
        if view.fragment || arrival.packet_len() > usize::from(arrival.network.mtu) {
            return FrameVerdict::Drop(DropReason::GatewayClosed);
        }

        let message = &frame[view.l4..view.end];
        // A checksum that the sender has left to offload is not complete yet, and cannot be verified.
        if arrival.offload.checksum.is_none() && !icmp::checksum_ok(frame, view, message) {
            return FrameVerdict::Drop(arrival.malformed());
        }
        self.answer_ping(arrival, message)
    }

    /// Answers a fragmented echo request to the router or to a virtual IP.
    fn answer_long_ping(&mut self, arrival: FrameContext, frame: &[u8]) -> FrameVerdict {
        match self.pings.reassemble(arrival, frame, usize::from(u16::MAX)) {
            // The reply is not fragmented: a container's kernel accepts packets above its MTU.
            Ok(message) if icmp::checksum_ok(frame, arrival.view, &message) => self.answer_ping(arrival, &message),
            Ok(_) => FrameVerdict::Drop(arrival.malformed()),
            Err(verdict) => verdict,
        }
    }

    /// Answers a whole ICMP message, if it is an echo request.
    fn answer_ping(&mut self, arrival: FrameContext, message: &[u8]) -> FrameVerdict {
        let Some((&[kind, _, _, _, rest @ ..], payload)) = message.split_first_chunk::<8>() else {
            return FrameVerdict::Drop(arrival.malformed());
        };
        let (echo, reply) = icmp::echo_types(arrival.view.source);
        if kind != echo {
            return FrameVerdict::Drop(DropReason::GatewayClosed);
        }
        let envelope = arrival.answer_from(arrival.view.destination);
        icmp::write(&mut self.replies.frame, &envelope, (reply, 0), rest, payload);
        FrameVerdict::Reply(None)
    }

    /// Checks and rate-limits a container's DNS query to the gateway. A super-frame has several: a VPN such as
    /// wireguard-go joins a client's queries for A and AAAA.
    fn dns_query(&mut self, arrival: FrameContext, port: PortId, frame: &[u8]) -> FrameVerdict {
        if !arrival.udp_checksum_ok(frame) {
            return FrameVerdict::Drop(arrival.malformed());
        }
        match self.dns_limiter.take(port, arrival.now, arrival.frames()) {
            true => FrameVerdict::Question,
            false => FrameVerdict::Drop(DropReason::QuestionRate),
        }
    }
}
