//! dockerds without Swarm.

use crate::swarm::eventually;
use support::engines::{self, COMPOSE_1, Host, Underlay};
use support::wait_until;

/// A service of each host. `NAME` and `PORT` differ.
const COMPOSE: &str = "\
version: '3.5'
services:
  NAME:
    image: busybox
    command: sh -c 'mkdir /www; echo NAME >/www/index.html; exec httpd -f -h /www'
    stop_signal: KILL
    ports: ['PORT:80']
networks:
  default:
    driver: vxmesh
    ipam: {driver: vxmesh}
";

#[test]
fn two_dockerds_without_a_swarm_share_networks() {
    need!(engines::can_run());
    let underlay = Underlay::new();
    let [a, b] = [1, 2].map(|number| Host::start(&underlay, number));
    [&a, &b].into_iter().for_each(Host::start_vxmesh);
    let token = a.run("vxmesh cluster token --quiet");
    b.run(&format!("vxmesh cluster join --token {token} {}:7947", a.address()));

    // Docker's own allocator would give one address on both hosts.
    let refused = a.try_run("docker network create -d vxmesh blue");
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(said.contains("-d vxmesh --ipam-driver vxmesh"), "{said}");

    // A network that is created on one host exists on both. Names work across hosts, and so do
    // Docker's published ports and egress.
    a.docker(&["network", "create", "-d", "vxmesh", "--ipam-driver", "vxmesh", "blue"]);
    eventually(&b, "docker network inspect blue");
    let web = "mkdir /www; hostname >/www/index.html; exec httpd -f -h /www";
    let run = ["run", "--detach", "--restart", "always", "--network", "blue"];
    let arguments = ["--name", "web", "--publish", "8080:80", "busybox", "sh", "-c", web];
    a.docker(&[&run[..], &arguments].concat());
    b.docker(&[&run[..], &["--name", "db", "--network-alias", "data", "busybox", "sleep", "1000"]].concat());
    let from_b = ["run", "--rm", "--network", "blue", "busybox"];
    for name in ["web", "web.blue"] {
        b.docker(&[&from_b[..], &["ping", "-c", "3", "-w", "9", name]].concat());
    }
    // dockerd tells aliases only after the container's start.
    eventually(&a, "docker exec web ping -c 1 -w 5 data");
    a.docker(&["exec", "web", "ping", "-c", "1", "-w", "5", "192.0.2.254"]);
    let ports = a.docker(&["ps", "--format", "{{.Ports}}"]);
    assert!(ports.contains("8080->80/tcp"), "{ports}");
    let id = a.docker(&["ps", "--quiet"]);
    assert_eq!(underlay.run(&format!("curl -s --max-time 5 {}:8080", a.address())), id);

    // dockerd starts again, and with it the container and its network.
    a.stop_docker();
    a.start_docker();
    eventually(&a, "docker exec web true");
    b.docker(&[&from_b[..], &["ping", "-c", "3", "-w", "9", "web"]].concat());

    // Two hosts create one network at once.
    let create = "docker network create -d vxmesh --ipam-driver vxmesh twin";
    let here = std::thread::scope(|scope| {
        let there = scope.spawn(|| b.try_run(create).status.success());
        a.try_run(create).status.success() | there.join().unwrap()
    });
    assert!(here);
    wait_until("the two networks are one", || {
        let subnet = "docker network inspect --format '{{.IPAM.Config}}' twin";
        let [here, there] = [&a, &b].map(|host| host.try_run(subnet).stdout);
        here == there && a.run("vxmesh network ls").matches("twin").count() == 1
    });

    compose(&a, &b);

    // Docker also shows networks that vxmesh has created, and forgets them after their removal.
    a.run("vxmesh network create green");
    eventually(&b, "docker network inspect green");
    b.run("vxmesh network rm green");
    eventually(&a, "! docker network inspect green");
}

#[test]
fn a_containers_queries_wait_for_the_next_daemon() {
    need!(engines::can_run().and_then(|()| support::tool("dig")));
    let underlay = Underlay::new();
    let host = Host::start(&underlay, 1);
    host.start_vxmesh();
    host.docker(&["network", "create", "-d", "vxmesh", "--ipam-driver", "vxmesh", "blue"]);
    host.docker(&["run", "--detach", "--network", "blue", "--name", "web", "busybox", "sleep", "1000"]);

    let inside = format!("nsenter --net --target {}", host.run("docker inspect --format '{{.State.Pid}}' web"));
    let address = host.run("docker inspect --format '{{.NetworkSettings.Networks.blue.IPAddress}}' web");
    // Docker's resolver has one UDP socket. The daemon has one for queries, and one that is connected to Docker's.
    let listeners = format!("{inside} ss -Huln");
    eventually(&host, &format!("[ $({listeners} | wc -l) = 2 ]"));
    // The rules are in one of the two.
    let rules =
        || host.run(&format!("{inside} iptables -t nat -S OUTPUT || true; {inside} nft list table ip vxmesh || true"));
    // The daemon serves its sockets only when it has made its rules, and Docker's resolver does not know this name.
    eventually(
        &host,
        &format!("{inside} dig @127.0.0.11 +short +time=1 +tries=1 web.blue.vxmesh.internal | grep {address}"),
    );
    let before = rules();

    host.kill_vxmesh();
    host.run(&format!("setsid {inside} dig @127.0.0.11 +short +time=60 +tries=1 web >/run/answer 2>&1 &"));
    eventually(&host, &format!("{listeners} | grep -E '^UNCONN +[1-9]'"));
    host.start_vxmesh();
    assert_eq!(eventually(&host, "grep . /run/answer"), address);
    assert_eq!(rules(), before);
}

/// A project on both hosts has one network. This keeps Docker 20.10 and Compose 1 in the gate.
fn compose(a: &Host, b: &Host) {
    need!(support::tool(COMPOSE_1));
    let compose = |host: &Host, arguments: &str| format!("cd /run/shop; {} {arguments}", host.compose());
    for (host, name, port) in [(a, "front", "8081"), (b, "back", "8082")] {
        let file = COMPOSE.replace("NAME", name).replace("PORT", port);
        host.run(&format!("mkdir -p /run/shop; cat >/run/shop/docker-compose.yml <<'END'\n{file}END"));
        eventually(host, &compose(host, "up -d"));
        eventually(b, "docker network inspect shop_default");
    }
    for (host, own, other) in [(a, "front", "back"), (b, "back", "front")] {
        let get = format!("printf \"GET / HTTP/1.0\\r\\n\\r\\n\" | nc -w 5 {other} 80 | tail -n 1");
        let ask = compose(host, &format!("exec -T {own} sh -c '{get}'"));
        assert_eq!(host.run(&ask), other);
    }
    for host in [b, a] {
        host.run(&compose(host, "down"));
    }
    eventually(a, "! docker network inspect shop_default");
    eventually(b, "! docker network inspect shop_default");
}
