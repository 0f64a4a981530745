//! SNAT for processes of this host, which reach containers through the interface `vxmesh0`. Containers see the
//! gateway's address as the source.

use std::net::SocketAddr;

use super::packet::{EchoKind, inbound_key, outbound_key};
use super::state::{Nat, NatState};
use crate::core::Now;
use crate::core::balance::TransportPacket;
use crate::core::conntrack::FlowKey;
use crate::core::edge::{HOST_MAC, HOST_NEXT_HOP_MAC, HOST_TTL};
use crate::core::plan::{ForwardTarget, PortId};
use crate::core::stats::drops::DropReason;
use crate::core::switch::arrival::{FrameContext, FrameVerdict};
use crate::wire::frame::tcp::RST;
use crate::wire::frame::{View, protocol};
use crate::wire::nat::{Side, is_partial, translate};
use crate::wire::vnet::Offload;
use crate::wire::vxlan::Vni;

impl Nat<'_> {
    /// Handles a packet that the host's kernel has routed to containers.
    pub(super) fn take_from_host(
        &mut self,
        port: PortId,
        frame: &mut [u8],
        view: &View,
        offload: &Offload,
    ) -> FrameVerdict {
        if view.ttl != HOST_TTL && view.dst != HOST_NEXT_HOP_MAC {
            return FrameVerdict::Drop(DropReason::HostForwarded);
        }
        let Nat { plan, now, .. } = *self;
        let network = plan.network_at(view.destination);
        let found = network.and_then(|n| Some((n, n.subnet_of(view.destination)?)));
        let Some((network, subnet)) = found else { return FrameVerdict::Drop(DropReason::NoRoute) };
        let arrival = FrameContext { plan, network, now, from: ForwardTarget::Port(port), view, offload };
        let icmp = matches!(view.protocol, protocol::ICMP | protocol::ICMPV6);
        let vip = network.vip(view.destination).is_some();
        if network.is_gateway(view.destination) || (icmp && vip) {
            return self.inside.at_router(arrival, frame);
        }
        let headed = self.outside.ports(arrival, frame, EchoKind::Request);
        let Some((ports, segment)) = headed else {
            return FrameVerdict::Drop(DropReason::GatewayClosed);
        };
        let program = SocketAddr::new(view.source, ports.0);
        let shown = SocketAddr::new(subnet.gateway, ports.0);
        let flow_key = FlowKey { outside: shown, ..inbound_key(network.vni, view, ports) };
        let NatState { host_processes, remote_clients, .. } = self.outside;
        if !flow_key.is_connection() {
            remote_clients.forget(&flow_key);
        }
        // The kernel's RST in answer to `probe_host_process` must not hide the connection of another host's process.
        if segment.is_some_and(|tcp| tcp.flags == RST) && !host_processes.is_known(&flow_key, program) {
            return FrameVerdict::Consumed;
        }
        // Processes of other hosts appear as the gateway too. If pings share an identifier, the latest gets the
        // replies.
        let is_taken = |flow_key: &FlowKey| flow_key.is_connection() && remote_clients.has_client(flow_key, now);
        let Some(port) = host_processes.enter(flow_key, program, segment.as_ref(), now, is_taken) else {
            return FrameVerdict::Drop(DropReason::FlowClash);
        };
        let shown = SocketAddr::new(shown.ip(), port);
        translate(frame, view, is_partial(offload, view), Side::Source, shown);
        let view = &View { source: shown.ip(), ..*view };
        let verdict = self.ingress(FrameContext { view, ..arrival }, frame);
        if matches!(verdict, FrameVerdict::Reply(_)) {
            self.outside.notify_program(&mut self.inside.replies.frame, network.vni);
        }
        verdict
    }
}

impl NatState {
    /// Undoes the SNAT in a frame that the switch has written to the gateway's address. Its checksum must be complete.
    pub(super) fn notify_program(&mut self, frame: &mut [u8], vni: Vni) {
        let Ok(view) = View::parse(frame) else { return };
        let TransportPacket::Headed { ports, segment, .. } = TransportPacket::read(frame, &view) else { return };
        let flow_key = outbound_key(vni, &view, ports);
        if let Some(program) = self.host_processes.back(&flow_key, segment.as_ref(), Now::ZERO) {
            translate(frame, &view, false, Side::Destination, program);
            frame[..6].copy_from_slice(&HOST_MAC.0);
        }
    }
}
