//! A kernel with ip_vs, on which dockerd opens the ports of services that are made outside the context.

use crate::swarm::{eventually, form};
use support::engines::{self, Host, Underlay};
use support::wait_until;

/// Shows the daemon a /proc/net with the file `ip_vs`. Docker's own ports stay dead where the kernel has no IPVS;
/// `tests/long machine` has a kernel on which they work.
const DAEMON_THAT_SEES_IP_VS: &str = r"
mkdir /run/proc-net
ln -s /proc/1/net/* /run/proc-net/
[ -e /run/proc-net/ip_vs ] || touch /run/proc-net/ip_vs
setsid sh -c 'mount --bind /run/proc-net /proc/$$/net && exec vxmesh daemon --docker' >/var/log/vxmesh.log 2>&1 &
echo $! >/run/vxmesh.pid";

#[test]
fn ports_that_docker_opens_are_shown_and_the_remedy_hands_them_to_vxmesh() {
    need!(engines::can_run());
    let underlay = Underlay::new();
    let hosts = [Host::start(&underlay, 1)];
    let host = &hosts[0];
    host.run(DAEMON_THAT_SEES_IP_VS);
    eventually(host, "vxmesh status");
    host.run("vxmesh install docker");
    form(&hosts);
    host.run("docker network create -d vxmesh:swarm blue");
    host.run("docker network create -d vxmesh:swarm --opt encrypted secret");

    let create = |name: &str, options: &str| {
        let create = "docker service create --detach --no-resolve-image --stop-grace-period 0s";
        host.run(&format!("{create} --name {name} {options} busybox web"));
    };
    create("plain", "--network blue -p 8079:80 --replicas 0");
    create("sticky", "--network blue -p 8080:80 --label vxmesh.affinity=client-ip");
    create("guarded", "--network blue -p 8081:80/udp --container-label vxmesh.allow-ingress=198.51.100.7");
    create("sealed", "--network secret -p 8082-8083:80-81 --replicas 0");
    create("alone", "-p 8084:80 --label vxmesh.scheduler=maglev --replicas 0");

    host.wait_problem("port_opened_by_docker", &["*:8080->80/tcp", "balancing labels", "sticky"]);
    host.wait_problem("port_opened_by_docker", &["*:8081->80/udp", "ingress rules", "guarded"]);
    host.wait_problem("port_opened_by_docker", &["*:8082-8083->80-81/tcp", "encryption", "sealed"]);
    host.wait_problem("swarm_service_fault", &["alone", "load-balancing labels"]);
    assert!(!host.has_problem("*", &[" plain"]));
    host.run("vxmesh service ls | grep plain | grep -F '*:8079->80/tcp (opened by Docker)'");
    host.run("vxmesh explain --from-outside 8079 --format json | grep 'Docker opens the port'");
    let explained = host.try_run("vxmesh explain --from-outside 8080");
    assert!(String::from_utf8_lossy(&explained.stderr).contains("bypass the balancing labels"), "{explained:?}");

    host.run("vxmesh install docker --overlay; docker --context vxmesh service update --detach sticky");
    wait_until("the problem is over", || !host.has_problem("port_opened_by_docker", &["sticky"]));
    let page = format!("curl --silent --max-time 2 http://{}:8080/cgi-bin/page || true", host.address());
    wait_until("the server sees its client", || underlay.run(&page).ends_with(" 192.0.2.254"));
}
