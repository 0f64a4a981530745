//! Addresses that move between containers, and containers that are routers (`attach --allow-address`).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use vxmesh::api::Endpoint;

use support::frames::{ARP, BROADCAST, IPV6, Mac, arp_reply, ethernet, icmpv6, ipv6};
use support::lab::{Family, Pair, one_host};
use support::netns::Netns;
use support::raw::PacketSocket;
use support::{root, wait_until};

const SHARED: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 100);
const SHARED_V6: Ipv6Addr = Ipv6Addr::new(0xfd01, 0, 0, 0, 0, 0, 0, 0x100);
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// A container that may have the shared addresses.
struct Member {
    ns: Netns,
    mac: Mac,
}

impl Member {
    fn new(label: &str, attach: impl FnOnce(&Netns, &str) -> Endpoint) -> Member {
        let ns = Netns::new(label);
        let allowed = format!("--allow-address {SHARED} --allow-address {SHARED_V6}");
        let text = attach(&ns, &allowed).mac.to_string();
        let bytes: Vec<u8> = text.split(':').map(|b| u8::from_str_radix(b, 16).unwrap()).collect();
        Member { ns, mac: bytes.try_into().unwrap() }
    }

    /// Takes the addresses, and tells all neighbors, as keepalived does.
    fn take(&self) {
        self.ns.address(&format!("{SHARED}/32"), "eth0");
        self.ns.address(&format!("{SHARED_V6}/128"), "eth0");
        let arp = arp_reply(self.mac, SHARED, self.mac, SHARED);
        let override_flag = 0x20;
        let own = [&[2, 1][..], &self.mac].concat();
        let body = [&[override_flag, 0, 0, 0][..], &SHARED_V6.octets(), &own].concat();
        let nd = ipv6(SHARED_V6, ALL_NODES, 58, &icmpv6(SHARED_V6, ALL_NODES, 136, &body));
        let socket = PacketSocket::open(&self.ns, "eth0");
        socket.send(&ethernet(BROADCAST, self.mac, ARP, &arp));
        socket.send(&ethernet([0x33, 0x33, 0, 0, 0, 1], self.mac, IPV6, &nd));
    }

    fn release(&self) {
        self.ns.ip(&format!("addr del {SHARED}/32 dev eth0"));
        self.ns.ip(&format!("addr del {SHARED_V6}/128 dev eth0"));
    }
}

#[test]
fn an_address_moves_between_containers_of_two_hosts() {
    need!(root());
    let mut hosts = Pair::start(Family::V4, &[], &[]);
    hosts.create("red", 4400, "--subnet 10.1.0.0/24 --subnet 10.2.0.0/24 --subnet fd01::/64");
    let one = Member::new("one", |ns, allowed| hosts.on_a("red", ns, allowed));
    let two = Member::new("two", |ns, allowed| hosts.on_b("red", ns, allowed));
    // One client has the address as its neighbor, and one reaches it through the gateway.
    let (near, far) = (Netns::new("near"), Netns::new("far"));
    hosts.on_a("red", &near, "");
    hosts.on_b("red", &far, "--ip 10.2.0.9");
    let shared: [IpAddr; 2] = [SHARED.into(), SHARED_V6.into()];
    for (before, now) in [(&two, &one), (&one, &two), (&two, &one)] {
        if before.ns.ip("addr show").contains("10.1.0.100/32") {
            before.release();
        }
        now.take();
        for ip in shared {
            near.ping(ip);
            far.ping(ip);
        }
        // A program of the host, and the container itself with this address.
        hosts.a.ns.ping(SHARED);
        now.ns.run(&format!("ping -c 1 -W 5 -I {SHARED} 10.2.0.9"));
    }
    // The next daemon asks who has the address.
    hosts.b.kill_9();
    hosts.b.start_again();
    hosts.b.ns.ping(SHARED);
    far.ping(SHARED);
}

#[test]
fn a_network_behind_a_container_is_reached_through_it() {
    need!(root());
    let hosts = Pair::start(Family::V4, &[], &[]);
    hosts.create("red", 4400, "--subnet 10.1.0.0/24");
    let (router, client) = (Netns::new("router"), Netns::new("client"));
    router.ip("addr add 172.16.5.1/24 dev lo");
    hosts.on_a("red", &router, "--allow-address 172.16.0.0/16");
    let client_ip = hosts.on_b("red", &client, "").addresses[0].addr();
    client.ping(Ipv4Addr::new(172, 16, 5, 1));
    router.run(&format!("ping -c 1 -W 5 -I 172.16.5.1 {client_ip}"));
}

#[test]
fn an_address_that_is_not_allowed_is_an_event() {
    need!(root());
    let host = one_host();
    host.ok("network create red --subnet 10.1.0.0/24");
    let (container, other) = (Netns::new("one"), Netns::new("two"));
    let endpoint = host.attach("red", &container, "");
    let to = host.attach("red", &other, "").addresses[0].addr();
    container.address(&format!("{SHARED}/32"), "eth0");
    container.try_run(&format!("ping -c 1 -W 1 -I {SHARED} {to}"));
    wait_until("the event names the option", || {
        let events = host.ok("events");
        let line = events.lines().find(|line| line.contains("attach --allow-address"));
        line.is_some_and(|line| line.contains(&endpoint.name) && line.contains(&format!("address={SHARED}")))
    });
}
