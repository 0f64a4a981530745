//! `explain` does what a program does, and says where the packets stop.

use std::fs;
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;

use nix::sys::signal::{Signal, kill};
use serde_json::Value;
use socket2::{Domain, Socket, Type};
use vxmesh::api::{Explanation, StepResult};

use super::explain::{WebAndDb, check, explain};
use super::{at, named};
use support::fabric::Fabric;
use support::host::{AUTOMATIC, Host};
use support::lab::{UNDERLAY, one_host, wait_network};
use support::netns::Netns;
use support::{SHORT_WAIT, root, tool, wait_until};

fn listen(ns: &Netns, port: u16) -> TcpListener {
    ns.enter(|| TcpListener::bind(("::", port)).unwrap())
}

fn listen_with(ns: &Netns, port: u16, backlog: i32, v6_only: bool) -> Socket {
    let socket = ns.enter(|| Socket::new(Domain::IPV6, Type::STREAM, None).unwrap());
    socket.set_only_v6(v6_only).unwrap();
    socket.bind(&SocketAddr::from(([0; 16], port)).into()).unwrap();
    socket.listen(backlog).unwrap();
    socket
}

fn firewall(ns: &Netns, hook: &str, rules: &[&str]) {
    let chain =
        format!("nft add table inet wall ; add chain inet wall {hook} {{ type filter hook {hook} priority 0 ; }}");
    ns.run(&rules.iter().fold(chain, |line, rule| format!("{line} ; add rule inet wall {hook} {rule}")));
}

fn rows<'a>(told: &'a Explanation, step: &str) -> Vec<(&'a str, StepResult)> {
    told.steps.iter().filter(|row| row.step == step).map(|row| (&*row.node_name, row.result)).collect()
}

/// Each silent call takes its timeout, so they run side by side.
fn all_fail(lab: &WebAndDb, cases: &[(&str, &str, &str)]) {
    thread::scope(|scope| {
        for (line, step, cause) in cases {
            scope.spawn(move || check(&explain(&lab.hosts[0], line), step, cause));
        }
    });
}

#[test]
fn the_side_and_the_family_at_which_packets_stop_are_named() {
    need!(root().and(tool("nft")));
    let lab = WebAndDb::new("--subnet fd00:1::/64");
    let (web, db) = (&lab.web, &lab.db);
    let _servers = [6001, 6002, 6003, 6004].map(|port| listen(db, port));
    let _others = (listen_with(db, 6005, 128, true), listen_with(db, 6006, 0, false));
    let _waiting = web.enter(|| TcpStream::connect_timeout(&at(&lab.hosts[0], "db", 6006), SHORT_WAIT).unwrap());
    let [_walled, _quiet, echo] = [6007, 6008, 6009].map(|port| db.enter(|| UdpSocket::bind(("::", port)).unwrap()));
    firewall(db, "input", &["meta nfproto ipv6 tcp dport 6001 drop", "tcp dport 6004 reject", "udp dport 6007 drop"]);
    firewall(web, "output", &["tcp dport 6002 drop"]);
    firewall(web, "input", &["tcp sport 6003 drop"]);
    let v4 = |port: u16| format!("web {}", at(&lab.hosts[0], "db", port));
    all_fail(
        &lab,
        &[
            ("web db:6001", "connect", "]:6001), which does not answer: a firewall in db drops port 6001/tcp"),
            (&v4(6002), "connect", "does not leave web: a firewall in web"),
            (&v4(6003), "connect", "arrives at web, but does not reach its socket: a firewall in web"),
            (&v4(6004), "connect", "a firewall in db rejects port 6004/tcp"),
            (&v4(6005), "listener", "only listens on IPv6"),
            (&v4(6006), "listener", "is not accepting connections, and its accept queue is full (1 waiting)"),
            (&(v4(6007) + "/udp"), "connect", "but does not reach its socket: a firewall in db drops port 6007/udp"),
        ],
    );
    let quiet = lab.explain(&(v4(6008) + "/udp"));
    assert_eq!((rows(&quiet, "connect"), &quiet.problem), (vec![("host-b", StepResult::Untried)], &None));
    thread::scope(|scope| {
        echo.set_read_timeout(Some(SHORT_WAIT)).unwrap();
        scope.spawn(|| echo.send_to(b"hello", echo.recv_from(&mut [0]).unwrap().1).unwrap());
        lab.passes(&(v4(6009) + "/udp"), "source route path listener connect");
    });

    // Clients that are refused over IPv6 go on with IPv4.
    let told = lab.explain("web db:5432");
    assert_eq!(rows(&told, "listener"), [("host-b", StepResult::Ok), ("host-b", StepResult::Impaired)]);
    assert_eq!(told.problem, None);
}

#[test]
fn the_containers_own_files_routes_and_interfaces_count() {
    need!(root());
    let lab = WebAndDb::new("");
    let (web, db) = (&lab.web, &lab.db);
    let _own = web.enter(|| TcpListener::bind("127.0.0.1:80").unwrap());
    for own in ["127.0.0.1:80", "127.0.0.11:53", "127.0.0.11:53/udp"] {
        lab.passes(&format!("web {own}"), "source route listener connect");
    }
    lab.fails("web 127.0.0.1:81", "listener", "127.0.0.1 is web itself");

    let server = at(&lab.hosts[0], "db", 5432);
    fs::write(web.etc().join("resolv.conf"), "nameserver 127.0.0.53\n").unwrap();
    lab.fails("web db:5432", "name", "web's resolv.conf lists 127.0.0.53, which does not answer");
    fs::write(web.etc().join("hosts"), format!("{} db\n", server.ip())).unwrap();
    lab.passes("web db:5432", "source name route path listener connect");

    web.ip("route del default");
    lab.fails("web 10.99.0.99:80", "route", "web has no route to 10.99.0.99: add a route via 10.1.0.1");
    db.ip("link set eth0 down");
    let down = ("interface", "eth0 in db is down");
    all_fail(&lab, &[("web db", down.0, down.1), ("web db:8125/udp", down.0, down.1)]);
    web.ip("address flush dev eth0");
    lab.fails("web db", "source", "web has lost its address 10.1.0.");

    // Nothing is known of the inside of a virtual machine.
    lab.hosts[1].ok("attach red --tap vm0 --name vm");
    let told = lab.explain("vm db:5432");
    for step in ["source", "name"] {
        assert_eq!(rows(&told, step), [("host-b", StepResult::Untried)], "{told:#?}");
    }
}

#[test]
fn each_backend_and_each_host_of_a_published_port_is_called() {
    need!(root().and(tool("nft")));
    let lab = WebAndDb::new("");
    let hosts = &lab.hosts;
    hosts[0].ok("service create shop --network red --publish 8080:80 --publish 8081:81 --publish 8082:80");
    hosts[0].ok("service create solo --network red --publish mode=host,published=8083,target=80");
    wait_until("the services are known", || hosts[1].try_line("service inspect solo").ok());
    let backends: Vec<Netns> =
        (0..10).map(|n| named(hosts, n % 2, "red", &format!("shop-{n}"), "--service shop")).collect();
    let solo = named(hosts, 1, "red", "solo-1", "--service solo --publish 127.0.0.1:8084:80");
    let _servers: Vec<_> =
        backends.iter().chain([&solo]).flat_map(|ns| [80, 81].map(|port| listen(ns, port))).collect();
    let outside = |to: &str| explain(&hosts[0], &format!("--from-outside {to}"));
    wait_until("both hosts lead the port to all backends", || {
        let told = outside(":8080");
        told.steps.iter().all(|row| row.result == StepResult::Ok)
            && told.steps.iter().any(|row| row.found.starts_with("10 of 10"))
    });
    let mut called = rows(&outside("8080"), "connect").into_iter().map(|(host, _)| host.to_owned()).collect::<Vec<_>>();
    called.sort();
    assert_eq!(called, ["host-a", "host-b"]);
    let told = lab.explain("web shop:80");
    assert!(told.steps.last().unwrap().found.ends_with("10 of 10 backends answered"), "{told:#?}");

    let fails = |to: &str, cause: &str| {
        let told = outside(to);
        assert!(told.problem.as_ref().is_some_and(|problem| problem.contains(cause)), "not {cause:?}: {told:#?}");
        told
    };
    fails(":80", "clients must connect to the published (left-hand) port of *:8080->80/tcp");
    fails(":8080/udp", "only TCP is published (*:8080->80/tcp)");
    fails(":8084", "is only open on 127.0.0.1");
    fails("host-a:8083", "closed on host host-a, so clients are refused there: no container on this host is ready");
    let told = outside(":8083");
    assert_eq!((rows(&told, "connect"), &told.problem), (vec![("host-b", StepResult::Ok)], &None), "{told:#?}");

    firewall(&backends[9], "input", &["tcp dport 81 drop"]);
    firewall(&hosts[0].ns, "input", &["iifname != lo tcp dport 8082 drop"]);
    let walled = "a firewall in shop-9 drops port 81/tcp";
    // Alone, because other calls at host-b would take turns of its round robin.
    fails("host-b:8081", walled);
    thread::scope(|scope| {
        scope.spawn(|| lab.fails("web shop:81", "connect", walled));
        let told = fails(":8082", "tested from host host-b: open the port in the firewall on host-a");
        assert_eq!(rows(&told, "connect"), [("host-b", StepResult::Ok), ("host-a", StepResult::Failed)]);
    });
}

/// A hash, like other clients among round robin, keeps some of the first calls from a backend.
#[test]
fn a_published_port_is_called_until_each_backend_is_reached() {
    need!(root());
    let lab = WebAndDb::new("");
    let hosts = &lab.hosts;
    hosts[0].ok("service create shop --network red --scheduler maglev --publish 8080:80");
    let backends: Vec<Netns> =
        (0..10).map(|n| named(hosts, 0, "red", &format!("shop-{n}"), "--service shop")).collect();
    let _servers: Vec<_> = backends.iter().map(|ns| listen(ns, 80)).collect();
    let outside = || explain(&hosts[0], "--from-outside host-b:8080");
    let known = || hosts[1].api("GET", "/v1/services/shop", &Value::Null).body["backends"].as_array().map(Vec::len);
    wait_until("host-b leads the port to all", || known() == Some(10) && outside().problem.is_none());
    let told = outside();
    assert!(told.steps.iter().all(|row| row.result == StepResult::Ok), "{told:#?}");
}

/// The failure detector never declares such a host down.
#[test]
fn a_host_that_has_not_answered_since_the_start_counts_as_down() {
    need!(root());
    let fabric = Fabric::new();
    let mut hosts: [Host; 3] = fabric.cluster();
    hosts[0].ok("network create red --subnet 10.1.0.0/24");
    hosts[0].ok("service create solo --network red --publish mode=host,published=8083,target=80");
    wait_until("the service is known", || hosts.iter().all(|host| host.try_line("service inspect solo").ok()));
    // Hosts are asked in the order of their ids.
    let id_of = |host: &Host| host.nodes().into_iter().find(|node| node.name == host.ns.name()).unwrap().id;
    let silent = (1..3).min_by_key(|at| id_of(&hosts[*at])).unwrap();
    let web = named(&hosts, 0, "red", "web", "--publish 8080:80");
    let solo = named(&hosts, silent, "red", "solo-1", "--service solo");
    let _servers = [&web, &solo].map(|ns| listen(ns, 80));
    let connect = |host: &Host, line: &str| -> Vec<StepResult> {
        rows(&explain(host, line), "connect").into_iter().map(|(_, result)| result).collect()
    };
    let to_solo = format!("web {}:8083", Fabric::vtep(silent as u8 + 1));
    wait_until("the port answers", || connect(&hosts[0], &to_solo) == [StepResult::Ok]);

    // Its edge process goes on accepting.
    kill(hosts[silent].pid(), Signal::SIGSTOP).unwrap();
    wait_until("the others miss it", || [0, 3 - silent].iter().all(|at| hosts[*at].status().cluster.up == 2));
    hosts[0].kill_9();
    hosts[0].restart();
    wait_until("the third host is up", || hosts[0].status().cluster.up == 2);
    wait_until("the accept proves nothing", || connect(&hosts[0], &to_solo) == [StepResult::Untried]);
    let from_outside = format!("--from-outside {}:8080", hosts[0].ns.name());
    wait_until("the third host calls", || connect(&hosts[0], &from_outside) == [StepResult::Ok]);
    hosts[silent].kill_9();
}

#[test]
fn the_rule_of_a_refusal_is_named_at_the_sender_and_at_the_receiver() {
    need!(root());
    let lab = WebAndDb::new("");
    let _other = listen(&lab.db, 5433);
    let refused = |line: &str, host: &str, cause: &str| {
        let is_named = |told: &Explanation| told.problem.as_ref().is_some_and(|problem| problem.contains(cause));
        wait_until(cause, || is_named(&lab.explain(line)));
        let told = lab.explain(line);
        check(&told, "policy", cause);
        assert_eq!(told.steps.last().unwrap().node_name, host);
        told.problem.unwrap()
    };
    lab.hosts[0].ok("policy deny web db:5433");
    let problem = refused("web db:5433", "host-a", "(web: deny db:5433)");
    assert!(problem.starts_with("web -> db (10.1.0.") && problem.contains(":5433) is refused by rule "), "{problem}");
    lab.hosts[0].ok("policy allow web db:5432");
    refused("web 10.99.0.99:80", "host-a", "web -> 10.99.0.99:80 is refused: no egress rule of web allows it");
    for target in ["example.com:443", "https://example.com/a"] {
        let cause = "web -> example.com is refused: no egress rule of web allows the name";
        let problem = refused(&format!("web {target}"), "host-a", cause);
        assert!(problem.contains(" example.com:443`"), "{problem}");
    }
    lab.passes("web db:5432", "source name route path policy listener connect");
    lab.hosts[1].ok("policy allow --ingress db other:5432");
    refused("web db:5432", "host-b", ":5432) is refused: no ingress rule of db allows it");
}

#[test]
fn a_host_that_is_alone_does_not_vouch_for_its_firewall() {
    need!(root());
    let hosts = [one_host()];
    hosts[0].ok("network create red --subnet 10.1.0.0/24");
    let site = named(&hosts, 0, "red", "site", "--publish 8080:80");
    let outside = || explain(&hosts[0], "--from-outside :8080");
    let is_closed = |problem: String| problem.starts_with("nothing is listening on port 80/tcp in site");
    wait_until("the closed port is named", || outside().problem.is_some_and(is_closed));
    let _server = listen(&site, 80);
    let told = outside();
    let results: Vec<StepResult> = rows(&told, "connect").into_iter().map(|(_, result)| result).collect();
    assert_eq!((&results[..], &told.problem), (&[StepResult::Ok, StepResult::Untried][..], &None), "{told:#?}");
}

#[test]
fn a_host_without_an_ipv4_route_out_says_that_its_ipv4_networks_have_no_egress() {
    need!(root());
    let hosts = [one_host()];
    let [host] = &hosts;
    let networks = [("red", ""), ("both", "--ipv6"), ("inner", "--internal")];
    let _containers = networks.map(|(network, options)| {
        host.ok(&format!("network create {network} {options}"));
        named(&hosts, 0, network, &format!("on-{network}"), "")
    });
    let note = || host.ok("status").lines().find(|line| line.contains("no IPv4 route out")).map(str::to_owned);
    let says = |words: &str| explain(host, "on-red 203.0.113.7:80").problem.is_some_and(|it| it.contains(words));

    wait_until("the route is missed", || says("IPv4 networks have no egress there: give the host a default route"));
    assert_eq!(note(), None, "the host itself reaches nothing");

    host.ns.address("2001:db8::1/64", UNDERLAY);
    host.ns.ip("route add default via 2001:db8::99");
    assert!(says("IPv4 networks have no egress there: add an IPv6 subnet"));
    assert!(note().unwrap().contains("containers on red have no egress"), "{:?}", note());

    host.ns.ip(&format!("route add default via {}", Fabric::vtep(99)));
    assert_eq!(note(), None);
}

#[test]
fn a_caller_behind_ipv4_nat_does_not_blame_a_port_that_it_also_reaches_by_ipv6() {
    need!(root().and(tool("nft")));
    let fabric = Fabric::new();
    let hosts =
        [(1, Fabric::vtep(1), &[][..]), (2, AUTOMATIC, &["--behind-nat"][..])].map(|(number, vtep, options)| {
            let ns = fabric.plug(number);
            ns.address(&format!("2001:db8::{number}/64"), UNDERLAY);
            ns.ip(&format!("route add default via {}", Fabric::vtep(99)));
            Host::start(ns, vtep, options)
        });
    let home = &hosts[1];
    home.ns.run(
        "nft add table ip home ; add chain ip home out { type nat hook postrouting priority 100 ; } ; \
         add rule ip home out tcp dport 8080 masquerade to :2000-2999",
    );
    home.join(&hosts[0]);
    hosts[0].ok("network create red --subnet 10.1.0.0/24 --subnet fd01::/64");
    wait_network("red", &hosts.each_ref());
    let site = named(&hosts, 1, "red", "site", "--publish 8080:80");
    let _server = listen(&site, 80);

    let mut told = None;
    wait_until("the IPv6 call arrives", || {
        let told = told.insert(explain(home, "--from-outside :8080"));
        told.steps.iter().any(|row| row.found.starts_with("[2001:db8::1]:8080 forwards to site"))
    });

    let told = told.unwrap();
    assert_eq!(told.problem, None, "{told:#?}");
    assert!(told.steps.iter().any(|row| row.found.contains("NAT rewrites the source address")), "{told:#?}");
}

#[test]
fn the_accept_of_a_host_without_its_daemon_is_not_taken_for_the_containers() {
    need!(root());
    let mut lab = WebAndDb::new("");
    let site = named(&lab.hosts, 1, "red", "site", "--publish mode=host,published=8080,target=80");
    let _server = listen(&site, 80);
    let call = |lab: &WebAndDb| explain(&lab.hosts[0], "web 10.99.0.2:8080");
    wait_until("the port answers", || rows(&call(&lab), "connect") == [("host-a", StepResult::Ok)]);
    lab.hosts[1].kill_9();
    wait_until("the accept proves nothing", || rows(&call(&lab), "connect") == [("host-a", StepResult::Untried)]);
}
