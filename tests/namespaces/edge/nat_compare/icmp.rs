//! Situations of ICMP (RFC 5508): errors about datagrams and pings, and ping itself.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use nix::poll::PollFlags;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Protocol, Socket, Type};

use super::lab::{BEHIND_NARROW_PATH, OTHER_PEER, PEER, REJECT_CODES, REJECTED, UNROUTED};
use super::scene::{BOTH, EGRESS, Scene, Situation};
use super::sockets::{End, MARKS, Received, first_ready, kept, open, udp};
use super::udp::{ask, exchange};
use support::netns::Netns;

pub(super) const SITUATIONS: &[Situation] = &[
    Situation::new("datagram to a closed port", BOTH, closed_port),
    Situation::new("answer to a port that was closed meanwhile", BOTH, closed_client),
    Situation::new("mapping after an ICMP error", EGRESS, mapping_after_error),
    Situation::new("datagram that a router rejects", EGRESS, |s| rejected(s, &datagram_socket(s))).alone(),
    Situation::new("ping that a router rejects", EGRESS, |s| rejected(s, &pinger(s))).alone(),
    Situation::new("traceroute", EGRESS, traceroute),
    Situation::new("traceroute by ping", EGRESS, traceroute_by_ping),
    Situation::new("datagram or ping for which the host has no route", EGRESS, |s| {
        no_route(s, |error| describe(s, &Received { bytes: Vec::new(), ..error }))
    }),
    Situation::new("original payload in an ICMP error from the host", EGRESS, |s| {
        no_route(s, |error| if error.bytes.ends_with(b"payload") { "included" } else { "omitted" }.to_owned())
    }),
    Situation::new("ping", EGRESS, |s| ping(s, PEER, 56, true)),
    Situation::new("ping in fragments", EGRESS, |s| ping(s, PEER, 20_000, false)).alone(),
    Situation::new("ping with DF above the path's MTU", EGRESS, |s| ping(s, BEHIND_NARROW_PATH[3], 1350, true)),
    Situation::new("ping without DF above the path's MTU", EGRESS, |s| ping(s, BEHIND_NARROW_PATH[4], 1350, false))
        .only_v4(),
    Situation::new("ping larger than 32 KB", EGRESS, huge_ping).alone(),
    Situation::new("ping identifier", EGRESS, identifier),
    Situation::new("ICMP timestamp request", EGRESS, timestamp).only_v4(),
    Situation::new("packet that is not TCP, UDP or ICMP", EGRESS, other_protocol),
];

fn datagram_socket(s: &Scene<'_>) -> Socket {
    udp(s.client(s.client_port())).hearing_errors()
}

fn pinger(s: &Scene<'_>) -> Socket {
    s.ping_socket(s.container(s.client_port()))
}

/// An echo request, which serves as a datagram too. A ping socket fills in the identifier and the checksum.
fn request(s: &Scene<'_>, sequence: u8, payload: &[u8]) -> Vec<u8> {
    [&[if s.v6 { 128 } else { 8 }, 0, 0, 0, 0, 0, 0, sequence], payload].concat()
}

/// An ICMP error or an echo reply, from the sequence number on.
fn describe(s: &Scene<'_>, received: &Received) -> String {
    let bytes = received.bytes.get(7..).unwrap_or_default();
    let bytes = bytes[..bytes.len().min(8)].escape_ascii();
    let Some((error, sender)) = received.error else {
        let Received { ttl, marks, .. } = received;
        return format!("{} bytes '{bytes}' with TTL {ttl} and marks {marks}", received.bytes.len());
    };
    let libc::sock_extended_err { ee_type, ee_code, ee_info, .. } = error;
    format!("type {ee_type} code {ee_code} info {ee_info} from {} about '{bytes}'", s.owner(sender))
}

fn probe(s: &Scene<'_>, socket: &Socket, to: SocketAddr) -> String {
    socket.post(&request(s, 1, b"payload"), to);
    describe(s, &socket.next())
}

/// REQ-4 and REQ-5.
fn closed_port(s: &Scene<'_>) -> String {
    probe(s, &datagram_socket(s), s.called())
}

fn closed_client(s: &Scene<'_>) -> String {
    let (client, server, mapped) = exchange(s);
    // To all others the port is closed now. close(2) could be delayed by a child that another test is starting.
    client.connect(&s.outside(OTHER_PEER, s.spare_port()).1.into()).unwrap();
    probe(s, &server.hearing_errors(), mapped)
}

/// REQ-6.
fn mapping_after_error(s: &Scene<'_>) -> String {
    let (client, server, mapped) = exchange(s);
    let client = client.hearing_errors();
    server.connect(&s.outside(OTHER_PEER, s.spare_port()).1.into()).unwrap();
    client.post(b"refused", s.called());
    assert!(client.next().error.is_some());
    server.connect(&mapped.into()).unwrap();
    kept(ask(&client, s.called(), &server) == mapped)
}

fn rejected(s: &Scene<'_>, socket: &Socket) -> String {
    let codes = REJECT_CODES[usize::from(s.v6)].iter();
    codes.map(|code| probe(s, socket, s.outside(REJECTED + code, s.port).1)).collect::<Vec<_>>().join(", ")
}

/// REQ-7.
fn traceroute(s: &Scene<'_>) -> String {
    let socket = datagram_socket(s);
    let hops = [1, 2, 3].map(|ttl| {
        socket.set_hops(ttl);
        probe(s, &socket, s.called())
    });
    hops.join(", ")
}

/// As mtr and `traceroute -I`, this sends all probes at once, and knows them by their sequence numbers.
fn traceroute_by_ping(s: &Scene<'_>) -> String {
    let socket = pinger(s).hearing_headers();
    let ttls = [1, 2, 2, 2, 3];
    for (ttl, sequence) in ttls.into_iter().zip(1..) {
        socket.set_hops(ttl);
        socket.post(&request(s, sequence, b"payload"), s.called());
    }
    let mut hops = ttls.map(|_| describe(s, &socket.next()));
    hops.sort();
    hops.join(", ")
}

fn no_route(s: &Scene<'_>, describe: impl Fn(Received) -> String) -> String {
    // Linux sends one address five such errors at once, and TCP takes some of the first container's.
    let at = s.other_container(s.client_port());
    let errors = [udp(at).hearing_errors(), s.ping_socket(at)].map(|socket| {
        socket.post(&request(s, 1, b"payload"), SocketAddr::new(UNROUTED.ip(s.v6, PEER), s.port));
        describe(socket.next())
    });
    Vec::from_iter(BTreeSet::from(errors)).join(" or ")
}

/// REQ-1. Both containers ping, with the same identifier.
fn ping(s: &Scene<'_>, peer: u8, length: usize, dont_fragment: bool) -> String {
    let answers = [(s.container(s.port), b'a'), (s.other_container(s.port), b'b')].map(|(at, letter)| {
        let socket = s.ping_socket(at).hearing_headers();
        socket.set_marks(MARKS);
        socket.set_dont_fragment(dont_fragment);
        socket.post(&request(s, 1, &vec![letter; length]), s.outside(peer, 0).1);
        describe(s, &socket.next())
    });
    answers.join(", ")
}

fn huge_ping(s: &Scene<'_>) -> String {
    let socket = pinger(s);
    socket.post(&request(s, 1, &vec![0; 40_000]), s.called());
    socket.post(&request(s, 2, b"marker"), s.called());
    if socket.next().bytes.ends_with(b"marker") { "dropped" } else { "answered" }.to_owned()
}

fn raw_icmp(s: &Scene<'_>, at: (&Netns, SocketAddr)) -> Socket {
    open(at, Type::RAW, Some(if s.v6 { Protocol::ICMPV6 } else { Protocol::ICMPV4 }))
}

/// REQ-1a. Two peers, because one identifier can be equal by chance.
fn identifier(s: &Scene<'_>) -> String {
    let socket = pinger(s);
    let seen = [PEER, OTHER_PEER].map(|peer| {
        let at = s.outside(peer, 0);
        let raw = raw_icmp(s, at);
        // The socket also gets the pings of all other situations.
        setsockopt(&raw, sockopt::RcvBufForce, &(8 << 20)).unwrap();
        socket.post(&request(s, 1, &[b'i'; 103]), at.1);
        let request = std::iter::repeat_with(|| raw.next().bytes).find(|bytes| bytes.ends_with(&[b'i'; 103])).unwrap();
        let at = request.len() - 107;
        u16::from_be_bytes([request[at], request[at + 1]])
    });
    kept(seen == [s.client_port(); 2])
}

fn timestamp(s: &Scene<'_>) -> String {
    // A connected raw socket gets only what this peer sends, and errors about what is sent to it.
    let (socket, peer) = (raw_icmp(s, s.container(0)).hearing_errors(), s.outside(OTHER_PEER, 0).1);
    socket.connect(&peer.into()).unwrap();
    let mut message = [0; 20];
    message[..4].copy_from_slice(&[13, 0, !13, !0]);
    socket.post(&message, peer);
    let outcome = std::iter::repeat_with(|| socket.next()).find_map(|received| match received.error {
        Some(_) => (received.bytes.first() == Some(&13)).then_some("ICMP error"),
        None => (received.bytes[20] == 14).then_some("answered"),
    });
    outcome.unwrap().to_owned()
}

/// 253 is reserved for experiments (RFC 3692).
fn other_protocol(s: &Scene<'_>) -> String {
    let [client, server] =
        [s.container(0), s.outside(PEER, 0)].map(|at| open(at, Type::RAW, Some(253.into())).hearing_errors());
    client.post(b"another protocol", s.outside(PEER, 0).1);
    let outcome = first_ready(&[(&client, PollFlags::empty()), (&server, PollFlags::POLLIN)]);
    ["ICMP error", "arrives"][outcome].to_owned()
}
