//! The socket on which `overlay` means vxmesh, between Docker's command line and a real dockerd.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::os::unix::net::UnixListener;
use std::process::{Child, Stdio};
use std::thread;

use serde_json::{Value, json};
use vxmesh::engine::docker::proxy;

use crate::swarm::eventually;
use support::engines::{self, Host, Underlay};
use support::wait_until;

/// The proxy's socket, for `docker --host`.
const PROXY: &str = "unix:///run/proxy.sock";

/// Opens the proxy of a host, until this process ends.
fn open(host: &Host) {
    let listener = UnixListener::bind(host.file("/run/proxy.sock")).unwrap();
    listener.set_nonblocking(true).unwrap();
    let docker = host.file("/run/docker.sock");
    thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let listener = tokio::net::UnixListener::from_std(listener).unwrap();
            proxy::serve(listener, docker, Box::new(|_| BTreeMap::new())).await;
        });
    });
}

/// Runs `docker` through the proxy.
fn docker(host: &Host, arguments: &[&str]) -> String {
    host.docker(&[&["--host", PROXY], arguments].concat())
}

/// Starts `docker` through the proxy; its output can be read.
fn start(host: &Host, arguments: &[&str]) -> Child {
    let mut command = host.command("docker");
    command.args(["--host", PROXY]).args(arguments);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap()
}

/// Runs shell commands whose `docker` goes through the proxy; returns all that they print.
fn shell(host: &Host, script: &str) -> String {
    let output = host.try_run(&format!("exec 2>&1; export DOCKER_HOST={PROXY}; {script}"));
    String::from_utf8_lossy(&output.stdout).trim_end().to_owned()
}

#[test]
fn streams_pass_both_ways_and_end() {
    need!(engines::can_run());
    let host = Host::start(&Underlay::new(), 1);
    open(&host);
    host.run("head -c 20000000 /dev/urandom >/run/data");
    let sum = host.run("md5sum </run/data");
    docker(&host, &["run", "--detach", "--name", "idle", "busybox", "sleep", "1000"]);
    for (script, printed) in [
        ("docker run --rm --interactive busybox cat </run/data | md5sum", sum.as_str()),
        ("docker exec --interactive idle cat </run/data | md5sum", &sum),
        ("yes | docker run --rm --interactive busybox head -n 1", "y"),
        ("script -qec 'docker run --rm -it busybox tty' /dev/null </dev/null", "/dev/pts/0"),
        ("docker cp --quiet /run/data idle:/data; docker exec idle md5sum </run/data /data", &sum),
        ("docker cp idle:/data - | tar -xO | md5sum", &sum),
        ("docker save busybox | docker load", "Loaded image: busybox:latest"),
    ] {
        let output = shell(&host, script);
        let first = printed.split(' ').next().unwrap();
        assert!(output.contains(first), "{script}: {output} instead of {printed}");
    }
}

#[test]
fn output_comes_while_the_container_runs() {
    need!(engines::can_run());
    let host = Host::start(&Underlay::new(), 1);
    open(&host);
    let script = "echo one; until [ -e /go ]; do sleep 0.1; done; echo two";
    docker(&host, &["run", "--detach", "--name", "counts", "busybox", "sh", "-c", script]);
    let mut logs = start(&host, &["logs", "--follow", "counts"]);
    let mut lines = BufReader::new(logs.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(lines.next().unwrap(), "one");
    docker(&host, &["exec", "counts", "touch", "/go"]);
    assert_eq!(lines.collect::<Vec<String>>(), ["two"]);
    assert!(logs.wait().unwrap().success());
}

#[test]
fn dockerd_hears_of_a_client_that_has_gone() {
    need!(engines::can_run());
    let host = Host::start(&Underlay::new(), 1);
    open(&host);
    let listeners = || host.api("/info")["NEventsListener"].clone();
    host.run(&format!("docker --host {PROXY} events >/dev/null 2>&1 & echo $! >/run/events"));
    wait_until("dockerd has a listener", || listeners() == 1);
    host.run("kill -9 $(cat /run/events)");
    wait_until("dockerd has no listener", || listeners() == 0);
}

/// dockerd closes the connection while the client still writes.
#[test]
fn an_early_answer_to_a_long_request_arrives() {
    need!(engines::can_run());
    let host = Host::start(&Underlay::new(), 1);
    open(&host);
    host.run("truncate -s 100M /run/data");
    let put = "curl --silent --show-error --unix-socket /run/proxy.sock --upload-file /run/data";
    for _ in 0..20 {
        let answer = shell(&host, &format!("{put} http://docker/containers/nobody/archive?path=/"));
        assert_eq!(answer, r#"{"message":"No such container: nobody"}"#);
    }
    let post = format!("{put} --request POST http://docker/services/create");
    let refused = r#"{"message":"the request is larger than 4 MB: connect to dockerd directly"}"#;
    assert_eq!(shell(&host, &post), refused);
}

#[test]
fn published_ports_are_a_label_for_dockerd_and_ports_for_its_clients() {
    need!(engines::can_run());
    let host = Host::start(&Underlay::new(), 1);
    open(&host);
    docker(&host, &["swarm", "init", "--advertise-addr", &host.address()]);
    host.start_vxmesh();
    host.run("vxmesh install docker");
    let create = "docker service create --detach --no-resolve-image";
    shell(&host, &format!("{create} --name web --publish 8080:80 --publish 81 busybox sleep 1000"));
    let ports = || docker(&host, &["service", "ls", "--format", "{{.Ports}}"]);
    let stored = || host.api("/services/web")["Spec"].clone();
    assert_eq!(ports(), "*:8080->80/tcp, *:30000->81/tcp");
    assert_eq!(stored()["Labels"]["vxmesh.publish"], "8080:80/tcp,30000:81/tcp");
    assert_eq!(stored()["EndpointSpec"]["Ports"].as_array().map_or(0, Vec::len), 0);
    assert_eq!(docker(&host, &["service", "inspect", "--format", "{{.Spec.Labels}}", "web"]), "map[]");

    // A network of vxmesh leads to the service, and the client does not see it there.
    let networks = |spec: &Value| spec["TaskTemplate"]["Networks"].clone();
    let mesh = host.api("/networks/vxmesh-ingress")["Id"].clone();
    assert_eq!(networks(&stored()), json!([{ "Target": mesh }]));
    let shown = docker(&host, &["service", "inspect", "--format", "{{json .Spec}}", "web"]);
    assert_eq!(networks(&serde_json::from_str(&shown).unwrap()), Value::Null);

    let update = |change: &[&str]| {
        docker(&host, &[&["service", "update", "--detach"], change, &["web"]].concat());
    };
    update(&["--publish-add", "5353:53/udp", "--publish-rm", "81"]);
    assert_eq!(stored()["Labels"]["vxmesh.publish"], "5353:53/udp,8080:80/tcp");
    let refused = shell(&host, &format!("{create} --name other --publish 8080:80 busybox"));
    assert!(refused.contains("port 8080/tcp is already published by service web"), "{refused}");
    update(&["--publish-rm", "80", "--publish-rm", "53/udp"]);
    assert_eq!((ports(), stored()["Labels"].clone()), (String::new(), json!({})));
    assert_eq!(networks(&stored()), Value::Null);
    update(&["--rollback"]);
    assert_eq!(ports(), "*:8080->80/tcp, *:5353->53/udp");

    // A bound port alone needs the network too.
    let bound = "127.0.0.1:5432:5432";
    update(&["--publish-rm", "80", "--publish-rm", "53/udp", "--label-add", &format!("vxmesh.publish={bound}")]);
    assert_eq!((ports(), stored()["Labels"]["vxmesh.publish"].clone()), (String::new(), json!(bound)));
    assert_eq!(networks(&stored()), json!([{ "Target": mesh }]));

    // The answers of a service on a host's own bridge leave by that bridge.
    shell(&host, &format!("{create} --name own --network bridge --publish 8081:80 busybox"));
    let spec = host.api("/services/own")["Spec"].clone();
    assert_eq!(spec["EndpointSpec"]["Ports"][0]["PublishedPort"], 8081);

    // If Docker's ingress network is encrypted, vxmesh's must be encrypted too.
    host.run("docker service rm own");
    eventually(&host, "echo y | docker network rm ingress");
    eventually(&host, "docker network create -d overlay --ingress --opt encrypted closed");
    eventually(&host, "docker network inspect closed | grep encrypted");
    shell(&host, &format!("{create} --name secret --publish 8082:80 busybox sleep 1000"));
    eventually(&host, "vxmesh service ls | grep 'secret .* vxmesh-ingress-encrypted '");
    let network = host.run("vxmesh network inspect vxmesh-ingress-encrypted");
    assert!(network.contains(r#""encrypted": """#), "{network}");
}

#[test]
fn an_overlay_network_asks_for_our_driver() {
    need!(engines::can_run());
    let host = Host::start(&Underlay::new(), 1);
    open(&host);
    docker(&host, &["swarm", "init", "--advertise-addr", &host.address()]);
    let answer = shell(&host, "docker network create --driver overlay --attachable my-net");
    assert!(answer.contains(r#"plugin "vxmesh:swarm" not found"#), "{answer}");
    docker(&host, &["network", "create", "--driver", "bridge", "other"]);
}

#[test]
fn without_dockerd_the_client_hears_it() {
    need!(engines::can_run());
    let host = Host::start(&Underlay::new(), 1);
    open(&host);
    host.run("kill $(cat /run/docker.pid)");
    wait_until("dockerd has ended", || !host.file("/run/docker.pid").exists());
    let answer = shell(&host, "docker ps");
    assert!(answer.starts_with("Error response from daemon: dockerd does not answer at "), "{answer}");
    host.start_docker();
    docker(&host, &["ps"]);
}
