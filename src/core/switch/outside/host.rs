//! SNAT for processes of this host, which reach containers through the interface `vxmesh0`. Containers see the
//! gateway's address as the source.

use std::net::SocketAddr;

use super::packet::{Echo, ends_from, ends_to};
use super::state::{Outside, Translator};
use crate::core::Now;
use crate::core::balance::TransportPacket;
use crate::core::conntrack::Ends;
use crate::core::drops::Reason;
use crate::core::edge::{HOST_MAC, HOST_NEXT_HOP_MAC, HOST_TTL};
use crate::core::plan::{PortId, Target};
use crate::core::switch::arrival::{Arrival, Verdict};
use crate::wire::frame::tcp::RST;
use crate::wire::frame::{View, protocol};
use crate::wire::nat::{Side, is_partial, translate};
use crate::wire::vnet::Offload;
use crate::wire::vxlan::Vni;

impl Translator<'_> {
    /// Handles a packet that the host's kernel has routed to containers.
    pub(super) fn take_from_host(&mut self, port: PortId, frame: &mut [u8], view: &View, offload: &Offload) -> Verdict {
        if view.ttl != HOST_TTL && view.dst != HOST_NEXT_HOP_MAC {
            return Verdict::Drop(Reason::HostForwarded);
        }
        let Translator { plan, now, .. } = *self;
        let network = plan.network_at(view.destination);
        let found = network.and_then(|n| Some((n, n.subnet_of(view.destination)?)));
        let Some((network, subnet)) = found else { return Verdict::Drop(Reason::NoRoute) };
        let arrival = Arrival { plan, network, now, from: Target::Port(port), view, offload };
        let icmp = matches!(view.protocol, protocol::ICMP | protocol::ICMPV6);
        let vip = network.vip(view.destination).is_some();
        if network.is_gateway(view.destination) || (icmp && vip) {
            return self.inside.at_router(arrival, frame);
        }
        let headed = self.outside.ports(arrival, frame, Echo::Request);
        let Some((ports, segment)) = headed else {
            return Verdict::Drop(Reason::GatewayClosed);
        };
        let program = SocketAddr::new(view.source, ports.0);
        let shown = SocketAddr::new(subnet.gateway, ports.0);
        let ends = Ends { outside: shown, ..ends_to(network.vni, view, ports) };
        let Outside { programs, visitors, .. } = self.outside;
        if !ends.is_connection() {
            visitors.forget(&ends);
        }
        // The kernel's RST in answer to `find_program` must not hide the connection of another host's process.
        if segment.is_some_and(|tcp| tcp.flags == RST) && !programs.is_known(&ends, program) {
            return Verdict::Consumed;
        }
        // Processes of other hosts appear as the gateway too. If pings share an identifier, the latest gets the
        // replies.
        let is_taken = |ends: &Ends| ends.is_connection() && visitors.has_client(ends, now);
        let Some(port) = programs.enter(ends, program, segment.as_ref(), now, is_taken) else {
            return Verdict::Drop(Reason::FlowClash);
        };
        let shown = SocketAddr::new(shown.ip(), port);
        translate(frame, view, is_partial(offload, view), Side::Source, shown);
        let view = &View { source: shown.ip(), ..*view };
        let verdict = self.enter(Arrival { view, ..arrival }, frame);
        if matches!(verdict, Verdict::Reply(_)) {
            self.outside.notify_program(&mut self.inside.replies.frame, network.vni);
        }
        verdict
    }
}

impl Outside {
    /// Undoes the SNAT in a frame that the switch has written to the gateway's address. Its checksum must be complete.
    pub(super) fn notify_program(&mut self, frame: &mut [u8], vni: Vni) {
        let Ok(view) = View::parse(frame) else { return };
        let TransportPacket::Headed { ports, segment, .. } = TransportPacket::read(frame, &view) else { return };
        let ends = ends_from(vni, &view, ports);
        if let Some(program) = self.programs.back(&ends, segment.as_ref(), Now::ZERO) {
            translate(frame, &view, false, Side::Destination, program);
            frame[..6].copy_from_slice(&HOST_MAC.0);
        }
    }
}
