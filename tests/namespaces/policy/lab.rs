//! Two hosts with containers, and clients that tell a refusal from a loss.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};

use vxmesh::api::Endpoint;

use support::frames::Mac;
use support::host::Host;
use support::lab::{Family, Pair, attach_known};
use support::netns::Netns;
use support::{SHORT_WAIT, resumed, wait_until};

const VNI: u32 = 5000;

/// The first host has several workers, and the second has one. Their network is `red`.
pub(super) fn hosts(options: &str) -> Pair {
    let pair = Pair::start(Family::V4, &["--workers", "3"], &["--workers", "1"]);
    pair.create("red", VNI, &format!("--subnet 10.1.0.0/24 --subnet fd01::/64 {options}"));
    pair
}

pub(super) struct Member {
    pub(super) ns: Netns,
    pub(super) name: String,
    pub(super) v4: IpAddr,
    pub(super) v6: IpAddr,
    pub(super) mac: Mac,
}

/// Attaches a container to `red` on the first host, and waits until the second knows it.
pub(super) fn member((host, other): (&Host, &Host), label: &str, options: &str) -> Member {
    let ns = Netns::new(label);
    let Endpoint { name, addresses, mac, .. } = attach_known(host, "red", &ns, options, &[other]);
    let [v4, v6] = [true, false].map(|v4| addresses.iter().map(|it| it.addr()).find(|ip| ip.is_ipv4() == v4).unwrap());
    Member { ns, name, v4, v6, mac: mac.0 }
}

pub(super) fn listen(ns: &Netns, port: u16) -> TcpListener {
    ns.bind(|| TcpListener::bind(("::", port)))
}

pub(super) fn udp_socket(ns: &Netns, at: impl Into<SocketAddr>) -> UdpSocket {
    let at = at.into();
    let socket = ns.bind(|| UdpSocket::bind(at));
    socket.set_read_timeout(Some(SHORT_WAIT)).unwrap();
    socket
}

/// `None` if the connection is refused. Any other failure ends the test.
fn connect(ns: &Netns, to: impl Into<SocketAddr>) -> Option<TcpStream> {
    let to = to.into();
    match ns.enter(|| TcpStream::connect_timeout(&to, SHORT_WAIT)) {
        Err(e) if e.kind() == ErrorKind::ConnectionRefused => None,
        result => Some(result.unwrap_or_else(|e| panic!("{} to {to}: {e}", ns.name()))),
    }
}

pub(super) fn reaches(ns: &Netns, to: impl Into<SocketAddr>) -> bool {
    connect(ns, to).is_some()
}

/// Both ends of a TCP connection.
pub(super) struct Connection([TcpStream; 2]);

impl Connection {
    /// Waits until the way is there: a backend may not be ready yet, or the edge process.
    pub(super) fn open(ns: &Netns, to: impl Into<SocketAddr>, server: &TcpListener) -> Connection {
        let (to, mut client) = (to.into(), None);
        wait_until(&format!("{} reaches {to}", ns.name()), || {
            client = ns.enter(|| TcpStream::connect_timeout(&to, SHORT_WAIT)).ok();
            client.is_some()
        });
        let connection = Connection([client.unwrap(), server.accept().unwrap().0]);
        connection.0.iter().for_each(|end| end.set_read_timeout(Some(SHORT_WAIT)).unwrap());
        connection.expect_alive();
        connection
    }

    /// The server speaks first.
    pub(super) fn expect_alive(&self) {
        let [client, server] = &self.0;
        for (mut from, mut to) in [(server, client), (client, server)] {
            from.write_all(b"x").unwrap();
            assert_eq!(resumed(|| to.read(&mut [0])).unwrap(), 1, "{client:?}");
        }
    }

    pub(super) fn expect_reset_when_used(&self) {
        for mut end in &self.0 {
            // A delayed ACK may have caused the reset already.
            let used = end.write_all(b"x").and_then(|()| resumed(|| end.read(&mut [0])));
            assert_eq!(used.map_err(|e| e.kind()), Err(ErrorKind::ConnectionReset), "{end:?}");
        }
    }

    /// Both ends get a reset, although neither sends.
    pub(super) fn expect_reset(&self) {
        for mut end in &self.0 {
            assert_eq!(
                resumed(|| end.read(&mut [0])).map_err(|e| e.kind()),
                Err(ErrorKind::ConnectionReset),
                "{end:?}"
            );
        }
    }
}

/// The next datagram.
pub(super) fn receive(socket: &UdpSocket) -> (Vec<u8>, SocketAddr) {
    let mut buffer = vec![0; 1 << 16];
    let (len, from) = resumed(|| socket.recv_from(&mut buffer)).unwrap();
    (buffer[..len].to_vec(), from)
}

/// Sends a datagram from a connected socket, and expects an ICMP error.
pub(super) fn expect_icmp_error(socket: &UdpSocket, payload: &[u8]) {
    let error = socket.send(payload).and_then(|_| resumed(|| socket.recv(&mut [0]))).unwrap_err();
    let errors = [ErrorKind::HostUnreachable, ErrorKind::PermissionDenied, ErrorKind::ConnectionRefused];
    assert!(errors.contains(&error.kind()), "{socket:?}: {error}");
}

/// Runs `send`, and waits until the host has dropped so many more frames by policy.
pub(super) fn expect_drops(host: &Host, frames: u64, what: &str, send: impl FnOnce()) {
    let before = host.drops("policy");
    send();
    host.wait_drop("policy", before + frames - 1, what);
}
