//! The counters, the outcome and the TCP state of one connection.

use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use super::key::{Key, Sign, Way};
use super::report::{Connection, Outcome, Owner, Share, Stage};
use crate::core::Now;
use crate::core::conntrack::{Sender, TcpState, Timeouts};
use crate::core::drops::Reason;
use crate::core::traffic::{Traffic, Volume};
use crate::wire::frame::protocol;

/// After this time, a connection counts as long-lived, a SYN as unanswered, and an idle failed connection as over.
const LASTING: Duration = Duration::from_secs(2);
/// The start of Linux's default `ip_local_port_range`.
const EPHEMERAL: u16 = 32768;

/// The container is the client.
const OUTGOING: u8 = 1;
/// A link has counted the connection.
const COUNTED: u8 = 2;
/// A report has named the connection as open.
const ANNOUNCED: u8 = 4;
/// A packet has passed since that report.
const WENT_ON: u8 = 8;

/// A time in eight bytes: seconds, and 30 bits of nanoseconds.
#[derive(Clone, Copy)]
struct Stamp(u64);

impl Stamp {
    #[inline(always)]
    fn of(now: Now) -> Stamp {
        Stamp(now.as_secs() << 30 | u64::from(now.subsec_nanos()))
    }

    fn time(self) -> Now {
        Now::new(self.0 >> 30, self.0 as u32 & ((1 << 30) - 1))
    }
}

/// One connection. A host may have a quarter of a million, so every byte counts.
pub(super) struct Record {
    pub(super) key: Key,
    /// Bytes and packets since the last sweep, by direction.
    fresh_bytes: [u64; 2],
    fresh_packets: [u32; 2],
    last: Stamp,
    began: Stamp,
    /// The traffic before the last sweep.
    swept: Traffic,
    /// Unspecified if there is none. IPv4 addresses are mapped.
    backend: Ipv6Addr,
    /// The last fault, which is the outcome until the client sends again.
    fault: Outcome,
    /// The number of the client's packets at that time.
    fault_at: u32,
    state: TcpState,
    marks: u8,
}

const _: () = assert!(size_of::<Record>() <= 136);

impl Record {
    /// The record for a connection's first packet, which [`Record::see`] must count.
    pub(super) fn new(key: Key, way: Way, sign: Sign, now: Now) -> Record {
        let (own, peer) = key.ends();
        let (from, to) = if way == Way::Sent { (own, peer) } else { (peer, own) };
        // After a restart or a long pause, the first packet may be the server's.
        let of_client = match sign {
            Sign::Syn => true,
            Sign::Accept => false,
            Sign::Datagram => !(from.port() < EPHEMERAL && to.port() >= EPHEMERAL),
            _ => from.port() >= to.port(),
        };
        let outgoing = if of_client == (way == Way::Sent) { OUTGOING } else { 0 };
        Record {
            key,
            fresh_bytes: [0; 2],
            fresh_packets: [0; 2],
            last: Stamp::of(now),
            began: Stamp::of(now),
            swept: Traffic::default(),
            backend: Ipv6Addr::UNSPECIFIED,
            fault: Outcome::Forwarded,
            fault_at: 0,
            state: if sign == Sign::Syn { TcpState::SYN_SENT } else { TcpState::ESTABLISHED },
            marks: outgoing,
        }
    }

    /// The fast path: counts packets that change no state.
    #[inline(always)]
    pub(super) fn add(&mut self, way: Way, volume: Volume, now: Now) {
        let (bytes, packets) = (&mut self.fresh_bytes[way as usize], &mut self.fresh_packets[way as usize]);
        *bytes = bytes.wrapping_add(volume.bytes);
        *packets = packets.wrapping_add(volume.packets as u32);
        self.last = Stamp::of(now);
    }

    /// Counts any packet, and updates the state.
    pub(super) fn see(&mut self, way: Way, sign: Sign, volume: Volume, now: Now) {
        let of_server = way != self.way_of_client();
        // An ICMP error does not end an open TCP connection.
        let is_heeded = of_server && (!self.state.is_answered() || !self.is_tcp());
        match sign {
            Sign::PortClosed | Sign::Unreachable if !is_heeded => return,
            Sign::PortClosed => return self.note_fault(Outcome::Refused),
            Sign::Unreachable => return self.note_fault(Outcome::Unreachable),
            _ => self.add(way, volume, now),
        }
        match sign {
            Sign::Accept if of_server => self.state.establish(),
            Sign::Fin => self.state.see_fin(if of_server { Sender::Server } else { Sender::Client }),
            Sign::Reset if is_heeded => {
                self.note_fault(Outcome::Refused);
                self.state.close();
            }
            Sign::Reset => self.state.close(),
            _ => {}
        }
    }

    /// Records that the switch has dropped the container's last packet.
    pub(super) fn note_drop(&mut self, reason: Reason) {
        // The container learns the path MTU, and sends the data again in smaller packets.
        if reason != Reason::TooBig && !self.is_closed() {
            (self.fault, self.fault_at) = (Outcome::Dropped(reason), self.of_client());
        }
    }

    /// Keeps an earlier fault: the switch's drop reason says more than the RST or ICMP error that it sends for the
    /// packet.
    fn note_fault(&mut self, fault: Outcome) {
        if self.present_fault().is_none() {
            (self.fault, self.fault_at) = (fault, self.of_client());
        }
    }

    fn present_fault(&self) -> Option<Outcome> {
        let is_present = self.fault != Outcome::Forwarded && self.fault_at == self.of_client();
        is_present.then_some(self.fault)
    }

    fn has(&self, marks: u8) -> bool {
        self.marks & marks == marks
    }

    fn is_tcp(&self) -> bool {
        self.key.protocol() == protocol::TCP
    }

    /// Whether both sides have sent FIN, or one side RST.
    pub(super) fn is_closed(&self) -> bool {
        self.state.is_closed()
    }

    fn way_of_client(&self) -> Way {
        if self.has(OUTGOING) { Way::Sent } else { Way::Received }
    }

    /// The lower bits of the number of the client's packets.
    fn of_client(&self) -> u32 {
        let swept = if self.has(OUTGOING) { self.swept.sent } else { self.swept.received };
        (swept.packets as u32).wrapping_add(self.fresh_packets[self.way_of_client() as usize])
    }

    fn fresh(&self) -> Traffic {
        let [sent, received] =
            [0, 1].map(|way| Volume { packets: self.fresh_packets[way].into(), bytes: self.fresh_bytes[way] });
        Traffic { sent, received }
    }

    /// `None` while a handshake may still succeed.
    fn outcome(&self, now: Now) -> Option<Outcome> {
        let is_late = self.is_closed() || now >= self.began.time() + LASTING;
        match self.state.is_answered() {
            true => self.present_fault().or(Some(Outcome::Forwarded)),
            false => self.present_fault().or(is_late.then_some(Outcome::Unanswered)),
        }
    }

    /// No more packets will come, so a handshake cannot succeed.
    pub(super) fn give_up(&mut self) {
        self.state.close();
    }

    pub(super) fn is_over(&self, now: Now) -> bool {
        let timeout = match self.present_fault() {
            Some(_) if !self.is_closed() => LASTING,
            _ => Timeouts::ACCOUNTING.of(self.is_tcp(), self.state),
        };
        now >= self.last.time() + timeout
    }

    /// Whether the record has something for a link.
    pub(super) fn has_news(&self, now: Now) -> bool {
        (self.fresh_packets != [0; 2] || !self.has(COUNTED)) && self.outcome(now).is_some()
    }

    /// Takes the traffic since the last call.
    pub(super) fn take_share(&mut self) -> Share {
        let share = Share { traffic: self.fresh(), connections: (!self.has(COUNTED)).into() };
        self.swept += share.traffic;
        (self.fresh_bytes, self.fresh_packets) = ([0; 2], [0; 2]);
        self.marks |= COUNTED | if self.has(ANNOUNCED) { WENT_ON } else { 0 };
        share
    }

    /// Returns `true` once, when the connection turns out to be long-lived.
    pub(super) fn take_announcement(&mut self, now: Now) -> bool {
        let is_due = !self.has(ANNOUNCED)
            && now >= self.began.time() + LASTING
            && !self.is_closed()
            && (self.present_fault().is_none() || self.last.time() >= self.began.time() + LASTING);
        self.marks |= if is_due { ANNOUNCED } else { 0 };
        is_due
    }

    /// The stage of a connection that ends now.
    pub(super) fn last_stage(&self, now: Now) -> Stage {
        let is_quiet = self.has(ANNOUNCED) && !self.has(WENT_ON) && self.fresh_packets == [0; 2];
        if is_quiet && self.is_over(now) { Stage::Faded } else { Stage::Ended }
    }

    /// Whether a service may have chosen a backend, or another one, since the last sweep.
    pub(super) fn may_have_moved(&self) -> bool {
        self.has(OUTGOING) && (!self.has(ANNOUNCED) || !self.is_tcp())
    }

    pub(super) fn set_backend(&mut self, backend: IpAddr) {
        self.backend = match backend {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
    }

    /// The connection as the daemon gets it.
    pub(super) fn show(&self, owner: Owner, stage: Stage, now: Now) -> Connection {
        let (own, peer) = self.key.ends();
        let mut traffic = self.swept;
        traffic += self.fresh();
        Connection {
            owner,
            protocol: self.key.protocol(),
            own,
            peer,
            backend: (!self.backend.is_unspecified()).then(|| self.backend.to_canonical()),
            outgoing: self.has(OUTGOING),
            outcome: self.outcome(now).unwrap_or(Outcome::Forwarded),
            stage,
            traffic,
            began: self.began.time(),
            last: self.last.time(),
        }
    }
}
