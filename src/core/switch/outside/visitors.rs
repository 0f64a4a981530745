//! Remote clients: ingress traffic that entered the routing mesh at another host. Their source address is kept, so this
//! host records the return path for the replies.

use std::net::SocketAddr;

use super::packet::{Echo, ends_to};
use super::state::{Outside, Translator};
use crate::core::conntrack::{Ends, Segment};
use crate::core::drops::Reason;
use crate::core::plan::Target;
use crate::core::switch::arrival::{Arrival, Verdict};
use crate::wire::nat::{Side, translate};
use crate::wire::partial::looks_partial;

impl Translator<'_> {
    /// Accepts a packet that another host has routed here, or returns its verdict. External clients and containers of
    /// other networks may reach published ports. Processes of that host, which appear as the gateway, may reach any
    /// port.
    pub(crate) fn visits(&mut self, arrival: Arrival, frame: &mut [u8]) -> Result<(), Verdict> {
        let refused = Err(Verdict::Drop(Reason::SpoofedIp));
        let Arrival { plan, network, view, now, from, .. } = arrival;
        let (Some(exit), Target::Vtep(vtep)) = (&network.exit, from) else { return refused };
        if view.src != network.router_mac || !exit.hosts.contains(&vtep) {
            return refused;
        }
        let headed = self.outside.ports(arrival, frame, Echo::Request);
        let Some((ports, segment)) = headed else { return refused };
        let program = network.is_gateway(view.source);
        let published = network.published.contains(view.destination, view.protocol, ports.1);
        let outside = !exit.rules.is_inside(view.source) || plan.is_caller(view.source, vtep);
        if !(program || published && outside) {
            return refused;
        }
        let ends = ends_to(network.vni, view, ports);
        let own = ports.0;
        let balancer = &self.inside.balancer;
        let Outside { flows, visitors, programs, handshakes, .. } = self.outside;
        if !ends.is_connection() {
            programs.forget(&ends);
        }
        // Whether the container's replies would go to another client that entered at this host.
        let is_taken = |ends: &Ends| {
            if !ends.is_connection() {
                return false; // the latest ping gets the replies
            }
            flows.is_live(ends)
                // This host's client may not have a container yet.
                || flows.has_client(ends)
                || programs.has_client(ends, now)
                || handshakes.is_taken(ends)
                || balancer.is_taken(ends.vni, ends.protocol, (ends.inside, ends.outside), now)
        };
        let by = (vtep, own);
        if view.is_later_fragment(frame) && !visitors.is_known(&ends, by) {
            return refused;
        }
        let syn = segment.filter(Segment::opens);
        // For TCP, the ingress host chooses another source port if this one is taken, and remembers it over restarts.
        // For UDP and host processes, the port is translated here.
        let port = match segment.filter(|_| !program) {
            Some(segment) => {
                let free = syn.is_none() || visitors.is_known(&ends, by) || !is_taken(&ends);
                (free && visitors.note(ends, by, Some(&segment), now)).then_some(own)
            }
            None => visitors.enter(ends, by, segment.as_ref(), now, is_taken),
        };
        let Some(port) = port else {
            return match syn.filter(|_| !program) {
                Some(syn) => Err(self.refuse_port(arrival, ports, &syn)),
                None => refused,
            };
        };
        let shown = Ends { outside: SocketAddr::new(view.source, port), ..ends };
        if program && (syn.is_some() || segment.is_none()) {
            // A closed connection of this host's processes would get the replies.
            self.outside.programs.forget(&shown);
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
    fn refuse_port(&mut self, arrival: Arrival, ports: (u16, u16), syn: &Segment) -> Verdict {
        if !self.inside.replies.allow_segment(arrival) {
            return Verdict::Drop(Reason::PortInUse);
        }
        self.inside.replies.write_segment(arrival, ports, syn.of_another());
        Verdict::Reply(Some(Reason::PortInUse))
    }

    /// Forgets the client's earlier connections through this host, which are over.
    fn make_room(&mut self, ends: &Ends) {
        if let Some(flow) = self.outside.flows.find(ends) {
            self.outside.flows.remove(flow);
        }
        self.inside.balancer.make_room(ends.vni, ends.protocol, (ends.inside, ends.outside));
    }
}
