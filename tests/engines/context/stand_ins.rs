//! On a kernel that cannot run Docker's bridges, the context creates networks of vxmesh in their place.

use serde_json::{Value, json};
use support::engines::{self, Docker, Host, Underlay};

use crate::beside_docker::CONTEXT;
use crate::swarm::eventually;

/// A host without netfilter, on which the daemon runs.
fn start_host(underlay: &Underlay, number: u8, docker: Docker) -> Host {
    let host = Host::start_without_netfilter(underlay, number, docker);
    host.start_vxmesh();
    host
}

/// Two such hosts in a cluster, one with each Docker and each Compose.
fn start_cluster(underlay: &Underlay) -> [Host; 2] {
    let hosts = [start_host(underlay, 1, Docker::Current), start_host(underlay, 2, Docker::Oldest)];
    join(&hosts[1], &hosts[0]);
    hosts
}

fn join(host: &Host, member: &Host) {
    let token = member.run("vxmesh cluster token --quiet");
    host.run(&format!("vxmesh cluster join {} --token {token}", member.address()));
}

/// A service with a web server that answers with `hostname`, and with these further settings.
fn web_server(hostname: &str, mut settings: Value) -> Value {
    let server = json!({ "image": "busybox", "command": "web", "hostname": hostname, "stop_grace_period": "0s" });
    settings.as_object_mut().unwrap().extend(server.as_object().unwrap().clone());
    settings
}

/// Writes the file of the project `shop`.
fn write_project(host: &Host, services: &Value, networks: &Value) {
    let file = json!({ "version": "2.4", "services": services, "networks": networks });
    host.run(&format!("cat >/run/compose.yml <<'END'\n{file}\nEND"));
}

/// The command that runs Compose for `shop` in the context.
fn compose_command(host: &Host, arguments: &str) -> String {
    format!("DOCKER_HOST=unix:///run/vxmesh/docker.sock {} -p shop -f /run/compose.yml {arguments}", host.compose())
}

fn compose(host: &Host, arguments: &str) -> String {
    host.run(&compose_command(host, arguments))
}

/// The command that runs `command` in the container of a service.
fn exec(host: &Host, service: &str, command: &str) -> String {
    format!("docker exec {} {command}", host.compose_container("shop", service))
}

/// Waits until the container of `service` gets a page from `target`, and checks that the server is `expected`.
fn assert_reaches(host: &Host, service: &str, target: &str, expected: &str) {
    let page = eventually(host, &format!("{} | grep .", exec(host, service, &format!("get {target}"))));
    assert!(page.starts_with(&format!("{expected} ")), "{target}: {page}");
}

/// The networks that the context lists for a driver, separated by spaces.
fn networks_with_driver(host: &Host, driver: &str) -> String {
    host.run(&format!("echo $({CONTEXT} network ls --filter driver={driver} --format '{{{{.Name}}}}')"))
}

fn wait_for_stand_ins(host: &Host, count: usize) {
    eventually(host, &format!("test $(vxmesh network ls | grep -c shop_default-) = {count}"));
}

#[test]
fn two_hosts_run_one_unchanged_compose_file_as_on_their_own_bridges() {
    need!(engines::can_run());
    let underlay = Underlay::new();
    let hosts = start_cluster(&underlay);
    let only_from_project = json!({ "vxmesh.allow-ingress": "network:shop_default" });
    for host in &hosts {
        let services = json!({
            "web": web_server("web", json!({ "ports": ["8080:80"] })),
            "db": web_server(&format!("db-at-{}", host.address()), json!({ "labels": only_from_project })),
        });
        write_project(host, &services, &json!({}));
        compose(host, "up --detach");
    }

    for host in &hosts {
        for name in ["db", "db.shop_default"] {
            assert_reaches(host, "web", name, &format!("db-at-{}", host.address()));
        }
        eventually(&hosts[0], &format!("curl --silent http://{}:8080/cgi-bin/page | grep '^web '", host.address()));

        let containers = compose(host, "ps --quiet");
        compose(host, "up --detach");
        assert_eq!(compose(host, "ps --quiet"), containers);
    }

    // The daemon offers all that it knows in one round, so the other host's network would come no later than this one.
    hosts.iter().for_each(|host| wait_for_stand_ins(host, 2));
    hosts[0].run("vxmesh network create shared");
    for host in &hosts {
        eventually(host, "docker network inspect shared");
        assert_eq!(networks_with_driver(host, "bridge"), "shop_default");
        assert_eq!(networks_with_driver(host, "vxmesh"), "shared");
        host.run("vxmesh status");
    }

    compose(&hosts[0], "down");
    wait_for_stand_ins(&hosts[1], 1);
    assert_reaches(&hosts[1], "web", "db", &format!("db-at-{}", hosts[1].address()));
}

mod long {
    use super::*;

    /// The address of the underlay's router, which only egress reaches.
    const OUTSIDE: &str = "192.0.2.254";

    fn pings(host: &Host, service: &str, target: &str) -> bool {
        host.try_run(&exec(host, service, &format!("ping -c 1 -W 2 {target}"))).status.success()
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn the_settings_of_a_bridge_apply_and_outlast_restarts() {
        need!(engines::can_run());
        let underlay = Underlay::new();
        for (number, docker) in [(1, Docker::Current), (2, Docker::Oldest)] {
            let host = start_host(&underlay, number, docker);
            host.run("vxmesh network create shared");
            eventually(&host, "docker network inspect shared");
            host.run("docker run --detach --restart always --hostname guest --name guest --network shared busybox web");

            let services = json!({
                "web": web_server("web", json!({ "restart": "always", "networks": ["default", "inner", "shared"] })),
                "db": web_server("db", json!({
                    "restart": "always", "networks": { "inner": { "ipv4_address": "172.28.0.10" } },
                })),
                "job": web_server("job", json!({
                    "restart": "always", "labels": { "vxmesh.allow": "network:shop_default" },
                })),
            });
            let options = json!({ "com.docker.network.driver.mtu": "1500", "com.docker.network.bridge.name": "br0" });
            let networks = json!({
                "default": { "driver": "bridge", "driver_opts": options, "enable_ipv6": true },
                "inner": { "internal": true, "ipam": { "config": [{ "subnet": "172.28.0.0/16" }] } },
                "shared": { "external": true },
            });
            write_project(&host, &services, &networks);
            compose(&host, "up --detach");
            let containers = compose(&host, "ps --quiet");

            let restart_daemon = || {
                host.kill_vxmesh();
                host.start_vxmesh();
            };
            let restart_dockerd = || {
                host.stop_docker();
                host.start_docker();
            };
            for event in [&(|| ()) as &dyn Fn(), &restart_daemon, &restart_dockerd] {
                event();
                assert_reaches(&host, "web", "172.28.0.10", "db");
                assert_reaches(&host, "web", "db", "db");
                assert_reaches(&host, "web", "guest", "guest");
                eventually(&host, &exec(&host, "job", "ping -4 -c 1 web"));
                eventually(&host, &exec(&host, "job", "ping -6 -c 1 web"));
                eventually(&host, &exec(&host, "web", &format!("ping -c 1 {OUTSIDE}")));
                assert!(!pings(&host, "db", OUTSIDE) && !pings(&host, "job", OUTSIDE));

                compose(&host, "up --detach");
                assert_eq!(compose(&host, "ps --quiet"), containers);
                eventually(&host, "vxmesh status");
            }
        }
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn ports_and_egress_go_through_vxmesh_also_beside_a_docker0_without_nat() {
        need!(engines::can_run());
        let host = Host::start_without_netfilter(&Underlay::new(), 1, Docker::Current);
        host.add_servers();
        host.stop_docker();
        host.run(r#"sed -i 's/"bridge": "none", //' /etc/docker/daemon.json"#);
        host.start_docker();
        host.run("ip link show docker0");
        host.start_vxmesh();

        host.run(&format!("{CONTEXT} network create shop"));
        let ports = "-p 127.0.0.1:8080:80 -p 80 -p 5353:80/udp";
        host.run(&format!("{CONTEXT} run --detach --name web --hostname web --network shop {ports} nginx"));

        let shown = host.run(&format!("{CONTEXT} port web"));
        assert!(shown.contains("80/tcp -> 127.0.0.1:8080") && shown.contains("80/udp -> 0.0.0.0:5353"), "{shown}");
        let random = shown.lines().find_map(|line| line.strip_prefix("80/tcp -> 0.0.0.0:")).unwrap();
        for server in ["127.0.0.1:8080".to_owned(), format!("{}:{random}", host.address())] {
            eventually(&host, &format!("curl --silent http://{server} | grep web"));
        }
        host.refuses(&format!("curl --silent --show-error http://{}:8080", host.address()), "Failed to connect");
        let by_udp = format!("exec 3<>/dev/udp/{}/5353; echo >&3; timeout 2 head -c 3 <&3", host.address());
        eventually(&host, &format!("bash -c '{by_udp}' | grep web"));

        host.run(&format!("docker exec web ping -c 1 {OUTSIDE}; ! ip link show docker_gwbridge"));
        host.run("vxmesh status");
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_stand_in_is_local_in_a_swarm_and_goes_with_rm_and_prune() {
        need!(engines::can_run());
        let host = start_host(&Underlay::new(), 1, Docker::Current);
        host.run(&format!("docker swarm init --advertise-addr {}", host.address()));

        for removal in ["rm shop_default", "prune --force"] {
            host.run(&format!("{CONTEXT} network create shop_default"));
            let shown =
                host.run(&format!("{CONTEXT} network inspect -f '{{{{.Driver}}}} {{{{.Scope}}}}' shop_default"));
            assert_eq!(shown, "bridge local");
            host.run(&format!("{CONTEXT} run --detach --name db --network shop_default busybox web"));
            eventually(&host, &format!("docker exec db ping -c 1 db; docker exec db ping -c 1 {OUTSIDE}"));
            host.run("docker kill db");
            // No upstream resolver answers here, so only the cluster can say that a name does not exist.
            let lookup = "nslookup -type=a db.shop_default | grep NXDOMAIN";
            eventually(&host, &format!("{CONTEXT} run --rm --network shop_default busybox {lookup}"));
            host.run("docker rm db");
            wait_for_stand_ins(&host, 1);

            host.run(&format!("{CONTEXT} network {removal}"));
            wait_for_stand_ins(&host, 0);
        }
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_subnet_is_refused_until_the_host_that_has_it_is_removed() {
        need!(engines::can_run());
        let [staying, leaving] = start_cluster(&Underlay::new());
        let create = format!("{CONTEXT} network create --subnet 172.28.0.0/16 shop_default");
        leaving.run(&create);
        wait_for_stand_ins(&staying, 1);

        staying.refuses(&create, "overlaps that of network shop_default on host host-2");

        eventually(&leaving, "vxmesh cluster leave");
        eventually(&staying, &format!("{create} 2>&1 | grep 'vxmesh network rm shop_default-'"));
        staying.run("vxmesh network prune --force");
        staying.run(&create);
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_host_that_was_forgotten_comes_back_with_its_stand_in_and_its_rules() {
        need!(engines::can_run());
        let underlay = Underlay::new();
        let hosts = [1, 2, 3].map(|number| Host::start_without_netfilter(&underlay, number, Docker::Current));
        hosts.iter().for_each(|host| host.start_daemon("--docker --forget-after 10s"));
        let [staying, _, away] = &hosts;
        hosts[1..].iter().for_each(|host| join(host, staying));
        eventually(staying, r#"! vxmesh node ls --format json | grep '"votes": *false'"#);

        write_project(away, &json!({ "web": web_server("web", json!({})) }), &json!({}));
        compose(away, "up --detach");
        let name_now = "vxmesh network ls | grep -o 'shop_default-[0-9a-f]*'";
        let before = away.run(name_now);
        away.run(&format!("vxmesh policy deny {before} {OUTSIDE}"));

        underlay.run("ip link set p3 down");
        eventually(staying, "! vxmesh node ls | grep host-3");
        underlay.run("ip link set p3 up");
        eventually(away, &format!("{name_now} | grep -v {before}"));
        assert_reaches(away, "web", "web", "web");

        compose(away, "down");
        compose(away, "up --detach");
        eventually(away, &exec(away, "web", "ping -c 1 192.0.2.1"));
        assert!(!pings(away, "web", OUTSIDE));
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_host_of_the_last_release_runs_the_same_project_on_a_network_of_its_own() {
        need!(engines::can_run());
        let released = match support::released_program() {
            Ok(program) => program,
            Err(why) => return support::skip(&why),
        };
        let underlay = Underlay::new();
        let (new, old) = (start_host(&underlay, 1, Docker::Current), Host::start_with(&underlay, 2, Docker::Current));
        std::fs::copy(released, old.file("/run/bin/vxmesh")).unwrap();
        old.start_vxmesh();
        // A cluster that a later release has founded admits no earlier one.
        join(&new, &old);
        for (host, db) in [(&new, "new"), (&old, "old")] {
            let services = json!({ "web": web_server("web", json!({})), "db": web_server(db, json!({})) });
            write_project(host, &services, &json!({}));
        }

        compose(&new, "up --detach");
        // That release offers the record to its Docker, under the name in the cluster.
        eventually(&old, "docker network ls | grep shop_default-");
        compose(&old, "up --detach");
        assert_reaches(&old, "web", "db", "old");
        old.run("vxmesh status");
        compose(&old, "down");
        assert_reaches(&new, "web", "db", "new");

        compose(&new, "down");
        eventually(&old, "! docker network ls | grep shop_default");
    }
}
