//! Updates the NAT table from the reports of the edge process, and turns its socket errors into RSTs and ICMP errors.

use std::net::IpAddr;

use super::host_ports::{may_leave, sender_of};
use super::packet::to_edge;
use super::state::Nat;
use crate::core::balance::{GeneratedFrame, TransportPacket};
use crate::core::conntrack::FlowKey;
use crate::core::edge::flows::UdpClient;
use crate::core::edge::message::{EdgeFlowOrigin, EdgeOrder, EdgeReport, EgressFailure, IngressMapping};
use crate::core::edge::{EdgeFlowId, FIRST_INGRESS_FLOW};
use crate::core::plan::{Egress, ForwardTarget, IngressTarget, NetworkPlan};
use crate::core::stats::drops::DropReason;
use crate::core::switch::arrival::{FrameContext, FrameVerdict};
use crate::core::switch::icmp::IcmpError;
use crate::wire::frame::{View, protocol};
use crate::wire::vnet::Offload;
use crate::wire::vxlan::Vni;

impl Nat<'_> {
    /// Applies a report of the edge process to the NAT table, and sends containers the packets that follow from it,
    /// such as an RST, an ICMP error or an echo reply.
    ///
    /// The edge process outlives the daemon, so it lists its existing flows to each new daemon.
    pub(crate) fn on_edge_report(&mut self, report: EdgeReport) {
        match report {
            // What has become of an egress flow. A container's SYN is held until the edge process has connected.
            EdgeReport::Connected { flow } => self.forward_held_syn(flow),
            EdgeReport::Failed { flow, failure } => self.refuse_held_syn(flow, failure),
            // `Error` is a failure to send on this host, and `IcmpError` an error that has come from outside.
            EdgeReport::Error { flow, from, failure } => self.pass_send_failure_in(flow, from, failure),
            EdgeReport::IcmpError { flow, error } => self.pass_error_in(flow, &error),
            EdgeReport::EchoReply { flow, reply } => self.echoed(flow, &reply),
            // A connection waits for the policy's verdict on its TLS server name or HTTP host.
            EdgeReport::ServerName { flow, name } => self.on_server_name(flow, name),
            // The outside peers of these TCP connections have stopped or resumed answering.
            EdgeReport::PeerLiveness { flows, answers } => {
                for flow in flows {
                    self.on_peer_liveness(flow, answers);
                }
            }
            EdgeReport::Ended { flow } => self.end_flow(flow),

            // A new client of a published port.
            EdgeReport::Incoming { flow, listener, client, .. } => self.admit_client(flow, listener, client),

            // A flow that the edge process already has, usually from before the daemon's restart.
            EdgeReport::Known { flow, origin } => self.restore_flow(flow, origin),
            // All existing flows have been listed, so the load balancer drops the saved flows that were not among them.
            EdgeReport::Complete => {
                self.outside.complete = true;
                self.inside.balancer.all_adopted();
                self.outside.end_stranded_flows(self.plan, self.now);
            }

            // How many flows the edge process can hold.
            EdgeReport::Room { flows } => self.outside.flows.set_limit(flows as usize),
            // A quota has cost traffic: a new flow was refused, or one in use was evicted.
            EdgeReport::Full(full) => self.outside.full.push(full),

            // These do not concern NAT.
            EdgeReport::PortRoom(_) | EdgeReport::UdpDrops { .. } | EdgeReport::Echoed { .. } => {}
            EdgeReport::Hello | EdgeReport::Program { .. } | EdgeReport::Listening { .. } | EdgeReport::Shortage(_) => {
            }
        }
    }

    /// Ends a flow in the load balancer and in the NAT table.
    fn end_flow(&mut self, flow: EdgeFlowId) {
        self.close(flow);
        self.outside.flows.end(flow, self.now);
    }

    /// Enters a flow that the edge process already has into the NAT table.
    fn restore_flow(&mut self, flow: EdgeFlowId, origin: EdgeFlowOrigin) {
        match origin {
            EdgeFlowOrigin::Container { from, to, udp } => {
                let Some(vni) = Vni::new(from.vni) else { return };
                let protocol = if udp { protocol::UDP } else { protocol::TCP };
                let flow_key = FlowKey { vni, protocol, inside: from.at, outside: to };
                self.restore_egress_flow(flow, flow_key);
            }
            // A client of a published port keeps the backend that an earlier daemon has chosen for it.
            EdgeFlowOrigin::Client { placed: Some(mapping), client, listener, udp } => {
                self.restore_ingress_flow(flow, client.ip().to_canonical(), listener, mapping, udp)
            }
            // This one has no backend yet, because it has connected while no daemon ran.
            EdgeFlowOrigin::Client { listener, client, .. } => self.admit_client(flow, listener, client),
        }
    }

    /// Takes a container's flow from the edge process. If a TFTP server has begun the flow, no daemon may have checked
    /// the server's port yet.
    fn restore_egress_flow(&mut self, flow: EdgeFlowId, flow_key: FlowKey) {
        let egress = self.plan.network(flow_key.vni).and_then(with_exit);
        let from = sender_of(self.plan, &flow_key);
        let allowed = egress.is_some_and(|(_, egress)| may_leave(self.plan, egress, from, &flow_key));
        match flow.0 < FIRST_INGRESS_FLOW || allowed {
            true => self.outside.flows.restore(flow, flow_key, self.now),
            false => self.outside.orders.push(EdgeOrder::End { flow }),
        }
    }

    /// Restores the flow of an external client that was connected before this daemon started. `real_client` is
    /// its own address.
    fn restore_ingress_flow(
        &mut self,
        flow: EdgeFlowId,
        real_client: IpAddr,
        listener: u32,
        at: IngressMapping,
        udp: bool,
    ) {
        let IngressMapping { client, service, backend } = at;
        let Some(vni) = Vni::new(service.vni) else { return };
        let protocol = if udp { protocol::UDP } else { protocol::TCP };
        let flow_key = FlowKey { vni, protocol, inside: service.at, outside: client };
        // The rules may have changed meanwhile.
        if !self.plan.admits_client(&IngressTarget::of_flow(&flow_key), real_client) {
            return self.outside.orders.push(EdgeOrder::End { flow });
        }

        self.outside.flows.restore(flow, flow_key, self.now);
        self.outside.record_client(flow, &flow_key, real_client, self.now);
        if udp {
            let client = UdpClient { listener, reported_backend: Some(backend) };
            self.outside.flows.set_udp_client(flow, client);
        }

        if backend != service.at.ip() {
            self.inside.balancer.adopt(vni, protocol, (client, service.at), backend, self.now);
            self.share_backend_key(flow, &flow_key);
        }
    }

    /// The edge process has connected: forwards the container's SYN to it.
    fn forward_held_syn(&mut self, flow: EdgeFlowId) {
        let Nat { plan, now, .. } = *self;
        let Some(mut syn) = self.outside.flows.connected(flow) else { return };
        let Ok(view) = View::parse(&syn) else { return };
        let Some(flow_key) = self.outside.flows.ends(flow) else { return };
        let Some((network, egress)) = plan.network(flow_key.vni).and_then(with_exit) else { return };
        let from = ForwardTarget::Port(egress.port);
        let arrival = FrameContext { plan, network, now, from, view: &view, offload: &Offload::NONE };
        to_edge(arrival, &mut syn, egress, flow);
        self.inside.notices.push(GeneratedFrame { vni: network.vni, target: from, frame: syn });
    }

    /// The edge process could not connect: answers the held SYN with an RST or an ICMP error.
    fn refuse_held_syn(&mut self, flow: EdgeFlowId, failure: EgressFailure) {
        let syn = self.outside.flows.connected(flow);
        let vni = self.outside.flows.get(flow).map(|(flow_key, _)| flow_key.vni);
        self.outside.flows.remove(flow);
        if let (Some(syn), Some(vni)) = (syn, vni) {
            self.answer_failure(vni, &syn, failure, None);
        }
    }

    /// Sends a container an ICMP error about its last datagram or echo request, whose payload is gone.
    fn pass_send_failure_in(&mut self, flow: EdgeFlowId, from: IpAddr, failure: EgressFailure) {
        let is_udp = self.outside.flows.ends(flow).is_some_and(|flow_key| flow_key.protocol == protocol::UDP);
        let sequence = self.outside.flows.sequence(flow).to_be_bytes();
        let Some((flow_key, quoted)) = self.rebuild_packet(flow, if is_udp { &[] } else { &sequence }) else { return };
        if from.is_ipv4() != flow_key.outside.is_ipv4() {
            return; // no router answers in another family
        }

        // Errors from this host's own kernel have the destination as their source.
        let router = Some(from).filter(|from| *from != flow_key.outside.ip());
        let router = if failure == EgressFailure::Refused { Some(from) } else { router };
        self.answer_failure(flow_key.vni, &quoted, failure, router);
    }

    /// Answers a container's packet that could not reach its destination. `from` is the router
    /// outside that has reported the error, if any.
    fn answer_failure(&mut self, vni: Vni, frame: &[u8], failure: EgressFailure, from: Option<IpAddr>) {
        self.answer_with(vni, frame, |replies, arrival| match (failure, TransportPacket::read(frame, arrival.view)) {
            (EgressFailure::Silence, _) => FrameVerdict::Consumed,
            (EgressFailure::Refused, TransportPacket::Headed { segment: Some(_), .. }) => {
                replies.reset(arrival, frame, DropReason::NoBackend)
            }
            _ => replies.error_from(arrival, frame, icmp_error(failure), from),
        });
    }
}

fn with_exit(network: &NetworkPlan) -> Option<(&NetworkPlan, &Egress)> {
    Some((network, network.exit.as_deref()?))
}

fn icmp_error(failure: EgressFailure) -> IcmpError {
    match failure {
        EgressFailure::NoNetwork => IcmpError::NoRoute,
        EgressFailure::NoHost | EgressFailure::Silence => IcmpError::HostUnreachable,
        EgressFailure::Prohibited => IcmpError::Prohibited,
        EgressFailure::Refused => IcmpError::PortUnreachable,
        EgressFailure::TooBig(mtu) => IcmpError::TooBig(mtu),
        EgressFailure::HopLimit => IcmpError::TimeExceeded,
    }
}
