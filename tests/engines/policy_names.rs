//! Rules about names in Docker's containers, where dockerd has a resolver of its own.

use std::fs::File;
use std::net::TcpListener;
use std::thread;

use nix::sched::{CloneFlags, setns};

use support::engines::{self, Host, Underlay};
use support::wait_until;
use support::zone_server::ZoneServer;

const INSIDE: &str = "nsenter --net --target $(docker inspect --format '{{.State.Pid}}' box)";

pub(crate) fn within<T: Send>(namespace: File, work: impl FnOnce() -> T + Send) -> T {
    let enter = || setns(namespace, CloneFlags::CLONE_NEWNET).map(|()| work()).unwrap();
    thread::scope(|scope| scope.spawn(enter).join().unwrap())
}

#[test]
fn dockers_resolver_leads_around_no_rule() {
    need!(engines::can_run().and_then(|()| ["dig", "ss"].into_iter().try_for_each(support::tool)));
    let underlay = Underlay::new();
    underlay.run("ip route add local 203.0.113.0/24 dev lo");
    let _site = within(underlay.namespace(), || TcpListener::bind("0.0.0.0:80").unwrap());
    let host = Host::start(&underlay, 1);
    // dockerd asks a resolver at a loopback address from the host's namespace, where no rule applies.
    host.run("echo 'nameserver 127.0.0.1' >/etc/resolv.conf");
    let zone = within(File::open(host.file("/proc/1/ns/net")).unwrap(), ZoneServer::start);
    zone.set("a.test", &["203.0.113.5"]);
    zone.set("open.test", &["203.0.113.6"]);
    host.start_vxmesh();
    host.run("vxmesh network create agents --allow a.test");
    let succeeds = |script: &str| host.try_run(script).status.success();
    wait_until("Docker has the network", || succeeds("docker network inspect agents"));

    // The container's very first queries count.
    let call = |target: &str| format!("nc -w 20 {target} 80 -e true");
    let first = format!("{} & {} && ! wait $! && ! {}", call("first.secret.test"), call("a.test"), call("203.0.113.6"));
    host.run(&format!("docker run --rm --network agents busybox sh -c '{first}'"));
    // Also under a label, which dockerd tells only when the container runs.
    host.run("docker network create -d vxmesh --ipam-driver vxmesh plain");
    host.run(&format!("docker run --rm --network plain --label vxmesh.allow=a.test busybox sh -c '{first}'"));

    // Started without a rule, the container would get Docker's bridge for its egress.
    host.run("docker run --detach --name box --network agents busybox sleep 1000; vxmesh policy rm agents a.test");
    let dig = |question: &str| format!("{INSIDE} dig +short +tries=1 +time=1 @127.0.0.11 {question} | grep ^203");
    let finds = |question: &str| wait_until(question, || succeeds(&dig(question)));
    let port_of_dockerd = |protocol| {
        let ports = host.run(&format!("{INSIDE} ss --{protocol} -Hlnp | grep dockerd | grep -o '11:[0-9]*'"));
        format!("-p {}", &ports[3..])
    };
    // The first one also keeps its conntrack entry.
    let detours = ["-b 127.0.0.11#5353".to_owned(), port_of_dockerd("udp"), format!("+tcp {}", port_of_dockerd("tcp"))];
    detours.iter().for_each(|how| finds(&format!("{how} open.test")));
    finds("open.test");

    wait_until("the container has its name", || succeeds("vxmesh policy allow box a.test"));
    wait_until("dockerd's port is closed", || !succeeds(&dig(&format!("{} open.test", detours[1]))));
    let tries = detours.iter().map(String::as_str).chain(["", "+tcp"]).map(|how| dig(&format!("{how} secret.test")));
    host.run(&format!("{} & wait", tries.collect::<Vec<_>>().join(" & ")));
    let reaches = |target| succeeds(&format!("docker exec box {}", call(target)));
    assert!(!reaches("203.0.113.5"), "another container has asked for it");
    finds("+tcp a.test");
    assert!(reaches("203.0.113.5") && !reaches("203.0.113.6"));
    assert!(!zone.asked().iter().any(|name| name.contains("secret")), "{:?}", zone.asked());

    let is_listed = |filter: &str, words: &str| host.run(&format!("vxmesh flows {filter}")).contains(words);
    assert!(is_listed("--network agents --to a.test:80", "a.test:80"), "also of a container that is gone");
    assert!(is_listed("--refused --network agents", "first.secret.test/dns"));

    host.kill_vxmesh();
    host.start_vxmesh();
    finds("a.test");
    host.run("vxmesh policy rm box a.test");
    ["open.test", "+tcp open.test"].into_iter().for_each(finds);
    assert!(is_listed("--dns --to open.test", "203.0.113.6"), "dockerd's answers are seen");
}
