//! Docker's commands and options beside those of tutorials.

use std::collections::BTreeSet;

use crate::swarm::{Swarm, eventually};
use support::engines::{self, Host, Underlay};
use support::wait_until;

const CREATE: &str = "docker network create -d vxmesh --ipam-driver vxmesh";

/// Two hosts of one cluster, without Swarm. They have no bridge, so vxmesh opens the ports.
fn hosts(underlay: &Underlay) -> [Host; 2] {
    let hosts = [1, 2].map(|number| Host::start(underlay, number));
    for host in &hosts {
        host.run("ip link delete docker0");
        host.start_vxmesh();
    }
    let token = hosts[0].run("vxmesh cluster token --quiet");
    hosts[1].run(&format!("vxmesh cluster join --token {token} {}:7947", hosts[0].address()));
    hosts
}

/// Waits until a host's port leads to a container.
fn leads(underlay: &Underlay, host: &Host, port: u16, name: &str) {
    let ask = format!("curl -s --max-time 2 {}:{port}/cgi-bin/page || true", host.address());
    wait_until(&format!("{ask}: {name}"), || underlay.run(&ask) == format!("{name} 192.0.2.254"));
}

fn web(name: &str, options: &str) -> String {
    format!("docker run -d --name {name} --hostname {name} {options} busybox web")
}

/// A container leaves the networks `one` and `two`, and comes back, in both orders.
fn moves_with_its_port(underlay: &Underlay, host: &Host) {
    host.run(&web("mover", "--network one -p 7000:80"));
    for step in ["connect two", "disconnect one", "connect one", "disconnect two", "connect two"] {
        host.run(&format!("docker network {step} mover"));
        leads(underlay, host, 7000, "mover");
    }
    host.run("docker network disconnect two mover; docker network disconnect one mover");
    host.run("docker network connect two mover; docker network connect one mover");
    leads(underlay, host, 7000, "mover");
    host.run("docker exec mover ping -c 1 -w 20 192.0.2.254");
    eventually(host, "vxmesh status --check");
}

fn each_unspecified_address_opens_its_own_family(host: &Host) {
    host.run(&web("four", "--network one -p 0.0.0.0:8010:80 -p 0.0.0.0:8011:80 -p 8012:80"));
    host.run(&web("six", "--network one -p [::]:8011:80 -p [::]:8013:80"));

    let answer = |at: &str| host.run(&format!("curl -gs --max-time 9 {at}/cgi-bin/page | cut -d ' ' -f 1"));
    for (port, by_ipv4, by_ipv6) in
        [(8012, "four", "four"), (8011, "four", "six"), (8010, "four", ""), (8013, "", "six")]
    {
        let answers = || [answer(&format!("127.0.0.1:{port}")), answer(&format!("[::1]:{port}"))];
        wait_until(&format!("port {port} is open in its families only"), || answers() == [by_ipv4, by_ipv6]);
    }
    host.run("docker rm --force four six");
}

#[test]
fn ports_follow_their_container_and_none_is_given_twice() {
    need!(engines::can_run());
    let underlay = Underlay::new();
    let [a, b] = hosts(&underlay);
    a.run(&format!("{CREATE} one; {CREATE} two"));
    eventually(&b, "docker network inspect one two");
    for host in [&a, &b] {
        moves_with_its_port(&underlay, host);
        host.run("docker restart mover");
        leads(&underlay, host, 7000, "mover");
        host.run("docker rm --force mover");
    }

    // A program of the host has the second port of the range.
    a.run("busybox httpd -p 8001");
    for (host, name, port) in [(&a, "first", 8000), (&a, "second", 8002), (&b, "third", 8000)] {
        host.run(&web(name, "--network one -p 8000-8002:80"));
        leads(&underlay, host, port, name);
    }
    let run = |ports: &str| format!("docker run --rm --network two {ports} busybox true");
    a.refuses(&run("-p 8000-8002:80"), "no port in 8000-8002/tcp is free");
    b.refuses(&run("-p 127.0.0.1:8000:80"), "port is already allocated");
    a.refuses(&run("-p 8001:80"), "8001/tcp: it is in use by busybox (process");
    a.run(&run("-p 8000:80/udp -p 0.0.0.0:8003:80 -p [::]:8003:80 -p 80"));
    each_unspecified_address_opens_its_own_family(&a);
    // The daemon gives up a port from which it sends VXLAN.
    let sockets = a.run("ss --no-header --udp --listening --numeric src 192.0.2.1 sport ge 32768");
    let source = sockets.split_whitespace().find_map(|word| word.strip_prefix("192.0.2.1:"));
    a.run(&run(&format!("-p {}:80/udp", source.unwrap())));
    eventually(&a, "test $(vxmesh endpoint ls | wc -l) = 4");
}

#[test]
fn networks_keep_their_options_and_outlive_the_pruning_of_other_hosts() {
    need!(engines::can_run());
    let [a, b] = hosts(&Underlay::new());
    a.run("vxmesh network create six --subnet fd00:6::/64");
    let router = format!("{CREATE} --subnet 10.70.0.0/24 --aux-address router=10.70.0.2");
    a.refuses(&format!("{router} ranged"), "router=10.70.0.2 could be assigned to a container: specify an --ip-range");
    let ipv6 = "--ipv6 --subnet fd00:70::/64 --ip-range fd00:70::70:0/112";
    a.run(&format!("{router} --ip-range 10.70.0.200/29 {ipv6} ranged"));
    eventually(&b, "docker network inspect ranged | grep 10.70.0.200/29");
    for host in [&a, &b] {
        let shown = host.run("docker run --rm --network ranged busybox ip address");
        assert!(shown.contains(" 10.70.0.20") && shown.contains(" fd00:70::70:"), "{shown}");
    }

    a.run("vxmesh network create idle");
    b.run(&format!("{CREATE} own"));
    eventually(&a, "docker network inspect own");
    eventually(&b, "docker network inspect idle");
    b.run("docker system prune --force");
    eventually(&a, "! vxmesh network ls | grep -w own");
    eventually(&b, "docker network inspect idle ranged");

    // The network's creator can remove it, also after a first attempt has failed.
    b.run(&web("user", "--network ranged"));
    eventually(&a, "vxmesh endpoint ls | grep user");
    a.run("docker network rm ranged");
    eventually(&a, "docker network inspect ranged");
    b.run("docker rm --force user");
    eventually(&a, "! vxmesh endpoint ls | grep ranged");
    a.run("docker network rm ranged");
    eventually(&b, "! docker network inspect ranged");

    // Docker has the network without IPv4, or the log says once that it cannot.
    let said = "cannot create network six in Docker: .*Docker versions before 28";
    for host in [&a, &b] {
        let once = format!("test $(grep -c '{said}' /var/log/vxmesh.log) = 1");
        eventually(host, &format!("docker network inspect six || {once}"));
    }
    a.run("vxmesh network update six --subnet 10.6.0.0/24");
    eventually(&b, "docker network inspect six");
}

/// `web` ignores SIGWINCH, and goes on answering if it is asked.
fn stops_by_its_own_signal(host: &Host) {
    let place = "--network one --constraint node.role==manager --replicas 2";
    host.run(&format!("docker service create -d --name httpd --stop-signal WINCH {place} busybox web"));
    host.run(&web("client", "--network one"));
    let servers = || {
        let pages = host.run("docker exec client sh -c 'for i in 1 2 3 4; do get httpd; done'");
        pages.lines().map(str::to_owned).collect::<BTreeSet<String>>().len()
    };
    wait_until("both containers answer", || servers() == 2);
    host.run("docker kill --signal WINCH $(docker ps --quiet --filter name=httpd.1)");
    wait_until("only one container gets new connections", || servers() == 1);
}

#[test]
fn dockerd_keeps_its_socket_and_finds_no_dead_one() {
    need!(engines::can_run());
    let host = Host::start(&Underlay::new(), 1);
    host.stop_docker();
    host.run("vxmesh daemon --docker --socket /run/vxmesh.sock >/var/log/vxmesh.log 2>&1 & echo $! >/run/vxmesh.pid");
    eventually(&host, "test -S /run/vxmesh-docker.sock");
    host.run("test ! -e /run/docker.sock; sed -i 's/{/{\"debug\": true, /' /etc/docker/daemon.json");
    host.start_docker();
    host.run("vxmesh --socket /run/vxmesh.sock install docker --overlay; docker --context vxmesh ps");

    // Only the daemon asks for events.
    eventually(&host, "grep '/v1\\.[0-9]*/events' /var/log/dockerd.log");

    let plugin = "/run/docker/plugins/vxmesh.sock";
    host.run(&format!("test -S {plugin}"));
    host.run("pid=$(cat /run/vxmesh.pid); kill $pid; tail --pid=$pid -s .02 -f /dev/null");
    host.run(&format!("test ! -e {plugin}; docker volume ls"));
    host.start_vxmesh();
    host.kill_vxmesh();
    // A root helper may remove the socket of a daemon that was killed.
    host.run(&format!("test -S {plugin} -o -n \"$VXMESH_USER\"; vxmesh uninstall docker; test ! -e {plugin}"));
}

mod long {
    use super::*;

    #[test]
    #[ignore = "tests/long runs it"]
    fn options_of_swarms_networks_work_or_are_refused_by_name() {
        need!(engines::can_run());
        let Swarm { underlay, a, b } = Swarm::start();
        let create = "network create --attachable -d vxmesh:swarm";
        let vni = "--opt com.docker.network.driver.overlay.vxlanid_list=4200";
        a.run(&format!("docker {create} {vni} one"));
        eventually(&a, "vxmesh network inspect one | grep -w 4200");
        a.run(&format!("docker {create} {vni} --opt com.docker.network.driver.mtu=9000 two"));
        assert_eq!(a.run("docker run --rm --network two busybox cat /sys/class/net/eth0/mtu"), "1450");
        // A worker's dockerd forgets networks without containers, and then misses a container's first one.
        b.run(&web("resident", "--network one"));
        b.run("docker network connect two resident");
        moves_with_its_port(&underlay, &b);

        let context = format!("docker -H unix:///run/vxmesh/docker.sock {create}");
        a.refuses(&format!("{context} --opt encrypt typo"), "unknown option \"encrypt\"");
        let router = "--subnet 10.70.0.0/24 --aux-address router=10.70.0.2";
        a.refuses(&format!("{context} {router} routed"), "specify an --ip-range");
        a.refuses(&format!("{context} --ipv6 --subnet fd00:6::/64 six"), "without --ipv6");
        a.run(&format!("docker {create} --opt encrypt typo"));
        b.refuses("docker run --rm --network typo busybox true", "unknown option \"encrypt\"");
        a.wait_problem("swarm_network_refused", &["network typo "]);

        stops_by_its_own_signal(&a);
    }
}
