//! Remote clients: ingress traffic that entered the routing mesh at another host. Their source address is kept, so this
//! host records the return path for the replies.

use std::net::SocketAddr;

use super::packet::{EchoKind, inbound_key};
use super::state::{Nat, NatState};
use crate::core::conntrack::{FlowKey, TcpSegment};
use crate::core::plan::ForwardTarget;
use crate::core::stats::drops::DropReason;
use crate::core::switch::arrival::{FrameContext, FrameVerdict};
use crate::wire::nat::{Side, translate};
use crate::wire::partial::looks_partial;

impl Nat<'_> {
    /// Accepts a packet that another host has routed here, or returns its verdict. External clients and containers of
    /// other networks may reach published ports. Processes of that host, which appear as the gateway, may reach any
    /// port.
    pub(crate) fn admit_remote_client(&mut self, arrival: FrameContext, frame: &mut [u8]) -> Result<(), FrameVerdict> {
        let refused = Err(FrameVerdict::Drop(DropReason::SpoofedIp));
        let FrameContext { plan, network, view, now, from, .. } = arrival;
        let (Some(egress), ForwardTarget::Vtep(vtep)) = (&network.exit, from) else { return refused };
        if view.src != network.router_mac || !egress.hosts.contains(&vtep) {
            return refused;
        }
        let headed = self.outside.ports(arrival, frame, EchoKind::Request);
        let Some((ports, segment)) = headed else { return refused };
        let program = network.is_gateway(view.source);
        let published = network.published.contains(view.destination, view.protocol, ports.1);
        let outside = !egress.rules.is_inside(view.source) || plan.is_hairpin_client(view.source, vtep);
        if !(program || published && outside) {
            return refused;
        }
        let flow_key = inbound_key(network.vni, view, ports);
        let own = ports.0;
        let balancer = &self.inside.balancer;
        let NatState { flows, remote_clients, host_processes, handshakes, .. } = self.outside;
        if !flow_key.is_connection() {
            host_processes.forget(&flow_key);
        }
        // Whether the container's replies would go to another client that entered at this host.
        let is_taken = |flow_key: &FlowKey| {
            if !flow_key.is_connection() {
                return false; // the latest ping gets the replies
            }
            flows.is_live(flow_key)
                // This host's client may not have a container yet.
                || flows.has_client(flow_key)
                || host_processes.has_client(flow_key, now)
                || handshakes.is_taken(flow_key)
                || balancer.is_taken(flow_key.vni, flow_key.protocol, (flow_key.inside, flow_key.outside), now)
        };
        let by = (vtep, own);
        if view.is_later_fragment(frame) && !remote_clients.is_known(&flow_key, by) {
            return refused;
        }
        let syn = segment.filter(TcpSegment::opens);
        // For TCP, the ingress host chooses another source port if this one is taken, and remembers it over restarts.
        // For UDP and host processes, the port is translated here.
        let port = match segment.filter(|_| !program) {
            Some(segment) => {
                let free = syn.is_none() || remote_clients.is_known(&flow_key, by) || !is_taken(&flow_key);
                (free && remote_clients.note(flow_key, by, Some(&segment), now)).then_some(own)
            }
            None => remote_clients.enter(flow_key, by, segment.as_ref(), now, is_taken),
        };
        let Some(port) = port else {
            return match syn.filter(|_| !program) {
                Some(syn) => Err(self.refuse_port(arrival, ports, &syn)),
                None => refused,
            };
        };
        let shown = FlowKey { outside: SocketAddr::new(view.source, port), ..flow_key };
        if program && (syn.is_some() || segment.is_none()) {
            // A closed connection of this host's processes would get the replies.
            self.outside.host_processes.forget(&shown);
        }
        if let Some(syn) = syn {
            self.make_room(&shown);
            if !program {
                self.outside.handshakes.call(shown, &syn, None, now);
            }
        }
        if port != own {
            let partial = looks_partial(frame, view);
            translate(frame, view, partial, Side::Source, SocketAddr::new(view.source, port));
        }
        Ok(())
    }

    /// Tells the ingress host that the source port is taken, with a challenge ACK as the container's kernel would send.
    /// See [`handshakes`](crate::core::edge::handshakes).
    fn refuse_port(&mut self, arrival: FrameContext, ports: (u16, u16), syn: &TcpSegment) -> FrameVerdict {
        if !self.inside.replies.allow_segment(arrival) {
            return FrameVerdict::Drop(DropReason::PortInUse);
        }
        self.inside.replies.write_segment(arrival, ports, syn.of_another());
        FrameVerdict::Reply(Some(DropReason::PortInUse))
    }

    /// Forgets the client's earlier connections through this host, which are over.
    fn make_room(&mut self, flow_key: &FlowKey) {
        if let Some(flow) = self.outside.flows.find(flow_key) {
            self.outside.flows.remove(flow);
        }
        self.inside.balancer.make_room(flow_key.vni, flow_key.protocol, (flow_key.inside, flow_key.outside));
    }
}
