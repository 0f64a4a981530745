//! A plain container on a vxmesh network and on a macvlan network has the gateway that it would have beside a bridge.

use support::engines::{self, Docker, Host, Underlay};
use support::wait_until;

use crate::swarm::eventually;

const CREATE_NETWORK: &str = "docker network create -d vxmesh --ipam-driver vxmesh";

#[test]
#[ignore = "tests/long runs it"]
fn the_gateway_is_that_of_a_bridge_with_docker_20() {
    need!(engines::can_run());
    exercise(Docker::Oldest);
}

#[test]
#[ignore = "tests/long runs it"]
fn the_gateway_is_that_of_a_bridge_with_docker_28() {
    need!(engines::can_run().and_then(|()| engines::has_current_docker()));
    exercise(Docker::Current);
}

/// In the alphabet, `home` comes before the macvlan network `lan`, and `proxy` after it.
fn exercise(docker: Docker) {
    let underlay = Underlay::new();
    let mut host = Host::start_with(&underlay, 1, docker);
    host.start_vxmesh();
    host.run(&format!("{CREATE_NETWORK} --subnet 10.61.0.0/24 home; {CREATE_NETWORK} --subnet 10.62.0.0/24 proxy"));
    host.run("docker network create -d macvlan -o parent=eth0 --subnet 198.51.100.0/24 lan");
    let answers = |port: u16| {
        let read = format!("curl --silent --max-time 1 http://192.0.2.1:{port} || true");
        wait_until(&format!("port {port} answers"), || !underlay.run(&read).is_empty());
    };

    // The neighbour starts while the others are stopped on its network.
    for (name, port, first, second) in
        [("media", 8096, "home", "lan"), ("music", 8097, "lan", "home"), ("camera", 8098, "proxy", "lan")]
    {
        host.run(&format!("docker create --restart always --name {name} -p {port}:80 --network {first} busybox web"));
        host.run(&format!("docker network connect {second} {name}"));
    }
    host.run("docker run --detach --restart always --name neighbour -p 8099:80 --network home busybox web");
    host.run("docker start media music camera");

    let check = |host: &Host| {
        for (name, gateway) in [("media", "10.61."), ("music", "10.61."), ("camera", "198.51."), ("neighbour", "172.")]
        {
            eventually(host, &format!("docker exec {name} ip route | grep 'default via {gateway}'"));
        }
        [8096, 8097, 8099].into_iter().for_each(answers);
        host.run("docker exec media ping -c 1 -w 5 192.0.2.254");
    };
    check(&host);

    host.reboot();
    host.start_vxmesh();
    host.start_docker();
    check(&host);

    // Docker chooses anew when a running container joins vxmesh or leaves macvlan.
    host.run("docker network connect home camera");
    answers(8098);
    host.run("docker network disconnect lan media");
    answers(8096);

    // It does not ask the driver when the container joins macvlan.
    host.run("docker network connect lan neighbour");
    host.wait_problem("gateway_lost_to_macvlan", &["neighbour", "lan"]);
    host.run("docker restart neighbour");
    answers(8099);
    wait_until("the problem is over", || !host.has_problem("gateway_lost_to_macvlan", &[]));
}
