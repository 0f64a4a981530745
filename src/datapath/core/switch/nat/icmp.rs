//! ICMP across the NAT (RFC 5508): echo replies and errors from outside, and containers' "port unreachable".

use std::net::{IpAddr, SocketAddr};

use super::state::Nat;
use crate::core::balance::GeneratedFrame;
use crate::core::conntrack::FlowKey;
use crate::core::edge::EdgeFlowId;
use crate::core::edge::message::{EchoMessage, EdgeOrder, MAX_ICMP_QUOTE_LEN, RelayedIcmpError};
use crate::core::frames::envelope::FrameEnvelope;
use crate::core::plan::{ForwardTarget, NetworkPlan};
use crate::core::switch::arrival::{FrameContext, FrameVerdict};
use crate::core::switch::icmp::{self, IcmpError, v4, v6};
use crate::core::switch::replies::ReplyWriter;
use crate::wire::checksum;
use crate::wire::frame::{Net, View, protocol};
use crate::wire::quote::Quote;
use crate::wire::vnet::Offload;
use crate::wire::vxlan::Vni;

impl Nat<'_> {
    /// Answers a container's echo request. `reply` has the TTL with which it arrived at the host.
    pub(super) fn echoed(&mut self, flow: EdgeFlowId, reply: &EchoMessage) {
        let Some(flow_key) = self.outside.flows.ends(flow) else { return };
        let Some(network) = self.plan.network(flow_key.vni) else { return };
        let Some(neighbor) = network.neighbor(flow_key.inside.ip()) else { return };
        let Some(hop_limit @ 1..) = reply.ttl.checked_sub(1) else { return };

        let envelope = FrameEnvelope {
            from: (network.router_mac, flow_key.outside.ip()),
            to: (neighbor.mac, flow_key.inside.ip()),
            hop_limit,
        };
        let (_, kind) = icmp::echo_types(flow_key.inside.ip());
        let [id_high, id_low] = flow_key.inside.port().to_be_bytes();
        let [sequence_high, sequence_low] = reply.sequence.to_be_bytes();

        let mut frame = Vec::new();
        icmp::write(&mut frame, &envelope, (kind, 0), [id_high, id_low, sequence_high, sequence_low], &reply.payload);
        set_traffic_class(&mut frame, reply.traffic_class);
        self.inside.notices.push(GeneratedFrame { vni: flow_key.vni, target: neighbor.target, frame });
    }

    /// Gives a container an ICMP error from outside, with its type, its code and its sender.
    pub(super) fn pass_error_in(&mut self, flow: EdgeFlowId, error: &RelayedIcmpError) {
        let RelayedIcmpError { from, kind, code, info, ref quote } = *error;
        // A redirect would change the container's routes.
        let rest = match (from, kind) {
            (IpAddr::V4(_), v4::UNREACHABLE) if code == 4 => info & 0xffff,
            (IpAddr::V4(_), v4::PARAMETER_PROBLEM) => info << 24,
            (IpAddr::V6(_), v6::TOO_BIG | v6::PARAMETER_PROBLEM) => info,
            (IpAddr::V4(_), v4::UNREACHABLE | v4::TIME_EXCEEDED) => 0,
            (IpAddr::V6(_), v6::UNREACHABLE | v6::TIME_EXCEEDED) => 0,
            _ => return,
        };

        if let Some((flow_key, packet)) = self.rebuild_packet(flow, quote)
            && from.is_ipv4() == flow_key.outside.is_ipv4()
        {
            self.answer_with(flow_key.vni, &packet, |replies, arrival| {
                replies.error_from(arrival, &packet, IcmpError::Relayed { kind, code, rest }, Some(from))
            });
        }
    }

    /// Rebuilds the UDP datagram or echo request that a local container has sent in `flow`, so that an ICMP error from
    /// outside can quote it. The original headers are gone, because the packet has left through a proxy's socket.
    /// Returns the flow's key and the frame, or `None` if the flow or its container is unknown.
    ///
    /// `quote` is what the error has quoted: the start of the UDP payload, or the echo request from its sequence number
    /// on. `inside` is the container's end of the flow, and `outside` the remote one.
    pub(super) fn rebuild_packet(&self, flow: EdgeFlowId, quote: &[u8]) -> Option<(FlowKey, Vec<u8>)> {
        let flow_key = self.outside.flows.ends(flow)?;
        let network = self.plan.network(flow_key.vni)?;

        let (inside, outside) = self.ends_before_nat(network, &flow_key)?;

        // The container must be on this host. Another host would drop the error, because it accepts packets from
        // outside addresses only for published ports.
        let sender = network.neighbor(inside.ip()).filter(|sender| matches!(sender.target, ForwardTarget::Port(_)))?;
        let envelope =
            FrameEnvelope { from: (sender.mac, inside.ip()), to: (network.router_mac, outside.ip()), hop_limit: 1 };

        let mut packet = Vec::new();
        match flow_key.protocol {
            protocol::UDP => envelope.write_datagram(&mut packet, (inside.port(), outside.port()), quote),
            protocol::ICMP | protocol::ICMPV6 => {
                write_echo_request(&mut packet, &envelope, flow_key.protocol, inside, quote);
            }
            _ => return None,
        }
        Some((flow_key, packet))
    }

    /// The source and destination with which a container has sent the packets of a flow. If it is a backend that
    /// answers a service's client, the flow has the service's virtual IP, and the load balancer knows its own address.
    fn ends_before_nat(&self, network: &NetworkPlan, flow_key: &FlowKey) -> Option<(SocketAddr, SocketAddr)> {
        let FlowKey { vni, protocol, inside, outside } = *flow_key;
        match network.vip(inside.ip()) {
            Some(_) => self.inside.balancer.as_sent(vni, &quote_of(protocol, inside, outside)),
            None => Some((inside, outside)),
        }
    }

    /// Answers a container's earlier packet with what `write` leaves in the [`ReplyWriter`].
    pub(super) fn answer_with(
        &mut self,
        vni: Vni,
        frame: &[u8],
        write: impl FnOnce(&mut ReplyWriter, FrameContext) -> FrameVerdict,
    ) {
        let Nat { plan, now, .. } = *self;
        let (Some(network), Ok(view)) = (plan.network(vni), View::parse(frame)) else { return };
        let Some(target) = network.lookup(view.src) else { return };
        let arrival = FrameContext { plan, network, now, from: target, view: &view, offload: &Offload::NONE };
        if matches!(write(&mut self.inside.replies, arrival), FrameVerdict::Reply(_)) {
            let frame = self.inside.replies.frame.clone();
            self.inside.notices.push(GeneratedFrame { vni, target, frame });
        }
    }

    /// Passes a container's ICMP "port unreachable" on to the outside sender of the refused UDP datagram, by an order
    /// to the edge process, which proxies the flow. Without the error, a DNS client would wait for its timeout before
    /// it asks the next server. `None` for all other packets.
    pub(super) fn pass_error_out(&mut self, arrival: FrameContext, frame: &[u8]) -> Option<FrameVerdict> {
        let FrameContext { network, view, .. } = arrival;
        let quote = Quote::read(frame, view)?;

        // The ICMP type and code.
        let port_unreachable = if view.net == Net::V4 { [v4::UNREACHABLE, 3] } else { [v6::UNREACHABLE, 4] };
        // A container may only refuse what was sent to itself.
        let is_own = (quote.source, quote.destination) == (view.destination, view.source);
        if !is_own || quote.protocol != protocol::UDP || !frame[view.l4..].starts_with(&port_unreachable) {
            return None;
        }

        let flow = self.flow_of_quoted_datagram(network.vni, &quote)?;

        // ICMP errors are rate-limited.
        if self.inside.replies.allow_relayed(arrival) {
            // Only the payload behind the 8 bytes of UDP header is passed on. The edge process writes new headers.
            let payload = frame.get(quote.l4 + 8..view.end).unwrap_or_default();
            let payload_start = payload[..payload.len().min(MAX_ICMP_QUOTE_LEN)].to_vec();
            self.outside.orders.push(EdgeOrder::PortUnreachable { flow, quote: payload_start });
        }
        Some(FrameVerdict::Consumed)
    }

    /// The flow in which a container has received the UDP datagram that it quotes.
    fn flow_of_quoted_datagram(&self, vni: Vni, quote: &Quote) -> Option<EdgeFlowId> {
        // If the container is a service's backend, it quotes the datagram after DNAT. The flow has the addresses from
        // before DNAT, which `as_sent` looks up.
        let (source_port, destination_port) = quote.ports;
        let received =
            (SocketAddr::new(quote.source, source_port), SocketAddr::new(quote.destination, destination_port));
        let (outside, inside) = self.inside.balancer.as_sent(vni, quote).unwrap_or(received);
        self.outside.flows.find(&FlowKey { vni, protocol: protocol::UDP, inside, outside })
    }
}

/// The addresses and ports of a packet, as the balancer looks them up.
fn quote_of(protocol: u8, from: SocketAddr, to: SocketAddr) -> Quote {
    Quote { l3: 0, l4: 0, source: from.ip(), destination: to.ip(), protocol, ports: (from.port(), to.port()) }
}

/// Writes an echo request of `sender`, whose port is the identifier. `rest` is the request from its sequence number on.
fn write_echo_request(out: &mut Vec<u8>, envelope: &FrameEnvelope, protocol: u8, sender: SocketAddr, rest: &[u8]) {
    let (echo_request, _) = icmp::echo_types(sender.ip());
    let identifier = sender.port().to_be_bytes();
    let checksum_offset = 2;
    envelope.write(out, protocol, &[&[echo_request, 0, 0, 0], &identifier, rest], checksum_offset);
}

/// The DSCP and ECN bits of a packet.
pub(super) fn traffic_class(frame: &[u8], view: &View) -> u8 {
    let ip = &frame[View::L3..];
    if view.net == Net::V4 { ip[1] } else { ip[0] << 4 | ip[1] >> 4 }
}

/// Sets these bits in a frame that [`FrameEnvelope`] has written.
fn set_traffic_class(frame: &mut [u8], class: u8) {
    let Some(ip) = frame.get_mut(View::L3..) else { return };
    match ip[0] >> 4 {
        4 => checksum::put_in_ipv4(ip, 0, u16::from_be_bytes([ip[0], class])),
        _ => ip[..2].copy_from_slice(&[0x60 | class >> 4, class << 4]),
    }
}
