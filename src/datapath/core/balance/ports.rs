//! Source port translation: gives each connection of a client its own port at the backend. See the [module](super).

use std::net::SocketAddr;

use super::balancer::Balancer;
use super::context::{PacketContext, SocketPair};
use super::direct_clients::DirectClient;
use super::flow::{ConntrackEntry, FlowOrigin};
use super::packet::TransportPacket;
use super::slab::FlowIndex;
use crate::core::Now;
use crate::core::conntrack::{FlowSide, FlowTuple, TcpSegment};
use crate::core::plan::schedule::mix;
use crate::core::plan::{ForwardTarget, PortId};
use crate::wire::frame::protocol;

/// The maximum number of ports that are tried if the client's own is taken.
const MAX_SOURCE_PORT_TRIES: u64 = 64;
/// Ports below this need CAP_NET_BIND_SERVICE. Some servers trust them, so translation keeps a port on its side of this
/// line.
const PRIVILEGED_PORTS_END: u16 = 1024;
/// The start of Linux's default `ip_local_port_range`. Ports below clash less often.
const EPHEMERAL_PORTS_START: u16 = 32_768;

impl Balancer {
    /// Tracks a packet that the container at the TAP `port` sends straight to another endpoint's own address.
    ///
    /// If clients also reach that endpoint by a virtual IP or a published port (it is a "server"), a direct flow and a
    /// load-balanced one could arrive there with the same tuple. Tracking both lets the later one get another source
    /// port. Returns the source and destination after NAT, or `None` if the packet passes unchanged.
    pub fn direct(&mut self, context: PacketContext, port: PortId, packet: &TransportPacket) -> Option<SocketPair> {
        let PacketContext { network, now, addresses: (_, destination), .. } = context;
        let TransportPacket::Headed { ports, segment, .. } = packet else { return None };
        // A TCP SYN may open a flow, and so may any packet of another protocol.
        let opens = segment.as_ref().is_none_or(TcpSegment::opens);

        if let Some((id, sender)) = self.live_flow(&context.tuple(*ports), opens, now) {
            let ends = self.flows.get(id).filter(|_| sender == FlowSide::Client)?.to_backend();
            self.flows.see(id, sender, segment.as_ref(), now);
            return Some(ends);
        }

        // Only at a server can a direct flow and a translated one claim the same source port.
        if !network.is_server(destination) {
            return None;
        }
        if opens {
            return self.open_direct(context, port, *ports, segment.as_ref());
        }

        // A TCP segment in mid-stream cannot change its source port any more, so it passes unchanged.
        if let Some(segment) = segment {
            self.reserve_port_in_use(context, port, *ports, segment);
        }
        None
    }

    /// Gives an entry to the direct connection of a TCP segment in mid-stream, so that no load-balanced flow takes its
    /// source port.
    #[inline]
    fn reserve_port_in_use(&mut self, context: PacketContext, port: PortId, ports: (u16, u16), segment: &TcpSegment) {
        let PacketContext { network, now, addresses: (source, _), .. } = context;
        let (source_port, destination_port) = ports;
        // What looks like one server's reply to another gets none, since that would cost an entry for each client.
        let is_reply = source_port < EPHEMERAL_PORTS_START
            && destination_port >= EPHEMERAL_PORTS_START
            && network.is_server(source);
        if is_reply || segment.rst() {
            return;
        }

        if let Some(id) = self.pick_up(&context.opening(port, ports), now) {
            self.flows.see(id, FlowSide::Client, Some(segment), now);
        }
    }

    /// Tracks a direct TCP connection whose SYN this table has not seen, so that no other flow takes
    /// its port. It began before `kill -9`, or before its server joined a service.
    fn pick_up(&mut self, opening: &FlowOrigin, now: Now) -> Option<FlowIndex> {
        let server = SocketAddr::new(opening.called, opening.ports.1);
        let mut flow = ConntrackEntry::new(opening, server, 0, now).of_kind(false, None);
        flow.state.establish();
        if !self.is_free(&flow, now) || !self.pickup_limiter.take(opening.port?, now, 1) {
            return None;
        }
        self.remove_colliding(&flow);
        self.flows.insert(flow, now).ok()
    }

    /// Handles a challenge ACK, which shows that an untracked connection has the source port of a container's new flow.
    /// The flow is removed, and the retransmitted SYN gets another port. Returns whether the segment was such an ACK.
    pub(super) fn yield_port_if_challenged(
        &mut self,
        context: PacketContext,
        id: FlowIndex,
        segment: &TcpSegment,
    ) -> bool {
        let Some(flow) = self.flows.get(id) else { return false };
        if !flow.is_challenged_by(segment) || flow.is_hairpin() {
            return false;
        }

        // Go on only for a container at the flow's own TAP. External clients get another port from `edge::handshakes`.
        let client = context.network.neighbor(flow.client()).map(|client| client.target);
        let Some(port) = flow.port().filter(|port| client == Some(ForwardTarget::Port(*port))) else {
            return false;
        };

        let (client, server) = flow.to_backend();
        // An untranslated segment reaches the client as it is, and its kernel sorts it out.
        if flow.to_client() == (server, client) {
            return false;
        }

        // Track the older connection in the flow's place, as one without NAT, so that its port counts as taken.
        let direct = PacketContext { addresses: (client.ip(), server.ip()), ..context };
        self.flows.remove(id);
        self.pick_up(&direct.opening(port, (client.port(), server.port())), context.now);
        true
    }

    fn open_direct(
        &mut self,
        context: PacketContext,
        port: PortId,
        ports: (u16, u16),
        segment: Option<&TcpSegment>,
    ) -> Option<SocketPair> {
        let PacketContext { network, now, addresses: (client, called), protocol } = context;
        if protocol == protocol::TCP {
            self.direct_clients.record(DirectClient { vni: network.vni, client, server: called }, now);
        }

        let opening = context.opening(port, ports);
        let flow = ConntrackEntry::new(&opening, SocketAddr::new(called, ports.1), 0, now);
        let mut flow = flow.of_kind(false, None);

        // UDP has no TIME-WAIT, so a direct flow needs an entry only if it collides with a live one.
        let matters = protocol == protocol::TCP || !self.is_free(&flow, now);
        if !matters || !self.new_flow_limiter.take(port, now, 1) || !self.allocate_source_port(&mut flow, true, now) {
            return None;
        }

        let ends = flow.to_backend();
        let id = self.flows.insert(flow, now).ok()?;
        self.flows.see(id, FlowSide::Client, segment, now);
        Some(ends)
    }

    /// Finds a source port that makes the flow's tuples unique: the client's own, or with `others` another one. `false`
    /// if there is none.
    pub(super) fn allocate_source_port(&mut self, flow: &mut ConntrackEntry, others: bool, now: Now) -> bool {
        let own = flow.ports().0;
        let start = mix(self.seed ^ u64::from(own));
        // SCTP's checksum covers the ports and all data, and is not computed here.
        let others = if others && flow.protocol != protocol::SCTP { MAX_SOURCE_PORT_TRIES } else { 0 };
        let others = (0..others).map(|n| other_port(own, mix(start ^ n)));
        for port in std::iter::once(own).chain(others) {
            flow.set_nat_source_port(port);
            if self.is_free(flow, now) {
                self.remove_colliding(flow);
                return true;
            }
        }
        false
    }

    /// Whether no other flow holds either of this flow's tuples.
    pub(super) fn is_free(&self, flow: &ConntrackEntry, now: Now) -> bool {
        flow.original_tuple() != flow.reply_tuple()
            && self.may_take_tuple(flow, &flow.original_tuple(), now)
            && self.may_take_tuple(flow, &flow.reply_tuple(), now)
    }

    /// Whether no flow holds `tuple`, or only one that is over and gives way to `flow`.
    #[inline]
    fn may_take_tuple(&self, flow: &ConntrackEntry, tuple: &FlowTuple, now: Now) -> bool {
        let Some(holder) = self.flows.find(tuple).and_then(|(id, _)| self.flows.get(id)) else { return true };

        // A client may reuse a port in TIME-WAIT for the same destination, because its sequence numbers and timestamps
        // continue. For another destination, both start elsewhere.
        let is_same_destination = holder.original_tuple() == flow.original_tuple();
        holder.is_expired(now) || holder.state.is_closed() && (is_same_destination || !holder.state.is_time_wait())
    }

    /// Removes the flows that hold this flow's tuples. [`Balancer::is_free`] must have allowed it.
    pub(super) fn remove_colliding(&mut self, flow: &ConntrackEntry) {
        for tuple in [flow.original_tuple(), flow.reply_tuple()] {
            if let Some((id, _)) = self.flows.find(&tuple) {
                self.expire(id);
            }
        }
    }
}

/// A translated source port for a client that uses `own`.
fn other_port(own: u16, random: u64) -> u16 {
    let range = if own < PRIVILEGED_PORTS_END {
        PRIVILEGED_PORTS_END / 2..PRIVILEGED_PORTS_END
    } else {
        PRIVILEGED_PORTS_END..EPHEMERAL_PORTS_START
    };
    range.start + (random % range.len() as u64) as u16
}
