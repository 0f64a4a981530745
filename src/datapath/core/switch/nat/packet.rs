//! Reads the flow keys of packets, and rewrites packets for the edge's namespace (SNAT and DNAT at once).

use std::net::SocketAddr;

use super::state::NatState;
use crate::core::balance::TransportPacket;
use crate::core::conntrack::{FlowKey, TcpSegment};
use crate::core::edge::fragmentation::Fragmentation;
use crate::core::edge::message::ContainerSocket;
use crate::core::edge::{self, EdgeFlowId};
use crate::core::plan::{Egress, ForwardTarget};
use crate::core::switch::arrival::FrameContext;
use crate::core::switch::icmp::{self, IcmpPeek};
use crate::core::switch::router::rewrite;
use crate::wire::fragment::forbids_fragments;
use crate::wire::frame::{Net, View, protocol};
use crate::wire::nat::{Side, translate};
use crate::wire::vnet::{self, Offload};
use crate::wire::vxlan::Vni;

/// Source and destination port, and the header of TCP.
type PortsAndSegment = ((u16, u16), Option<TcpSegment>);

/// A container's packet to the outside, or to a host process.
pub(super) struct OutboundPacket<'a> {
    pub(super) arrival: FrameContext<'a>,
    pub(super) egress: &'a Egress,
    pub(super) flow_key: FlowKey,
    pub(super) segment: Option<TcpSegment>,
}

/// The ICMP echo type that a caller expects.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EchoKind {
    Request,
    Reply,
}

impl NatState {
    /// Source and destination port of a packet. For ICMP echo, the identifier is the requester's port. Later fragments
    /// get the ports of the first.
    pub(super) fn ports(&mut self, arrival: FrameContext, frame: &[u8], echo: EchoKind) -> Option<PortsAndSegment> {
        let FrameContext { view, now, .. } = arrival;
        let Some(piece) = view.piece(frame) else { return headed(frame, view, echo) };
        let key = arrival.context().key(piece);
        if !piece.is_first() {
            return Some((self.fragments.find(view.source, &key, now)?, None));
        }
        let (ports, segment) = headed(frame, view, echo)?;
        if segment.is_none() {
            self.fragments.record(view.source, key, ports, now);
        }
        Some((ports, segment))
    }
}

/// The ports of a packet or first fragment.
fn headed(frame: &[u8], view: &View, echo: EchoKind) -> Option<PortsAndSegment> {
    if let TransportPacket::Headed { ports, segment, .. } = TransportPacket::read(frame, view) {
        return Some((ports, segment));
    }
    let (request, reply) = icmp::echo_types(view.source);
    let kind = if echo == EchoKind::Request { request } else { reply };
    let is_icmp = matches!(view.protocol, protocol::ICMP | protocol::ICMPV6);
    if !is_icmp || icmp::peek(frame, view) != IcmpPeek::Type(kind) {
        return None;
    }
    let identifier = frame.get(view.l4 + 4..view.l4 + 6)?;
    let identifier = u16::from_be_bytes([identifier[0], identifier[1]]);
    Some((if echo == EchoKind::Request { (identifier, 0) } else { (0, identifier) }, None))
}

/// The flow key of a packet from a container.
#[inline]
pub(super) fn outbound_key(vni: Vni, view: &View, ports: (u16, u16)) -> FlowKey {
    let inside = SocketAddr::new(view.source, ports.0);
    let outside = SocketAddr::new(view.destination, ports.1);
    FlowKey { vni, protocol: view.protocol, inside, outside }
}

/// The flow key of a packet to a container.
#[inline]
pub(super) fn inbound_key(vni: Vni, view: &View, ports: (u16, u16)) -> FlowKey {
    let flow_key = outbound_key(vni, view, ports);
    FlowKey { inside: flow_key.outside, outside: flow_key.inside, ..flow_key }
}

pub(super) fn container(flow_key: &FlowKey) -> ContainerSocket {
    ContainerSocket { vni: flow_key.vni.get(), at: flow_key.inside }
}

/// Translates a frame that the switch has written for the edge's namespace. Its checksum must be complete.
pub(super) fn translate_reply_for_edge(frame: &mut [u8], flow_key: &FlowKey, flow: EdgeFlowId) {
    let Ok(view) = View::parse(frame) else { return };
    let v6 = flow_key.inside.is_ipv6();
    let tcp = flow_key.protocol == protocol::TCP;
    let there = SocketAddr::new(flow.address(v6), edge::EDGE_FLOW_PORT);
    translate(frame, &view, false, Side::Source, there);
    translate(frame, &view, false, Side::Destination, flow.edge(v6, tcp));
}

/// Translates a container's packet for the edge's namespace.
pub(super) fn to_edge(arrival: FrameContext, frame: &mut [u8], egress: &Egress, flow: EdgeFlowId) {
    let FrameContext { network, view, .. } = arrival;
    let partial = arrival.is_partial(frame);
    let v6 = view.net == Net::V6;
    let tcp = view.protocol == protocol::TCP;
    let port = if tcp { edge::EDGE_FLOW_PORT } else { fragmentation(arrival, frame).source_port() };
    rewrite(frame, view, network.router_mac, egress.mac);
    let there = SocketAddr::new(flow.address(v6), port);
    translate(frame, view, partial, Side::Source, there);
    translate(frame, view, partial, Side::Destination, flow.edge(v6, tcp));
}

/// Whether the edge process may fragment a container's datagram.
fn fragmentation(arrival: FrameContext, frame: &[u8]) -> Fragmentation {
    match arrival.from {
        _ if !forbids_fragments(frame, arrival.view) => Fragmentation::Allowed,
        ForwardTarget::Port(_) => Fragmentation::Forbidden,
        // The container's host takes no ICMP error from this one, so large replies would vanish.
        ForwardTarget::Vtep(_) => Fragmentation::AsNeeded,
    }
}

/// A copy of the frame, with a partial checksum completed.
pub(super) fn copy_with_checksum(frame: &[u8], view: &View, offload: &Offload) -> Vec<u8> {
    let mut copy = frame.to_vec();
    if let Some(partial) = offload.checksum {
        vnet::complete(&mut copy, partial, view.end);
    }
    copy
}
