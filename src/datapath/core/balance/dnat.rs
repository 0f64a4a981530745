//! DNAT for services: finds the flow of each packet, and the addresses that the switch must write into it.

use super::balancer::{Balancer, FragmentTranslation};
use super::context::{DnatRoute, OriginalDestination, PacketContext, SocketPair};
use super::flow::ConntrackEntry;
use super::packet::TransportPacket;
use super::slab::FlowIndex;
use super::sweep::FlowFate;
use crate::core::conntrack::{FlowSide, FlowTuple, TcpSegment};
use crate::core::plan::{Neighbor, PortId};
use crate::core::stats::drops::DropReason;
use crate::wire::frame::IpFragment;
use crate::wire::quote::Quote;
use crate::wire::vxlan::Vni;

impl Balancer {
    /// Load-balances (DNAT) a packet that the container at the TAP `port` sends to a service's virtual IP, or to a
    /// host's published port. Finds or opens its flow, and returns the next hop with the addresses after NAT. `called`
    /// describes the destination before NAT.
    ///
    /// # Errors
    /// Why the packet is dropped.
    pub fn outbound(
        &mut self,
        context: PacketContext,
        called: OriginalDestination,
        port: PortId,
        packet: &TransportPacket,
    ) -> Result<DnatRoute, DropReason> {
        let (ports, segment, fragment) = match packet {
            TransportPacket::Headed { ports, segment, piece: fragment } => (*ports, segment.as_ref(), *fragment),
            TransportPacket::Later(fragment) => return self.route_later_fragment(context, *fragment),
            TransportPacket::Short => return Err(DropReason::Malformed),
            TransportPacket::Other => return Err(DropReason::VipTransport),
        };
        if ports.0 == 0 || ports.1 == 0 {
            return Err(DropReason::PortZero);
        }

        let route = self.find_or_open(context, called, port, ports, segment)?;

        // Later fragments have no ports, so remember the route of the first fragment for them.
        if let Some(fragment) = fragment {
            let treatment = FragmentTranslation::Out(route);
            self.fragments.record(context.addresses.0, context.key(fragment), treatment, context.now);
        }
        Ok(route)
    }

    /// Returns the DNAT for a client's packet from the TAP `port` to a service or a published port: that of its known
    /// flow, or else of a new one. `ports` are the packet's source and destination port.
    #[inline]
    fn find_or_open(
        &mut self,
        context: PacketContext,
        called: OriginalDestination,
        port: PortId,
        ports: (u16, u16),
        segment: Option<&TcpSegment>,
    ) -> Result<DnatRoute, DropReason> {
        let tuple = context.tuple(ports);
        let vip_version = called.service.map_or(0, |(vip_version, _)| vip_version);
        if let Some(route) = self.route_known_flow(context, vip_version, port, &tuple, segment)? {
            return Ok(route);
        }
        self.open(context, called, port, ports, segment)
    }

    /// Routes a packet that the container at the TAP `port` sends to a service or published port, if it belongs to a
    /// tracked flow, and updates that flow. `None` means that the packet must start a new flow.
    ///
    /// `version` is the current version of the virtual IP, which changes with the service. `DnatRoute::Back` is the
    /// hairpin route: back to the sending container, which is its own backend.
    fn route_known_flow(
        &mut self,
        context: PacketContext,
        version: u64,
        port: PortId,
        tuple: &FlowTuple,
        segment: Option<&TcpSegment>,
    ) -> Result<Option<DnatRoute>, DropReason> {
        let now = context.now;
        // `live_flow` ignores a closed flow for a SYN, which reuses its ports for a new connection.
        let is_syn = segment.is_some_and(TcpSegment::opens);
        let Some((id, sender)) = self.live_flow(tuple, is_syn, now) else { return Ok(None) };
        let Some(flow) = self.flows.get(id) else { return Ok(None) };

        // A backend that is its own client sends its replies to the virtual IP.
        if sender == FlowSide::Server {
            let ends = flow.to_client();
            self.flows.see(id, sender, segment, now);
            return Ok(Some(DnatRoute::Back(ends)));
        }

        let ends = flow.to_backend();
        let hairpin = flow.is_hairpin();

        // If the cached next hop is outdated, ask the plan. That removes a flow which must move to another backend.
        let neighbor = match cached_next_hop(flow, version) {
            Some(neighbor) => neighbor,
            None => match self.revalidate_backend(context, id, port, is_syn)? {
                Some(neighbor) => neighbor,
                None => return Ok(None),
            },
        };

        self.flows.see(id, sender, segment, now);
        Ok(Some(if hairpin { DnatRoute::Back(ends) } else { DnatRoute::Backend(neighbor, ends) }))
    }

    /// Checks a flow's backend against the current plan, for a packet of its client at the TAP `port`. Returns where
    /// the backend is now, or `None` if the flow has been removed, so that the packet can start one to another backend.
    #[inline]
    fn revalidate_backend(
        &mut self,
        context: PacketContext,
        id: FlowIndex,
        port: PortId,
        is_syn: bool,
    ) -> Result<Option<Neighbor>, DropReason> {
        let PacketContext { network, now, .. } = context;
        let Some(flow) = self.flows.get(id) else { return Ok(None) };
        let (_, backend) = flow.to_backend();
        let neighbor = network.neighbor(backend.ip()).copied();

        match self.fate(Some(network), flow, now, is_syn) {
            // Cache the next hop for this version of the service, so that later packets skip the check.
            FlowFate::Keep(version) => {
                self.flows.confirm(id, version, neighbor, Some(port));
                if neighbor.is_some() { Ok(neighbor) } else { Err(DropReason::BackendGone) }
            }
            // Just after a restart the backend may not be known yet: drop the packet, but keep the flow.
            FlowFate::Wait => Err(DropReason::BackendGone),
            FlowFate::Forget => {
                self.flows.remove(id);
                Ok(None)
            }
            FlowFate::Reset => {
                self.reset_flow(network, id);
                Err(DropReason::BackendGone)
            }
        }
    }

    /// Reverse NAT. If the packet is a backend's reply to a container of this host, or to an external client that
    /// entered at this host, returns the source and destination that the client expects.
    pub fn inbound(&mut self, context: PacketContext, packet: &TransportPacket) -> Option<SocketPair> {
        let PacketContext { now, addresses: (_, client), .. } = context;
        let (ports, segment, fragment) = match packet {
            TransportPacket::Headed { ports, segment, piece: fragment } => (*ports, segment.as_ref(), *fragment),
            TransportPacket::Later(fragment) => return self.translate_later_reply_fragment(context, *fragment),
            TransportPacket::Short | TransportPacket::Other => return None,
        };

        let opens = false; // a reply never opens a connection
        let (id, sender) = self.live_flow(&context.tuple(ports), opens, now)?;
        if sender != FlowSide::Server {
            return None;
        }
        let ends = self.flows.get(id)?.to_client();

        // A backend that answers the SYN with a challenge ACK (RFC 5961) still has an old connection with this source
        // port. The flow is then removed, so that the retransmitted SYN gets another port.
        if let Some(segment) = segment
            && !segment.syn()
            && self.yield_port_if_challenged(context, id, segment)
        {
            return None;
        }

        self.flows.see(id, FlowSide::Server, segment, now);
        // Later fragments have no ports, so remember the translation of the first fragment for them.
        if let Some(fragment) = fragment {
            self.fragments.record(client, context.key(fragment), FragmentTranslation::In(ends), now);
        }
        Some(ends)
    }

    /// The reverse NAT for a fragment without ports: that of the first fragment, if it was a backend's reply.
    #[inline]
    fn translate_later_reply_fragment(&mut self, context: PacketContext, fragment: IpFragment) -> Option<SocketPair> {
        let (_, client) = context.addresses;
        match self.fragments.find(client, &context.key(fragment), context.now)? {
            FragmentTranslation::In(ends) => Some(ends),
            FragmentTranslation::Out(..) => None,
        }
    }

    fn route_later_fragment(&mut self, context: PacketContext, piece: IpFragment) -> Result<DnatRoute, DropReason> {
        let client = context.addresses.0;
        match self.fragments.find(client, &context.key(piece), context.now) {
            Some(FragmentTranslation::Out(route)) => Ok(route),
            Some(FragmentTranslation::In(_)) | None => Err(DropReason::LostFragment),
        }
    }

    /// A container's ICMP error quotes a packet after NAT. Returns that packet's source and destination before NAT, or
    /// `None` if it belongs to no flow.
    pub(crate) fn as_sent(&self, vni: Vni, quote: &Quote) -> Option<SocketPair> {
        let (id, sender) = self.flows.find(&answer_to(vni, quote))?;
        let flow = self.flows.get(id)?;
        let (source, destination) = match sender {
            FlowSide::Client => flow.to_backend(),
            FlowSide::Server => flow.to_client(),
        };
        Some((destination, source))
    }
}

/// Where a flow's backend was when it was last checked. `None` if that may be out of date.
#[inline]
fn cached_next_hop(flow: &ConntrackEntry, vip_version: u64) -> Option<Neighbor> {
    // Only a service has a version that shows changes, so a flow without one is checked at each packet.
    let is_service_unchanged = flow.version == vip_version && flow.has_service();
    // A flow that was restored after a restart has no TAP until its first check.
    let is_checked_since_restart = flow.port().is_some();
    if is_service_unchanged && is_checked_since_restart { flow.neighbor } else { None }
}

/// The tuple of a reply to the quoted packet.
fn answer_to(vni: Vni, quote: &Quote) -> FlowTuple {
    let (source, destination) = quote.ports;
    FlowTuple::new(vni, quote.protocol, (quote.destination, quote.source), (destination, source))
}
