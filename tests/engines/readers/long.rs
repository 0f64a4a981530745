//! Readers with the real Traefik, without nftables, and with many containers.

use std::collections::BTreeSet;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use support::engines::{self, Docker, Host, Underlay};
use support::wait_until;

use super::{API, READER_LABEL, RUN, check_allowlist, form_cluster, inside, listed, wait_listed};
use crate::swarm::eventually;

/// Where `tests/install` puts it.
pub(crate) const TRAEFIK: &str = "/usr/local/lib/vxmesh-tests/traefik/bin/traefik";

/// Preloaded, it makes the kernel seem to lack nftables.
const WITHOUT_NFTABLES: &str = r#"
#include <errno.h>
#include <linux/netlink.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>
int socket(int family, int type, int protocol) {
    if (family == AF_NETLINK && protocol == NETLINK_NETFILTER) return errno = EPROTONOSUPPORT, -1;
    return syscall(SYS_socket, family, type, protocol);
}
"#;

/// Moves a host into a private network behind a NAT router, which is the underlay's namespace.
fn hide_behind_nat(underlay: &Underlay, host: &Host, number: u8) {
    underlay.run(&format!("ip link set p{number} nomaster; ip address add 192.168.7.1/24 dev p{number}"));
    underlay.run("sysctl -qw net.ipv4.ip_forward=1; iptables -t nat -A POSTROUTING -s 192.168.7.0/24 -j MASQUERADE");
    host.run("ip address flush dev eth0; ip address add 192.168.7.2/24 dev eth0; ip route add default via 192.168.7.1");
}

/// A replica answers with its host's name, and is healthy unless it has the file /sick.
fn start_replica(host: &Host, name: &str) {
    let route = "--label traefik.enable=true --label 'traefik.http.routers.app.rule=PathPrefix(`/`)' \
        --label traefik.http.services.app.loadbalancer.server.port=80";
    let check = "--health-cmd 'test ! -e /sick' --health-interval 1s --health-retries 1";
    host.run(&format!("{RUN} --name app --hostname {name} --network proxy {route} {check} nginx"));
}

pub(crate) fn start_traefik(host: &Host) {
    let options = "--providers.docker.endpoint=tcp://127.0.0.11:2375 --providers.docker.exposedByDefault=false \
        --entryPoints.web.address=:80 --global.checkNewVersion=false";
    let labels = format!("{READER_LABEL} --label vxmesh.service=traefik");
    let mounts = format!(
        "--volume {TRAEFIK}:/traefik:ro --volume /usr:/usr:ro --volume /usr/lib64:/lib64:ro --volume /usr/lib:/lib:ro"
    );
    host.run(&format!("{RUN} --name traefik --network proxy {labels} {mounts} busybox /traefik {options}"));
}

/// The first words of the answers to twelve requests at the first host, each on a new connection. A replica answers
/// with its name, and Traefik with `404`, `Bad`, `Gateway` or `no`.
fn answers(underlay: &Underlay) -> BTreeSet<String> {
    let request = "curl --silent --max-time 3 http://192.0.2.1/ || true";
    let printed = underlay.run(&format!("for _ in $(seq 12); do {request}; echo; done"));
    printed.lines().filter_map(|line| line.split_whitespace().next()).map(str::to_owned).collect()
}

fn wait_answers(underlay: &Underlay, expected: &[&str]) {
    wait_until(&format!("exactly {expected:?} answer"), || answers(underlay).iter().eq(expected));
}

/// Sends requests for as long as `work` takes, and checks that Traefik has a route for each.
fn without_lost_route(underlay: &Underlay, what: &str, work: impl FnOnce()) {
    let is_done = AtomicBool::new(false);
    let seen = thread::scope(|scope| {
        let client = scope.spawn(|| {
            let mut seen = answers(underlay);
            while !is_done.load(Relaxed) {
                seen.extend(answers(underlay));
            }
            seen
        });
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        is_done.store(true, Relaxed);
        result.unwrap();
        client.join().unwrap()
    });
    assert!(!seen.is_empty() && !seen.contains("404") && !seen.contains("no"), "{what}: {seen:?}");
}

/// Waits until both Traefiks have listed the containers again, by a change that they must notice.
fn prove_fresh_routes(underlay: &Underlay, host: &Host, name: &str, other: &str) {
    host.run("docker exec app touch /sick");
    wait_answers(underlay, &[other]);
    host.run("docker exec app rm /sick");
    wait_answers(underlay, &Vec::from_iter(BTreeSet::from([name, other])));
}

#[test]
#[ignore = "tests/long runs it"]
fn two_traefiks_follow_replicas_through_sickness_a_move_and_restarts() {
    need!(engines::can_run().and_then(|()| support::installed(TRAEFIK)));
    let underlay = &Underlay::new();
    let [a, b, hidden] = &[(1, Docker::Current), (2, Docker::Oldest), (3, Docker::Oldest)]
        .map(|(number, docker)| Host::start_with(underlay, number, docker));
    hide_behind_nat(underlay, hidden, 3);
    let daemons = [(a, "--docker"), (b, "--docker"), (hidden, "--docker --behind-nat")];
    for (host, options) in daemons {
        host.add_servers();
        host.run(r#"sed -i 's/^{/{"live-restore": true, /' /etc/docker/daemon.json; kill -HUP $(cat /run/docker.pid)"#);
        host.start_daemon(options);
    }
    form_cluster(&[a, b, hidden]);

    a.run("vxmesh service create traefik --network proxy --publish 80:80");
    [a, b].into_iter().for_each(start_traefik);
    start_replica(a, "on-a");
    start_replica(hidden, "at-home");
    wait_answers(underlay, &["at-home", "on-a"]);
    prove_fresh_routes(underlay, hidden, "at-home", "on-a");

    a.run("docker rm --force app");
    start_replica(b, "on-b");
    wait_answers(underlay, &["at-home", "on-b"]);

    for (host, options) in daemons {
        for end in [Host::stop_vxmesh, Host::kill_vxmesh] {
            without_lost_route(underlay, &format!("the daemon of {} restarts", host.address()), || {
                end(host);
                host.start_daemon(options);
                // The first list is complete.
                for reader in [a, b] {
                    assert_eq!(listed(reader, "traefik"), ["app", "app", "traefik", "traefik"]);
                }
                prove_fresh_routes(underlay, hidden, "at-home", "on-b");
            });
        }
    }
    without_lost_route(underlay, "dockerd restarts", || {
        b.stop_docker();
        b.start_docker();
        prove_fresh_routes(underlay, hidden, "at-home", "on-b");
    });

    underlay.run("ip link set p3 down");
    wait_answers(underlay, &["on-b"]);
    underlay.run("ip link set p3 up");
    wait_answers(underlay, &["at-home", "on-b"]);
    eventually(a, "vxmesh status --cluster --check");
}

#[test]
#[ignore = "tests/long runs it"]
fn iptables_opens_the_port_for_a_reader_and_leaves_a_containers_own_rule() {
    need!(engines::can_run().and_then(|()| ["iptables-legacy", "ss"].into_iter().try_for_each(support::tool)));
    let host = &Host::without_engine(&Underlay::new(), 1);
    fs::write(host.file("/run/preload.c"), WITHOUT_NFTABLES).unwrap();
    host.run(
        "cc -shared -fPIC -o /run/preload.so /run/preload.c; ln -s $(command -v iptables-legacy) /run/bin/iptables",
    );
    host.choose_docker();
    host.start_docker();
    host.run("tar -c -C /run/image . | docker import - busybox");
    let start_daemon = || {
        let daemon = "LD_PRELOAD=/run/preload.so setsid vxmesh daemon --docker";
        host.run(&format!("{daemon} >>/var/log/vxmesh.log 2>&1 & echo $! >/run/vxmesh.pid"));
        eventually(host, "vxmesh status");
    };
    start_daemon();
    form_cluster(&[host]);
    check_allowlist(host);

    let own_rule = "INPUT -d 127.0.0.11/32 -p tcp -m tcp --dport 99 -j ACCEPT";
    host.run(&format!("{} iptables -A {own_rule}", inside("jailed")));
    let rules = || host.run(&format!("{} iptables -S INPUT", inside("jailed")));
    let before = rules();
    assert!(before.lines().nth(1).unwrap().ends_with("--dport 2375 -j ACCEPT"), "{before}");
    host.kill_vxmesh();
    start_daemon();
    wait_listed(host, "jailed", "cell", true);
    assert_eq!(rules(), before);

    host.run("docker network disconnect proxy jailed");
    wait_until("only the container's own rule stays", || rules() == format!("-P INPUT ACCEPT\n-A {own_rule}"));
}

/// Stands between the daemon and dockerd, and adds 499 containers with Compose's and Traefik's labels. They share the
/// network of the container `real`, since 500 real ones would take many minutes to start.
const MANY_CONTAINERS: &str = r#"
import asyncio, json, re, subprocess

def dockerd(path):
    return json.loads(subprocess.check_output(["curl", "-s", "--unix-socket", "/run/docker.sock", "http://d" + path]))

real = dockerd("/containers/real/json")
copies = {}
for number in range(499):
    labels = {f"com.docker.compose.label{n}": "x" * 40 for n in range(10)}
    labels[f"traefik.http.routers.app{number}.rule"] = f"Host(`app{number}.example.com`)"
    copies[f"{number:064x}"] = dict(
        real, Id=f"{number:064x}", Name=f"/app{number}", Config={"Labels": labels}, NetworkSettings={},
        HostConfig=dict(real["HostConfig"], NetworkMode="container:" + real["Id"]))

def own_answer(path):
    if re.search(r"/containers/json(\?all=1)?$", path):
        return dockerd(path) + [{"Id": it["Id"], "Names": [it["Name"]], "State": "running"} for it in copies.values()]
    return copies.get(path.split("/")[-2])

async def copy(source, sink):
    while data := await source.read(65536):
        sink.write(data)
    sink.close()

async def serve(reader, writer):
    head = await reader.readuntil(b"\r\n\r\n")
    if answer := own_answer(head.split()[1].decode()):
        body = json.dumps(answer).encode()
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
        return writer.close()
    answers, requests = await asyncio.open_unix_connection("/run/docker.sock")
    requests.write(head)
    await asyncio.gather(copy(reader, requests), copy(answers, writer))

async def main():
    await (await asyncio.start_unix_server(serve, "/run/many.sock")).serve_forever()

asyncio.run(main())
"#;

/// Three polls of a reader's host.
const IDLE_TIME: Duration = Duration::from_secs(90);

/// The megabytes a day of IP packets on the hosts' TCP port, from the next [`IDLE_TIME`].
fn idle_megabytes(host: &Host) -> f64 {
    host.run("iptables -Z RPC");
    thread::sleep(IDLE_TIME);
    let bytes: f64 = host.run("iptables -nvxL RPC | awk 'NR > 2 { sum += $2 } END { print sum }'").parse().unwrap();
    bytes / 1e6 * 86_400.0 / IDLE_TIME.as_secs_f64()
}

#[test]
#[ignore = "tests/long runs it"]
fn five_hundred_containers_of_another_host() {
    need!(engines::can_run().and_then(|()| support::tool("python3")));
    let underlay = &Underlay::new();
    let [a, b] = &[1, 2].map(|number| Host::start(underlay, number));
    [a, b].into_iter().for_each(Host::start_vxmesh);
    form_cluster(&[a, b]);
    b.run(&format!("{RUN} --name real --network proxy busybox sleep 9999"));
    fs::write(b.file("/run/many.py"), MANY_CONTAINERS).unwrap();
    b.run("setsid python3 /run/many.py >/var/log/many.log 2>&1 &");
    eventually(b, "test -S /run/many.sock");
    b.stop_vxmesh();
    b.start_daemon("--docker=unix:///run/many.sock");

    a.run("iptables -N RPC; iptables -A RPC -p tcp --sport 7947; iptables -A RPC -p tcp --dport 7947");
    a.run("iptables -I INPUT -j RPC; iptables -I OUTPUT -j RPC");
    a.run(&format!("{RUN} --name reader --network proxy {READER_LABEL} busybox sleep 9999"));
    wait_until("all are listed", || listed(a, "reader").len() == 501);

    // As Traefik does it: one request after the other, on one connection.
    let inspections = listed(a, "reader").into_iter().map(|name| format!("url = {API}/containers/{name}/json\n"));
    fs::write(a.file("/run/urls"), format!("url = {API}/containers/json?all=1\n{}", String::from_iter(inspections)))
        .unwrap();
    let pid = a.run("docker inspect --format '{{.State.Pid}}' reader");
    let mut times = Vec::from_iter((0..5).map(|_| {
        thread::sleep(Duration::from_secs(1));
        let began = Instant::now();
        a.run(&format!("nsenter --net --target {pid} curl --silent --fail --fail-early --config /run/urls >/dev/null"));
        began.elapsed()
    }));
    times.sort();

    a.run(&format!("nsenter --net --target {pid} curl --silent --no-buffer {API}/events >/run/events 2>&1 &"));
    eventually(a, "grep start /run/events");
    b.run(&format!("{RUN} --name late --network proxy busybox sleep 9999"));
    let started = Instant::now();
    support::wait_until_no_backoff("the event comes", || {
        fs::read_to_string(a.file("/run/events")).unwrap().contains("late")
    });
    let event_time = started.elapsed();

    let with_reader = idle_megabytes(a);
    a.run("docker rm --force reader");
    a.run(&format!("{RUN} --network proxy busybox sleep 9999"));
    let added = with_reader - idle_megabytes(a);

    println!("a list and its inspections [ms]: {}", times[2].as_millis());
    println!("from the end of `docker run` to its event [ms]: {}", event_time.as_millis());
    println!("an idle reader's traffic with one host [MB a day]: {added:.1}");
    assert!(added < 10.0, "{added} MB");
}
