//! Partial faults on real daemons: what users see of them. `tests/simulation/partial` has the times and the orders.

use std::net::{IpAddr, UdpSocket};
use std::time::SystemTime;

use humantime::format_rfc3339_seconds;
use serde_json::Value;
use vxmesh::api::NodeDetails;
use vxmesh::api::ProblemDetails;

use support::cluster::{container, wait_agreement, wait_down, wait_settled};
use support::dns::{can, code, data, wait_name};
use support::fabric::Fabric;
use support::host::Host;
use support::lab::wait_network;
use support::netns::Netns;
use support::pages::{Page, calls};
use support::problems::{self, wait_over};
use support::slow_disk::Disk;
use support::{CONVERGENCE_WAIT, holds_within, tool, wait_until};

use crate::services::reachability::vip;

#[track_caller]
fn wait_problem(host: &Host, about: &Host, code: &str) -> ProblemDetails {
    let mut found = None;
    holds_within(CONVERGENCE_WAIT, || {
        found = problems::find(host.problems(), code, &[about.ns.name()]);
        found.is_some()
    });
    let found = found.unwrap_or_else(|| panic!("{code}: {:?}", host.problems()));
    assert_eq!(found.problem.object.as_deref(), Some(about.ns.name()));
    found
}

fn create_shop(hosts: &[Host], options: &str) {
    hosts[0].ok("network create red --subnet 10.1.0.0/24");
    wait_network("red", &Vec::from_iter(hosts));
    hosts[0].ok(&format!("service create shop --network red {options}"));
}

/// Waits until `service ls` shows the ready backends and all backends as `counts`, such as `1/2`.
#[track_caller]
fn wait_listed(host: &Host, counts: &str) {
    let is_listed = holds_within(CONVERGENCE_WAIT, || host.ok("service ls").contains(&format!(" {counts} ")));
    assert!(is_listed, "{counts}: {}", host.ok("service ls"));
}

#[test]
fn with_tcp_closed_a_rule_is_not_confirmed_and_both_hosts_say_why() {
    need!(can());
    let fabric = Fabric::new();
    let [a, b] = fabric.cluster();
    a.ok("network create red --subnet 10.1.0.0/24");
    wait_network("red", &[&b]);
    let confirmed = a.try_line("policy deny red 192.0.2.1");
    assert!(confirmed.ok() && !confirmed.err.contains("not confirmed"), "{confirmed:?}");

    fabric.without_calls();
    let denied = a.try_line("policy deny red 192.0.2.2");
    assert!(denied.ok() && denied.err.contains(&format!("not confirmed by {}", b.ns.name())), "{denied:?}");
    for (host, other) in [(&a, &b), (&b, &a)] {
        let problem = wait_problem(host, other, "sync_unanswered").problem;
        assert!(problem.what.contains("TCP port 7946"), "{problem:?}");
    }

    fabric.heal();
    wait_until("both are ok", || [&a, &b].iter().all(|host| host.status().problems.is_empty()));
}

#[test]
fn a_client_waits_for_the_only_backend_while_its_host_is_silent() {
    need!(can());
    let fabric = Fabric::new();
    let hosts = fabric.cluster::<2>();
    create_shop(&hosts, "");
    let page = Page::start(&hosts[1], "red", "shop");
    let client = container(&hosts[0], "red", "");
    wait_listed(&hosts[0], "1/1");
    let vip = vip(&hosts[0]);

    fabric.cut(&[2]);
    wait_down(&hosts[0], &hosts[1]);
    wait_listed(&hosts[0], "0/1");
    assert_eq!(data(&client.ns, "shop"), [vip.to_string()]);
    assert_eq!(data(&client.ns, page.name()), [page.ip().to_string()]);

    let mut connection = client.ns.enter(|| socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None));
    let connection = connection.as_mut().unwrap();
    connection.set_nonblocking(true).unwrap();
    connection.connect(&std::net::SocketAddr::new(vip, 80).into()).unwrap_err();
    // The answer comes after that to the SYN, if the daemon has refused it.
    assert_eq!(data(&client.ns, "tasks.shop"), [page.ip().to_string()]);

    fabric.heal();
    let is_connected = || {
        assert!(connection.take_error().unwrap().is_none());
        connection.peer_addr().is_ok()
    };
    assert!(holds_within(CONVERGENCE_WAIT, is_connected));
}

/// A client that asks from one socket for ever, as nginx's resolver does.
struct SteadyUdpClient(UdpSocket);

impl SteadyUdpClient {
    fn new(ns: &Netns, server: IpAddr, port: u16) -> SteadyUdpClient {
        let socket = ns.bind(|| UdpSocket::bind("0.0.0.0:0"));
        socket.connect((server, port)).unwrap();
        socket.set_nonblocking(true).unwrap();
        SteadyUdpClient(socket)
    }

    #[track_caller]
    fn wait_answer_of(&self, page: &Page) {
        let is_answered = || {
            // Until the port is open, this fails with the ICMP error of the question before.
            _ = self.0.send(b"?");
            let mut reply = [0; 100];
            self.0.recv(&mut reply).is_ok_and(|len| reply[..len] == *format!("{} 1", page.name()).as_bytes())
        };
        assert!(holds_within(CONVERGENCE_WAIT, is_answered), "{:?} does not reach {}", self.0, page.name());
    }
}

#[test]
fn udp_clients_with_one_socket_move_from_a_dead_host_to_a_replacement() {
    need!(can());
    let fabric = Fabric::new();
    let hosts = fabric.cluster::<3>();
    create_shop(&hosts, "--publish 5300:80/udp");
    let start = |host| Page::start_with(host, "red", "--service shop --publish 5301:80/udp");
    let first = start(&hosts[1]);
    let inside = container(&hosts[0], "red", "");
    let outside = fabric.plug(9);
    wait_listed(&hosts[0], "1/1");

    let mut clients = vec![SteadyUdpClient::new(&inside.ns, vip(&hosts[0]), 80)];
    for ns in [&outside, &inside.ns] {
        clients.extend([5300, 5301].map(|port| SteadyUdpClient::new(ns, Fabric::vtep(1), port)));
    }
    clients.iter().for_each(|client| client.wait_answer_of(&first));

    fabric.cut(&[2]);
    wait_down(&hosts[0], &hosts[1]);
    let replacement = start(&hosts[2]);

    clients.iter().for_each(|client| client.wait_answer_of(&replacement));
    assert_eq!(
        data(&inside.ns, first.name()),
        [first.ip().to_string()],
        "they have moved before the host was given up"
    );
}

#[test]
fn a_dead_host_keeps_its_names_and_ports_from_another_network_until_it_is_removed() {
    need!(can());
    let fabric = Fabric::new();
    let mut hosts = fabric.cluster::<3>();
    create_shop(&hosts, "");
    hosts[0].ok("network create web --subnet 10.2.0.0/24");
    hosts[0].ok("service create other --network web --alias db");
    wait_agreement(&hosts.each_ref());

    let options = "--alias db --service shop --publish 5432:80 --publish mode=host,published=6379,target=80";
    let own = Page::start_with(&hosts[1], "red", options);
    // The older container has the port, and ages are counted in seconds.
    wait_until("a second has begun", || format_rfc3339_seconds(SystemTime::now()).to_string() > own.endpoint.created);
    let namesake = Page::start_with(&hosts[2], "web", "--service other --publish 5432:80");
    let app = container(&hosts[0], "red", "");
    hosts[0].ok(&format!("attach web --netns {}", app.name()));
    wait_agreement(&hosts.each_ref());
    wait_name(&app.ns, "db", &own.ip().to_string());

    // A daemon that has just started gives up on a host sooner.
    hosts[1].kill_9();
    fabric.cut(&[2]);
    hosts[0].terminate();
    hosts[0].restart();
    assert!(holds_within(CONVERGENCE_WAIT, || code(&app.ns, "db") == "NXDOMAIN"));

    let remedy = format!("`vxmesh node rm {}`", hosts[1].ns.name());
    let from_app = ["db:80".to_owned(), "shop:80".to_owned(), format!("{}:5432", Fabric::vtep(1))];
    let questions = from_app.map(|to| format!("{} {to}", app.name()));
    for question in questions.iter().chain([&format!("--from-outside {}:5432", hosts[0].ns.name())]) {
        let explained = hosts[0].try_line(&format!("explain {question} --format json"));
        assert!(!explained.ok() && explained.out.contains(&remedy), "{question}: {explained:?}");
    }
    let unrelated = hosts[0].try_line(&format!("explain {} {}:6379 --format json", app.name(), Fabric::vtep(1)));
    assert!(unrelated.out.contains("allow-egress") && !unrelated.out.contains(&remedy), "{unrelated:?}");

    hosts[0].ok(&format!("node rm {}", hosts[1].ns.name()));
    wait_name(&app.ns, "db", &data(&app.ns, "other")[0]);
    wait_until("the port leads to the namesake", || {
        let explained = hosts[0].try_line(&format!("explain {}", questions[2]));
        explained.ok() && explained.out.contains(namesake.name())
    });
}

#[test]
fn a_backend_that_fails_beside_a_hanging_disk_gets_no_clients() {
    need!(can().and_then(|()| tool("cc")));
    let (disk, fabric) = (Disk::new(), Fabric::new());
    let hosts = [disk.host(&fabric), fabric.host(2)];
    hosts[1].join(&hosts[0]);
    wait_settled(&hosts.each_ref());
    create_shop(&hosts, "--health tcp:80,interval=500ms");
    let [mut failing, _sound] = hosts.each_ref().map(|host| Page::start(host, "red", "shop"));
    wait_listed(&hosts[1], "2/2");

    disk.hold();
    failing.close();
    wait_listed(&hosts[1], "1/2");
    wait_problem(&hosts[1], &hosts[0], "node_cannot_write");
    failing.open();
    wait_listed(&hosts[1], "2/2");

    disk.release();
    wait_until("the other host is ok", || hosts[1].status().problems.is_empty());
}

#[test]
fn a_lossy_path_is_shown_and_its_backend_is_avoided() {
    need!(can());
    let fabric = Fabric::new();
    let hosts = fabric.cluster::<3>();
    create_shop(&hosts, "");
    let pages = [1, 2].map(|host| Page::start(&hosts[host], "red", "shop"));
    let client = container(&hosts[0], "red", "");
    wait_listed(&hosts[0], "2/2");
    let lossy = hosts[2].ns.name();

    fabric.lose_data(50, 1, 3);
    let problem = wait_problem(&hosts[0], &hosts[2], "path_lossy");
    wait_until("only the sound backend is used", || {
        calls(&client.ns, vip(&hosts[0]), 6).by.get(pages[0].name()) == Some(&6)
    });

    let node = hosts[0].api("GET", &format!("/v1/nodes/{lossy}"), &Value::Null).body;
    let loss = serde_json::from_value::<NodeDetails>(node).unwrap().loss.unwrap();
    assert!(loss.lasting && loss.percent > 20, "{loss:?}");
    wait_until("node ls shows it", || hosts[0].ok("node ls").contains("% lost"));
    wait_until("ping shows it", || {
        let pinged = hosts[0].try_line(&format!("ping {lossy}"));
        pinged.out.contains("round-trip loss") && pinged.err.contains("loses packets")
    });
    wait_until("explain shows it", || {
        let explained = hosts[0].try_line(&format!("explain {} {}:80 --format json", client.name(), pages[1].name()));
        explained.out.contains("% round-trip packet loss")
    });
    let metrics = hosts[0].metrics();
    assert!(metrics.contains(&format!("vxmesh_peer_loss_ratio{{peer=\"{lossy}\"}} 0.")), "{metrics}");

    fabric.heal();
    wait_over(&hosts[0], &problem);
}
