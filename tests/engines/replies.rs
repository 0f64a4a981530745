//! The replies from a published port of a container that has a second network.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use socket2::{Domain, Protocol, Socket, Type};
use support::engines::{self, Docker, Host, Underlay};
use support::wait_until;

use crate::swarm::eventually;

/// Here and below, a pair has IPv4 first.
const HOST: [&str; 2] = ["192.0.2.1", "2001:db8::1"];
const OUTSIDE: [&str; 2] = ["192.0.2.254", "2001:db8::254"];
/// The addresses of the network `front`, on which the ports are published, without their last number.
const FRONT: [&str; 2] = ["10.1.0.", "fd01::"];
const BACK: [&str; 2] = ["10.2.0.", "fd02::"];
const BRIDGE: [&str; 2] = ["10.3.0.", "fd03::"];
/// The last number of a gateway container's address. Nothing is there, as if its VPN were down.
const GATEWAY_CONTAINER: u8 = 200;

const PORT: u16 = 80;
const ANSWER: &[u8] = b"answer";
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);
const SMALL_MTU: u16 = 1300;

/// How a server got its two networks.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Setup {
    Docker,
    DockerWithBridge,
    /// `vxmesh attach`, first to `front`.
    AttachedFirst,
    AttachedLater,
}

/// The next hop of a route.
#[derive(Clone, Copy, Debug)]
enum Via {
    Front,
    SecondNetwork,
    GatewayContainer,
    Vpn,
}

/// A situation, and what must hold in it. Clients outside and on the second network are answered in all of them.
#[derive(Debug)]
struct Row {
    setup: Setup,
    default_route: Via,
    /// The route of a socket that is bound to the address on `front`.
    bound_socket: Via,
    learns_path_mtu: bool,
}

/// Each server goes through its rows in this order.
const TABLE: [Row; 15] = {
    use {Setup::*, Via::*};
    const fn row(setup: Setup, default_route: Via, bound_socket: Via, learns_path_mtu: bool) -> Row {
        Row { setup, default_route, bound_socket, learns_path_mtu }
    }
    [
        row(Docker, Front, Front, true),
        row(Docker, SecondNetwork, Front, true),
        row(Docker, GatewayContainer, GatewayContainer, false),
        row(Docker, Vpn, Vpn, false),
        row(DockerWithBridge, Front, Front, false),
        row(DockerWithBridge, SecondNetwork, SecondNetwork, false),
        row(DockerWithBridge, GatewayContainer, GatewayContainer, false),
        row(DockerWithBridge, Vpn, Vpn, false),
        row(AttachedFirst, Front, Front, true),
        row(AttachedFirst, SecondNetwork, Front, true),
        row(AttachedFirst, GatewayContainer, GatewayContainer, false),
        row(AttachedFirst, Vpn, Vpn, false),
        row(AttachedLater, SecondNetwork, Front, true),
        row(AttachedLater, GatewayContainer, GatewayContainer, false),
        row(AttachedLater, Vpn, Vpn, false),
    ]
};

#[test]
fn a_published_port_answers_beside_a_second_network_and_nothing_else_bypasses_a_vpn() {
    need!(engines::can_run());
    let underlay = &Underlay::new();
    let host = &Host::start_with(underlay, 1, Docker::Current);
    underlay.run("ip address add 2001:db8::254/64 dev br0 nodad");
    host.run("ip address add 2001:db8::1/64 dev eth0 nodad");
    host.start_vxmesh();
    host.run("vxmesh network create front --subnet 10.1.0.0/24 --subnet fd01::/64");
    host.run("vxmesh network create back --subnet 10.2.0.0/24 --subnet fd02::/64");
    host.run("docker network create project --ipv6 --subnet 10.3.0.0/24 --subnet fd03::/64");
    eventually(host, "docker network inspect front back");

    let on_back = &attached(host, "neighbour", &["back"]);
    host.run("docker run --detach --name plain --network project busybox sleep 1d");
    let on_bridge = &sandbox_key(host, "plain");

    let setups = [Setup::Docker, Setup::DockerWithBridge, Setup::AttachedFirst, Setup::AttachedLater];
    thread::scope(|scope| {
        for (published, setup) in (8081..).zip(setups) {
            scope.spawn(move || {
                let server = Server::start(host, setup, published);
                let neighbour = if setup == Setup::DockerWithBridge { on_bridge } else { on_back };
                let neighbour = File::open(host.file(neighbour)).unwrap();

                for (number, row) in (1..).zip(&TABLE).filter(|(_, row)| row.setup == setup) {
                    server.set_default_routes(row.default_route);
                    for family in [0, 1] {
                        server.check(row, number, family, &underlay.namespace(), &neighbour);
                    }
                }
            });
        }
    });
    assert!(!host.has_problem("reply_routes_missing", &[]));
}

/// A container that answers on [`PORT`] until it is dropped.
struct Server<'a> {
    host: &'a Host,
    /// The host's path of the container's network namespace.
    netns: String,
    published: u16,
    second_network: [&'static str; 2],
    /// Its addresses on `front`.
    addresses: [IpAddr; 2],
    has_ended: Arc<AtomicBool>,
}

impl Server<'_> {
    fn start(host: &Host, setup: Setup, published: u16) -> Server<'_> {
        let name = &format!("web{published}");
        let ports = format!("--publish {published}:{PORT} --publish {published}:{PORT}/udp");
        host.run(&format!("vxmesh service create {name} --network front {ports}"));

        let front = &format!("front --service {name}");
        let (netns, second_network) = match setup {
            Setup::Docker => (docker_backend(host, name, "back"), BACK),
            Setup::DockerWithBridge => (docker_backend(host, name, "project"), BRIDGE),
            Setup::AttachedFirst => (attached(host, name, &[front, "back"]), BACK),
            Setup::AttachedLater => (attached(host, name, &["back", front]), BACK),
        };
        let inside = format!("nsenter --net={netns}");
        host.run(&format!("{inside} sh -c 'echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter'"));
        let addresses = ["10.1.0.0/24", "fd01::/64"].map(|subnet| {
            let show = format!("{inside} ip -o address show to {subnet} | awk -F '[ /]+' '{{ print $4 }}'");
            host.run(&show).parse().unwrap()
        });

        let server = Server { host, netns, published, second_network, addresses, has_ended: Arc::default() };
        server.serve();
        server
    }

    /// The UDP sockets are bound to the addresses, as the manual demands.
    fn serve(&self) {
        let (listener, sockets) = enter(&self.namespace(), || {
            let sockets = self.addresses.map(|ip| bind_when_ready(SocketAddr::new(ip, PORT)));
            (TcpListener::bind(("::", PORT)).unwrap(), sockets)
        });
        listener.set_nonblocking(true).unwrap();
        for socket in &sockets {
            socket.set_nonblocking(true).unwrap();
        }

        let has_ended = self.has_ended.clone();
        thread::spawn(move || {
            // A lost answer is the client's to report.
            while !has_ended.load(Ordering::Relaxed) {
                let _ = listener.accept().and_then(|(mut stream, _)| stream.write_all(ANSWER));
                for socket in &sockets {
                    let _ = socket.recv_from(&mut [0]).and_then(|(_, client)| socket.send_to(ANSWER, client));
                }
                thread::sleep(Duration::from_millis(5));
            }
        });
    }

    fn namespace(&self) -> File {
        File::open(self.host.file(&self.netns)).unwrap()
    }

    fn ip(&self, arguments: &str) -> String {
        self.host.run(&format!("nsenter --net={} ip {arguments}", self.netns))
    }

    /// In the words of `ip route`.
    fn next_hop(&self, via: Via, family: usize) -> String {
        match via {
            Via::Front => format!("via {}1 ", FRONT[family]),
            Via::SecondNetwork => format!("via {}1 ", self.second_network[family]),
            Via::GatewayContainer => format!("via {}{GATEWAY_CONTAINER} ", self.second_network[family]),
            Via::Vpn => "dev vpn ".to_owned(),
        }
    }

    fn set_default_routes(&self, via: Via) {
        if let Via::Vpn = via {
            self.ip("link add vpn up type veth peer name far");
            self.ip("link set far up");
            // Older Dockers turn IPv6 off for new interfaces.
            self.host.run(&format!("nsenter --net={} sysctl --quiet net.ipv6.conf.vpn.disable_ipv6=0", self.netns));
        }
        self.ip(&format!("-4 route replace default {}", self.next_hop(via, 0)));
        self.ip(&format!("-6 route replace default {}", self.next_hop(via, 1)));
    }

    /// `number` is the row's. `outside` and `neighbour` are the namespaces of two clients.
    fn check(&self, row: &Row, number: u8, family: usize, outside: &File, neighbour: &File) {
        let own = self.addresses[family];
        let route = |to: &str, ports: &str| self.ip(&format!("route get {to} from {own} {ports}"));
        let from_port = &format!("ipproto udp sport {PORT}");
        let published = SocketAddr::new(HOST[family].parse().unwrap(), self.published);

        // This comes first, because it shows that the daemon has seen the new default route.
        let bound_socket = self.next_hop(row.bound_socket, family);
        wait_until(&format!("{own} goes {bound_socket}: {row:?}"), || {
            route(OUTSIDE[family], "").contains(&bound_socket)
        });

        wait_answers(neighbour, published, &format!("a neighbour: {row:?}"));
        // A container that masquerades sends from its address on `front` to its second network.
        let to_neighbour = route(&format!("{}99", self.second_network[family]), "ipproto udp sport 40000");
        assert!(!to_neighbour.contains("via"), "{to_neighbour}: {row:?}");

        wait_answers(outside, published, &format!("a client outside: {row:?}"));

        if row.learns_path_mtu {
            // Each row has another client, because the kernel remembers a path MTU.
            let client = format!("{}{number}", ["198.51.100.", "2001:db8:51::"][family]);
            wait_until(&format!("{own} learns a path MTU: {row:?}"), || {
                enter(&self.namespace(), || report_too_big(own, client.parse().unwrap()));
                route(&client, from_port).contains(&format!("mtu {SMALL_MTU}"))
            });
        }
    }
}

impl Drop for Server<'_> {
    fn drop(&mut self) {
        self.has_ended.store(true, Ordering::Relaxed);
    }
}

/// Starts a backend of the service `name` on `front` and a second network. Returns the path of its namespace.
fn docker_backend(host: &Host, name: &str, second_network: &str) -> String {
    host.run(&format!("docker create --name {name} --network front --label vxmesh.service={name} busybox sleep 1d"));
    host.run(&format!("docker network connect {second_network} {name}; docker start {name}"));
    sandbox_key(host, name)
}

fn sandbox_key(host: &Host, container: &str) -> String {
    let key = host.docker(&["inspect", "--format", "{{.NetworkSettings.SandboxKey}}", container]);
    // /var/run is an absolute link, which would lead out of the host's files.
    key.replace("/var/run/", "/run/")
}

/// Makes a namespace, and attaches it once for each of `networks`, which may have options. Returns its path.
fn attached(host: &Host, name: &str, networks: &[&str]) -> String {
    // `ip netns add` would mount /run/netns again, and so race with the other threads.
    let path = format!("/run/netns-{name}");
    host.run(&format!("touch {path}; unshare --net={path} ip link set lo up"));
    for (index, network) in networks.iter().enumerate() {
        host.run(&format!("vxmesh attach {network} --netns {path} --name {name}-{index} --ifname eth{index}"));
    }
    path
}

/// Runs `f` on a thread in a network namespace.
fn enter<T: Send>(namespace: &File, f: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| {
        let inside = scope.spawn(|| {
            setns(namespace, CloneFlags::CLONE_NEWNET).unwrap();
            f()
        });
        inside.join().unwrap()
    })
}

/// A new IPv6 address is tentative for a moment.
fn bind_when_ready(at: SocketAddr) -> UdpSocket {
    let mut socket = None;
    wait_until(&format!("{at} can be bound"), || {
        socket = UdpSocket::bind(at).ok();
        socket.is_some()
    });
    socket.unwrap()
}

#[track_caller]
fn wait_answers(client: &File, server: SocketAddr, whom: &str) {
    wait_until(&format!("TCP {server} answers {whom}"), || enter(client, || ask_by_tcp(server)).is_ok());
    wait_until(&format!("UDP {server} answers {whom}"), || enter(client, || ask_by_udp(server)).is_ok());
}

/// The edge process accepts the connection by itself, so only data show that the server's replies arrive.
fn ask_by_tcp(server: SocketAddr) -> io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&server, ATTEMPT_TIMEOUT)?;
    stream.set_read_timeout(Some(ATTEMPT_TIMEOUT))?;
    stream.read_exact(&mut [0; ANSWER.len()])
}

fn ask_by_udp(server: SocketAddr) -> io::Result<()> {
    let socket = UdpSocket::bind((if server.is_ipv4() { "0.0.0.0" } else { "::" }, 0))?;
    socket.connect(server)?;
    socket.set_read_timeout(Some(ATTEMPT_TIMEOUT))?;
    socket.send(b"?")?;
    socket.recv(&mut [0; ANSWER.len()]).map(drop)
}

/// Gives this namespace the ICMP error of a router with a small MTU, for a long UDP reply from `own` to `client`.
fn report_too_big(own: IpAddr, client: IpAddr) {
    const UDP: u8 = 17;
    let [mtu_high, mtu_low] = SMALL_MTU.to_be_bytes();
    let udp_header = [PORT, 40_000, 1380, 0].map(u16::to_be_bytes).concat();

    let (domain, protocol, message) = match (own, client) {
        (IpAddr::V4(own), IpAddr::V4(client)) => {
            let fragmentation_needed = [3, 4, 0, 0, 0, 0, mtu_high, mtu_low];
            let ip_header = [0x45, 0, 0x05, 0x78, 0, 0, 0x40, 0, 64, UDP, 0, 0];
            let mut message =
                [&fragmentation_needed[..], &ip_header, &own.octets(), &client.octets(), &udp_header].concat();
            let checksum = internet_checksum(&message);
            message[2..4].copy_from_slice(&checksum.to_be_bytes());
            (Domain::IPV4, Protocol::ICMPV4, message)
        }
        // The kernel computes this checksum.
        (IpAddr::V6(own), IpAddr::V6(client)) => {
            let packet_too_big = [2, 0, 0, 0, 0, 0, mtu_high, mtu_low];
            let ip_header = [0x60, 0, 0, 0, 0x05, 0x64, UDP, 64];
            let message = [&packet_too_big[..], &ip_header, &own.octets(), &client.octets(), &udp_header].concat();
            (Domain::IPV6, Protocol::ICMPV6, message)
        }
        _ => panic!("{own} and {client} are of two families"),
    };
    let socket = Socket::new(domain, Type::RAW, Some(protocol)).unwrap();
    socket.send_to(&message, &SocketAddr::new(own, 0).into()).unwrap();
}

/// RFC 1071, for an even length.
fn internet_checksum(bytes: &[u8]) -> u16 {
    let sum: u32 = bytes.chunks(2).map(|word| u32::from(u16::from_be_bytes([word[0], word[1]]))).sum();
    let folded = (sum & 0xffff) + (sum >> 16);
    !((folded & 0xffff) + (folded >> 16)) as u16
}
