//! Networks that are removed and created again, as Compose does after an edit.

use serde_json::Value;
use support::engines::{self, Host, Underlay};

use crate::swarm::{self, eventually};

const CREATE: &str = "network create -d vxmesh --ipam-driver vxmesh";

/// The problem of `vxmesh status` with this code, in one line.
pub(crate) fn problem(host: &Host, code: &str) -> Option<String> {
    let status: Value = serde_json::from_str(&host.run("vxmesh status --json")).unwrap();
    let found = status["problems"].as_array()?.iter().find(|problem| problem["code"] == code)?;
    found["what"].as_str().map(str::to_owned)
}

#[test]
fn a_container_has_its_rules_from_its_first_packet_on_a_recreated_network() {
    need!(engines::can_run());
    let [host] = &swarm::installed(&Underlay::new());
    host.run(&format!("docker {CREATE} jobs"));
    let probe = "ping -c 1 -w 3 192.0.2.254 >/dev/null && echo open || echo closed; exec web";
    host.run(&format!("docker run --detach --name agent --network jobs busybox sh -c '{probe}'"));
    eventually(host, "docker exec agent ping -c 1 -w 3 192.0.2.254 && docker logs agent | grep .");
    eventually(host, "vxmesh policy allow container:agent 192.0.2.99");

    host.run("docker stop agent; docker network disconnect --force jobs agent; docker network rm jobs");
    host.kill_vxmesh();
    host.start_vxmesh();
    host.run(&format!("docker {CREATE} -o encrypted=true jobs; docker network connect jobs agent; docker start agent"));

    eventually(host, "test $(docker logs agent | wc -l) = 2");
    assert_eq!(host.run("docker logs --tail 1 agent"), "closed");
    eventually(host, "vxmesh policy ls | grep 192.0.2.99");
    assert_eq!(problem(host, "bypass_by_interface"), None);

    // Without that container, new ones get Docker's bridge again.
    host.run("docker rm --force agent");
    eventually(host, "docker run --rm --network jobs busybox ip link show eth1");
}
