//! Rules, rates and labels that users give through Docker and Podman.

use serde_json::{Value, json};

use crate::podman;
use crate::swarm::{Swarm, eventually};
use support::engines::{self, Host, Underlay};

/// A container's first action: prints the ports of the server outside that answer.
const CALLS: &str = "busybox sh -c 'for port in 82 81; do get 192.0.2.9 $port 2>/dev/null | \
                     grep -q host-9 && echo $port; done; true'";

/// A host outside the cluster, with web servers at the ports 81 and 82.
fn server(underlay: &Underlay) -> Host {
    let host = Host::without_engine(underlay, 9);
    host.run("for port in 81 82; do busybox httpd -p 0.0.0.0:$port -h /run/image/www; done");
    host
}

fn inspect(host: &Host, endpoint: &str) -> Value {
    serde_json::from_str::<Value>(&host.run(&format!("vxmesh endpoint inspect {endpoint}"))).unwrap()[0].take()
}

fn plain_docker(number: u8) {
    let underlay = Underlay::new();
    let (_server, host) = (server(&underlay), Host::start(&underlay, number));
    host.start_vxmesh();
    let create = "docker network create -d vxmesh --ipam-driver vxmesh";
    host.refuses(&format!("{create} -o alow=192.0.2.9 typo"), "\"alow\": use \"allow\"");
    host.run(&format!("{create} -o allow=192.0.2.9:81 agents; {create} open; {create} bridged"));

    // These take seconds to appear in `status`.
    host.run("docker run -d --name typo --network open --label vxmesh.alow=192.0.2.9:81 busybox web");
    host.run("docker run -d --name stray --label vxmesh.deny=private busybox web");
    host.run("docker run -d --name old --network bridged busybox web");
    eventually(&host, "vxmesh policy deny old 192.0.2.9");
    host.run("docker run -d --name freed --network open --label vxmesh.deny=192.0.2.9:81 busybox web");
    eventually(&host, "vxmesh policy rm freed 192.0.2.9:81");
    host.run("docker run -d --name sidecar --network container:freed --label vxmesh.deny=any busybox sleep 1000");

    let labels = "--label vxmesh.rate=6.25Mbps --label team=video --label com.docker.compose.project=shop";
    host.run(&format!("docker run -d --name web --network agents -p 8080:80 {labels} busybox web"));
    assert_eq!(host.run("docker exec web ls /sys/class/net | grep eth"), "eth0", "no interface on Docker's bridge");
    eventually(&host, "vxmesh endpoint inspect web");
    let web = inspect(&host, "web");
    assert_eq!(web["labels"], json!({ "com.docker.compose.project": "shop", "team": "video" }));
    assert_eq!(web["rate"], json!({ "out": 50_000_000, "in": 50_000_000 }));
    host.run("grep 'is in bytes per second (as in tc), which is 50mbit' /var/log/vxmesh.log");
    assert!(underlay.run(&format!("curl -s --max-time 20 {}:8080/cgi-bin/page", host.address())).ends_with(".254"));

    assert_eq!(host.run(&format!("docker run --rm --network agents {CALLS}")), "81");
    // Only the container itself has a label on this network.
    host.run(&format!("{create} fresh"));
    assert_eq!(host.run(&format!("docker run --rm --network fresh -l vxmesh.allow=192.0.2.9:81 {CALLS}")), "81");
    // A user's label opens a port of the host, and an image's does not.
    host.run("busybox httpd -p 0.0.0.0:81 -h /run");
    host.run("docker create --name base busybox; docker commit --change 'LABEL vxmesh.allow=host:81' base nosy");
    let call = format!("sh -c 'busybox nc {} 81 </dev/null >&2 && echo open || echo closed'", host.address());
    assert_eq!(host.run(&format!("docker run --rm --network open -l vxmesh.allow=host:81 busybox {call}")), "open");
    assert_eq!(host.run(&format!("docker run --rm --network open nosy {call}")), "closed");

    host.wait_problem("labels_refused", &["typo", "vxmesh.alow"]);
    assert!(!host.try_run("docker exec typo ping -c 1 -w 1 192.0.2.9").status.success());
    host.wait_problem("label_without_network", &["stray"]);
    host.wait_problem("label_not_in_force", &["sidecar", "vxmesh.deny", "shares another container's network"]);
    assert!(!host.has_problem("label*", &["freed"]));
    // A container that was started without rules has Docker's bridge, and obeys them there.
    assert!(!host.try_run("docker exec old ping -c 1 -w 1 192.0.2.9").status.success());
    host.run("vxmesh policy check old 192.0.2.9:81 | grep 'is refused'");
    assert!(!host.has_problem("bypass_by_interface", &[]));
    host.run("docker restart -t 0 old");
    assert!(!host.try_run("docker exec old ping -c 1 -w 1 192.0.2.9").status.success());
    host.run(&format!("{create} later; docker network connect later old; docker network disconnect bridged old"));
    assert_eq!(host.run("docker exec old ls /sys/class/net | grep -c eth"), "1", "no interface on Docker's bridge");
    assert!(!host.try_run("docker exec old ping -c 1 -w 1 192.0.2.9").status.success());
    let proxy = "docker -H unix:///run/vxmesh/docker.sock";
    host.refuses(&format!("{proxy} create --label vxmesh.rate=fast busybox"), "\"fast\" is not a valid rate");
}

#[test]
fn dockers_options_and_labels_hold_from_the_first_packet() {
    need!(engines::can_run());
    plain_docker(1);
}

/// `network` has the rule `allow 192.0.2.9:81`, and `web` has none.
fn podmans_labels(host: &Host, network: &str) {
    let run = "podman run --cgroup-parent /$CGROUP";
    assert_eq!(host.run(&format!("{run} --rm --network {network} {CALLS}")), "81");
    assert_eq!(host.run(&format!("{run} --rm --network web --label vxmesh.allow=192.0.2.9:81 {CALLS}")), "81");
    host.run("tar -c -C /run/image . | podman import --quiet --change 'LABEL vxmesh.allow=host:22' - nosy");
    host.refuses(&format!("{run} --rm --network web nosy true"), "cannot allow access to host ports");
    host.refuses(&format!("{run} --rm --network web -l vxmesh.alow=a.org busybox true"), "vxmesh.alow");
    let labels = "-l vxmesh.rate-in=125kbps -l team=video";
    host.run(&format!("{run} -d --name db --network web {labels} busybox web"));
    let db = inspect(host, "db");
    assert_eq!((&db["labels"], &db["rate"]), (&json!({ "team": "video" }), &json!({ "in": 1_000_000 })));
}

#[test]
fn podmans_options_and_labels_hold_from_the_first_packet() {
    need!(podman::can_run_newer());
    let underlay = Underlay::new();
    let (_server, host) = (server(&underlay), Host::without_engine(&underlay, 1));
    host.start_daemon("");
    podman::prepare_newer(&host);
    host.run("vxmesh install podman web; podman network create -d vxmesh --opt allow=192.0.2.9:81 agents");
    // As the next host would find the network.
    host.run("podman network rm agents");
    host.refuses("podman network create -d vxmesh --opt deny=private agents", "without the rule");
    host.run("podman network create -d vxmesh --opt allow=192.0.2.9:81 agents");
    podmans_labels(&host, "agents");
    labels_hold_for_pods(&host);

    // Only netavark passes a plug-in's stderr on.
    let run = "podman run --cgroup-parent /$CGROUP --rm --network web";
    let said = host.run(&format!("{run} --label vxmesh.rate=125kbps busybox true 2>&1"));
    assert!(said.contains("is in bytes per second (as in tc), which is 1mbit"), "{said}");
}

/// `web` is a network of vxmesh.
fn labels_that_podman_passes_to_no_plugin(host: &Host) {
    let run = "podman run --detach --cgroup-parent /$CGROUP";
    host.run(&format!("{run} --name freed --network web --label vxmesh.deny=192.0.2.9:81 busybox web"));
    host.run("vxmesh policy rm freed 192.0.2.9:81");
    host.run("podman pod create --name pair --network web --label vxmesh.rate=9mbit; podman pod start pair");

    host.run("podman run --detach --pod pair --name late --label vxmesh.deny=192.0.2.9:81 busybox web");
    host.run(&format!("{run} --name noted --network web --annotation vxmesh/deny=any busybox web"));
    host.wait_problem("label_not_in_force", &["late", "vxmesh.deny", "pod pair"]);
    host.wait_problem("annotation_ignored", &["noted", "vxmesh/deny"]);
    let status = host.run("vxmesh status");
    assert!(!status.contains("freed") && !status.contains("vxmesh.rate"), "{status}");

    // As the problem advises.
    host.run("podman rm --force --time 0 noted; podman pod stop --time 0 pair; podman pod start pair");
    assert_eq!(host.run(&format!("podman exec late {}", CALLS.trim_start_matches("busybox"))), "82");
    eventually(host, "vxmesh status --check");
    // Its cgroup is not below the host's.
    host.run("podman pod rm --all --force --time 0");
}

#[test]
fn status_names_the_labels_of_podman_that_are_not_in_force() {
    need!(podman::can_run_newer());
    let underlay = Underlay::new();
    let (_server, host) = (server(&underlay), Host::without_engine(&underlay, 1));
    host.start_daemon("");
    podman::prepare_newer(&host);
    host.run("vxmesh install podman web");
    labels_that_podman_passes_to_no_plugin(&host);
}

/// Podman is locked while the init container starts the pod's network.
const POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: agent, labels: {vxmesh.allow: 192.0.2.9:81, team: audio}}
spec:
  initContainers: [{name: init, image: localhost/busybox, command: [sleep, 0s]}]
  containers: [{name: main, image: localhost/busybox, command: [web]}]
";

fn labels_hold_for_pods(host: &Host) {
    let calls = CALLS.trim_start_matches("busybox");

    host.run(&format!("echo '{POD}' | podman kube play --network web -"));
    assert_eq!(host.run(&format!("podman exec agent-main {calls}")), "81");
    host.run("vxmesh endpoint inspect $(vxmesh endpoint ls -q) | grep audio");

    host.run("podman pod create --name pair --network web");
    host.run("podman create --pod pair --name first --label vxmesh.deny=192.0.2.9:81 busybox web");
    host.run("podman create --pod pair --name second busybox sleep 1d; podman pod start pair");
    assert_eq!(host.run(&format!("podman exec second {calls}")), "82");

    host.run("podman pod stop --time 0 pair; podman create --pod pair --label vxmesh.deny=any busybox web");
    host.refuses("podman pod start pair", "different values for the label vxmesh.deny");
    // Their cgroups are not below the host's.
    host.run("podman pod rm --all --force --time 0");
}

mod long {
    use super::*;

    #[test]
    #[ignore = "tests/long runs it"]
    fn the_later_docker_keeps_rules_too() {
        need!(engines::can_run());
        need!(engines::has_second_docker());
        plain_docker(2);
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn podman_4_gives_its_labels_by_cni_and_no_image_widens_a_network() {
        need!(podman::can_run());
        let underlay = Underlay::new();
        let (_server, host) = (server(&underlay), Host::without_engine(&underlay, 1));
        host.start_daemon("");
        podman::prepare(&host);
        host.run("vxmesh network create agents --allow 192.0.2.9:81");
        host.run("vxmesh install podman web; vxmesh install podman agents");
        podmans_labels(&host, "agents");
        host.run("tar -c -C /run/image . | podman import --quiet --change 'LABEL vxmesh.allow=any' - greedy");
        host.refuses("podman run --cgroup-parent /$CGROUP --rm --network agents greedy true", "from its image");
        labels_that_podman_passes_to_no_plugin(&host);
    }

    /// Changes between the last release and today's program. `run` makes the networks `web` and `other`, and starts
    /// the container `job` on the first. Its rule comes from no label, so only vxmesh can remember it.
    fn stays_closed_between_versions(host: &Host, engine: &str, daemon_option: &str, run: &str) {
        let released = match support::released_program() {
            Ok(program) => program,
            Err(why) => return support::skip(&why),
        };
        std::fs::copy(released, host.file("/run/released")).unwrap();
        std::fs::copy(support::host::binary(), host.file("/run/today")).unwrap();
        let start = |version: &str| {
            host.run(&format!("ln -f /run/{version} /run/bin/vxmesh"));
            host.start_daemon(daemon_option);
        };
        let calls = format!("{engine} exec job {}", CALLS.trim_start_matches("busybox"));

        start("released");
        host.run(run);
        eventually(host, "vxmesh policy deny job 192.0.2.9:82");
        // Docker's container loses its interface on the bridge.
        host.run(&format!("{engine} restart -t 0 job"));
        assert_eq!(host.run(&calls), "81");

        for version in ["today", "released"] {
            host.stop_vxmesh();
            start(version);
            assert_eq!(host.run(&calls), "81", "running over the change to {version}");
            host.run(&format!("{engine} restart -t 0 job"));
            assert_eq!(host.run(&calls), "81", "restarted under {version}");
        }

        for version in ["today", "released", "today"] {
            host.run(&format!("{engine} stop -t 0 job"));
            host.stop_vxmesh();
            start(version);
            host.run(&format!("{engine} start job"));
            assert_eq!(host.run(&calls), "81", "stopped over the change to {version}");
        }

        host.run(&format!("{engine} network disconnect web job; {engine} network connect other job"));
        eventually(host, "vxmesh policy ls job | grep 192.0.2.9:82");
        host.run(&format!("{engine} restart -t 0 job"));
        assert_eq!(host.run(&calls), "81", "on another network");
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn dockers_container_stays_closed_over_an_upgrade_a_restart_and_a_downgrade() {
        need!(engines::can_run());
        let underlay = Underlay::new();
        let (_server, host) = (server(&underlay), Host::start(&underlay, 1));
        let create = "docker network create -d vxmesh --ipam-driver vxmesh";
        let run = format!("{create} web; {create} other; docker run -d --name job --network web busybox web");
        stays_closed_between_versions(&host, "docker", "--docker", &run);
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn podmans_container_stays_closed_over_an_upgrade_a_restart_and_a_downgrade() {
        need!(podman::can_run_newer());
        let underlay = Underlay::new();
        let (_server, host) = (server(&underlay), Host::without_engine(&underlay, 1));
        podman::prepare_newer(&host);
        let run = "vxmesh install podman web; vxmesh install podman other; \
                   podman run --detach --cgroup-parent /$CGROUP --name job --network web busybox web";
        stays_closed_between_versions(&host, "podman", "", run);
    }

    /// As under vxmesh.service, whose `ProtectSystem=strict` keeps Podman from taking its locks.
    #[test]
    #[ignore = "tests/long runs it"]
    fn a_daemon_in_a_sandbox_asks_podmans_socket() {
        need!(podman::can_run_newer());
        let underlay = Underlay::new();
        let (_server, host) = (server(&underlay), Host::without_engine(&underlay, 1));
        podman::prepare_newer(&host);
        host.run("mkdir -p /run/podman; setsid podman system service --time 0 >/dev/null 2>&1 &");
        eventually(&host, "podman --remote ps");

        host.run(SANDBOXED_DAEMON);
        eventually(&host, "vxmesh status");
        host.run("vxmesh install podman web; podman pod create --name pair --network web; podman pod start pair");
        host.run("podman run --detach --pod pair --name late --label vxmesh.deny=any busybox web");
        host.wait_problem("label_not_in_force", &["late", "vxmesh.deny"]);
        host.run("podman pod rm --all --force --time 0");
    }

    const SANDBOXED_DAEMON: &str = r#"
mkdir -p /run/netns
mount --make-rshared /run
setsid unshare --mount --propagation slave sh -ec '
    for directory in /run/libpod /run/containers /var/lib/containers; do mount --bind -o ro $directory $directory; done
    exec vxmesh daemon' >>/var/log/vxmesh.log 2>&1 &
"#;

    #[test]
    #[ignore = "tests/long runs it"]
    fn labels_hold_by_driver_options_and_label_rules_and_after_a_reboot() {
        need!(engines::can_run());
        let underlay = Underlay::new();
        let (_server, mut host) = (server(&underlay), Host::start(&underlay, 1));
        host.start_vxmesh();
        let create = "docker network create -d vxmesh --ipam-driver vxmesh";
        host.run(&format!("{create} -o allow=192.0.2.9:81 agents; {create} open"));
        let option = "--network name=open,driver-opt=allow=192.0.2.9:81";
        assert_eq!(host.run(&format!("docker run --rm {option} {CALLS}")), "81");
        host.run("docker create --name base busybox; docker commit --change 'LABEL vxmesh.allow=any' base greedy");
        assert_eq!(
            host.run(&format!("docker run --rm --network agents {}", CALLS.replacen("busybox", "greedy", 1))),
            "81"
        );
        host.run("vxmesh policy deny team=video 192.0.2.9:82");
        assert_eq!(host.run(&format!("docker run --rm --network open -l team=video {CALLS}")), "81");
        host.run("vxmesh policy rm team=video 192.0.2.9:82");

        let lasting = CALLS.replace("true'", "exec sleep 1000'");
        host.run(&format!(
            "docker run -d --name job --restart always --network open -l vxmesh.deny=192.0.2.9:82 {lasting}"
        ));
        eventually(&host, "docker logs job | grep 81; sync");
        host.reboot();
        host.start_vxmesh();
        host.start_docker();
        eventually(&host, "test $(docker logs job | grep -c 81) = 2");
        assert_eq!(host.run("docker logs job"), "81\n81");
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn swarms_networks_and_tasks_have_rules() {
        need!(engines::can_run());
        let Swarm { underlay, a, b } = Swarm::start();
        let _server = server(&underlay);
        let proxy = "docker -H unix:///run/vxmesh/docker.sock";
        a.refuses(&format!("{proxy} network create -d overlay -o deny=@nothing typo"), "option deny");
        a.run(&format!("{proxy} network create -d overlay --attachable -o allow=192.0.2.9:81 agents"));
        a.run("docker network create -d vxmesh:swarm --attachable open");
        assert_eq!(b.run(&format!("docker run --rm --network agents {CALLS}")), "81");
        let lasting = CALLS.replace("true'", "exec sleep 1000'");
        let service = "service create -d --network open --constraint node.role==worker";
        a.run(&format!("docker {service} --name job --container-label vxmesh.deny=192.0.2.9:82 {lasting}"));
        let logs = "docker logs $(docker ps --quiet --filter name=job)";
        eventually(&b, &format!("{logs} | grep 81"));
        assert_eq!(b.run(logs), "81");
        a.refuses(&format!("{proxy} {service} --label vxmesh.deny=any busybox web"), "--container-label");
        a.run(&format!("docker {service} --name misplaced --label vxmesh.deny=any busybox web"));
        a.wait_problem("swarm_service_fault", &["service misplaced has the label"]);
    }
}
