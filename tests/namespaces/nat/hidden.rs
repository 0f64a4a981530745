//! Hosts with `--behind-nat`.

use std::net::TcpListener;

use super::{assert_leads_to, blames_data_port, can_run, path, restart_with, try_join, wait_ok};
use support::cluster::{all_ping, container};
use support::host::AUTOMATIC;
use support::internet::{Internet, NatKind};
use support::lab::{Family, UNDERLAY, wait_members, wait_network};
use support::problems::wait_named;
use support::transfer::transfer;
use support::wait_until;

#[test]
fn two_homes_with_one_private_address_work_through_a_server() {
    need!(can_run());
    let internet = Internet::new(Family::V4);
    let server = internet.host(1);
    let routers = [(2, NatKind::Home), (3, NatKind::Symmetric)].map(|(site, kind)| internet.router(site, kind));
    let mut home = routers[0].host(2, &[]);
    let advice = "restart this daemon with --behind-nat (`behind-nat = true` in /etc/vxmesh/vxmesh.toml)";
    assert!(try_join(&home, &server).err.contains(advice));
    restart_with(&mut home, &["--behind-nat"]);
    assert!(home.ok("cluster token").contains("vxmesh cluster invite"));
    let joined = try_join(&home, &server);
    assert!(joined.ok() && !joined.err.contains("does not") && !joined.err.contains("is blocked"), "{joined:?}");
    assert!(home.ok("cluster token").contains(&server.vtep.to_string()));
    let other = routers[1].hidden_member(2, &server);
    wait_members(&[&server, &home, &other]);
    assert!(!home.ns.run("ss -Hlntu").contains(":7946"), "a hidden host has no control port");

    // The VNI comes from the server, and the other's address from the first home.
    home.ok("network create app --subnet 10.1.0.0/24");
    wait_network("app", &[&server, &other]);
    let web = container(&home, "app", "");
    let [client, spare] = [(), ()].map(|()| container(&other, "app", ""));
    all_ping(&[&web, &client]);
    transfer(&client.ns, &web.ns, web.ip, 2 << 20);
    home.ok(&format!("detach {}", spare.name()));

    // The recipe of docs/features/nat-traversal.md.
    server.ok("service create web --network app --publish 8080:80");
    wait_until("the service is known at home", || home.try_line("service inspect web").ok());
    let backend = container(&home, "app", "--service web");
    assert_leads_to(&internet.site(4), (server.vtep, 8080).into(), &backend);
    let _web_server = backend.ns.bind(|| TcpListener::bind((backend.ip, 80)));
    for host in [&server, &other] {
        let said = host.try_line("explain --from-outside :8080");
        assert!(said.ok() && said.out.contains("8080 accepts the connection, but"), "{said:?}");
    }

    let (server_name, other_name) = (server.ns.name(), other.ns.name());
    assert_eq!(path(&server, &home).address.map(|at| at.ip()), Some(routers[0].public));
    let relayed = path(&home, &other);
    assert!(relayed.relay.as_deref() == Some(server_name) && relayed.explanation.is_some(), "{relayed:?}");
    let _listener = client.ns.bind(|| TcpListener::bind((client.ip, 80)));
    let explain = format!("explain {} {}:80", web.name(), client.ip);
    for line in ["node ls", &format!("ping {other_name}"), &explain] {
        let said = home.try_line(line);
        assert!(said.ok() && said.out.contains(&format!("via {server_name}")), "{line}: {said:?}");
    }
    let nat = home.status().underlay.behind_nat.unwrap();
    assert_eq!((nat.public_address.map(|at| at.ip()), nat.relays), (Some(routers[0].public), vec![server_name.into()]));
    assert!(home.try_line("vtep add app 192.0.2.9").err.contains("behind NAT"));
    assert!(server.try_line("cluster leave").err.contains("last public member"));
    wait_ok(&[&server, &home, &other]);
}

#[test]
fn a_hidden_host_takes_the_clusters_family_and_verifies_its_encryption() {
    need!(can_run());
    let internet = Internet::new(Family::V6);
    let (server, router) = (internet.host(1), internet.router(2, NatKind::Home));
    let mut home = router.host(2, &["--behind-nat"]);
    // Alone, a host prefers IPv4.
    home.ns.address("192.168.1.2/24", UNDERLAY);
    home.ns.ip("route add default via 192.168.1.1");
    restart_with(&mut home, &["--behind-nat"]);
    assert!(home.status().underlay.vtep.is_ipv4());
    home.join(&server);
    server.ok("network create app --opt encrypted");
    wait_network("app", &[&home]);
    let [here, there] = [&server, &home].map(|host| container(host, "app", ""));
    all_ping(&[&here, &there]);
    for host in [&server, &home] {
        assert!(host.ok("network verify app").contains("not tested behind NAT"));
    }
    server.ok(&format!("detach {}", there.name()));
}

#[test]
fn a_home_on_pppoe_is_no_problem() {
    need!(can_run());
    let internet = Internet::new(Family::V4);
    let (server, router) = (internet.host(1), internet.router(2, NatKind::Home));
    router.ns.ip(&format!("link set {UNDERLAY} mtu 1480"));
    let home = router.hidden_member(2, &server);
    server.ok("network create app");
    wait_network("app", &[&home]);
    let [here, there] = [&server, &home].map(|host| container(host, "app", ""));
    all_ping(&[&here, &there]);
    let is_narrow = |node: &vxmesh::api::Node| node.path_mtu.is_some_and(|mtu| mtu < 1500);
    wait_until("both know the path's MTU", || [&server, &home].iter().all(|host| host.nodes().iter().any(is_narrow)));
    transfer(&here.ns, &there.ns, there.ip, 1 << 20);
    transfer(&there.ns, &here.ns, here.ip, 1 << 20);
    wait_ok(&[&server, &home]);
}

/// The prober's base size does not pass, and no ICMP error says so.
#[test]
fn a_very_narrow_line_carries_transfers_and_is_no_closed_port() {
    need!(can_run());
    let internet = Internet::new(Family::V4);
    let (server, router) = (internet.host(1), internet.router(2, NatKind::Home));
    for interface in [UNDERLAY, "lan"] {
        router.ns.ip(&format!("link set {interface} mtu 1124"));
    }
    router.ns.run("nft add table ip quiet");
    router.ns.run("nft add chain ip quiet out { type filter hook output priority 0 ; }");
    router.ns.run("nft add rule ip quiet out icmp type destination-unreachable drop");
    // TCP of the hosts themselves needs the clamp that such routers have.
    router.ns.run("nft add chain ip quiet through { type filter hook forward priority 0 ; }");
    router.ns.run("nft add rule ip quiet through tcp flags syn tcp option maxseg size set 1084");
    let home = router.hidden_member(2, &server);
    server.ok("network create app");
    wait_network("app", &[&home]);
    let [here, there] = [&server, &home].map(|host| container(host, "app", ""));
    all_ping(&[&here, &there]);
    let is_narrow = |node: &vxmesh::api::Node| node.path_mtu.is_some_and(|mtu| (1000..=1130).contains(&mtu));
    wait_until("both know the path's MTU", || [&server, &home].iter().all(|host| host.nodes().iter().any(is_narrow)));
    transfer(&here.ns, &there.ns, there.ip, 1 << 20);
    transfer(&there.ns, &here.ns, here.ip, 1 << 20);
    let ping = home.try_line(&format!("ping {}", server.ns.name()));
    assert!(ping.out.contains(" of 1500 bytes") && ping.err.contains("use smaller packets"), "{ping:?}");
    wait_ok(&[&server, &home]);
    assert!(!blames_data_port(&home) && !blames_data_port(&server));
}

#[test]
fn blocked_udp_and_the_lack_of_a_public_member_are_named() {
    need!(can_run());
    let internet = Internet::new(Family::V4);
    let (mut server, router) = (internet.host(1), internet.router(2, NatKind::TcpOnly));
    let home = router.host(2, &["--behind-nat"]);
    let joined = try_join(&home, &server);
    assert!(joined.ok() && joined.err.contains("allow outbound UDP"), "{joined:?}");
    for host in [&home, &server] {
        wait_named(host, "unreached_link_blocked", &[]);
        assert!(!host.has_problem("*", &["node rm"]));
    }
    server.vtep = AUTOMATIC;
    restart_with(&mut server, &["--behind-nat"]);
    wait_named(&server, "no_public_member", &[]);
}

#[test]
fn a_join_advises_a_restart_if_the_file_has_the_key_already() {
    need!(can_run());
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("vxmesh.toml");
    std::fs::write(&config, "").unwrap();
    let internet = Internet::new(Family::V4);
    let (server, router) = (internet.host(1), internet.router(2, NatKind::Home));
    let home = router.host(2, &["--config", config.to_str().unwrap()]);

    std::fs::write(&config, "behind-nat = true").unwrap();
    wait_until("the daemon has read the file", || home.ok("status").contains("the change to behind-nat"));
    let refusal = try_join(&home, &server).err;
    assert!(
        refusal.contains("has not been applied: restart the daemon") && !refusal.contains("--behind-nat"),
        "{refusal}"
    );
}
