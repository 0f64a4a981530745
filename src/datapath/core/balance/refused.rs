//! Retries a refused flow at another backend. The server of a new container may not listen yet, and that of an old one
//! no more.
//!
//! The client notices nothing: the next backend gets the same SYN or datagram. The client gets the refusal only if all
//! backends refuse.

use std::net::{IpAddr, SocketAddr};

use super::balancer::Balancer;
use super::choose::NewFlow;
use super::context::{DnatRoute, GeneratedFrame, OriginalDestination, PacketContext, SocketPair};
use super::flow::ConntrackEntry;
use super::packet::TransportPacket;
use super::slab::FlowIndex;
use super::sweep::service;
use crate::core::Now;
use crate::core::conntrack::{FlowSide, FlowTuple};
use crate::core::frames::envelope::{DEFAULT_HOP_LIMIT, FrameEnvelope};
use crate::core::plan::{ForwardTarget, NetworkPlan, Vip};
use crate::wire::frame::{Net, View, protocol};
use crate::wire::mss;
use crate::wire::quote::Quote;
use crate::wire::vnet::Kind;

/// The maximum number of backends that are tried for one SYN or datagram.
const MAX_BACKEND_RETRIES: usize = 64;

/// A backend's "connection refused": a TCP RST, or an ICMP port unreachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackendRefusal<'a> {
    /// The protocol of the refused packet.
    pub protocol: u8,
    /// Source and destination of the backend's packets.
    pub ends: SocketPair,
    /// The sequence number of the SYN that a reset answers.
    syn: Option<u32>,
    /// The refused datagram, if the ICMP error quotes all of it.
    datagram: Option<&'a [u8]>,
}

/// A flow that was retried at another backend.
#[derive(Debug)]
pub struct RetriedFlow {
    /// Source and destination of the backend's packets, as the client knows them.
    pub ends: SocketPair,
    /// The client's SYN or datagram for the new backend. `None` if it is not known any more, so that the client has to
    /// retransmit it.
    pub notice: Option<GeneratedFrame>,
}

impl<'a> BackendRefusal<'a> {
    /// Reads a refusal. `None` for any other packet.
    pub fn read(frame: &'a [u8], view: &View) -> Option<BackendRefusal<'a>> {
        if view.protocol != protocol::TCP {
            return BackendRefusal::in_icmp(frame, view);
        }
        let TransportPacket::Headed { ports, segment: Some(segment), .. } = TransportPacket::read(frame, view) else {
            return None;
        };
        if !segment.rst() || !segment.ack() {
            return None;
        }

        let ends = (SocketAddr::new(view.source, ports.0), SocketAddr::new(view.destination, ports.1));
        let syn = Some(segment.acknowledged.wrapping_sub(1));
        Some(BackendRefusal { protocol: protocol::TCP, ends, syn, datagram: None })
    }

    fn in_icmp(frame: &'a [u8], view: &View) -> Option<BackendRefusal<'a>> {
        let port_unreachable = if view.net == Net::V4 { [3, 3] } else { [1, 4] };
        let quote = Quote::read(frame, view).filter(|quote| quote.destination == view.source)?;
        if !frame[view.l4..].starts_with(&port_unreachable) {
            return None;
        }

        let (source, destination) = quote.ports;
        let ends = (SocketAddr::new(quote.destination, destination), SocketAddr::new(quote.source, source));

        // The quote is whole if it has all that the UDP header's length field names.
        let rest = &frame[quote.l4..view.end];
        let len = rest.get(4..6).map(|len| usize::from(u16::from_be_bytes([len[0], len[1]])));
        let datagram = len.filter(|len| *len >= 8).and_then(|len| rest.get(..len));
        Some(BackendRefusal { protocol: quote.protocol, ends, syn: None, datagram })
    }

    /// Whether this is about the beginning of a flow, or about any datagram.
    fn concerns(&self, flow: &ConntrackEntry) -> bool {
        let syn = flow.syn().map(|syn| syn.sequence);
        let begins = syn.is_some_and(|syn| self.syn.is_none_or(|refused| refused == syn));
        flow.has_service() && (begins || self.protocol == protocol::UDP)
    }
}

impl Balancer {
    /// Remembers a client's SYN or first datagram to a service, in case that the backend refuses it.
    /// `message` begins with the transport's header.
    pub fn remember(&mut self, context: PacketContext, ports: (u16, u16), message: &[u8]) {
        let is_tcp = context.protocol == protocol::TCP;
        self.attempts.begin(context.tuple(ports), context.now, message, is_tcp);
    }

    /// Handles a backend's "connection refused" (TCP RST or ICMP port unreachable) by moving the flow to another
    /// backend of the service, unnoticed by the client. The caller then discards the refusal, and sends the returned
    /// frame, which repeats the client's first packet, to the new backend.
    ///
    /// Returns `None` if the client must get the refusal, for example because no backend is left.
    pub(crate) fn move_on(&mut self, network: &NetworkPlan, refused: &BackendRefusal, now: Now) -> Option<RetriedFlow> {
        let id = self.find_refused_flow(network, refused, now)?;
        let flow = self.flows.get(id)?;
        let vip = network.versioned_vip(service(network, flow)?.ip)?;

        // Retries are rate-limited for each client's TAP.
        if !self.retries.take(flow.port(), now, 1) {
            return None;
        }
        self.retry_elsewhere(network, vip, id, refused, now)
    }

    /// The load-balanced flow whose SYN or datagram its backend has refused.
    #[inline]
    fn find_refused_flow(&mut self, network: &NetworkPlan, refusal: &BackendRefusal, now: Now) -> Option<FlowIndex> {
        let tuple = FlowTuple::between(network.vni, refusal.protocol, refusal.ends);
        let opens = false; // a refusal never opens a connection
        let (id, sender) = self.live_flow(&tuple, opens, now)?;
        let flow = self.flows.get(id)?;
        if refusal.concerns(flow) && sender == FlowSide::Server { Some(id) } else { None }
    }

    /// Replaces the refused flow `id` with one to another backend of `vip`. `None` if no backend is left.
    #[inline]
    fn retry_elsewhere(
        &mut self,
        network: &NetworkPlan,
        vip: (u64, &Vip),
        id: FlowIndex,
        refused: &BackendRefusal,
        now: Now,
    ) -> Option<RetriedFlow> {
        // This flow never tries the backend again, and other flows try it last for now.
        let old_flow = self.flows.remove(id)?;
        let mut attempt = self.attempts.take(&old_flow, now);
        attempt.refused.push(old_flow.backend());
        let (refusing_backend, _) = refused.ends;
        self.backoff.record((network.vni, refused.protocol, refusing_backend), now);

        let route = self.replace_or_restore(network, vip, &old_flow, &attempt.refused, now)?;

        // If the first packet is neither stored nor quoted in the refusal, the client has to retransmit it.
        let first_packet = self.attempts.first(&attempt, refused.datagram);
        let retry_frame = first_packet.and_then(|packet| build_retry_frame(network, &old_flow, route, packet));
        // The new backend may refuse too.
        self.attempts.keep(attempt);
        Some(RetriedFlow { ends: old_flow.to_client(), notice: retry_frame })
    }

    /// Inserts a flow to a backend that is not among `refused`, in place of the removed `flow`, and returns its route.
    /// If no backend is left, puts `flow` back, since the refusal needs reverse NAT to reach the client.
    #[inline]
    fn replace_or_restore(
        &mut self,
        network: &NetworkPlan,
        vip: (u64, &Vip),
        flow: &ConntrackEntry,
        refused: &[IpAddr],
        now: Now,
    ) -> Option<DnatRoute> {
        let flows_made = self.flows.stats.made;
        let route = self.try_another(network, vip, flow, refused, now);
        match route {
            Some(_) => self.flows.stats.moved += 1,
            None => _ = self.flows.insert(flow.clone(), now),
        }
        // To the client it is still the same flow, so neither insertion counts as a new one.
        self.flows.stats.made = flows_made;
        route
    }

    fn try_another(
        &mut self,
        network: &NetworkPlan,
        vip: (u64, &Vip),
        flow: &ConntrackEntry,
        refused: &[IpAddr],
        now: Now,
    ) -> Option<DnatRoute> {
        if refused.len() > MAX_BACKEND_RETRIES {
            return None;
        }

        // Not the port of the backend that has refused, which may be a former one.
        let called = flow.to_client().0;
        let binding = network.exit.as_ref().and_then(|egress| egress.binding(called, flow.protocol));
        let behind = SocketAddr::new(vip.1.ip, binding.map_or(called.port(), |binding| binding.to.port()));
        let called = OriginalDestination { service: Some(vip), behind: Some(behind) };
        let new = NewFlow { network, now, called, opening: &flow.opening(), refused };
        self.begin(&new, flow.syn().as_ref()).ok()
    }
}

/// Builds the frame that repeats a client's SYN or first datagram to a new backend, after another has refused it.
/// `flow` is the refused flow, `route` leads to the new backend, and `message` is the client's packet from its TCP or
/// UDP header on. `None` if the client is gone.
fn build_retry_frame(
    network: &NetworkPlan,
    flow: &ConntrackEntry,
    route: DnatRoute,
    message: &[u8],
) -> Option<GeneratedFrame> {
    let client = network.client(flow.client(), flow.port())?;
    let (source_mac, receiver, (source, destination)) = match route {
        DnatRoute::Backend(backend, ends) => (client.mac, backend, ends),
        // Hairpin: the client is its own backend, and gets the frame from the router.
        DnatRoute::Back(ends) => (network.router_mac, client, ends),
    };

    // The message gets the new flow's ports, and the envelope computes its checksum.
    let kind = if flow.is_tcp() { Kind::Tcp } else { Kind::Udp };
    let checksum_at = kind.checksum_offset();
    let mut message = message.to_vec();
    message[..2].copy_from_slice(&source.port().to_be_bytes());
    message[2..4].copy_from_slice(&destination.port().to_be_bytes());
    message[checksum_at..checksum_at + 2].fill(0);

    let envelope = FrameEnvelope {
        from: (source_mac, source.ip()),
        to: (receiver.mac, destination.ip()),
        hop_limit: DEFAULT_HOP_LIMIT,
    };
    let mut frame = Vec::new();
    envelope.write(&mut frame, flow.protocol, &[&message], checksum_at);

    // The path to the new backend's host may have a lower MTU than the network: clamp a SYN's MSS to it.
    if let ForwardTarget::Vtep(vtep) = receiver.target
        && network.mtu_to(vtep) < network.mtu
        && let Ok(view) = View::parse(&frame)
    {
        let has_partial_checksum = false;
        mss::clamp(&mut frame, &view, network.mtu_to(vtep), has_partial_checksum);
    }
    Some(GeneratedFrame { vni: network.vni, target: receiver.target, frame })
}
