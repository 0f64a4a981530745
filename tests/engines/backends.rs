//! Containers of Docker without Swarm that have the label `vxmesh.service`.

use support::engines::{self, Docker, Host, Underlay};
use support::wait_until;

use crate::neighbours::runs;
use crate::recreated::advised_command;
use crate::swarm::eventually;

const RUN: &str = "docker run --detach --network shop --label vxmesh.service=web";
const CREATE_SERVICE: &str = "vxmesh service create web --network shop --publish 8080:80";
/// Healthy while the file /ok exists.
const HEALTHCHECK: &str = "--health-cmd 'test -e /ok' --health-interval 500ms --health-retries 1";

/// A host with the networks `shop` and `other`.
fn docker_host(underlay: &Underlay, docker: Docker) -> Host {
    let host = Host::start_with(underlay, 1, docker);
    host.start_vxmesh();
    host.run("vxmesh network create shop; vxmesh network create other");
    eventually(&host, "docker network inspect shop other");
    host
}

/// The name, weight and state of each backend.
fn backends(host: &Host) -> String {
    host.run("vxmesh service ps web | awk 'NR > 1 { print $1, $5, $6 }' | sort")
}

#[track_caller]
fn wait_backends(host: &Host, expected: &str) {
    wait_until(expected, || backends(host) == expected);
}

/// Waits until a backend answers on the host's published port, and sees the client's address.
fn wait_published(underlay: &Underlay, host: &Host) {
    let ask = format!("curl --silent --max-time 2 {}:8080/cgi-bin/page || true", host.address());
    wait_until(&ask, || underlay.run(&ask).ends_with(" 192.0.2.254"));
}

/// Removes an image that stopped containers use. Given its name, the image store of Docker 29 would keep it for them.
fn remove_image(host: &Host, name: &str) {
    let id = host.docker(&["image", "inspect", "--format", "{{.Id}}", name]);
    host.run(&format!("docker rmi --force {id}; ! docker image inspect {id}"));
}

#[test]
fn a_container_is_a_backend_while_it_is_healthy_and_until_its_stop_signal() {
    need!(engines::can_run());
    let underlay = Underlay::new();
    let host = &docker_host(&underlay, Docker::Current);
    host.run(CREATE_SERVICE);
    // As a first process without a handler, httpd ignores SIGTERM.
    host.run(&format!("{RUN} --name one --stop-timeout 600 {HEALTHCHECK} busybox httpd -f -p 0.0.0.0:80 -h /www"));
    wait_backends(host, "one 1 unhealthy");

    host.run("vxmesh service update web --weight one=3; docker exec one touch /ok");
    wait_backends(host, "one 3 ready");
    wait_published(&underlay, host);

    // Either health check takes it out.
    host.run("vxmesh service update web --health tcp:81,interval=200ms");
    wait_backends(host, "one 3 unhealthy");
    host.run("vxmesh service update web --health tcp:80,interval=200ms");
    wait_backends(host, "one 3 ready");
    host.run("docker exec one rm /ok");
    wait_backends(host, "one 3 unhealthy");
    host.run("docker exec one touch /ok");
    wait_backends(host, "one 3 ready");

    // A later event of the container does not bring it back.
    host.run("docker kill --signal TERM one; docker rename one two");
    wait_backends(host, "two 3 draining");

    host.run("docker restart -t 0 two");
    wait_backends(host, "two 1 ready");
}

#[test]
fn a_backend_keeps_its_verdict_over_a_thread_dump_a_pause_and_a_live_restore() {
    need!(engines::can_run());
    let underlay = Underlay::new();
    let host = &docker_host(&underlay, Docker::Current);
    host.run(CREATE_SERVICE);
    // A check waits while the file /hold exists, so that Docker has no new verdict.
    let check = "--health-cmd 'while test -e /hold; do touch /held; sleep 0.1; done; test ! -e /ill' \
        --health-interval 200ms";
    for (name, signal) in [("one", "TERM"), ("two", "QUIT")] {
        let options = format!("--name {name} --stop-signal {signal} {check} --health-timeout 1h --health-retries 2");
        host.run(&format!("{RUN} {options} busybox sh -c 'trap \"\" QUIT; exec httpd -f -p 0.0.0.0:80 -h /www'"));
    }
    let file =
        |name: &str, path: &str| format!("/proc/$(docker inspect --format '{{{{.State.Pid}}}}' {name})/root{path}");
    let docker_says = |name: &str| host.api(&format!("/containers/{name}/json"))["State"]["Health"]["Status"].clone();
    wait_backends(host, "one 1 ready\ntwo 1 ready");

    // A pause that freezes runc while it starts a check makes `docker unpause` hang.
    for name in ["one", "two"] {
        eventually(host, &format!("touch {}; test -e {}", file(name, "/hold"), file(name, "/held")));
    }

    // The last one that is paused keeps the clients waiting, until the other is back.
    host.run("docker pause one");
    wait_backends(host, "one 1 draining\ntwo 1 ready");
    host.run("docker pause two; docker rename two last");
    wait_backends(host, "last 1 ready\none 1 draining");
    host.run("docker unpause one");
    wait_backends(host, "last 1 draining\none 1 ready");
    assert_eq!(docker_says("one"), "unhealthy");

    // Docker sends no event for this verdict.
    let holds = format!("{} {}", file("one", "/hold"), file("last", "/hold"));
    host.run(&format!("touch {}; rm {holds}; docker unpause last", file("one", "/ill")));
    wait_backends(host, "last 1 ready\none 1 unhealthy");
    wait_until("Docker has checked it again", || docker_says("last") == "healthy");

    host.run(r#"sed -i 's/^{/{"live-restore": true, /' /etc/docker/daemon.json; kill -HUP $(cat /run/docker.pid)"#);
    wait_until("dockerd has read its configuration", || host.api("/info")["LiveRestoreEnabled"] == true);
    host.run(&format!("touch {holds}"));
    host.stop_docker();
    host.start_docker();
    // The new names show that the daemon has heard of both since.
    host.run("docker kill --signal QUIT one; docker rename one ill; docker rename last well");
    wait_backends(host, "ill 1 unhealthy\nwell 1 ready");
    // Docker 20.10 keeps its own verdict.
    let is_current = runs(host, Docker::Current).is_ok();
    assert_eq!(docker_says("well"), if is_current { "starting" } else { "healthy" });

    host.run("docker kill --signal QUIT well");
    wait_backends(host, "ill 1 unhealthy\nwell 1 draining");
    host.run("docker restart -t 0 well");
    wait_backends(host, "ill 1 unhealthy\nwell 1 starting");
}

#[test]
fn a_backend_has_its_services_rules_from_its_first_packet_and_after_each_restart() {
    need!(engines::can_run());
    let underlay = Underlay::new();
    let host = &docker_host(&underlay, Docker::Current);
    host.run(&format!("{CREATE_SERVICE}; vxmesh policy allow service:web 192.0.2.99"));
    let probe = "ping -c 1 -w 1 192.0.2.254 >/dev/null && echo open || echo closed; exec web 2>/dev/null";
    host.run("docker export $(docker create busybox) | docker import - doomed");
    host.run(&format!("{RUN} --name one --label vxmesh.allow=host:8123 --restart always doomed sh -c '{probe}'"));
    wait_published(&underlay, host);

    host.kill_vxmesh();
    host.start_vxmesh();
    wait_published(&underlay, host);

    // Without its image, only the daemon knows whose the labels are. Docker removes no image of a running container.
    host.run("docker stop -t 0 one");
    remove_image(host, "doomed");
    host.run("docker start one");
    wait_published(&underlay, host);

    host.stop_docker();
    host.start_docker();
    wait_published(&underlay, host);
    assert_eq!(host.run("docker logs one"), "closed\nclosed\nclosed");

    // Those whose image the daemon has never seen must not start without their rules.
    host.stop_vxmesh();
    host.run("docker export $(docker create busybox) | docker import - doomed");
    host.run(&format!("{} --name two doomed sh -c '{probe}'", RUN.replace("run --detach", "create")));
    host.run("docker create --name three --network shop --label vxmesh.allow=host:8123 doomed web");
    remove_image(host, "doomed");
    host.start_vxmesh();
    host.run("docker start two three");
    for name in ["two", "three"] {
        host.wait_problem("labels_refused", &[name, "its image was removed", "recreate the container"]);
    }
    eventually(host, "docker logs two | grep closed");
}

#[test]
fn only_a_containers_own_label_joins_and_status_explains_the_rest() {
    need!(engines::can_run());
    let underlay = Underlay::new();
    let host = &docker_host(&underlay, Docker::Current);
    host.run(&format!("{RUN} --name one --network-alias web busybox web"));
    host.run(&format!("{RUN} --name shell --label com.docker.compose.oneoff=True busybox web"));
    host.run(&format!("{RUN} --name task --label com.docker.swarm.service.id=abc busybox web"));
    host.run("docker commit one labelled; docker run --detach --name heir --network shop labelled");

    // A namesake that will not join keeps its name.
    host.run("docker run --detach --name web --network shop labelled");
    host.wait_problem("label_of_image", &["container web"]);
    host.run(&format!("{CREATE_SERVICE} 2>&1 | grep 'web is already the name of endpoint web'"));

    // An heir also keeps its traffic when its image is gone, whether the daemon has seen that or not.
    host.run("docker stop -t 0 web heir");
    host.stop_vxmesh();
    host.run("docker create --name unseen --network shop labelled");
    remove_image(host, "labelled");
    host.start_vxmesh();
    host.run("docker start web unseen");
    host.wait_problem("label_of_image", &["container web"]);
    host.wait_problem("label_image_removed", &["container unseen"]);
    eventually(host, "docker exec web ping -c 1 -w 1 shell && docker exec unseen ping -c 1 -w 1 shell");
    host.run("docker rm --force web heir unseen; docker commit one labelled");
    host.run("docker run --detach --name heir --network shop labelled");

    let create = advised_command(host, "label_service_missing", "vxmesh service create");
    host.run(&format!("{create} --publish 8080:80"));
    assert_eq!(backends(host), "one 1 ready");
    wait_published(&underlay, host);
    let address = host.run("docker exec shell ping -c 1 -w 1 web | awk -F '[()]' 'NR == 1 { print $2 }'");
    host.run(&format!("vxmesh service ls | grep -wF {address}"));
    host.wait_problem("label_of_image", &["heir"]);
    host.wait_problem("label_not_in_force", &["task", "Swarm"]);
    let status: serde_json::Value = serde_json::from_str(&host.run("vxmesh status --format json")).unwrap();
    assert!(status["problems"].as_array().unwrap().iter().all(|problem| !problem.to_string().contains("shell")));

    // Docker gives the default route to the network whose name comes first.
    host.run("docker network connect other one");
    wait_published(&underlay, host);
    host.run("vxmesh service update web --publish-add 8080:80/udp");
    host.run(&advised_command(host, "backend_replies_bypass", "vxmesh service update"));
    wait_published(&underlay, host);
}

#[test]
fn a_backend_answers_over_tcp_on_a_network_without_its_default_route() {
    need!(engines::can_run());
    let underlay = Underlay::new();
    let host = &Host::start_with(&underlay, 1, Docker::Current);
    underlay.run("ip address add 2001:db8::254/64 dev br0 nodad");
    host.run("ip address add 2001:db8::1/64 dev eth0 nodad");
    host.start_vxmesh();
    host.run("vxmesh network create shop --subnet 10.1.0.0/24 --subnet fd01::/64");
    host.run("vxmesh network create other --subnet 10.2.0.0/24 --subnet fd02::/64");
    eventually(host, "docker network inspect shop other");
    host.run(CREATE_SERVICE);

    host.run(&format!("{RUN} --name one --sysctl net.ipv4.conf.all.rp_filter=1 busybox httpd -f -h /www"));
    let inside = format!("nsenter --net --target {}", host.api("/containers/one/json")["State"]["Pid"]);
    let rules = || host.run(&format!("{inside} ip -4 rule; {inside} ip -6 rule"));
    let wait_answers = || {
        for address in ["192.0.2.1", "[2001:db8::1]"] {
            let ask = format!("curl --silent --globoff --max-time 2 {address}:8080/cgi-bin/page || true");
            wait_until(&ask, || underlay.run(&ask).contains("254"));
        }
    };
    wait_answers();
    let initial_rules = rules();
    assert!(!initial_rules.contains("32700"), "{initial_rules}");

    // Docker gives the default routes to the network whose name comes first.
    host.run("docker network connect other one");
    host.run(&format!("{inside} ip route get 192.0.2.254 | grep 'via 10.2.0.1'"));
    host.run(&format!("{inside} ip route get 2001:db8::254 | grep 'via fd02::1'"));
    wait_answers();
    // A rule by port for all clients would keep the backend from learning a path's MTU.
    assert!(rules().lines().all(|rule| !rule.contains("sport") || rule.contains(" to ")), "{}", rules());

    // A socket that is bound to the address on `shop` must not bypass a VPN, whether that routes by rules or not.
    let own = host.api("/containers/one/json")["NetworkSettings"]["Networks"]["shop"]["IPAddress"].clone();
    let wait_route = |device: &str| {
        eventually(host, &format!("{inside} ip route get 192.0.2.254 from {own} | grep 'dev {device}'"));
        wait_answers();
    };
    host.run(&format!("{inside} ip tuntap add vpn mode tun; {inside} ip link set vpn up"));
    host.run(&format!("{inside} ip route add default dev vpn table 51820"));
    host.run(&format!("{inside} ip rule add not fwmark 51820 table 51820 priority 32765"));
    wait_route("vpn");
    host.run(&format!("{inside} ip rule delete priority 32765"));
    wait_route("eth0");
    host.run(&format!("{inside} ip route prepend default dev vpn"));
    wait_route("vpn");
    host.run(&format!("{inside} ip link delete vpn"));
    wait_route("eth0");

    // A kill switch stays when the VPN is down.
    host.run(&format!("{inside} ip rule add prohibit priority 32765"));
    eventually(host, &format!("! {inside} ip route get 192.0.2.254 from {own}"));
    host.run(&format!("{inside} ip rule add fwmark 7 table 77 priority 32764; {inside} ip rule delete priority 32765"));
    wait_route("eth1");
    host.run(&format!("{inside} ip rule delete priority 32764"));
    wait_route("eth0");

    // The rules go with the published port, when the default routes return, and with their interface.
    host.run("vxmesh service update web --publish-rm 80");
    wait_until("the rules are gone", || rules() == initial_rules);
    host.run("vxmesh service update web --publish-add 8080:80");
    wait_answers();
    host.run("docker network disconnect other one");
    wait_until("the rules are gone", || rules() == initial_rules);
    host.run("docker network connect other one");
    wait_answers();
    host.run("docker network disconnect shop one");
    wait_until("the rules are gone", || rules() == initial_rules);
}

#[test]
fn beside_a_bridge_status_reports_only_a_backends_udp_ports() {
    need!(engines::can_run());
    let underlay = Underlay::new();
    let host = &docker_host(&underlay, Docker::Current);
    host.run(&format!("{CREATE_SERVICE}; vxmesh service create dns --network shop --publish 5353:53/udp"));

    // The bridge gets the default route, because its name comes first.
    host.run("docker network create project");
    for (name, service) in [("one", "web"), ("two", "dns")] {
        host.run(&format!("docker create --name {name} --network shop --label vxmesh.service={service} busybox web"));
        host.run(&format!("docker network connect project {name}; docker start {name}"));
    }
    wait_published(&underlay, host);

    // The comparison that finds the second container has seen the first too.
    host.wait_problem("backend_replies_bypass", &["container two", "UDP", "a network of another driver"]);
    assert!(!host.has_problem("backend_replies_bypass", &["container one"]));
}

mod long {
    use serde_json::json;

    use super::*;
    use crate::neighbours::boot;

    #[test]
    #[ignore = "tests/long runs it"]
    fn an_allowlist_and_a_backend_work_after_compose_has_built_again_and_the_host_has_booted() {
        need!(engines::can_run());
        need!(engines::has_current_docker());
        need!(engines::has_compose());
        let underlay = Underlay::new();
        let host = &mut docker_host(&underlay, Docker::Current);
        host.run(&format!("{CREATE_SERVICE}; vxmesh policy allow network:shop 192.0.2.99"));
        let file = json!({
            "networks": { "shop": { "external": true } },
            "services": { "app": {
                "build": ".", "restart": "always", "stop_grace_period": "0s", "networks": ["shop"],
                "labels": { "vxmesh.service": "web", "vxmesh.allow": "db:80" },
            } },
        });
        host.run(&format!("mkdir -p /root/shop; cd /root/shop; echo '{file}' >compose.yaml"));
        host.run(r#"printf 'FROM busybox\nCMD ["web"]\n' >/root/shop/Dockerfile"#);
        for name in ["db", "secret"] {
            host.run(&format!("docker run --detach --restart always --name {name} --network shop busybox web"));
        }

        // The hosts have no buildx.
        let up = format!("cd /root/shop; DOCKER_BUILDKIT=0 {} up --detach --build 2>&1", host.compose());
        host.run(&up);
        host.run(&up);
        wait_published(&underlay, host);
        // `always` starts it at the boot all the same.
        let image = host.api("/containers/shop-app-1/json")["Image"].as_str().unwrap().to_owned();
        host.run(&format!(
            "docker stop shop-app-1; docker rmi --force {image} || true; ! docker image inspect {image}"
        ));

        boot(host);

        wait_published(&underlay, host);
        eventually(host, "docker exec shop-app-1 get db | grep .");
        host.run("docker exec secret get 127.0.0.1 | grep .; ! docker exec shop-app-1 get secret | grep .");
        eventually(host, "vxmesh status --check");
    }
}
