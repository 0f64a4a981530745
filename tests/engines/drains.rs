//! `vxmesh endpoint drain`, a drained host and the stop signal, for containers with and without a service.

use support::engines::{self, Host, Underlay};

use crate::readers::{READER_LABEL, RUN, address, form_cluster, wait_resolved, wait_unhealthy};
use crate::swarm::eventually;

/// Starts the container `app`, which outlasts its stop signal. Returns its id.
fn start_replica(host: &Host) -> String {
    let options = "--name app --network proxy --label traefik.http.routers.app.rule=all";
    let id = host.run(&format!("docker run --detach {options} busybox sh -c 'web & exec nc -ll -p 81 -e cat'"));
    eventually(host, "docker exec app sh -c 'get 127.0.0.1 | grep . && nc 127.0.0.1 81 -e true'");
    id
}

#[test]
fn a_container_that_drains_leaves_names_and_readers_while_it_has_a_replica() {
    need!(engines::can_run().and_then(|()| support::tool("dig")));
    let underlay = Underlay::new();
    let [a, b] = &[1, 2].map(|number| Host::start(&underlay, number));
    [a, b].into_iter().for_each(Host::start_vxmesh);
    form_cluster(&[a, b]);
    a.run(&format!("{RUN} --name reader --network proxy {READER_LABEL} busybox sleep 999"));
    a.run(&format!("{RUN} --name client --network proxy busybox sleep 999"));
    let [id_a, id_b] = &[a, b].map(start_replica);
    let [on_a, on_b] = &[a, b].map(|host| address(host, "app"));
    let expect = |b_is_in_rotation: bool| {
        wait_resolved(a, "client", "app", &if b_is_in_rotation { vec![on_a, on_b] } else { vec![on_a] });
        wait_unhealthy(a, "reader", id_b, !b_is_in_rotation);
    };
    expect(true);

    // Both have an idle connection, but only the reader's is skipped. The name means the host's own container.
    for client in ["reader", "client"] {
        a.run(&format!("docker exec --detach {client} sh -c '(echo hi; sleep 999) | nc {on_b} 81 >/echoed'"));
        eventually(a, &format!("docker exec {client} grep hi /echoed"));
    }
    b.refuses("vxmesh endpoint drain app --drain 1", "client -> app:81");
    expect(false);
    a.run("docker exec client netstat -tn | grep ESTABLISHED; docker exec client killall nc");
    assert_eq!(a.run(&format!("vxmesh endpoint drain {id_b:.12} --drain 60")), "app");
    a.run("docker exec reader netstat -tn | grep ESTABLISHED");

    // The last replica is drained only by force, and then keeps its name and its route.
    a.refuses("vxmesh endpoint drain app", "no ready replica with the same traefik.* labels");
    a.run("vxmesh endpoint drain app --force --drain 0");
    wait_resolved(a, "client", "app", &[on_a, on_b]);
    wait_unhealthy(a, "reader", id_a, false);
    a.run("vxmesh endpoint undrain app");

    b.kill_vxmesh();
    b.start_vxmesh();
    eventually(b, "vxmesh explain client app:80");
    expect(false);
    b.run("vxmesh endpoint undrain app");
    expect(true);

    a.run(&format!("vxmesh node drain --drain 0 {}", b.run("hostname")));
    expect(false);
    b.run("vxmesh node update --availability active");
    expect(true);

    b.run("docker kill --signal TERM app");
    expect(false);
    b.run("vxmesh endpoint drain app --drain 0 || true; docker restart --time 0 app");
    wait_resolved(a, "client", "app", &[on_a, &address(b, "app")]);
    wait_unhealthy(a, "reader", id_b, false);

    b.run("docker network connect bridge app");
    eventually(b, "vxmesh endpoint drain app --drain 0 2>&1 | grep \"Docker's own network bridge cannot be drained\"");
}

mod long {
    use std::fs;

    use support::engines::{self, Docker, Host, Underlay};

    use crate::readers::long::{TRAEFIK, start_traefik};
    use crate::readers::{RUN, form_cluster};
    use crate::swarm::eventually;

    /// Keeps connections open, takes 50 ms for a POST, and exits at once at SIGTERM.
    const SERVER: &str = r#"
import http.server, os, signal, socket, time
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        name = socket.gethostname().encode()
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(name), name))
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        time.sleep(0.05)
        self.do_GET()
http.server.ThreadingHTTPServer.request_queue_size = 128
http.server.ThreadingHTTPServer(("", 80), Handler).serve_forever()
"#;

    /// Posts to each name in three loops, with a lookup and a connection for each request, and prints who has answered.
    const CLIENT: &str = r#"
import os, sys, threading, urllib.request
def post(name):
    while True:
        try:
            answer = urllib.request.urlopen(f"http://{name}/", b"order", 20).read().decode()
        except Exception as error:
            answer = f"lost {error!r}"
        os.write(1, f"{name} {answer}\n".encode())
for name in sys.argv[1:] * 3:
    threading.Thread(target=post, args=[name]).start()
"#;

    /// Traefik and DNS lead to `web`, and the virtual IP of the service `shop` to `api`.
    const PROJECT: &str = r#"
x-server: &server
  image: busybox
  command: /usr/bin/python3 /server.py
  restart: unless-stopped
  volumes: [/usr:/usr:ro, /usr/lib64:/lib64:ro, /usr/lib:/lib:ro, ./server.py:/server.py:ro]
  healthcheck: {test: "/bin/wget -qO /dev/null http://127.0.0.1", interval: 1s, retries: 30}
services:
  web:
    <<: *server
    labels:
      traefik.enable: "true"
      traefik.http.routers.web.rule: PathPrefix(`/`)
      traefik.http.services.web.loadbalancer.server.port: "80"
  api:
    <<: *server
    labels: {vxmesh.service: shop}
networks:
  default: {name: proxy, external: true}
"#;

    const UPDATE: &str = "old=$(docker compose ps -q web api)
        docker compose up -d --wait --no-recreate --scale web=2 --scale api=2
        vxmesh endpoint drain $old
        docker stop $old; docker rm $old";
    const UPDATES_PER_HOST: usize = 10;
    const CLIENT_NAMES: [&str; 3] = ["traefik", "shop", "web"];

    fn in_project(host: &Host, script: &str) {
        let compose = host.compose();
        host.run(&format!("cd /var/lib/shop\n{}", script.replace("docker compose", compose)));
    }

    /// Waits until each kind of client has been answered by a host's present container.
    fn wait_served_by(client: &Host, server: &Host) {
        for (name, service) in CLIENT_NAMES.into_iter().zip(["web", "api", "web"]) {
            let id = server.run(&format!("docker ps --quiet --filter name=shop-{service}"));
            eventually(client, &format!("docker logs --tail 100 client | grep '^{name} {id}'"));
        }
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn twenty_updates_a_drain_and_a_reboot_lose_no_post() {
        need!(engines::can_run().and_then(|()| engines::has_compose()).and_then(|()| support::installed(TRAEFIK)));
        let underlay = Underlay::new();
        let [a, mut b] = [1, 2].map(|number| Host::start_with(&underlay, number, Docker::Current));
        [&a, &b].into_iter().for_each(Host::start_vxmesh);
        form_cluster(&[&a, &b]);
        a.run("vxmesh service create shop --network proxy");
        for host in [&a, &b] {
            host.run("mkdir /var/lib/shop");
            for (name, text) in [("server.py", SERVER), ("client.py", CLIENT), ("compose.yml", PROJECT)] {
                fs::write(host.file(&format!("/var/lib/shop/{name}")), text).unwrap();
            }
            in_project(host, "docker compose up -d --wait");
        }
        start_traefik(&a);
        eventually(&a, "docker exec traefik /bin/wget -qO /dev/null http://127.0.0.1");

        let mounts = "-v /usr:/usr:ro -v /usr/lib64:/lib64:ro -v /usr/lib:/lib:ro -v /var/lib/shop:/shop:ro";
        let program = format!("/usr/bin/python3 /shop/client.py {}", CLIENT_NAMES.join(" "));
        a.run(&format!("{RUN} --name client --network proxy {mounts} busybox {program}"));
        for _ in 0..UPDATES_PER_HOST {
            for host in [&a, &b] {
                wait_served_by(&a, host);
                in_project(host, UPDATE);
            }
        }

        wait_served_by(&a, &b);
        assert_none_lost(&a, "by the updates");

        assert_eq!(b.run("vxmesh node drain 2>&1"), b.run("hostname"), "no warning");
        // In systemd's order, so that the servers close the connections that Traefik keeps idle.
        b.stop_docker();
        b.stop_vxmesh();
        b.reboot();
        b.start_vxmesh();
        b.start_docker();
        in_project(&b, "docker compose up -d --wait");
        b.run("vxmesh node update --availability active");
        wait_served_by(&a, &b);
        assert_none_lost(&a, "by the drain and the reboot");
    }

    fn assert_none_lost(host: &Host, cause: &str) {
        let answers = host.run("docker logs client");
        for name in CLIENT_NAMES {
            println!("{name}: {} requests", answers.lines().filter(|line| line.starts_with(name)).count());
        }
        let lost = Vec::from_iter(answers.lines().filter(|line| line.contains(" lost ")));
        assert!(lost.is_empty(), "{} were lost {cause}: {:?}", lost.len(), &lost[..lost.len().min(10)]);
    }
}
