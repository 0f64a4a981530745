//! Who passes for a private address: the LAN does, also by IPv6, and no client on the internet.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};

use serde_json::{Value, json};

use crate::edge::basics::{AddressMirror, EgressLab, OUTSIDE, PORT, addresses, see, see_udp, v6};
use support::host::Host;
use support::lab::{UNDERLAY, wait_network};
use support::netns::Netns;
use support::{root, wait_until};

/// Two hosts at home, whose LAN has private IPv4 addresses and global IPv6 addresses.
struct Home {
    lab: EgressLab<2>,
    /// Behind the home's router, which is `lab.outside`.
    stranger: Netns,
}

const STRANGER_IPV4: &str = "198.51.100.9";
const STRANGER_IPV6: &str = "2001:db8:1:2::7";
const STRANGERS_STAND_IN: &str = "192.88.99.76";

impl Home {
    fn new() -> Home {
        let lab = EgressLab::<2>::new();
        let (router, stranger) = (&lab.outside, Netns::new("far"));
        router.ip(&format!("link add wan up type veth peer name eth0 netns {}", stranger.name()));
        router.address("198.51.100.1/24", "wan");
        router.address("2001:db8:1:2::1/64", "wan");
        router.run("sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1");

        stranger.ip("link set eth0 up");
        stranger.address(&format!("{STRANGER_IPV4}/24"), "eth0");
        stranger.address(&format!("{STRANGER_IPV6}/64"), "eth0");
        stranger.ip("route add default via 198.51.100.1");
        stranger.ip("route add default via 2001:db8:1:2::1");
        for host in &lab.hosts {
            for gateway in addresses(OUTSIDE) {
                host.ns.ip(&format!("route add default via {gateway} dev {UNDERLAY}"));
            }
        }
        Home { lab, stranger }
    }

    /// A container on the first host, whose mirror is published at port 8080.
    fn publish(&self, subnet: &str) -> (Netns, AddressMirror) {
        self.lab.hosts[0].ok(&format!("network create red --subnet {subnet}"));
        wait_network("red", &self.lab.hosts.each_ref());
        let container = self.lab.container(0, &format!("--publish 8080:{PORT} --publish 8080:{PORT}/udp"));
        let mirror = AddressMirror::start(&container);
        (container, mirror)
    }
}

fn wait_seen_as(client: &Netns, host: IpAddr, expected: &str) {
    let expected: IpAddr = expected.parse().unwrap();
    for call in [see, see_udp] {
        wait_until(&format!("{} appears through {host} as {expected}", client.name()), || {
            call(client, SocketAddr::new(host, 8080)).is_ok_and(|(_, seen)| seen.ip() == expected)
        });
    }
}

/// The name that `flows` gives to a client that the container has seen at this socket.
fn name_in_flows(host: &Host, seen: SocketAddr) -> Option<Value> {
    let list = host.api("GET", "/v1/flows", &json!(null)).body;
    let mut flows = list["flows"].as_array().unwrap().iter();
    let flow = flows.find(|it| it["IP"]["source"] == json!(seen.ip()) && it["l4"]["TCP"]["source_port"] == seen.port());
    flow.map(|flow| flow["source"]["name"].clone())
}

#[test]
fn an_ipv6_stranger_has_a_public_stand_in_and_a_neighbour_is_the_gateway() {
    need!(root());
    let home = Home::new();
    let [host, other] = &home.lab.hosts;
    let (container, _mirror) = home.publish("10.1.0.0/24");

    for number in [1, 2] {
        wait_seen_as(&home.stranger, v6(number), STRANGERS_STAND_IN);
        wait_seen_as(&home.lab.outside, v6(number), "10.1.0.1");
    }
    wait_seen_as(&host.ns, "::1".parse().unwrap(), "10.1.0.1");

    for (number, entered, bystander) in [(1, host, other), (2, other, host)] {
        let (_, seen) = see(&home.stranger, SocketAddr::new(v6(number), 8080)).unwrap();
        wait_until("flows has the real address", || name_in_flows(entered, seen) == Some(json!(STRANGER_IPV6)));
        wait_until("others have the stand-in", || name_in_flows(bystander, seen) == Some(json!(STRANGERS_STAND_IN)));
    }

    home.lab.outside.address(&format!("{STRANGERS_STAND_IN}/32"), "lo");
    let _squatter = AddressMirror::start(&home.lab.outside);
    let to_stand_in = SocketAddr::new(STRANGERS_STAND_IN.parse().unwrap(), PORT);
    see(&host.ns, to_stand_in).unwrap();
    assert_ne!(see(&container, to_stand_in).unwrap_err().kind(), ErrorKind::TimedOut);

    // These rules leave IPv6 open, and would refuse the stand-in.
    host.ok(&format!("policy allow --ingress {} private ::/0", container.name()));
    for number in [1, 2] {
        wait_seen_as(&home.stranger, v6(number), "10.1.0.1");
    }
}

/// The mirror's UDP socket has no address, so the route chooses the source of its replies.
#[test]
fn a_stand_in_is_answered_on_a_network_without_the_default_route() {
    need!(root());
    let of_ipv4_client = format!("64:ff9b::{STRANGER_IPV4}");
    for (subnets, clients_family, stand_in) in
        [(["10.1.0.0/24", "10.2.0.0/24"], 1, STRANGERS_STAND_IN), (["fd01::/64", "fd02::/64"], 0, &of_ipv4_client)]
    {
        let home = Home::new();
        let (host, container) = (&home.lab.hosts[0], Netns::new("box"));
        let rules = || ["ip -4 rule", "ip -6 rule"].map(|line| container.try_run(line).out);
        let before = rules();
        if before.iter().any(String::is_empty) {
            return support::skip("the kernel has no policy routing");
        }

        for (network, subnet) in ["first", "second"].into_iter().zip(subnets) {
            host.ok(&format!("network create {network} --subnet {subnet}"));
            wait_network(network, &home.lab.hosts.each_ref());
        }
        host.attach("first", &container, "");
        let ports = format!("--publish 8080:{PORT} --publish 8080:{PORT}/udp");
        host.ok(&format!("attach second --netns {} --name second {ports}", container.name()));
        let _mirror = AddressMirror::start(&container);

        for number in [1, 2] {
            wait_seen_as(&home.stranger, addresses(number)[clients_family], stand_in);
        }
        host.ok("detach second --drain 0");
        assert_eq!(rules(), before);
    }
}

#[test]
fn an_ipv4_stranger_has_its_address_in_the_prefix_of_nat64() {
    need!(root());
    let home = Home::new();
    let _server = home.publish("fd01::/64");

    for number in [1, 2] {
        let [host, _] = addresses(number);
        wait_seen_as(&home.stranger, host, &format!("64:ff9b::{STRANGER_IPV4}"));
        wait_seen_as(&home.lab.outside, host, "fd01::1");
    }
}

#[test]
fn the_lan_is_private_by_its_ipv6_addresses_too() {
    need!(root());
    let home = Home::new();
    let host = &home.lab.hosts[0];
    home.lab.network("");
    let container = home.lab.container(0, "");
    let _mirrors = [&home.lab.outside, &home.stranger].map(AddressMirror::start);
    let [nas, site] = [v6(OUTSIDE), STRANGER_IPV6.parse().unwrap()].map(|ip| SocketAddr::new(ip, PORT));
    let wait_reaches_only = |open: SocketAddr, closed: SocketAddr| {
        wait_until(&format!("{open} is open, and {closed} closed"), || {
            see(&container, open).is_ok() && see(&container, closed).is_err()
        });
        // The second host has no container, and so knows the LAN only from the first.
        for asked in &home.lab.hosts {
            let check = |to: SocketAddr| asked.try_line(&format!("policy check {} {to}", container.name())).ok();
            wait_until("the check agrees", || check(open) && !check(closed));
        }
    };

    host.ok(&format!("policy allow {} private", container.name()));
    wait_reaches_only(nas, site);

    host.ok(&format!("policy allow {} internet", container.name()));
    host.ok(&format!("policy rm {} private", container.name()));
    wait_reaches_only(site, nas);

    // A rented server shares its subnet with strangers.
    host.ns.address("192.0.2.1/24", UNDERLAY);
    wait_until("the subnet is the internet's", || see(&container, nas).is_ok());
}
