//! A hidden host takes another line, and its old one stays up.

use serde_json::Value;

use super::{can_run, path, wait_ok};
use support::cluster::{all_ping, container};
use support::internet::{Internet, NatKind, Router};
use support::lab::{Family, UNDERLAY, wait_network};
use support::netns::Netns;
use support::transfer::transfer;
use support::wait_until;

const TRANSFER_BYTES: u64 = 2 << 20;

fn the_server_follows_to_a_cable_and_back(family: Family) {
    need!(can_run());
    let internet = Internet::new(family);
    let server = internet.host(1);
    let [mobile, cable] = [2, 3].map(|site| internet.router(site, NatKind::Home));
    mobile.ns.ip(&format!("link set {UNDERLAY} mtu 1400"));
    // The line's far end sends no ICMP error, so TCP of the hosts themselves needs the clamp that such routers have.
    mobile.ns.run("nft add table inet clamp");
    mobile.ns.run("nft add chain inet clamp through { type filter hook forward priority 0 ; }");
    mobile.ns.run("nft add rule inet clamp through tcp flags syn tcp option maxseg size set 1340");
    let laptop = mobile.hidden_member(2, &server);
    server.ok("network create app");
    wait_network("app", &[&laptop]);
    let [here, there] = [&server, &laptop].map(|host| container(host, "app", ""));
    all_ping(&[&here, &there]);

    let path_mtu = || server.nodes().into_iter().find_map(|node| node.path_mtu);
    let is_narrow = || path_mtu().is_some_and(|mtu| mtu < 1500);
    let is_behind = |router: &Router| path(&server, &laptop).address.is_some_and(|at| at.ip() == router.public);
    wait_until("the server knows the mobile line's MTU", is_narrow);

    // As systemd sets it. A strict filter would end the old line.
    laptop.ns.run("sysctl -qw net.ipv4.conf.all.rp_filter=2");
    laptop.ns.ip(&format!("route add default via {} dev {UNDERLAY} metric 2000", mobile.private(1)));
    cable.connect(&laptop.ns, "cable", 3);
    wait_until("the server sends by the cable", || is_behind(&cable));
    wait_until("the mobile line's MTU is forgotten", || path_mtu() == Some(1500));

    let before = received_bytes(&laptop.ns, UNDERLAY);
    transfer(&here.ns, &there.ns, there.ip, TRANSFER_BYTES);
    assert!(received_bytes(&laptop.ns, UNDERLAY) - before < TRANSFER_BYTES / 100);

    laptop.ns.ip(&format!("route del default via {} dev cable", cable.private(1)));
    wait_until("the server sends by the mobile line", || is_behind(&mobile));
    wait_until("the cable's MTU is forgotten", is_narrow);
    transfer(&here.ns, &there.ns, there.ip, TRANSFER_BYTES);
    wait_ok(&[&server, &laptop]);
}

fn received_bytes(ns: &Netns, interface: &str) -> u64 {
    let links: Value = serde_json::from_str(&ns.run(&format!("ip -json -statistics link show {interface}"))).unwrap();
    serde_json::from_value(links[0]["stats64"]["rx"]["bytes"].clone()).unwrap()
}

#[test]
fn the_server_follows_to_a_cable_and_back_over_ipv4() {
    the_server_follows_to_a_cable_and_back(Family::V4);
}

#[test]
fn the_server_follows_to_a_cable_and_back_over_ipv6() {
    the_server_follows_to_a_cable_and_back(Family::V6);
}
