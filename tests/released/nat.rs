//! Hosts behind NAT, beside a public host of a release.

use vxmesh_datapath::core::release::Release;

use crate::{for_each_release, for_releases, release, released};
use support::cluster::{all_ping, container};
use support::host::{AUTOMATIC, Host};
use support::internet::{Internet, NatKind};
use support::lab::{Family, UNDERLAY, wait_members, wait_network};
use support::problems::wait_named;
use support::{tool, wait_until};

for_each_release!(forwarded_ports_work_and_a_missing_option_is_named);
for_releases!(hidden_hosts_and_releases_exclude_each_other: with_0_1 = "0.1", with_0_2 = "0.2");
for_releases!(
    hidden_hosts_of_both_versions_reach_each_other:
    with_0_3 = "0.3", with_0_4 = "0.4", with_0_5 = "0.5", with_0_6 = "0.6", with_0_7 = "0.7", with_0_8 = "0.8";
    with_0_9 = "0.9"
);
for_releases!(
    an_announced_move_is_no_problem_for_a_released_server:
    with_0_3 = "0.3", with_0_4 = "0.4", with_0_5 = "0.5", with_0_6 = "0.6", with_0_7 = "0.7", with_0_8 = "0.8";
    with_0_9 = "0.9"
);

fn an_announced_move_is_no_problem_for_a_released_server(version: &str) {
    need!(tool("nft"));
    let program = released!(version);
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

    // A release before 0.5 follows only once the old line has ended.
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

fn forwarded_ports_work_and_a_missing_option_is_named(version: &str) {
    need!(tool("nft"));
    let program = released!(version);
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
    assert!(joined.err.contains("behind NAT"), "{joined:?}");
    // From 0.3 on, a member tells a newcomer where it sees it, and refuses. Earlier ones admit it.
    assert_eq!(joined.ok(), Release::of(version) < Release::of("0.3"), "{joined:?}");
    if joined.ok() {
        wait_named(&untold, "unreached_*", &["behind NAT"]);
    }
}

fn hidden_hosts_and_releases_exclude_each_other(version: &str) {
    need!(tool("nft"));
    let program = released!(version);
    let internet = Internet::new(Family::V4);
    let old = Host::start_program(&program, internet.site(1), internet.address(1, 2), &[], None);
    let mut server = internet.host(2);
    server.join(&old);
    wait_members(&[&old, &server]);
    let router = internet.router(3, NatKind::Home);
    let home = router.host(2, &["--behind-nat"]);
    let refusal = |host: &Host, member: &Host| {
        let joined = host.try_line(&format!("cluster join --token {} {}", member.token(), member.vtep));
        assert!(!joined.ok(), "{joined:?}");
        joined.err
    };
    let named = format!("upgrade {}", old.ns.name());
    assert!(refusal(&home, &old).contains(&format!("upgrade {}", old.vtep)));
    assert!(refusal(&home, &server).contains(&named));

    server.terminate();
    let public = std::mem::replace(&mut server.vtep, AUTOMATIC);
    server.arguments = vec!["--behind-nat".to_owned()];
    server.start_again();
    wait_until("the daemon refuses to start", || server.has_ended());
    assert!(server.log().contains(&named), "{}", server.log());

    (server.vtep, server.arguments) = (public, Vec::new());
    server.restart();
    wait_members(&[&old, &server]);
    old.ok("cluster leave");
    home.join(&server);
    assert!(refusal(&old, &server).contains(&format!("install {} here", release())));
}

fn hidden_hosts_of_both_versions_reach_each_other(version: &str) {
    need!(tool("nft"));
    let program = released!(version);
    let internet = Internet::new(Family::V4);
    let server = Host::start_program(&program, internet.site(1), internet.address(1, 2), &[], None);
    let routers = [2, 3].map(|site| internet.router(site, NatKind::Home));
    let [mut old, mut new] = routers.each_ref().map(|router| router.hidden_member(2, &server));
    old.terminate();
    old.program = program;
    old.restart();
    wait_members(&[&server, &old, &new]);
    new.ok("network create app");
    wait_network("app", &[&server, &old]);
    let containers = [&server, &old, &new].map(|host| container(host, "app", ""));
    all_ping(&containers.each_ref());

    // Invitations and intermittent hosts have come with 0.4.
    if Release::of(version) >= Release::of("0.4") {
        return;
    }
    assert!(new.try_line(&format!("cluster invite {}", server.vtep)).err.contains("upgrade it"));
    new.terminate();
    new.arguments.push("--intermittent".to_owned());
    new.restart();
    wait_named(&new, "intermittent_ignored", &["needs vxmesh 0.4", "upgrade "]);
    wait_members(&[&server, &old, &new]);
}
