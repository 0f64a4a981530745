//! Reverse NAT for containers' replies: to external clients, to containers of other networks, and to host processes.

use std::net::SocketAddr;

use super::packet::{Echo, Outgoing, completed, ends_from, to_edge};
use super::state::{Outside, Translator};
use crate::core::balance::{self, GeneratedFrame, TransportPacket};
use crate::core::conntrack::Ends;
use crate::core::edge::message::Order;
use crate::core::edge::{Flow, HOST_MAC};
use crate::core::plan::Target;
use crate::core::switch::arrival::{Arrival, Verdict};
use crate::core::switch::router::rewrite;
use crate::core::switch::services::{readdress_both, turn_back};
use crate::wire::nat::{Side, translate, translate_quoted};
use crate::wire::quote::Quote;
use crate::wire::vnet::Offload;

impl Translator<'_> {
    /// Handles a container's reply to a host process or to an external client. `None` if the packet is no such reply.
    pub(crate) fn answer(&mut self, arrival: Arrival, frame: &mut [u8]) -> Option<Verdict> {
        let Arrival { network, view, .. } = arrival;
        if network.exit.is_none() {
            return self.drop_early_answer(arrival, frame);
        }
        let exit = network.exit.as_ref().filter(|_| view.ttl > 1)?;
        let (ports, segment) = self.outside.ports(arrival, frame, Echo::Reply)?;
        let ends = ends_from(network.vni, view, ports);
        let packet = &Outgoing { arrival, exit, ends, segment };
        let answer = self.answer_program(packet, frame);
        if answer.is_some() {
            return answer;
        }
        if segment.is_some_and(|segment| self.outside.handshakes.is_strange(&ends, &segment)) {
            self.retry_from_another_port(packet, frame);
            return None;
        }
        match self.outside.flows.find(&ends) {
            Some(flow) => Some(self.pass(packet, frame, flow)),
            None => self.answer_client(packet, frame).or_else(|| self.find_program(packet)),
        }
    }

    /// Undoes the SNAT of a process of this host, and forwards the reply to `vxmesh0`. `None` if the packet is no such
    /// reply.
    fn answer_program(&mut self, packet: &Outgoing, frame: &mut [u8]) -> Option<Verdict> {
        let Outgoing { arrival, exit, segment, .. } = *packet;
        let Arrival { view, now, .. } = arrival;
        if self.outside.programs.is_empty() {
            return None;
        }
        let called = self.called(packet, frame);
        let program = self.outside.programs.back(&called, segment.as_ref(), now)?;
        let partial = arrival.is_partial(frame);
        translate(frame, view, partial, Side::Source, called.inside);
        translate(frame, view, partial, Side::Destination, program);
        frame[..6].copy_from_slice(&HOST_MAC.0);
        frame[6..12].copy_from_slice(&arrival.network.router_mac.0);
        Some(Verdict::To(Target::Port(exit.host?)))
    }

    /// Handles a reply to a client of a published port. `None` if there is no such client.
    pub(super) fn answer_client(&mut self, packet: &Outgoing, frame: &mut [u8]) -> Option<Verdict> {
        if let Some(flow) = self.answers(packet, frame) {
            return Some(self.pass(packet, frame, flow));
        }
        let answer = self.answer_caller(packet.arrival, frame);
        answer.or_else(|| self.answer_by(packet, frame))
    }

    /// Forwards a container's packet to the edge process, unless the process has lost the connection.
    pub(super) fn pass(&mut self, packet: &Outgoing, frame: &mut [u8], flow: Flow) -> Verdict {
        let Outgoing { arrival, exit, segment, .. } = *packet;
        if segment.is_some() && self.outside.flows.is_lost(flow) {
            return self.reset_lost(arrival, frame, flow);
        }
        to_edge(arrival, frame, exit, flow);
        Verdict::To(Target::Port(exit.port))
    }

    /// Handles a challenge ACK: the container has a connection that is older than this daemon, with the same source
    /// address and port as a new client. Translates the new client's next SYN to another port. The edge's kernel
    /// retransmits the SYN at once (Linux 5.8 and later) when it gets the container's segment.
    pub(super) fn retry_from_another_port(&mut self, packet: &Outgoing, frame: &[u8]) {
        let Outgoing { arrival, exit, ref ends, .. } = *packet;
        let flow = self.outside.handshakes.give_up(ends);
        self.inside.balancer.make_room(ends.vni, ends.protocol, (ends.inside, ends.outside));
        let Outside { flows, visitors, .. } = self.outside;
        visitors.forget(ends);
        let Some(flow) = flow else { return };
        if !flows.rename(flow, |ends| visitors.has_client(ends, arrival.now)) {
            return self.outside.orders.push(Order::End { flow });
        }
        let mut frame = completed(frame, arrival.view, arrival.offload);
        to_edge(Arrival { offload: &Offload::NONE, ..arrival }, &mut frame, exit, flow);
        let target = Target::Port(exit.port);
        self.inside.notices.push(GeneratedFrame { vni: arrival.network.vni, target, frame });
    }

    /// Forwards a reply to the host at which its client entered.
    fn answer_by(&mut self, packet: &Outgoing, frame: &mut [u8]) -> Option<Verdict> {
        let Outgoing { arrival, ref ends, segment, .. } = *packet;
        let (vtep, port) = self.outside.visitors.back(ends, segment.as_ref(), arrival.now)?;
        let verdict = self.inside.forward(arrival, frame, Target::Vtep(vtep));
        if matches!(verdict, Verdict::To(_)) && port != ends.outside.port() {
            let client = SocketAddr::new(ends.outside.ip(), port);
            let partial = arrival.is_partial(frame);
            translate(frame, arrival.view, partial, Side::Destination, client);
        }
        Some(verdict)
    }

    /// Forwards an ICMP error about a datagram to the host at which its client entered. An RST needs no such step: it
    /// is routed like any other reply.
    pub(crate) fn tell_other_host(&mut self, arrival: Arrival, frame: &mut [u8], ends: &Ends) -> Option<Verdict> {
        let quote = Quote::read(frame, arrival.view)?;
        let (vtep, port) = self.outside.visitors.back(ends, None, arrival.now)?;
        let verdict = self.inside.forward(arrival, frame, Target::Vtep(vtep));
        if port != ends.outside.port() {
            let mut sent = (ends.outside, ends.inside);
            sent.0.set_port(port);
            translate_quoted(frame, arrival.view, &quote, sent);
        }
        Some(verdict)
    }

    /// Forwards a reply to a local container of another network, which is the client of a published port.
    fn answer_caller(&mut self, arrival: Arrival, frame: &mut [u8]) -> Option<Verdict> {
        let Arrival { plan, view, .. } = arrival;
        let home = plan.network_at(view.destination)?;
        let caller = home.neighbor(view.destination)?;
        let Target::Port(_) = caller.target else { return None };
        let ends = self.known_ends(arrival, frame)?;
        readdress_both(arrival, frame, ends);
        rewrite(frame, view, home.router_mac, caller.mac);
        Some(Verdict::To(caller.target))
    }

    /// Hairpin NAT for a reply: the container has connected to its own service through a host's published port.
    pub(super) fn answer_itself(&mut self, arrival: Arrival, frame: &mut [u8]) -> Option<Verdict> {
        let ends = self.known_ends(arrival, frame)?;
        let client = arrival.network.neighbor(ends.1.ip())?;
        (client.target == arrival.from).then(|| turn_back(arrival, frame, ends))
    }

    /// The source and destination of a backend's reply after the balancer's reverse NAT.
    fn known_ends(&mut self, arrival: Arrival, frame: &[u8]) -> Option<balance::SocketPair> {
        if !self.inside.balancer.is_busy(arrival.network) {
            return None;
        }
        self.inside.balancer.inbound(arrival.context(), &TransportPacket::read(frame, arrival.view))
    }

    /// Finds the ingress flow of a backend's reply, if the flow goes through a virtual IP.
    fn answers(&mut self, packet: &Outgoing, frame: &[u8]) -> Option<Flow> {
        if !self.inside.balancer.is_busy(packet.arrival.network) {
            return None;
        }
        let called = self.called(packet, frame);
        self.outside.flows.find(&called)
    }

    /// The flow key of a container's reply as its client sees it: with the virtual IP instead of the backend.
    fn called(&mut self, packet: &Outgoing, frame: &[u8]) -> Ends {
        match self.known_ends(packet.arrival, frame) {
            Some((inside, outside)) => Ends { inside, outside, ..packet.ends },
            None => packet.ends,
        }
    }
}
