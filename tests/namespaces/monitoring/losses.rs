//! Limits and errors that cost containers traffic are problems for as long as they do.

use std::io::{ErrorKind, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{setsockopt, sockopt};
use nix::unistd::Pid;

use crate::edge::basics::OUTSIDE;
use crate::endpoints::machines_old::open_tap;
use support::cluster::container;
use support::dns;
use support::fabric::Fabric;
use support::frames::{ARP, IPV4, UDP, arp_reply, ethernet, ipv4, udp};
use support::host::Host;
use support::lab::UNDERLAY;
use support::netns::Netns;
use support::problems::{wait_named, wait_over};
use support::raw::PacketSocket;
use support::{holds_within, root, tool, wait_until};

/// Repeats `lose` until the host names a problem of this kind, and waits until the problem is over.
fn is_named(host: &Host, kind: &str, code: &str, values: &[&str], mut lose: impl FnMut() + Send) {
    host.ok("status --check");
    let problem = thread::scope(|scope| {
        // The losses end with this sender, also after a failed check.
        let (_losing, ended) = mpsc::channel::<()>();
        scope.spawn(move || {
            while ended.recv_timeout(Duration::from_millis(200)) == Err(RecvTimeoutError::Timeout) {
                lose();
            }
        });
        let problem = wait_named(host, code, values);
        assert!(host.metrics().contains(&format!("\nvxmesh_problems{{kind=\"{kind}\"}} ")));
        problem
    });
    wait_over(host, &problem);
    assert!(host.metrics().contains("\nvxmesh_problems 0\n"));
}

fn red(fabric: &Fabric, arguments: &[&str], options: &str) -> Host {
    let host = Host::start(fabric.plug(1), Fabric::vtep(1), arguments);
    host.ok(&format!("network create red --subnet 10.1.0.0/24 {options}"));
    host
}

#[test]
fn a_container_above_the_broadcast_rate_is_named() {
    need!(root());
    let fabric = Fabric::new();
    let host = red(&fabric, &[], "--opt multicast");
    let sender = container(&host, "red", "");
    let socket = sender.ns.enter(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    socket.set_broadcast(true).unwrap();
    is_named(&host, "limit", "broadcast_rate", &[sender.name(), "1000"], || {
        (0..2000).for_each(|_| drop(socket.send_to(b"x", "10.1.0.255:9")));
    });
}

#[test]
fn a_container_whose_interface_is_down_is_named_while_others_call_it_and_gets_its_routes_back() {
    need!(root());
    let fabric = Fabric::new();
    let host = red(&fabric, &[], "--subnet fd01::/64");
    let [client, server] = [(); 2].map(|()| container(&host, "red", ""));
    server.ns.ip("link set eth0 down");
    let socket = client.ns.enter(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    is_named(&host, "endpoint", "interface_refuses", &[server.name()], || drop(socket.send_to(b"x", (server.ip, 9))));

    server.ns.ip("link set eth0 up");
    let has_default_route = |family| server.ns.ip(&format!("{family} route show default")).contains("dev eth0");
    wait_until("the default routes are back", || has_default_route("-4") && has_default_route("-6"));
    client.ns.ping(server.endpoint.addresses[1].addr());
}

#[test]
fn a_host_without_free_source_ports_is_named() {
    need!(root());
    let fabric = Fabric::new();
    let host = red(&fabric, &[], "");
    let (client, outside) = (container(&host, "red", ""), fabric.plug(OUTSIDE));
    let _server = outside.enter(|| TcpListener::bind("0.0.0.0:81").unwrap());
    // The edge also takes the ports above the range.
    let range = "/proc/sys/net/ipv4/ip_local_port_range";
    host.ns.enter(|| std::fs::write(range, "65532 65535").unwrap());
    let (to, mut held) = (SocketAddr::new(Fabric::vtep(OUTSIDE), 81), Vec::new());
    is_named(&host, "outside", "egress_short_of_ports", &[], || {
        held.extend(client.ns.enter(|| TcpStream::connect_timeout(&to, Duration::from_secs(1))));
    });
}

#[test]
fn resolvers_that_do_not_answer_are_named() {
    need!(dns::can());
    let fabric = Fabric::new();
    let resolver = Fabric::vtep(OUTSIDE).to_string();
    let (host, _outside) = (red(&fabric, &["--dns", &resolver], ""), fabric.plug(OUTSIDE));
    let client = container(&host, "red", "");
    is_named(&host, "dns", "resolvers_silent", &[], || {
        assert_eq!(dns::code(&client.ns, "www.example.org"), "SERVFAIL");
    });
}

/// Overflows a queue while the process that reads it is stopped.
fn burst_while_stopped(reader: Pid, datagrams: usize, socket: &UdpSocket, to: SocketAddr) {
    kill(reader, Signal::SIGSTOP).unwrap();
    (0..datagrams).for_each(|_| drop(socket.send_to(&[0; 1000], to)));
    kill(reader, Signal::SIGCONT).unwrap();
}

#[test]
fn a_container_that_overflows_its_tap_is_named() {
    need!(root());
    let fabric = Fabric::new();
    let host = red(&fabric, &[], "");
    let [client, server] = [(); 2].map(|()| container(&host, "red", ""));
    client.ns.ping(server.ip);
    let [socket, _sink] = [&client, &server].map(|at| at.ns.enter(|| UdpSocket::bind("0.0.0.0:9").unwrap()));
    let sender = format!("container {}", client.name());
    is_named(&host, "overload", "overload_by_endpoint", &[&sender], || {
        burst_while_stopped(host.pid(), 6000, &socket, SocketAddr::new(server.ip, 9));
    });
}

#[test]
fn the_taps_of_the_host_and_of_the_edge_process_are_named_when_they_overflow() {
    need!(root());
    let fabric = Fabric::new();
    let host = red(&fabric, &[], "");
    let (server, outside) = (container(&host, "red", "--publish 9:9/udp"), fabric.plug(OUTSIDE));
    host.ns.ping(server.ip);
    let bind = |ns: &Netns, at| ns.enter(|| UdpSocket::bind(at).unwrap());
    let (_sink, socket) = (bind(&server.ns, "0.0.0.0:9"), bind(&host.ns, "0.0.0.0:0"));
    is_named(&host, "overload", "overload_within", &["own processes"], || {
        burst_while_stopped(host.pid(), 6000, &socket, SocketAddr::new(server.ip, 9));
    });

    // The edge process would coalesce datagrams of one client and length, and its own receive buffer must not overflow.
    let client = bind(&outside, "0.0.0.0:0");
    let sent = || host.ns.snmp("UdpInDatagrams");
    is_named(&host, "overload", "overload_within", &["external hosts"], || {
        kill(host.pid(), Signal::SIGSTOP).unwrap();
        for _ in 0..100 {
            let before = sent();
            (1..=60).for_each(|length| drop(client.send_to(&[0; 60][..length], (host.vtep, 9))));
            holds_within(Duration::from_secs(1), || sent() >= before + 60);
        }
        kill(host.pid(), Signal::SIGCONT).unwrap();
    });
}

#[test]
fn a_vm_that_overflows_its_packet_socket_is_named() {
    need!(root());
    let fabric = Fabric::new();
    let host = red(&fabric, &[], "");
    host.ok("attach red --tap vm0");
    let (vm, server, mut tap) = (host.endpoint("vm0"), container(&host, "red", ""), host.ns.enter(open_tap));
    let _sink = server.ns.enter(|| UdpSocket::bind("0.0.0.0:9").unwrap());
    let (IpAddr::V4(from), IpAddr::V4(to)) = (vm.addresses[0].addr(), server.ip) else { panic!("no IPv4") };
    let frame = ethernet(server.endpoint.mac.0, vm.mac.0, IPV4, &ipv4(from, to, UDP, &udp(9, 9, &[0; 1300])));
    let with_virtio_header = [&[0; 10], &frame[..]].concat();
    is_named(&host, "overload", "overload_by_endpoint", &["VM vm0"], || {
        // The socket's buffer has 16 MiB.
        kill(host.pid(), Signal::SIGSTOP).unwrap();
        (0..15_000).for_each(|_| tap.write_all(&with_virtio_header).unwrap());
        kill(host.pid(), Signal::SIGCONT).unwrap();
    });
}

#[test]
fn a_vm_that_does_not_read_its_tap_is_named() {
    need!(root());
    let fabric = Fabric::new();
    let host = red(&fabric, &[], "");
    host.ok("attach red --tap vm0");
    let (vm, client, _tap) = (host.endpoint("vm0"), container(&host, "red", ""), host.ns.enter(open_tap));
    let socket = client.ns.enter(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    is_named(&host, "endpoint", "interface_refuses", &["vm0"], || {
        // Datagrams of growing length are not coalesced, so each takes a place in the TAP's queue.
        (1..200).for_each(|length| drop(socket.send_to(&[0; 200][..length], (vm.addresses[0].addr(), 9))));
    });
}

#[test]
fn a_published_udp_port_that_overflows_is_named() {
    need!(root());
    let fabric = Fabric::new();
    let host = red(&fabric, &[], "");
    let (server, outside) = (container(&host, "red", "--publish 9:9/udp"), fabric.plug(OUTSIDE));
    let [socket, _sink] = [&outside, &server.ns].map(|ns| ns.enter(|| UdpSocket::bind("0.0.0.0:9").unwrap()));
    let is_edge =
        |pid: &Pid| std::fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "vxmesh-edge\n");
    let edge = host.ns.processes().into_iter().find(is_edge).unwrap();
    // A datagram takes over 2,000 bytes of the buffer, which has 8 MB.
    let buffer = socket2::SockRef::from(&socket).recv_buffer_size().unwrap().max(8 << 20);
    is_named(&host, "outside", "edge_receive_buffer_full", &[], || {
        burst_while_stopped(edge, buffer / 1000, &socket, SocketAddr::new(host.vtep, 9));
    });
}

/// A container's socket that is connected to a UDP sink outside, and all that must stay for it.
fn udp_to_outside(fabric: &Fabric, host: &Host) -> (UdpSocket, impl Sized + use<>) {
    let (client, outside) = (container(host, "red", ""), fabric.plug(OUTSIDE));
    let sink = outside.enter(|| UdpSocket::bind("0.0.0.0:9").unwrap());
    // The host does not keep this number, so the kernel must find a port.
    let socket = client.ns.enter(|| UdpSocket::bind("0.0.0.0:900").unwrap());
    socket.connect((Fabric::vtep(OUTSIDE), 9)).unwrap();
    (socket, (sink, client, outside))
}

#[test]
fn udp_that_the_hosts_link_does_not_take_is_named() {
    need!(root().and_then(|()| tool("tc")));
    let fabric = Fabric::new();
    let host = red(&fabric, &[], "");
    let (socket, _kept) = udp_to_outside(&fabric, &host);
    host.ns.run(&format!("tc qdisc add dev {UNDERLAY} root tbf rate 100kbit burst 4000 limit 4000"));
    is_named(&host, "outside", "edge_send_buffer_full", &[], || {
        (0..50).for_each(|n| drop(socket.send(&vec![0; 1000 + n])))
    });
}

#[test]
fn udp_that_the_hosts_firewall_drops_is_named() {
    need!(root().and_then(|()| tool("nft")));
    let fabric = Fabric::new();
    let host = red(&fabric, &[], "");
    let (socket, _kept) = udp_to_outside(&fabric, &host);
    host.ns.run("nft add table inet t { chain out { type filter hook output priority 0 ; udp dport 9 drop ; } ; }");
    is_named(&host, "outside", "egress_firewalled", &[], || drop(socket.send(b"x")));
}

#[test]
fn udp_without_a_free_source_port_is_named() {
    need!(root());
    let fabric = Fabric::new();
    let host = red(&fabric, &[], "");
    let (socket, _kept) = udp_to_outside(&fabric, &host);
    host.ns.enter(|| std::fs::write("/proc/sys/net/ipv4/ip_local_port_range", "20000 20000").unwrap());
    let _only_port = host.ns.enter(|| UdpSocket::bind("0.0.0.0:20000").unwrap());
    is_named(&host, "outside", "egress_short_of_ports", &[], || drop(socket.send(b"x")));
}

#[test]
fn udp_without_a_route_on_the_host_gets_an_icmp_error() {
    need!(root());
    let fabric = Fabric::new();
    let host = red(&fabric, &[], "");
    let (socket, _kept) = udp_to_outside(&fabric, &host);
    // Without IP_RECVERR, Linux hides "host unreachable" from UDP sockets.
    setsockopt(&socket, sockopt::Ipv4RecvErr, &true).unwrap();
    host.ns.ip(&format!("route add unreachable {}", Fabric::vtep(OUTSIDE)));
    wait_until("the container hears of it", || {
        socket.send(b"x").is_err_and(|e| e.kind() == ErrorKind::HostUnreachable)
    });
}

#[test]
fn too_many_shared_addresses_are_named() {
    need!(root());
    let fabric = Fabric::new();
    let host = red(&fabric, &[], "");
    let [one, two] = [(); 2].map(|()| container(&host, "red", "--allow-address 172.16.0.0/16"));
    let (socket, [from, to]) = (PacketSocket::open(&one.ns, "eth0"), [&one, &two].map(|c| c.endpoint.mac.0));
    let IpAddr::V4(to_ip) = two.ip else { panic!("no IPv4") };
    let mut claims = (0xac10_0001..).map(|ip| ethernet(to, from, ARP, &arp_reply(from, Ipv4Addr::from(ip), to, to_ip)));
    // First fill the table in portions that fit the TAP's queue.
    let mut portions = [512; 8].into_iter().chain(std::iter::repeat(4));
    is_named(&host, "limit", "shared_addresses_full", &["4096"], || {
        claims.by_ref().take(portions.next().unwrap()).for_each(|claim| socket.send(&claim));
    });
}
