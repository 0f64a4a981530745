//! Real tools that read services' ports at Docker's socket.

use crate::beside_docker::{CONTEXT, SOCKET_MOUNT};
use crate::swarm;
use support::engines::{self, Host, Underlay};
use support::wait_until;

/// Where `tests/install` puts the programs.
const TRAEFIK: &str = "/usr/local/lib/vxmesh-tests/traefik/bin/traefik";
const PROMETHEUS: &str = "/usr/local/lib/vxmesh-tests/prometheus";

const PROMETHEUS_CONFIG: &str = "\
global: {scrape_interval: 1s}
scrape_configs:
  - job_name: tasks
    dockerswarm_sd_configs: [{host: 'unix:///var/run/docker.sock', role: tasks, refresh_interval: 1s}]
";

#[test]
#[ignore = "tests/long runs it"]
fn traefik_and_prometheus_find_ports_before_and_after_a_crash() {
    need!(engines::can_run().and_then(|()| [TRAEFIK, PROMETHEUS].into_iter().try_for_each(support::installed)));
    let underlay = Underlay::new();
    let hosts: [Host; 1] = swarm::installed(&underlay);
    swarm::form(&hosts);
    let [host] = &hosts;
    host.run(&format!("{CONTEXT} network create -d overlay --attachable blue"));
    host.run(&format!("cat >/run/prometheus.yml <<'END'\n{PROMETHEUS_CONFIG}END"));

    // The programs and their libraries are those of this machine.
    let create = format!("{CONTEXT} service create --detach --no-resolve-image --network blue");
    let of_machine = ["/usr", "/lib", "/lib64", "/run/prometheus.yml"].into_iter();
    let of_machine = of_machine.filter(|path| host.try_run(&format!("test -e {path}")).status.success());
    let mounts: Vec<String> = of_machine.map(|path| format!("--mount type=bind,src={path},dst={path},ro")).collect();
    let tool = format!("{create} --mount {SOCKET_MOUNT} {}", mounts.join(" "));
    let provider = "--providers.docker.exposedByDefault=false --providers.swarm.exposedByDefault=false \
        --providers.swarm.refreshSeconds=1";
    let traefik = format!("{TRAEFIK} --entryPoints.web.address=:80 --global.checkNewVersion=false {provider}");
    host.run(&format!("{tool} --name traefik --publish 80:80 busybox {traefik}"));
    let prometheus = format!("{PROMETHEUS} --config.file=/run/prometheus.yml --storage.tsdb.path=/data");
    host.run(&format!("{tool} --name prometheus --publish 9090:9090 busybox {prometheus}"));

    let get = |url: &str| underlay.run(&format!("curl --silent --max-time 5 http://{}{url} || true", host.address()));
    let route = |name: &str| {
        let rule = format!("traefik.http.routers.{name}.rule=Host(`{name}`)");
        format!("--name {name} --hostname {name} --label traefik.enable=true --label '{rule}'")
    };
    let both_find = |when: &str, port: u16| {
        // With any driver, Traefik reads a service's port from this label, and a container's from Docker's API.
        let (service, container) = (format!("service-{when}"), format!("container-{when}"));
        let label = format!("--label traefik.http.services.{service}.loadbalancer.server.port={port}");
        host.run(&format!("{create} {} {label} --publish {port}:{port} busybox web {port}", route(&service)));
        host.run(&format!(
            "docker run --detach --network blue {} --expose {port} busybox web {port}",
            route(&container)
        ));
        for name in [service, container] {
            wait_until(&format!("Traefik leads to {name}"), || {
                get(&format!("/ --header 'Host: {name}'")).starts_with(&name)
            });
        }
        wait_until("Prometheus has the target", || get(":9090/api/v1/targets").contains(&format!(":{port}/metrics")));
    };
    both_find("before", 9100);
    let tasks = || host.run("docker ps --quiet --filter name=traefik --filter name=prometheus");
    let running = tasks();
    host.kill_vxmesh();
    host.start_vxmesh();
    both_find("after", 9101);
    assert_eq!(tasks(), running);
}
