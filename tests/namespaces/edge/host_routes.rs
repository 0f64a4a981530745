//! The host's routes to containers: who may use them, and what they must not hide.

use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use ipnet::IpNet;

use crate::edge::basics::{AddressMirror, EgressLab, PORT, addresses, see};
use support::cluster::wait_settled;
use support::fabric::Fabric;
use support::host::{Host, with_resolver};
use support::lab::{UNDERLAY, one_host};
use support::netns::{Netns, cable};
use support::problems::{wait_named, wait_over};
use support::{root, tool, wait_until};

fn addresses_of(host: &Host, container: &Netns) -> Vec<IpAddr> {
    host.endpoint(container.name()).addresses.iter().map(IpNet::addr).collect()
}

fn is_routed_to_containers(host: &Host, to: &str) -> bool {
    host.ns.try_run(&format!("ip route get {to}")).out.contains("vxmesh0")
}

/// Sends a ping with the highest TTL, a SYN and a datagram. The switch must drop each.
fn assert_shut_out(host: &Host, from: &Netns, to: IpAddr) {
    let at = SocketAddr::new(to, PORT);
    let any: IpAddr = if to.is_ipv4() { [0; 4].into() } else { [0; 16].into() };
    let attempts: [&(dyn Fn() + Sync); 3] = [
        &|| assert!(!from.ping_says(to, "-t 255 -W 0.1").contains("bytes from")),
        &|| assert!(TcpStream::connect_timeout(&at, Duration::from_millis(100)).is_err()),
        &|| assert_eq!(UdpSocket::bind((any, 0)).unwrap().send_to(b"?", at).unwrap(), 1),
    ];
    for attempt in attempts {
        let before = host.drops("host-forwarded");
        wait_until(&format!("a packet from {} to {to} is dropped", from.name()), || {
            from.enter(attempt);
            host.drops("host-forwarded") > before
        });
    }
}

#[test]
fn a_host_that_forwards_lets_nobody_else_into_a_network() {
    need!(root());
    need!(tool("nft"));
    let lab = EgressLab::<1>::new();
    lab.network("");
    let host = &lab.hosts[0];
    let container = lab.container(0, "");
    let _mirror = AddressMirror::start(&container);
    host.ns.run("sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1");
    // A machine of the LAN that sets a route, and a container behind a masquerading bridge, as with docker0.
    for (net, via) in ["10.1.0.0/24", "fd01::/64"].iter().zip(addresses(1)) {
        lab.outside.ip(&format!("route add {net} via {via}"));
    }
    let bridged = Netns::new("bridged");
    cable(&host.ns, &bridged, "docker0");
    for (gateway, own, len) in [("172.17.0.1", "172.17.0.2", 16), ("fd17::1", "fd17::2", 64)] {
        host.ns.address(&format!("{gateway}/{len}"), "docker0");
        bridged.address(&format!("{own}/{len}"), "docker0");
        bridged.ip(&format!("route add default via {gateway}"));
    }
    host.ns.run("nft add table inet nat");
    host.ns.run("nft add chain inet nat post { type nat hook postrouting priority 100 ; }");
    host.ns.run("nft add rule inet nat post iifname docker0 masquerade");

    for to in addresses_of(host, &container) {
        wait_until("the host is let in", || see(&host.ns, SocketAddr::new(to, PORT)).is_ok());
        assert_shut_out(host, &lab.outside, to);
        assert_shut_out(host, &bridged, to);
    }
}

#[test]
fn programs_of_the_host_get_in_with_any_ttl_and_source() {
    need!(root());
    let lab = EgressLab::<1>::new();
    lab.network("");
    let host = &lab.hosts[0];
    let container = lab.container(0, "");
    let rules = || [4, 6].map(|family| host.ns.ip(&format!("-{family} rule")).matches("4789").count());
    for (to, own) in addresses_of(host, &container).into_iter().zip(addresses(1)) {
        host.ns.ping(to);
        for options in ["-t 1".to_owned(), format!("-I {own}"), format!("-t 9 -I {own}")] {
            wait_until(&format!("ping {options} {to} is answered"), || {
                host.ns.ping_says(to, &format!("-W 1 {options}")).contains("bytes from")
            });
        }
    }
    assert_eq!(rules(), [1, 1]);

    // systemd-networkd removes rules that it does not know.
    host.ns.ip("rule del table 4789");
    wait_until("the rule is back", || rules() == [1, 1]);
    host.ok(&format!("detach {}", container.name()));
    wait_until("the rules go with the interface", || rules() == [0, 0]);
}

/// An earlier rule for the main table has the effect of a kernel without policy routing.
#[test]
fn the_main_table_alone_lets_the_host_in_also_with_the_routes_of_0_2() {
    need!(root());
    let mut lab = EgressLab::<1>::new();
    lab.network("");
    let container = lab.container(0, "");
    let host = &mut lab.hosts[0];
    let all = addresses_of(host, &container);
    all.iter().for_each(|to| host.ns.ping(*to));
    host.terminate();
    for family in [4, 6] {
        host.ns.ip(&format!("-{family} rule add priority 100 table main"));
    }
    host.ns.ip("route replace 10.1.0.0/24 via 192.0.0.9 dev vxmesh0 onlink");
    host.ns.ip("route replace fd01::/64 via fe80::1 dev vxmesh0 onlink");
    host.restart();
    all.iter().for_each(|to| host.ns.ping(*to));
}

/// A host whose DNS server is at 10.0.0.2, behind its default route.
fn in_a_vpc(fabric: &Fabric, number: u8) -> (Host, tempfile::TempDir) {
    let (files, program) = with_resolver("10.0.0.2");
    let ns = fabric.plug(number);
    ns.ip("route add default via 10.99.0.254");
    (Host::start_program(&program, ns, Fabric::vtep(number), &[], None), files)
}

fn subnet_of(host: &Host, network: &str) -> String {
    let shown = host.api("GET", &format!("/v1/networks/{network}"), &serde_json::Value::Null);
    shown.body["IPAM"]["Config"][0]["Subnet"].as_str().unwrap().to_owned()
}

#[test]
fn an_automatic_subnet_keeps_away_from_what_any_member_depends_on() {
    need!(root());
    let fabric = Fabric::new();
    let (first, _files) = in_a_vpc(&fabric, 1);
    first.ns.ip(&format!("route add 192.168.7.0/24 via 10.1.200.1 dev {UNDERLAY} onlink"));
    first.ns.address("10.2.200.7/24", UNDERLAY);
    first.ok("network create own");
    assert_eq!(subnet_of(&first, "own"), "10.3.0.0/24");

    let second = fabric.host(2);
    second.join(&first);
    wait_settled(&[&first, &second]);
    // A host that answers too late is not waited for, as a busy machine may show.
    wait_until("another member keeps away, too", || {
        second.ok("network create other");
        let subnet: IpNet = subnet_of(&second, "other").parse().unwrap();
        second.ok("network rm other");
        subnet.addr() >= IpAddr::from([10, 3, 0, 0])
    });
}

#[test]
fn a_small_default_pool_still_gives_subnets_beside_the_resolver() {
    need!(root());
    let fabric = Fabric::new();
    let (host, _files) = in_a_vpc(&fabric, 1);
    host.ok("cluster init --default-addr-pool 10.0.0.0/20 --default-addr-pool-mask-length 26");
    host.ok("network create blue");
    assert_eq!(subnet_of(&host, "blue"), "10.0.1.0/26");
}

#[test]
fn a_chosen_subnet_gets_no_route_that_would_hide_the_resolver() {
    need!(root());
    let fabric = Fabric::new();
    let (host, _files) = in_a_vpc(&fabric, 1);
    host.ok("network create blue --subnet 10.0.0.0/24");
    let container = Netns::new("box");
    host.attach("blue", &container, "--ip 10.0.0.2");
    let problem = wait_named(&host, "host_route_left_out", &["10.0.0.0/24", "DNS server 10.0.0.2"]);
    assert!(!is_routed_to_containers(&host, "10.0.0.2"));

    // The host's resolver is this container, as with Pi-hole.
    let _server = container.bind(|| UdpSocket::bind("0.0.0.0:53"));
    wait_over(&host, &problem);
    assert!(is_routed_to_containers(&host, "10.0.0.2"));
}

#[test]
fn a_route_goes_when_it_would_hide_a_vtep() {
    need!(root());
    let fabric = Fabric::new();
    let (host, _files) = in_a_vpc(&fabric, 1);
    host.ok("network create blue --subnet 10.7.0.0/24");
    host.ok("network create red --subnet 10.8.0.0/24");
    let container = Netns::new("box");
    host.attach("blue", &container, "");
    wait_until("the route is there", || is_routed_to_containers(&host, "10.7.0.77"));
    host.ok("vtep add red 10.7.0.77");
    wait_named(&host, "host_route_left_out", &["VTEP 10.7.0.77"]);
    assert!(!is_routed_to_containers(&host, "10.7.0.77"));
}

#[test]
fn the_halves_of_a_vpn_are_default_routes_and_a_private_range_is_none() {
    need!(root());
    let host = one_host();
    host.ns.ip("link add vpn0 up type veth peer name vpn1");
    host.ns.ip("link set vpn1 up");
    for route in ["0.0.0.0/1", "128.0.0.0/1", "::/1", "8000::/1", "fc00::/7", "172.16.0.0/12"] {
        host.ns.ip(&format!("route add {route} dev vpn0"));
    }

    host.ok("network create chosen");
    host.ok("network create given --subnet 192.168.9.0/24 --subnet fd00:9::/64");
    host.ok("network update given --subnet 192.168.10.0/24");

    let container = Netns::new("box");
    host.attach("given", &container, "");
    for to in addresses_of(&host, &container) {
        host.ns.ping(to);
    }

    let refused = host.try_line("network create private --subnet 172.16.9.0/24");
    assert!(refused.err.contains("overlaps this host's route to 172.16.0.0/12"), "{}", refused.err);
}

#[test]
fn the_refusal_of_a_subnet_of_dockers_bridge_names_the_bridge_and_the_remedy() {
    need!(root());
    let host = one_host();
    host.ns.ip("link add docker_gwbridge type veth peer name port");
    host.ns.ip("address add 172.18.0.1/16 dev docker_gwbridge");
    host.ns.ip("link set docker_gwbridge up");
    host.ok("network create shop");

    for command in ["network create video", "network update shop"] {
        let refusal = host.try_line(&format!("{command} --subnet 172.18.5.0/24")).err;
        assert!(refusal.contains("overlaps 172.18.0.0/16 of Docker's bridge docker_gwbridge"), "{refusal}");
        assert!(refusal.contains("`docker network rm docker_gwbridge`"), "{refusal}");
    }
}

#[test]
fn a_vpn_with_a_table_of_its_own_gets_only_the_subnets_that_it_names() {
    need!(root());
    let (host, container) = (one_host(), Netns::new("box"));
    host.ok("network create blue --subnet 10.1.0.0/24 --subnet fd01::/64");
    host.attach("blue", &container, "--ip 10.1.0.9 --ip fd01::9");
    wait_until("the host has its route", || is_routed_to_containers(&host, "10.1.0.9"));
    let own_rules = || [4, 6].map(|family| host.ns.ip(&format!("-{family} rule show table 4789")));

    // As `tailscale set --exit-node` does.
    host.ns.ip("link add vpn0 up type veth peer name vpn1");
    host.ns.ip("link set vpn1 up");
    for family in [4, 6] {
        host.ns.ip(&format!("-{family} route add default dev vpn0 table 52"));
        host.ns.ip(&format!("-{family} rule add priority 5270 table 52"));
    }
    for to in addresses_of(&host, &container) {
        host.ns.ping(to);
    }
    wait_until("each rule has moved", || own_rules().iter().all(|rules| rules.lines().count() == 1));

    host.ns.ip("route add 10.1.0.0/16 dev vpn0 table 52");
    wait_until("the VPN has the addresses that it names", || !is_routed_to_containers(&host, "10.1.0.9"));

    host.ok(&format!("detach {}", container.name()));
    wait_until("the rules go with the interface", || own_rules() == ["", ""]);
}

#[test]
fn a_route_among_thousands_takes_a_subnet_from_the_containers_until_its_interface_is_down() {
    need!(root());
    let lab = EgressLab::<1>::new();
    lab.network("");
    let _container = lab.container(0, "");
    let host = &lab.hosts[0];
    let router = Netns::new("router");
    cable(&host.ns, &router, "bgp0");
    wait_until("the host has its route", || is_routed_to_containers(host, "10.1.0.2"));

    // More events than the daemon's socket holds, and the one that matters at their end.
    let others = (0..20_000).map(|n| format!("route add 9.{}.{}.0/24 dev bgp0\n", n / 256, n % 256));
    let script = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(script.path(), String::from_iter(others) + "route add 10.1.0.200/32 dev bgp0\n").unwrap();
    host.ns.ip(&format!("-batch {}", script.path().display()));
    wait_until("the host's own route wins", || !is_routed_to_containers(host, "10.1.0.2"));

    // The kernel removes these routes without an event.
    host.ns.ip("link set bgp0 down");
    wait_until("the route is back", || is_routed_to_containers(host, "10.1.0.2"));
}
