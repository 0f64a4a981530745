//! Many starts of containers on a busy host, for races between dockerd and the daemon.

use support::engines::{self, COMPOSE, Docker, Host};

use crate::neighbours::{PROBE, boot, docker_host, has_bridge, runs};
use crate::swarm::eventually;

/// Keeps all cores busy until the host ends.
fn add_load(host: &Host) {
    host.run("for _ in $(seq $(nproc)); do sh -c 'while :; do :; done' >/dev/null 2>&1 & done");
}

#[test]
#[ignore = "tests/long runs it"]
fn an_allowlist_and_a_plain_neighbour_that_start_together_are_never_confused() {
    need!(engines::can_run());
    need!(engines::has_current_docker());
    need!(engines::has_compose());
    let host = &mut docker_host(Docker::Current);
    need!(runs(host, Docker::Current));
    let common = "image: busybox, restart: always, stop_signal: SIGKILL";
    let file = format!(
        r#"
services:
  agent: {{{common}, container_name: agent, command: "{PROBE}", labels: {{vxmesh.allow: 192.0.2.99}}}}
  plain: {{{common}, container_name: plain, command: web}}
networks:
  default: {{name: shop, external: true}}
"#
    );
    std::fs::write(host.file("/var/lib/compose.yml"), file).unwrap();
    let compose = format!("{COMPOSE} --project-name pair --file /var/lib/compose.yml");
    add_load(host);

    for round in 0..100 {
        let starts_since_up = round % 3 + 1;
        match starts_since_up {
            1 => drop(host.run(&format!("{compose} up --detach --force-recreate"))),
            2 => drop(host.run(&format!("{compose} restart"))),
            _ => {
                boot(host);
                add_load(host);
            }
        }

        assert_eq!(["agent", "plain"].map(|name| has_bridge(host, name)), [false, true], "round {round}");
        eventually(host, &format!("test $(docker logs agent | wc -l) = {starts_since_up}"));
        assert!(!host.run("docker logs agent").contains("open"), "round {round}");
    }
}

#[test]
#[ignore = "tests/long runs it"]
fn restarts_on_two_networks_leave_one_endpoint_with_the_default_route() {
    need!(engines::can_run());
    let host = &docker_host(Docker::Current);
    host.run("docker create --name web --network shop --label vxmesh.allow=any busybox web");
    host.run("docker network connect other web");
    add_load(host);

    for round in 0..300 {
        host.run("docker restart -t 0 web");
        // Both endpoints have the container's name once the daemon has seen the start.
        let named = "vxmesh endpoint ls --format json | grep '\"name\": *\"web\"'";
        eventually(host, &format!("test $({named} | wc -l) = 2"));

        let endpoints = host.run("curl --silent --unix-socket /run/vxmesh/vxmesh.sock http://vxmesh/v1/endpoints");
        let endpoints: Vec<vxmesh::api::Endpoint> = serde_json::from_str(&endpoints).unwrap();
        let marks = endpoints.iter().filter(|endpoint| endpoint.default_route).count();
        assert_eq!(marks, 1, "round {round}: {endpoints:?}");
    }
}
