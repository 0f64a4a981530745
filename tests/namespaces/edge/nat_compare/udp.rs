//! Situations of UDP (RFC 4787).

use std::net::SocketAddr;

use nix::poll::PollFlags;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Protocol, Socket, Type};

use super::lab::{BEHIND_NARROW_PATH, OTHER_PEER, PEER, SINGLE_UDP_PORT};
use super::scene::{BOTH, EGRESS, INGRESS, Path, Scene, Situation};
use super::sockets::{End, MARKS, Received, first_ready, kept, open, udp};
use support::wait_until;

pub(super) const SITUATIONS: &[Situation] = &[
    Situation::new("address of a UDP client", BOTH, |s| s.owner(exchange(s).2.ip())),
    Situation::new("UDP source port", BOTH, ephemeral_port),
    Situation::new("UDP source port outside the host's ephemeral range", BOTH, |s| {
        kept(exchange(s).2.port() == s.client_port())
    }),
    Situation::new("one UDP port with two peers", EGRESS, two_peers),
    Situation::new("two containers with one UDP port", EGRESS, two_containers),
    Situation::new("UDP that a container begins from its published port", INGRESS, from_published_port),
    Situation::new("unsolicited datagram to a mapped port, as seen by the container", EGRESS, filtering),
    Situation::new("unsolicited datagram to a mapped port, as seen by its sender", EGRESS, filtered_stranger),
    Situation::new("TFTP reply from a different port", EGRESS, tftp),
    Situation::new("client address when a container sends to a published UDP port", INGRESS, hairpin),
    Situation::new("empty, large and fragmented datagrams", BOTH, sizes).alone(),
    Situation::new("datagram with out-of-order fragments", BOTH, reversed_fragments).only_v4(),
    Situation::new("DSCP and ECN of UDP", BOTH, |s| {
        both_ways(s, |socket| socket.set_marks(MARKS), |datagram| kept(datagram.marks == MARKS))
    }),
    Situation::new("TTL of UDP", BOTH, |s| {
        both_ways(s, |socket| socket.set_hops(20), |datagram| datagram.ttl.to_string())
    }),
    Situation::new("datagram with DF above the path's MTU", EGRESS, |s| narrow_path(s, 1, true)),
    Situation::new("datagram without DF above the path's MTU", EGRESS, |s| narrow_path(s, 2, false)).only_v4(),
    Situation::new("DF datagram larger than the container's MTU", INGRESS, above_container_mtu),
    Situation::new("burst of datagrams", &[Path::Egress, Path::Container], burst).alone(),
];

/// A client and a server after a question and its answer, and the client's address at the server.
pub(super) fn exchange(s: &Scene<'_>) -> (Socket, Socket, SocketAddr) {
    let (client, server) = (udp(s.client(s.client_port())), udp(s.server()));
    let mapped = ask(&client, s.called(), &server);
    (client, server, mapped)
}

/// Exchanges two datagrams with a server that is called at `to`. Returns the client's address there.
pub(super) fn ask(client: &Socket, to: SocketAddr, server: &Socket) -> SocketAddr {
    client.post(b"question", to);
    let mapped = server.next().from;
    server.post(b"answer", mapped);
    let answer = client.next();
    assert_eq!((&answer.bytes[..], answer.from), (&b"answer"[..], to));
    mapped
}

/// Whether something else arrives before a datagram that says "marker".
fn before_marker(socket: &Socket) -> String {
    if socket.next().bytes == b"marker" { "dropped" } else { "arrives" }.to_owned()
}

/// Whether a datagram arrives, or its sender gets an ICMP error.
fn fate(sender: &Socket, receiver: &Socket) -> String {
    if first_ready(&[(sender, PollFlags::empty()), (receiver, PollFlags::POLLIN)]) == 0 {
        return format!("ICMP error with MTU {}", sender.next().error.unwrap().0.ee_info);
    }
    receiver.next();
    "arrives".to_owned()
}

/// Three ports are tried, because the host may use one of them by chance.
fn ephemeral_port(s: &Scene<'_>) -> String {
    let server = udp(s.server());
    let mut clients = std::iter::repeat_with(|| udp(s.client(0))).take(3);
    kept(clients.any(|client| ask(&client, s.called(), &server).port() == client.address().port()))
}

/// REQ-1: the mapping is independent of the endpoint.
fn two_peers(s: &Scene<'_>) -> String {
    let (client, _server, mapped) = exchange(s);
    let other = udp(s.outside(OTHER_PEER, s.spare_port()));
    kept(ask(&client, other.address(), &other) == mapped)
}

/// REQ-3: no port overloading.
fn two_containers(s: &Scene<'_>) -> String {
    let (first, server, mapped) = exchange(s);
    let second = ask(&udp(s.other_container(s.client_port())), s.called(), &server);
    format!("{}, {}", kept(second == mapped), kept(ask(&first, s.called(), &server) == mapped))
}

/// SIP and RTP: the answer comes back to the published port, from the peer's own port.
fn from_published_port(s: &Scene<'_>) -> String {
    let peer = udp(s.outside(PEER, s.client_port()));
    kept(ask(&udp(s.server()), peer.address(), &peer) == s.called())
}

/// REQ-8.
fn filtering(s: &Scene<'_>) -> String {
    let (client, server, mapped) = exchange(s);
    for stranger in [s.outside(PEER, s.spare_port()), s.outside(OTHER_PEER, s.port)] {
        udp(stranger).post(b"stranger", mapped);
    }
    server.post(b"marker", mapped);
    before_marker(&client)
}

fn filtered_stranger(s: &Scene<'_>) -> String {
    let (_client, _server, mapped) = exchange(s);
    let stranger = udp(s.outside(OTHER_PEER, s.port)).hearing_errors();
    stranger.post(b"stranger", mapped);
    stranger.post(b"marker", s.host(s.spare_port()).1);
    if stranger.next().from == mapped { "port unreachable" } else { "no answer" }.to_owned()
}

fn tftp(s: &Scene<'_>) -> String {
    let (client, server) = (udp(s.client(s.client_port())), udp(s.outside(PEER, 69)));
    let mapped = ask(&client, server.address(), &server);
    udp(s.server()).post(b"first block", mapped);
    server.post(b"marker", mapped);
    before_marker(&client)
}

/// REQ-9.
fn hairpin(s: &Scene<'_>) -> String {
    let server = udp(s.server());
    // The container also reaches itself.
    ask(&udp(s.container(s.spare_port())), s.called(), &server);
    s.owner(ask(&udp(s.other_container(s.client_port())), s.called(), &server).ip())
}

fn sizes(s: &Scene<'_>) -> String {
    let (client, server, mapped) = exchange(s);
    let intact = [0, 1, 1300, 1472, 4000, 65_507].map(|length| {
        let bytes: Vec<u8> = (0..length).map(|i| (i % 251) as u8).collect();
        client.post(&bytes, s.called());
        server.post(&bytes, mapped);
        [&server, &client].map(|end| end.next().bytes == bytes)
    });
    format!("{intact:?}")
}

/// REQ-14.
fn reversed_fragments(s: &Scene<'_>) -> String {
    let (client, server, _) = exchange(s);
    let (SocketAddr::V4(from), SocketAddr::V4(to)) = (client.address(), s.called()) else { panic!("not IPv4") };
    let raw = open(s.client(0), Type::RAW, Some(Protocol::from(libc::IPPROTO_RAW)));
    let udp_header = [from.port(), to.port(), 32, 0].map(u16::to_be_bytes).concat();
    // The last fragment is at 2 × 8 bytes, and the first has "more fragments".
    for (offset, bytes) in [(2, vec![7; 16]), (0x2000, [udp_header, vec![7; 8]].concat())] {
        // The kernel fills in the length and the checksum.
        let header = [0x4500, 0, s.port, offset, 64 << 8 | 17, 0].map(u16::to_be_bytes).concat();
        raw.post(&[&header[..], &from.ip().octets(), &to.ip().octets(), &bytes].concat(), to.into());
    }
    client.post(b"marker", s.called());
    before_marker(&server)
}

/// What the server sees of a question, and the client of the answer.
fn both_ways(s: &Scene<'_>, prepare: fn(&Socket), describe: fn(&Received) -> String) -> String {
    let [client, server] = [s.client(s.client_port()), s.server()].map(|at| udp(at).hearing_headers());
    [&client, &server].into_iter().for_each(prepare);
    client.post(b"question", s.called());
    let question = server.next();
    server.post(b"answer", question.from);
    format!("{}, {}", describe(&question), describe(&client.next()))
}

/// REQ-13. The second container sends when the host has seen the error about the first one's datagram.
fn narrow_path(s: &Scene<'_>, peer: usize, dont_fragment: bool) -> String {
    let server = udp(s.outside(BEHIND_NARROW_PATH[peer], s.port));
    let fates = [s.container(0), s.other_container(0)].map(|at| {
        let client = udp(at).hearing_errors();
        client.set_dont_fragment(dont_fragment);
        client.post(&[0; 1350], server.address());
        fate(&client, &server)
    });
    fates.join(", ")
}

fn above_container_mtu(s: &Scene<'_>) -> String {
    let (client, server) = (udp(s.client(s.client_port())).hearing_errors(), udp(s.server()));
    client.set_dont_fragment(true);
    client.post(&[0; 1440], s.called());
    fate(&client, &server)
}

fn burst(s: &Scene<'_>) -> String {
    // No more than a program of the host could take.
    let rmem_max: usize = std::fs::read_to_string("/proc/sys/net/core/rmem_max").unwrap().trim().parse().unwrap();
    let count = (rmem_max / 2048).min(1000);
    let (server, called) = match s.is_egress {
        true => (s.server(), s.called()),
        false => (s.in_container(2, SINGLE_UDP_PORT), s.host(SINGLE_UDP_PORT).1),
    };
    let (client, server) = (udp(s.client(s.client_port())), udp(server));
    let mapped = ask(&client, called, &server);
    let arrived = [(&client, called, &server), (&server, mapped, &client)].map(|(sender, to, receiver)| {
        setsockopt(receiver, sockopt::RcvBufForce, &(8 << 20)).unwrap();
        (0..count).for_each(|_| sender.post(&[0; 500], to));
        let mut arrived = 0;
        // A full queue drops markers too.
        wait_until("a marker arrives", || {
            sender.post(b"marker", to);
            let waiting = std::iter::from_fn(|| receiver.try_next());
            let lengths: Vec<usize> = waiting.map(|datagram| datagram.bytes.len()).collect();
            arrived += lengths.iter().filter(|length| **length == 500).count();
            lengths.contains(&b"marker".len())
        });
        arrived
    });
    format!("{arrived:?} arrive")
}
