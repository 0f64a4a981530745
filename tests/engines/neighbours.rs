//! What one container's label, rules or MAC do to the others on its network.

use support::engines::{self, Docker, Host, Underlay};

use crate::swarm::eventually;

/// Says at once whether the container reaches the outside, and then serves.
pub(crate) const PROBE: &str =
    "sh -c 'ping -c 1 -w 1 192.0.2.254 >/dev/null && echo open || echo closed; exec web 2>/dev/null'";
/// With a stop timeout of 0, dockerd can handle one exit twice, and then restarts the container for ever (moby #48912).
const RUN: &str = "docker run --detach --restart always --stop-signal KILL";

/// A host with the networks `shop` and `other`.
pub(crate) fn docker_host(docker: Docker) -> Host {
    let host = Host::start_with(&Underlay::new(), 1, docker);
    host.start_vxmesh();
    host.run("vxmesh network create shop; vxmesh network create other");
    eventually(&host, "docker network inspect shop other");
    host
}

/// Whether a host has this Docker. Variables can give it another.
pub(crate) fn runs(host: &Host, docker: Docker) -> Result<(), String> {
    let is_before_28 = host.run("docker version --format '{{.Server.Version}}'").as_str() < "28";
    if is_before_28 == (docker == Docker::Oldest) { Ok(()) } else { Err("the host has another Docker".to_owned()) }
}

/// Waits until a container runs, and tells whether it has an interface on `docker_gwbridge`.
pub(crate) fn has_bridge(host: &Host, container: &str) -> bool {
    // With the image store of Docker 29, `docker exec` can fail after `docker restart`.
    let process = format!("$(docker inspect --format '{{{{.State.Pid}}}}' {container})");
    let route = eventually(host, &format!("nsenter --target {process} --net ip route | grep ^default"));
    route.contains("via 172.")
}

/// Cuts the power, and starts the daemon and dockerd in the unit's order.
pub(crate) fn boot(host: &mut Host) {
    host.reboot();
    host.start_vxmesh();
    host.start_docker();
}

#[test]
fn since_docker_28_a_label_or_a_rule_takes_the_bridge_only_from_its_own_container() {
    need!(engines::can_run());
    need!(engines::has_current_docker());
    let host = &mut docker_host(Docker::Current);
    need!(runs(host, Docker::Current));
    host.run(&format!("{RUN} --name early --network shop --publish 8080:80 busybox web"));
    host.run(&format!("{RUN} --name labelled --network shop --label vxmesh.allow=192.0.2.99 busybox {PROBE}"));
    host.run(&format!("{RUN} --name ruled --network shop busybox {PROBE}"));
    eventually(host, "docker logs ruled | grep open && vxmesh policy allow container:ruled 192.0.2.99");
    host.run("vxmesh service create web --network shop; vxmesh policy allow service:web 192.0.2.99");

    host.run("docker restart early ruled");
    assert_eq!(["early", "labelled", "ruled"].map(|name| has_bridge(host, name)), [true, false, false]);
    host.run("docker port early | grep 8080");

    host.run(&format!("{RUN} --name joining --network other busybox web; docker network connect shop joining"));
    assert!(has_bridge(host, "joining"));

    // An internal network brings its rules after the Join that decides, and has no gateway to replace the bridge.
    host.run("vxmesh network create zback --internal; vxmesh network create zruled --internal");
    eventually(host, "docker network inspect zback zruled");
    host.run("vxmesh policy allow network:zruled 192.0.2.99");
    let seconds = [("free", "zback"), ("by-option", "name=zback,driver-opt=allow=any"), ("by-network", "zruled")];
    for (name, second) in seconds {
        host.run(&format!("{RUN} --name {name} --network shop --network {second} busybox web"));
    }
    assert_eq!(["by-option", "by-network"].map(|name| has_bridge(host, name)), [false, false]);
    eventually(host, "test $(vxmesh endpoint ls | grep -cw free) = 2");

    // dockerd answers only after it has started them all.
    eventually(host, "test $(docker logs ruled | wc -l) = 2");
    boot(host);
    assert_eq!(["early", "joining", "free"].map(|name| has_bridge(host, name)), [true; 3]);
    assert_eq!(["labelled", "ruled", "by-option", "by-network"].map(|name| has_bridge(host, name)), [false; 4]);
    eventually(host, "test $(docker logs ruled | wc -l) = 3 && test $(docker logs labelled | wc -l) = 2");
    assert_eq!(host.run("docker logs labelled; docker logs --tail 2 ruled"), ["closed"; 4].join("\n"));
    host.run("! vxmesh status | grep bridge");

    // Docker would put the bridge back when the network with the gateway goes.
    host.run("vxmesh network create zside");
    eventually(host, "docker network inspect zside");
    host.run(&format!("{RUN} --name leaving --network shop --network name=zside,driver-opt=allow=any busybox web"));
    host.run("docker network disconnect zside leaving");
    assert!(!has_bridge(host, "leaving"));

    // A cgroup with the id of a plain container proves nothing.
    let parent = "--cgroup-parent /$CGROUP/$(docker inspect --format '{{.Id}}' early)";
    host.run(&format!("{RUN} --name nested --network shop {parent} --label vxmesh.allow=any busybox web"));
    assert!(!has_bridge(host, "nested"));

    // Rules can also come from an option, or from the network.
    host.run(&format!("{RUN} --name optioned --network name=shop,driver-opt=allow=any busybox web"));
    host.run("vxmesh policy deny network:other 192.0.2.99; docker restart joining");
    assert_eq!(["optioned", "joining"].map(|name| has_bridge(host, name)), [false, false]);

    // Any container can have the label by which a rule selects.
    host.run("vxmesh policy deny tier=db 192.0.2.99; docker restart early");
    assert!(!has_bridge(host, "early"));
}

#[test]
fn a_plain_container_that_gets_rules_while_it_is_stopped_starts_without_the_bridge() {
    need!(engines::can_run());
    need!(engines::has_current_docker());
    let host = &mut docker_host(Docker::Current);
    need!(runs(host, Docker::Current));
    host.run("vxmesh network create back --internal; vxmesh network create ruled --internal");
    eventually(host, "docker network inspect back ruled");
    host.run("vxmesh policy allow network:ruled 192.0.2.99");
    host.run(&format!("{RUN} --name labelled --network shop --label vxmesh.allow=any busybox web"));

    // Docker joins a container's networks in random order, and only `shop` before the other one gives the bridge.
    let [connected, reconnected] = [["c1", "c2", "c3"], ["r1", "r2", "r3"]];
    for name in [connected, reconnected].concat() {
        host.run(&format!("{RUN} --name {name} --network shop --network back busybox web; docker kill {name}"));
    }

    for name in reconnected {
        host.run(&format!("docker network disconnect back {name}"));
        host.run(&format!("docker network connect --driver-opt allow=any back {name}"));
        let start = format!("docker start {name}");
        host.run(&format!("{start} 2>/run/refusal || {{ grep 'start it again' /run/refusal && {start}; }}"));
    }
    assert_eq!(reconnected.map(|name| has_bridge(host, name)), [false; 3]);

    // A boot starts these too, since their exit status is not 0.
    host.run("docker update --restart on-failure c2 c3");
    for name in connected {
        host.run(&format!("docker network connect ruled {name}"));
    }
    boot(host);
    for name in connected {
        eventually(host, &format!("docker ps --format '{{{{.Names}}}}' | grep -x {name}"));
        assert!(!has_bridge(host, name), "{name}");
    }
}

#[test]
fn before_docker_28_status_and_explain_name_the_neighbour_that_has_cost_the_bridge() {
    need!(engines::can_run());
    let host = &docker_host(Docker::Oldest);
    need!(runs(host, Docker::Oldest));
    host.run(&format!("{RUN} --name app --network shop --label vxmesh.allow=any busybox web"));
    host.run(&format!("{RUN} --name proxy --network shop busybox web"));
    host.run(&format!("{RUN} --name apart --network other busybox web"));
    assert_eq!(["proxy", "apart"].map(|name| has_bridge(host, name)), [false, true]);

    let cause = "proxy started without Docker's bridge because container app on network shop";
    eventually(host, &format!("vxmesh status | tr -s '\\n ' ' ' | grep \"[^,] {cause}.*Docker 28\""));
    host.run("vxmesh status --check");
    host.run(&format!("vxmesh explain proxy 192.0.2.1:8123 2>&1 | tr -s '\\n ' ' ' | grep \"{cause}\""));

    // Its process shows now, but would not at the next restart.
    host.run("docker network connect shop apart");
    assert!(!has_bridge(host, "apart"));

    host.run("docker rm --force app apart");
    eventually(host, "docker restart proxy; docker exec proxy ip link show eth1");
    host.run("! vxmesh status | grep bridge");
}

#[test]
fn a_copied_mac_keeps_no_other_container_from_starting() {
    need!(engines::can_run());
    need!(engines::has_current_docker());
    let host = &Host::start_with(&Underlay::new(), 1, Docker::Current);
    need!(runs(host, Docker::Current));
    host.start_vxmesh();
    host.run("docker network create -d vxmesh --ipam-driver vxmesh --subnet 10.9.0.0/24 blue");
    let of_third_address = "--mac-address 02:42:0a:09:00:03";
    host.run(&format!("{RUN} --name copy --network blue --ip 10.9.0.2 {of_third_address} busybox web"));

    host.run("docker run --rm --network blue --ip 10.9.0.3 busybox ping -c 1 -w 10 10.9.0.2");

    host.refuses(&format!("docker run --rm --network blue {of_third_address} busybox true"), "is taken");
}
