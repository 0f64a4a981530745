//! Networks with a subnet of Docker's own pool, from which `docker_gwbridge` gets one too.

use support::engines::{self, Underlay};

use super::compose_edits::two_hosts;
use crate::swarm::eventually;

const CREATE: &str = "docker network create -d vxmesh --ipam-driver vxmesh";
const HAS_EGRESS: &str = "ping -c 1 -w 20 192.0.2.254";

#[test]
#[ignore = "tests/long runs it"]
fn containers_start_on_the_subnet_that_dockers_bridge_would_take() {
    need!(engines::can_run());
    let [used, fresh] = two_hosts(&Underlay::new());
    used.run(&format!("{CREATE} other; docker run --rm --network other busybox true"));
    used.run("ip address show docker_gwbridge | grep 172.18.0.1/16");
    fresh.run(&format!("{CREATE} --subnet 172.18.0.0/16 video; {CREATE} --internal --subnet 172.19.0.0/16 back"));
    for host in [&used, &fresh] {
        eventually(host, "docker network inspect other video");
    }

    for (host, network) in [(&fresh, "other"), (&fresh, "video"), (&used, "other")] {
        host.run(&format!("docker run --rm --network {network} busybox sh -c 'ip link show eth1 && {HAS_EGRESS}'"));
    }
    fresh.run("ip address show docker_gwbridge | grep 172.20.0.1/16");
    eventually(&fresh, "! ip route | grep throw");
    used.run(&format!("docker run --rm --network video busybox {HAS_EGRESS}"));
}

#[test]
#[ignore = "tests/long runs it"]
fn the_subnet_of_dockers_bridge_is_free_after_the_advised_remedy() {
    need!(engines::can_run());
    let [host, _] = two_hosts(&Underlay::new());
    host.run(&format!("{CREATE} other; docker run --detach --name box --network other busybox web"));
    let create = format!("{CREATE} --subnet 172.18.0.0/16 video");
    host.refuses(&create, "`docker network rm docker_gwbridge`");

    host.run(&format!("docker stop box; docker network rm docker_gwbridge; {create}; docker start box"));

    host.run(&format!("docker run --rm --network video busybox sh -c 'ip link show eth1 && {HAS_EGRESS}'"));
}
