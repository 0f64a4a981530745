//! Hosts on their way into a swarm, to vxmesh, and away from it.

use crate::swarm::eventually;
use support::engines::{self, Host, Underlay};

const CONTEXT: &str = "docker --context vxmesh";
const CREATE_SERVICE: &str = "service create --detach --no-resolve-image";
const SOCKET_MOUNT: &str = "--mount type=bind,source=/var/run/docker.sock,target=/var/run/docker.sock";

fn a_compose_network_has_its_name_and_its_rules(a: &Host, b: &Host) {
    a.run("docker network create -d vxmesh --ipam-driver vxmesh shop_default");
    eventually(b, "docker network inspect shop_default");

    let ping = |allowed: &str| {
        let label = format!("--label vxmesh.allow={allowed}");
        a.try_run(&format!("docker run --rm --network shop_default {label} busybox ping -c 1 -w 3 192.0.2.254"))
    };
    let refused = ping("192.0.2.99");
    assert!(String::from_utf8_lossy(&refused.stdout).contains("100% packet loss"), "{refused:?}");
    support::wait_until("an allowed address answers", || ping("192.0.2.254").status.success());
}

/// Repeats the daemon's request after the removal, as a busy dockerd handles it.
fn a_late_offer_brings_no_removed_network_back(a: &Host, b: &Host) {
    let format =
        "{{range $key, $value := .Options}}-o {{$key}}={{$value}} {{end}}--subnet {{(index .IPAM.Config 0).Subnet}}";
    let offer = b.run(&format!("docker network inspect --format '{format}' shop_default"));

    a.run("docker network rm shop_default");
    eventually(b, "! docker network inspect shop_default");

    b.refuses(
        &format!("docker network create -d vxmesh --ipam-driver vxmesh {offer} shop_default"),
        "was removed from the cluster",
    );
}

#[test]
fn the_context_comes_and_goes_without_harm() {
    need!(engines::can_run());
    let host = &Host::start(&Underlay::new(), 1);
    host.start_vxmesh();
    host.run("mkdir /run/ada; chown 4242 /run/ada");
    host.run("echo ada:x:4242:4242::/run/ada:/bin/sh >>/etc/passwd");
    let ada =
        "setpriv --reuid 4242 --regid 4242 --groups $(stat -c %g /run/docker.sock) env -i HOME=/run/ada PATH=$PATH";

    let said = host.run("SUDO_UID=4242 vxmesh install docker --overlay");
    host.run(&format!("{ada} {CONTEXT} ps"));
    let advice = said.split('`').find(|part| part.starts_with("docker context create")).unwrap();
    host.run(&format!("{ada} docker context rm vxmesh && {ada} {advice} && {ada} {CONTEXT} ps"));

    host.run(&format!("docker swarm init --advertise-addr {}", host.address()));
    a_service_on_dockers_overlay_stays_untouched(host);

    host.run(&format!("{CONTEXT} create --name panel {SOCKET_MOUNT} busybox web"));
    host.run(&format!("{CONTEXT} {CREATE_SERVICE} --name router --replicas 0 {SOCKET_MOUNT} busybox web"));
    let said = host.run("SUDO_UID=4242 vxmesh uninstall docker");
    assert!(said.contains("container panel mounts") && said.contains("service router mounts"), "{said}");
    assert!(!said.contains("front"), "{said}");
    host.run(&format!("! {ada} docker context inspect vxmesh"));

    // Swarm still has the usual ports.
    host.stop_vxmesh();
    host.start_daemon("");
}

fn a_service_on_dockers_overlay_stays_untouched(host: &Host) {
    host.run("docker network create -d overlay old");
    host.run(&format!("docker {CREATE_SERVICE} --name front --network old -p 8081:80 {SOCKET_MOUNT} busybox web"));
    eventually(host, "docker service scale --detach front=0");
    let before = host.api("/services/front")["Spec"].take();

    eventually(host, &format!("{CONTEXT} service scale --detach front=0"));

    assert_eq!(host.api("/services/front")["Spec"], before);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "tests/long runs it"]
    fn networks_without_swarm_are_looked_after_in_a_swarm() {
        need!(engines::can_run());
        let underlay = Underlay::new();
        let [a, b] = &[1, 2].map(|number| Host::start(&underlay, number));
        [a, b].into_iter().for_each(Host::start_vxmesh);
        b.run(&engines::invitation(&a.run("vxmesh install docker --overlay")));

        let create_network = format!("{CONTEXT} network create -d overlay --attachable my-net");
        let create_service =
            format!("{CONTEXT} {CREATE_SERVICE} --name web --mode global --network my-net busybox web");
        a.run(&create_network);
        eventually(b, "docker network inspect my-net");
        a.refuses(&create_service, "`docker swarm init`");

        a.run(&format!("docker swarm init --advertise-addr {}", a.address()));
        b.run(&a.run("docker swarm join-token worker | grep docker"));
        a.refuses(&create_service, "`vxmesh network rm my-net`");

        a.run("vxmesh network rm my-net");
        for host in [a, b] {
            eventually(host, "! docker network inspect my-net");
        }
        a.run(&create_network);
        a.run(&create_service);
        eventually(b, "docker ps | grep web");

        a_compose_network_has_its_name_and_its_rules(a, b);
        a_late_offer_brings_no_removed_network_back(a, b);
    }
}
