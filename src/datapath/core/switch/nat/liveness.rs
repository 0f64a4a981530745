//! Ties the two halves of a proxied TCP connection together, so that each end learns when the other is gone. The rules
//! are in [`crate::core::edge::proxied_tcp`].

use std::net::SocketAddr;

use super::state::Nat;
use crate::core::balance::{GeneratedFrame, reset};
use crate::core::conntrack::{FlowKey, TcpSegment};
use crate::core::edge::message::EdgeOrder;
use crate::core::edge::proxied_tcp::SegmentFate;
use crate::core::edge::{EDGE_FLOW_PORT, EdgeFlowId};
use crate::core::plan::ForwardTarget;
use crate::core::stats::drops::DropReason;
use crate::core::switch::arrival::FrameVerdict;
use crate::wire::frame::tcp;

impl Nat<'_> {
    /// Ends an egress connection if a SYN or an RST shows that the container has given it up.
    pub(super) fn end_abandoned(&mut self, flow_key: &FlowKey, segment: &TcpSegment) {
        let flows = &mut self.outside.flows;
        let Some(flow) = flows.find(flow_key) else { return };
        let Some(tcp) = flows.tcp(flow).filter(|tcp| tcp.is_abandoned(segment)) else { return };
        // After a close, the edge may still have data to deliver.
        if !tcp.is_closed() {
            self.outside.orders.push(EdgeOrder::End { flow });
        }
        flows.end(flow, self.now);
    }

    /// The verdict for a container's segment that the edge's kernel must not answer yet. `None` for all others.
    #[inline]
    pub(super) fn withhold(&mut self, flow: EdgeFlowId, segment: &TcpSegment) -> Option<FrameVerdict> {
        match self.outside.flows.tcp(flow)?.container_sends(segment, self.now) {
            SegmentFate::Forward => None,
            SegmentFate::ProbePeer => {
                self.outside.orders.push(EdgeOrder::ProbePeer { flow });
                Some(FrameVerdict::Consumed)
            }
            SegmentFate::AwaitPeer => Some(FrameVerdict::Consumed),
            SegmentFate::Drop => Some(FrameVerdict::Drop(DropReason::PeerSilent)),
        }
    }

    /// Records whether a flow's peer answers. If it does, the edge's kernel gets the container's keepalive.
    pub(super) fn on_peer_liveness(&mut self, flow: EdgeFlowId, answers: bool) {
        let flows = &mut self.outside.flows;
        let Some(sequence) = flows.tcp(flow).and_then(|tcp| tcp.set_peer(answers)) else { return };
        let Some(flow_key) = flows.ends(flow) else { return };
        let Some(network) = self.plan.network(flow_key.vni) else { return };
        let Some(egress) = &network.exit else { return };

        let v6 = flow_key.inside.is_ipv6();
        let ends = (SocketAddr::new(flow.address(v6), EDGE_FLOW_PORT), flow.edge(v6, true));
        // The segment lies before the window, so the kernel answers it without reading its other fields.
        let mut frame = Vec::new();
        reset::write(&mut frame, (network.router_mac, egress.mac), ends, (sequence, 0, tcp::ACK));
        self.inside.notices.push(GeneratedFrame { vni: flow_key.vni, target: ForwardTarget::Port(egress.port), frame });
    }
}
