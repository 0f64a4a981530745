//! Subnets, ports and names that vxmesh shares with Swarm.

use support::engines::{self, Host};
use support::wait_until;

use crate::beside_docker::CONTEXT;
use crate::recreated::advised_command;
use crate::swarm::{Swarm, eventually};

#[test]
fn clashes_with_swarm_are_avoided_or_reported() {
    need!(engines::can_run());
    let Swarm { a, b, .. } = &Swarm::start();

    subnets(a, b);
    a.run("docker network create -d overlay old");
    ports(a);
    names(a, b);
}

fn subnets(manager: &Host, worker: &Host) {
    manager.run("vxmesh network create one; vxmesh network create two");
    worker.run("vxmesh network create three");
    manager.run(&format!("{CONTEXT} network create -d overlay new"));
    eventually(manager, "vxmesh network inspect new");

    manager.run("vxmesh network create early --subnet 10.0.2.0/23");
    manager.run(&format!("{CONTEXT} network create -d overlay --attachable late"));
    manager.run(&advised_command(manager, "swarm_subnet_taken", "vxmesh network rm"));
    eventually(manager, "vxmesh network inspect late && docker run --rm --network late busybox true");
    wait_until("the problem is over", || !manager.has_problem("swarm_subnet_taken", &[]));
}

fn ports(manager: &Host) {
    let create = "service create --detach --no-resolve-image --replicas 0 --publish 8080:80";
    manager.run(&format!("{CONTEXT} {create} --name shop --network new busybox web"));
    let admin = format!("{create} --name admin --network old busybox web");
    manager.refuses(&format!("{CONTEXT} {admin}"), "published by service shop");

    manager.run(&format!("docker {admin}"));
    wait_until("status reports the port", || manager.has_problem("swarm_port_shared", &[]));
    eventually(manager, &format!("{CONTEXT} service scale --detach shop=0 admin=0"));
}

fn names(manager: &Host, worker: &Host) {
    manager.run("vxmesh network create old");
    eventually(worker, "docker network inspect old");

    manager.run(&advised_command(manager, "overlay_namesake", "vxmesh network rm"));
    eventually(worker, "! docker network inspect old");
}
