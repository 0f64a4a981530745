//! The edge process alone: TCP between containers and the outside, with the test as the daemon.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::spawn;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use rustix::net::{RecvFlags, recv};
use socket2::{Domain, SockRef, Socket, Type};
use vxmesh_datapath::core::edge::message::{
    EchoMessage, EdgeFlowOrigin, EdgeOrder, EdgeQuotaReached, EdgeReport, EgressFailure, IngressMapping,
};
use vxmesh_datapath::core::edge::{
    EDGE_FLOW_PORT, EDGE_INGRESS_SOURCE_PORT, EDGE_V4, EDGE_V6, EdgeFlowId, FIRST_INGRESS_FLOW,
};

use support::edge::{EdgeLab, HOST, OUTSIDE, bound, container};
use support::netns::{Netns, cable};
use support::transfer::pattern;
use support::{SHORT_WAIT, resumed, root, tool, wait_until};

const EDGE: [IpAddr; 2] = [IpAddr::V4(EDGE_V4), IpAddr::V6(EDGE_V6)];

/// Both ends of a connection through the edge.
struct ProxiedStreams {
    flow: EdgeFlowId,
    inside: TcpStream,
    outside: TcpStream,
}

impl ProxiedStreams {
    /// Opens a connection from a container.
    fn out(lab: &mut EdgeLab, flow: EdgeFlowId, family: usize) -> ProxiedStreams {
        let server = lab.server(family);
        let inside = lab.connect(flow, server.local_addr().unwrap());
        ProxiedStreams::new(flow, inside, server.accept().unwrap().0)
    }

    /// Opens a connection from outside.
    fn into(lab: &mut EdgeLab, listener: u32, family: usize) -> ProxiedStreams {
        let (at, container) = lab.publish(listener, family);
        let outside = lab.outside.enter(|| TcpStream::connect_timeout(&at, SHORT_WAIT).unwrap());
        let (inside, edge) = container.accept().unwrap();
        // The switch needs the report before the container's first packet.
        let heard = lab.daemon.heard();
        let [EdgeReport::Incoming { flow, .. }] = heard[..] else { panic!("{heard:?}") };
        assert!(flow.0 >= FIRST_INGRESS_FLOW);
        assert_eq!(edge.port(), EDGE_INGRESS_SOURCE_PORT);
        assert_eq!(inside.local_addr().unwrap().ip(), flow.address(family == 1));
        ProxiedStreams::new(flow, inside, outside)
    }

    fn new(flow: EdgeFlowId, inside: TcpStream, outside: TcpStream) -> ProxiedStreams {
        for stream in [&inside, &outside] {
            stream.set_read_timeout(Some(SHORT_WAIT)).unwrap();
            stream.set_write_timeout(Some(SHORT_WAIT)).unwrap();
        }
        ProxiedStreams { flow, inside, outside }
    }

    /// Opens a connection for each direction and family.
    fn all(lab: &mut EdgeLab) -> Vec<ProxiedStreams> {
        let mut pairs = vec![ProxiedStreams::out(lab, EdgeFlowId(1), 0), ProxiedStreams::out(lab, EdgeFlowId(2), 1)];
        pairs.extend([ProxiedStreams::into(lab, 1, 0), ProxiedStreams::into(lab, 2, 1)]);
        pairs
    }
}

fn say(from: &mut TcpStream, to: &mut TcpStream, words: &str) {
    from.write_all(words.as_bytes()).unwrap();
    let mut heard = vec![0; words.len()];
    to.read_exact(&mut heard).unwrap();
    assert_eq!(heard, words.as_bytes());
}

/// Closes a connection with a reset.
fn reset(stream: TcpStream) {
    SockRef::from(&stream).set_linger(Some(Duration::ZERO)).unwrap();
}

fn is_reset(stream: &mut TcpStream) -> bool {
    stream.read(&mut [0; 9]).is_err_and(|e| e.kind() == ErrorKind::ConnectionReset)
}

#[test]
fn the_process_has_no_privileges() {
    need!(root());
    let lab = EdgeLab::new();
    let tasks = fs::read_dir(format!("/proc/{}/task", lab.pid())).unwrap();
    let tasks: Vec<_> = tasks.map(|task| task.unwrap().path().join("status")).collect();
    assert!(tasks.len() >= 3, "{tasks:?}");
    for task in tasks {
        let status = fs::read_to_string(&task).unwrap();
        let value = |key: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(key)).unwrap();
            line.split_whitespace().collect::<Vec<_>>().join(" ")
        };
        for set in ["CapInh:", "CapPrm:", "CapEff:", "CapAmb:"] {
            assert_eq!(value(set), "0000000000000000", "{set} of {}", task.display());
        }
        // Other programs run as `nobody` (65534), and could end this process.
        for ids in [value("Uid:"), value("Gid:")] {
            let [first, ..] = ids.split(' ').collect::<Vec<_>>()[..] else { panic!("{ids}") };
            assert!(ids.split(' ').all(|id| id == first), "{ids}");
            assert!(!["0", "65534"].contains(&first), "{ids}");
        }
        assert_eq!((value("Groups:"), value("NoNewPrivs:")), (String::new(), "1".into()));
        assert_eq!(value("Seccomp:"), "2", "{}", lab.log());
    }
    // The files belong to the process's user if the process can be traced, and otherwise to root.
    let memory = fs::metadata(format!("/proc/{}/mem", lab.pid())).unwrap();
    assert_eq!(memory.uid(), 0);
}

#[test]
fn bytes_go_both_ways_and_each_side_ends_alone() {
    need!(root());
    let mut lab = EdgeLab::new();
    for (i, mut pair) in ProxiedStreams::all(&mut lab).into_iter().enumerate() {
        say(&mut pair.inside, &mut pair.outside, "a question");
        say(&mut pair.outside, &mut pair.inside, "an answer");
        let (mut first, mut last) = (pair.inside, pair.outside);
        if i % 2 == 1 {
            (first, last) = (last, first);
        }
        first.shutdown(Shutdown::Write).unwrap();
        assert_eq!(last.read(&mut [0; 9]).unwrap(), 0);
        say(&mut last, &mut first, "more, after the other side has ended");
        drop(last);
        assert_eq!(first.read(&mut [0; 9]).unwrap(), 0);
        lab.daemon.expect(&EdgeReport::Ended { flow: pair.flow });
    }
}

/// Sends so many ordinary bytes, an urgent one, and two more.
fn interrupt(mut from: &TcpStream, mut to: &TcpStream, before: usize) {
    std::thread::scope(|scope| {
        scope.spawn(move || {
            from.write_all(&vec![7; before]).unwrap();
            SockRef::from(from).send_out_of_band(b"!").unwrap();
            from.write_all(b"ok").unwrap();
        });
        // An ordinary read leaves an urgent byte out.
        let mut heard = vec![0; before + 2];
        to.read_exact(&mut heard[..before]).unwrap();
        let mut urgent = [0];
        wait_until(&format!("the urgent byte comes after {before} others"), || {
            recv(to, &mut urgent, RecvFlags::OOB).is_ok()
        });
        to.read_exact(&mut heard[before..]).unwrap();
        assert_eq!((&urgent, &heard[before..]), (b"!", &b"ok"[..]));
    });
}

#[test]
fn urgent_bytes_stay_urgent() {
    need!(root());
    let mut lab = EdgeLab::new();
    for pair in ProxiedStreams::all(&mut lab) {
        for before in [0, 1, 16 << 10, 20_000, 3_000_000] {
            interrupt(&pair.inside, &pair.outside, before);
            interrupt(&pair.outside, &pair.inside, before);
        }
    }
}

#[test]
fn resets_pass_both_ways() {
    need!(root());
    let mut lab = EdgeLab::new();
    for _ in 0..2 {
        for (i, mut pair) in ProxiedStreams::all(&mut lab).into_iter().enumerate() {
            say(&mut pair.inside, &mut pair.outside, "a question");
            let (first, mut last) = match i % 2 {
                0 => (pair.inside, pair.outside),
                _ => (pair.outside, pair.inside),
            };
            reset(first);
            assert!(is_reset(&mut last), "{i}");
            lab.daemon.expect(&EdgeReport::Ended { flow: pair.flow });
        }
    }
}

#[test]
fn what_was_said_before_a_reset_arrives() {
    need!(root());
    let mut lab = EdgeLab::new();
    for mut pair in ProxiedStreams::all(&mut lab) {
        // Closing with unread bytes resets, after the answer.
        pair.inside.write_all(b"a question").unwrap();
        pair.outside.read_exact(&mut [0; 3]).unwrap();
        pair.outside.write_all(b"too long").unwrap();
        drop(pair.outside);
        let mut heard = [0; 8];
        pair.inside.read_exact(&mut heard).unwrap();
        assert_eq!(&heard, b"too long");
        assert!(is_reset(&mut pair.inside));
    }
}

#[test]
fn the_reason_of_a_failure_is_true() {
    need!(root());
    let mut lab = EdgeLab::new();
    // A silent host is reported after three seconds, and an absent one earlier.
    lab.host.run("sysctl -qw net.ipv4.tcp_syn_retries=1");
    lab.host.run("sysctl -qw net.ipv4.neigh.eth0.retrans_time_ms=100");
    // An address whose packets the neighbour drops.
    let mac = lab.outside.run("cat /sys/class/net/eth0/address");
    lab.host.ip(&format!("neigh add 198.51.100.9 lladdr {} dev eth0", mac.trim()));
    lab.host.ip("route add prohibit 192.0.2.0/24");
    let closed = [0, 1].map(|family| lab.server(family).local_addr().unwrap());
    // Processes that are just starting have copies of the servers' sockets for a moment.
    let is_closed = |at: &SocketAddr| lab.host.enter(|| TcpStream::connect(at).is_err());
    wait_until("the servers are closed", || closed.iter().all(is_closed));
    let cases = [
        (closed[0], EgressFailure::Refused),
        (closed[1], EgressFailure::Refused),
        ("203.0.113.1:80".parse().unwrap(), EgressFailure::NoNetwork),
        ("[2001:db8:99::1]:80".parse().unwrap(), EgressFailure::NoNetwork),
        ("198.51.100.8:80".parse().unwrap(), EgressFailure::NoHost),
        ("198.51.100.9:80".parse().unwrap(), EgressFailure::Silence),
        ("192.0.2.1:80".parse().unwrap(), EgressFailure::Prohibited),
    ];
    for (i, (to, failure)) in cases.into_iter().enumerate() {
        let flow = EdgeFlowId(i as u32);
        lab.daemon.order(&EdgeOrder::Connect { flow, from: container(flow), to });
        lab.daemon.expect(&EdgeReport::Failed { flow, failure });
    }
}

#[test]
fn a_client_is_reset_when_the_container_refuses() {
    need!(root());
    let mut lab = EdgeLab::new();
    for (family, host) in HOST.iter().enumerate() {
        let (at, container) = lab.publish(family as u32, family);
        drop(container);
        let mut client = lab.outside.enter(|| TcpStream::connect(at).unwrap());
        let local = client.local_addr().unwrap();
        let EdgeReport::Incoming { flow, listener, client: seen, called } = lab.daemon.next_report() else {
            panic!("no client");
        };
        assert_eq!((listener, seen), (family as u32, local));
        assert_eq!(called, host.parse::<IpAddr>().unwrap());
        assert!(is_reset(&mut client));
        lab.daemon.expect(&EdgeReport::Ended { flow });
    }
}

/// Writes until the connection takes no more. Returns the number of bytes.
fn fill(stream: &mut TcpStream) -> u64 {
    let (mut at, mut chunk) = (0, vec![0; 64 << 10]);
    stream.set_write_timeout(Some(Duration::from_secs(2))).unwrap();
    loop {
        pattern(at, &mut chunk);
        let mut done = 0;
        while done < chunk.len() {
            match stream.write(&chunk[done..]) {
                Ok(written) => done += written,
                Err(e) if e.kind() == ErrorKind::WouldBlock => return at + done as u64,
                // The machine was frozen for a moment.
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) => panic!("after {at} bytes: {e}"),
            }
        }
        at += done as u64;
    }
}

/// Reads `bytes` bytes, and checks each.
fn drain(stream: &mut TcpStream, bytes: u64) {
    let (mut at, mut expected) = (0, vec![0; 64 << 10]);
    let mut chunk = expected.clone();
    while at < bytes {
        let length = chunk.len().min((bytes - at) as usize);
        stream.read_exact(&mut chunk[..length]).unwrap();
        pattern(at, &mut expected);
        assert!(chunk[..length] == expected[..length], "wrong bytes after {at}");
        at += length as u64;
    }
}

#[test]
fn a_sender_waits_for_a_reader_that_does_not_read() {
    need!(root());
    let mut lab = EdgeLab::new();
    for (i, pair) in ProxiedStreams::all(&mut lab).into_iter().enumerate() {
        let (mut first, mut last) = match i % 2 {
            0 => (pair.inside, pair.outside),
            _ => (pair.outside, pair.inside),
        };
        let sent = fill(&mut first);
        assert!((100 << 10..64 << 20).contains(&sent), "{sent}");
        first.shutdown(Shutdown::Write).unwrap();
        drain(&mut last, sent);
        assert_eq!(last.read(&mut [0; 9]).unwrap(), 0);
    }
}

#[test]
fn a_thousand_connections_live_side_by_side() {
    need!(root());
    let mut lab = EdgeLab::new();
    let descriptors = |lab: &EdgeLab| fs::read_dir(format!("/proc/{}/fd", lab.pid())).unwrap().count();
    let before = descriptors(&lab);
    let server = lab.server(0);
    let to = server.local_addr().unwrap();
    let mut held: Vec<_> = (0..1000)
        .map(|i| {
            let inside = lab.connect(EdgeFlowId(i), to);
            (inside, server.accept().unwrap().0)
        })
        .collect();
    for (i, (inside, outside)) in held.iter_mut().enumerate() {
        say(inside, outside, &format!("question {i}"));
        say(outside, inside, &format!("answer {i}"));
    }
    let known = lab.renew().into_iter().filter(|report| matches!(report, EdgeReport::Known { .. }));
    assert_eq!(known.count(), held.len());
    for (inside, outside) in &mut held {
        say(inside, outside, "one more question");
    }
    drop(held);
    let mut ended = 0;
    lab.daemon.until(|report| {
        ended += u32::from(matches!(report, EdgeReport::Ended { .. }));
        ended == 1000
    });
    // Some spare sockets and pipes stay open for reuse.
    assert!(descriptors(&lab) < before + 500);
}

#[test]
fn connections_outlive_the_daemon() {
    need!(root());
    let mut lab = EdgeLab::new();
    let mut pairs = ProxiedStreams::all(&mut lab);
    let client = "203.0.113.9:999".parse().unwrap();
    let backend = "10.1.0.9".parse().unwrap();
    let at = IngressMapping { client, service: container(EdgeFlowId(9)), backend };
    lab.daemon.order(&EdgeOrder::Placed { flow: pairs[2].flow, at });
    let mut ends = Vec::new();
    for pair in &mut pairs {
        ends.push((pair.inside.try_clone().unwrap(), pair.outside.try_clone().unwrap()));
    }
    let bytes = 200 << 20;
    std::thread::scope(|scope| {
        for (mut from, mut to) in ends {
            scope.spawn(move || send(&mut from, bytes));
            scope.spawn(move || drain(&mut to, bytes));
        }
        let mut known = lab.reconnect();
        known.extend(lab.reconnect());
        let clients = pairs[2..].iter().map(|pair| pair.outside.local_addr().unwrap());
        let clients: Vec<SocketAddr> = clients.collect();
        for (i, pair) in pairs.iter().enumerate() {
            let origin = match i {
                0 | 1 => {
                    let to = pair.outside.local_addr().unwrap();
                    EdgeFlowOrigin::Container { from: container(pair.flow), to, udp: false }
                }
                _ => {
                    let placed = (i == 2).then_some(at);
                    let (client, listener) = (clients[i - 2], i as u32 - 1);
                    EdgeFlowOrigin::Client { client, listener, placed, udp: false }
                }
            };
            let report = EdgeReport::Known { flow: pair.flow, origin };
            assert_eq!(known.iter().filter(|r| **r == report).count(), 2, "{report:?}: {known:?}");
        }
        let listeners = known.iter().filter(|r| matches!(r, EdgeReport::Listening { .. }));
        assert_eq!(listeners.count(), 4);
    });
    for pair in &mut pairs {
        say(&mut pair.outside, &mut pair.inside, "it went on");
    }
}

#[test]
fn a_new_process_takes_over_all_connections() {
    need!(root());
    let mut lab = EdgeLab::new();
    let mut pairs = ProxiedStreams::all(&mut lab);
    // One side has ended already, and says so only once.
    let mut half = ProxiedStreams::out(&mut lab, EdgeFlowId(3), 0);
    half.inside.shutdown(Shutdown::Write).unwrap();
    assert_eq!(half.outside.read(&mut [0; 9]).unwrap(), 0);
    // Nobody reads, so bytes wait in the process.
    let mut full = ProxiedStreams::out(&mut lab, EdgeFlowId(4), 0);
    let waiting = fill(&mut full.inside);
    let datagrams = udp(&mut lab, EdgeFlowId(5));
    let ends = pairs.iter().map(|pair| (pair.inside.try_clone(), pair.outside.try_clone()));
    let ends: Vec<_> = ends.map(|(from, to)| (from.unwrap(), to.unwrap())).collect();
    let bytes = 200 << 20;
    std::thread::scope(|scope| {
        for (mut from, mut to) in ends {
            scope.spawn(move || send(&mut from, bytes));
            scope.spawn(move || drain(&mut to, bytes));
        }
        for _ in 0..2 {
            let known = lab.renew();
            let flows = known.iter().filter(|report| matches!(report, EdgeReport::Known { .. }));
            assert_eq!(flows.count(), pairs.len() + 3, "{known:?}");
        }
    });
    for pair in &mut pairs {
        say(&mut pair.outside, &mut pair.inside, "it went on");
    }
    say(&mut half.outside, &mut half.inside, "more, after the other side has ended");
    drain(&mut full.outside, waiting);
    let (inside, outside) = datagrams;
    inside.send(b"a question").unwrap();
    assert_eq!(hear(&outside).0, b"a question");
    // New flows of both sides.
    let mut later = [ProxiedStreams::out(&mut lab, EdgeFlowId(6), 1), ProxiedStreams::into(&mut lab, 9, 0)];
    later.iter_mut().for_each(|pair| say(&mut pair.inside, &mut pair.outside, "a question"));
}

/// Opens a flow of datagrams from a container to a peer outside.
fn udp(lab: &mut EdgeLab, flow: EdgeFlowId) -> (UdpSocket, UdpSocket) {
    let outside = peer(lab, 0);
    let to = outside.local_addr().unwrap();
    lab.daemon.order(&EdgeOrder::Relay { flow, from: container(flow), to });
    let inside = port(lab, flow, 0);
    inside.send(b"the first").unwrap();
    assert_eq!(hear(&outside).0, b"the first");
    (inside, outside)
}

#[test]
fn a_published_port_stays_open_while_a_new_process_takes_over() {
    need!(root());
    let mut lab = EdgeLab::new();
    let (at, container) = lab.publish(1, 0);
    spawn(move || container.incoming().for_each(|client| client.unwrap().write_all(b"!").unwrap()));
    let over = Arc::new(AtomicBool::new(false));
    let ends = over.clone();
    let call = move || {
        while !ends.load(Ordering::Relaxed) {
            let mut client = TcpStream::connect_timeout(&at, SHORT_WAIT).unwrap();
            client.set_read_timeout(Some(SHORT_WAIT)).unwrap();
            client.read_exact(&mut [0]).unwrap();
        }
    };
    // The thread stays in the namespace.
    let clients = lab.outside.enter(|| spawn(call));
    (0..3).for_each(|_| drop(lab.renew()));
    over.store(true, Ordering::Relaxed);
    clients.join().unwrap();
}

/// Returns the keepalive timer that a host's kernel shows for its connections, in seconds.
fn keepalive(ns: &Netns) -> Option<u64> {
    let shown = ns.run("ss -Htno state established");
    let (_, rest) = shown.split_once("timer:(keepalive,")?;
    let time = rest.split(',').next()?;
    match time.split_once("min") {
        Some((minutes, seconds)) => {
            let seconds = seconds.trim_end_matches("sec").parse().unwrap_or(0);
            Some(60 * minutes.parse::<u64>().ok()? + seconds)
        }
        None => Some(time.trim_end_matches("sec").parse().unwrap_or(0)),
    }
}

#[test]
fn a_silent_connection_is_kept_alive_outside_as_the_container_does_it() {
    need!(root());
    need!(tool("ss"));
    let mut lab = EdgeLab::new();
    for family in 0..2 {
        let pair = match family {
            0 => ProxiedStreams::out(&mut lab, EdgeFlowId(1), family),
            _ => ProxiedStreams::into(&mut lab, 1, family),
        };
        wait_until("the host sends keepalives every two minutes", || {
            keepalive(&lab.host).is_some_and(|seconds| (61..=120).contains(&seconds))
        });
        let (flow, before) = (pair.flow, lab.outside.snmp("TcpInSegs"));
        wait_until("the host does as the container", || {
            lab.daemon.order(&EdgeOrder::ProbePeer { flow });
            lab.daemon.expect(&EdgeReport::PeerLiveness { flows: vec![flow], answers: true });
            lab.outside.snmp("TcpInSegs") > before
        });
        drop(pair);
        lab.daemon.expect(&EdgeReport::Ended { flow });
    }
}

#[test]
fn an_order_of_a_later_version_harms_no_others() {
    need!(root());
    let mut lab = EdgeLab::new();
    lab.daemon.send(&[99, 1, 2, 3]);
    let mut pair = ProxiedStreams::out(&mut lab, EdgeFlowId(1), 0);
    say(&mut pair.inside, &mut pair.outside, "a question");
}

#[test]
fn a_process_that_nobody_relieves_goes_on() {
    need!(root());
    let mut lab = EdgeLab::new();
    let mut pair = ProxiedStreams::out(&mut lab, EdgeFlowId(1), 0);
    let (given, taken) = Socket::pair(Domain::UNIX, Type::SEQPACKET, None).unwrap();
    drop(taken);
    lab.daemon.order_with(&EdgeOrder::HandOver, given.as_fd());
    lab.daemon.wait_end();
    let known = lab.reconnect();
    assert!(matches!(known[..], [EdgeReport::Known { flow: EdgeFlowId(1), .. }]), "{known:?}");
    say(&mut pair.inside, &mut pair.outside, "a question");
    say(&mut pair.outside, &mut pair.inside, "an answer");
}

fn send(stream: &mut TcpStream, bytes: u64) {
    let mut chunk = vec![0; 64 << 10];
    for at in (0..bytes).step_by(chunk.len()) {
        pattern(at, &mut chunk);
        stream.write_all(&chunk).unwrap();
    }
}

#[test]
fn the_daemon_ends_flows_and_the_process() {
    need!(root());
    let mut lab = EdgeLab::new();
    let mut pair = ProxiedStreams::out(&mut lab, EdgeFlowId(5), 0);
    lab.daemon.order(&EdgeOrder::End { flow: EdgeFlowId(5) });
    assert!(is_reset(&mut pair.inside) && is_reset(&mut pair.outside));
    lab.daemon.expect(&EdgeReport::Ended { flow: EdgeFlowId(5) });
    let (at, _container) = lab.publish(3, 0);
    lab.daemon.order(&EdgeOrder::Unlisten { listener: 3 });
    wait_until("the port is closed", || {
        lab.outside.enter(|| TcpStream::connect(at)).is_err_and(|e| e.kind() == ErrorKind::ConnectionRefused)
    });
    lab.daemon.order(&EdgeOrder::Stop);
    wait_until("the process ends", || lab.has_ended());
}

/// Opens a container's UDP port at the flow's address. `family` is 0 for IPv4 and 1 for IPv6.
fn port(lab: &EdgeLab, flow: EdgeFlowId, family: usize) -> UdpSocket {
    let at = SocketAddr::new(flow.address(family == 1), EDGE_FLOW_PORT);
    let socket = lab.containers.enter(|| UdpSocket::from(bound(at, Type::DGRAM)));
    socket.connect((EDGE[family], EDGE_FLOW_PORT)).unwrap();
    socket.set_read_timeout(Some(SHORT_WAIT)).unwrap();
    socket
}

fn peer(lab: &EdgeLab, family: usize) -> UdpSocket {
    let socket = lab.outside.enter(|| UdpSocket::bind((OUTSIDE[family], 0)).unwrap());
    socket.set_read_timeout(Some(SHORT_WAIT)).unwrap();
    socket
}

fn hear(socket: &UdpSocket) -> (Vec<u8>, SocketAddr) {
    let mut heard = vec![0; 1 << 16];
    let (length, from) = resumed(|| socket.recv_from(&mut heard)).unwrap();
    heard.truncate(length);
    (heard, from)
}

#[test]
fn a_port_of_udp_looks_the_same_to_all_peers() {
    need!(root());
    let mut lab = EdgeLab::new();
    for family in 0..2 {
        let peers = [peer(&lab, family), peer(&lab, family)];
        let flows = [EdgeFlowId(2 * family as u32), EdgeFlowId(2 * family as u32 + 1)];
        let from = container(EdgeFlowId(family as u32));
        for (flow, peer) in flows.iter().zip(&peers) {
            let to = peer.local_addr().unwrap();
            lab.daemon.order(&EdgeOrder::Relay { flow: *flow, from, to });
        }
        let inside = flows.map(|flow| port(&lab, flow, family));
        let mut seen = Vec::new();
        for (i, (inside, peer)) in inside.iter().zip(&peers).enumerate() {
            // Empty datagrams must arrive, too.
            for length in [1000, 3, 0] {
                inside.send(&vec![i as u8; length]).unwrap();
                let (heard, from) = hear(peer);
                assert_eq!(heard, vec![i as u8; length]);
                seen.push(from);
            }
            peer.send_to(b"an answer", seen[0]).unwrap();
            assert_eq!(hear(inside).0, b"an answer");
        }
        assert!(seen.iter().all(|from| *from == seen[0]), "{seen:?}");
        // A stranger's datagram is dropped, so the next one is the peer's.
        peer(&lab, family).send_to(b"a stranger", seen[0]).unwrap();
        peers[1].send_to(b"a friend", seen[0]).unwrap();
        assert_eq!(hear(&inside[1]).0, b"a friend");
        lab.daemon.order(&EdgeOrder::End { flow: flows[0] });
        lab.daemon.expect(&EdgeReport::Ended { flow: flows[0] });
    }
}

#[test]
fn clients_of_a_published_udp_port_are_told_apart() {
    need!(root());
    let mut lab = EdgeLab::new();
    for (family, any) in ["0.0.0.0", "::", "::"].into_iter().enumerate() {
        // The third case is a client with IPv4 at a socket for both.
        let (listener, family) = (family as u32, family % 2);
        let published = lab.host.enter(|| UdpSocket::bind((any, 0)).unwrap());
        // The daemon sets this option, too. Datagrams that arrive earlier lack their destination
        // address.
        match any {
            "::" => setsockopt(&published, sockopt::Ipv6RecvPacketInfo, &true).unwrap(),
            _ => setsockopt(&published, sockopt::Ipv4PacketInfo, &true).unwrap(),
        }
        let number = published.local_addr().unwrap().port();
        lab.daemon.order_with(&EdgeOrder::Listen { listener, udp: true, v6: family == 1 }, published.as_fd());
        drop(published);
        // The answer must leave from the address that was asked, not the first one.
        let called = ["198.51.100.77", "2001:db8:51::77"][family];
        if listener < 2 {
            lab.host.address(&format!("{called}/{}", [24, 64][family]), "eth0");
        }
        for _ in 0..2 {
            let client = peer(&lab, family);
            client.connect((called, number)).unwrap();
            client.send(b"a question").unwrap();
            let EdgeReport::Incoming { flow, listener: at, client: who, called: ip } = lab.daemon.next_report() else {
                panic!("no client")
            };
            assert_eq!((at, who), (listener, client.local_addr().unwrap()));
            assert_eq!(ip, called.parse::<IpAddr>().unwrap());
            let inside = port(&lab, flow, family);
            // The first datagram may have been faster than the container's socket.
            client.send(b"again").unwrap();
            while hear(&inside).0 != b"again" {}
            inside.send(b"an answer").unwrap();
            assert_eq!(hear(&client).0, b"an answer");
        }
        lab.daemon.order(&EdgeOrder::Unlisten { listener });
        lab.daemon.until(|report| matches!(report, EdgeReport::Ended { .. }));
        lab.daemon.until(|report| matches!(report, EdgeReport::Ended { .. }));
    }
}

/// Adds a host behind the first one outside, at the end of a route with two hops.
fn far_host(lab: &EdgeLab) -> Netns {
    let far = Netns::new("far");
    cable(&lab.outside, &far, "far0");
    for (i, (near, there)) in
        [("192.0.2.1/24", "192.0.2.2/24"), ("2001:db8:2::1/64", "2001:db8:2::2/64")].into_iter().enumerate()
    {
        lab.outside.address(near, "far0");
        far.address(there, "far0");
        let gateway = near.split('/').next().unwrap();
        far.ip(&format!("route add default via {gateway}"));
        let subnet = ["192.0.2.0/24", "2001:db8:2::/64"][i];
        lab.host.ip(&format!("route add {subnet} via {}", OUTSIDE[i]));
    }
    lab.outside.run("sysctl -qw net.ipv4.ip_forward=1");
    lab.outside.run("sysctl -qw net.ipv6.conf.all.forwarding=1");
    // On a busy machine, a new cable drops packets for some seconds.
    for to in FAR {
        let once = format!("ping -c 1 -W 1 {to}");
        wait_until("the far host answers", || lab.host.try_run(&once).ok());
    }
    far
}

const FAR: [&str; 2] = ["192.0.2.2", "2001:db8:2::2"];

#[test]
fn errors_of_udp_name_who_sent_them() {
    need!(root());
    let mut lab = EdgeLab::new();
    let _far = far_host(&lab);
    for family in 0..2 {
        let [near, far] = [OUTSIDE[family], FAR[family]].map(|ip| ip.parse::<IpAddr>().unwrap());
        // Hop limits of the container, and the expected errors with their ICMP type and code.
        let (port_unreachable, time_exceeded) = ([(3, 3), (1, 4)][family], [(11, 0), (3, 0)][family]);
        let cases = [(64, far, port_unreachable), (1, near, time_exceeded)];
        for (i, (hops, who, icmp)) in cases.into_iter().enumerate() {
            let flow = EdgeFlowId(2 * family as u32 + i as u32);
            let to = SocketAddr::new(far, 33434);
            lab.daemon.order(&EdgeOrder::Relay { flow, from: container(flow), to });
            let inside = port(&lab, flow, family);
            let socket = SockRef::from(&inside);
            if family == 0 {
                socket.set_ttl_v4(hops).unwrap();
            } else {
                socket.set_unicast_hops_v6(hops).unwrap();
            }
            inside.send(b"is anybody there?").unwrap();

            let report = lab.daemon.next_report();
            let EdgeReport::IcmpError { flow: failed, error } = report else { panic!("{report:?}") };
            assert_eq!((failed, error.from, (error.kind, error.code)), (flow, who, icmp));
        }
    }
}

#[test]
fn echo_requests_are_answered() {
    need!(root());
    let mut lab = EdgeLab::new();
    let _far = far_host(&lab);
    for family in 0..2 {
        let flow = EdgeFlowId(family as u32);
        let [near, to] = [OUTSIDE[family], FAR[family]].map(|ip| ip.parse::<IpAddr>().unwrap());
        let message = |ttl, sequence| EchoMessage { ttl, traffic_class: 0, sequence, payload: b"payload".to_vec() };
        let echo = |request| EdgeOrder::Echo { flow, to, dont_fragment: false, request };
        for sequence in [1, 2] {
            lab.daemon.order(&echo(message(64, sequence)));
            let report = lab.daemon.next_report();
            let EdgeReport::EchoReply { flow: answered, reply } = report else { panic!("{report:?}") };
            assert_eq!((answered, &reply), (flow, &message(reply.ttl, sequence)));
        }

        lab.daemon.order(&echo(message(1, 3)));
        let report = lab.daemon.next_report();
        let EdgeReport::IcmpError { flow: failed, error } = report else { panic!("{report:?}") };
        let time_exceeded = [11, 3][family];
        assert_eq!((failed, error.from, error.kind), (flow, near, time_exceeded));
    }
}

#[test]
fn one_container_takes_no_connections_from_another() {
    need!(root());
    let mut lab = EdgeLab::new();
    let mac = lab.outside.run("cat /sys/class/net/eth0/address");
    lab.host.ip(&format!("neigh add 198.51.100.9 lladdr {} dev eth0", mac.trim()));
    // No host answers there, so the connections stay half-open.
    let (to, from) = ("198.51.100.9:80".parse().unwrap(), container(EdgeFlowId(1)));
    let mut flows = (100..).map(EdgeFlowId);
    let refused = |report: &EdgeReport| matches!(report, EdgeReport::Failed { failure: EgressFailure::Silence, .. });
    for flow in flows.by_ref() {
        lab.daemon.order(&EdgeOrder::Connect { flow, from, to });
        if flow.0 % 64 == 0 && lab.daemon.heard().iter().any(refused) {
            break;
        }
        assert!(flow.0 < 1 << 17, "no limit");
    }
    let server = lab.server(0);
    let to = server.local_addr().unwrap();
    let flow = EdgeFlowId(1 << 20);
    lab.daemon.order(&EdgeOrder::Connect { flow, from: container(flow), to });
    lab.daemon.until(|report| *report == EdgeReport::Connected { flow });
}

#[test]
fn the_oldest_datagram_flows_make_room_for_new_ones() {
    need!(root());
    let mut lab = EdgeLab::with_memory(32 << 10);
    let (peer, from) = (peer(&lab, 0), container(EdgeFlowId(1)));
    let to = peer.local_addr().unwrap();
    let last = (1..).map(EdgeFlowId).find(|flow| {
        // Only the port differs. No server is there, but each port has its own flow.
        let to = SocketAddr::new(to.ip(), 1 + (flow.0 % 60_000) as u16);
        lab.daemon.order(&EdgeOrder::Relay { flow: *flow, from, to });
        assert!(flow.0 < 1 << 18, "no limit");
        let is_full = |report: &EdgeReport| matches!(report, EdgeReport::Full(EdgeQuotaReached { udp: true, .. }));
        flow.0 % 64 == 0 && lab.daemon.heard().iter().any(is_full)
    });
    let flow = EdgeFlowId(last.unwrap().0 + 1);
    lab.daemon.order(&EdgeOrder::Relay { flow, from, to });
    let inside = port(&lab, flow, 0);
    inside.send(b"there is room").unwrap();
    assert_eq!(hear(&peer).0, b"there is room");
}
