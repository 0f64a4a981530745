//! Egress and published ports.

use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{JoinHandle, spawn};
use std::time::Duration;

use nix::unistd::Pid;
use socket2::{Domain, Socket, Type};

use support::fabric::Fabric;
use support::host::{Host, binary};
use support::lab::{UNDERLAY, wait_network};
use support::netns::Netns;
use support::transfer::{SOME, Transfer};
use support::{SHORT_WAIT, holds_within, resumed, root, wait_until};

pub(crate) const PORT: u16 = 80;

/// A server that answers with the client's address, over TCP and UDP. UDP answers are as long as the
/// question.
pub(crate) struct AddressMirror {
    end: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl AddressMirror {
    pub(crate) fn start(ns: &Netns) -> AddressMirror {
        let (tcp, udp) =
            ns.enter(|| (TcpListener::bind(("::", PORT)).unwrap(), UdpSocket::bind(("::", PORT)).unwrap()));
        tcp.set_nonblocking(true).unwrap();
        udp.set_read_timeout(Some(Duration::from_millis(20))).unwrap();
        let end = Arc::new(AtomicBool::new(false));
        let ended = end.clone();
        let streams = spawn(move || {
            while !ended.load(Ordering::Relaxed) {
                match tcp.accept() {
                    Ok((mut stream, from)) => drop(write!(stream, "{}", canonical(from))),
                    Err(_) => std::thread::sleep(Duration::from_millis(1)),
                }
            }
        });
        let ended = end.clone();
        let datagrams = spawn(move || {
            let mut buffer = vec![0; 1 << 16];
            while !ended.load(Ordering::Relaxed) {
                if let Ok((len, from)) = udp.recv_from(&mut buffer) {
                    let text = format!("{:len$}", canonical(from).to_string());
                    let _ = udp.send_to(text.as_bytes(), from);
                }
            }
        });
        AddressMirror { end, threads: vec![streams, datagrams] }
    }
}

impl Drop for AddressMirror {
    fn drop(&mut self) {
        self.end.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| thread.join().unwrap());
    }
}

fn canonical(at: SocketAddr) -> SocketAddr {
    SocketAddr::new(at.ip().to_canonical(), at.port())
}

/// A client's socket, with a source port that none of the last calls had.
///
/// The kernel gives a port again as soon as its socket is closed, while NAT still has the flow. If the two calls go by
/// different hosts to one backend, NAT rightly translates the second, and the mirror sees another port.
fn socket_with_fresh_port(to: SocketAddr, kind: Type) -> std::io::Result<Socket> {
    static RECENT_PORTS: Mutex<VecDeque<u16>> = Mutex::new(VecDeque::new());
    const MAX_RECENT_PORTS: usize = 1000;

    let any: IpAddr = if to.is_ipv4() { [0; 4].into() } else { [0; 16].into() };
    loop {
        let socket = Socket::new(Domain::for_address(to), kind, None)?;
        socket.bind(&SocketAddr::new(any, 0).into())?;
        let port = socket.local_addr()?.as_socket().unwrap().port();

        let mut recent = RECENT_PORTS.lock().unwrap();
        if !recent.contains(&port) {
            recent.push_front(port);
            recent.truncate(MAX_RECENT_PORTS);
            return Ok(socket);
        }
    }
}

/// Calls a mirror over TCP. Returns the client's own address, and the address that the mirror sees.
pub(crate) fn see(from: &Netns, to: SocketAddr) -> std::io::Result<(SocketAddr, SocketAddr)> {
    from.enter(|| {
        let socket = socket_with_fresh_port(to, Type::STREAM)?;
        socket.connect_timeout(&to.into(), Duration::from_secs(5))?;
        let mut stream = TcpStream::from(socket);
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        let seen = text.parse().map_err(|_| std::io::Error::other(format!("{text:?}")))?;
        Ok((stream.local_addr()?, seen))
    })
}

/// As [`see`], over UDP.
pub(crate) fn see_udp(from: &Netns, to: SocketAddr) -> std::io::Result<(SocketAddr, SocketAddr)> {
    see_datagram(from, to, 4)
}

/// As [`see_udp`], with datagrams in several fragments.
pub(crate) fn see_large(from: &Netns, to: SocketAddr) -> std::io::Result<(SocketAddr, SocketAddr)> {
    see_datagram(from, to, 4000)?;
    see_datagram(from, to, 30_000)
}

/// Sends a question of `len` bytes to a mirror by UDP.
fn see_datagram(from: &Netns, to: SocketAddr, len: usize) -> std::io::Result<(SocketAddr, SocketAddr)> {
    from.enter(|| {
        let socket = UdpSocket::from(socket_with_fresh_port(to, Type::DGRAM)?);
        socket.connect(to)?;
        socket.set_read_timeout(Some(Duration::from_secs(2)))?;
        let mut buffer = vec![0; 1 << 16];
        let mut ask = || {
            socket.send(&vec![b'?'; len])?;
            resumed(|| socket.recv(&mut buffer))
        };
        // The kernel may learn the path MTU only now.
        let mut ask_within_mtu = || match ask() {
            Err(e) if e.raw_os_error() == Some(libc::EMSGSIZE) => ask(),
            answered => answered,
        };
        // Apart from that, a busy machine may lose a fragment.
        let answered = match ask_within_mtu() {
            Err(e) if e.kind() == ErrorKind::WouldBlock => ask_within_mtu()?,
            answered => answered?,
        };
        assert!(answered >= len, "{answered}");
        let text = String::from_utf8_lossy(&buffer[..answered]).into_owned();
        Ok((socket.local_addr()?, text.trim().parse().unwrap()))
    })
}

/// Hosts with addresses of both families, and a namespace outside the cluster.
pub(crate) struct EgressLab<const N: usize> {
    pub(crate) hosts: [Host; N],
    pub(crate) outside: Netns,
    _fabric: Fabric,
}

pub(crate) const OUTSIDE: u8 = 99;

pub(crate) fn v6(number: u8) -> IpAddr {
    format!("2001:db8::{number}").parse().unwrap()
}

impl<const N: usize> EgressLab<N> {
    pub(crate) fn new() -> EgressLab<N> {
        let fabric = Fabric::new();
        let hosts = fabric.cluster::<N>();
        for (number, host) in (1..).zip(&hosts) {
            host.ns.address(&format!("{}/64", v6(number)), UNDERLAY);
        }
        let outside = fabric.plug(OUTSIDE);
        outside.address(&format!("{}/64", v6(OUTSIDE)), UNDERLAY);
        EgressLab { hosts, outside, _fabric: fabric }
    }

    pub(crate) fn network(&self, options: &str) {
        let subnets = "--subnet 10.1.0.0/24 --subnet fd01::/64";
        self.hosts[0].ok(&format!("network create red {subnets} {options}"));
        wait_network("red", &self.hosts.each_ref());
    }

    pub(crate) fn container(&self, host: usize, more: &str) -> Netns {
        let ns = Netns::new("box");
        self.hosts[host].attach("red", &ns, more);
        ns
    }
}

/// Returns both addresses of a host, or of [`OUTSIDE`].
pub(crate) fn addresses(number: u8) -> [IpAddr; 2] {
    [Fabric::vtep(number), v6(number)]
}

#[test]
fn containers_reach_the_outside_and_hear_the_truth() {
    need!(root());
    let lab = EgressLab::<1>::new();
    lab.network("");
    let container = lab.container(0, "");
    let mirror = AddressMirror::start(&lab.outside);
    for (family, to) in addresses(OUTSIDE).into_iter().enumerate() {
        let host = addresses(1)[family];
        let to = SocketAddr::new(to, PORT);
        assert_eq!(see(&container, to).unwrap().1.ip(), host);
        assert_eq!(see_udp(&container, to).unwrap().1.ip(), host);
        assert_eq!(see_large(&container, to).unwrap().1.ip(), host);
        container.ping(to.ip());
        container.run(&format!("ping -c 2 -i 0.2 -W 5 -s 3000 {}", to.ip()));
        let closed = SocketAddr::new(to.ip(), 81);
        assert_eq!(see(&container, closed).unwrap_err().kind(), ErrorKind::ConnectionRefused);
        let refused = see_udp(&container, closed).unwrap_err().kind();
        assert_eq!(refused, ErrorKind::ConnectionRefused);
    }
    // The host has no route there, and the container gets an error at once.
    let error = see(&container, "203.0.113.1:80".parse().unwrap()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NetworkUnreachable, "{error}");
    drop(mirror);

    lab.hosts[0].ok(&format!("detach {}", container.name()));
    let daemon = lab.hosts[0].pid();
    wait_until("the edge ends with the last network", || lab.hosts[0].processes() == [daemon]);
}

#[test]
fn only_a_tftp_server_may_answer_from_another_port() {
    need!(root());
    let lab = EgressLab::<1>::new();
    lab.network("");
    let container = lab.container(0, "");
    let bind = |ns: &Netns, port| ns.bind(|| UdpSocket::bind(("::", port)));
    let hear = |socket: &UdpSocket| {
        socket.set_read_timeout(Some(SHORT_WAIT)).unwrap();
        canonical(resumed(|| socket.recv_from(&mut [0; 9])).unwrap().1)
    };
    let [tftp, other, transfer] = [69, 70, 5000].map(|port| bind(&lab.outside, port));
    for ip in addresses(OUTSIDE) {
        container.ping(ip);
        for (server, first) in [(&tftp, &transfer), (&other, &other)] {
            let at = |socket: &UdpSocket| SocketAddr::new(ip, socket.local_addr().unwrap().port());
            let client = bind(&container, 0);
            client.send_to(b"read", at(server)).unwrap();
            let seen = hear(server);
            transfer.send_to(b"data", seen).unwrap();
            first.send_to(b"data", seen).unwrap();
            assert_eq!(hear(&client), at(first));
            client.send_to(b"ack", at(first)).unwrap();
            assert_eq!(hear(first), seen);
        }
    }
}

#[test]
fn closed_places_stay_closed() {
    need!(root());
    let lab = EgressLab::<1>::new();
    lab.network("");
    let container = lab.container(0, "");
    let host = &lab.hosts[0];
    host.ns.address("169.254.169.254/32", "lo");
    let _mirror = AddressMirror::start(&host.ns);
    let before = host.drops("egress");
    let data = SocketAddr::new(Fabric::vtep(1), 4789);
    let own = addresses(1).map(|ip| SocketAddr::new(ip, PORT));
    let secrets = "169.254.169.254:80".parse().unwrap();
    for to in [data, own[0], own[1], secrets] {
        assert!(see(&container, to).is_err(), "{to}");
        assert!(see_udp(&container, to).is_err(), "{to}");
    }
    assert!(host.drops("egress") >= before + 8);

    // The subnet's first address is another machine's, until the host forwards and has it as an anycast address.
    let anycast = SocketAddr::new(v6(0), PORT);
    lab.outside.address(&format!("{}/64", anycast.ip()), UNDERLAY);
    let _outside = AddressMirror::start(&lab.outside);
    see(&container, anycast).unwrap();
    host.ns.enter(|| std::fs::write("/proc/sys/net/ipv6/conf/all/forwarding", "1").unwrap());
    let is_prohibited = || see_udp(&container, anycast).is_err_and(|e| e.kind() == ErrorKind::PermissionDenied);
    wait_until("the host's anycast address is blocked", is_prohibited);

    host.ok("network create quiet --subnet 10.2.0.0/24 --internal");
    let shut = Netns::new("shut");
    host.attach("quiet", &shut, "");
    shut.ip("route replace default via 10.2.0.1");
    assert!(see(&shut, SocketAddr::new(Fabric::vtep(OUTSIDE), PORT)).is_err());
}

#[test]
fn a_published_port_answers_on_every_host_and_the_container_sees_the_client() {
    need!(root());
    // Fragments from the edge process are larger than 1300 bytes.
    for options in ["--mtu 1300", "--opt encrypted"] {
        let lab = EgressLab::<3>::new();
        lab.network(options);
        lab.hosts[0].ok("service create web --network red --publish 8080:80 --publish 8080:80/udp");
        let container = lab.container(1, "--service web");
        let _mirror = AddressMirror::start(&container);
        for number in 1..=3 {
            for at in addresses(number) {
                let to = SocketAddr::new(at, 8080);
                let mut seen = None;
                let answers = holds_within(SHORT_WAIT, || {
                    seen = see(&lab.outside, to).ok();
                    seen.is_some()
                });
                assert!(answers, "{to} {options}: {}", lab.hosts[usize::from(number) - 1].log());
                let (client, seen) = seen.unwrap();
                assert_eq!(seen, client, "{to} {options}");
                for by_udp in [see_udp(&lab.outside, to), see_large(&lab.outside, to)] {
                    let drops = lab.hosts.each_ref().map(|host| host.status().drops);
                    let (client, seen) = by_udp.unwrap_or_else(|e| panic!("{to} {options}: {e} {drops:?}"));
                    assert_eq!(seen.port(), client.port(), "{to} {options}");
                }
            }
            // A program of the host is shown as the gateway.
            let host = &lab.hosts[usize::from(number) - 1].ns;
            let (_, seen) = see(host, "127.0.0.1:8080".parse().unwrap()).unwrap();
            assert_eq!(seen.ip().to_string(), "10.1.0.1");
        }
        // A container that calls a host keeps its address, also on the host that it calls.
        let caller = lab.container(0, "");
        for number in 1..=3 {
            let (own, seen) = see(&caller, SocketAddr::new(Fabric::vtep(number), 8080)).unwrap();
            assert_eq!(seen, own, "by host {number} {options}");
            let at = SocketAddr::new(Fabric::vtep(number), 8080);
            let (own, seen) = see_large(&caller, at).unwrap();
            assert_eq!(seen.port(), own.port(), "by host {number} {options}");
        }
        lab.containers_of_another_network_keep_their_addresses();
        lab.hosts[1].ok(&format!("detach {}", container.name()));
        let refused = |to| see(&lab.outside, to).is_err_and(|e| e.kind() == ErrorKind::ConnectionRefused);
        wait_until("ports without a backend refuse", || {
            (1..=3).all(|number| refused(SocketAddr::new(Fabric::vtep(number), 8080)))
        });
    }
}

impl<const N: usize> EgressLab<N> {
    /// Calls port 8080 of all hosts from another network than that of the service.
    fn containers_of_another_network_keep_their_addresses(&self) {
        self.hosts[0].ok("network create blue --subnet 10.2.0.0/24 --subnet fd02::/64");
        wait_network("blue", &self.hosts.each_ref());
        for (number, host) in (1..).zip(&self.hosts[..2]) {
            let caller = Netns::new("blue");
            host.attach("blue", &caller, "");
            // A host knows only the VTEPs of other hosts.
            for to in (1..=N as u8).map(Fabric::vtep).chain([v6(number)]) {
                let to = SocketAddr::new(to, 8080);
                for see in [see, see_udp, see_large] {
                    let (own, seen) = see(&caller, to)
                        .unwrap_or_else(|e| panic!("{to}: {e} {:?}", self.hosts.each_ref().map(|h| h.status().drops)));
                    assert_eq!(seen, own, "{to}");
                }
            }
        }
    }
}

/// Opens a connection through a published port. Returns the client's end and the container's.
pub(crate) fn call_in(lab: &EgressLab<2>, container: &Netns, host: u8) -> (TcpStream, TcpStream) {
    let listener = container.bind(|| TcpListener::bind(("0.0.0.0", 9000)));
    let to = SocketAddr::new(Fabric::vtep(host), 9000);
    let mut client = None;
    wait_until("the port is open", || {
        client = lab.outside.enter(|| TcpStream::connect(to)).ok();
        client.is_some()
    });
    (client.unwrap(), listener.accept().unwrap().0)
}

pub(crate) fn talk((client, container): &mut (TcpStream, TcpStream)) {
    for (from, to) in [(&*client, &*container), (&*container, &*client)] {
        to.set_read_timeout(Some(SHORT_WAIT)).unwrap();
        (&mut &*from).write_all(b"still there?").unwrap();
        (&mut &*to).read_exact(&mut [0; 12]).unwrap();
    }
}

#[test]
fn connections_outlive_the_daemon() {
    need!(root());
    let mut lab = EgressLab::<2>::new();
    lab.network("");
    lab.hosts[0].ok("service create sink --network red --publish 9000:9000");
    let container = lab.container(0, "--service sink");
    let out = Transfer::start(&container, &lab.outside, Fabric::vtep(OUTSIDE), SOME);
    let mut calls = [1, 2].map(|host| call_in(&lab, &container, host));
    calls.iter_mut().for_each(talk);
    for killed in [0, 1] {
        lab.hosts[killed].kill_9();
        lab.hosts[killed].restart();
        let before = out.received();
        wait_until("bytes arrive again", || out.received() > before + (1 << 20));
        calls.iter_mut().for_each(talk);
    }
    out.finish();
}

#[test]
fn programs_of_the_host_reach_containers() {
    need!(root());
    let lab = EgressLab::<2>::new();
    lab.network("");
    lab.hosts[0].ok("service create web --network red");
    let [near, far] = [0, 1].map(|host| lab.container(host, "--service web"));
    let _mirrors = [AddressMirror::start(&near), AddressMirror::start(&far)];
    let host = &lab.hosts[0];
    let gateways = ["10.1.0.1", "fd01::1"].map(|ip| ip.parse::<IpAddr>().unwrap());
    for (container, name) in [(&near, near.name()), (&far, far.name())] {
        wait_until("the container is known", || host.try_line(&format!("endpoint inspect {name}")).ok());
        let addresses = host.endpoint(container.name()).addresses;
        for (address, gateway) in addresses.iter().zip(gateways) {
            let to = SocketAddr::new(address.addr(), PORT);
            assert_eq!(see(&host.ns, to).unwrap().1.ip(), gateway, "{to}");
            assert_eq!(see_udp(&host.ns, to).unwrap().1.ip(), gateway, "{to}");
            assert_eq!(see_large(&host.ns, to).unwrap().1.ip(), gateway, "{to}");
            host.ns.ping(to.ip());
            host.ns.run(&format!("ping -c 2 -i 0.2 -W 5 -s 3000 {}", to.ip()));
        }
    }
    let service: vxmesh::api::Service =
        serde_json::from_value(host.api("GET", "/v1/services/web", &serde_json::Value::Null).body).unwrap();
    for vip in &service.networks[0].vips {
        for _ in 0..4 {
            assert!(gateways.contains(&see(&host.ns, SocketAddr::new(*vip, PORT)).unwrap().1.ip()));
        }
        host.ns.ping(*vip);
    }
    host.ok(&format!("detach {}", near.name()));
    wait_until("nothing is left", || host.ns.interfaces() == [UNDERLAY]);
}

#[test]
fn the_hosts_interface_outlives_network_managers() {
    need!(root());
    let lab = EgressLab::<1>::new();
    lab.network("");
    let container = lab.container(0, "");
    let _mirror = AddressMirror::start(&container);
    let host = &lab.hosts[0];
    let addresses = host.endpoint(container.name()).addresses;
    let reached = || {
        let mut all = addresses.iter().map(|net| SocketAddr::new(net.addr(), PORT));
        all.all(|to| see(&host.ns, to).is_ok())
    };
    wait_until("the container is reached", reached);
    for change in [
        "ip link del vxmesh0",
        "ip link set vxmesh0 down",
        "ip link set vxmesh0 address 02:00:00:00:00:09",
        "ip addr flush dev vxmesh0",
        "sysctl -qw net.ipv6.conf.all.disable_ipv6=1",
    ] {
        host.ns.run(change);
        wait_until(&format!("the container is reached after: {change}"), reached);
    }
}

#[test]
fn a_port_that_somebody_else_has_is_named_and_opened_later() {
    need!(root());
    let lab = EgressLab::<2>::new();
    lab.network("");
    let held = lab.hosts[0].ns.enter(|| TcpListener::bind(("0.0.0.0", 8080)).unwrap());
    lab.hosts[0].ok("service create web --network red --publish 8080:80");
    let container = lab.container(0, "--service web");
    let _mirror = AddressMirror::start(&container);
    let open = |host| see(&lab.outside, SocketAddr::new(Fabric::vtep(host), 8080)).is_ok();
    wait_until("the other host serves", || open(2));
    let holder = format!("(process {})", std::process::id());
    wait_until("status names the program", || lab.hosts[0].has_problem("port_closed", &["8080/tcp", &holder]));
    drop(held);
    wait_until("the port is opened", || open(1));
}

#[test]
fn connections_outlive_an_upgrade() {
    need!(root());
    let mut lab = EgressLab::<2>::new();
    lab.network("");
    lab.hosts[0].ok("service create sink --network red --publish 9000:9000");
    let container = lab.container(0, "--service sink");
    let out = Transfer::start(&container, &lab.outside, Fabric::vtep(OUTSIDE), SOME);
    let mut calls = [1, 2].map(|host| call_in(&lab, &container, host));
    calls.iter_mut().for_each(talk);
    // Another program file is another version.
    let directory = tempfile::tempdir().unwrap();
    let program = directory.path().join("vxmesh");
    std::fs::copy(binary(), &program).unwrap();
    for host in &mut lab.hosts {
        host.terminate();
        host.program.clone_from(&program);
        host.restart();
        let before = out.received();
        wait_until("bytes arrive again", || out.received() > before + (1 << 20));
        calls.iter_mut().for_each(talk);
        let is_new = |pid: &Pid| std::fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|file| file == program);
        let processes = host.processes();
        assert!(processes.len() == 2 && processes.iter().all(is_new), "{}", host.log());
    }
    out.finish();
}
