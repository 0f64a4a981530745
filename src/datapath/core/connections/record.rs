//! The counters, the outcome and the TCP state of one connection.

use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use super::connmark::{Connmark, NO_RULES_EPOCH, ServerNameState};
use super::key::{ConnectionEvent, ConnectionKey, TapDirection};
use super::opened::SharedName;
use super::report::{ConnectionOutcome, ConnectionSnapshot, ConnectionStage, LinkTraffic, LocalEndpointKey};
use crate::core::Now;
use crate::core::conntrack::{ConntrackTimeouts, FlowKind, FlowRank, FlowSide, SavePriority, SaveRank, TcpState};
use crate::core::stats::drops::DropReason;
use crate::core::stats::traffic::{TrafficTotals, TrafficVolume};
use crate::wire::frame::protocol;

/// After this time, a connection counts as long-lived, a SYN as unanswered, and an idle failed connection as over.
const LONG_LIVED_AGE: Duration = Duration::from_secs(2);

/// The container is the client.
const MARK_OUTGOING: u8 = 1;
/// A link has counted the connection.
const MARK_COUNTED: u8 = 2;
/// A report has named the connection as open.
const MARK_ANNOUNCED: u8 = 4;
/// A packet has passed since that report.
const MARK_ACTIVE_SINCE_ANNOUNCED: u8 = 8;
/// A RST has ended the connection.
const MARK_RESET: u8 = 16;
/// The connection is older than this daemon, so its counts are incomplete.
const MARK_RESTORED: u8 = 32;
/// The container has received the last payload, so it may owe an answer.
const MARK_RECEIVED_LAST: u8 = 64;

/// A time in eight bytes: seconds, and 30 bits of nanoseconds.
#[derive(Clone, Copy)]
struct PackedTime(u64);

impl PackedTime {
    #[inline(always)]
    fn of(now: Now) -> PackedTime {
        PackedTime(now.as_secs() << 30 | u64::from(now.subsec_nanos()))
    }

    fn time(self) -> Now {
        Now::new(self.0 >> 30, self.0 as u32 & ((1 << 30) - 1))
    }
}

/// One connection. A host may have a quarter of a million, so every byte counts.
pub(super) struct ConnectionRecord {
    pub(super) key: ConnectionKey,
    /// Bytes and packets since the last sweep, by direction.
    fresh_bytes: [u64; 2],
    fresh_packets: [u32; 2],
    last: PackedTime,
    began: PackedTime,
    /// The traffic before the last sweep.
    swept: TrafficTotals,
    /// Unspecified if there is none. IPv4 addresses are mapped.
    backend: Ipv6Addr,
    /// The last fault, which is the outcome until the client sends again.
    fault: ConnectionOutcome,
    /// The number of the client's packets at that time.
    fault_at: u32,
    pub(super) state: TcpState,
    marks: u8,
    pub(super) connmark: Connmark,
    /// The server name that the connection has shown, or on other ports the name that has allowed it.
    pub(super) name: Option<SharedName>,
}

const _: () = assert!(size_of::<ConnectionRecord>() <= 160);

impl ConnectionRecord {
    /// Creates a connection's record from its first packet, and decides which end is the client. The caller must still
    /// count that packet with [`ConnectionRecord::see`].
    pub(super) fn new(
        key: ConnectionKey,
        direction: TapDirection,
        event: ConnectionEvent,
        now: Now,
    ) -> ConnectionRecord {
        let (own, peer) = key.ends();
        let (from, to) = if direction == TapDirection::Sent { (own, peer) } else { (peer, own) };
        // As in conntrack, the first datagram is the client's: a guess from the ports would let a program pose as a
        // server. Only for a TCP connection that is first seen in mid-stream, as after a restart, is the higher port
        // taken to be the client's. `Accept` is a SYN-ACK or an echo reply.
        let of_client = match event {
            ConnectionEvent::Syn | ConnectionEvent::Datagram => true,
            ConnectionEvent::Accept => false,
            _ => from.port() >= to.port(),
        };
        let outgoing = if of_client == (direction == TapDirection::Sent) { MARK_OUTGOING } else { 0 };

        // All protocols use TCP's states. A ping expects an answer as a SYN does, so it starts in SYN_SENT, and is
        // reported as unanswered if none comes. UDP may be one-way, so it counts as established at once.
        let is_ping = event == ConnectionEvent::Datagram && matches!(key.protocol(), protocol::ICMP | protocol::ICMPV6);
        ConnectionRecord {
            key,
            fresh_bytes: [0; 2],
            fresh_packets: [0; 2],
            last: PackedTime::of(now),
            began: PackedTime::of(now),
            swept: TrafficTotals::default(),
            backend: Ipv6Addr::UNSPECIFIED,
            fault: ConnectionOutcome::Forwarded,
            fault_at: 0,
            state: if event == ConnectionEvent::Syn || is_ping { TcpState::SYN_SENT } else { TcpState::ESTABLISHED },
            marks: outgoing,
            connmark: Connmark::new(direction, event),
            name: None,
        }
    }

    /// The fast path: counts packets that change no state.
    #[inline(always)]
    pub(super) fn add(&mut self, direction: TapDirection, volume: TrafficVolume, now: Now) {
        let bytes = &mut self.fresh_bytes[direction as usize];
        let packets = &mut self.fresh_packets[direction as usize];
        *bytes = bytes.wrapping_add(volume.bytes);
        *packets = packets.wrapping_add(volume.packets as u32);
        self.last = PackedTime::of(now);

        // An ACK is no answer. This is written so that it needs no branch.
        let mark = if volume.bytes > 0 { MARK_RECEIVED_LAST } else { 0 };
        self.marks = if direction == TapDirection::Received { self.marks | mark } else { self.marks & !mark };
    }

    /// Counts a packet of this connection, and follows its state: established, closed, refused or unreachable. An ICMP
    /// error can record a fault, but does not count as traffic.
    pub(super) fn see(&mut self, direction: TapDirection, event: ConnectionEvent, volume: TrafficVolume, now: Now) {
        let of_server = direction != self.way_of_client();

        // An ICMP error or a reset is a fault only if it comes from the server's side, and for TCP only before the
        // server has answered: an ICMP error does not end an open TCP connection.
        let is_heeded = of_server && (!self.state.is_answered() || !self.is_tcp());
        match event {
            ConnectionEvent::PortClosed | ConnectionEvent::Unreachable if !is_heeded => return,
            ConnectionEvent::PortClosed => return self.record_fault(ConnectionOutcome::Refused),
            ConnectionEvent::Unreachable => return self.record_fault(ConnectionOutcome::Unreachable),
            _ => self.add(direction, volume, now),
        }

        match event {
            ConnectionEvent::Accept if of_server => self.state.establish(),
            ConnectionEvent::Fin => self.state.see_fin(if of_server { FlowSide::Server } else { FlowSide::Client }),
            ConnectionEvent::Reset if is_heeded => {
                self.record_fault(ConnectionOutcome::Refused);
                self.state.close();
            }
            ConnectionEvent::Reset => {
                // An RST after the connection has closed does not make it an aborted one.
                self.marks |= if self.is_closed() { 0 } else { MARK_RESET };
                self.state.close();
            }
            _ => {}
        }
    }

    /// Records that the switch has dropped the container's last packet.
    pub(super) fn record_drop(&mut self, reason: DropReason) {
        // The container learns the path MTU, and sends the data again in smaller packets.
        if reason != DropReason::TooBig && !self.is_closed() {
            self.fault = ConnectionOutcome::Dropped(reason);
            self.fault_at = self.of_client();
        }
    }

    /// Keeps an earlier fault: the switch's drop reason says more than the RST or ICMP error that it sends for the
    /// packet.
    fn record_fault(&mut self, fault: ConnectionOutcome) {
        if self.present_fault().is_none() {
            self.fault = fault;
            self.fault_at = self.of_client();
        }
    }

    fn present_fault(&self) -> Option<ConnectionOutcome> {
        let is_present = self.fault != ConnectionOutcome::Forwarded && self.fault_at == self.of_client();
        if is_present { Some(self.fault) } else { None }
    }

    fn has(&self, marks: u8) -> bool {
        self.marks & marks == marks
    }

    fn is_tcp(&self) -> bool {
        self.key.protocol() == protocol::TCP
    }

    pub(super) fn is_incoming_tcp(&self) -> bool {
        self.is_tcp() && !self.has(MARK_OUTGOING)
    }

    /// Whether both sides have sent FIN, or one side RST.
    pub(super) fn is_closed(&self) -> bool {
        self.state.is_closed()
    }

    pub(super) fn save_rank(&self, now: Now) -> SaveRank {
        let priority = match (self.state.is_answered(), self.is_tcp()) {
            (true, true) => SavePriority::Established,
            (true, false) => SavePriority::Replied,
            (false, _) => SavePriority::Other,
        };
        let age = now.saturating_sub(self.began.time());
        SaveRank::new(priority, age.as_millis() as u64)
    }

    pub(super) fn mark_restored(&mut self) {
        // Who has sent last is not saved.
        self.marks |= MARK_RESTORED | MARK_RECEIVED_LAST;
    }

    /// For how long no packet has passed. `None` if the container has received the last payload.
    pub(super) fn idle_time(&self, now: Now) -> Option<Duration> {
        (!self.has(MARK_RECEIVED_LAST)).then(|| now.saturating_sub(self.last.time()))
    }

    /// Each container has a table of its own, so there is only one user.
    #[inline]
    pub(super) fn eviction_rank(&self) -> FlowRank<()> {
        let mut traffic = self.swept;
        traffic += self.fresh();
        let is_session = traffic.sent.packets > 1 || traffic.received.packets > 1 || self.has(MARK_RESTORED);

        let kind = match self.key.protocol() {
            // Only its record keeps a connection closed that the rules have cut off. Without it, the server's next
            // packet would begin one in the other direction.
            _ if self.connmark.is_refused() && self.connmark.has_passed() => FlowKind::Connection,
            _ if self.connmark.is_refused() || self.is_closed() => FlowKind::Closed,
            protocol::TCP if self.state.is_opening() => FlowKind::Handshake,
            protocol::TCP | protocol::SCTP => FlowKind::Connection,
            _ if is_session => FlowKind::Session,
            _ => FlowKind::Exchange,
        };
        FlowRank { user: (), kind, last_packet: self.last.time() }
    }

    pub(super) fn way_of_client(&self) -> TapDirection {
        if self.has(MARK_OUTGOING) { TapDirection::Sent } else { TapDirection::Received }
    }

    /// The lower bits of the number of the client's packets.
    fn of_client(&self) -> u32 {
        let swept = if self.has(MARK_OUTGOING) { self.swept.sent } else { self.swept.received };
        (swept.packets as u32).wrapping_add(self.fresh_packets[self.way_of_client() as usize])
    }

    fn fresh(&self) -> TrafficTotals {
        let [sent, received] =
            [0, 1].map(|way| TrafficVolume { packets: self.fresh_packets[way].into(), bytes: self.fresh_bytes[way] });
        TrafficTotals { sent, received }
    }

    /// `None` while a handshake may still succeed.
    fn outcome(&self, now: Now) -> Option<ConnectionOutcome> {
        if let Some(denial) = self.connmark.enforced_denial() {
            return Some(ConnectionOutcome::Dropped(denial.drop_reason()));
        }
        if let Some(fault) = self.present_fault() {
            return Some(fault);
        }
        if self.state.is_answered() {
            return Some(ConnectionOutcome::Forwarded);
        }
        let is_late = self.is_closed() || now >= self.began.time() + LONG_LIVED_AGE;
        if is_late { Some(ConnectionOutcome::Unanswered) } else { None }
    }

    /// Whether packets pass in a connection that has not ended.
    pub(super) fn is_open(&self, now: Now) -> bool {
        !self.is_closed() && self.outcome(now) == Some(ConnectionOutcome::Forwarded)
    }

    /// No more packets will come, so a handshake cannot succeed.
    pub(super) fn give_up(&mut self) {
        self.state.close();
    }

    pub(super) fn is_over(&self, now: Now) -> bool {
        let timeout = match self.present_fault() {
            _ if self.connmark.epoch != NO_RULES_EPOCH => self.timeout_under_rules(),
            Some(_) if !self.is_closed() => LONG_LIVED_AGE,
            _ => ConntrackTimeouts::ACCOUNTING.of(self.is_tcp(), self.state),
        };
        now >= self.last.time() + timeout
    }

    /// Under rules, a connection that loses its record may be refused, so a drop must not end it.
    fn timeout_under_rules(&self) -> Duration {
        let connmark = &self.connmark;
        let is_tcp = self.is_tcp();
        let is_stream = self.last.time() >= self.began.time() + LONG_LIVED_AGE;
        let has_failed = self.present_fault().is_some() && !self.is_closed() && !(is_tcp && self.state.is_answered());
        match connmark.is_refused() {
            // The server's next datagram would otherwise begin a connection, which the client could answer.
            true if !is_tcp && connmark.has_passed() => ConntrackTimeouts::ACCOUNTING.of(false, self.state),
            true => LONG_LIVED_AGE,
            false if has_failed && !is_stream => LONG_LIVED_AGE,
            false if is_tcp || is_stream => ConntrackTimeouts::POLICY.of(is_tcp, self.state),
            false => ConntrackTimeouts::ACCOUNTING.of(false, self.state),
        }
    }

    /// Whether the record has something for a link.
    pub(super) fn has_news(&self, now: Now) -> bool {
        (self.fresh_packets != [0; 2] || !self.has(MARK_COUNTED)) && self.outcome(now).is_some()
    }

    /// Takes the traffic since the last call.
    pub(super) fn take_share(&mut self) -> LinkTraffic {
        let share = LinkTraffic { traffic: self.fresh(), connections: (!self.has(MARK_COUNTED)).into() };
        self.swept += share.traffic;
        self.fresh_bytes = [0; 2];
        self.fresh_packets = [0; 2];
        self.marks |= MARK_COUNTED | if self.has(MARK_ANNOUNCED) { MARK_ACTIVE_SINCE_ANNOUNCED } else { 0 };
        share
    }

    /// Returns `true` once, when the connection turns out to be long-lived.
    pub(super) fn take_announcement(&mut self, now: Now) -> bool {
        let is_due = !self.has(MARK_ANNOUNCED)
            && now >= self.began.time() + LONG_LIVED_AGE
            && !self.is_closed()
            && (self.present_fault().is_none() || self.last.time() >= self.began.time() + LONG_LIVED_AGE);
        self.marks |= if is_due { MARK_ANNOUNCED } else { 0 };
        is_due
    }

    /// The stage of a connection that ends now.
    pub(super) fn last_stage(&self, now: Now) -> ConnectionStage {
        let is_quiet =
            self.has(MARK_ANNOUNCED) && !self.has(MARK_ACTIVE_SINCE_ANNOUNCED) && self.fresh_packets == [0; 2];
        if is_quiet && self.is_over(now) { ConnectionStage::Faded } else { ConnectionStage::Ended }
    }

    /// Whether a service may have chosen a backend, or another one, since the last sweep.
    pub(super) fn may_have_moved(&self) -> bool {
        self.has(MARK_OUTGOING) && (!self.has(MARK_ANNOUNCED) || !self.is_tcp())
    }

    pub(super) fn set_backend(&mut self, backend: IpAddr) {
        self.backend = match backend {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
    }

    /// The connection as the daemon gets it.
    pub(super) fn show(&self, owner: LocalEndpointKey, stage: ConnectionStage, now: Now) -> ConnectionSnapshot {
        let (own, peer) = self.key.ends();
        let mut traffic = self.swept;
        traffic += self.fresh();
        ConnectionSnapshot {
            owner,
            protocol: self.key.protocol(),
            own,
            peer,
            backend: if self.backend.is_unspecified() { None } else { Some(self.backend.to_canonical()) },
            outgoing: self.has(MARK_OUTGOING),
            outcome: self.outcome(now).unwrap_or(ConnectionOutcome::Forwarded),
            denial: self.connmark.denial(),
            server_name: self.name.as_deref().filter(|_| self.connmark.server_name != ServerNameState::Unread).cloned(),
            stage,
            is_reset: self.has(MARK_RESET),
            traffic,
            began: self.began.time(),
            last: self.last.time(),
        }
    }
}
