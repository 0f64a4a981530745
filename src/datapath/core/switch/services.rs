//! Load balancing on the data path: DNAT from a virtual IP to a backend, the reverse for replies, and both for ICMP
//! errors.

use super::arrival::{FrameContext, FrameVerdict};
use super::icmp::{self, IcmpError};
use super::overlay::OverlayState;
use crate::core::balance::{DnatRoute, OriginalDestination, SocketPair, TransportPacket, Vip};
use crate::core::plan::{ForwardTarget, NetworkPlan};
use crate::core::stats::drops::DropReason;
use crate::wire::frame::{Net, View, protocol};
use crate::wire::nat::{Side, readdress, translate, translate_quoted};
use crate::wire::partial::looks_partial;
use crate::wire::quote::Quote;
use crate::wire::vxlan::Vni;

impl OverlayState {
    /// Forwards a packet for a virtual IP to its backend.
    #[inline]
    pub(super) fn balance(&mut self, arrival: FrameContext, frame: &mut [u8], versioned: (u64, &Vip)) -> FrameVerdict {
        if is_icmp(arrival.view) {
            return self.icmp_to_vip(arrival, frame);
        }
        self.dnat(arrival, frame, OriginalDestination { service: Some(versioned), behind: None })
    }

    /// Applies destination NAT to a client's packet, and forwards it. `called` is what the client has addressed: a
    /// service's virtual IP, for which the load balancer picks a backend, or a single endpoint, as behind a published
    /// port. The client must be at a TAP of this host.
    pub(super) fn dnat(
        &mut self,
        arrival: FrameContext,
        frame: &mut [u8],
        called: OriginalDestination,
    ) -> FrameVerdict {
        let ForwardTarget::Port(port) = arrival.from else {
            // The packet has come from a VTEP. DNAT must happen on the client's own host, which alone sees the replies,
            // and a VTEP outside the cluster does not do it.
            return self.replies.error(arrival, frame, IcmpError::HostUnreachable);
        };

        let packet = TransportPacket::read(frame, arrival.view);
        let flows_created_before = self.balancer.stats().made;
        let route = self.balancer.outbound(arrival.context(), called, port, &packet);
        let has_created_flow = self.balancer.stats().made > flows_created_before;
        self.keep_for_retry(arrival, frame, packet, has_created_flow);

        // `ends` are the packet's source and destination after NAT.
        match route {
            Ok(DnatRoute::Backend(neighbor, ends)) => {
                let verdict = self.forward(arrival, frame, neighbor.target);
                if matches!(verdict, FrameVerdict::To(_)) {
                    // Rewrite the destination MAC and the addresses only now: an ICMP error quotes the original packet.
                    frame[..6].copy_from_slice(&neighbor.mac.0);
                    rewrite_tuple(arrival, frame, ends);
                }
                verdict
            }
            // The client is its own backend, so the packet goes back out of the port at which it has come in.
            Ok(DnatRoute::Back(ends)) => hairpin(arrival, frame, ends),
            Err(reason) => self.refuse(arrival, frame, reason),
        }
    }

    /// Keeps a SYN, or the packet that has just created a flow, so that it can go to another backend if the chosen one
    /// refuses it. Of TCP only the header is kept, and of UDP the whole datagram.
    #[inline]
    fn keep_for_retry(&mut self, arrival: FrameContext, frame: &[u8], packet: TransportPacket, has_created_flow: bool) {
        let TransportPacket::Headed { ports, segment, .. } = packet else { return };
        if has_created_flow || segment.is_some_and(|segment| segment.opens()) {
            let View { l4, payload, end, .. } = *arrival.view;
            let message = if segment.is_some() { l4..payload } else { l4..end };
            self.balancer.remember(arrival.context(), ports, &frame[message]);
        }
    }

    /// Drops a packet. For some reasons, the client gets a reset or an ICMP error.
    fn refuse(&mut self, arrival: FrameContext, frame: &[u8], reason: DropReason) -> FrameVerdict {
        let is_tcp = arrival.view.protocol == protocol::TCP;
        match reason {
            DropReason::NoFlow | DropReason::NoBackend if is_tcp => self.replies.reset(arrival, frame, reason),
            DropReason::NoBackend | DropReason::VipTransport => self.unreachable(arrival, frame, reason),
            _ => FrameVerdict::Drop(reason),
        }
    }

    fn unreachable(&mut self, arrival: FrameContext, frame: &[u8], reason: DropReason) -> FrameVerdict {
        match self.replies.error(arrival, frame, IcmpError::PortUnreachable) {
            FrameVerdict::Reply(_) => FrameVerdict::Reply(Some(reason)),
            _ => FrameVerdict::Drop(reason),
        }
    }

    /// Handles an ICMP message to a virtual IP. The router answers pings. Errors go to the backend
    /// whose packet they quote.
    fn icmp_to_vip(&mut self, arrival: FrameContext, frame: &mut [u8]) -> FrameVerdict {
        let view = arrival.view;
        if view.fragment || !icmp::is_error(frame, view) {
            return self.at_router(arrival, frame);
        }

        // The error must be about a reply that its sender has got from the virtual IP.
        let stray = FrameVerdict::Drop(DropReason::StrayError);
        let Some(quote) = Quote::read(frame, view) else { return stray };
        if quote.source != view.destination || quote.destination != view.source {
            return stray;
        }

        // `sent` is that reply's source and destination before NAT, so its source is the backend.
        let Some(sent) = self.balancer.as_sent(arrival.network.vni, &quote) else { return stray };
        let Some(backend) = arrival.network.neighbor(sent.0.ip()) else { return stray };

        // A container that is its own backend gets the error back from the router.
        let is_hairpin = backend.target == arrival.from;
        let verdict = match is_hairpin {
            true => FrameVerdict::To(arrival.from),
            false => self.forward(arrival, frame, backend.target),
        };
        if matches!(verdict, FrameVerdict::To(_)) {
            frame[..6].copy_from_slice(&backend.mac.0);
            if is_hairpin {
                frame[6..12].copy_from_slice(&arrival.network.router_mac.0);
            }
            readdress_error(frame, view, &quote, sent);
        }
        verdict
    }

    /// Whether frames between endpoints of this network need [`OverlayState::translate`].
    #[inline]
    pub(super) fn is_served(&self, network: &NetworkPlan) -> bool {
        network.has_servers() || self.balancer.is_busy(network)
    }

    /// Translates a frame from one endpoint to another, if the frame belongs to a flow.
    #[inline(never)]
    pub(super) fn translate(&mut self, arrival: FrameContext, frame: &mut [u8], target: ForwardTarget) {
        if let ForwardTarget::Port(port) = arrival.from
            && !is_icmp(arrival.view)
            && let packet = TransportPacket::read(frame, arrival.view)
            && let Some(ends) = self.balancer.direct(arrival.context(), port, &packet)
        {
            rewrite_tuple(arrival, frame, ends);
        } else if matches!(target, ForwardTarget::Port(_)) || is_icmp(arrival.view) {
            self.reverse_nat(arrival, frame);
        }
    }

    /// Reverse NAT: gives a backend's reply to a container of this host the addresses and ports that the container
    /// expects. ICMP errors get those of the quoted packet's sender.
    #[inline(never)]
    pub(super) fn reverse_nat(&mut self, arrival: FrameContext, frame: &mut [u8]) {
        let FrameContext { network, view, .. } = arrival;
        // Skip the lookup if the load balancer can have no flow on this network.
        if !self.balancer.is_busy(network) {
            return;
        }

        if !is_icmp(view) {
            let packet = TransportPacket::read(frame, view);
            if let Some(ends) = self.balancer.inbound(arrival.context(), &packet) {
                rewrite_tuple(arrival, frame, ends);
                // The reply now comes from the address that the client has called, so its source MAC is the router's.
                if ends.0.ip() != view.source {
                    frame[6..12].copy_from_slice(&network.router_mac.0);
                }
            }
            return;
        }

        // Only the other end and the router may send errors about the packet.
        let Some(quote) = Quote::read(frame, view) else { return };
        let is_honest =
            quote.source == view.destination && (view.source == quote.destination || network.is_gateway(view.source));
        if !is_honest {
            return;
        }

        // `sent` is the quoted packet's source and destination before NAT. If the destination address is the same, only
        // the quote changes. Otherwise the error's own header must change too.
        let Some(sent) = self.balancer.as_sent(network.vni, &quote) else { return };
        if sent.1.ip() == quote.destination {
            return translate_quoted(frame, view, &quote, sent);
        }
        frame[6..12].copy_from_slice(&network.router_mac.0);
        readdress_error(frame, view, &quote, sent);
    }

    /// Restores a frame as the container had sent it to a virtual IP. `None` if the frame was not
    /// translated.
    pub(super) fn as_sent(&self, vni: Vni, frame: &[u8], view: &View) -> Option<Vec<u8>> {
        let TransportPacket::Headed { ports, .. } = TransportPacket::read(frame, view) else { return None };
        let quote = Quote {
            l3: View::L3,
            l4: view.l4,
            source: view.source,
            destination: view.destination,
            protocol: view.protocol,
            ports,
        };
        let (source, destination) = self.balancer.as_sent(vni, &quote)?;

        let mut sent = frame.to_vec();
        let partial = looks_partial(frame, view);
        translate(&mut sent, view, partial, Side::Source, source);
        translate(&mut sent, view, partial, Side::Destination, destination);
        Some(sent)
    }
}

fn is_icmp(view: &View) -> bool {
    match view.net {
        Net::V4 => view.protocol == protocol::ICMP,
        _ => view.protocol == protocol::ICMPV6,
    }
}

/// Gives a packet a new source and destination.
pub(super) fn rewrite_tuple(arrival: FrameContext, frame: &mut [u8], (source, destination): SocketPair) {
    let view = arrival.view;
    let partial = arrival.is_partial(frame);
    let sides = [
        (Side::Source, view.source, view.ports.0, source),
        (Side::Destination, view.destination, view.ports.1, destination),
    ];
    for (side, ip, port, new) in sides {
        // Nearly always, one address is all that changes.
        if port != new.port() {
            translate(frame, view, partial, side, new);
        } else if ip != new.ip() {
            readdress(frame, view, partial, side, new.ip());
        }
    }
}

/// Rewrites an ICMP error and its quoted packet to the addresses and ports that the packet's sender knows.
fn readdress_error(frame: &mut [u8], view: &View, quote: &Quote, sent: SocketPair) {
    translate_quoted(frame, view, quote, sent);
    readdress(frame, view, false, Side::Source, sent.1.ip());
    readdress(frame, view, false, Side::Destination, sent.0.ip());
}

/// Hairpin NAT: sends a packet back to its container, which is both client and backend.
pub(super) fn hairpin(arrival: FrameContext, frame: &mut [u8], ends: SocketPair) -> FrameVerdict {
    rewrite_tuple(arrival, frame, ends);
    frame[..6].copy_from_slice(&arrival.view.src.0);
    frame[6..12].copy_from_slice(&arrival.network.router_mac.0);
    FrameVerdict::To(arrival.from)
}
