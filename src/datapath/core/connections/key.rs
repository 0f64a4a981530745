//! Reads a packet's 5-tuple, and the event that the packet is for its connection.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use crate::core::plan::schedule::mix;
use crate::core::stats::traffic::TrafficVolume;
use crate::wire::frame::tcp::{ACK, FIN, FLAGS, RST, SYN};
use crate::wire::frame::{Net, View, protocol};
use crate::wire::quote::Quote;

/// A packet's direction at its container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TapDirection {
    /// From the container.
    Sent,
    /// To the container.
    Received,
}

impl TapDirection {
    pub(super) fn back(self) -> TapDirection {
        if self == TapDirection::Sent { TapDirection::Received } else { TapDirection::Sent }
    }
}

/// A packet's meaning for its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionEvent {
    Syn,
    /// A SYN-ACK, or an ICMP echo reply.
    Accept,
    /// Any other TCP segment without FIN and RST.
    Segment,
    Fin,
    Reset,
    /// A packet of another protocol.
    Datagram,
    /// ICMP port unreachable or protocol unreachable.
    PortClosed,
    /// Any other ICMP destination unreachable.
    Unreachable,
}

impl ConnectionEvent {
    /// Whether such a packet gets a record if it has none. The last acknowledgements of an ended connection do not.
    pub(super) fn can_begin(self, volume: TrafficVolume) -> bool {
        match self {
            ConnectionEvent::Syn | ConnectionEvent::Accept | ConnectionEvent::Datagram => true,
            ConnectionEvent::Segment | ConnectionEvent::Fin => volume.bytes > 0,
            ConnectionEvent::Reset | ConnectionEvent::PortClosed | ConnectionEvent::Unreachable => false,
        }
    }
}

/// The bit in [`ConnectionKey::rest`] that stands for IPv6.
const KEY_IPV6_BIT: u64 = 1 << 40;

/// A connection's 5-tuple, with the container's end first. The words keep their bytes in wire order. The identifier of
/// an ICMP echo stands for both ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionKey {
    /// IPv4 has both addresses in the first number.
    addresses: [u64; 4],
    /// Ports, protocol and family.
    rest: u64,
}

impl ConnectionKey {
    /// The key of a packet. `None` for later fragments, and for packets that belong to no connection.
    pub fn of(direction: TapDirection, frame: &[u8], view: &View) -> Option<ConnectionKey> {
        ConnectionKey::read(direction, frame, view).map(|(key, _)| key)
    }

    /// The key of a whole UDP datagram, or of a TCP segment that neither opens nor closes. Both addresses together have
    /// `LEN` bytes.
    #[inline(always)]
    pub(super) fn of_plain<const LEN: usize>(
        direction: TapDirection,
        frame: &[u8],
        view: &View,
    ) -> Option<ConnectionKey> {
        // Only whole packets of TCP and UDP have a header before the payload.
        let header = frame.get(view.l4..view.payload)?;
        let ports = *header.first_chunk()?;
        // The header of UDP is too short for flags.
        if header.get(FLAGS).is_some_and(|flags| flags & (SYN | FIN | RST) != 0) {
            return None;
        }
        let at = View::L3 + if LEN == 8 { 12 } else { 8 };
        Some(ConnectionKey::new(direction, view.protocol, frame.get(at..at + LEN)?, ports))
    }

    /// The key of a packet's connection, and what the packet means for it. `None` for later fragments, and for frames
    /// that belong to no connection.
    pub(super) fn read(direction: TapDirection, frame: &[u8], view: &View) -> Option<(ConnectionKey, ConnectionEvent)> {
        if view.is_later_fragment(frame) || !matches!(view.net, Net::V4 | Net::V6) {
            return None;
        }
        let header = frame.get(view.l4..view.end.min(frame.len()))?;
        let (ports, event) = match view.protocol {
            protocol::TCP => (*header.first_chunk()?, event_of(*header.get(FLAGS)?)),
            protocol::UDP | protocol::SCTP => (*header.first_chunk()?, ConnectionEvent::Datagram),
            protocol::ICMP | protocol::ICMPV6 => return ConnectionKey::of_icmp(direction, frame, view, header),
            _ => ([0; 4], ConnectionEvent::Datagram),
        };
        Some((ConnectionKey::new(direction, view.protocol, view.addresses(frame), ports), event))
    }

    /// The key of a fragment whose ports are unknown.
    pub(super) fn without_ports(direction: TapDirection, frame: &[u8], view: &View) -> ConnectionKey {
        ConnectionKey::new(direction, view.protocol, view.addresses(frame), [0; 4])
    }

    /// Finds the connection that an ICMP message belongs to, and what the message means for it. An echo counts as a
    /// connection, and a "destination unreachable" belongs to that of the packet that it quotes. `None` for other
    /// messages, and for "fragmentation needed".
    fn of_icmp(
        direction: TapDirection,
        frame: &[u8],
        view: &View,
        header: &[u8],
    ) -> Option<(ConnectionKey, ConnectionEvent)> {
        let [kind, code, _, _, a, b, ..] = *header.first_chunk::<8>()?;
        let event = match (view.net, kind, code) {
            // Echo request and echo reply.
            (Net::V4, 8, _) | (Net::V6, 128, _) => ConnectionEvent::Datagram,
            (Net::V4, 0, _) | (Net::V6, 129, _) => ConnectionEvent::Accept,
            // Protocol or port unreachable.
            (Net::V4, 3, 2 | 3) | (Net::V6, 1, 4) => ConnectionEvent::PortClosed,
            // "Fragmentation needed" is part of path MTU discovery, and no failure.
            (Net::V4, 3, 4) => return None,
            (Net::V4, 3, _) | (Net::V6, 1, _) => ConnectionEvent::Unreachable,
            _ => return None,
        };

        // An echo's identifier stands in for both ports.
        if matches!(event, ConnectionEvent::Datagram | ConnectionEvent::Accept) {
            return Some((ConnectionKey::new(direction, view.protocol, view.addresses(frame), [a, b, a, b]), event));
        }
        Some((ConnectionKey::of_quote(direction, frame, view)?, event))
    }

    /// The key of the packet that an ICMP error quotes. `None` for other frames.
    pub(super) fn of_quote(direction: TapDirection, frame: &[u8], view: &View) -> Option<ConnectionKey> {
        let quote = Quote::read(frame, view)?;
        let ports = match (quote.protocol, frame.get(quote.l4..)?) {
            // An echo's identifier stands in for both ports.
            (protocol::ICMP | protocol::ICMPV6, [_, _, _, _, a, b, ..]) => [*a, *b, *a, *b],
            (protocol::TCP | protocol::UDP | protocol::SCTP, header) => *header.first_chunk()?,
            _ => [0; 4],
        };

        let address_fields = if view.net == Net::V4 { 12..20 } else { 8..40 };
        let addresses = frame.get(quote.l3..)?.get(address_fields)?;
        // The quoted packet went the other way than the error.
        Some(ConnectionKey::new(direction.back(), quote.protocol, addresses, ports))
    }

    /// The inverse of [`ConnectionKey::ends`]. `None` if the families differ.
    pub(crate) fn between(protocol: u8, own: SocketAddr, peer: SocketAddr) -> Option<ConnectionKey> {
        let [a, b] = own.port().to_be_bytes();
        let [c, d] = peer.port().to_be_bytes();
        let ports = [a, b, c, d];
        match (own.ip(), peer.ip()) {
            (IpAddr::V4(own), IpAddr::V4(peer)) => {
                let addresses = [own.octets(), peer.octets()];
                Some(ConnectionKey::new(TapDirection::Sent, protocol, addresses.as_flattened(), ports))
            }
            (IpAddr::V6(own), IpAddr::V6(peer)) => {
                let addresses = [own.octets(), peer.octets()];
                Some(ConnectionKey::new(TapDirection::Sent, protocol, addresses.as_flattened(), ports))
            }
            _ => None,
        }
    }

    /// This key with the container's port and the peer's, or with 0 for them.
    #[inline(always)]
    pub(super) fn with_ports(self, own: bool, peer: bool) -> ConnectionKey {
        let own = if own { 0 } else { u8::MAX };
        let peer = if peer { 0 } else { u8::MAX };
        ConnectionKey { rest: self.rest & !u64::from(u32::from_ne_bytes([own, own, peer, peer])), ..self }
    }

    /// `addresses` has 8 or 32 bytes. Both it and `ports` begin with the source.
    #[inline(always)]
    fn new(direction: TapDirection, protocol: u8, addresses: &[u8], ports: [u8; 4]) -> ConnectionKey {
        // A key begins with the container's end, so a received packet's halves are swapped: by a rotation, which
        // needs no branch.
        let is_received = u32::from(direction == TapDirection::Received);
        let ports = u32::from_ne_bytes(ports).rotate_left(16 * is_received);
        let rest = u64::from(protocol) << 32 | u64::from(ports);

        match addresses.as_chunks::<8>().0 {
            [a, b, c, d] => {
                let ordered = if direction == TapDirection::Sent { [a, b, c, d] } else { [c, d, a, b] };
                ConnectionKey { addresses: ordered.map(|part| u64::from_ne_bytes(*part)), rest: rest | KEY_IPV6_BIT }
            }
            both => {
                let both = both.first().map_or(0, |both| u64::from_ne_bytes(*both));
                ConnectionKey { addresses: [both.rotate_left(32 * is_received), 0, 0, 0], rest }
            }
        }
    }

    /// As `==`, and faster for IPv4.
    #[inline(always)]
    pub(super) fn is(&self, other: &ConnectionKey) -> bool {
        let [a, b, c, d] = self.addresses;
        let [e, f, g, h] = other.addresses;
        self.rest == other.rest && a == e && (self.rest & KEY_IPV6_BIT == 0 || b == f && c == g && d == h)
    }

    /// The IP protocol number.
    pub fn protocol(&self) -> u8 {
        (self.rest >> 32) as u8
    }

    /// The container's end, and the other one.
    #[inline(always)] // most callers need one address, or one port
    pub fn ends(&self) -> (SocketAddr, SocketAddr) {
        let (own, peer): (IpAddr, IpAddr) = if self.rest & KEY_IPV6_BIT == 0 {
            // The first word holds both addresses.
            let both = u64::from_be(self.addresses[0]);
            (Ipv4Addr::from_bits((both >> 32) as u32).into(), Ipv4Addr::from_bits(both as u32).into())
        } else {
            (self.ipv6_at(0).into(), self.ipv6_at(2).into())
        };
        let [a, b, c, d] = (self.rest as u32).to_ne_bytes();
        ((own, u16::from_be_bytes([a, b])).into(), (peer, u16::from_be_bytes([c, d])).into())
    }

    /// The address in the two words from `word` on.
    #[inline(always)]
    fn ipv6_at(&self, word: usize) -> Ipv6Addr {
        let high = u64::from_be(self.addresses[word]);
        let low = u64::from_be(self.addresses[word + 1]);
        Ipv6Addr::from_bits(u128::from(high) << 64 | u128::from(low))
    }
}

fn event_of(flags: u8) -> ConnectionEvent {
    match flags {
        _ if flags & RST != 0 => ConnectionEvent::Reset,
        _ if flags & (SYN | ACK) == SYN => ConnectionEvent::Syn,
        _ if flags & SYN != 0 => ConnectionEvent::Accept,
        _ if flags & FIN != 0 => ConnectionEvent::Fin,
        _ => ConnectionEvent::Segment,
    }
}

/// Hashes keys as foldhash does. Both factors of each product have a secret here, because containers choose all
/// bits of IPv6 addresses.
#[derive(Clone, Copy, Debug)]
pub(super) struct ConnectionHasher([u64; 4]);

impl ConnectionHasher {
    pub(super) fn new(seed: u64) -> ConnectionHasher {
        ConnectionHasher([1, 2, 3, 4].map(|n| mix(seed ^ mix(n))))
    }

    #[inline(always)]
    pub(super) fn of(&self, ConnectionKey { addresses: [a, b, c, d], rest }: &ConnectionKey) -> u64 {
        let [one, two, three, four] = self.0;
        let hash = fold(a ^ one, rest ^ two);
        if rest & KEY_IPV6_BIT == 0 { hash } else { fold(fold(hash ^ b, c ^ three) ^ one, d ^ four) }
    }
}

#[inline(always)]
fn fold(a: u64, b: u64) -> u64 {
    let product = u128::from(a) * u128::from(b);
    product as u64 ^ (product >> 64) as u64
}
