//! All pairs of routers, and changes under running connections.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use vxmesh::api::Node;

use super::{blames_data_port, can_run, path, wait_ok};
use support::cluster::{Container, container};
use support::faulty_cable::Faults;
use support::host::{AUTOMATIC, Host};
use support::internet::{Internet, NatKind};
use support::lab::{Family, UNDERLAY, wait_members, wait_network};
use support::netns::Netns;
use support::{CONVERGENCE_WAIT, holds_within, resumed, wait_until};

/// How soon frames pass again after a change, as docs/features/nat-traversal.md promises.
const RECOVERY_LIMIT: Duration = Duration::from_secs(15);

/// Creates a network, and a container on each of the hosts.
fn containers<const N: usize>(server: &Host, hosts: [&Host; N]) -> [Container; N] {
    server.ok("network create app --subnet 10.1.0.0/16");
    wait_network("app", &hosts);
    hosts.map(|host| container(host, "app", ""))
}

/// Waits until a request of `from` reaches `to`.
fn wait_request(from: &Host, to: &Host) {
    let line = format!("ping {}", to.ns.name());
    wait_until(&format!("{} can {line}", from.ns.name()), || from.try_line(&line).ok());
}

/// Both ends of a TCP connection between containers.
struct Connection([TcpStream; 2]);

impl Connection {
    fn new(client: &Container, server: &Container) -> Connection {
        client.ns.ping(server.ip);
        let listener = server.ns.enter(|| TcpListener::bind((server.ip, 0)).unwrap());
        let stream = client.ns.enter(|| TcpStream::connect(listener.local_addr().unwrap()).unwrap());
        let mut connection = Connection([stream, listener.accept().unwrap().0]);
        connection.goes_on("the start");
        connection
    }

    /// Sends a byte each way.
    fn goes_on(&mut self, after: &str) {
        let begun = Instant::now();
        for (from, to) in [(0, 1), (1, 0)] {
            self.0[from].write_all(b"x").unwrap();
            self.0[to].set_read_timeout(Some(CONVERGENCE_WAIT)).unwrap();
            let read = resumed(|| self.0[to].read(&mut [0]));
            assert!(matches!(read, Ok(1)), "after {after}: {read:?}");
        }
        println!("the connection goes on {:.1} s after {after}", begun.elapsed().as_secs_f64());
        assert!(begun.elapsed() < RECOVERY_LIMIT, "{:?} after {after}", begun.elapsed());
    }
}

#[test]
#[ignore = "tests/long runs it"]
fn all_pairs_of_routers_talk_and_most_directly() {
    need!(can_run());
    use NatKind::{Careless, Cloud, Cone, Home, Symmetric};
    const KINDS: [NatKind; 5] = [Cloud, Cone, Home, Careless, Symmetric];
    let internet = Internet::new(Family::V4);
    let server = internet.host(1);
    // Two routers of each kind. All hosts have the same private address.
    let routers: [_; 10] = std::array::from_fn(|n| internet.router(2 + n as u8, KINDS[n % 5]));
    let hosts = routers.each_ref().map(|router| router.hidden_member(2, &server));
    let boxes = containers(&server, hosts.each_ref());
    let pairs: Vec<(usize, usize)> = (0..5).flat_map(|a| (a..5).map(move |b| (a, 5 + b))).collect();
    assert_eq!(pairs.len(), 15);
    for (a, b) in &pairs {
        boxes[*a].ns.ping(boxes[*b].ip);
    }
    let is_direct = |(a, b): &&(usize, usize)| {
        boxes[*a].ns.try_run(&format!("ping -c 1 -W 1 {}", boxes[*b].ip)).ok()
            && path(&hosts[*a], &hosts[*b]).address.is_some_and(|at| at.ip() == routers[*b].public)
    };
    let enough = holds_within(2 * CONVERGENCE_WAIT, || pairs.iter().filter(is_direct).count() >= 12);
    for (a, b) in &pairs {
        println!("{:?} to {:?}: {}", KINDS[*a], KINDS[b - 5], path(&hosts[*a], &hosts[*b]));
        boxes[*b].ns.ping(boxes[*a].ip);
    }
    assert!(enough, "fewer than 12 pairs have a direct path");
}

#[test]
#[ignore = "tests/long runs it"]
fn two_hosts_behind_one_router_talk_in_their_lan() {
    need!(can_run());
    let internet = Internet::new(Family::V4);
    let (server, router) = (internet.host(1), internet.router(2, NatKind::Home));
    let hosts = [2, 3].map(|number| router.hidden_member(number, &server));
    let [here, there] = containers(&server, hosts.each_ref());
    here.ns.ping(there.ip);
    wait_until("the path is direct", || {
        path(&hosts[0], &hosts[1]).address.is_some_and(|at| at.ip() == router.private(3))
    });
    there.ns.ping(here.ip);
}

#[test]
#[ignore = "tests/long runs it"]
fn connections_outlast_a_new_public_address_and_a_change_of_network() {
    need!(can_run());
    let internet = Internet::new(Family::V4);
    let server = internet.host(1);
    let [mut router, far, cafe] = [2, 3, 4].map(|site| internet.router(site, NatKind::Home));
    let [laptop, nas] = [&router, &far].map(|router| router.hidden_member(2, &server));
    let [on_server, on_laptop, on_nas] = containers(&server, [&server, &laptop, &nas]);
    let mut connections = [&on_server, &on_nas].map(|client| Connection::new(client, &on_laptop));
    let mut all_go_on = |after: &str| {
        std::thread::scope(|scope| {
            for connection in &mut connections {
                scope.spawn(move || connection.goes_on(after));
            }
        });
        [&server, &nas].into_iter().for_each(|host| wait_request(host, &laptop));
    };
    wait_until("the homes have a direct path", || path(&laptop, &nas).address.is_some());

    internet.readdress(&mut router, 2);
    all_go_on("a new public address");
    assert_eq!(path(&server, &laptop).address.map(|at| at.ip()), Some(router.public));

    laptop.ns.ip(&format!("link del {UNDERLAY}"));
    cafe.connect(&laptop.ns, "wl0", 7);
    all_go_on("a change of network");
    assert_eq!(path(&server, &laptop).address.map(|at| at.ip()), Some(cafe.public));
    wait_ok(&[&server, &laptop, &nas]);
}

#[test]
#[ignore = "tests/long runs it"]
fn connections_outlast_the_loss_of_their_relay_and_restarts() {
    need!(can_run());
    let internet = Internet::new(Family::V4);
    let mut servers = [1, 2].map(|site| internet.host(site));
    servers[1].join(&servers[0]);
    let routers = [3, 4].map(|site| internet.router(site, NatKind::Symmetric));
    let [first, mut second] = routers.each_ref().map(|router| router.hidden_member(2, &servers[0]));
    wait_members(&[&servers[0], &servers[1], &first, &second]);
    let [here, there] = containers(&servers[0], [&first, &second]);
    let mut connection = Connection::new(&here, &there);
    let relay = path(&first, &second).relay.expect("no hole can be punched");
    let lost = servers.iter().position(|server| server.ns.name() == relay).unwrap();

    servers[lost].ns.ip(&format!("link set {UNDERLAY} down"));
    connection.goes_on("the loss of the relay");
    wait_request(&first, &second);
    assert_eq!(path(&first, &second).relay.as_deref(), Some(servers[1 - lost].ns.name()));

    servers[1 - lost].terminate();
    servers[1 - lost].restart();
    connection.goes_on("a restart of the last relay");
    wait_request(&second, &first);

    second.kill_9();
    second.restart();
    connection.goes_on("a restart of a hidden host");
    wait_request(&first, &second);
}

#[test]
#[ignore = "tests/long runs it"]
fn a_copy_of_a_hidden_host_becomes_a_node_of_its_own() {
    need!(can_run());
    let internet = Internet::new(Family::V4);
    let server = internet.host(1);
    let routers = [2, 3].map(|site| internet.router(site, NatKind::Home));
    let mut original = routers[0].hidden_member(2, &server);
    original.terminate();
    let copied = tempfile::tempdir().unwrap();
    std::fs::copy(original.data_dir().join("state.redb"), copied.path().join("state.redb")).unwrap();
    original.restart();
    wait_request(&server, &original);
    let ns = Netns::new("copy");
    routers[1].connect(&ns, UNDERLAY, 2);
    let copy = Host::start_on(ns, AUTOMATIC, &["--behind-nat"], Some(copied.path()));
    wait_members(&[&server, &original, &copy]);
    let [here, there] = containers(&server, [&original, &copy]);
    here.ns.ping(there.ip);
}

/// Each line has a round trip of 600 ms, so a relayed request takes more than four seconds without any loss.
#[test]
#[ignore = "tests/long runs it"]
fn requests_between_hidden_hosts_on_far_and_lossy_lines_are_answered() {
    need!(can_run());
    let internet = Internet::new(Family::V4);
    let server = internet.host(1);
    let lines = [2, 3].map(|site| internet.router_on_cable(site, NatKind::Home));
    let [laptop, nas] = lines.each_ref().map(|(router, _)| router.hidden_member(2, &server));
    let [here, there] = containers(&server, [&laptop, &nas]);
    here.ns.ping(there.ip);
    let faults = Faults { delay: Duration::from_millis(300), lost: 5, ..Faults::default() };
    lines.iter().for_each(|(_, cable)| cable.set(faults));
    let is_timed = |node: &Node| node.data.as_ref().is_some_and(|data| data.round_trip > Some(1_000_000));
    assert!(holds_within(CONVERGENCE_WAIT, || [&laptop, &nas].iter().all(|host| host.nodes().iter().any(is_timed))));
    let is_answered = |_: &usize| {
        let ping = laptop.api("GET", &format!("/v1/nodes/{}/ping", nas.ns.name()), &serde_json::Value::Null).body;
        println!("TCP: {} µs", ping["control_tcp"]);
        ping["control_tcp"].is_u64()
    };
    // TCP doubles its timeout with each loss of a segment, so no limit holds for all requests.
    assert!((0..10).filter(is_answered).count() >= 9);
    for host in [&server, &laptop, &nas] {
        assert!(!blames_data_port(host), "{}", host.log());
    }
}

#[test]
#[ignore = "tests/long runs it"]
fn a_hidden_host_behind_five_seconds_of_queue_is_slow() {
    need!(can_run());
    let internet = Internet::new(Family::V4);
    let (server, (router, cable)) = (internet.host(1), internet.router_on_cable(2, NatKind::Home));
    let home = router.hidden_member(2, &server);
    let [here, there] = containers(&server, [&server, &home]);
    here.ns.ping(there.ip);
    cable.set(Faults { delay: Duration::from_millis(2500), ..Faults::default() });
    for host in [&server, &home] {
        let is_slow = || host.has_problem("path_slow", &[]);
        assert!(holds_within(CONVERGENCE_WAIT, is_slow), "{:#?}", host.status().problems);
        assert!(host.ok("node ls").contains("slow "));
    }
    assert!(holds_within(CONVERGENCE_WAIT, || here.ns.try_run(&format!("ping -c 1 -W 20 {}", there.ip)).ok()));
    cable.set(Faults::default());
    wait_ok(&[&server, &home]);
    for host in [&server, &home] {
        assert!(!blames_data_port(host), "{}", host.log());
    }
}
