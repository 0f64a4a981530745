//! Lasting connections over restarts, `kill -9` and failed starts. The server speaks first afterwards,
//! so no packet of the client helps the next daemon.

use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use serde_json::Value;
use socket2::{Domain, Socket, Type};
use vxmesh::api::Service;

use crate::edge::basics::{EgressLab, PORT, addresses};
use support::host::Host;
use support::netns::Netns;
use support::{SHORT_WAIT, resumed, root, wait_until};

/// A container of the service `web`, which is published at port 8080.
struct Server {
    tcp: TcpListener,
    udp: UdpSocket,
    /// The container's own addresses and the virtual IPs, IPv4 first.
    direct: Vec<SocketAddr>,
    vips: Vec<SocketAddr>,
    _ns: Netns,
}

/// Both ends of a TCP connection.
struct Connection {
    client: TcpStream,
    server: TcpStream,
}

impl Server {
    /// Starts the server on the first host.
    fn start<const N: usize>(lab: &EgressLab<N>) -> Server {
        let host = &lab.hosts[0];
        lab.network("");
        host.ok("service create web --network red --publish 8080:80 --publish 8080:80/udp");
        let ns = lab.container(0, "--service web");
        let (tcp, udp) =
            ns.enter(|| (TcpListener::bind(("::", PORT)).unwrap(), UdpSocket::bind(("::", PORT)).unwrap()));
        udp.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        let web = host.api("GET", "/v1/services/web", &Value::Null).body;
        let web: Service = serde_json::from_value(web).unwrap();
        let at = |ip: IpAddr| SocketAddr::new(ip, PORT);
        let direct = host.endpoint(ns.name()).addresses.iter().map(|net| at(net.addr())).collect();
        let vips = web.networks[0].vips.iter().copied().map(at).collect();
        Server { tcp, udp, direct, vips, _ns: ns }
    }

    /// Connects from a port; 0 is any.
    fn connect(&self, from: &Netns, port: u16, to: SocketAddr) -> Connection {
        let call = || {
            let socket = Socket::new(Domain::for_address(to), Type::STREAM, None)?;
            socket.set_reuse_address(true)?;
            socket.bind(&any(to, port).into())?;
            socket.connect_timeout(&to.into(), SHORT_WAIT).map(|()| TcpStream::from(socket))
        };
        let mut client = None;
        wait_until(&format!("{to} answers"), || {
            client = from.enter(call).ok();
            client.is_some()
        });
        let mut connection = Connection { client: client.unwrap(), server: self.tcp.accept().unwrap().0 };
        connection.client.set_read_timeout(Some(SHORT_WAIT)).unwrap();
        connection.push();
        connection
    }

    /// Sends datagrams until one arrives. Returns the client, and its address as the server sees it.
    fn subscribe(&self, from: &Netns, to: SocketAddr) -> (UdpSocket, SocketAddr) {
        let client = from.enter(|| UdpSocket::bind(any(to, 0)).unwrap());
        client.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        let (text, mut seen) = (to.to_string(), None);
        wait_until(&format!("{to} gets a datagram"), || {
            let _ = client.send_to(text.as_bytes(), to);
            let mut got = [0; 64];
            let received = self.udp.recv_from(&mut got).ok();
            seen = received.filter(|(len, _)| got[..*len] == *text.as_bytes());
            seen.is_some()
        });
        client.connect(to).unwrap();
        (client, seen.unwrap().1)
    }
}

impl Connection {
    /// Sends a byte from the server, which must arrive.
    fn push(&mut self) {
        self.server.write_all(b"x").unwrap();
        let read = self.client.read_exact(&mut [0]);
        read.unwrap_or_else(|e| panic!("{:?}: {e}", self.client));
    }
}

fn any(like: SocketAddr, port: u16) -> SocketAddr {
    let ip: IpAddr = if like.is_ipv4() { [0; 4].into() } else { [0; 16].into() };
    SocketAddr::new(ip, port)
}

/// Waits until the daemon has saved all connections that exist now. A checkpoint that is under way may
/// lack the latest, so `call` causes two.
fn await_checkpoint(host: &Host, mut call: impl FnMut()) {
    let written = || {
        let file = host.data_dir().join("flows").metadata().ok();
        file.map(|file| (file.mtime(), file.mtime_nsec()))
    };
    for _ in 0..2 {
        let before = written();
        call();
        wait_until("the flows are saved", || written() != before);
    }
}

#[test]
fn clients_that_only_listen_outlive_the_daemon() {
    need!(root());
    let mut lab = EgressLab::<2>::new();
    let server = Server::start(&lab);
    // The second host has routes to the network only with a container of its own.
    let _other = lab.container(1, "");
    let mut connections = Vec::new();
    let mut subscribers = Vec::new();
    let mut call = |from: &Netns, to: SocketAddr| {
        connections.push(server.connect(from, 0, to));
        subscribers.push(server.subscribe(from, to));
    };
    for host in &lab.hosts {
        server.direct.iter().chain(&server.vips).for_each(|to| call(&host.ns, *to));
    }
    addresses(2).into_iter().for_each(|ip| call(&lab.outside, SocketAddr::new(ip, 8080)));

    for (killed, round) in [(true, b'k'), (false, b't')] {
        if killed {
            let host = &lab.hosts[0];
            await_checkpoint(host, || drop(server.connect(&host.ns, 0, server.direct[0])));
            lab.hosts[0].kill_9();
            lab.hosts[0].restart();
        } else {
            for host in &mut lab.hosts {
                assert!(host.terminate().success());
                host.restart();
            }
        }
        connections.iter_mut().for_each(Connection::push);
        for (client, seen) in &subscribers {
            wait_until(&format!("{client:?} hears of the server, as {seen}"), || {
                let mut got = [0];
                let _ = server.udp.send_to(&[round], seen);
                resumed(|| client.recv(&mut got)).is_ok() && got == [round]
            });
        }
    }
}

#[test]
fn connections_of_the_last_moment_before_kill_9_go_on() {
    need!(root());
    let mut lab = EgressLab::<2>::new();
    let server = Server::start(&lab);
    let client = lab.container(1, "");
    let mut connections = Vec::new();
    for to in &server.direct {
        connections.extend(lab.hosts.iter().map(|host| server.connect(&host.ns, 0, *to)));
    }
    let mut spoken = server.connect(&client, 40_000, server.direct[0]);
    let mut silent = server.connect(&client, 40_001, server.direct[0]);
    for host in &mut lab.hosts {
        host.kill_9();
        // There may have been a checkpoint since.
        let _ = fs::remove_file(host.data_dir().join("flows"));
        host.restart();
    }
    connections.iter_mut().for_each(Connection::push);
    spoken.push();
    for port in [40_000, 40_001] {
        connections.push(server.connect(&client, port, server.vips[0]));
    }
    connections.iter_mut().chain([&mut spoken, &mut silent]).for_each(Connection::push);
}

#[test]
fn a_start_that_fails_leaves_the_flows_to_the_next() {
    need!(root());
    let mut lab = EgressLab::<1>::new();
    let server = Server::start(&lab);
    let client = lab.container(0, "");
    let mut connection = server.connect(&client, 0, server.vips[0]);
    let host = &mut lab.hosts[0];
    assert!(host.terminate().success());
    let control_port = host.ns.bind(|| UdpSocket::bind(("0.0.0.0", 7946)));
    host.start_again();
    wait_until("the start fails", || host.has_ended());
    drop(control_port);
    host.restart();
    connection.push();
}
