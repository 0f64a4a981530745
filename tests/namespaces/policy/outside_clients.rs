//! Ingress rules, and the clients of published ports in both address families.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};

use ipnet::IpNet;
use serde_json::json;

use crate::edge::basics::{AddressMirror, EgressLab, OUTSIDE, PORT, see, see_udp, v6};
use support::host::Host;
use support::lab::{UNDERLAY, wait_network};
use support::netns::Netns;
use support::{SHORT_WAIT, holds_within, resumed, root, wait_until};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Place {
    Internet,
    Lan,
    Loopback,
}

impl Place {
    /// The IPv4 and IPv6 address of a host, or of [`OUTSIDE`].
    fn addresses(self, number: u8) -> [IpAddr; 2] {
        let texts = match self {
            Place::Internet => [format!("192.0.2.{number}"), v6(number).to_string()],
            Place::Lan => [format!("192.168.1.{number}"), format!("fd99::{number}")],
            Place::Loopback => ["127.0.0.1".to_owned(), "::1".to_owned()],
        };
        texts.map(|text| text.parse().unwrap())
    }
}

/// Two hosts and a client, each with a public and a private address in both families.
fn dual_stack_hosts() -> EgressLab<2> {
    let lab = EgressLab::<2>::new();
    for (ns, number) in [(&lab.hosts[0].ns, 1), (&lab.hosts[1].ns, 2), (&lab.outside, OUTSIDE)] {
        let [public_ipv4, _] = Place::Internet.addresses(number);
        let [ipv4, ipv6] = Place::Lan.addresses(number);
        for address in [format!("{public_ipv4}/24"), format!("{ipv4}/24"), format!("{ipv6}/64")] {
            ns.address(&address, UNDERLAY);
        }
    }
    lab
}

/// A service with one backend on the first host, on a network of its own.
struct Site {
    name: &'static str,
    port: u16,
    /// Whether it has IPv4, and IPv6.
    families: [bool; 2],
    _mirror: AddressMirror,
    _backend: Netns,
}

impl Site {
    fn start(lab: &EgressLab<2>, name: &'static str, port: u16, subnets: &[&str]) -> Site {
        let host = &lab.hosts[0];
        host.ok(&format!("network create {name}-net --subnet {}", subnets.join(" --subnet ")));
        wait_network(&format!("{name}-net"), &lab.hosts.each_ref());
        host.ok(&format!("service create {name} --network {name}-net -p {port}:{PORT} -p {port}:{PORT}/udp"));

        let backend = Netns::new("box");
        host.attach(&format!("{name}-net"), &backend, &format!("--service {name}"));
        let families = ['.', ':'].map(|sign| subnets.iter().any(|subnet| subnet.contains(sign)));
        Site { name, port, families, _mirror: AddressMirror::start(&backend), _backend: backend }
    }
}

fn check(host: &Host, subject: &str, client: IpAddr, protocol: &str) -> (bool, String) {
    let target = format!("{}/{protocol}", SocketAddr::new(client, PORT));
    let request = json!({ "subject": subject, "target": target, "direction": "ingress" });
    let answer = host.api("POST", "/v1/policy/check", &request);
    (answer.body["allowed"] == true, answer.body["reason"].to_string())
}

/// An action and a target.
type IngressRule = Option<(&'static str, &'static str)>;

fn admits(rule: IngressRule, place: Place, client: IpAddr) -> bool {
    let Some((action, target)) = rule else { return true };
    let matches = match target {
        "internet" => place == Place::Internet,
        "private" => place != Place::Internet,
        subnet => subnet.parse::<IpNet>().unwrap().contains(&client),
    };
    matches == (action == "allow")
}

/// One client of a site, at one host.
struct Visit<'a> {
    site: &'a Site,
    place: Place,
    host: &'a Host,
    from: &'a Netns,
    /// In both families.
    clients: [IpAddr; 2],
    servers: [SocketAddr; 2],
}

impl Visit<'_> {
    fn describe(&self, family: usize, protocol: &str) -> String {
        format!("{}: {} to {}/{protocol}", self.site.name, self.clients[family], self.servers[family])
    }

    fn tcp_faults(&self, rule: IngressRule, faults: &mut Vec<String>) {
        let outcomes = self.servers.map(|server| see(self.from, server).map_err(|e| e.kind()));
        let is_admitted = self.clients.map(|client| admits(rule, self.place, client));

        for family in 0..2 {
            let what = format!("{} gets {:?}", self.describe(family, "tcp"), outcomes[family]);
            let (is_allowed, reason) = check(self.host, self.site.name, self.clients[family], "tcp");
            if outcomes[family].is_ok() != is_allowed {
                faults.push(format!("{what}, but the check says {reason}"));
            }
            if is_allowed && !is_admitted[family] {
                faults.push(format!("{what}, against the rule"));
            }

            // As curl does, the client tries its other family only after a refusal.
            let falls_back = outcomes[family] == Err(ErrorKind::ConnectionRefused);
            let gets_in = outcomes[family].is_ok() || falls_back && outcomes[1 - family].is_ok();
            let must_get_in = (0..2).all(|family| is_admitted[family] || !self.site.families[family]);
            if must_get_in && !gets_in {
                faults.push(format!("{what}, and so stays out"));
            }
        }
    }
}

/// The refused datagrams leave first, so they would be answered by the time that the allowed ones are.
fn udp_faults(visits: &[Visit], faults: &mut Vec<String>) {
    let mut calls = Vec::new();
    for visit in visits {
        for family in 0..2 {
            let (is_allowed, _) = check(visit.host, visit.site.name, visit.clients[family], "udp");
            calls.push((is_allowed, visit, family));
        }
    }
    calls.sort_by_key(|(is_allowed, ..)| *is_allowed);

    let mut refused = Vec::new();
    for (is_allowed, visit, family) in calls {
        if !is_allowed {
            let socket = visit.from.enter(|| UdpSocket::bind((visit.clients[family], 0)).unwrap());
            socket.send_to(b"?", visit.servers[family]).unwrap();
            refused.push((socket, visit.describe(family, "udp")));
        } else if let Err(e) = see_udp(visit.from, visit.servers[family]) {
            return faults.push(format!("{} is allowed, but gets {e}", visit.describe(family, "udp")));
        }
    }

    for (socket, what) in refused {
        socket.set_nonblocking(true).unwrap();
        if socket.recv(&mut [0; 100]).is_ok() {
            faults.push(format!("{what} gets in, but the check refuses it"));
        }
    }
}

#[test]
fn a_rule_holds_for_every_client_and_keeps_no_allowed_one_out() {
    need!(root());
    let lab = dual_stack_hosts();
    let sites = [
        Site::start(&lab, "four", 8004, &["10.1.0.0/24"]),
        Site::start(&lab, "six", 8006, &["fd02::/64"]),
        Site::start(&lab, "both", 8010, &["10.3.0.0/24", "fd03::/64"]),
    ];
    let mut visits = Vec::new();
    for site in &sites {
        for place in [Place::Internet, Place::Lan, Place::Loopback] {
            for (number, host) in (1..).zip(&lab.hosts) {
                let from = if place == Place::Loopback { &host.ns } else { &lab.outside };
                let servers = place.addresses(number).map(|ip| SocketAddr::new(ip, site.port));
                visits.push(Visit { site, place, host, from, clients: place.addresses(OUTSIDE), servers });
            }
        }
    }

    let targets = ["internet", "private", "192.168.1.0/24", "fd99::/64"];
    let rules = targets.into_iter().flat_map(|target| [Some(("allow", target)), Some(("deny", target))]);
    for rule in [None].into_iter().chain(rules) {
        let change_rule = |command: &str| {
            let Some((_, target)) = rule else { return };
            for site in &sites {
                lab.hosts[0].ok(&format!("policy {command} --ingress {} {target}", site.name));
            }
        };
        change_rule(rule.unwrap_or_default().0);

        let mut faults = Vec::new();
        let holds = holds_within(SHORT_WAIT, || {
            faults.clear();
            visits.iter().for_each(|visit| visit.tcp_faults(rule, &mut faults));
            udp_faults(&visits, &mut faults);
            faults.is_empty()
        });
        assert!(holds, "{rule:?}:\n{}", faults.join("\n"));
        change_rule("rm");
    }
}

fn notes(host: &Host) -> String {
    host.api("GET", "/v1/status", &json!(null)).body["notes"].to_string()
}

/// Both ends of a TCP connection through a published port.
struct Connection {
    client: TcpStream,
    server: TcpStream,
}

impl Connection {
    fn open(from: &Netns, to: SocketAddr, listener: &TcpListener) -> Connection {
        let mut connected = None;
        wait_until(&format!("{to} is open"), || {
            connected = from.enter(|| TcpStream::connect(to)).ok();
            connected.is_some()
        });
        let (client, (server, _)) = (connected.unwrap(), listener.accept().unwrap());
        for end in [&client, &server] {
            end.set_read_timeout(Some(SHORT_WAIT)).unwrap();
        }
        Connection { client, server }
    }

    fn assert_works(&mut self) {
        self.client.write_all(b"?").unwrap();
        self.server.read_exact(&mut [0]).unwrap();
    }

    fn assert_is_reset(&mut self) {
        for end in [&mut self.client, &mut self.server] {
            assert_eq!(resumed(|| end.read(&mut [0])).map_err(|e| e.kind()), Err(ErrorKind::ConnectionReset));
        }
    }
}

#[test]
fn a_rule_that_closes_a_family_ends_its_flows_and_no_others() {
    need!(root());
    let mut lab = dual_stack_hosts();
    lab.hosts[0].ok("network create red --subnet 10.1.0.0/24");
    wait_network("red", &lab.hosts.each_ref());
    let container = lab.container(0, "--publish 8080:81 --publish 8080:81/udp");
    let listener = container.bind(|| TcpListener::bind("0.0.0.0:81"));
    let udp_server = container.bind(|| UdpSocket::bind("0.0.0.0:81"));
    udp_server.set_read_timeout(Some(SHORT_WAIT)).unwrap();
    let at = |place: Place, number, family: usize| SocketAddr::new(place.addresses(number)[family], 8080);

    let mut of_ipv6 = [1, 2].map(|number| Connection::open(&lab.outside, at(Place::Internet, number, 1), &listener));
    let mut of_ipv4 = Connection::open(&lab.outside, at(Place::Lan, 2, 0), &listener);
    let mut of_localhost = Connection::open(&lab.hosts[0].ns, at(Place::Loopback, 1, 1), &listener);
    let udp_clients = [at(Place::Internet, 2, 1), at(Place::Lan, 2, 0)].map(|to| {
        let socket = lab.outside.bind(|| UdpSocket::bind("[::]:0"));
        socket.set_read_timeout(Some(SHORT_WAIT)).unwrap();
        socket.send_to(b"?", to).unwrap();
        (socket, resumed(|| udp_server.recv_from(&mut [0])).unwrap().1)
    });
    // The next daemon knows the clients only from the edge process.
    lab.hosts[1].terminate();
    lab.hosts[1].restart();
    of_ipv6.iter_mut().for_each(Connection::assert_works);

    lab.hosts[0].ok(&format!("policy deny --ingress {} internet", container.name()));

    of_ipv6.iter_mut().for_each(Connection::assert_is_reset);
    of_ipv4.assert_works();
    of_localhost.assert_works();
    for (_, seen_as) in &udp_clients {
        udp_server.send_to(b"!", seen_as).unwrap();
    }
    let [(udp_of_ipv6, _), (udp_of_ipv4, _)] = &udp_clients;
    resumed(|| udp_of_ipv4.recv(&mut [0])).unwrap();
    udp_of_ipv6.set_nonblocking(true).unwrap();
    assert_eq!(udp_of_ipv6.recv(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
}

#[test]
fn status_explain_and_check_say_what_becomes_of_the_other_family() {
    need!(root());
    let lab = dual_stack_hosts();
    let [host, other] = &lab.hosts;
    host.ok("network create red --subnet 10.1.0.0/24");
    host.ok("service create web --network red --publish 8080:80");
    host.ok("service create mail --network red --publish 0.0.0.0:8025:80");
    host.ok("service create vpn --network red --publish [fd99::1]:9000:80");
    let containers = ["web", "mail", "vpn"].map(|service| lab.container(0, &format!("--service {service}")));
    let _mirrors = containers.each_ref().map(AddressMirror::start);
    let has_note = |part: &str| lab.hosts.iter().all(|host| notes(host).contains(part));

    host.ok("policy deny --ingress network:red internet");
    wait_until("a note names the closed family", || has_note("ports of service web are closed to IPv6 clients"));
    assert!(host.problems().is_empty(), "{:?}", host.problems());

    let explained = host.ok("explain --from-outside :8080 --format json");
    assert!(explained.contains("closed to IPv6 clients"), "{explained}");
    let explained = host.try_line("explain --from-outside [fd99::2]:8080 --format json");
    assert!(!explained.ok() && explained.out.contains("use a dual-stack network"), "{explained:?}");
    let [private_ipv4, private_ipv6] = Place::Lan.addresses(OUTSIDE);
    let (is_allowed, reason) = check(other, "web", private_ipv6, "tcp");
    assert!(!is_allowed && reason.contains("closed to IPv6 clients"), "{reason}");
    assert!(check(other, "web", private_ipv4, "tcp").0);

    // The socket at a private address stays open, but not for a client on the internet who finds a way there.
    let vpn = "[fd99::1]:9000".parse::<SocketAddr>().unwrap();
    assert!(see(&lab.outside, vpn).is_ok() && check(other, "vpn", private_ipv6, "tcp").0);
    lab.outside.ip(&format!("route add fd99::1 dev {UNDERLAY} src {}", v6(OUTSIDE)));
    assert!(see(&lab.outside, vpn).is_err());

    host.ok("policy allow --ingress vpn fd99::/64");
    wait_until("a port without a socket is a problem", || {
        host.has_problem("port_closed_by_rules", &["service vpn", "IPv6"])
    });
    assert!(other.problems().is_empty(), "{:?}", other.problems());

    host.ok("service update vpn --publish-add 0.0.0.0:9000:80");
    wait_until("the same number at another address is enough", || host.problems().is_empty());

    // A host whose clients all have IPv6 loses the whole port. A bridge for containers has no clients, by any name.
    other.ns.ip("link add br-shop up type bridge");
    other.ns.ip("link add veth1 master br-shop up type veth peer name container1");
    other.ns.address("172.18.0.1/16", "br-shop");
    other.ns.ip(&format!("address flush dev {UNDERLAY} to 0.0.0.0/0"));
    wait_until("a host without IPv4 has a problem", || other.has_problem("port_closed_by_rules", &["service web"]));

    // A host may have its LAN on a bridge. A tunnel stands for the network card.
    other.ns.ip("link add vmbr0 up type bridge");
    other.ns.ip("link add card master vmbr0 type vxlan id 7 dstport 4999");
    other.ns.address("192.168.7.2/24", "vmbr0");
    wait_until("the LAN has a way in", || !other.has_problem("port_closed_by_rules", &[]));
}
