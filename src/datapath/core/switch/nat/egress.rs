//! Egress: packets from containers to addresses outside their network. They go to the edge process, whose sockets give
//! them the host's address (SNAT). Packets to a published port of the cluster get DNAT instead.

use super::host_ports::may_leave;
use super::icmp::traffic_class;
use super::packet::{EchoKind, OutboundPacket, container, copy_with_checksum, outbound_key};
use super::state::{NAT_STARTUP_GRACE, Nat};
use super::udp_sources::relay_order;
use crate::core::balance::{OriginalDestination, TransportPacket};
use crate::core::conntrack::{FlowKey, TcpSegment};
use crate::core::edge::flows::NatFlowPhase;
use crate::core::edge::message::{EchoMessage, EdgeOrder, MAX_EGRESS_ECHO_LEN};
use crate::core::edge::proxied_tcp::ProxiedTcp;
use crate::core::edge::{EdgeFlowId, FIRST_UNPRIVILEGED_PORT};
use crate::core::plan::{Egress, ForwardTarget, IngressTarget, Neighbor};
use crate::core::policy::HTTP_PORT;
use crate::core::stats::drops::DropReason;
use crate::core::switch::arrival::{FrameContext, FrameVerdict};
use crate::core::switch::icmp::{self, IcmpError, is_link_local};
use crate::wire::fragment::{cannot_shrink, forbids_fragments};
use crate::wire::frame::protocol;
use crate::wire::vxlan::Vni;

impl Nat<'_> {
    /// Decides about a container's packet to an address outside its network: makes a router's checks, and passes TCP,
    /// UDP and ICMP on to NAT. Other protocols, and networks without egress, get an ICMP error.
    pub(crate) fn egress(&mut self, arrival: FrameContext, frame: &mut [u8]) -> FrameVerdict {
        let FrameContext { network, view, .. } = arrival;
        // `exit` is the network's egress configuration. Only this host's own containers may use it.
        let (Some(egress), ForwardTarget::Port(_)) = (&network.exit, arrival.from) else {
            // Just after a start, the edge process will be there soon. An ICMP error would abort connections that are
            // being opened, while TCP retransmits dropped segments.
            return match network.awaits_exit && arrival.now <= NAT_STARTUP_GRACE {
                true => FrameVerdict::Drop(DropReason::NoEdge),
                false => self.inside.replies.error(arrival, frame, IcmpError::NoRoute),
            };
        };

        if is_link_local(view.source) {
            return self.inside.replies.error(arrival, frame, IcmpError::BeyondScope);
        }
        // Where containers may use further source addresses, refuse one whose holder is unknown: no reply could find
        // it.
        if network.shares_addresses() && !can_be_answered(arrival) {
            return FrameVerdict::Drop(DropReason::GuardIp);
        }
        // The replies go to the known holder, which may not be the sender.
        self.inside.recheck_holder(network, view.source, arrival.now);
        if view.ttl <= 1 {
            return self.inside.replies.error(arrival, frame, IcmpError::TimeExceeded);
        }

        match view.protocol {
            protocol::TCP | protocol::UDP => self.egress_tcp_udp(arrival, frame, egress),
            protocol::ICMP | protocol::ICMPV6 if self.inside.defers_to_common() => FrameVerdict::Common,
            protocol::ICMP | protocol::ICMPV6 => self.egress_icmp(arrival, frame, egress),
            _ => self.inside.replies.error(arrival, frame, IcmpError::Prohibited),
        }
    }

    /// Decides about a container's TCP segment or UDP datagram to the outside, or a fragment of one. Traffic between
    /// containers by way of a host's published port (hairpin) is translated here. All else goes through the edge
    /// process, for which only the common shard has the flows.
    fn egress_tcp_udp(&mut self, arrival: FrameContext, frame: &mut [u8], egress: &Egress) -> FrameVerdict {
        let FrameContext { network, view, .. } = arrival;
        if TransportPacket::read(frame, view) == TransportPacket::Short {
            return FrameVerdict::Drop(arrival.malformed());
        }
        let Some((ports, segment)) = self.outside.ports(arrival, frame, EchoKind::Request) else {
            return FrameVerdict::Drop(DropReason::LostFragment);
        };

        if let Some(verdict) = self.hairpin_reply(arrival, frame) {
            return verdict;
        }
        let flow_key = outbound_key(network.vni, view, ports);
        let packet = &OutboundPacket { arrival, egress, flow_key, segment };

        if let Some(ingress) = self.direct_target(packet) {
            let verdict = self.dnat_to_published_port(arrival, frame, ingress);
            // A segment in mid-stream may belong to an egress flow, which only the common shard knows.
            let may_be_egress = self.inside.defers_to_common() && verdict.reason() == Some(DropReason::NoFlow);
            return if may_be_egress { FrameVerdict::Common } else { verdict };
        }

        if self.inside.defers_to_common() {
            return FrameVerdict::Common;
        }
        self.egress_by_edge(packet, frame)
    }

    /// The service behind the published port that a packet goes to, if this shard can send it there directly, and not
    /// through the edge process.
    #[inline]
    fn direct_target(&mut self, packet: &OutboundPacket) -> Option<IngressTarget> {
        let OutboundPacket { arrival, egress, ref flow_key, .. } = *packet;
        let target = egress.binding(flow_key.outside, flow_key.protocol)?;
        let is_same_network = target.vni == arrival.network.vni;

        // Members of an isolated network could not answer each other, so they meet in the edge process.
        if arrival.network.isolated && is_same_network {
            return None;
        }
        if target.to.is_ipv4() != flow_key.outside.is_ipv4() {
            return None;
        }
        // Replies from the same network go straight to the client, so the client's shard keeps only such flows.
        if !is_same_network && self.inside.defers_to_common() {
            return None;
        }
        if self.has_nat_flow(flow_key) || self.is_reply_to_client(packet, target.vni) { None } else { Some(target) }
    }

    /// Handles a container's packet to an outside address. It normally goes to the edge process, which proxies it
    /// through a socket of the host, in an existing NAT flow or a new one. A reply to an external client that has
    /// entered the cluster at another host goes back to that host.
    #[inline]
    fn egress_by_edge(&mut self, packet: &OutboundPacket, frame: &mut [u8]) -> FrameVerdict {
        let OutboundPacket { ref flow_key, segment, .. } = *packet;
        // The segment answers an external client's SYN, but belongs to an older connection with the same ports.
        if segment.is_some_and(|segment| self.outside.handshakes.is_of_older_connection(flow_key, &segment)) {
            return self.resolve_port_clash(packet, frame);
        }

        // A SYN or an RST may show that the container has given up an earlier connection between these ports.
        let is_syn = segment.is_some_and(|segment| segment.opens());
        if let Some(segment) = segment.filter(|segment| is_syn || segment.rst()) {
            self.end_abandoned(flow_key, &segment);
        }

        let flows = &self.outside.flows;
        let flow_and_phase = flows.find(flow_key).and_then(|flow| Some((flow, flows.get(flow)?.1)));
        match flow_and_phase {
            // A retransmitted SYN. The first one is held until the edge process has connected to the server.
            Some((_, NatFlowPhase::Connecting(_))) => FrameVerdict::Consumed,
            // A SYN that reuses the ports of a finished connection.
            Some((_, phase)) if is_syn && phase.is_over() => self.open(packet, frame),
            Some((flow, _)) => self.forward_to_edge(packet, frame, flow),
            None => self.egress_without_flow(packet, frame),
        }
    }

    /// Handles the challenge ACK (RFC 5961) with which a container answers a new client's SYN if it still has a
    /// connection between the same ports, from before the daemon's restart. The new client gets another source port.
    /// The host at which the older client has entered is unknown, so the segment goes to all hosts.
    #[inline]
    fn resolve_port_clash(&mut self, packet: &OutboundPacket, frame: &mut [u8]) -> FrameVerdict {
        self.retry_from_another_port(packet, frame);
        self.flood_reply(packet.arrival, packet.egress)
    }

    /// A packet without a NAT flow is a reply to a client of a published port, or it starts a new flow.
    #[inline]
    fn egress_without_flow(&mut self, packet: &OutboundPacket, frame: &mut [u8]) -> FrameVerdict {
        if let Some(verdict) = self.answer_client(packet, frame) {
            return verdict;
        }
        // After a restart, the daemon may not know the client or its host yet, so all hosts get the reply.
        if self.may_answer(packet) {
            return self.flood_reply(packet.arrival, packet.egress);
        }
        self.open(packet, frame)
    }

    /// Whether a packet to a published port belongs to a flow of the edge process. An egress flow may have begun before
    /// this host had heard of the port, or of the other host's address. On the direct path, its server would see
    /// another client.
    ///
    /// Only the common shard has these flows. For TCP, another shard answers `false`: its balancer refuses a
    /// segment in mid-stream, and the caller then defers. But any datagram can open a flow, so for UDP the shard asks
    /// the shared set first, which also has the flows of `is_reply_to_client`. Established direct flows never reach
    /// that set's lock.
    fn has_nat_flow(&mut self, flow_key: &FlowKey) -> bool {
        let FlowKey { vni, protocol, inside, outside } = *flow_key;
        if !self.inside.defers_to_common() {
            return self.outside.flows.is_live(flow_key);
        }
        protocol == protocol::UDP
            && self.inside.balancer.backend_of(vni, protocol, (inside, outside)).is_none()
            && self.outside.flows.is_shared_udp_flow(flow_key)
    }

    /// Whether a packet that looks like a call to a published port of the network `target_vni` is a server's reply. A
    /// client on Docker's bridge has its host's address, and its source port may happen to be published.
    fn is_reply_to_client(&mut self, packet: &OutboundPacket, target_vni: Vni) -> bool {
        let OutboundPacket { arrival, ref flow_key, segment, .. } = *packet;
        let FlowKey { vni, protocol, inside, outside } = *flow_key;
        let balancer = &self.inside.balancer;

        // Nearly all calls end at the first check. But a SIP server, for example, calls from its published port too.
        if !arrival.network.published.contains(inside.ip(), protocol, inside.port())
            || balancer.backend_of(target_vni, protocol, (inside, outside)).is_some()
        {
            return false;
        }
        // Only a SYN begins a call. Anything else needs NAT, also after the close, or if a crash has lost its path.
        if protocol == protocol::TCP {
            return segment.is_none_or(|segment| !segment.opens());
        }

        // The client has entered at another host, or here by way of a virtual IP.
        let is_reply = self.outside.remote_clients.is_live(flow_key, self.now)
            || balancer.has_open_flow(vni, protocol, (inside, outside), self.now);
        if !is_reply {
            // An expired path stays in the shared set until a purge, and would keep the call from its own shard.
            self.outside.remote_clients.forget(flow_key);
        }
        is_reply
    }

    /// Whether a container's segment may belong to an ingress connection that is older than this daemon. UDP clients
    /// repeat their requests, so only TCP needs this.
    fn may_answer(&self, packet: &OutboundPacket) -> bool {
        let OutboundPacket { arrival, ref flow_key, segment, .. } = *packet;
        let published = &arrival.network.published;
        (arrival.now <= NAT_STARTUP_GRACE || self.outside.handshakes.is_taken(flow_key))
            && segment.is_some_and(|segment| !segment.opens())
            && published.contains(flow_key.inside.ip(), flow_key.protocol, flow_key.inside.port())
    }

    /// DNAT for a container's packet to a host's published port. The packet goes directly to the service, with the
    /// container's source address. In the service's network, a container of another network counts as an external
    /// client.
    fn dnat_to_published_port(
        &mut self,
        arrival: FrameContext,
        frame: &mut [u8],
        ingress: IngressTarget,
    ) -> FrameVerdict {
        let FrameContext { plan, network, .. } = arrival;
        let IngressTarget { vni, to, .. } = ingress;

        // `there` is the service's network, and `to` the address and port behind the published port.
        let there = plan.network(vni).and_then(|there| Some((there, there.exit.as_ref()?)));
        let Some((there, egress)) = there else {
            return self.inside.replies.error(arrival, frame, IcmpError::HostUnreachable);
        };
        let len = arrival.packet_len();
        if len > usize::from(there.mtu) && !cannot_shrink(frame, arrival.view, len) {
            return self.inside.replies.error(arrival, frame, IcmpError::TooBig(there.mtu));
        }

        let called = OriginalDestination { service: there.versioned_vip(to.ip()), behind: Some(to) };
        if vni == network.vni {
            return self.inside.dnat(arrival, frame, called);
        }

        // The packet enters the other network as an external client's does: from the router's MAC and the edge's TAP.
        // If its backend is on another host, `enter_tunnel` notes the VNI, which the sender's TAP does not tell.
        frame[6..12].copy_from_slice(&there.router_mac.0);
        let from = ForwardTarget::Port(egress.port);
        let verdict = self.inside.dnat(FrameContext { network: there, from, ..arrival }, frame, called);
        self.enter_tunnel(vni, verdict)
    }

    /// Creates an egress flow for a packet that has none, if its container may reach the destination.
    fn open(&mut self, packet: &OutboundPacket, frame: &mut [u8]) -> FrameVerdict {
        let OutboundPacket { arrival, egress, flow_key, segment } = *packet;
        let is_published = egress.binding(flow_key.outside, flow_key.protocol).is_some();
        if !is_published && !may_leave(self.plan, egress, Some(arrival.from), &flow_key) {
            if segment.is_none_or(|segment| segment.opens()) {
                self.outside.flows.refuse(&flow_key);
            }
            return self.forbid(arrival, frame, egress);
        }

        match segment {
            None => self.open_udp(packet, frame),
            Some(syn) if syn.opens() => self.open_tcp(packet, frame, &syn),
            Some(_) if self.outside.complete && arrival.now > NAT_STARTUP_GRACE => {
                self.inside.replies.reset(arrival, frame, DropReason::NoFlow)
            }
            // The connection may be older than this daemon. The edge process or another host may still know it.
            Some(_) => FrameVerdict::Drop(DropReason::NoFlow),
        }
    }

    /// `None` if the container has used up its share of the NAT table, and no UDP flow gives way.
    fn add_egress_flow(&mut self, flow_key: FlowKey, phase: NatFlowPhase) -> Option<EdgeFlowId> {
        self.outside.flows.open_or_evict(flow_key, phase, self.now, &mut self.outside.orders)
    }

    /// Asks the edge process for a socket, and sends it the flow's first datagram.
    fn open_udp(&mut self, packet: &OutboundPacket, frame: &mut [u8]) -> FrameVerdict {
        let OutboundPacket { arrival, egress, flow_key, .. } = *packet;
        let Some(flow) = self.add_egress_flow(flow_key, NatFlowPhase::Open) else {
            return self.drop_egress(arrival, DropReason::EdgeFull);
        };

        self.outside.orders.push(relay_order(arrival.network, &egress.udp_sources, flow, &flow_key));
        self.forward_to_edge(packet, frame, flow)
    }

    /// Starts a container's TCP connection to the outside. Orders the edge process, which proxies it through a socket
    /// of the host, to connect to the server, and holds the container's SYN until the result is reported.
    fn open_tcp(&mut self, packet: &OutboundPacket, frame: &mut [u8], syn: &TcpSegment) -> FrameVerdict {
        let OutboundPacket { arrival, flow_key, .. } = *packet;
        // For policy rules by domain name, the edge process must read the TLS server name or the HTTP Host header.
        let needs_server_name = self.needs_server_name(packet);

        // The flow holds a copy of the SYN.
        let held_frame = copy_with_checksum(frame, arrival.view, arrival.offload);
        let Some(flow) = self.add_egress_flow(flow_key, NatFlowPhase::Connecting(held_frame)) else {
            return self.drop_egress(arrival, DropReason::EdgeFull);
        };
        if let Some(tcp) = self.outside.flows.tcp(flow) {
            *tcp = ProxiedTcp::opened_by(syn);
        }

        let order = self.connect_order(packet, flow, needs_server_name);
        self.outside.orders.push(order);
        FrameVerdict::Consumed
    }

    /// The order that makes the edge process connect to the server of `packet`.
    fn connect_order(&self, packet: &OutboundPacket, flow: EdgeFlowId, needs_server_name: bool) -> EdgeOrder {
        let OutboundPacket { egress, flow_key, .. } = *packet;
        let from = container(&flow_key);
        let to = flow_key.outside;
        // If the rules allow it, a source port below 1024 is mapped to such a port of the host.
        let is_privileged = from.at.port() < FIRST_UNPRIVILEGED_PORT && egress.rules.allow_privileged_port(to.ip());
        if needs_server_name && to.port() == HTTP_PORT {
            EdgeOrder::ConnectHttp { flow, from, to }
        } else if needs_server_name {
            EdgeOrder::ConnectTls { flow, from, to }
        } else if is_privileged {
            EdgeOrder::ConnectPrivileged { flow, from, to }
        } else {
            EdgeOrder::Connect { flow, from, to }
        }
    }

    /// Rejects a packet to a destination on the egress deny list. For other networks of the cluster, the ICMP error
    /// says that there is no route.
    fn forbid(&mut self, arrival: FrameContext, frame: &[u8], egress: &Egress) -> FrameVerdict {
        let destination = arrival.view.destination;
        if egress.rules.is_inside(destination) {
            return self.inside.replies.error(arrival, frame, IcmpError::NoRoute);
        }
        // Without an ICMP error, TCP tries again.
        if egress.rules.is_undecided(arrival.view.source, destination) {
            return FrameVerdict::Drop(DropReason::Egress);
        }
        self.drop_egress(arrival, DropReason::Egress);
        self.inside.replies.error(arrival, frame, IcmpError::Prohibited)
    }

    /// Drops an egress packet, and records its container for `status`.
    fn drop_egress(&mut self, arrival: FrameContext, reason: DropReason) -> FrameVerdict {
        self.inside.refusals.record(arrival, arrival.view.destination, reason);
        FrameVerdict::Drop(reason)
    }

    /// Handles an ICMP message to the outside, or a fragment of one. Only echo requests and "port unreachable" leave.
    fn egress_icmp(&mut self, arrival: FrameContext, frame: &[u8], egress: &Egress) -> FrameVerdict {
        let view = arrival.view;
        if let Some(verdict) = self.pass_error_out(arrival, frame) {
            return verdict;
        }
        if !view.fragment {
            return self.ping(arrival, frame, egress, &frame[view.l4..view.end]);
        }
        match self.inside.pings.reassemble(arrival, frame, MAX_EGRESS_ECHO_LEN) {
            Ok(message) => self.ping(arrival, frame, egress, &message),
            Err(verdict) => verdict,
        }
    }

    /// Handles a container's ICMP `message` to the outside, which is unfragmented or reassembled. Only echo requests
    /// may leave: the edge process is ordered to send an equal request from the host. Other types get an
    /// "administratively prohibited".
    fn ping(&mut self, arrival: FrameContext, frame: &[u8], egress: &Egress, message: &[u8]) -> FrameVerdict {
        let view = arrival.view;
        let Some((header, payload)) = message.split_first_chunk::<8>() else {
            return FrameVerdict::Drop(arrival.malformed());
        };
        let [kind, _, _, _, identifier @ .., sequence_high, sequence_low] = *header;
        let (echo_request, _) = icmp::echo_types(view.source);
        if kind != echo_request {
            return self.inside.replies.error(arrival, frame, IcmpError::Prohibited);
        }

        // The identifier takes the place of the source port.
        let flow_key = outbound_key(arrival.network.vni, view, (u16::from_be_bytes(identifier), 0));
        if !may_leave(self.plan, egress, Some(arrival.from), &flow_key) {
            return self.forbid(arrival, frame, egress);
        }
        let known = self.outside.flows.find(&flow_key);
        let Some(flow) = known.or_else(|| self.add_egress_flow(flow_key, NatFlowPhase::Open)) else {
            return self.drop_egress(arrival, DropReason::EdgeFull);
        };
        let sequence = u16::from_be_bytes([sequence_high, sequence_low]);
        // Remember the sequence number, which a later ICMP error to the container must quote.
        self.outside.flows.asked(flow, sequence);

        let to = view.destination;
        // The router counts as one hop.
        let ttl = view.ttl - 1;
        let payload = payload.to_vec();
        let request = EchoMessage { ttl, traffic_class: traffic_class(frame, view), sequence, payload };
        self.outside.orders.push(EdgeOrder::Echo { flow, to, dont_fragment: forbids_fragments(frame, view), request });
        FrameVerdict::Consumed
    }
}

/// Whether replies to a container's packet can find the container. After a restart of the daemon, the packet itself
/// shows who has a shared address.
fn can_be_answered(arrival: FrameContext) -> bool {
    let FrameContext { network, view, from, .. } = arrival;
    let sender = Neighbor { mac: view.src, target: from };
    if network.neighbor(view.source).is_none() && network.may_have(view.source, &sender) {
        network.note_holder(view.source, sender);
    }
    network.neighbor(view.source).is_some()
}
