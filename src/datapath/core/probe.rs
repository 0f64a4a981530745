//! What one TAP has seen of the connections that `vxmesh explain` opens: whether each has passed, and its answer.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::connections::TapDirection;
use super::stand_in::is_stand_in;
use super::stats::drops::DropReason;
use crate::wire::frame::tcp::{ACK, FLAGS, RST, SYN};
use crate::wire::frame::{Net, View, protocol};
use crate::wire::quote::Quote;

/// The most addresses of containers that one explanation looks at.
pub const MAX_PROBE_TARGETS: usize = 256;
/// The most connections that one explanation opens.
pub const MAX_PROBES: usize = 512;

/// The first answer to a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProbeAnswer {
    /// A SYN-ACK, or a datagram.
    Accept,
    Reset,
    /// ICMP destination unreachable.
    Unreachable,
}

/// The packets of one probe at one TAP.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeSighting {
    /// Whether the SYN or datagram has passed the TAP.
    pub request: bool,
    pub answer: Option<ProbeAnswer>,
    /// Whether the client has acknowledged the SYN-ACK.
    pub established: bool,
    /// The name of the reason for which the switch has dropped the container's own packet.
    pub dropped: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbePacket {
    Request,
    Answer(ProbeAnswer),
    Acknowledgement,
}

impl ProbeSighting {
    pub fn record(&mut self, packet: ProbePacket, direction: TapDirection, dropped: Option<DropReason>) {
        match packet {
            ProbePacket::Request => self.request = true,
            // A server may reset a connection that it has accepted.
            ProbePacket::Answer(answer) if *self.answer.get_or_insert(answer) != answer => return,
            ProbePacket::Answer(_) => {}
            ProbePacket::Acknowledgement => {
                self.established |= self.answer == Some(ProbeAnswer::Accept);
                return;
            }
        }
        if direction == TapDirection::Sent {
            self.dropped = dropped.map(|reason| reason.name().to_owned());
        }
    }
}

/// Recognizes the packets of probes by their clients' sockets.
#[derive(Clone, Debug)]
pub struct ProbeFilter {
    /// The IP protocol number.
    pub protocol: u8,
    pub clients: Vec<SocketAddr>,
    /// Addresses that NAT may put in a client's place, besides the stand-ins.
    pub gateways: Vec<IpAddr>,
    /// `Sent` at the client's TAP, `Received` at a server's.
    pub requests: TapDirection,
}

impl ProbeFilter {
    /// Recognizes a frame at a TAP as part of a probe, a test connection that `explain` opens to see how far traffic
    /// gets. Returns the index of the probe's client socket in `clients`, and the frame's role in that connection.
    /// `None` for any other frame.
    pub fn classify(&self, direction: TapDirection, frame: &[u8]) -> Option<(usize, ProbePacket)> {
        let view = View::parse(frame).ok()?;
        // `requests` is the direction in which the client's packets pass this TAP.
        let is_request = direction == self.requests;

        // An ICMP error names its probe in the packet that it quotes. Only "destination unreachable" is an answer.
        if let Some(quote) = Quote::read(frame, &view) {
            let unreachable_type = if view.net == Net::V4 { 3 } else { 1 };
            if is_request || *frame.get(view.l4)? != unreachable_type {
                return None;
            }
            let (client_port, _) = quote.ports;
            let index = self.index_of(quote.protocol, quote.source, client_port)?;
            return Some((index, ProbePacket::Answer(ProbeAnswer::Unreachable)));
        }

        let (source_port, destination_port) = view.ports;
        let index = match is_request {
            true => self.index_of(view.protocol, view.source, source_port)?,
            false => self.index_of(view.protocol, view.destination, destination_port)?,
        };

        // A datagram is treated like a SYN: from the client it is the request, from the server it is like a SYN-ACK.
        let flags = match view.protocol {
            protocol::TCP => *frame.get(view.l4 + FLAGS)?,
            _ => SYN,
        };
        let packet = match (is_request, flags & (SYN | RST)) {
            (true, SYN) => ProbePacket::Request,
            (true, 0) if flags & ACK != 0 => ProbePacket::Acknowledgement,
            (false, SYN) => ProbePacket::Answer(ProbeAnswer::Accept),
            (false, RST) => ProbePacket::Answer(ProbeAnswer::Reset),
            _ => return None,
        };
        Some((index, packet))
    }

    fn index_of(&self, protocol: u8, ip: IpAddr, port: u16) -> Option<usize> {
        // Fragments have the port 0.
        if protocol != self.protocol || port == 0 {
            return None;
        }

        let exact = self.clients.iter().position(|client| client.port() == port && client.ip() == ip);
        if exact.is_some() || !(self.gateways.contains(&ip) || is_stand_in(ip)) {
            return exact;
        }
        self.clients.iter().position(|client| client.port() == port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::testing::{Packet, Sum};

    const CLIENT_PORT: u16 = 40_000;

    /// What a server's TAP notes of segments. Both directions have the test packet's addresses.
    fn at_server(gateway_only: bool, segments: &[(TapDirection, u16, u8, Option<DropReason>)]) -> ProbeSighting {
        let view = View::parse(&Packet::tcp(&[]).build(Sum::Complete)).unwrap();
        let gateways = if gateway_only { vec![view.destination] } else { vec![view.source, view.destination] };
        let clients = vec![SocketAddr::new([192, 0, 2, 200].into(), CLIENT_PORT)];
        let filter = ProbeFilter { protocol: protocol::TCP, clients, gateways, requests: TapDirection::Received };
        let mut sighting = ProbeSighting::default();
        for &(direction, port, flags, dropped) in segments {
            let ports = if direction == TapDirection::Received { (port, 80) } else { (80, port) };
            let frame = Packet { ports, flags, ..Packet::tcp(&[]) }.build(Sum::Complete);
            if let Some((0, packet)) = filter.classify(direction, &frame) {
                sighting.record(packet, direction, dropped);
            }
        }
        sighting
    }

    #[test]
    fn a_handshake_is_told_from_other_clients_and_from_a_later_reset() {
        let (to, from) = (TapDirection::Received, TapDirection::Sent);
        let syn = (to, CLIENT_PORT, SYN, None);
        assert_eq!(at_server(false, &[(to, CLIENT_PORT + 1, SYN, None)]), ProbeSighting::default());
        assert_eq!(at_server(true, &[syn]), ProbeSighting::default(), "another client with the same port");
        let lost = at_server(false, &[syn, (from, CLIENT_PORT, SYN | ACK, Some(DropReason::GuardMac)), syn]);
        assert_eq!((lost.request, lost.established, lost.dropped.as_deref()), (true, false, Some("guard-mac")));
        let rest = [(from, SYN | ACK), (to, ACK), (from, RST)].map(|(way, flags)| (way, CLIENT_PORT, flags, None));
        let whole = at_server(false, &[&[syn][..], &rest].concat());
        assert_eq!((whole.answer, whole.established), (Some(ProbeAnswer::Accept), true));
    }
}
