//! A container with rules about names, and an internet of the test's own: a resolver, and a namespace with all sites.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};

use support::dns::data;
use support::host::Host;
use support::netns::{Netns, cable};
use support::zone_server::ZoneServer;
use support::{SHORT_WAIT, resumed, wait_until};

/// The host's address, which is a public one.
pub(super) const HOST: &str = "198.51.100.1";
/// All addresses in these ranges are the sites'.
const SITE_RANGES: [&str; 4] = ["203.0.113.0/24", "2001:db8:113::/64", "192.168.77.0/24", "169.254.77.0/24"];

pub(super) struct Sites {
    pub(super) zone: ZoneServer,
    pub(super) host: Host,
    /// Attached as `box`.
    pub(super) container: Netns,
    pub(super) outside: Netns,
}

/// A host with a resolver at 127.0.0.1, and the namespace that has all sites.
pub(crate) fn host_and_sites() -> (Netns, Netns, ZoneServer) {
    let [ns, outside] = ["host", "outside"].map(Netns::new);
    cable(&ns, &outside, "eth0");
    for (own, router, length) in [(HOST, "198.51.100.2", 24), ("2001:db8:51::1", "2001:db8:51::2", 64)] {
        ns.address(&format!("{own}/{length}"), "eth0");
        outside.address(&format!("{router}/{length}"), "eth0");
        ns.ip(&format!("route add default via {router}"));
    }
    for range in SITE_RANGES {
        outside.ip(&format!("route add local {range} dev lo"));
    }
    let zone = ns.enter(ZoneServer::start);
    (ns, outside, zone)
}

impl Sites {
    /// The container may reach `targets`. `arguments` are for the daemon.
    pub(super) fn allowing(targets: &str, arguments: &[&str]) -> Sites {
        let ((ns, outside, zone), container) = (host_and_sites(), Netns::new("box"));
        let host = Host::start(ns, HOST.parse::<IpAddr>().unwrap(), &[&["--dns", "127.0.0.1"], arguments].concat());
        host.ok("network create red --subnet 10.1.0.0/24 --subnet fd01::/64");
        host.ok(&format!("attach red --netns {} --name box", container.name()));
        let sites = Sites { zone, host, container, outside };
        let _server = sites.listen(7);
        for ip in ["203.0.113.1", "2001:db8:113::1"] {
            wait_until("the container reaches the outside", || sites.connect(ip, 7).is_ok());
        }
        sites.host.ok(&format!("policy allow box {targets}"));
        sites
    }

    /// A server at this port of all sites.
    pub(super) fn listen(&self, port: u16) -> TcpListener {
        self.outside.bind(|| TcpListener::bind(("::", port)))
    }

    /// Gives a name one address, and lets the container ask for it.
    pub(super) fn resolve(&self, name: &str, ip: &str) {
        self.zone.set(name, &[ip]);
        let kind = if ip.contains(':') { "AAAA" } else { "A" };
        assert_eq!(data(&self.container, &format!("{name} {kind}")), [ip]);
    }

    pub(super) fn connect(&self, ip: &str, port: u16) -> io::Result<TcpStream> {
        let to = SocketAddr::new(ip.parse().unwrap(), port);
        let stream = self.container.enter(|| TcpStream::connect_timeout(&to, SHORT_WAIT))?;
        stream.set_read_timeout(Some(SHORT_WAIT))?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    /// Whether the container's connection is accepted. The only other result is a refusal.
    pub(super) fn reaches(&self, ip: &str, port: u16) -> bool {
        let error = self.connect(ip, port).err();
        assert!(error.as_ref().is_none_or(|e| e.kind() == ErrorKind::ConnectionRefused), "{ip} {port}: {error:?}");
        error.is_none()
    }

    /// Waits until an event tells of a refusal of the container with this name.
    pub(super) fn wait_refusal(&self, name: &str) {
        let tells = |line: &str| line.contains("endpoint=box") && line.contains(name);
        wait_until(&format!("an event has {name}"), || self.host.ok("events").lines().any(tells));
    }

    /// Both ends of a new connection.
    pub(super) fn pair(&self, server: &TcpListener, ip: &str) -> (TcpStream, TcpStream) {
        let client = self.connect(ip, server.local_addr().unwrap().port()).unwrap();
        let (accepted, _) = server.accept().unwrap();
        accepted.set_read_timeout(Some(SHORT_WAIT)).unwrap();
        (client, accepted)
    }
}

/// Sends bytes, and expects them at the other end.
pub(super) fn pass(mut from: &TcpStream, to: &TcpStream, bytes: &[u8]) {
    from.write_all(bytes).unwrap();
    expect(to, bytes);
}

pub(super) fn expect(mut at: &TcpStream, bytes: &[u8]) {
    let mut received = vec![0; bytes.len()];
    at.read_exact(&mut received).unwrap();
    assert!(received == bytes);
}

/// Expects a reset at both ends, and no byte before it.
pub(super) fn expect_reset((client, server): &(TcpStream, TcpStream)) {
    for mut end in [client, server] {
        assert_eq!(resumed(|| end.read(&mut [0])).map_err(|e| e.kind()), Err(ErrorKind::ConnectionReset));
    }
}
