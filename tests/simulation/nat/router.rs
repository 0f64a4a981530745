//! Routers with NAT, modelled on Linux's conntrack.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use support::sim::network::Dice;

/// `nf_conntrack_udp_timeout`, for a flow without a reply.
const UNREPLIED_TIMEOUT: Duration = Duration::from_secs(30);
/// `nf_conntrack_udp_timeout_stream`.
const REPLIED_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NatKind {
    /// 1:1 NAT: everybody may send in.
    Cloud,
    /// Everybody may send to a port that the host has used.
    Cone,
    /// Only the address and port that the host has sent to may answer.
    Home,
    /// As `Home`, but a datagram that comes too early takes the port away.
    Careless,
    /// As `Home`, with a random port for each peer.
    Symmetric,
    /// No UDP passes.
    TcpOnly,
}

struct Mapping {
    /// `None` for a datagram to the router itself.
    inside: Option<SocketAddr>,
    port: u16,
    remote: SocketAddr,
    is_replied: bool,
    used: Duration,
}

pub(super) struct NatRouter {
    pub(super) kind: NatKind,
    pub(super) address: IpAddr,
    /// The longest life of a silent mapping.
    pub(super) timeout: Duration,
    /// The host that a cloud's address leads to.
    pub(super) forwarded: Option<IpAddr>,
    mappings: Vec<Mapping>,
}

impl NatRouter {
    pub(super) fn new(kind: NatKind, address: IpAddr) -> NatRouter {
        NatRouter { kind, address, timeout: REPLIED_TIMEOUT, forwarded: None, mappings: Vec::new() }
    }

    /// The provider gives it an address, and all mappings end.
    pub(super) fn readdress(&mut self, address: IpAddr) {
        self.address = address;
        self.mappings.clear();
    }

    fn expire(&mut self, now: Duration) {
        let life = |m: &Mapping| self.timeout.min(if m.is_replied { REPLIED_TIMEOUT } else { UNREPLIED_TIMEOUT });
        self.mappings.retain(|m| now < m.used + life(m));
    }

    /// The source of a datagram that leaves.
    pub(super) fn outbound(
        &mut self,
        now: Duration,
        dice: &mut Dice,
        inside: SocketAddr,
        remote: SocketAddr,
    ) -> Option<SocketAddr> {
        self.expire(now);
        if self.kind == NatKind::TcpOnly {
            return None;
        }
        if let Some(known) = self.mappings.iter_mut().find(|m| (m.inside, m.remote) == (Some(inside), remote)) {
            known.used = now;
            return Some(SocketAddr::new(self.address, known.port));
        }
        let is_taken = self.mappings.iter().any(|m| (m.port, m.remote) == (inside.port(), remote));
        let is_random = is_taken || self.kind == NatKind::Symmetric;
        let port = if is_random { 10_000 + dice.below(50_000) as u16 } else { inside.port() };
        self.mappings.push(Mapping { inside: Some(inside), port, remote, is_replied: false, used: now });
        Some(SocketAddr::new(self.address, port))
    }

    /// The destination of a datagram that comes to a port.
    pub(super) fn inbound(&mut self, now: Duration, remote: SocketAddr, port: u16) -> Option<SocketAddr> {
        self.expire(now);
        if let Some(known) = self.mappings.iter_mut().find(|m| (m.port, m.remote) == (port, remote)) {
            (known.used, known.is_replied) = (now, known.inside.is_some());
            return known.inside;
        }
        let inside = match self.kind {
            NatKind::Cloud => Some(SocketAddr::new(self.forwarded?, port)),
            NatKind::Cone => self.mappings.iter().find(|m| m.port == port)?.inside,
            NatKind::Careless => None,
            NatKind::Home | NatKind::Symmetric | NatKind::TcpOnly => return None,
        };
        self.mappings.push(Mapping { inside, port, remote, is_replied: false, used: now });
        inside
    }
}
