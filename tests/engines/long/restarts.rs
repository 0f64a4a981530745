//! Containers that dockerd cannot start at its own start.

use crate::swarm::{eventually, form_for_restarts, installed};
use support::engines::{self, Underlay};

/// Swarm attaches no container on a drained node, and dockerd waits 20 s for that.
#[test]
#[ignore = "tests/long runs it"]
fn a_container_is_a_problem_until_swarm_gives_it_its_network() {
    need!(engines::can_run());
    let underlay = Underlay::new();
    let hosts = installed(&underlay);
    form_for_restarts(&hosts);
    let [a, b] = hosts;
    a.run("docker network create -d vxmesh:swarm --attachable my-net");
    b.run("docker run -d --restart always --stop-signal KILL --name old --network my-net busybox web");
    b.stop_docker();
    a.run("docker node update --availability drain host-2");
    b.start_docker();
    b.wait_problem("container_stopped", &["container old "]);
    a.run("docker node update --availability active host-2");
    eventually(&a, "docker run --rm --network my-net busybox get old | grep .");
    eventually(&b, "vxmesh status");
}
