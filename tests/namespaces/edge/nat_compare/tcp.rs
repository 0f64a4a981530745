//! Situations of TCP (RFC 5382).

use std::collections::BTreeSet;
use std::io::Write;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::AsRawFd;
use std::time::Duration;

use nix::poll::PollFlags;
use nix::sys::socket::{setsockopt, sockopt};
use rustix::net::{RecvFlags, recv};
use socket2::{Socket, TcpKeepalive};

use super::lab::{BEHIND_NARROW_PATH, BEHIND_VPN, OTHER_PEER, PEER, REJECT_CODES, REJECTED, UNROUTED};
use super::scene::{BOTH, EGRESS, INGRESS, Scene, Situation};
use super::sockets::{End, MARKS, errno, kept, listen, tcp};

pub(super) const SITUATIONS: &[Situation] = &[
    Situation::new("address of a TCP client", BOTH, |s| s.owner(seen_client(s, s.client_port()).ip())),
    Situation::new("TCP source port", BOTH, ephemeral_port),
    Situation::new("TCP source port outside the host's ephemeral range", BOTH, |s| {
        kept(seen_client(s, s.client_port()).port() == s.client_port())
    }),
    Situation::new("TCP source port below 1024", EGRESS, |s| {
        let port = 700 + u16::from(s.v6);
        kept(seen_client(s, port).port() == port)
    }),
    Situation::new("simultaneous open", EGRESS, simultaneous_open),
    Situation::new("SYN to a port that a connection is mapped to", EGRESS, unsolicited_syn),
    Situation::new("client address when a container connects to a published TCP port", INGRESS, hairpin),
    Situation::new("connection to the host's own address", EGRESS, call_host),
    Situation::new("connection to a port where nothing listens", BOTH, closed_port),
    Situation::new("connection from the port of one that was given up", EGRESS, call_given_up),
    Situation::new("connection from the port of one that was reset", BOTH, port_used_again),
    Situation::new("half-close", BOTH, |s| each_end(s, half_close)),
    Situation::new("data, then a reset", BOTH, |s| each_end(s, data_and_reset)),
    Situation::new("data, a FIN, then a reset", BOTH, fin_and_reset),
    Situation::new("answer and reset during an upload", BOTH, refused_upload).alone(),
    Situation::new("close with unread data", BOTH, |s| each_end(s, close_unread)),
    Situation::new("data to a peer that has closed", BOTH, |s| each_end(s, write_after_close)),
    Situation::new("data to a peer that has lost the connection", BOTH, |s| each_end(s, write_after_reboot)),
    Situation::new("urgent data", BOTH, |s| each_end(s, urgent_data)),
    Situation::new("data sent to a dead peer", BOTH, data_to_dead_peer),
    Situation::new("a container's keepalives to a peer that has died", BOTH, keepalives_to_dead_peer),
    Situation::new("TTL and DSCP of TCP packets", BOTH, syn_header),
    Situation::new("SYN whose TTL expires in transit", EGRESS, expired_syn),
    Situation::new("SYN that a router rejects", EGRESS, |s| {
        rejected(s, REJECT_CODES[usize::from(s.v6)].iter().copied().filter(|code| *code != 2))
    })
    .alone(),
    Situation::new("SYN that gets \"protocol unreachable\"", EGRESS, |s| rejected(s, [2].into_iter())).only_v4(),
    Situation::new("SYN for which the host has no route", EGRESS, no_route),
    Situation::new("TCP over a path with a small MTU", EGRESS, narrow_path).alone(),
    Situation::new("connection over a VPN that goes", EGRESS, vpn_goes).alone(),
];

/// The client's and the server's end of a new connection.
fn connection(s: &Scene<'_>, listener: &Socket) -> (Socket, Socket) {
    let client = tcp(s.client(0));
    let server = client.call(s.called(), listener);
    (client, server)
}

/// Plays twice: first the client is the end that acts, then the server.
fn each_end(s: &Scene<'_>, play: fn(Socket, Socket) -> String) -> String {
    let listener = listen(s.server());
    let [first, second] = [(); 2].map(|()| connection(s, &listener));
    format!("{}; {}", play(first.0, first.1), play(second.1, second.0))
}

fn peer(socket: &Socket) -> SocketAddr {
    socket.peer_addr().unwrap().as_socket().unwrap()
}

fn reset(socket: Socket) {
    socket.set_linger(Some(Duration::ZERO)).unwrap();
}

/// Waits until a connection is over in both directions, without reading.
fn wait_hangup(socket: &Socket) {
    socket.wait(PollFlags::empty());
}

fn seen_client(s: &Scene<'_>, port: u16) -> SocketAddr {
    peer(&tcp(s.client(port)).call(s.called(), &listen(s.server())))
}

/// The host's own sockets may have one of the ports.
fn ephemeral_port(s: &Scene<'_>) -> String {
    let server = listen(s.server());
    let mut clients = std::iter::repeat_with(|| tcp(s.client(0))).take(3);
    kept(clients.any(|client| peer(&client.call(s.called(), &server)).port() == client.address().port()))
}

/// REQ-1 and REQ-2, as in hole punching: a third host tells the peer the container's mapping.
fn simultaneous_open(s: &Scene<'_>) -> String {
    // Only an ephemeral port is kept.
    let introduced = tcp(s.container(0));
    let inside = tcp(s.container(introduced.address().port()));
    let third = listen(s.outside(OTHER_PEER, s.port));
    let introducer = introduced.call(third.address(), &third);
    // The peer's own NAT drops the first SYN.
    let firewall = listen(s.server());
    firewall.fall_silent();
    inside.dial(s.called());
    // The edge process may read the SYN and these bytes in one batch. After the reply, it has acted on both.
    introduced.tell(&introducer);
    introducer.tell(&introduced);
    let outside = tcp(s.server());
    outside.dial(peer(&introducer));
    outside.dialled()
}

/// REQ-3 and REQ-4.
fn unsolicited_syn(s: &Scene<'_>) -> String {
    let (_client, server) = connection(s, &listen(s.server()));
    let stranger = tcp(s.outside(OTHER_PEER, 0));
    stranger.dial(peer(&server));
    stranger.dialled()
}

/// REQ-8.
fn hairpin(s: &Scene<'_>) -> String {
    let listener = listen(s.server());
    // The container also reaches itself.
    let own = tcp(s.container(0));
    own.tell(&own.call(s.called(), &listener));
    s.owner(peer(&tcp(s.other_container(0)).call(s.called(), &listener)).ip())
}

fn call_host(s: &Scene<'_>) -> String {
    let (listener, client) = (listen(s.host(s.spare_port())), tcp(s.container(0)));
    client.dial(listener.address());
    match client.dialled().as_str() {
        "EHOSTUNREACH" | "EACCES" => "ICMP error".to_owned(),
        other => other.to_owned(),
    }
}

fn closed_port(s: &Scene<'_>) -> String {
    let client = tcp(s.client(0));
    client.dial(s.called());
    // Only an established connection gives ECONNRESET.
    match client.dialled().as_str() {
        "connects" => format!("connects, then {}", client.ending()),
        "ECONNRESET" => "connects, then ECONNRESET".to_owned(),
        other => other.to_owned(),
    }
}

fn call_given_up(s: &Scene<'_>) -> String {
    let (listener, third) = (listen(s.server()), listen(s.outside(OTHER_PEER, s.port)));
    listener.fall_silent();
    let first = tcp(s.client(s.client_port()));
    first.dial(s.called());
    // This later connection shows that the SYN has left.
    tcp(s.client(0)).call(third.address(), &third);
    first.shutdown(Shutdown::Both).unwrap();
    listener.detach_filter().unwrap();
    let second = tcp(s.client(s.client_port()));
    second.dial(s.called());
    assert_eq!(second.dialled(), "connects");
    second.send(b"second").unwrap();
    second.shutdown(Shutdown::Write).unwrap();
    // The first SYN may have been repeated after the listener came back. Its connection then ends without data.
    let endings = std::iter::repeat_with(|| {
        listener.wait(PollFlags::POLLIN);
        listener.accept().unwrap().0.ending()
    });
    endings.take(2).find(|ending| ending.contains("bytes")).unwrap()
}

fn port_used_again(s: &Scene<'_>) -> String {
    let listener = listen(s.server());
    let first = tcp(s.client(s.client_port()));
    let server = first.call(s.called(), &listener);
    first.tell(&server);
    reset(server);
    wait_hangup(&first);
    let second = tcp(s.client(s.client_port()));
    let server = second.call(s.called(), &listener);
    half_close(second, server)
}

fn half_close(closer: Socket, other: Socket) -> String {
    closer.send(b"question").unwrap();
    closer.shutdown(Shutdown::Write).unwrap();
    let question = other.ending();
    other.send(b"answer").unwrap();
    drop(other);
    format!("{question}, {}", closer.ending())
}

fn data_and_reset(resetter: Socket, other: Socket) -> String {
    resetter.send(b"last words").unwrap();
    reset(resetter);
    wait_hangup(&other);
    other.ending()
}

/// A server that answers and closes while the request still arrives. A proxy may see all three at once, or one by one.
fn fin_and_reset(s: &Scene<'_>) -> String {
    let listener = listen(s.server());
    let endings = (0..10).map(|_| {
        let (client, server) = connection(s, &listener);
        client.tell(&server);
        server.send(b"answer").unwrap();
        server.shutdown(Shutdown::Write).unwrap();
        reset(server);
        wait_hangup(&client);
        client.ending()
    });
    Vec::from_iter(endings.collect::<BTreeSet<_>>()).join(" or ")
}

/// HTTP's 413.
fn refused_upload(s: &Scene<'_>) -> String {
    let listener = listen(s.server());
    let endings = (0..10).map(|_| {
        let (client, server) = connection(s, &listener);
        std::thread::scope(|scope| {
            scope.spawn(|| while client.send(&[0; 1000]).is_ok() {});
            server.wait(PollFlags::POLLIN);
            server.send(b"too large").unwrap();
            drop(server);
        });
        client.ending()
    });
    Vec::from_iter(endings.collect::<BTreeSet<_>>()).join(" or ")
}

fn close_unread(closer: Socket, other: Socket) -> String {
    other.send(b"unread").unwrap();
    closer.wait(PollFlags::POLLIN);
    drop(closer);
    other.ending()
}

fn write_after_close(closer: Socket, other: Socket) -> String {
    drop(closer);
    let ending = other.ending();
    other.send(b"too late").unwrap();
    wait_hangup(&other);
    format!("{ending}, {}", errno(&other.send(b"again").unwrap_err()))
}

fn write_after_reboot(rebooted: Socket, other: Socket) -> String {
    other.tell(&rebooted);
    // In repair mode, disconnecting sends nothing. Unlike close(2), it does not wait for the children of other tests.
    setsockopt(&rebooted, sockopt::TcpRepair, &1).unwrap();
    rustix::net::connect_unspec(&rebooted).unwrap();
    other.send(b"still there?").unwrap();
    other.ending()
}

fn urgent_data(sender: Socket, other: Socket) -> String {
    sender.send(b"before").unwrap();
    sender.send_out_of_band(b"!").unwrap();
    sender.send(b"after").unwrap();
    sender.shutdown(Shutdown::Write).unwrap();
    other.wait(PollFlags::from_bits_retain(libc::POLLRDHUP));
    let mut byte = [0];
    let urgent = recv(&other, &mut byte, RecvFlags::OOB).map(|_| char::from(byte[0]));
    // A read stops at the mark.
    format!("{urgent:?} after {} bytes, {}", other.read_some().unwrap().len(), other.ending())
}

fn data_to_dead_peer(s: &Scene<'_>) -> String {
    let listener = listen(s.server());
    let [(client, server), marker] = [(); 2].map(|()| connection(s, &listener));
    server.fall_silent();
    // More than two segments are acknowledged without a delay.
    let sent = client.send(&[0; 8000]).unwrap();
    for _ in 0..3 {
        marker.0.tell(&marker.1);
        marker.1.tell(&marker.0);
    }
    let mut waiting: libc::c_int = 0;
    // SAFETY: the kernel writes one integer to `waiting`.
    assert_eq!(unsafe { libc::ioctl(client.as_raw_fd(), libc::TIOCOUTQ, &raw mut waiting) }, 0);
    if waiting as usize == sent { "not acknowledged" } else { "acknowledged" }.to_owned()
}

fn keepalives_to_dead_peer(s: &Scene<'_>) -> String {
    let (client, server) = connection(s, &listen(s.server()));
    let (inside, outside) = if s.is_egress { (client, server) } else { (server, client) };
    inside.tell(&outside);
    outside.fall_silent();
    let second = Duration::from_secs(1);
    inside.set_tcp_keepalive(&TcpKeepalive::new().with_time(second).with_interval(second).with_retries(3)).unwrap();
    inside.ending()
}

fn syn_header(s: &Scene<'_>) -> String {
    let (listener, client) = (listen(s.server()), tcp(s.client(0)));
    let on: libc::c_int = 1;
    // SAFETY: the kernel reads the four bytes of `on`.
    let set = unsafe {
        libc::setsockopt(listener.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_SAVE_SYN, (&raw const on).cast(), 4)
    };
    client.set_hops(20);
    client.set_marks(MARKS);
    let server = client.call(s.called(), &listener);
    let (mut syn, mut length) = ([0_u8; 256], 256);
    // SAFETY: the kernel writes at most `length` bytes to `syn`, which is that long.
    let got = unsafe {
        libc::getsockopt(
            server.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_SAVED_SYN,
            syn.as_mut_ptr().cast(),
            &mut length,
        )
    };
    assert!((set, got) == (0, 0) && length >= 40);
    let (ttl, class) = if s.v6 { (syn[7], syn[0] << 4 | syn[1] >> 4) } else { (syn[8], syn[1]) };
    Vec::from_iter(BTreeSet::from([ttl < 20, class >> 2 == MARKS >> 2].map(kept))).join(" and ")
}

/// `traceroute -T`.
fn expired_syn(s: &Scene<'_>) -> String {
    let (_listener, client) = (listen(s.server()), tcp(s.client(0)));
    client.set_hops(2);
    client.dial(s.called());
    client.dialled()
}

/// REQ-9.
fn rejected(s: &Scene<'_>, codes: impl Iterator<Item = u8>) -> String {
    let clients: Vec<_> = codes.map(|code| (tcp(s.client(0)), s.outside(REJECTED + code, s.port).1)).collect();
    clients.iter().for_each(|(client, to)| client.dial(*to));
    clients.iter().map(|(client, _)| client.dialled()).collect::<Vec<_>>().join(", ")
}

fn no_route(s: &Scene<'_>) -> String {
    let client = tcp(s.client(0));
    client.dial(SocketAddr::new(UNROUTED.ip(s.v6, PEER), s.port));
    client.dialled()
}

fn narrow_path(s: &Scene<'_>) -> String {
    let (listener, client) = (listen(s.outside(BEHIND_NARROW_PATH[0], s.port)), tcp(s.client(0)));
    let server = client.call(listener.address(), &listener);
    std::thread::scope(|scope| {
        scope.spawn(move || (&client).write_all(&vec![0; 200_000]).unwrap());
        server.ending()
    })
}

fn vpn_goes(s: &Scene<'_>) -> String {
    let (listener, client) = (listen(s.outside(BEHIND_VPN, s.port)), tcp(s.client(0)));
    let server = client.call(listener.address(), &listener);
    client.tell(&server);
    s.lab.remove_vpn(s.v6);
    client.send(b"still there?").map_or_else(|error| errno(&error), |_| client.ending())
}
