//! With ip_vs or with nftables, dockerd opens the ports of services that are made outside the context.

use std::fs;

use crate::swarm::{eventually, form};
use support::engines::{self, Host, Underlay};
use support::wait_until;

/// Starts a daemon that sees a /proc/net with or without the file `ip_vs`. Docker's own ports stay dead where the
/// kernel has no IPVS; `tests/long machine` has a kernel on which they work.
fn start_daemon(host: &Host, sees_ip_vs: bool) {
    host.run("mkdir /run/proc-net; ln -s /proc/1/net/* /run/proc-net/; rm -f /run/proc-net/ip_vs");
    if sees_ip_vs {
        host.run("touch /run/proc-net/ip_vs");
    }

    let daemon = "mount --bind /run/proc-net /proc/$$/net && exec vxmesh daemon --docker";
    host.run(&format!("setsid sh -c '{daemon}' >/var/log/vxmesh.log 2>&1 & echo $! >/run/vxmesh.pid"));
    eventually(host, "vxmesh status");
}

fn create_service(host: &Host, name: &str, options: &str) {
    let create = "docker service create --detach --no-resolve-image --stop-grace-period 0s";
    host.run(&format!("{create} --name {name} {options} busybox web"));
}

/// Takes the place of dockerd's socket, and answers `/info` as Docker 29.10 does with nftables.
const INFO_WITH_NFTABLES: &str = r#"
import json, os, socket, threading

def copy(source, sink):
    while data := source.recv(65536):
        sink.sendall(data)
    sink.shutdown(socket.SHUT_WR)

def serve(client):
    dockerd = socket.socket(socket.AF_UNIX)
    dockerd.connect("/run/dockerd.sock")
    if b"/info HTTP/" not in client.recv(64, socket.MSG_PEEK):
        threading.Thread(target=copy, args=(client, dockerd)).start()
        return copy(dockerd, client)
    client.recv(65536)
    dockerd.sendall(b"GET /info HTTP/1.0\r\n\r\n")
    info = json.loads(dockerd.makefile("rb").read().split(b"\r\n\r\n", 1)[1])
    info.update(ServerVersion="29.10.2", FirewallBackend={"Driver": "nftables"})
    client.sendall(b"HTTP/1.0 200 OK\r\n\r\n" + json.dumps(info).encode())
    client.close()

os.rename("/run/docker.sock", "/run/dockerd.sock")
listener = socket.create_server("/run/docker.sock", family=socket.AF_UNIX)
while True:
    threading.Thread(target=serve, args=(listener.accept()[0],)).start()
"#;

/// Listens at the ports in its arguments, under the process name in the first.
const PORT_HOLDER: &str = r#"
import signal, socket, sys
open("/proc/self/comm", "wb", buffering=0).write(sys.argv[1].encode())
sockets = [socket.create_server(("", int(port))) for port in sys.argv[2:]]
signal.pause()
"#;

#[test]
fn ports_that_docker_opens_are_shown_and_the_remedy_hands_them_to_vxmesh() {
    need!(engines::can_run());
    let underlay = Underlay::new();
    let hosts = [Host::start(&underlay, 1)];
    let host = &hosts[0];
    start_daemon(host, true);
    host.run("vxmesh install docker");
    form(&hosts);
    host.run("docker network create -d vxmesh:swarm blue");
    host.run("docker network create -d vxmesh:swarm --opt encrypted secret");

    create_service(host, "plain", "--network blue -p 8079:80 --replicas 0");
    create_service(host, "sticky", "--network blue -p 8080:80 --label vxmesh.affinity=client-ip");
    create_service(
        host,
        "guarded",
        "--network blue -p 8081:80/udp --container-label vxmesh.allow-ingress=198.51.100.7",
    );
    create_service(host, "sealed", "--network secret -p 8082-8083:80-81 --replicas 0");
    create_service(host, "alone", "-p 8084:80 --label vxmesh.scheduler=maglev --replicas 0");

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

#[test]
fn a_docker_with_nftables_needs_no_ip_vs_for_its_ports_and_virtual_ips() {
    need!(engines::can_run().and_then(|()| support::tool("python3")));
    let underlay = Underlay::new();
    let hosts = [Host::start(&underlay, 1)];
    let host = &hosts[0];
    fs::write(host.file("/run/info.py"), INFO_WITH_NFTABLES).unwrap();
    fs::write(host.file("/run/hold.py"), PORT_HOLDER).unwrap();
    host.run("python3 /run/info.py >/dev/null 2>&1 &");
    eventually(host, "test -S /run/dockerd.sock && docker version");
    start_daemon(host, false);
    host.run("vxmesh install docker");
    form(&hosts);

    // The first process stands in for the routing mesh, which has bound its ports before vxmesh.
    host.run("python3 /run/hold.py dockerd 8079 $(seq 8080 8091) >/dev/null 2>&1 & echo $! >/run/mesh.pid");
    host.run("python3 /run/hold.py nginx 8070 >/dev/null 2>&1 &");
    eventually(host, "ss -ltn | grep :8091 && ss -ltn | grep :8070");
    host.run("docker network create -d vxmesh:swarm blue; docker network create -d overlay stock");
    create_service(host, "old", "--network stock --replicas 0");
    create_service(host, "plain", "--network blue -p 8079:80");
    create_service(host, "sticky", "--network blue -p 8080-8091:80-91 --label vxmesh.affinity=client-ip");
    create_service(host, "blocked", "--network blue -p 8070:80");

    host.wait_problem("port_opened_by_docker", &["*:8080-8091->80-91/tcp", "balancing labels", "sticky"]);
    host.wait_problem("port_closed", &["8070/tcp", "nginx"]);
    eventually(host, "vxmesh service ls | grep 'plain .*routing mesh serves it'");
    assert!(!host.has_problem("port_closed", &["8079"]) && !host.has_problem("ports_closed", &[]));

    // The job that notices the plug-in has also looked at the virtual IP of `old`.
    host.run("docker plugin disable --force vxmesh:swarm");
    host.wait_problem("plugin_missing", &[]);
    assert!(!host.has_problem("overlay_without_ip_vs", &[]));

    // vxmesh still wants the ports.
    host.run("kill $(cat /run/mesh.pid)");
    wait_until("the problem is over", || !host.has_problem("port_opened_by_docker", &[]));
    eventually(host, "ss -ltnp | grep ':8080 .*vxmesh'");
}
