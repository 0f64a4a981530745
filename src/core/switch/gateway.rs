//! Local delivery to the gateway's addresses: ping, DNS and DHCP.

use super::arrival::{Arrival, Verdict};
use super::icmp::{self, IcmpError, Seen};
use super::inside::Inside;
use super::replies::router_address;
use crate::core::dns::gateway;
use crate::core::drops::Reason;
use crate::core::plan::{PortId, Target};
use crate::wire::frame::protocol;

impl Inside {
    /// Handles a packet to one of the router's own addresses. The router answers ping, DNS over UDP and DHCP, and
    /// nothing else.
    pub(super) fn at_router(&mut self, arrival: Arrival, frame: &[u8]) -> Verdict {
        let (network, view) = (arrival.network, arrival.view);
        if let Target::Port(port) = arrival.from {
            if gateway::is_question(view) {
                return self.question(arrival, port, frame);
            }
            if let Some((_, port)) = arrival.plan.port(port)
                && let Some(verdict) = self.lease(arrival, port, frame)
            {
                return verdict;
            }
            if view.fragment && matches!(view.protocol, protocol::ICMP | protocol::ICMPV6) {
                return self.answer_long_ping(arrival, frame);
            }
        }
        let seen = icmp::seen(frame, view);
        if seen == Seen::Nothing {
            // Programs of the host are in no subnet.
            let router = router_address(network, view.source).or(Some(view.destination));
            return self.replies.error_from(arrival, frame, IcmpError::PortUnreachable, router);
        }
        let (echo, _) = icmp::echo_types(view.source);
        let whole = !view.fragment && arrival.packet_len() <= usize::from(network.mtu);
        if seen != Seen::Type(echo) || !whole {
            return Verdict::Drop(Reason::GatewayClosed);
        }
        let message = &frame[view.l4..view.end];
        if arrival.offload.checksum.is_none() && !icmp::checksum_ok(frame, view, message) {
            return Verdict::Drop(arrival.malformed());
        }
        self.answer_ping(arrival, message)
    }

    /// Answers a fragmented echo request to the router or to a virtual IP.
    fn answer_long_ping(&mut self, arrival: Arrival, frame: &[u8]) -> Verdict {
        match self.pings.put_together(arrival, frame, usize::from(u16::MAX)) {
            // The reply is not fragmented: a container's kernel accepts packets above its MTU.
            Ok(message) if icmp::checksum_ok(frame, arrival.view, &message) => self.answer_ping(arrival, &message),
            Ok(_) => Verdict::Drop(arrival.malformed()),
            Err(verdict) => verdict,
        }
    }

    /// Answers a whole ICMP message, if it is an echo request.
    fn answer_ping(&mut self, arrival: Arrival, message: &[u8]) -> Verdict {
        let Some((&[kind, _, _, _, rest @ ..], payload)) = message.split_first_chunk::<8>() else {
            return Verdict::Drop(arrival.malformed());
        };
        let (echo, reply) = icmp::echo_types(arrival.view.source);
        if kind != echo {
            return Verdict::Drop(Reason::GatewayClosed);
        }
        let envelope = arrival.answer_from(arrival.view.destination);
        icmp::write(&mut self.replies.frame, &envelope, (reply, 0), rest, payload);
        Verdict::Reply(None)
    }

    /// Checks and rate-limits a container's DNS query to the gateway.
    fn question(&mut self, arrival: Arrival, port: PortId, frame: &[u8]) -> Verdict {
        let Arrival { offload, now, .. } = arrival;
        if offload.gso.is_some() {
            return Verdict::Drop(Reason::GatewayClosed); // no resolver does that
        }
        if !arrival.udp_is_sound(frame) {
            return Verdict::Drop(arrival.malformed());
        }
        match self.questions.take(port, now, 1) {
            true => Verdict::Question,
            false => Verdict::Drop(Reason::QuestionRate),
        }
    }
}
