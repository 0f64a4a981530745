//! Where vxmesh meets the other parts of dockerd: its bridges, its resolver, its firewall and its socket.

use crate::swarm::{self, eventually};
use support::engines::{self, COMPOSE_1, Docker, Host, Underlay};
use support::wait_until;

/// `docker` in the context `vxmesh`.
pub(crate) const CONTEXT: &str = "docker --host unix:///run/vxmesh/docker.sock";
pub(crate) const SOCKET_MOUNT: &str = "type=bind,src=/var/run/docker.sock,dst=/var/run/docker.sock";
const CREATE_NETWORK: &str = "docker network create -d vxmesh --ipam-driver vxmesh";

/// A project that was written for Docker's own drivers. `NAME` differs between the hosts.
const COMPOSE: &str = "\
version: '3.5'
services:
  NAME: {image: busybox, command: web}
networks:
  default:
    driver: overlay
    driver_opts:
      com.docker.network.bridge.name: br-shop
      com.docker.network.bridge.enable_icc: 'true'
";

const DUAL_STACK_COMPOSE: &str = "\
version: '2.4'
services:
  NAME: {image: busybox, command: web}
networks:
  default: {driver: vxmesh, ipam: {driver: vxmesh}, enable_ipv6: true}
";

/// A resolver outside the cluster, for queries without EDNS. It knows one name.
pub(crate) const RESOLVER: &str = r#"
import socket, sys
server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind((sys.argv[1], 53))
while True:
    query, client = server.recvfrom(512)
    known = b"example" in query
    head = "818000010001" if known else "818300010000"
    record = "c00c 0001 0001 00000001 0004 c0000250" if known else ""
    server.sendto(query[:2] + bytes.fromhex(head + "00000000") + query[12:] + bytes.fromhex(record), client)
"#;

fn can_run() -> Result<(), String> {
    engines::can_run().and_then(|()| ["dig", COMPOSE_1, "pgrep", "python3"].into_iter().try_for_each(support::tool))
}

fn pid_of(host: &Host, container: &str) -> String {
    host.run(&format!("docker inspect --format '{{{{.State.Pid}}}}' $(docker ps --quiet --filter name={container})"))
}

/// The addresses that one query in the container `box` brings.
fn dig(host: &Host, query: &str) -> Vec<String> {
    let dig = format!("nsenter --net --target {} dig +short +tries=1 +time=10 @127.0.0.11", pid_of(host, "box"));
    let printed = host.try_run(&format!("{dig} {query}")).stdout;
    String::from_utf8_lossy(&printed).lines().map(str::to_owned).collect()
}

/// The command that asks the socket which a container has mounted.
pub(crate) fn ask_mount(host: &Host, container: &str, path: &str) -> String {
    let socket = format!("/proc/{}/root/var/run/docker.sock", pid_of(host, container));
    format!("curl --silent --show-error --fail --max-time 30 --unix-socket {socket} http://docker{path}")
}

#[test]
fn without_swarm_routes_names_and_compose_files_work_as_on_dockers_networks() {
    need!(can_run());
    let underlay = Underlay::new();
    let [a, b] = &[1, 2].map(|number| Host::start_with(&underlay, number, Docker::Current));
    [a, b].into_iter().for_each(Host::start_vxmesh);
    let token = a.run("vxmesh cluster token --quiet");
    b.run(&format!("vxmesh cluster join --token {token} {}:7947", a.address()));
    a.run(&format!("{CREATE_NETWORK} --ipv6 --subnet 10.61.0.0/24 --subnet 10.62.0.0/24 --subnet fd00:61::/64 blue"));
    eventually(b, "docker network inspect blue");
    underlay.run("ip address add 2001:db8::254/64 dev br0 nodad");

    // In `tests/long`, the two hosts have different versions of Docker.
    std::thread::scope(|scope| {
        for (number, host, other) in [(1, a, b), (2, b, a)] {
            scope.spawn(move || {
                routes_lead_to_other_subnets_and_outside(host, number);
                names_are_found_over_tcp(host, other, number);
                outside_names_survive_a_live_restore(host, other);
            });
        }
    });
    names_follow_a_rename(a, b);
    a_compose_file_for_dockers_drivers_works(a, b);
    automatic_ipv6_subnets_reach_docker(a, b);
}

fn automatic_ipv6_subnets_reach_docker(a: &Host, b: &Host) {
    b.run("vxmesh network create --ipv6 green");
    for host in [a, b] {
        eventually(host, "docker network inspect green");
        assert_eq!(host.run("docker network inspect --format '{{.EnableIPv6}} {{len .IPAM.Config}}' green"), "true 2");
    }
    let said = a.run("vxmesh network update green --subnet 10.63.0.0/24 2>&1");
    assert!(said.contains("Docker cannot add a subnet") && said.contains("10.63.0.0/24"), "{said}");

    for (host, name) in [(b, "back"), (a, "front")] {
        let file = DUAL_STACK_COMPOSE.replace("NAME", name);
        host.run(&format!("mkdir /run/dual; cat >/run/dual/docker-compose.yml <<'END'\n{file}END"));
        host.run(&format!("cd /run/dual; {} up -d", host.compose()));
        eventually(a, "docker network inspect dual_default");
    }
    eventually(a, "docker exec $(docker ps --quiet --filter name=dual.front) ping -6 -c 1 -w 5 back");
}

/// Leaves the container `box`, on `blue` and on a bridge of Docker.
fn routes_lead_to_other_subnets_and_outside(host: &Host, number: u8) {
    host.run(&format!("ip address add 2001:db8::{number}/64 dev eth0 nodad"));
    let run =
        format!("docker run --detach --name box --network blue --ip 10.61.0.1{number} --dns 192.0.2.{}", 3 - number);
    host.run(&format!("{run} busybox sh -c 'ip route >/routes; exec web'"));
    // dockerd's own route has no metric, and is there before the first process.
    eventually(host, "docker exec box grep -x '10.62.0.0/24 via 10.61.0.1 dev eth. *' /routes");
    eventually(host, "docker exec box ping -c 1 -w 5 2001:db8::254");
    // IPv4 still leaves by Docker's bridge.
    assert!(host.run("docker exec box ip route get 192.0.2.254").contains(" via 172."));
    host.run("docker network create --ipv6 --subnet 10.99.0.0/24 --subnet fd00:99::/64 own");
    host.run("docker network connect --alias near --ip 10.99.0.9 own box");
    assert!(host.run("docker exec box ip route get 2001:db8::254").contains(" via fd00:99::1 "));
}

fn names_are_found_over_tcp(host: &Host, other: &Host, number: u8) {
    other.run(&format!("ip netns add far; vxmesh attach blue --netns far --name far{number} --ip 10.62.0.{number}0"));
    let far = format!("10.62.0.{number}0");
    wait_until("the other host's name is found", || dig(host, &format!("+tcp far{number}")) == [far.as_str()]);
    eventually(host, &format!("docker exec box ping -c 1 -w 5 {far}"));
    // Only Docker's resolver knows this name.
    assert_eq!(dig(host, "+tcp near"), ["10.99.0.9"]);
}

fn outside_names_survive_a_live_restore(host: &Host, other: &Host) {
    other.run(&format!("python3 -c '{RESOLVER}' {} >/dev/null 2>&1 &", other.address()));
    wait_until("an outside name is found", || dig(host, "+noedns www.example.org") == ["192.0.2.80"]);
    host.run(r#"sed -i 's/^{/{"live-restore": true, /' /etc/docker/daemon.json; kill -HUP $(cat /run/docker.pid)"#);
    wait_until("dockerd has read its configuration", || host.api("/info")["LiveRestoreEnabled"] == true);
    let before = pid_of(host, "box");
    host.stop_docker();
    host.start_docker();
    assert_eq!(pid_of(host, "box"), before);
    // Not even the first query is lost.
    assert_eq!(dig(host, "+noedns www.example.org"), ["192.0.2.80"]);
    assert_eq!(dig(host, "+tcp near"), ["10.99.0.9"]);
}

fn names_follow_a_rename(a: &Host, b: &Host) {
    let finds = |name: &str, addresses: &[&str]| {
        wait_until(&format!("{name} is {addresses:?}"), || dig(b, name) == addresses);
    };
    a.run("docker run --detach --name web-next --network blue --ip 10.61.0.21 busybox web");
    b.run("docker run --detach --name web --network blue --ip 10.61.0.22 busybox web");
    finds("web-next", &["10.61.0.21"]);
    eventually(a, "vxmesh endpoint inspect web");
    // The new container asks for the name while the old one still has it.
    a.run("docker rename web-next web");
    eventually(b, "! vxmesh endpoint ls | grep web-next");
    b.run("docker rename web web-old");
    finds("web", &["10.61.0.21"]);
    finds("web-old", &["10.61.0.22"]);
}

fn a_compose_file_for_dockers_drivers_works(a: &Host, b: &Host) {
    for (host, name) in [(a, "front"), (b, "back")] {
        let file = COMPOSE.replace("NAME", name);
        host.run(&format!("mkdir /run/shop; cat >/run/shop/docker-compose.yml <<'END'\n{file}END"));
        host.run(&format!("cd /run/shop; DOCKER_HOST=unix:///run/vxmesh/docker.sock {} up -d", host.compose()));
        eventually(b, "docker network inspect shop_default");
    }
    eventually(b, "docker exec $(docker ps --quiet --filter name=back) get front | grep 10.");
    let drivers = "network inspect --format '{{.Driver}} {{.IPAM.Driver}}' shop_default";
    assert_eq!(b.run(&format!("docker {drivers}")), "vxmesh vxmesh");
    assert_eq!(b.run(&format!("{CONTEXT} {drivers}")), "overlay default");
    // This option would close something.
    a.refuses(&format!("{CREATE_NETWORK} -o com.docker.network.bridge.enable_icc=false apart"), "separate networks");
}

#[test]
fn in_a_swarm_the_firewall_the_host_and_the_socket_are_as_users_expect() {
    need!(can_run());
    let underlay = Underlay::new();
    let hosts: [Host; 1] = swarm::installed(&underlay);
    swarm::form(&hosts);
    let [host] = &hosts;
    host.run("iptables -I DOCKER-USER -i eth0 ! -s 192.0.2.100 -p tcp -j DROP");
    host.run("mkdir /run/www; busybox httpd -p 5432 -h /run/www");
    host.run(&format!("{CONTEXT} network create -d overlay --attachable blue"));
    let create = format!("{CONTEXT} service create --detach --no-resolve-image --network blue");
    host.run(&format!("{create} --name app --publish 8080:80 busybox web"));
    // The container connects once, as its first action.
    let first = "sh -c 'nc -w 30 host.docker.internal 5432 </dev/null && touch /reached; exec web'";
    let named = "--host host.docker.internal:host-gateway";
    host.run(&format!("{create} --name tool {named} --mount {SOCKET_MOUNT} busybox {first}"));

    only_the_container_that_names_the_host_reaches_it(host);
    the_hosts_resolver_and_dockers_own_ports_are_open(host);
    rules_in_docker_user_are_named(&underlay, host);
    a_mounted_socket_is_the_contexts_and_outlives_the_daemon(host);
}

fn only_the_container_that_names_the_host_reaches_it(host: &Host) {
    let exec = |service: &str| format!("docker exec $(docker ps --quiet --filter name={service})");
    eventually(host, &format!("{} test -e /reached", exec("tool")));
    let gateway = host.run(&format!("{} awk '/host.docker.internal/ {{print $1}}' /etc/hosts", exec("tool")));
    eventually(host, &format!("{} true", exec("app")));
    host.refuses(&format!("{} nc -w 30 {gateway} 5432", exec("app")), "No route to host");
    assert!(
        host.run(&format!("vxmesh explain $(docker ps --format '{{{{.Names}}}}' | grep tool) {gateway}:5432 || true"))
            .contains("containers may reach")
    );
}

fn the_hosts_resolver_and_dockers_own_ports_are_open(host: &Host) {
    let (address, app) = (host.address(), "docker exec $(docker ps --quiet --filter name=app)");
    host.run(&format!("python3 -c '{RESOLVER}' {address} >/dev/null 2>&1 &"));
    host.run(&format!("docker run --detach --name box --network blue --dns {address} busybox web"));
    wait_until("an outside name is found", || dig(host, "+noedns www.example.org") == ["192.0.2.80"]);
    let ask = format!("{app} nslookup -type=a www.example.org {address} | grep 192.0.2.80");
    assert!(!host.try_run(&ask.replace("nslookup", "timeout 1 nslookup")).status.success());
    host.run(&format!("echo nameserver {address} >/etc/resolv.conf"));
    eventually(host, &ask);

    host.run("docker run --detach --name db --hostname db --publish 5433:80 busybox web");
    eventually(host, &format!("{app} get {address} 5433 | grep ^db"));
    host.run("docker rm --force db box");
    eventually(host, &format!("{app} nc -w 30 {address} 5433 2>&1 | grep 'No route to host'"));
}

fn rules_in_docker_user_are_named(underlay: &Underlay, host: &Host) {
    let rule = "`-A DOCKER-USER ! -s 192.0.2.100/32 -i eth0 -p tcp -j DROP`";
    for command in ["vxmesh install docker", "vxmesh doctor"] {
        let printed = host.run(command);
        assert!(printed.contains(rule) && printed.contains("--dport PORT -j DOCKER-USER`"), "{printed}");
    }
    let ask = format!("curl --silent --max-time 1 http://{}:8080", host.address());
    wait_until("a stranger reads from the port", || !underlay.run(&format!("{ask} || true")).is_empty());
    let problem = host.wait_problem("docker_user_missed", &[rule]).problem;
    let advised = problem.what.rsplit('`').nth(1).unwrap();
    host.run(advised);
    underlay.run(&format!("! {ask}"));
    underlay.run("ip address add 192.0.2.100/24 dev br0");
    wait_until("the allowed client reads", || {
        !underlay.run(&format!("{ask} --interface 192.0.2.100 || true")).is_empty()
    });
    wait_until("the problem is over", || !host.has_problem("docker_user_missed", &[rule]));

    // A listing that fails is not an empty one.
    assert!(!host.has_problem("docker_user_unchecked", &[]), "{}", host.run("vxmesh status"));
    host.run(r"printf '#!/bin/sh\necho cannot open the lock >&2; exit 4\n' >/run/script");
    host.run("install /run/script /run/bin/ip6tables");
    let unchecked = host.wait_problem("docker_user_unchecked", &["cannot open the lock"]);
    assert!(host.run("vxmesh doctor").contains(&unchecked.parts.summary));
    host.run("rm /run/bin/ip6tables");
    wait_until("the problem is over", || !host.has_problem("docker_user_unchecked", &[]));
}

fn a_mounted_socket_is_the_contexts_and_outlives_the_daemon(host: &Host) {
    host.run(&format!(
        "{CONTEXT} run --detach --name single --volume /run/docker.sock:/var/run/docker.sock:ro busybox web"
    ));
    let asks = ["tool", "single"].map(|container| ask_mount(host, container, "/services/app"));
    let both_see_the_port = || {
        for ask in &asks {
            assert!(host.run(ask).contains(r#""PublishedPort":8080"#), "{ask}");
        }
    };
    both_see_the_port();
    // Tools that do not run as root are in the group of dockerd's socket.
    host.run("chgrp 4242 /run/docker.sock");
    eventually(host, "docker exec single stat -c '%g %a' /var/run/docker.sock | grep -x '4242 660'");
    for shown in ["service inspect tool", "inspect single", "ps --no-trunc --format '{{.Mounts}} {{.Labels}}'"] {
        let shown = host.run(&format!("{CONTEXT} {shown} | grep -v tool"));
        assert!(shown.contains("/run/docker.sock") && !shown.contains("vxmesh.socket"), "{shown}");
        assert!(!shown.contains("/run/vxmesh/"), "{shown}");
    }
    host.kill_vxmesh();
    host.start_vxmesh();
    both_see_the_port();
    host.stop_vxmesh();
    host.start_vxmesh();
    both_see_the_port();
    // The consent has outlived the daemons too.
    eventually(host, "docker exec $(docker ps --quiet --filter name=tool) nc -w 30 host.docker.internal 5432");

    // If the socket is lost all the same, `status` says whom to restart.
    let holder = "pgrep --full '^vxmesh hold --listener'";
    host.kill_vxmesh();
    host.run(&format!("pid=$({holder}); kill -9 $pid; tail --pid=$pid -s .02 -f /dev/null"));
    host.start_vxmesh();
    host.wait_problem("context_mount_dead", &["`docker restart single`"]);

    // No container has the new socket, so nothing stays beside a daemon without Docker.
    host.stop_vxmesh();
    host.run("setsid vxmesh daemon --data-port 4790 --gossip-port 7947 >>/var/log/vxmesh.log 2>&1 &");
    eventually(host, &format!("test ! -e /run/vxmesh/docker.sock && ! {holder}"));
}
