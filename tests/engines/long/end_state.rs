//! Containers and networks end up as they should be, or `status` says why not.

use support::engines::{self, Docker, Host, Underlay};
use support::wait_until;

use crate::neighbours::runs;
use crate::swarm::{Swarm, eventually};

const CROWD_SIZE: usize = 150;

fn cluster(underlay: &Underlay) -> [Host; 2] {
    let [a, b] = [1, 2].map(|number| Host::start(underlay, number));
    [&a, &b].into_iter().for_each(Host::start_vxmesh);
    let token = a.run("vxmesh cluster token --quiet");
    b.run(&format!("vxmesh cluster join --token {token} {}:7947", a.address()));
    [a, b]
}

/// The crowd is on the second host, which has Docker 26 in `tests/long`.
#[test]
#[ignore = "tests/long runs it"]
fn a_crowd_of_containers_that_start_at_once_all_get_their_names() {
    need!(engines::can_run());
    let [other, host] = &cluster(&Underlay::new());
    need!(runs(host, Docker::Oldest));
    other.run("vxmesh network create shop");
    eventually(other, "docker network inspect shop");
    other.run("docker run --detach --name db --network shop busybox web");
    eventually(host, "docker network inspect shop");
    host.delay_starts();

    let names = Vec::from_iter((0..CROWD_SIZE).map(|number| format!("app{number}")));
    for (number, name) in names.iter().enumerate() {
        let delay = if number % 4 == 0 { "--env START_DELAY=15" } else { "" };
        host.run(&format!("docker create --name {name} --network shop {delay} busybox sleep 9999"));
    }
    host.run(&format!("echo {} | xargs -n 1 -P {CROWD_SIZE} docker start", names.join(" ")));
    assert_eq!(host.run("ls /run/late-* | wc -l"), CROWD_SIZE.div_ceil(4).to_string());

    for name in &names {
        eventually(host, &format!("docker exec {name} ping -c 1 -w 2 db"));
        eventually(other, &format!("docker exec db ping -c 1 -w 2 {name}"));
    }
    eventually(host, "vxmesh status --check");
    let log = host.run("cat /var/log/vxmesh.log");
    assert!(!log.contains("container_incomplete") && !log.contains("container_unreadable"), "{log}");
}

#[test]
#[ignore = "tests/long runs it"]
fn a_container_gets_its_names_if_the_daemon_restarts_during_its_start() {
    need!(engines::can_run());
    let [other, host] = &cluster(&Underlay::new());
    need!(runs(host, Docker::Oldest));
    other.run("vxmesh network create shop");
    eventually(other, "docker network inspect shop");
    other.run("docker run --detach --name db --network shop busybox web");
    eventually(host, "docker network inspect shop");
    host.delay_starts();

    host.run("docker run --detach --name app --network shop --env START_DELAY=10 busybox web >/run/started 2>&1 &");
    eventually(host, "ls /run/late-*");
    host.kill_vxmesh();
    host.start_vxmesh();

    eventually(host, "docker exec app ping -c 1 -w 2 db");
    eventually(other, "docker exec db ping -c 1 -w 2 app");
}

/// The steps are those of docs/engines/reverse-proxy.md.
#[test]
#[ignore = "tests/long runs it"]
fn a_bridge_that_hides_the_clusters_network_is_reported_until_its_containers_have_moved() {
    need!(engines::can_run());
    let [a, b] = &cluster(&Underlay::new());
    let traefik = "docker run --detach --name traefik --network proxy busybox web";
    a.run(&format!("docker network create proxy; {traefik}"));

    let said = a.run("vxmesh network create proxy 2>&1");
    assert!(said.contains("already has a bridge network named proxy"), "{said}");
    a.wait_problem("network_shadowed", &["already exists", "`docker network rm proxy`"]);
    eventually(b, "docker network inspect proxy");
    b.run("docker run --detach --name wiki --network proxy busybox web");
    assert!(!b.has_problem("network_shadowed", &[]));

    a.run("docker rm --force traefik; docker network rm proxy");
    eventually(a, "docker network inspect --format '{{.Driver}}' proxy | grep vxmesh");
    a.run(traefik);
    eventually(a, "docker exec traefik get wiki | grep .");
    wait_until("the problem is over", || !a.has_problem("network_shadowed", &[]));
}

#[test]
#[ignore = "tests/long runs it"]
fn the_publish_label_on_a_container_is_reported_until_a_service_opens_its_port() {
    need!(engines::can_run());
    let swarm = &Swarm::start();
    let host = &swarm.a;
    let task = "image: busybox, command: web, stop_signal: KILL";
    let here = "placement: {constraints: [node.role == manager]}";
    let both = "labels: {vxmesh.publish: '8081:80, 127.0.0.1:9091:90'}";
    let stack = format!(
        "
version: '3.8'
services:
  both: {{{task}, {both}, deploy: {{{here}, {both}}}}}
  wrong: {{{task}, labels: {{vxmesh.publish: '8082:80'}}, deploy: {{{here}}}}}
networks:
  default: {{driver: 'vxmesh:swarm'}}
"
    );
    std::fs::write(host.file("/run/stack.yml"), stack).unwrap();
    host.run("docker --context default stack deploy --resolve-image never --compose-file /run/stack.yml shop");
    swarm.serves(8081, 1);
    host.run("vxmesh network create plain");
    eventually(host, "docker network inspect plain");
    host.run("docker run -d --name wiki --network plain -l vxmesh.publish=8083:80 -l vxmesh.service=docs busybox web");

    host.wait_problem("label_not_in_force", &["shop_wrong.1.", "`deploy.labels`"]);
    host.wait_problem("label_not_in_force", &["container wiki ", "SERVICE --network plain --publish 8083:80`"]);
    assert!(!host.has_problem("label_not_in_force", &["shop_both"]));

    host.run("docker --context default service update --detach --label-add vxmesh.publish=8082:80 shop_wrong");
    host.run("vxmesh service create docs --network plain --publish 8083:80");
    swarm.serves(8082, 1);
    swarm.serves(8083, 1);
    wait_until("the problems are over", || !host.has_problem("label_not_in_force", &[]));
}
