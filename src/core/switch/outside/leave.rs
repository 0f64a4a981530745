//! Egress: packets from containers to addresses outside their network. They go to the edge process, whose sockets give
//! them the host's address (SNAT). Packets to a published port of the cluster get DNAT instead.

use super::packet::{Echo, Outgoing, completed, container, ends_from};
use super::state::{GRACE, Translator};
use crate::core::balance::{OriginalDestination, TransportPacket};
use crate::core::conntrack::Ends;
use crate::core::drops::Reason;
use crate::core::edge::flows::Phase;
use crate::core::edge::message::{self, Order};
use crate::core::plan::{Entrance, Exit, Neighbor, Target};
use crate::core::switch::arrival::{Arrival, Verdict};
use crate::core::switch::icmp::{self, IcmpError, is_link_local};
use crate::wire::frame::protocol;

/// The longest echo request to the outside, in bytes. Must fit into a message to the edge process.
const LONGEST: usize = message::MAX - 64;

impl Translator<'_> {
    /// Handles a packet from a container to an address outside its network.
    pub(crate) fn leave(&mut self, arrival: Arrival, frame: &mut [u8]) -> Verdict {
        let Arrival { network, view, .. } = arrival;
        let (Some(exit), Target::Port(_)) = (&network.exit, arrival.from) else {
            // The edge process will be there soon. An ICMP error would abort connections that are being opened, while
            // TCP retransmits dropped segments.
            return match network.awaits_exit && arrival.now <= GRACE {
                true => Verdict::Drop(Reason::NoEdge),
                false => self.inside.replies.error(arrival, frame, IcmpError::NoRoute),
            };
        };
        if is_link_local(view.source) {
            return self.inside.replies.error(arrival, frame, IcmpError::BeyondScope);
        }
        if network.shares_addresses() && !can_be_answered(arrival) {
            return Verdict::Drop(Reason::GuardIp);
        }
        if view.ttl <= 1 {
            return self.inside.replies.error(arrival, frame, IcmpError::TimeExceeded);
        }
        match view.protocol {
            protocol::TCP | protocol::UDP => self.leave_by_port(arrival, frame, exit),
            protocol::ICMP | protocol::ICMPV6 if self.inside.defers() => Verdict::Common,
            protocol::ICMP | protocol::ICMPV6 => self.leave_by_icmp(arrival, frame, exit),
            _ => self.inside.replies.error(arrival, frame, IcmpError::Prohibited),
        }
    }

    /// Handles a TCP segment or a UDP datagram to the outside, or a fragment of one.
    fn leave_by_port(&mut self, arrival: Arrival, frame: &mut [u8], exit: &Exit) -> Verdict {
        let Arrival { network, view, .. } = arrival;
        if TransportPacket::read(frame, view) == TransportPacket::Short {
            return Verdict::Drop(arrival.malformed());
        }
        let Some((ports, segment)) = self.outside.ports(arrival, frame, Echo::Request) else {
            return Verdict::Drop(Reason::LostFragment);
        };
        if let Some(verdict) = self.answer_itself(arrival, frame) {
            return verdict;
        }
        let ends = ends_from(network.vni, view, ports);
        let packet = &Outgoing { arrival, exit, ends, segment };
        let binding = exit.binding(ends.outside, ends.protocol);
        let same_family = |to: &Entrance| to.to.is_ipv4() == ends.outside.is_ipv4();
        // Replies from the same network go straight to the client, so the client's shard keeps such flows.
        let is_ours = |to: &Entrance| to.vni == network.vni || !self.inside.defers();
        let is_direct = |_: &Entrance| !self.stays_in_egress(&ends);
        if let Some(entrance) = binding.filter(same_family).filter(is_ours).filter(is_direct) {
            let verdict = self.call_host(arrival, frame, entrance);
            let may_be_egress = self.inside.defers() && verdict.reason() == Some(Reason::NoFlow);
            return if may_be_egress { Verdict::Common } else { verdict };
        }
        if self.inside.defers() {
            return Verdict::Common;
        }
        if segment.is_some_and(|segment| self.outside.handshakes.is_strange(&ends, &segment)) {
            self.retry_from_another_port(packet, frame);
            return self.search(arrival, exit);
        }
        let opens = segment.is_some_and(|segment| segment.opens());
        let flows = &self.outside.flows;
        match flows.find(&ends).and_then(|flow| Some((flow, flows.get(flow)?.1))) {
            Some((flow, Phase::Connecting(_))) => {
                if segment.is_some_and(|segment| segment.rst()) {
                    self.outside.flows.remove(flow);
                    self.outside.orders.push(Order::End { flow });
                }
                // Otherwise the segment is a retransmitted SYN. The first one is still held.
                Verdict::Consumed
            }
            Some((flow, phase)) if !(opens && phase.is_over()) => self.pass(packet, frame, flow),
            Some(_) => self.open(packet, frame),
            None => match self.answer_client(packet, frame) {
                Some(verdict) => verdict,
                None if self.may_answer(packet) => self.search(arrival, exit),
                None => self.open(packet, frame),
            },
        }
    }

    /// Whether a flow to a published port has an egress NAT entry: it began before this host had heard of the port,
    /// or of the other host's address. On the direct path, its server would see another client.
    ///
    /// Only the common shard has these entries. For TCP, another shard answers `false`: its balancer refuses a
    /// segment in mid-stream, and the caller then defers. But any datagram can open a flow, so for UDP the shard asks
    /// the shared set first. Established direct flows never reach that lock.
    fn stays_in_egress(&self, ends: &Ends) -> bool {
        let Ends { vni, protocol, inside, outside } = *ends;
        if !self.inside.defers() {
            return self.outside.flows.is_live(ends);
        }
        protocol == protocol::UDP
            && self.inside.balancer.backend_of(vni, protocol, (inside, outside)).is_none()
            && self.outside.flows.is_shared_udp_egress(ends)
    }

    /// Whether a container's segment may belong to an ingress connection that is older than this daemon. UDP clients
    /// repeat their requests, so only TCP needs this.
    fn may_answer(&self, packet: &Outgoing) -> bool {
        let Outgoing { arrival, ref ends, segment, .. } = *packet;
        let published = &arrival.network.published;
        (arrival.now <= GRACE || self.outside.handshakes.is_taken(ends))
            && segment.is_some_and(|segment| !segment.opens())
            && published.contains(ends.inside.ip(), ends.protocol, ends.inside.port())
    }

    /// DNAT for a container's packet to a host's published port. The packet goes directly to the service, with the
    /// container's source address. In the service's network, a container of another network counts as an external
    /// client.
    fn call_host(&mut self, arrival: Arrival, frame: &mut [u8], entrance: Entrance) -> Verdict {
        let Arrival { plan, network, .. } = arrival;
        let Entrance { vni, to, .. } = entrance;
        let there = plan.network(vni).and_then(|there| Some((there, there.exit.as_ref()?)));
        let Some((there, exit)) = there else {
            return self.inside.replies.error(arrival, frame, IcmpError::HostUnreachable);
        };
        if arrival.packet_len() > usize::from(there.mtu) {
            return self.inside.replies.error(arrival, frame, IcmpError::TooBig(there.mtu));
        }
        let called = OriginalDestination { service: there.versioned_vip(to.ip()), behind: Some(to) };
        if vni == network.vni {
            return self.inside.call(arrival, frame, called);
        }
        frame[6..12].copy_from_slice(&there.router_mac.0);
        let from = Target::Port(exit.port);
        let verdict = self.inside.call(Arrival { network: there, from, ..arrival }, frame, called);
        self.enter_tunnel(vni, verdict)
    }

    /// Creates an egress flow for a packet that has none.
    fn open(&mut self, packet: &Outgoing, frame: &mut [u8]) -> Verdict {
        let Outgoing { arrival, exit, ends, segment } = *packet;
        let published = exit.binding(ends.outside, ends.protocol).is_some();
        if !published && !exit.rules.allow(ends.outside) {
            if segment.is_none_or(|segment| segment.opens()) {
                self.outside.flows.refuse(&ends);
            }
            return self.forbid(arrival, frame, exit);
        }
        let from = container(&ends);
        let to = ends.outside;
        let Some(segment) = segment else {
            let Some(flow) = self.outside.flows.open(ends, Phase::Open) else {
                return self.keep_in(arrival, Reason::EdgeFull);
            };
            self.outside.orders.push(Order::Relay { flow, from, to });
            return self.pass(packet, frame, flow);
        };
        if !segment.opens() {
            // The connection may be older than this daemon. The edge process or another host may
            // still know it.
            return match self.outside.complete && arrival.now > GRACE {
                true => self.inside.replies.reset(arrival, frame, Reason::NoFlow),
                false => Verdict::Drop(Reason::NoFlow),
            };
        }
        let syn = completed(frame, arrival.view, arrival.offload);
        let Some(flow) = self.outside.flows.open(ends, Phase::Connecting(syn)) else {
            return self.keep_in(arrival, Reason::EdgeFull);
        };
        self.outside.orders.push(Order::Connect { flow, from, to });
        Verdict::Consumed
    }

    /// Rejects a packet to a destination on the egress deny list. For other networks of the cluster, the ICMP error
    /// says that there is no route.
    fn forbid(&mut self, arrival: Arrival, frame: &[u8], exit: &Exit) -> Verdict {
        let destination = arrival.view.destination;
        if exit.rules.is_inside(destination) {
            return self.inside.replies.error(arrival, frame, IcmpError::NoRoute);
        }
        self.keep_in(arrival, Reason::Egress);
        self.inside.replies.error(arrival, frame, IcmpError::Prohibited)
    }

    /// Drops an egress packet, and records its container for `status`.
    fn keep_in(&mut self, arrival: Arrival, reason: Reason) -> Verdict {
        self.inside.refusals.note(arrival, arrival.view.destination, reason);
        Verdict::Drop(reason)
    }

    /// Handles an ICMP message to the outside, or a fragment of one. Only echo requests may leave.
    fn leave_by_icmp(&mut self, arrival: Arrival, frame: &[u8], exit: &Exit) -> Verdict {
        let view = arrival.view;
        if !view.fragment {
            return self.ping(arrival, frame, exit, &frame[view.l4..view.end]);
        }
        match self.inside.pings.put_together(arrival, frame, LONGEST) {
            Ok(message) => self.ping(arrival, frame, exit, &message),
            Err(verdict) => verdict,
        }
    }

    /// Handles a whole ICMP message. For an echo request, the edge process sends its own instead.
    fn ping(&mut self, arrival: Arrival, frame: &[u8], exit: &Exit, message: &[u8]) -> Verdict {
        let view = arrival.view;
        let Some((header, payload)) = message.split_first_chunk::<8>() else {
            return Verdict::Drop(arrival.malformed());
        };
        let [kind, _, _, _, identifier @ .., high, low] = *header;
        if kind != icmp::echo_types(view.source).0 {
            return self.inside.replies.error(arrival, frame, IcmpError::Prohibited);
        }
        let ends = ends_from(arrival.network.vni, view, (u16::from_be_bytes(identifier), 0));
        if !exit.rules.allow(ends.outside) {
            return self.forbid(arrival, frame, exit);
        }
        let known = self.outside.flows.find(&ends);
        let Some(flow) = known.or_else(|| self.outside.flows.open(ends, Phase::Open)) else {
            return self.keep_in(arrival, Reason::EdgeFull);
        };
        let sequence = u16::from_be_bytes([high, low]);
        self.outside.flows.asked(flow, sequence);
        let (to, ttl, payload) = (view.destination, view.ttl - 1, payload.to_vec());
        self.outside.orders.push(Order::Ping { flow, to, ttl, sequence, payload });
        Verdict::Consumed
    }
}

/// Whether replies to a container's packet can find the container. After a restart of the daemon, the packet itself
/// shows who has a shared address.
fn can_be_answered(arrival: Arrival) -> bool {
    let Arrival { network, view, from, .. } = arrival;
    let sender = Neighbor { mac: view.src, target: from };
    if network.neighbor(view.source).is_none() && network.may_have(view.source, &sender) {
        network.note_holder(view.source, sender);
    }
    network.neighbor(view.source).is_some()
}
