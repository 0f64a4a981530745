//! The commands of a Swarm tutorial, as typed, on two hosts.

use std::collections::BTreeSet;

use crate::load::Load;
use support::engines::{self, Host, Underlay};
use support::wait_until;

/// A project without networks, with an alias, for the context in which `overlay` means vxmesh.
const STACK: &str = "\
version: '3.8'
services:
  front:
    image: busybox
    command: web 8080
    ports: ['8080:8080']
  back:
    image: busybox
    command: web
    networks: {default: {aliases: [data]}}
";

/// A project on a network that exists.
const EXTERNAL: &str = "\
version: '3.8'
services:
  guest: {image: busybox, command: web, networks: [my-net]}
networks:
  my-net: {external: true}
";

/// Two hosts in a swarm, with vxmesh as their network.
pub(crate) struct Swarm {
    pub(crate) underlay: Underlay,
    /// The manager.
    pub(crate) a: Host,
    pub(crate) b: Host,
}

impl Swarm {
    pub(crate) fn start() -> Swarm {
        let underlay = Underlay::new();
        let hosts = installed(&underlay);
        form(&hosts);
        let [a, b] = hosts;
        Swarm { underlay, a, b }
    }

    /// Waits until every node answers on a port with this many servers, and each server has seen
    /// the client's own address.
    pub(crate) fn serves(&self, port: u16, servers: usize) {
        for host in [&self.a, &self.b] {
            let url = format!("http://{}:{port}/cgi-bin/page", host.address());
            let ask = format!("for i in 1 2 3 4 5 6; do curl -s --max-time 2 {url} || true; done");
            wait_until(&format!("{servers} servers answer at {url}"), || {
                let pages = self.underlay.run(&ask);
                let seen: BTreeSet<&str> = pages.lines().collect();
                seen.len() == servers && seen.iter().all(|page| page.ends_with(" 192.0.2.254"))
            });
        }
    }
}

/// Starts Docker hosts that form a cluster of vxmesh.
pub(crate) fn installed<const N: usize>(underlay: &Underlay) -> [Host; N] {
    let hosts: [Host; N] = std::array::from_fn(|index| Host::start(underlay, index as u8 + 1));
    hosts.iter().for_each(Host::start_vxmesh);
    let invitation = engines::invitation(&hosts[0].run("vxmesh install docker"));
    for host in &hosts[1..] {
        host.run(&invitation);
    }
    hosts
}

/// Forms a swarm. The first host is the manager.
pub(crate) fn form(hosts: &[Host]) {
    hosts[0].docker(&["swarm", "init", "--advertise-addr", &hosts[0].address()]);
    join(hosts);
}

/// Forms a swarm that never misses a node. Swarm leaves a node `Down` for good if the node registers again just as its
/// heartbeat expires. By default that is after 15 s, which is about what a restart of dockerd takes.
pub(crate) fn form_for_restarts(hosts: &[Host]) {
    hosts[0].docker(&["swarm", "init", "--advertise-addr", &hosts[0].address(), "--dispatcher-heartbeat", "1h"]);
    join(hosts);
}

/// Lets the other hosts join the swarm of the first.
pub(crate) fn join(hosts: &[Host]) {
    let token = hosts[0].run("docker swarm join-token --quiet worker");
    for host in &hosts[1..] {
        host.run(&format!("docker swarm join --token {token} {}", hosts[0].address()));
    }
}

/// Waits until a command succeeds.
pub(crate) fn eventually(host: &Host, script: &str) -> String {
    let mut last = None;
    wait_until(script, || last.insert(host.try_run(script)).status.success());
    String::from_utf8_lossy(&last.unwrap().stdout).trim().to_owned()
}

/// `network create` returns before Swarm has allocated the network. Until then, dockerd reports no driver.
pub(crate) fn wait_allocated(manager: &Host, network: &str) {
    eventually(manager, &format!("docker --context default network inspect -f '{{{{.Driver}}}}' {network} | grep ."));
}

/// Returns the servers that answer six calls of `get NAME` in a new container.
fn servers(host: &Host, network: &str, name: &str) -> BTreeSet<String> {
    let script = format!("for i in 1 2 3 4 5 6; do get {name}; done");
    let pages = host.docker(&["run", "--rm", "--network", network, "busybox", "sh", "-c", &script]);
    pages.lines().filter_map(|page| page.split(' ').next()).map(str::to_owned).collect()
}

#[test]
fn stacks_run_as_written() {
    need!(engines::can_run());
    let swarm = Swarm::start();
    let (a, b) = (&swarm.a, &swarm.b);
    a.run("vxmesh install docker --overlay");
    a.run("docker context use vxmesh");
    a.run("docker network create -d overlay --attachable my-net");
    for (name, file) in [("shop", STACK), ("visit", EXTERNAL)] {
        std::fs::write(a.file(&format!("/run/{name}.yml")), file).unwrap();
        a.run(&format!("docker stack deploy --resolve-image never -c /run/{name}.yml {name}"));
    }
    swarm.serves(8080, 1);
    let front = "docker ps --quiet --filter name=shop_front";
    for name in ["back", "data", "tasks.back"] {
        let ask = format!("id=$({front}); test -n \"$id\"; docker exec $id get {name} | grep .");
        wait_until(name, || [a, b].iter().any(|host| host.try_run(&ask).status.success()));
    }
    wait_until("a service on a given network", || servers(b, "my-net", "guest").len() == 1);
    let ports = a.run("docker service ls --format '{{.Ports}}' --filter name=shop_front");
    assert_eq!(ports, "*:8080->8080/tcp");

    // Ports need no network, and a network for them comes and goes with each update.
    let create = "docker service create --detach --no-resolve-image --replicas 2";
    a.run(&format!("{create} --name open --publish published=8081,target=80 busybox web"));
    a.run(&format!("{create} --name late busybox web"));
    a.run("docker service update --detach --publish-add 8082:80 late");
    [8081, 8082].into_iter().for_each(|port| swarm.serves(port, 2));
    a.run("docker service update --detach --network-add my-net --publish-add 8083:80 open");
    swarm.serves(8083, 2);
    // A port leads to the old network for as long as containers are there.
    let stuck = "--update-order start-first --constraint-add node.hostname==none";
    a.run(&format!("docker service update --detach {stuck} --network-add my-net late"));
    eventually(a, "vxmesh service ls | grep ' late .*my-net'");
    swarm.serves(8082, 2);

    // A service without a network of vxmesh is none of vxmesh.
    a.run("vxmesh service ls | grep visit_guest");
    a.run("docker service update --detach --network-rm my-net visit_guest");
    for host in [a, b] {
        eventually(host, "! { vxmesh service ls; vxmesh status; } | grep visit_guest");
    }
    a.run("docker service update --detach --network-add my-net --publish-add 8084:80 visit_guest");
    swarm.serves(8084, 1);
    a.run("docker network create -d vxmesh:swarm typed");
    wait_allocated(a, "typed");
    let drivers = "docker network ls --format '{{.Name}} {{.Driver}}' | grep -e my-net -e typed";
    assert_eq!(a.run(drivers), "my-net overlay\ntyped vxmesh:swarm");
    let inspect = "docker network inspect --format '{{.Driver}} {{.Labels}}' my-net typed";
    assert_eq!(a.run(inspect), "overlay map[]\nvxmesh:swarm map[]");
    ports_of_single_hosts_are_shown(&swarm);
}

fn ports_of_single_hosts_are_shown(Swarm { underlay, a, b }: &Swarm) {
    b.run("vxmesh install docker --overlay; docker context use vxmesh");
    let create = "docker service create --detach --no-resolve-image --network my-net --mode global";
    a.run(&format!("{create} --name each -p published=8090,target=80,mode=host busybox web"));
    let tasks = "docker service ps --format '{{.Ports}}' each";
    eventually(a, &format!("{tasks} | grep -cF '*:8090->80/tcp' | grep -x 2"));
    for host in [a, b] {
        let name = format!("single-{}", host.address());
        let run = "docker run -d --network my-net -p 8091:80 --expose 81";
        host.run(&format!("{run} --name {name} busybox web"));
        eventually(host, &format!("docker ps --filter name={name} | grep -w 81/tcp"));
        for (name, port) in [("each", 8090), (&name, 8091)] {
            let id = host.run(&format!("docker ps --quiet --filter name={name}"));
            eventually(host, &format!("docker ps | grep '^{id} .*0.0.0.0:{port}->80/tcp'"));
            host.run(&format!("docker port {id} | grep -x '80/tcp -> 0.0.0.0:{port}'"));
            let ask = format!("curl -s --max-time 2 http://{}:{port} || true", host.address());
            wait_until(&ask, || underlay.run(&ask).starts_with(&id));
        }
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_tutorial_runs_as_typed() {
        need!(engines::can_run());
        let swarm = Swarm::start();
        let (a, b) = (&swarm.a, &swarm.b);
        a.run("docker network create -d vxmesh:swarm --attachable my-net");
        let subnet = "--subnet 10.77.0.0/24 --gateway 10.77.0.9 --label team=blue";
        a.run(&format!("docker network create -d vxmesh:swarm --attachable {subnet} other"));
        a.run("docker network create -d vxmesh:swarm --attachable --internal inner");
        a.run("docker network create -d vxmesh:swarm --attachable --opt encrypted secret");

        // Containers find each other by name on every kind of network.
        for network in ["my-net", "other", "inner", "secret"] {
            let name = format!("on-{network}");
            b.run(&format!("docker run -d --name {name} --network {network} busybox web"));
            assert_eq!(servers(a, network, &name).len(), 1, "{network}");
        }
        let out = "docker run --rm --network inner busybox ping -c 1 -w 1 192.0.2.254";
        assert!(!a.try_run(out).status.success(), "an internal network leads out");
        let shown = a.run("vxmesh network inspect other");
        for part in ["10.77.0.0/24", "10.77.0.9", "\"team\": \"blue\""] {
            assert!(shown.contains(part), "no {part} in {shown}");
        }
        eventually(a, "vxmesh network inspect secret | grep encrypted");
        a.run("docker network create -d vxmesh:swarm --attachable --ipv6 --subnet fd00:6::/64 six");
        // Since Docker 28.5, Swarm itself fails at the subnet, before it asks a driver.
        let is_asked = a.run("docker version --format '{{.Server.Version}}'").as_str() < "28.5";
        let why = if is_asked { "create the network without --ipv6" } else { "attaching to network failed" };
        a.refuses("docker run --network six busybox true", why);

        // Services: a virtual IP or several addresses, and ports on every host.
        let create = "docker service create --detach --no-resolve-image --network my-net";
        [a, b].into_iter().for_each(Host::add_servers);
        a.run(&format!("{create} --name web --replicas 3 --publish 8080:80 nginx"));
        a.run(&format!("{create} --name rr --replicas 2 --endpoint-mode dnsrr busybox web"));
        swarm.serves(8080, 3);
        for host in [a, b] {
            wait_until("three servers behind one name", || servers(host, "my-net", "web").len() == 3);
        }
        eventually(a, "docker run --rm --network my-net busybox nslookup rr | grep -c ^Name | grep 2");
        // Without `--detach`: Swarm replaces the tasks one by one, which on a busy machine outlasts a single wait.
        a.run("docker service update --publish-add 5353:53/udp --publish-add 8081:80 web");
        swarm.serves(8081, 3);
        a.run("docker service update --network-add other web");
        wait_until("the service is on a second network", || servers(b, "other", "web").len() == 3);

        // No request is lost while containers are replaced, added and removed.
        swarm.serves(8080, 3);
        let load = Load::start(swarm.underlay.namespace(), &format!("{}:8080", a.address()), 50);
        // The new servers refuse connections at first.
        let slow = r#"--args 'sh -c "sleep 0.5; exec serve"'"#;
        a.run(&format!("docker service update --no-resolve-image --image nginx:new {slow} web"));
        a.run("docker service scale --detach web=5");
        // Each container is a backend on both networks.
        eventually(a, "vxmesh service ls | grep ' web  *10/10 '");
        a.run("docker service scale --detach web=1");
        eventually(a, "vxmesh service ls | grep ' web  *2/2 '");
        let (lost, answered): (Vec<_>, Vec<_>) = load.end().partition(|r| r.lost.is_some());
        assert!(answered.len() > 100 && lost.is_empty(), "{} answers; lost: {lost:?}", answered.len());
        swarm.serves(8080, 1);
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn containers_come_back_with_their_network() {
        need!(engines::can_run());
        let underlay = Underlay::new();
        let hosts = installed(&underlay);
        form_for_restarts(&hosts);
        let [a, mut b] = hosts;
        a.run("docker network create -d vxmesh:swarm --attachable my-net");
        b.run("docker run -d --restart always --name old --network my-net busybox web");
        let create = "docker service create --detach --no-resolve-image --network my-net";
        a.run(&format!("{create} --name each --mode global busybox web"));
        let are_back = |what: &str| {
            wait_until(&format!("a container is back after {what}"), || {
                a.try_run("docker run --rm --network my-net busybox get old | grep .").status.success()
            });
            wait_until(&format!("a service is back after {what}"), || servers(&a, "my-net", "each").len() == 2);
        };
        are_back("its start");
        b.kill_vxmesh();
        b.start_vxmesh();
        are_back("the daemon's death");
        b.stop_docker();
        b.start_docker();
        are_back("a restart of dockerd");
        b.reboot();
        b.start_vxmesh();
        b.start_docker();
        are_back("a reboot");
    }
}
