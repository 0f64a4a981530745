//! One conntrack entry of the balancer: a flow's addresses before and after DNAT, its TCP state, and its saved form.
//!
//! The source port is translated too if the backend already has a connection from the client's own port.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::core::Now;
use crate::core::conntrack::{
    ConntrackTimeouts, FlowSide, FlowTuple, PackedIp, SavePriority, TcpPhase, TcpSegment, TcpState,
};
use crate::core::plan::{Neighbor, PortId};
use crate::wire::frame::protocol;
use crate::wire::vxlan::Vni;

/// A UDP flow counts as unanswered again after this many seconds without a reply. QUIC connections usually time out
/// after 30 s of silence too.
const UDP_REPLY_TIMEOUT_SECS: u32 = 30;

/// A UDP client that still sends so many seconds after the last reply is taken to wait for one.
const UDP_RETRY_SECS: u32 = 3;

/// Acknowledgement numbers this close to a SYN may belong to its connection.
const SYN_ACK_WINDOW: u32 = 1 << 20;

/// There may be a million flows, so every byte counts.
#[derive(Clone)]
pub(super) struct ConntrackEntry {
    client: PackedIp,
    /// The destination before DNAT: a virtual IP, a host, or the backend itself.
    called: PackedIp,
    backend: PackedIp,
    /// The [`super::Vip::version`] at the last check of the backend. After a restart, 0 until the
    /// first check.
    pub(super) version: u64,
    /// The backend's MAC and its TAP or VTEP at that check. Saves a lookup for each packet.
    pub(super) neighbor: Option<Neighbor>,
    pub(super) vni: Vni,
    /// Source and destination port before NAT.
    ports: (u16, u16),
    /// Source and destination port after NAT.
    inner: (u16, u16),
    /// The client's TAP plus 1, so that `None` takes no extra space.
    tap: Option<NonZeroU32>,
    /// Serial number of the flow. Ids are reused, and serial numbers are not.
    pub(super) number: u32,
    /// When a packet was last seen, in seconds.
    seen: u32,
    /// When a packet of the backend was last seen, in seconds.
    heard: u32,
    /// The client's next sequence number.
    client_next: u32,
    /// The client's last acknowledgement number.
    client_ack: u32,
    /// The backend's last acknowledgement number.
    backend_ack: u32,
    pub(super) protocol: u8,
    /// Without a handshake, the backend's first reply establishes the flow.
    pub(super) state: TcpState,
    marks: u8,
}

// The bits of `marks`. Saved flows contain them, with the state's FINs in the two lowest bits.
/// The client is its own backend.
const MARK_HAIRPIN: u8 = 4;
/// The client is external, and entered at this host. The edge process knows whether it is still connected.
const MARK_EXTERNAL_CLIENT: u8 = 8;
/// The client has connected to the backend's own address.
const MARK_DIRECT: u8 = 16;
/// The client has connected to a host's published port.
const MARK_PUBLISHED_PORT: u8 = 32;

/// A flow as it is saved for the next daemon. The age is in seconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SavedFlow {
    pub(super) vni: Vni,
    pub(super) client: IpAddr,
    pub(super) vip: IpAddr,
    pub(super) backend: IpAddr,
    pub(super) protocol: u8,
    pub(super) ports: (u16, u16),
    pub(super) phase: TcpPhase,
    pub(super) marks: u8,
    pub(super) sequence: (u32, u32, u32),
    pub(super) age: u32,
}

/// A saved flow, and its ports after NAT.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SavedFlowWithPorts {
    pub(super) saved: SavedFlow,
    pub(super) inner: (u16, u16),
}

impl SavedFlowWithPorts {
    /// Whether it belongs into the first section: a call of a virtual IP whose ports NAT leaves unchanged.
    pub(super) fn is_plain(&self) -> bool {
        self.saved.marks & (MARK_DIRECT | MARK_PUBLISHED_PORT) == 0 && self.inner == self.saved.ports
    }

    /// The network and the address of the client, unless the client is external.
    pub(super) fn client(&self) -> Option<(Vni, IpAddr)> {
        let is_external = self.saved.marks & MARK_EXTERNAL_CLIENT != 0;
        if is_external { None } else { Some((self.saved.vni, self.saved.client)) }
    }
}

/// The client's side of a new flow.
#[derive(Clone, Copy)]
pub(super) struct FlowOrigin {
    pub(super) vni: Vni,
    pub(super) port: Option<PortId>,
    pub(super) protocol: u8,
    pub(super) client: IpAddr,
    pub(super) called: IpAddr,
    pub(super) ports: (u16, u16),
}

impl ConntrackEntry {
    pub(super) fn new(opening: &FlowOrigin, backend: SocketAddr, version: u64, now: Now) -> ConntrackEntry {
        ConntrackEntry {
            client: opening.client.into(),
            called: opening.called.into(),
            backend: backend.ip().into(),
            version,
            neighbor: None,
            vni: opening.vni,
            ports: opening.ports,
            inner: (opening.ports.0, backend.port()),
            tap: opening.port.map(counted),
            number: 0,
            seen: seconds(now),
            heard: seconds(now),
            client_next: 0,
            client_ack: 0,
            backend_ack: 0,
            protocol: opening.protocol,
            state: TcpState::SYN_SENT,
            marks: 0,
        }
    }

    /// Sets the flow's kind. `hairpin`: client and backend are the same container. Its kernel accepts no packet from
    /// its own address, so the source is translated too (SNAT), to the original destination. `service`: the virtual IP,
    /// if the flow goes through a service.
    pub(super) fn of_kind(mut self, hairpin: bool, service: Option<IpAddr>) -> ConntrackEntry {
        self.marks |= if hairpin { MARK_HAIRPIN } else { 0 };
        self.marks |= if service.is_none() { MARK_DIRECT } else { 0 };
        let itself = service.unwrap_or(self.backend()) == self.called();
        self.marks |= if itself { 0 } else { MARK_PUBLISHED_PORT };
        self
    }

    pub(super) fn client(&self) -> IpAddr {
        self.client.into()
    }

    pub(super) fn called(&self) -> IpAddr {
        self.called.into()
    }

    pub(super) fn backend(&self) -> IpAddr {
        self.backend.into()
    }

    /// The client's TAP. After a restart, `None` until the client sends a packet.
    pub(super) fn port(&self) -> Option<PortId> {
        self.tap.map(|tap| PortId(tap.get() - 1))
    }

    pub(super) fn set_port(&mut self, port: PortId) {
        self.tap = Some(counted(port));
    }

    pub(super) fn ports(&self) -> (u16, u16) {
        self.ports
    }

    /// Sets the source port after NAT.
    pub(super) fn set_nat_source_port(&mut self, port: u16) {
        self.inner.0 = port;
    }

    pub(super) fn opening(&self) -> FlowOrigin {
        FlowOrigin {
            vni: self.vni,
            port: self.port(),
            protocol: self.protocol,
            client: self.client(),
            called: self.called(),
            ports: self.ports,
        }
    }

    /// The client's SYN, if the backend has not answered it.
    pub(super) fn syn(&self) -> Option<TcpSegment> {
        let unanswered = self.is_tcp() && self.state.is_opening();
        if unanswered { Some(TcpSegment::opening(self.client_next.wrapping_sub(1))) } else { None }
    }

    /// Whether a backend's segment answers the client's SYN for another connection with the same
    /// ports: a challenge ACK (RFC 5961 section 4).
    #[inline]
    pub(super) fn is_challenged_by(&self, segment: &TcpSegment) -> bool {
        // A flow that was saved during its handshake stays in SYN_SENT, but its client sends ACKs.
        let only_syns = self.state.is_opening() && self.client_ack == 0;
        let distance = segment.acknowledged.wrapping_sub(self.client_next) as i32;
        only_syns && segment.ack() && !segment.rst() && distance.unsigned_abs() > SYN_ACK_WINDOW
    }

    /// Source and destination of the client's packets, as the backend gets them.
    pub(super) fn to_backend(&self) -> (SocketAddr, SocketAddr) {
        let source = if self.is_hairpin() { self.called() } else { self.client() };
        let destination = SocketAddr::new(self.backend(), self.inner.1);
        (SocketAddr::new(source, self.inner.0), destination)
    }

    /// Source and destination of the backend's packets, as the client gets them.
    pub(super) fn to_client(&self) -> (SocketAddr, SocketAddr) {
        let called = SocketAddr::new(self.called(), self.ports.1);
        (called, SocketAddr::new(self.client(), self.ports.0))
    }

    /// Whether the flow goes through a service, and not to an endpoint that the client has chosen.
    pub(super) fn has_service(&self) -> bool {
        self.marks & MARK_DIRECT == 0
    }

    /// The backend whose load the flow is part of. `None` if no service has chosen the backend.
    pub(super) fn load(&self) -> Option<(Vni, IpAddr)> {
        if self.has_service() { Some((self.vni, self.backend())) } else { None }
    }

    pub(super) fn is_hairpin(&self) -> bool {
        self.marks & MARK_HAIRPIN != 0
    }

    /// Whether the client is external. Only set for flows of the previous daemon.
    pub(super) fn is_outside(&self) -> bool {
        // A container of another network that connects to a published port is saved as external too, but the edge
        // process does not know it.
        self.marks & (MARK_EXTERNAL_CLIENT | MARK_PUBLISHED_PORT) == MARK_EXTERNAL_CLIENT
    }

    /// The tuple of the original direction, before DNAT.
    pub(super) fn original_tuple(&self) -> FlowTuple {
        FlowTuple::of(self.vni, self.protocol, (self.client, self.called), self.ports)
    }

    /// The tuple of the reply direction, before reverse NAT.
    pub(super) fn reply_tuple(&self) -> FlowTuple {
        let to = if self.is_hairpin() { self.called } else { self.client };
        FlowTuple::of(self.vni, self.protocol, (self.backend, to), (self.inner.1, self.inner.0))
    }

    pub(super) fn is_tcp(&self) -> bool {
        self.protocol == protocol::TCP
    }

    /// Whether the transport has connections, which both ends remember and close.
    pub(super) fn has_connection(&self) -> bool {
        matches!(self.protocol, protocol::TCP | protocol::SCTP)
    }

    pub(super) fn has_had_reply(&self) -> bool {
        !self.state.is_opening()
    }

    /// Whether the backend has replied. For UDP, only recent replies count.
    pub(super) fn is_answered(&self, now: Now) -> bool {
        let recent = seconds(now).saturating_sub(self.heard) <= UDP_REPLY_TIMEOUT_SECS;
        self.has_had_reply() && (recent || self.has_connection())
    }

    /// Whether the client asks in vain, and has no connection to lose. `is_syn`: it has just sent its SYN again.
    #[inline]
    pub(super) fn is_waiting(&self, is_syn: bool) -> bool {
        match self.has_connection() {
            true => is_syn && self.state.is_opening(),
            false => self.seen.saturating_sub(self.heard) >= UDP_RETRY_SECS,
        }
    }

    /// Seconds since the last packet.
    pub(super) fn age(&self, now: Now) -> u32 {
        seconds(now).saturating_sub(self.seen)
    }

    pub(super) fn is_expired(&self, now: Now) -> bool {
        u64::from(self.age(now)) > ConntrackTimeouts::BALANCER.of(self.is_tcp(), self.state).as_secs()
    }

    /// Sequence and acknowledgement number of a reset that the client accepts.
    pub(super) fn numbers_to_client(&self) -> (u32, u32) {
        (self.client_ack, self.client_next)
    }

    /// Sequence and acknowledgement number of a reset that the backend accepts. A backend that
    /// never answered expects the client's next sequence number.
    pub(super) fn numbers_to_backend(&self) -> (u32, u32) {
        match self.state.is_opening() {
            true => (self.client_next, 0),
            false => (self.backend_ack, self.client_ack),
        }
    }

    pub(super) fn sent_by_client(&mut self, segment: Option<&TcpSegment>, now: Now) {
        self.seen = seconds(now);
        let Some(segment) = segment else { return };
        if self.state.is_opening() || later(segment.end(), self.client_next) {
            self.client_next = segment.end();
        }
        if segment.ack() && (self.state.is_half_open() || later(segment.acknowledged, self.client_ack)) {
            self.client_ack = segment.acknowledged;
        }
        self.state.see(FlowSide::Client, segment);
    }

    pub(super) fn sent_by_backend(&mut self, segment: Option<&TcpSegment>, now: Now) {
        self.seen = seconds(now);
        self.heard = self.seen;
        let Some(segment) = segment else {
            if self.state.is_opening() {
                self.state.establish();
            }
            return;
        };
        if segment.ack() {
            self.backend_ack = segment.acknowledged;
        }
        self.state.see(FlowSide::Server, segment);
    }

    pub(super) fn save_priority(&self, now: Now) -> SavePriority {
        let is_translated = self.has_service() || self.called != self.backend || self.ports != self.inner;
        if !is_translated || self.state.phase() != TcpPhase::Open {
            return SavePriority::Other;
        }

        if self.has_connection() {
            SavePriority::Established
        } else if self.is_answered(now) {
            SavePriority::Replied
        } else {
            SavePriority::Other
        }
    }

    /// The flow for the next daemon. `edge` is the TAP by which external clients enter.
    pub(super) fn save(&self, edge: Option<PortId>, now: Now) -> SavedFlowWithPorts {
        let outside = self.port().is_some() && self.port() == edge;
        let saved = SavedFlow {
            vni: self.vni,
            client: self.client(),
            vip: self.called(),
            backend: self.backend(),
            protocol: self.protocol,
            ports: self.ports,
            phase: self.state.phase(),
            marks: self.marks | self.state.fins() | if outside { MARK_EXTERNAL_CLIENT } else { 0 },
            sequence: (self.client_next, self.client_ack, self.backend_ack),
            age: self.age(now),
        };
        SavedFlowWithPorts { saved, inner: self.inner }
    }

    /// The flow of an external client, with the backend that the edge process has reported.
    pub(super) fn of_edge(opening: &FlowOrigin, backend: IpAddr, now: Now) -> ConntrackEntry {
        let flow = ConntrackEntry::new(opening, SocketAddr::new(backend, opening.ports.1), 0, now);
        ConntrackEntry { state: TcpState::SYN_RECV, marks: MARK_EXTERNAL_CLIENT, ..flow }
    }

    /// Restores a flow, `elapsed` after it was saved. `None` if the flow has expired. `now` starts
    /// at zero with the daemon, so a last packet before that counts as seen at zero.
    pub(super) fn restore(
        SavedFlowWithPorts { saved, inner }: &SavedFlowWithPorts,
        elapsed: Duration,
        now: Now,
    ) -> Option<ConntrackEntry> {
        let opening = FlowOrigin {
            vni: saved.vni,
            port: None,
            protocol: saved.protocol,
            client: saved.client,
            called: saved.vip,
            ports: saved.ports,
        };

        let (client_next, client_ack, backend_ack) = saved.sequence;
        let state = TcpState::restore(saved.phase, saved.marks);
        // The FIN bits of the saved flags are now in `state`. `inner` are the source and destination port after NAT.
        let marks = saved.marks & !TcpState::FIN_MASK;
        let inner = *inner;
        let flow = ConntrackEntry::new(&opening, SocketAddr::new(saved.backend, inner.1), 0, Now::ZERO);
        let mut flow = ConntrackEntry { state, marks, inner, client_next, client_ack, backend_ack, ..flow };

        let age = elapsed.saturating_add(Duration::from_secs(saved.age.into()));
        if flow.is_expired(age) {
            return None;
        }
        // Only one age was saved. It serves for the last packet of either side (`seen`), and of the backend (`heard`).
        flow.seen = seconds(now.saturating_sub(age));
        flow.heard = flow.seen;
        Some(flow)
    }
}

fn counted(PortId(tap): PortId) -> NonZeroU32 {
    NonZeroU32::MIN.saturating_add(tap)
}

fn seconds(now: Now) -> u32 {
    now.as_secs() as u32
}

/// Whether a sequence number comes after another (RFC 9293 section 3.4).
fn later(a: u32, b: u32) -> bool {
    (a.wrapping_sub(b) as i32) > 0
}
