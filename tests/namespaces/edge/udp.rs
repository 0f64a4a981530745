//! UDP between containers and the outside as behind the kernel's NAT: source ports, marks, DF and bursts. Also the
//! descriptors of published ports.

use std::fs;
use std::io::{IoSlice, IoSliceMut};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;

use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
};
use nix::unistd::Pid;
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};
use socket2::{Domain, Socket, Type};

use crate::edge::basics::{AddressMirror, EgressLab, OUTSIDE, PORT, addresses, see, see_udp};
use support::fabric::Fabric;
use support::host::{Host, binary};
use support::lab::UNDERLAY;
use support::netns::Netns;
use support::problems::wait_named;
use support::{SHORT_WAIT, resumed, root, tool, wait_until};

/// A socket of the same family as `like`, which has room for bursts and reads marks.
fn bind(ns: &Netns, like: IpAddr, port: u16) -> UdpSocket {
    let any = SocketAddr::new(if like.is_ipv4() { [0u8; 4].into() } else { [0u8; 16].into() }, port);
    let socket = UdpSocket::from(ns.bind(|| {
        let socket = Socket::new(Domain::for_address(any), Type::DGRAM, None)?;
        if any.is_ipv6() {
            socket.set_only_v6(true)?;
        }
        socket.bind(&any.into()).map(|()| socket)
    }));
    socket.set_read_timeout(Some(SHORT_WAIT)).unwrap();
    setsockopt(&socket, sockopt::RcvBufForce, &(8 << 20)).unwrap();
    match like {
        IpAddr::V4(_) => setsockopt(&socket, sockopt::IpRecvTos, &true).unwrap(),
        IpAddr::V6(_) => setsockopt(&socket, sockopt::Ipv6RecvTClass, &true).unwrap(),
    }
    socket
}

fn hear(socket: &UdpSocket) -> SocketAddr {
    resumed(|| socket.recv_from(&mut [0; 2000])).unwrap().1
}

/// Sends a datagram to the peer outside, which answers. Returns the container's port as the peer sees it.
fn seen_port(inside: &UdpSocket, peer: &UdpSocket, ip: IpAddr) -> u16 {
    let to = SocketAddr::new(ip, peer.local_addr().unwrap().port());
    inside.send_to(b"register", to).unwrap();
    let seen = hear(peer);
    peer.send_to(b"ok", seen).unwrap();
    assert_eq!(hear(inside), to, "the peer's port is unchanged");
    seen.port()
}

/// Both ends of a flow, each connected to the other as it sees it.
fn flow(first: UdpSocket, to: SocketAddr, second: UdpSocket) -> [UdpSocket; 2] {
    first.connect(to).unwrap();
    first.send(b"first").unwrap();
    second.connect(hear(&second)).unwrap();
    [first, second]
}

/// A lab with a container whose service has port 5060, and with a flow of each kind: the container's end, and the one
/// outside. Egress over IPv4 is first, then the published port, then both over IPv6.
fn flows() -> (EgressLab<1>, Netns, Vec<[UdpSocket; 2]>) {
    let lab = EgressLab::<1>::new();
    lab.network("");
    lab.hosts[0].ok("service create sip --network red --publish 5060:5060/udp");
    let container = lab.container(0, "--service sip");
    let mut all = Vec::new();
    for (peer, host) in addresses(OUTSIDE).into_iter().zip(addresses(1)) {
        container.ping(peer);
        all.push(flow(bind(&container, peer, 0), (peer, 7000).into(), bind(&lab.outside, peer, 7000)));
        let [outside, inside] = flow(bind(&lab.outside, peer, 0), (host, 5060).into(), bind(&container, peer, 5060));
        all.push([inside, outside]);
    }
    (lab, container, all)
}

fn edge_of(host: &Host) -> Pid {
    let is_edge = |pid: &Pid| fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "vxmesh-edge\n");
    host.ns.processes().into_iter().find(is_edge).unwrap()
}

/// Lets datagrams pile up in the sockets of the edge process, as on a busy host.
fn while_stopped(edge: Pid, send: impl FnOnce()) {
    kill(edge, Signal::SIGSTOP).unwrap();
    wait_until("the edge process stands still", || {
        fs::read_to_string(format!("/proc/{edge}/status")).unwrap().contains("State:\tT")
    });
    send();
    kill(edge, Signal::SIGCONT).unwrap();
}

#[test]
fn udp_leaves_from_the_published_port() {
    need!(root());
    let mut lab = EgressLab::<1>::new();
    lab.network("");
    lab.hosts[0].ok("service create sip --network red --publish 5060:5060/udp");
    let [first, second] = [(); 2].map(|()| lab.container(0, "--service sip"));
    let single = lab.container(0, "--publish 500:4500/udp --publish 127.0.0.1:6000:6000/udp");
    let mut kept = Vec::new();
    for (ip, host) in addresses(OUTSIDE).into_iter().zip(addresses(1)) {
        [&first, &second, &single].iter().for_each(|container| container.ping(ip));
        let [peer, other] = [5070, 5071].map(|port| bind(&lab.outside, ip, port));
        let [first, second, stranger] = [&first, &second, &single].map(|container| bind(container, ip, 5060));
        assert_eq!(seen_port(&first, &peer, ip), 5060);
        assert_eq!(seen_port(&second, &other, ip), 5060);
        // The peer could not tell two containers apart, and the third has not published the port.
        assert_ne!(seen_port(&second, &peer, ip), 5060);
        assert_ne!(seen_port(&stranger, &bind(&lab.outside, ip, 0), ip), 5060);
        // The scheduler would alternate.
        for _ in 0..2 {
            peer.send_to(b"invite", (host, 5060)).unwrap();
            assert_eq!(hear(&first), (ip, 5070).into());
        }
        assert_eq!(seen_port(&bind(&single, ip, 4500), &peer, ip), 500);
        assert_ne!(seen_port(&bind(&single, ip, 6000), &peer, ip), 6000, "open at 127.0.0.1 only");
        kept.push((first, peer, ip, host));
    }

    // Another program file is another version, whose edge process takes over.
    let directory = tempfile::tempdir().unwrap();
    lab.hosts[0].terminate();
    lab.hosts[0].program = directory.path().join("vxmesh");
    fs::copy(binary(), &lab.hosts[0].program).unwrap();
    lab.hosts[0].restart();
    for (inside, peer, ip, host) in &kept {
        first.ping(*ip);
        peer.send_to(b"invite", (*host, 5060)).unwrap();
        assert_eq!(hear(inside), (*ip, 5070).into());
        assert_eq!(seen_port(inside, peer, *ip), 5060);
    }

    // The route gets another source address, as with a VPN.
    let (inside, peer, ip, host) = &kept[0];
    let moved = Fabric::vtep(77);
    lab.hosts[0].ns.address(&format!("{moved}/32"), UNDERLAY);
    lab.hosts[0].ns.ip(&format!("route add {ip} dev {UNDERLAY} src {moved}"));
    peer.set_nonblocking(true).unwrap();
    wait_until(&format!("the flow leaves {host}"), || {
        inside.send_to(b"register", (*ip, 5070)).unwrap();
        peer.recv_from(&mut [0; 9]).is_ok_and(|(_, from)| from == (moved, 5060).into())
    });
}

#[test]
fn a_container_keeps_its_own_port_unless_the_host_needs_it() {
    need!(root());
    let lab = EgressLab::<1>::new();
    let host = &lab.hosts[0];
    host.ns.run("sysctl -qw net.ipv4.ip_local_reserved_ports=51820 net.ipv4.ip_unprivileged_port_start=0");
    lab.network("");
    host.ok("service create idle --network red --publish 40003:80/udp");
    let container = lab.container(0, "");
    let mut kept = Vec::new();
    for ip in addresses(OUTSIDE) {
        container.ping(ip);
        let (peer, _program) = (bind(&lab.outside, ip, 7000), bind(&host.ns, ip, 40_002));
        for port in [123, 4789, 5353, 40_002, 40_003, 51_820] {
            assert_ne!(seen_port(&bind(&container, ip, port), &peer, ip), port);
        }
        let inside = bind(&container, ip, 40_001);
        assert_eq!(seen_port(&inside, &peer, ip), 40_001);
        kept.push((inside, peer, ip));
    }

    let server = lab.container(0, "--publish 40001:80/udp");
    let _mirror = AddressMirror::start(&server);
    for ((inside, peer, ip), at) in kept.iter().zip(addresses(1)) {
        wait_until("the published port gets the number", || see_udp(&lab.outside, (at, 40_001).into()).is_ok());
        assert_ne!(seen_port(inside, peer, *ip), 40_001);
    }
}

/// Sends datagrams of 100 bytes with one call.
fn send_marked(socket: &UdpSocket, count: usize, tos: u8) {
    let (bytes, class) = (vec![0; 100 * count], i32::from(tos));
    let mark = match socket.local_addr().unwrap() {
        SocketAddr::V4(_) => ControlMessage::Ipv4Tos(&tos),
        SocketAddr::V6(_) => ControlMessage::Ipv6TClass(&class),
    };
    let controls = [mark, ControlMessage::UdpGsoSegments(&100)];
    sendmsg::<()>(socket.as_raw_fd(), &[IoSlice::new(&bytes)], &controls, MsgFlags::empty(), None).unwrap();
}

fn hear_mark(socket: &UdpSocket) -> u8 {
    let (mut bytes, mut space) = ([0; 200], nix::cmsg_space!(i32));
    let mark = resumed(|| {
        let mut iov = [IoSliceMut::new(&mut bytes)];
        let message = recvmsg::<SockaddrStorage>(socket.as_raw_fd(), &mut iov, Some(&mut space), MsgFlags::empty())?;
        assert_eq!(message.bytes, 100);
        Ok(message.cmsgs()?.next())
    });
    match mark.unwrap() {
        Some(ControlMessageOwned::Ipv4Tos(tos)) => tos,
        Some(ControlMessageOwned::Ipv6TClass(class)) => class as u8,
        other => panic!("{other:?}"),
    }
}

#[test]
fn dscp_and_ecn_are_kept() {
    need!(root());
    let (lab, _container, flows) = flows();
    let edge = edge_of(&lab.hosts[0]);
    // Expedited forwarding, then with ECT(0) and with CE; no mark; ECT(1) alone.
    let batches = [(1, 0xb8), (5, 0xba), (1, 0xbb), (3, 0), (4, 1)];
    let sent: Vec<u8> = batches.iter().flat_map(|(count, tos)| vec![*tos; *count]).collect();
    for [inside, outside] in &flows {
        for (from, to) in [(inside, outside), (outside, inside)] {
            while_stopped(edge, || batches.iter().for_each(|(count, tos)| send_marked(from, *count, *tos)));
            assert_eq!(sent.iter().map(|_| hear_mark(to)).collect::<Vec<_>>(), sent, "{from:?}");
        }
    }
}

#[test]
fn df_is_obeyed() {
    need!(root());
    let (lab, container, flows) = flows();
    let host = &lab.hosts[0].ns;
    for ip in addresses(OUTSIDE) {
        host.ip(&format!("route add {ip} dev {UNDERLAY} mtu 1300"));
    }
    let path_mtu = |socket: &UdpSocket| match socket.local_addr().unwrap() {
        SocketAddr::V4(_) => rustix::net::sockopt::ip_mtu(socket),
        SocketAddr::V6(_) => rustix::net::sockopt::ipv6_mtu(socket),
    };
    let length = |socket: &UdpSocket| resumed(|| socket.recv(&mut [0; 2000])).unwrap();
    for [inside, outside] in &flows {
        let v4 = inside.local_addr().unwrap().is_ipv4();
        // The container forgets the path MTU of the flow before.
        container.ip(if v4 { "route flush cache" } else { "-6 route flush cache" });
        if v4 {
            set_ip_mtu_discover(inside, Ipv4PathMtuDiscovery::OMIT).unwrap();
            inside.send(&[0; 1380]).unwrap();
            assert_eq!(length(outside), 1380, "without DF");
            set_ip_mtu_discover(inside, Ipv4PathMtuDiscovery::WANT).unwrap();
        }
        inside.send(&[0; 1370]).unwrap();
        let error = resumed(|| inside.recv(&mut [0; 9])).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EMSGSIZE), "{inside:?}");
        // Now the container makes the fragments itself.
        inside.send(&[0; 1360]).unwrap();
        assert_eq!((length(outside), path_mtu(inside)), (1360, Ok(1300)), "{inside:?}");
        // The other way, a datagram above the container's MTU arrives.
        outside.send(&[0; 1452]).unwrap();
        assert_eq!(length(inside), 1452);
    }
}

#[test]
fn bursts_arrive_whole_and_larger_ones_are_counted() {
    need!(root());
    let (lab, _container, flows) = flows();
    let (host, edge) = (&lab.hosts[0], edge_of(&lab.hosts[0]));
    // A program of the host could not get more for its own socket either.
    let allowed: usize = fs::read_to_string("/proc/sys/net/core/rmem_max").unwrap().trim().parse().unwrap();
    for (number, [inside, outside]) in flows.iter().enumerate() {
        let inbound = if number % 2 == 0 { (allowed / 1500).min(1000) } else { 1000 };
        for (from, to, count) in [(inside, outside, 1000), (outside, inside, inbound)] {
            while_stopped(edge, || (0..count).for_each(|_| assert_eq!(from.send(&[0; 1200]).unwrap(), 1200)));
            for heard in 0..count {
                resumed(|| to.recv(&mut [0; 9])).unwrap_or_else(|e| panic!("{heard} of {count} at {to:?}: {e}"));
            }
        }
    }
    let dropped = || host.counter("outside_udp_receive_drops");
    assert_eq!((dropped(), host.counter("outside_udp_send_drops")), (0, 0));

    // Nothing follows these bursts, which exceed the 8 MB of an outer socket and of the inner one.
    let ([inside, _], [_, client]) = (&flows[0], &flows[1]);
    let host_drops = host.ns.snmp("UdpRcvbufErrors");
    while_stopped(edge, || (0..10_000).for_each(|_| drop(client.send(&[0; 1200]))));
    let outer = host.ns.snmp("UdpRcvbufErrors") - host_drops;
    assert!(outer > 0);
    wait_until("each drop of the outer socket is counted", || dropped() >= outer);
    assert!(host.ok("status --all").contains("outside udp receive drops"));
    assert!(host.metrics().contains("\nvxmesh_outside_udp_receive_drops_total "));
    let before = dropped();
    while_stopped(edge, || {
        // In steps that the container's TAP holds.
        for _ in 0..10 {
            let written = host.counter("tap_write_bytes") + 1000 * 1200;
            (0..1000).for_each(|_| drop(inside.send(&[0; 1200])));
            wait_until("the datagrams reach the socket", || host.counter("tap_write_bytes") >= written);
        }
    });
    wait_until("drops of the inner socket are counted", || dropped() > before);
}

#[test]
fn ports_without_descriptors_are_named_and_take_no_egress() {
    need!(root().and_then(|()| tool("setpriv")));
    let directory = tempfile::tempdir().unwrap();
    let program = directory.path().join("vxmesh");
    // With CAP_SYS_RESOURCE, the daemon would raise its limit.
    let start = format!("ulimit -n 1024\nexec setpriv --bounding-set=-sys_resource {} \"$@\"", binary());
    fs::write(&program, format!("#!/bin/sh\n{start}\n")).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o700)).unwrap();
    let fabric = Fabric::new();
    let mut host = Host::start_program(&program, fabric.plug(1), Fabric::vtep(1), &[], None);
    host.ok("network create red --subnet 10.1.0.0/24");
    let (outside, client, relay) = (fabric.plug(OUTSIDE), Netns::new("box"), Netns::new("box"));
    host.attach("red", &client, "");
    host.attach("red", &relay, "--publish 20000-20599:80-679/udp");
    let _mirrors = [&outside, &relay].map(AddressMirror::start);
    wait_named(&host, "ports_closed", &["-20599/udp", "1024 open files"]);
    let away = SocketAddr::new(Fabric::vtep(OUTSIDE), PORT);
    for _ in 0..10 {
        see(&client, away).unwrap();
        see_udp(&client, away).unwrap();
    }
    see_udp(&outside, (host.vtep, 20_000).into()).unwrap();

    // The advice works, and costs no flow.
    let [inside, peer] = flow(bind(&client, host.vtep, 0), (away.ip(), 7000).into(), bind(&outside, host.vtep, 7000));
    host.terminate();
    host.program = binary().into();
    host.restart();
    wait_until("status is ok", || host.vx(&["status", "--check"]).ok());
    let last = bind(&relay, host.vtep, 679);
    last.set_nonblocking(true).unwrap();
    let caller = bind(&outside, host.vtep, 0);
    wait_until("the last port is open", || {
        caller.send_to(b"?", (host.vtep, 20_599)).is_ok() && last.recv(&mut [0; 9]).is_ok()
    });
    peer.send(b"still there?").unwrap();
    hear(&inside);
}
