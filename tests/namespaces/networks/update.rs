//! Networks that change while containers use them.

use std::net::{IpAddr, Ipv4Addr};

use support::fabric::Fabric;
use support::lab::{Family, Pair, one_host, wait_network};
use support::netns::Netns;
use support::{dns, root, wait_until};

#[test]
fn a_network_gets_a_subnet_while_containers_run() {
    need!(dns::can());
    let hosts = Pair::start(Family::V4, &[], &[]);
    hosts.create("red", 4400, "--subnet 10.1.0.0/24 --label owner=me");
    let (old, new) = (Netns::new("old"), Netns::new("new"));
    let before = hosts.on_a("red", &old, "");
    let update = "network update red --subnet 10.2.0.0/24 --subnet fd02::/64 --label team=shop --label-rm owner";
    assert_eq!(hosts.b.ok(update), "red\n");
    wait_until("the other host knows the subnet", || hosts.a.networks()[0].ipam.config.len() == 3);
    let network = hosts.a.networks().remove(0);
    assert_eq!(network.labels, [("team".to_owned(), "shop".to_owned())].into());

    let there = hosts.on_b("red", &new, "--ip 10.2.0.9");
    assert_eq!(there.addresses.len(), 2, "one of each family: {:?}", there.addresses);
    old.ping(Ipv4Addr::new(10, 2, 0, 1));
    old.ping(Ipv4Addr::new(10, 2, 0, 9));
    new.ping(before.addresses[0].addr());
    assert_eq!(hosts.a.endpoint(&before.name).addresses, before.addresses);
    // A program of the other host.
    hosts.a.ns.ping(Ipv4Addr::new(10, 2, 0, 9));
    dns::wait_name(&old, &there.name, "10.2.0.9");

    for (refused, says) in [
        ("--subnet 10.1.0.128/25", "overlaps 10.1.0.0/24 of network red"),
        ("--subnet 10.3.0.0/24 --gateway 10.4.0.1", "outside the network's subnets"),
        ("--label-rm owner", "has no label"),
    ] {
        let output = hosts.a.try_line(&format!("network update red {refused}"));
        assert!(!output.ok() && output.err.contains(says), "{refused}: {}", output.err);
    }
    let after = hosts.a.networks().remove(0);
    assert_eq!((after.ipam, after.labels), (network.ipam, network.labels));
}

#[test]
fn silent_hosts_are_named_and_updates_on_both_sides_of_a_cut_hold() {
    need!(root());
    let fabric = Fabric::new();
    let [a, b] = fabric.cluster();
    a.ok("network create red --subnet 10.1.0.0/24");
    wait_network("red", &[&b]);
    fabric.without_calls();
    let created = a.try_line("network create blue");
    assert!(
        created.ok() && created.err.contains(&format!("without checking the routes of {}", b.ns.name())),
        "{created:?}"
    );
    fabric.cut(&[2]);
    a.ok("network update red --subnet 10.250.0.0/24");
    (0..12).for_each(|n| _ = b.ok(&format!("network update red --label build={n}")));
    fabric.heal();
    wait_until("both hosts have both changes", || {
        let red = [&a, &b].map(|host| host.networks().into_iter().find(|network| network.name == "red").unwrap());
        red.iter().all(|red| red.ipam.config.len() == 2 && red.labels.get("build").is_some_and(|n| n == "11"))
    });
    b.attach("red", &Netns::new("new"), "--ip 10.250.0.9");
}

/// Neither an internal network nor a container's second one has the default route.
#[test]
fn containers_reach_other_subnets_without_the_default_route() {
    let hosts = Pair::start(Family::V4, &[], &[]);
    hosts.create("first", 4400, "--subnet 10.9.0.0/24 --subnet fd09::/64");
    for (n, options) in [(1, "--internal"), (2, "")] {
        let network = format!("net{n}");
        let subnets = |s| format!("--subnet 10.{n}.{s}.0/24 --subnet fd0{n}:{s}::/64");
        hosts.create(&network, 4400 + n, &format!("{} {options}", subnets(1)));
        let (old, new) = (Netns::new("old"), Netns::new("new"));
        for (host, container) in [(&hosts.a, &old), (&hosts.b, &new)] {
            host.ok(&format!("attach first --netns {0} --name {0}-first", container.name()));
        }
        let before = hosts.on_a(&network, &old, "--ifname eth1");
        hosts.b.ok(&format!("network update {network} {}", subnets(2)));
        let addresses = format!("--ip 10.{n}.2.9 --ip fd0{n}:2::9");
        let added = hosts.on_b(&network, &new, &format!("--ifname eth1 {addresses}"));
        for (there, here) in added.addresses.iter().zip(&before.addresses) {
            let leaves_by_eth1 =
                |from: &Netns, to: IpAddr| from.try_run(&format!("ip route get {to}")).out.contains("dev eth1");
            assert!(leaves_by_eth1(&new, here.addr()), "{options}: {here}");
            wait_until("the running container has a route", || leaves_by_eth1(&old, there.addr()));
            old.ping(there.addr());
            new.ping(here.addr());
        }
    }
}

#[test]
fn routes_to_other_subnets_return_after_the_link_was_down() {
    need!(root());
    let host = one_host();
    host.ok("network create red --internal --subnet 10.1.0.0/24 --subnet 10.2.0.0/24");
    let (client, server) = (Netns::new("client"), Netns::new("server"));
    host.attach("red", &client, "--ip 10.1.0.9");
    host.attach("red", &server, "--ip 10.2.0.9");
    client.ping(Ipv4Addr::new(10, 2, 0, 9));
    client.ip("link set eth0 down mtu 1300");
    client.ip("link set eth0 up");
    wait_until("the route is back", || client.ip("route").contains("10.2.0.0/24 via 10.1.0.1"));
    client.ping(Ipv4Addr::new(10, 2, 0, 9));
    assert!(client.ip("link show eth0").contains("mtu 1300"), "the container's own MTU stays");
}
