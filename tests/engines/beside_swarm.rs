//! Subnets, ports and names that vxmesh shares with Swarm.

use support::engines::{self, Host, wait_until};

use crate::beside_docker::CONTEXT;
use crate::recreated::{advised_command, problem};
use crate::swarm::{Swarm, eventually};

#[test]
fn clashes_with_swarm_are_avoided_or_reported() {
    need!(engines::can_run());
    let Swarm { a, b, .. } = &Swarm::start();

    subnets(a, b);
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
    wait_until("the problem is over", || problem(manager, "swarm_subnet_taken").is_none());
}
