//! Networks that are removed and created again, as Compose does after an edit.

use support::engines::{self, Docker, Host, Underlay};
use support::wait_until;

use crate::beside_docker::CONTEXT;
use crate::swarm::eventually;

const CREATE: &str = "network create -d vxmesh --ipam-driver vxmesh";

/// Waits for a problem, and returns the command among its remedies that begins with `start`.
pub(crate) fn advised_command(host: &Host, code: &str, start: &str) -> String {
    host.wait_problem(code, &[]).problem.what.split('`').find(|part| part.starts_with(start)).unwrap().to_owned()
}

#[test]
fn a_container_has_its_rules_from_its_first_packet_on_a_recreated_network() {
    need!(engines::can_run());
    let host = &Host::start_with(&Underlay::new(), 1, Docker::Current);
    host.start_vxmesh();
    host.run(&format!("docker {CREATE} jobs"));
    let probe = "ping -c 1 -w 3 192.0.2.254 >/dev/null && echo open || echo closed; exec web";
    host.run(&format!("docker run --detach --name agent --network jobs busybox sh -c '{probe}'"));
    eventually(host, "docker exec agent ping -c 1 -w 3 192.0.2.254 && docker logs agent | grep .");
    eventually(host, "vxmesh policy allow container:agent 192.0.2.99");

    // The stopped container does not cost those on other networks Docker's bridge.
    host.run(&format!("docker stop agent; docker {CREATE} shop"));
    eventually(host, "docker run --rm --network shop busybox ip link show eth1");

    host.run("docker network disconnect --force jobs agent; docker network rm jobs");
    host.kill_vxmesh();
    host.start_vxmesh();
    host.run(&format!("docker {CREATE} -o encrypted=true jobs; docker network connect jobs agent; docker start agent"));

    eventually(host, "test $(docker logs agent | wc -l) = 2");
    assert_eq!(host.run("docker logs --tail 1 agent"), "closed");
    eventually(host, "vxmesh policy ls | grep 192.0.2.99");
    assert!(!host.has_problem("bypass_by_interface", &[]));

    // Without that container, new ones get Docker's bridge again.
    host.run("docker rm --force agent");
    eventually(host, "docker run --rm --network jobs busybox ip link show eth1");
}

#[test]
fn a_restart_of_dockerd_closes_only_the_networks_of_stopped_containers_with_rules() {
    need!(engines::can_run());
    // With Docker 28, `web` would keep the bridge on any network.
    let host = &Host::start(&Underlay::new(), 1);
    host.start_vxmesh();
    host.run(&format!("docker {CREATE} jobs; docker {CREATE} other; docker {CREATE} shop"));
    host.run("docker run --detach --restart always --name web --network shop busybox web");
    // With any driver, Docker 28 starts no container whose first network is gone. So that is not `jobs`.
    host.run("docker create --restart always --name agent busybox web; docker network disconnect bridge agent");
    host.run("docker network connect jobs agent; docker start agent");
    eventually(host, "vxmesh policy allow container:agent 192.0.2.99");

    host.run("docker stop agent; docker network disconnect --force jobs agent; docker network rm jobs");
    host.run("docker network connect other agent");
    eventually(host, r#"grep 'stopped containers with rules.*"other"' /var/log/vxmesh.log"#);
    host.stop_docker();
    host.start_docker();

    eventually(host, "docker exec web ip link show eth1");
    eventually(host, "docker exec agent sh -c 'ip link show eth0 && ! ip link show eth1'");
}

#[test]
fn an_older_network_does_not_replace_one_with_other_settings() {
    need!(engines::can_run());
    let host = &Host::start_with(&Underlay::new(), 1, Docker::Current);
    host.start_vxmesh();
    // The network stays in the cluster when Docker removes it, as one of another host does.
    let project = "--label com.docker.compose.project=shop";
    host.run(&format!("vxmesh network create {project} shop; docker create {project} busybox"));
    let recreate = |docker: &str, options: &str| format!("docker network rm shop; {docker} {CREATE} {options} shop");

    eventually(host, &format!("{} 2>&1 | grep 'is not internal'", recreate(CONTEXT, "--internal")));

    eventually(host, &recreate("docker", "--subnet 10.9.0.0/24"));
    let remedy = advised_command(host, "network_differs", "vxmesh network rm");
    host.run("docker network inspect shop | grep 10.9.0.0/24");

    host.run(&remedy);
    eventually(host, "vxmesh network inspect shop | grep 10.9.0.0/24");
    wait_until("the problem is over", || !host.has_problem("network_differs", &[]));
}
