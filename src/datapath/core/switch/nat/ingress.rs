//! Ingress: NAT for packets from the edge process, and the last step of all packets that enter a network.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::client_ports::ClientTable;
use super::packet::{container, inbound_key, translate_reply_for_edge};
use super::state::Nat;
use crate::core::balance::TransportPacket;
use crate::core::conntrack::{FlowKey, TcpSegment};
use crate::core::edge::EdgeFlowId;
use crate::core::edge::flows::UdpClient;
use crate::core::edge::message::{EdgeOrder, IngressMapping};
use crate::core::plan::{ForwardTarget, IngressTarget, NetworkPlan, PortId, hides_client};
use crate::core::stats::drops::DropReason;
use crate::core::switch::arrival::{FrameContext, FrameVerdict};
use crate::wire::frame::{Net, View, protocol};
use crate::wire::nat::{Side, is_partial, translate};
use crate::wire::vnet::Offload;
use crate::wire::vxlan::Vni;

impl Nat<'_> {
    /// Creates the ingress flow of an external client that has connected to a published port.
    pub(super) fn admit_client(&mut self, flow: EdgeFlowId, listener: u32, client: SocketAddr) {
        // A socket at a private address can have public clients too, as behind a router's port forwarding.
        let ip = client.ip().to_canonical();
        let ingress = self.plan.ingress_target(listener).filter(|target| self.plan.admits_new_client(target, ip));
        let place = ingress.and_then(|to| Some((to, self.plan.network(to.vni)?)));
        let Some((target @ IngressTarget { vni, to, udp }, network)) = place else {
            return self.outside.orders.push(EdgeOrder::End { flow });
        };

        // SNAT if the container cannot reply to the client's address.
        let shown = match network.subnet_of(to.ip()) {
            Some(subnet) if hides_client(ip, to.ip()) => self.plan.stand_in_at(&target, ip).unwrap_or(subnet.gateway),
            _ => ip,
        };

        let protocol = if udp { protocol::UDP } else { protocol::TCP };
        let outside = SocketAddr::new(shown, client.port());
        let flow_key = FlowKey { vni, protocol, inside: to, outside };
        let free_key = self.free_ingress_key(flow_key);
        if !self.outside.flows.open_ingress(flow, free_key) {
            return self.outside.orders.push(EdgeOrder::End { flow });
        }

        self.outside.record_client(flow, &free_key.unwrap_or(flow_key), ip, self.now);
        if udp {
            self.outside.flows.set_udp_client(flow, UdpClient { listener, reported_backend: None });
        }
    }

    /// Translates a packet from the edge process, and forwards it to its container.
    ///
    /// The edge process talks to containers from a network namespace of its own. There, each flow has a placeholder
    /// address that encodes the flow's id. NAT replaces the packet's source with the real outside peer, and its
    /// placeholder destination with the container or service.
    pub(super) fn take_from_edge(
        &mut self,
        port: PortId,
        frame: &mut [u8],
        view: &View,
        offload: &Offload,
    ) -> FrameVerdict {
        let Nat { plan, now, .. } = *self;
        let Some(flow) = EdgeFlowId::at(view.destination) else {
            // No placeholder: the namespace's own kernel has sent this, a router solicitation for example.
            return FrameVerdict::Consumed;
        };
        let Some(flow_key) = self.outside.flows.ends(flow) else {
            return FrameVerdict::Drop(DropReason::NoFlow);
        };
        let Some(network) = plan.network(flow_key.vni) else {
            return FrameVerdict::Drop(DropReason::NoEndpoint);
        };
        if network.outage_at(flow_key.inside.ip()).is_some() && self.follows_port(flow, network, &flow_key) {
            // The flow then leads where its port does, so the second call gets past this point.
            return match self.move_to_port_target(flow, network, &flow_key) {
                true => self.take_from_edge(port, frame, view, offload),
                false => FrameVerdict::Drop(DropReason::BackendGone),
            };
        }

        let has_partial_checksum = is_partial(offload, view);
        translate(frame, view, has_partial_checksum, Side::Source, flow_key.outside);
        translate(frame, view, has_partial_checksum, Side::Destination, flow_key.inside);
        let view = &View { source: flow_key.outside.ip(), destination: flow_key.inside.ip(), ..*view };
        let arrival = FrameContext { plan, network, now, from: ForwardTarget::Port(port), view, offload };

        // Keep the flow's state up to date.
        let segment = tcp_segment(frame, view);
        if let Some(segment) = segment
            && let Some(tcp) = self.outside.flows.tcp(flow)
        {
            tcp.edge_sends(&segment);
        } else if view.protocol == protocol::UDP {
            let is_from_container = false;
            self.outside.flows.see_datagram(flow, is_from_container, now);
        }

        let verdict = self.ingress(arrival, frame);
        let reaches_container = matches!(verdict, FrameVerdict::To(_) | FrameVerdict::Tunnel(..));
        if reaches_container {
            // The load balancer may have chosen that container just now. The edge process stores the choice, so that
            // it survives a restart of the daemon.
            let is_syn = segment.is_some_and(|segment| segment.opens());
            if self.has_new_backend(flow, frame, view, is_syn) {
                self.report_backend(flow, &flow_key, frame);
            }
        }

        // The switch's own answer, such as an RST, has the real addresses. Translate them back to those of the edge
        // process's namespace.
        if matches!(verdict, FrameVerdict::Reply(_)) {
            translate_reply_for_edge(&mut self.inside.replies.frame, &flow_key, flow);
        }
        verdict
    }

    /// Whether an external UDP client follows its published port away from a container whose host is down. A client
    /// with one socket would otherwise keep its flow to that container alive for good.
    #[cold]
    fn follows_port(&mut self, flow: EdgeFlowId, network: &NetworkPlan, flow_key: &FlowKey) -> bool {
        let Some(client) = self.outside.flows.udp_client(flow) else { return false };
        let Some(target) = self.plan.ingress_target(client.listener) else { return false };
        network.may_move_flow(flow_key.inside.ip(), target.to.ip(), self.outside.flows.has_had_reply(flow))
    }

    /// Admits an external UDP client again, as if it were new. It keeps its flow in the edge process, so none of its
    /// datagrams is lost. Returns `false` if the flow has ended instead.
    #[cold]
    fn move_to_port_target(&mut self, flow: EdgeFlowId, network: &NetworkPlan, flow_key: &FlowKey) -> bool {
        let Some(listener) = self.outside.flows.udp_client(flow).map(|client| client.listener) else { return false };
        // The edge process has chosen the flow's address family, so it cannot change.
        if self.plan.ingress_target(listener).is_none_or(|target| target.to.is_ipv4() != flow_key.inside.is_ipv4()) {
            self.outside.end_flows(vec![flow], self.now);
            return false;
        }

        let ip = match self.outside.flows.other_family_client(flow) {
            Some(ip) => ip,
            // A client that appears as the gateway needs that of the new subnet, which a loopback address gets.
            None if network.is_gateway(flow_key.outside.ip()) => Ipv4Addr::LOCALHOST.into(),
            None => flow_key.outside.ip(),
        };
        let client = SocketAddr::new(ip, flow_key.outside.port());
        self.outside.flows.remove(flow);
        self.admit_client(flow, listener, client);
        self.outside.flows.ends(flow).is_some()
    }

    /// Whether the backend to which `frame` goes may be news. An external client gets its backend with its first
    /// packet, and perhaps another with a retransmitted SYN, or with any datagram.
    #[inline]
    fn has_new_backend(&mut self, flow: EdgeFlowId, frame: &[u8], view: &View, is_syn: bool) -> bool {
        let flows = &mut self.outside.flows;
        let has_moved = |client: &mut UdpClient| client.reported_backend != current_destination(frame, view);
        flows.placed(flow, is_syn) || view.protocol == protocol::UDP && flows.udp_client(flow).is_some_and(has_moved)
    }

    /// Records that `frame` is retried at another backend, if its client is external.
    pub(crate) fn on_backend_retry(&mut self, flow_key: &FlowKey, frame: &[u8]) {
        if let Some(flow) = self.outside.flows.find(flow_key) {
            self.report_backend(flow, flow_key, frame);
        }
    }

    /// Tells the edge process which backend a client has got. The edge process reports that to the next daemon.
    fn report_backend(&mut self, flow: EdgeFlowId, flow_key: &FlowKey, frame: &[u8]) {
        let Ok(view) = View::parse(frame) else { return };
        let TransportPacket::Headed { ports, segment, .. } = TransportPacket::read(frame, &view) else { return };
        let backend = view.destination;
        let seen = FlowKey { protocol: flow_key.protocol, ..inbound_key(flow_key.vni, &view, ports) };
        self.forget_earlier_flows(ClientTable::Edge, flow_key, &seen);
        if let Some(syn) = segment.filter(TcpSegment::opens) {
            self.outside.handshakes.call(seen, &syn, Some(flow), self.now);
        }

        if let Some(client) = self.outside.flows.udp_client(flow) {
            client.reported_backend = Some(backend);
            self.share_backend_key(flow, flow_key);
        }
        let at = IngressMapping { client: flow_key.outside, service: container(flow_key), backend };
        self.outside.orders.push(EdgeOrder::Placed { flow, at });
    }

    /// Lets other shards recognize the replies to an external UDP client of a virtual IP. They come from the backend's
    /// own address, so the flow's key does not match them.
    pub(super) fn share_backend_key(&mut self, flow: EdgeFlowId, flow_key: &FlowKey) {
        let FlowKey { vni, protocol, inside, outside } = *flow_key;
        if let Some((client, backend)) = self.inside.balancer.ends_at_backend(vni, protocol, (outside, inside)) {
            self.outside.flows.share_backend_key(flow, FlowKey { vni, protocol, inside: backend, outside: client });
        }
    }

    /// Forwards a packet from outside to a container or a virtual IP. The packet already has the
    /// addresses that the container will see.
    pub(super) fn ingress(&mut self, arrival: FrameContext, frame: &mut [u8]) -> FrameVerdict {
        let FrameContext { network, view, .. } = arrival;
        frame[6..12].copy_from_slice(&network.router_mac.0);
        let verdict = match network.versioned_vip(view.destination) {
            Some(vip) => self.inside.balance(arrival, frame, vip),
            None => match network.neighbor(view.destination) {
                Some(neighbor) => {
                    self.inside.recheck_holder(network, view.destination, arrival.now);
                    frame[..6].copy_from_slice(&neighbor.mac.0);
                    FrameVerdict::To(neighbor.target)
                }
                None => {
                    self.inside.ask_for_holder(arrival);
                    FrameVerdict::Drop(DropReason::HostUnreachable)
                }
            },
        };
        self.enter_tunnel(network.vni, verdict)
    }

    /// Gives the data plane the VNI for a packet to another host: the TAP that it came from does not belong to this
    /// network.
    pub(super) fn enter_tunnel(&mut self, vni: Vni, verdict: FrameVerdict) -> FrameVerdict {
        match verdict {
            FrameVerdict::To(ForwardTarget::Vtep(vtep)) => {
                self.outside.entered = Some(vni);
                FrameVerdict::Tunnel(vtep)
            }
            _ => verdict,
        }
    }
}

/// The destination address in a frame. `view` still has the one from before the load balancer's DNAT.
#[inline]
fn current_destination(frame: &[u8], view: &View) -> Option<IpAddr> {
    const IPV4_DESTINATION: usize = View::L3 + 16;
    const IPV6_DESTINATION: usize = View::L3 + 24;
    Some(match view.net {
        Net::V4 => IpAddr::from(*frame.get(IPV4_DESTINATION..)?.first_chunk::<4>()?),
        _ => IpAddr::from(*frame.get(IPV6_DESTINATION..)?.first_chunk::<16>()?),
    })
}

/// The TCP header of a packet. `None` for other protocols, and for a later fragment.
#[inline]
fn tcp_segment(frame: &[u8], view: &View) -> Option<TcpSegment> {
    match TransportPacket::read(frame, view) {
        TransportPacket::Headed { segment, .. } => segment,
        _ => None,
    }
}
