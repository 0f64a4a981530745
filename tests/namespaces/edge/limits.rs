//! The outside where something is scarce: memory, address families, or room in the underlay's packets.

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use crate::edge::basics::{AddressMirror, EgressLab, OUTSIDE, PORT, addresses, see, see_large, see_udp, v6};
use support::cluster::wait_settled;
use support::fabric::Fabric;
use support::host::{Host, with_memory, without_ipv6};
use support::lab::{UNDERLAY, wait_network};
use support::netns::Netns;
use support::transfer::{SOME, Transfer};
use support::{SHORT_WAIT, holds_within, root, wait_until};

#[test]
fn nobody_uses_up_the_connections_of_others() {
    need!(root());
    let fabric = Fabric::new();
    let (_files, program) = with_memory(8 << 10);
    let host = Host::start_program(&program, fabric.plug(1), Fabric::vtep(1), &[], None);
    let outside = fabric.plug(OUTSIDE);
    host.ok("network create red --subnet 10.1.0.0/24");
    let boxes = ["--publish 5300:80/udp", "--publish 8080:80", ""].map(|published| {
        let container = Netns::new("box");
        host.attach("red", &container, published);
        container
    });
    let [named, web, greedy] = &boxes;
    let _mirrors = [AddressMirror::start(&outside), AddressMirror::start(named), AddressMirror::start(web)];
    let at = |port| SocketAddr::new(Fabric::vtep(1), port);
    let away = SocketAddr::new(Fabric::vtep(OUTSIDE), PORT);
    let works = || {
        wait_until("another container reaches the outside", || see(web, away).is_ok());
        wait_until("another published port is open", || see(&outside, at(8080)).is_ok());
    };
    works();
    let names = |code: &str, user: &str| {
        assert!(holds_within(SHORT_WAIT, || host.has_problem(code, &[user])), "{code}: {:?}", host.problems());
    };

    // More clients of one port than the host may know in all.
    for _ in 0..1000 {
        let client = outside.enter(|| UdpSocket::bind("0.0.0.0:0").unwrap());
        client.send_to(b"?", at(5300)).unwrap();
    }
    works();
    names("edge_udp_quota", "published port 5300/udp");
    assert!(see_udp(&outside, at(5300)).is_ok(), "new clients are still heard");

    // More connections of one container than the host may hold.
    let server = outside.enter(|| TcpListener::bind(("0.0.0.0", 81)).unwrap());
    let open = |_| {
        let away = SocketAddr::new(away.ip(), 81);
        let client = TcpStream::connect_timeout(&away, Duration::from_millis(500)).ok()?;
        Some((client, server.accept().unwrap()))
    };
    let held: Vec<_> = greedy.enter(|| (0..200).map_while(open).collect());
    assert!(held.len() > 20, "{}", held.len());
    works();
    names("edge_tcp_quota", &format!("container {}", greedy.name()));
}

#[test]
fn containers_leave_the_host_a_quarter_of_its_udp_ports() {
    need!(root());
    let lab = EgressLab::<1>::new();
    let [host] = &lab.hosts;
    host.ns.enter(|| std::fs::write("/proc/sys/net/ipv4/ip_local_port_range", "20000 20039").unwrap());
    lab.network("");
    let [busy, quiet] = [(); 2].map(|()| lab.container(0, ""));
    let _mirror = AddressMirror::start(&lab.outside);
    let servers = addresses(OUTSIDE).map(|ip| SocketAddr::new(ip, PORT));
    let (_, of_quiet) = see_udp(&quiet, servers[0]).unwrap();

    wait_until("status reports that sockets in use are evicted", || {
        for server in servers.iter().cycle().take(100) {
            see_udp(&busy, *server).unwrap();
        }
        host.has_problem("edge_udp_quota", &[busy.name()])
    });

    let of_host: Vec<UdpSocket> = host.ns.enter(|| (0..40).map_while(|_| UdpSocket::bind("[::]:0").ok()).collect());
    assert!(of_host.len() >= 10, "{of_host:?}");
    assert!(of_host.iter().all(|socket| socket.local_addr().unwrap().port() != of_quiet.port()));
}

#[test]
fn finished_udp_sockets_make_room_for_tcp_in_both_directions() {
    need!(root());
    let fabric = Fabric::new();
    // That is room for 128 connections and UDP sockets, of which one container gets 72.
    let (_files, program) = with_memory(8 << 10);
    let host = Host::start_program(&program, fabric.plug(1), Fabric::vtep(1), &[], None);
    let (container, outside) = (Netns::new("box"), fabric.plug(OUTSIDE));
    host.ok("network create red --subnet 10.1.0.0/24");
    host.attach("red", &container, "--publish 81:81");
    let _mirror = AddressMirror::start(&outside);
    let away = SocketAddr::new(Fabric::vtep(OUTSIDE), PORT);
    let server = container.enter(|| TcpListener::bind("0.0.0.0:81").unwrap());
    server.set_nonblocking(true).unwrap();

    for _ in 0..100 {
        see_udp(&container, away).unwrap();
    }

    see(&container, away).unwrap();
    let published = SocketAddr::new(host.vtep, 81);
    let clients = outside.enter(|| [(); 50].map(|()| TcpStream::connect(published).unwrap()));
    let mut accepted = Vec::new();
    wait_until("more clients reach the container than fit beside the UDP sockets", || {
        accepted.extend(server.incoming().map_while(Result::ok));
        accepted.len() == clients.len()
    });
}

#[test]
fn a_udp_session_outlasts_its_containers_surplus_connections() {
    need!(root());
    let fabric = Fabric::new();
    let (_files, program) = with_memory(8 << 10);
    let host = Host::start_program(&program, fabric.plug(1), Fabric::vtep(1), &[], None);
    let (container, outside) = (Netns::new("box"), fabric.plug(OUTSIDE));
    host.ok("network create red --subnet 10.1.0.0/24");
    host.attach("red", &container, "");
    let _mirror = AddressMirror::start(&outside);
    let away = SocketAddr::new(Fabric::vtep(OUTSIDE), PORT);
    let session = container.enter(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    session.set_read_timeout(Some(support::SHORT_WAIT)).unwrap();
    let ask = || session.send_to(b"?", away).and_then(|_| session.recv(&mut [0; 100])).unwrap();
    ask();

    let mut held = Vec::new();
    wait_until("the container has used up its share", || {
        ask();
        let connect = || TcpStream::connect_timeout(&away, std::time::Duration::from_secs(1)).ok();
        container.enter(|| held.extend((0..100).map_while(|_| connect())));
        host.has_problem("edge_tcp_quota", &[container.name()])
    });

    ask();
}

/// Two hosts with an underlay of this MTU, and everything that containers do with the outside.
fn narrow(mtu: u16, vteps: fn(u8) -> IpAddr, options: &str) {
    let what = format!("{mtu} {} {options}", vteps(1));
    let fabric = Fabric::new();
    let plug = |number| {
        let ns = fabric.plug(number);
        ns.address(&format!("{}/64", v6(number)), UNDERLAY);
        ns.ip(&format!("link set {UNDERLAY} mtu {mtu}"));
        ns
    };
    let hosts = [1, 2].map(|number| Host::start(plug(number), vteps(number), &[]));
    hosts[1].join(&hosts[0]);
    wait_settled(&hosts.each_ref());
    let outside = plug(OUTSIDE);
    hosts[0].ok(&format!("network create red --subnet 10.1.0.0/24 --subnet fd01::/64 {options}"));
    wait_network("red", &hosts.each_ref());
    hosts[0].ok("service create web --network red --publish 8080:80 --publish 8080:80/udp");
    wait_until("the service is known", || hosts[1].try_line("service inspect web").ok());
    let [near, far] = [(0, ""), (1, "--service web")].map(|(host, more)| {
        let ns = Netns::new("box");
        hosts[host].attach("red", &ns, more);
        // Some kernels have this floor anyway. They clear DF there, and leave the rest to vxmesh.
        ns.enter(|| _ = std::fs::write("/proc/sys/net/ipv4/route/min_pmtu", "1280"));
        ns
    });
    let _mirrors = [AddressMirror::start(&outside), AddressMirror::start(&far)];
    let there = hosts[1].endpoint(far.name()).addresses;
    wait_until("the container is known", || hosts[0].knows(&hosts[1].endpoint(far.name())));
    for (family, container) in there.iter().map(|net| net.addr()).enumerate() {
        let [out, host] = [OUTSIDE, 1].map(|number| [Fabric::vtep(number), v6(number)][family]);
        let published = SocketAddr::new(host, 8080);
        for (from, to) in [
            (&near, SocketAddr::new(out, PORT)),
            (&near, SocketAddr::new(container, PORT)),
            (&outside, published),
            (&hosts[0].ns, SocketAddr::new(container, PORT)),
        ] {
            for see in [see, see_udp, see_large] {
                let mut seen = None;
                let answered = holds_within(SHORT_WAIT, || {
                    seen = Some(see(from, to));
                    matches!(seen, Some(Ok(_)))
                });
                assert!(answered, "{what}: {} to {to}: {seen:?}", from.name());
            }
        }
        Transfer::start(&near, &far, container, SOME / 10).finish();
        Transfer::start(&near, &outside, out, SOME / 10).finish();
        Transfer::start(&hosts[0].ns, &far, container, SOME / 10).finish();
    }
    let problems = hosts.each_ref().map(|host| host.status().problems);
    assert!(problems.iter().all(Vec::is_empty), "{what}: {problems:?}");
}

#[test]
fn all_of_it_works_where_the_underlay_is_narrow() {
    need!(root());
    // IPv6 needs packets of 1280 bytes, so its datagrams leave in fragments.
    narrow(1280, Fabric::vtep, "--opt encrypted");
    narrow(1280, v6, "");
}

#[test]
fn a_kernel_without_ipv6_is_asked_for_no_such_address() {
    need!(root());
    let fabric = Fabric::new();
    let (_files, program) = without_ipv6();
    let host = Host::start_program(&program, fabric.plug(1), Fabric::vtep(1), &[], None);
    host.ok("network create red --subnet 10.1.0.0/24");
    let (container, outside) = (Netns::new("box"), fabric.plug(OUTSIDE));
    let inside = host.attach("red", &container, "--publish 80:80").addresses[0].addr();
    let _mirrors = [&container, &outside].map(AddressMirror::start);
    for (from, to) in [(&container, Fabric::vtep(OUTSIDE)), (&outside, host.vtep), (&host.ns, inside)] {
        wait_until(&format!("{to} answers"), || see(from, SocketAddr::new(to, PORT)).is_ok());
    }
    assert_eq!(host.ns.ip("-6 addr show dev vxmesh0 scope global"), "");
    host.ok("network create both --subnet 10.2.0.0/24 --subnet fd02::/64");
    let refused = host.try_attach("both", &Netns::new("other"), "other");
    assert!(refused.body.to_string().contains("this kernel has no IPv6"), "{refused:?}");
}
