//! Hosts behind NAT, beside a public host of the last release.

use crate::released;
use support::cluster::{all_ping, container};
use support::host::Host;
use support::internet::{Internet, NatKind};
use support::lab::{Family, UNDERLAY, wait_members, wait_network};
use support::{tool, wait_until};

#[test]
fn an_announced_move_is_no_problem_for_a_released_server() {
    need!(tool("nft"));
    let program = released!();
    let internet = Internet::new(Family::V4);
    let server = Host::start_program(&program, internet.site(1), internet.address(1, 2), &[], None);
    let [wifi, cable] = [2, 3].map(|site| internet.router(site, NatKind::Home));
    let laptop = wifi.hidden_member(2, &server);
    server.ok("network create app");
    wait_network("app", &[&laptop]);
    let [here, there] = [&server, &laptop].map(|host| container(host, "app", ""));
    all_ping(&[&here, &there]);

    laptop.ns.run("sysctl -qw net.ipv4.conf.all.rp_filter=2");
    cable.connect(&laptop.ns, "cable", 3);
    wait_until("the laptop has moved", || laptop.status().underlay.interface == "cable");
    all_ping(&[&here, &there]);

    laptop.ns.ip(&format!("link del {UNDERLAY}"));
    wait_until("the server sends by the cable", || {
        server
            .nodes()
            .into_iter()
            .any(|node| node.path.and_then(|path| path.address).is_some_and(|at| at.ip() == cable.public))
    });
    all_ping(&[&here, &there]);
    assert_eq!(server.drops("sealed-malformed"), 0);
    wait_until("the server has no problem", || server.status().problems.is_empty());
}

#[test]
fn forwarded_ports_work_and_a_missing_option_is_named() {
    need!(tool("nft"));
    let program = released!();
    let internet = Internet::new(Family::V4);
    let old = Host::start_program(&program, internet.site(1), internet.address(1, 2), &[], None);
    let routers = [2, 3].map(|site| internet.router(site, NatKind::Cloud));
    let cloud = routers[0].forwarded_host();
    cloud.join(&old);
    old.ok("network create app");
    wait_network("app", &[&cloud]);
    let [here, there] = [&old, &cloud].map(|host| container(host, "app", ""));
    here.ns.ping(there.ip);

    let untold = routers[1].host(2, &[]);
    let joined = untold.try_line(&format!("cluster join --token {} {}", old.token(), old.vtep));
    assert!(!joined.ok() && joined.err.contains("behind NAT"), "{joined:?}");
}

#[test]
fn hidden_hosts_of_both_versions_reach_each_other() {
    need!(tool("nft"));
    let program = released!();
    let internet = Internet::new(Family::V4);
    let server = Host::start_program(&program, internet.site(1), internet.address(1, 2), &[], None);
    let routers = [2, 3].map(|site| internet.router(site, NatKind::Home));
    let [mut old, new] = routers.each_ref().map(|router| router.hidden_member(2, &server));
    old.terminate();
    old.program = program;
    old.restart();
    wait_members(&[&server, &old, &new]);
    new.ok("network create app");
    wait_network("app", &[&server, &old]);
    let containers = [&server, &old, &new].map(|host| container(host, "app", ""));
    all_ping(&containers.each_ref());
}
