//! Ingress: NAT for packets from the edge process, and the last step of all packets that enter a network.

use super::packet::{container, ends_to, for_edge};
use super::state::Translator;
use crate::core::balance::TransportPacket;
use crate::core::conntrack::{Ends, Segment};
use crate::core::drops::Reason;
use crate::core::edge::Flow;
use crate::core::edge::message::{Order, Placement};
use crate::core::plan::{PortId, Target};
use crate::core::switch::arrival::{Arrival, Verdict};
use crate::wire::frame::View;
use crate::wire::nat::{Side, is_partial, translate};
use crate::wire::vnet::Offload;
use crate::wire::vxlan::Vni;

impl Translator<'_> {
    /// Handles a packet from the edge process.
    pub(super) fn take_from_edge(&mut self, port: PortId, frame: &mut [u8], view: &View, offload: &Offload) -> Verdict {
        let Translator { plan, now, .. } = *self;
        let Some(flow) = Flow::at(view.destination) else {
            // The kernel in the edge's namespace sends router solicitations and multicast reports.
            return Verdict::Consumed;
        };
        let Some(ends) = self.outside.flows.ends(flow) else {
            return Verdict::Drop(Reason::NoFlow);
        };
        let Some(network) = plan.network(ends.vni) else {
            return Verdict::Drop(Reason::NoEndpoint);
        };
        let partial = is_partial(offload, view);
        translate(frame, view, partial, Side::Source, ends.outside);
        translate(frame, view, partial, Side::Destination, ends.inside);
        let view = &View { source: ends.outside.ip(), destination: ends.inside.ip(), ..*view };
        let arrival = Arrival { plan, network, now, from: Target::Port(port), view, offload };
        let packet = TransportPacket::read(frame, view);
        let opens = matches!(packet, TransportPacket::Headed { segment: Some(tcp), .. } if tcp.opens());
        let verdict = self.enter(arrival, frame);
        if matches!(verdict, Verdict::To(_) | Verdict::Tunnel(..)) && self.outside.flows.placed(flow, opens) {
            self.note_place(flow, &ends, frame);
        }
        if matches!(verdict, Verdict::Reply(_)) {
            for_edge(&mut self.inside.replies.frame, &ends, flow);
        }
        verdict
    }

    /// Records that `frame` is retried at another backend, if its client is external.
    pub(crate) fn note_move(&mut self, ends: &Ends, frame: &[u8]) {
        if let Some(flow) = self.outside.flows.find(ends) {
            self.note_place(flow, ends, frame);
        }
    }

    /// Tells the edge process which backend a client has got. The edge process reports that to the next daemon.
    fn note_place(&mut self, flow: Flow, ends: &Ends, frame: &[u8]) {
        let Ok(view) = View::parse(frame) else { return };
        let TransportPacket::Headed { ports, segment, .. } = TransportPacket::read(frame, &view) else { return };
        let backend = view.destination;
        let seen = Ends { protocol: ends.protocol, ..ends_to(ends.vni, &view, ports) };
        self.outside.visitors.forget(&seen);
        if let Some(syn) = segment.filter(Segment::opens) {
            self.outside.handshakes.call(seen, &syn, Some(flow), self.now);
        }
        let at = Placement { client: ends.outside, service: container(ends), backend };
        self.outside.orders.push(Order::Placed { flow, at });
    }

    /// Forwards a packet from outside to a container or a virtual IP. The packet already has the
    /// addresses that the container will see.
    pub(super) fn enter(&mut self, arrival: Arrival, frame: &mut [u8]) -> Verdict {
        let Arrival { network, view, .. } = arrival;
        frame[6..12].copy_from_slice(&network.router_mac.0);
        let verdict = match network.versioned_vip(view.destination) {
            Some(vip) => self.inside.balance(arrival, frame, vip),
            None => match network.neighbor(view.destination) {
                Some(neighbor) => {
                    frame[..6].copy_from_slice(&neighbor.mac.0);
                    Verdict::To(neighbor.target)
                }
                None => {
                    self.inside.ask_for_holder(arrival);
                    Verdict::Drop(Reason::HostUnreachable)
                }
            },
        };
        self.enter_tunnel(network.vni, verdict)
    }

    /// Gives the data plane the VNI for a packet to another host: the TAP that it came from does not belong to this
    /// network.
    pub(super) fn enter_tunnel(&mut self, vni: Vni, verdict: Verdict) -> Verdict {
        match verdict {
            Verdict::To(Target::Vtep(vtep)) => {
                self.outside.entered = Some(vni);
                Verdict::Tunnel(vtep)
            }
            _ => verdict,
        }
    }
}
