//! Which frames a router between two members can read, for each kind of pair, and over an upgrade.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};

use serde_json::json;

use crate::released;
use support::cluster::{Container, container};
use support::host::{AUTOMATIC, Host, binary};
use support::lab::{UNDERLAY, wait_members, wait_network};
use support::netns::Netns;
use support::on_wire::{OnWire, protection_reason, wait_protection};
use support::{SHORT_WAIT, wait_until};

/// A router with a bridge for each /24.
struct Router(Netns);

impl Router {
    fn new() -> Router {
        let ns = Netns::new("router");
        ns.run("sysctl -qw net.ipv4.ip_forward=1");
        Router(ns)
    }

    fn host(&self, program: &Path, address: &str, arguments: &[&str]) -> Host {
        let (subnet, _) = address.rsplit_once('.').unwrap();
        if !self.0.has_interface(subnet) {
            self.0.ip(&format!("link add name {subnet} up type bridge"));
            self.0.address(&format!("{subnet}.1/24"), subnet);
        }

        let ns = Netns::new("host");
        self.0.ip(&format!("link add name {address} up master {subnet} type veth peer {UNDERLAY} netns {}", ns.name()));
        ns.ip(&format!("link set {UNDERLAY} up"));
        ns.address(&format!("{address}/24"), UNDERLAY);
        ns.ip(&format!("route add default via {subnet}.1"));
        let vtep = if arguments.contains(&"--behind-nat") { AUTOMATIC } else { address.parse().unwrap() };
        Host::start_program(program, ns, vtep, arguments, None)
    }
}

/// Forms a cluster around the first host, with a container on each.
fn containers_of(hosts: &[&Host], options: &str) -> Vec<Container> {
    hosts[1..].iter().for_each(|host| host.join(hosts[0]));
    wait_members(hosts);
    hosts[0].ok(&format!("network create shop --subnet 10.200.0.0/24 {options}"));
    wait_network("shop", hosts);
    hosts.iter().map(|host| container(host, "shop", "")).collect()
}

fn on_wire(host: &Host, from: &Container, to: &Container) -> &'static str {
    match OnWire::between(host, &from.ns, (&to.ns, to.ip)) {
        OnWire::Sealed => "sealed",
        OnWire::Standard => "standard",
        OnWire::Tagged(_) => "tagged",
    }
}

#[test]
fn each_kind_of_pair_has_its_protection_on_the_wire() {
    let (old, new, router) = (released!(), Path::new(binary()), Router::new());
    let hosts = [
        ("old", router.host(&old, "203.0.113.9", &[])),
        ("rented", router.host(new, "192.0.2.7", &[])),
        ("neighbour", router.host(new, "192.0.2.8", &["--trusted-underlay", "198.51.100.0/24"])),
        ("far", router.host(new, "198.51.100.7", &["--trusted-underlay", "192.0.2.0/24"])),
        ("office", router.host(new, "10.1.1.7", &[])),
        ("tailnet", router.host(new, "100.64.1.7", &[])),
        ("laptop", router.host(new, "192.168.1.7", &["--behind-nat"])),
    ];
    let containers = containers_of(&hosts.each_ref().map(|(_, host)| host), "");
    let named = |name: &str| {
        let at = hosts.iter().position(|(it, _)| *it == name).unwrap();
        (&hosts[at].1, &containers[at])
    };

    for (first, second, reason, expected) in [
        ("rented", "far", "internet", "sealed"),
        ("rented", "office", "internet", "sealed"),
        ("office", "tailnet", "private", "tagged"),
        ("rented", "neighbour", "one-link", "tagged"),
        ("office", "laptop", "nat", "sealed"),
        ("neighbour", "far", "trusted", "standard"),
        ("rented", "old", "old-version", "standard"),
    ] {
        let [(a, on_a), (b, on_b)] = [first, second].map(named);
        wait_until(&format!("{first} says {reason} of {second}"), || protection_reason(a, b) == reason);
        wait_until(&format!("{second} agrees"), || second == "old" || protection_reason(b, a) == reason);
        assert_eq!([on_wire(a, on_a, on_b), on_wire(b, on_b, on_a)], [expected; 2], "{first} and {second}");

        let listed = a.ok("node ls");
        let row = listed.lines().find(|line| line.starts_with(&format!("{} ", b.ns.name()))).unwrap();
        assert_eq!(row.ends_with("plain"), expected != "sealed", "{row}");
        let verified = a.try_line(&format!("network verify shop --node {}", b.ns.name()));
        assert_eq!(verified.ok(), expected == "sealed", "{first} and {second}: {verified:?}");
    }

    let notes = named("rented").0.api("GET", "/v1/status", &json!(null)).body["notes"].to_string();
    assert!(notes.contains(&format!("traffic to {} may cross the internet", named("old").0.ns.name())), "{notes}");
}

fn switch_to(host: &mut Host, program: &Path) {
    host.terminate();
    host.program = PathBuf::from(program);
    host.restart();
}

/// Sends many full segments in each direction.
fn exchange(client: &TcpStream, server: &TcpStream) {
    let sent = vec![7; 1 << 20];
    for (mut from, mut to) in [(client, server), (server, client)] {
        to.set_read_timeout(Some(SHORT_WAIT)).unwrap();
        from.set_write_timeout(Some(SHORT_WAIT)).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| from.write_all(&sent).unwrap());
            to.read_exact(&mut vec![0; sent.len()]).unwrap();
        });
    }
}

/// The containers keep the MTU that they have got from the release.
fn wait_full_size_datagram(from: &Container, to: &Container) {
    let server = to.ns.bind(|| UdpSocket::bind(SocketAddr::new(to.ip, 0)));
    server.set_nonblocking(true).unwrap();
    let client = from.ns.bind(|| UdpSocket::bind((IpAddr::from([0; 4]), 0)));
    wait_until("a datagram of the container's MTU arrives", || {
        let _ = client.send_to(&[7; 1450 - 28], server.local_addr().unwrap());
        server.recv(&mut [0; 1500]).is_ok_and(|len| len == 1450 - 28)
    });
}

#[test]
fn a_connection_lasts_while_a_pair_begins_and_ends_its_protection() {
    let (old, new) = (released!(), Path::new(binary()));
    for (addresses, reason, expected) in
        [(["192.0.2.7", "198.51.100.7"], "internet", "sealed"), (["10.1.1.7", "10.1.2.7"], "private", "tagged")]
    {
        let router = Router::new();
        let [mut a, mut b] = addresses.map(|address| router.host(&old, address, &[]));
        let containers = containers_of(&[&a, &b], "--mtu 1450");
        let (app, db) = (&containers[0], &containers[1]);
        let listener = db.ns.bind(|| TcpListener::bind((db.ip, 0)));
        let client = app.ns.enter(|| TcpStream::connect_timeout(&listener.local_addr().unwrap(), SHORT_WAIT)).unwrap();
        let (server, _) = listener.accept().unwrap();
        exchange(&client, &server);

        switch_to(&mut a, new);
        switch_to(&mut b, new);
        wait_protection(&a, &b, reason);
        exchange(&client, &server);
        assert_eq!(on_wire(&a, app, db), expected);
        wait_full_size_datagram(app, db);

        switch_to(&mut b, &old);
        wait_until("the downgrade is known", || protection_reason(&a, &b) == "old-version");
        exchange(&client, &server);
        assert_eq!(on_wire(&a, app, db), "standard");
    }
}
