//! Finds the flow of each packet, and the flow's backend.

use std::net::{IpAddr, SocketAddr};

use super::affinity::Affinity;
use super::attempts::{Attempts, Refusers};
use super::choose::Service;
use super::conntrack::{Conntrack, FlowCount, Stats};
use super::flow::{Flow, Opening};
use super::fragments::{Fragments, Key};
use super::packet::Packet;
use super::refused;
use super::slab::FlowId;
use super::sweep::{FlowFate, Sweep};
use crate::core::Now;
use crate::core::bounds;
use crate::core::conntrack::{Segment, Sender, Tuple};
use crate::core::drops::Reason;
use crate::core::limit::{Limiter, Rate};
use crate::core::map::{self, Map};
use crate::core::plan::{Neighbor, Network, PortId, Vip};
use crate::wire::frame::Piece;
use crate::wire::quote::Quote;
use crate::wire::vxlan::Vni;

/// Most flows of one host.
const FLOWS: usize = bounds::MAX_FLOWS;

/// Most new flows of one container. A busy proxy opens some thousand flows a second. A flood of
/// SYNs would keep the workers of both hosts from other packets.
const OPENINGS: Rate = Rate::per_second(bounds::NEW_FLOW_RATE, 10_000);

/// Most connections of one container that are picked up in mid-stream. The others wait for their next
/// segment.
const PICKUPS: Rate = Rate::per_second(1000, 10_000);

/// What a client has called.
#[derive(Clone, Copy)]
pub struct Called<'a> {
    /// The service, and the version of its virtual IP. `None` if an endpoint was called.
    pub service: Option<(u64, &'a Vip)>,
    /// If the client has called a host's published port: the virtual IP or endpoint that the port
    /// leads to.
    pub behind: Option<SocketAddr>,
}

/// The new source and destination of a packet. Later fragments have no ports.
pub type Ends = (SocketAddr, SocketAddr);

/// The next hop of a client's packet, and its new ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// To this backend.
    Backend(Neighbor, Ends),
    /// Back to the container that sent the packet, which is its own backend.
    Back(Ends),
}

/// The packet's network, addresses and time.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// The packet's network.
    pub network: &'a Network,
    /// The current time.
    pub now: Now,
    /// Source and destination address.
    pub addresses: (IpAddr, IpAddr),
    /// The transport protocol.
    pub protocol: u8,
}

/// The decision for a packet's first fragment.
#[derive(Clone, Copy)]
enum Treatment {
    Out(Route),
    In(Ends),
}

/// The flows of a group's clients, and the state of the schedulers.
pub struct Balancer {
    pub(super) flows: Conntrack,
    fragments: Fragments<Treatment>,
    pub(super) affinity: Affinity,
    pub(super) openings: Limiter<PortId>,
    pub(super) pickups: Limiter<PortId>,
    pub(super) attempts: Attempts,
    pub(super) refusers: Refusers,
    pub(super) retries: Limiter<Option<PortId>>,
    pub(super) services: Map<(Vni, IpAddr), Service>,
    pub(super) seed: u64,
    /// After a restart, the time until which the plan may be incomplete.
    pub(super) grace: Option<Now>,
    /// Saved flows of clients outside. The edge process names those that go on, and the rest is
    /// then forgotten.
    pub(super) outside: Map<Tuple, Flow>,
    pub(super) sweep: Sweep,
}

impl Balancer {
    /// A balancer without flows. `seed` keys the hash tables.
    pub fn new(seed: u64) -> Balancer {
        Balancer {
            flows: Conntrack::new(seed, FLOWS),
            fragments: Fragments::new(seed),
            affinity: Affinity::new(seed),
            openings: Limiter::new(seed, OPENINGS),
            pickups: Limiter::new(seed, PICKUPS),
            attempts: Attempts::new(seed),
            refusers: Refusers::new(seed),
            retries: Limiter::new(seed, refused::RATE),
            services: map::map(seed),
            seed,
            grace: None,
            outside: map::map(seed),
            sweep: Sweep::default(),
        }
    }

    /// Shares the limit of flows, and the backends' loads, with other groups. Call this before the first flow.
    pub fn share_limit(&mut self, of_host: FlowCount) {
        self.flows.loads.shared = Some(of_host.by_backend.clone());
        self.flows.of_host = of_host;
    }

    /// Whether packets on this network may belong to a flow.
    #[inline]
    pub fn is_busy(&self, network: &Network) -> bool {
        self.flows.len() > 0 && (network.has_servers() || self.grace.is_some())
    }

    /// Counters of flows.
    pub fn stats(&self) -> Stats {
        self.flows.stats
    }

    /// The number of open flows to these backends.
    pub fn live(&self, vni: Vni, backends: &[IpAddr]) -> u64 {
        backends.iter().map(|ip| u64::from(self.flows.live(vni, *ip))).sum()
    }

    /// Finds the next hop of a packet that the container at `port` sends to a service, or to a host's
    /// published port.
    ///
    /// # Errors
    /// Why the packet is dropped.
    pub fn outbound(
        &mut self,
        context: Context,
        called: Called,
        port: PortId,
        packet: &Packet,
    ) -> Result<Route, Reason> {
        let (ports, segment, piece) = match packet {
            Packet::Headed { ports, segment, piece } => (*ports, segment.as_ref(), *piece),
            Packet::Later(piece) => return self.later_out(context, *piece),
            Packet::Short => return Err(Reason::Malformed),
            Packet::Other => return Err(Reason::VipTransport),
        };
        if ports.0 == 0 || ports.1 == 0 {
            return Err(Reason::PortZero);
        }
        let tuple = context.tuple(ports);
        let version = called.service.map_or(0, |(version, _)| version);
        let mut route = self.known(context, version, port, &tuple, segment)?;
        let opens = segment.is_some_and(Segment::opens);
        let behind = called.behind.filter(|_| route.is_none() && !opens);
        if behind.is_some_and(|to| self.recall(context, to, ports)) {
            route = self.known(context, version, port, &tuple, segment)?;
        }
        let route = match route {
            Some(route) => route,
            None => self.open(context, called, port, ports, segment)?,
        };
        if let Some(piece) = piece {
            let treatment = Treatment::Out(route);
            self.fragments.note(context.addresses.0, context.key(piece), treatment, context.now);
        }
        Ok(route)
    }

    /// The next hop of a packet of a known flow. `None` if the packet must start a new flow.
    fn known(
        &mut self,
        context: Context,
        version: u64,
        port: PortId,
        tuple: &Tuple,
        segment: Option<&Segment>,
    ) -> Result<Option<Route>, Reason> {
        let Context { network, now, .. } = context;
        let opens = segment.is_some_and(Segment::opens);
        let Some((id, sender)) = self.live_flow(tuple, opens, now) else { return Ok(None) };
        let Some(flow) = self.flows.get(id) else { return Ok(None) };
        if sender == Sender::Server {
            let ends = flow.to_client();
            self.flows.see(id, sender, segment, now);
            return Ok(Some(Route::Back(ends)));
        }
        let (ends, hairpin) = (flow.to_backend(), flow.is_hairpin());
        let mut neighbor = flow.neighbor;
        let checked = flow.version == version && flow.has_service() && flow.port().is_some();
        if !checked || neighbor.is_none() {
            neighbor = network.neighbor(ends.1.ip()).copied();
            match self.fate(Some(network), flow, now, opens) {
                FlowFate::Keep(version) => {
                    self.flows.confirm(id, version, neighbor, Some(port));
                }
                FlowFate::Wait => return Err(Reason::BackendGone),
                FlowFate::Forget => {
                    self.flows.remove(id);
                    return Ok(None);
                }
                FlowFate::Reset => {
                    self.reset_flow(network, id);
                    return Err(Reason::BackendGone);
                }
            }
        }
        let Some(neighbor) = neighbor else { return Err(Reason::BackendGone) };
        self.flows.see(id, sender, segment, now);
        Ok(Some(if hairpin { Route::Back(ends) } else { Route::Backend(neighbor, ends) }))
    }

    /// The flow of a packet, and who has sent the packet. `opens`: the packet begins a connection,
    /// and does not belong to one that has ended.
    pub(super) fn live_flow(&mut self, tuple: &Tuple, opens: bool, now: Now) -> Option<(FlowId, Sender)> {
        let (id, sender) = self.flows.find(tuple)?;
        let flow = self.flows.get(id)?;
        if flow.is_expired(now) {
            self.expire(id);
            return None;
        }
        if sender == Sender::Client && opens && flow.state.is_closed() {
            match flow.state.is_time_wait() {
                true => self.flows.retire(id),
                false => drop(self.flows.remove(id)),
            }
            return None;
        }
        Some((id, sender))
    }

    /// If a packet is a backend's reply to a container of this host, or to a client outside that came
    /// through this host: the ends that the client knows.
    pub fn inbound(&mut self, context: Context, packet: &Packet) -> Option<Ends> {
        let Context { now, addresses, .. } = context;
        let (ports, segment, piece) = match packet {
            Packet::Headed { ports, segment, piece } => (*ports, segment.as_ref(), *piece),
            Packet::Later(piece) => {
                return match self.fragments.find(addresses.1, &context.key(*piece), now)? {
                    Treatment::In(ends) => Some(ends),
                    Treatment::Out(..) => None,
                };
            }
            Packet::Short | Packet::Other => return None,
        };
        let (id, sender) = self.live_flow(&context.tuple(ports), false, now)?;
        let ends = self.flows.get(id).filter(|_| sender == Sender::Server)?.to_client();
        if segment.is_some_and(|segment| !segment.syn() && self.yield_port(context, id, segment)) {
            return None;
        }
        self.flows.see(id, Sender::Server, segment, now);
        if let Some(piece) = piece {
            self.fragments.note(addresses.1, context.key(piece), Treatment::In(ends), now);
        }
        Some(ends)
    }

    fn later_out(&mut self, context: Context, piece: Piece) -> Result<Route, Reason> {
        let client = context.addresses.0;
        match self.fragments.find(client, &context.key(piece), context.now) {
            Some(Treatment::Out(route)) => Ok(route),
            Some(Treatment::In(_)) | None => Err(Reason::LostFragment),
        }
    }

    /// Corrects a flow that version 0.1 has saved. The client has called a host, and the saved flow
    /// has the virtual IP behind the host's port. Returns whether there was one.
    fn recall(&mut self, context: Context, to: SocketAddr, ports: (u16, u16)) -> bool {
        let Context { network, now, addresses: (client, called), protocol } = context;
        let tuple = Tuple::new(network.vni, protocol, (client, to.ip()), (ports.0, to.port()));
        let saved = self.flows.find(&tuple).and_then(|(id, _)| Some((id, self.flows.get(id)?)));
        let unheard = saved.filter(|(_, flow)| flow.port().is_none() && flow.called() == to.ip());
        let flow = unheard.map(|(id, _)| id).and_then(|id| self.flows.remove(id));
        flow.is_some_and(|flow| self.flows.insert(flow.by_host(called, ports.1), now).is_ok())
    }

    /// Whether a container's packets between these ends belong to an open TCP connection.
    pub fn is_taken(&self, vni: Vni, protocol: u8, ends: Ends, now: Now) -> bool {
        let found = self.flows.find(&Tuple::between(vni, protocol, ends));
        let flow = found.and_then(|(id, _)| self.flows.get(id));
        flow.is_some_and(|flow| !flow.state.is_closed() && !flow.is_expired(now) && flow.is_tcp())
    }

    /// Forgets the flow to which a container's packets between these ends belong.
    pub fn make_room(&mut self, vni: Vni, protocol: u8, ends: Ends) {
        if let Some((id, _)) = self.flows.find(&Tuple::between(vni, protocol, ends)) {
            self.expire(id);
        }
    }

    /// The backend that a client has got by calling a virtual IP, or a host's published port.
    pub fn backend_of(&self, vni: Vni, protocol: u8, (client, called): Ends) -> Option<IpAddr> {
        let (id, sender) = self.flows.find(&Tuple::between(vni, protocol, (client, called)))?;
        let flow = self.flows.get(id).filter(|_| sender == Sender::Client)?;
        Some(flow.backend()).filter(|backend| *backend != called.ip())
    }

    /// A container's ICMP error quotes a packet as the container got it. Returns the ends that the
    /// packet had when it was sent. `None` if the packet belongs to no flow.
    pub fn as_sent(&self, vni: Vni, quote: &Quote) -> Option<Ends> {
        let (id, sender) = self.flows.find(&answer_to(vni, quote))?;
        let flow = self.flows.get(id)?;
        let (source, destination) = match sender {
            Sender::Client => flow.to_backend(),
            Sender::Server => flow.to_client(),
        };
        Some((destination, source))
    }

    pub(super) fn expire(&mut self, id: FlowId) {
        if let Some(flow) = self.flows.remove(id) {
            self.flows.stats.expired += u64::from(flow.has_service());
        }
    }
}

impl Context<'_> {
    /// Identifies the packet's direction of its flow.
    #[inline]
    pub(super) fn tuple(&self, ports: (u16, u16)) -> Tuple {
        Tuple::new(self.network.vni, self.protocol, self.addresses, ports)
    }

    /// The client's side of a flow that the container at `port` begins with the packet.
    pub(super) fn opening(&self, port: PortId, ports: (u16, u16)) -> Opening {
        let Context { network, addresses: (client, called), protocol, .. } = *self;
        Opening { vni: network.vni, port: Some(port), protocol, client, called, ports }
    }

    /// Identifies the packet's fragments.
    pub fn key(&self, piece: Piece) -> Key {
        let Context { network, addresses: (source, destination), protocol, .. } = *self;
        Key { vni: network.vni, source, destination, protocol, id: piece.id }
    }
}

/// The addresses and ports of an answer to the quoted packet.
fn answer_to(vni: Vni, quote: &Quote) -> Tuple {
    let (source, destination) = quote.ports;
    Tuple::new(vni, quote.protocol, (quote.destination, quote.source), (destination, source))
}
