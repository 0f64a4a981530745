//! Containers with a network stack in userspace. These tests do to a namespace what runsc does; `tests/kernels` runs
//! the real one.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use serde_json::json;

use crate::networks::big_tcp::{has_big_tcp, transfer_until};
use support::dns;
use support::host::Host;
use support::lab::{Family, Pair, one_host, wait_network};
use support::netns::{Netns, cable};
use support::problems::{wait_named, wait_over};
use support::raw::PacketSocket;
use support::transfer::transfer;
use support::{tool, wait_until};

fn resolv_conf(host: &Host, network: &str) -> PathBuf {
    host.socket().with_file_name("resolv").join(network)
}

fn nameservers(file: &Path) -> Vec<String> {
    let text = fs::read_to_string(file).unwrap_or_default();
    text.lines().filter_map(|line| Some(line.strip_prefix("nameserver ")?.to_owned())).collect()
}

/// A process in the container without /etc/resolv.conf, whose command line names a bundle. It ends with its stdin.
fn sandbox_process(container: &Netns, bundle: &Path, resolv_conf: &Path) -> Child {
    let mounts = [json!({ "destination": "/etc/resolv.conf", "source": resolv_conf })];
    fs::write(bundle.join("config.json"), json!({ "root": { "path": "rootfs" }, "mounts": mounts }).to_string())
        .unwrap();
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", "mount -t tmpfs none /etc; read line"]);
    command.arg(format!("--bundle={}", bundle.display())).stdin(Stdio::piped());
    container.enter(|| command.spawn().unwrap())
}

fn wait_found(host: &Host, container: &str) {
    wait_until("the stack is found", || host.try_line(&format!("explain {container} 10.1.0.1")).out.contains("gVisor"));
}

#[test]
fn each_network_has_a_resolv_conf_with_its_gateways() {
    need!(dns::can());
    let mut pair = Pair::start(Family::V4, &[], &[]);
    pair.a.ok("network create red --subnet 10.1.0.0/24 --subnet fd01::/64 --subnet 10.2.0.0/24 --internal");
    let file = resolv_conf(&pair.a, "red");
    assert_eq!(nameservers(&file), ["10.1.0.1", "fd01::1"]);
    let web = Netns::new("web");
    pair.on_a("red", &web, "--alias web --ip 10.2.0.9");
    assert_eq!(web.run("dig +short @10.1.0.1 web").trim(), "10.2.0.9");

    // A mount keeps its file over a restart. Docker makes a directory if it is too early.
    let inode = fs::metadata(&file).unwrap().ino();
    fs::create_dir(resolv_conf(&pair.a, "blue")).unwrap();
    pair.a.terminate();
    pair.a.restart();
    pair.b.ok("network create blue --subnet 10.3.0.0/24");
    wait_network("blue", &[&pair.a]);
    wait_until("another host's network has a file", || nameservers(&resolv_conf(&pair.a, "blue")) == ["10.3.0.1"]);
    assert_eq!(fs::metadata(&file).unwrap().ino(), inode);
    pair.b.ok("network rm blue");
    wait_until("the file is gone", || !resolv_conf(&pair.a, "blue").exists());
}

#[test]
fn a_stack_that_asks_the_loopback_resolver_is_a_problem_until_it_asks_the_gateway() {
    need!(dns::can());
    let (mut host, bundle) = (one_host(), tempfile::tempdir().unwrap());
    host.ok("network create red --subnet 10.1.0.0/24 --subnet 10.2.0.0/24");
    host.ok("service create shop --network red --publish 8080:80 --health tcp:80");
    let [sandbox, db] = ["sandbox", "db"].map(Netns::new);
    host.ok(&format!("attach red --netns {} --name box --service shop", sandbox.name()));
    host.ok(&format!("attach red --netns {} --name db", db.name()));
    let _server = db.bind(|| std::net::TcpListener::bind(SocketAddr::from(([0; 4], 80))));
    let file = bundle.path().join("resolv.conf");
    fs::write(&file, "nameserver 127.0.0.11\n").unwrap();
    let mut process = sandbox_process(&sandbox, bundle.path(), &file);
    // tcpdump in an ordinary container is no such stack.
    let _sockets = [&sandbox, &db].map(|container| PacketSocket::open(container, "eth0"));
    sandbox.ip("address flush dev eth0");

    let problem = wait_named(&host, "resolver_unreachable", &[&resolv_conf(&host, "red").display().to_string()]);
    let explained = host.try_line("explain box db:80");
    assert!(!explained.ok() && (explained.out.clone() + &explained.err).contains("resolv/red"), "{explained:?}");
    fs::copy(resolv_conf(&host, "red"), &file).unwrap();
    // Nor are its routes, its published port or its health check a problem.
    wait_over(&host, &problem);
    host.terminate();
    host.restart();
    wait_found(&host, "box");
    assert!(!sandbox.ip("address show eth0").contains("inet "));
    for line in ["explain box db:80", "explain db box"] {
        let explained = host.ok(line);
        assert!(explained.contains("gVisor") && !explained.contains("lost"), "{explained}");
    }
    assert!(!host.ok("explain db db:80").contains("gVisor"));
    drop(process.stdin.take());
    process.wait().unwrap();
}

#[test]
fn such_a_stack_gets_no_frame_above_64_kib() {
    need!(has_big_tcp().and_then(|()| tool("tc")));
    let pair = Pair::start(Family::V4, &[], &[]);
    pair.create("red", 7, "--subnet 10.1.0.0/24");
    // The same container gets such frames before.
    let (sandbox, address) = transfer_until(&pair, "tap_big_writes", || {
        let sandbox = Netns::new("sandbox");
        let address: IpAddr = pair.on_b("red", &sandbox, "").addresses[0].addr();
        (sandbox, address, address)
    });
    // tc leads the frames to a stack elsewhere, which has the container's MAC.
    let (stack, sender) = (Netns::new("stack"), Netns::new("sender"));
    cable(&sandbox, &stack, "lan");
    let _socket = PacketSocket::open(&sandbox, "eth0");
    sandbox.ip("address flush dev eth0");
    for (from, to) in [("eth0", "lan"), ("lan", "eth0")] {
        sandbox.run(&format!("tc qdisc add dev {from} ingress"));
        sandbox
            .run(&format!("tc filter add dev {from} ingress u32 match u8 0 0 action mirred egress redirect dev {to}"));
    }
    stack.ip(&format!("link set lan mtu 1450 address {}", pair.b.endpoint(sandbox.name()).mac));
    stack.address(&format!("{address}/24"), "lan");
    wait_found(&pair.b, sandbox.name());
    pair.on_a("red", &sender, "");
    sender.run("sysctl -w net.ipv4.tcp_timestamps=0 net.ipv4.tcp_congestion_control=reno");
    let before = pair.b.counter("tap_big_writes");
    transfer(&sender, &stack, address, 40 << 20);
    assert_eq!(pair.b.counter("tap_big_writes"), before);
}
