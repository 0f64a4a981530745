//! A server, a home and a laptop after the first day: the server moves or is lost, and the laptop sleeps or comes home.

use std::fs;
use std::io;
use std::net::{IpAddr, TcpListener, TcpStream};
use std::thread;

use tempfile::NamedTempFile;
use vxmesh::api::NodeState;

use super::{assert_leads_to, can_run, path, restart_with, wait_ok};
use support::cluster::{all_ping, capacity, container, wait_down, wait_settled};
use support::host::{Host, with_mount};
use support::internet::{Internet, NatKind};
use support::lab::{Family, UNDERLAY, wait_members, wait_network};
use support::problems::wait_named;
use support::{CONVERGENCE_WAIT, holds_within, wait_until};

/// A public host that waits with a token. It needs the file for as long as it waits.
fn waiting_host(internet: &Internet, site: u8, token: &str, more: &[&str]) -> (Host, NamedTempFile) {
    let file = NamedTempFile::new().unwrap();
    fs::write(&file, token).unwrap();
    let arguments = [&["--token-file", file.path().to_str().unwrap()], more].concat();
    (Host::start(internet.site(site), internet.address(site, 2), &arguments), file)
}

fn wait_success(host: &Host, line: &str) {
    assert!(holds_within(CONVERGENCE_WAIT, || host.try_line(line).ok()), "{line}: {:?}", host.try_line(line));
}

#[test]
fn a_home_invites_its_first_server_and_replaces_it() {
    need!(can_run());
    let internet = Internet::new(Family::V4);
    let routers = [2, 3].map(|site| internet.router(site, NatKind::Home));
    let home = routers[0].host(2, &["--behind-nat"]);
    home.ok("network create app");
    home.ok("service create web --network app --publish 8080:80");
    let backend = container(&home, "app", "--service web");

    let stranger = internet.host(5);
    let refused = home.try_line(&format!("cluster invite {}", stranger.vtep));
    assert!(refused.err.contains("does not have this cluster's token"), "{refused:?}");
    drop(stranger);
    let (mut first, _file) = waiting_host(&internet, 1, &home.token(), &["--name", "server"]);
    wait_named(&first, "cluster_awaited", &["`vxmesh cluster invite HOST`"]);
    assert!(first.try_line("cluster init").err.contains("will not set up a second one"));
    for _ in 0..2 {
        let invited = home.try_line(&format!("cluster invite {}", first.vtep));
        assert!(invited.out.contains("which has 2 hosts") && !invited.err.contains("warning"), "{invited:?}");
    }
    let other = routers[1].hidden_member(3, &first);
    wait_settled(&[&home, &first, &other]);
    wait_until("the homes have a direct path", || path(&home, &other).address.is_some());
    let lost = first.nodes()[0].id[..12].to_owned();

    first.kill_9();
    wait_named(&home, "silent_last_relay", &["`vxmesh cluster invite HOST`"]);
    assert!(home.try_line("node rm server").err.contains("`vxmesh cluster invite HOST`"));
    // Alone on its own list, the new server sets up a cluster with the old one's id.
    let own = internet.address(4, 2).to_string();
    let (second, _file) = waiting_host(&internet, 4, &home.token(), &["--name", "server", "--join", &own]);
    wait_ok(&[&second]);
    home.ok(&format!("cluster invite {}", second.vtep));
    assert_leads_to(&internet.site(6), (second.vtep, 8080).into(), &backend);
    wait_named(&home, "silent_*", &[&format!("`vxmesh node rm {lost}`")]);
    wait_success(&home, &format!("node rm {lost}"));
    wait_members(&[&second, &home, &other]);
    assert_eq!(home.endpoint(backend.name()).id, backend.endpoint.id);
    wait_ok(&[&second, &home, &other]);
}

#[test]
fn a_home_invites_its_server_that_was_installed_anew() {
    need!(can_run());
    let internet = Internet::new(Family::V4);
    let router = internet.router(2, NatKind::Home);
    let home = router.host(2, &["--behind-nat"]);
    home.ok("network create app");
    let own = internet.address(1, 2).to_string();
    let (mut server, _file) = waiting_host(&internet, 1, &home.token(), &["--join", &own]);
    wait_success(&home, &format!("cluster invite {own}"));
    wait_members(&[&server, &home]);

    server.kill_9();
    fs::remove_dir_all(server.data_dir()).unwrap();
    server.restart();
    wait_until("the server is a member again", || !server.networks().is_empty());

    // The old node has the same address, and the home exchanges datagrams with only one of the two.
    let nodes_up = || home.nodes().iter().filter(|node| node.state == NodeState::Up).count();
    assert!(holds_within(CONVERGENCE_WAIT, || nodes_up() == 2), "the home does not reach the new node");
    for host in [&home, &server] {
        wait_success(host, "cluster recover");
    }
    wait_members(&[&server, &home]);
    wait_ok(&[&server, &home]);
}

#[test]
fn hidden_hosts_follow_their_server_by_its_name_or_by_a_join() {
    need!(can_run());
    let internet = Internet::new(Family::V4);
    let mut server = internet.host(1);
    let dir = tempfile::tempdir().unwrap();
    let hosts_file = dir.path().join("hosts");
    let publish = |ip: IpAddr| fs::write(&hosts_file, format!("{ip} server.example\n")).unwrap();
    publish(server.vtep);
    let (_dir, program) = with_mount(dir, &format!("--bind {} /etc/hosts", hosts_file.display()));
    let routers = [2, 3].map(|site| internet.router(site, NatKind::Home));
    let [mut home, other] = routers.each_ref().map(|router| router.host(2, &["--behind-nat"]));
    home.program = program;
    restart_with(&mut home, &["--behind-nat"]);
    home.ok(&format!("cluster join --token {} server.example", server.token()));
    // The name outlives the daemon.
    restart_with(&mut home, &["--behind-nat"]);
    other.join(&server);
    server.ok("network create app");
    wait_network("app", &[&home]);
    let [there, here] = [&server, &home].map(|host| container(host, "app", ""));
    wait_until("the homes have a direct path", || path(&home, &other).address.is_some());

    let mut readdress = |number: u8| {
        server.terminate();
        server.ns.ip(&format!("addr flush dev {UNDERLAY}"));
        server.vtep = internet.address(1, number);
        server.ns.address(&format!("{}/24", server.vtep), UNDERLAY);
        server.ns.ip(&format!("route replace default via {}", internet.address(1, 1)));
        server.restart();
        server.vtep
    };
    let has_server_at = |host: &Host, ip: IpAddr| host.nodes().iter().any(|node| node.vtep == ip);
    // The other home still answers, and the name leads to the old address.
    let moved = readdress(3);
    other.ok(&format!("cluster join --token {} {moved}", other.token()));
    assert!(has_server_at(&other, moved));
    drop(other);
    let moved = readdress(4);
    // A token that the home has never seen must not keep it out.
    server.ok("cluster token --rotate");
    publish(moved);
    assert!(holds_within(CONVERGENCE_WAIT, || has_server_at(&home, moved)), "{}", home.log());
    wait_success(&home, &format!("ping {}", server.ns.name()));
    all_ping(&[&here, &there]);
}

#[test]
fn a_laptop_works_beside_its_server_and_is_not_missed() {
    need!(can_run());
    let internet = Internet::new(Family::V4);
    // The router has no hairpinning.
    let router = internet.router(1, NatKind::Cloud);
    let server = router.forwarded_host();
    let mut laptop = router.host(3, &["--behind-nat", "--intermittent"]);
    wait_success(&laptop, &format!("cluster join --token {} {}", server.token(), router.private(2)));
    wait_members(&[&server, &laptop]);
    // The VNI and the subnet come by a request.
    laptop.ok("network create app");
    wait_network("app", &[&server]);
    let [here, there] = [&server, &laptop].map(|host| container(host, "app", ""));
    all_ping(&[&here, &there]);
    assert_eq!(path(&laptop, &server).address.map(|at| at.ip()), Some(router.private(2)));
    wait_ok(&[&server, &laptop]);
    let keeps_few = || capacity(&server, "app").shares.iter().any(|s| s.node == laptop.ns.name() && s.free <= 24);
    wait_until("the laptop keeps few addresses", keeps_few);

    laptop.kill_9();
    wait_down(&server, &laptop);
    assert_eq!(Vec::from_iter(server.nodes().iter().map(|node| node.votes)), [true, false]);
    container(&server, "app", "");
    wait_ok(&[&server]);
}

#[test]
fn a_host_behind_nat64_is_advised_a_clat() {
    need!(can_run());
    let internet = Internet::new(Family::V6);
    let (site, ipv4) = (internet.site(1), IpAddr::from([198, 18, 1, 2]));
    site.address(&format!("{ipv4}/24"), UNDERLAY);
    let translated = internet.address(1, 2);
    let translator = site.bind(|| TcpListener::bind((translated, 7946)));
    let server = Host::start(site, ipv4, &[]);
    let router = internet.router(2, NatKind::Home);
    let home = router.host(2, &["--behind-nat"]);
    let join = |at: IpAddr| home.try_line(&format!("cluster join --token {} {at}", server.token())).err;
    assert!(join(ipv4).contains("run a CLAT"));
    let copy = |from: &TcpStream, to: &TcpStream| {
        let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
        thread::spawn(move || io::copy(&mut from, &mut to));
    };
    translator.set_nonblocking(true).unwrap();
    let refusal = thread::scope(|scope| {
        let joining = scope.spawn(|| join(translated));
        wait_until("the join ends", || {
            if let Ok((newcomer, _)) = translator.accept() {
                let member = server.ns.enter(|| TcpStream::connect((ipv4, 7946))).unwrap();
                copy(&member, &newcomer);
                copy(&newcomer, &member);
            }
            joining.is_finished()
        });
        joining.join().unwrap()
    });
    assert!(refusal.contains("run a CLAT") && !refusal.contains("--advertise"), "{refusal}");
}
