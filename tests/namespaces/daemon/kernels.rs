//! Kernels that lack or refuse features, played by `common/old_kernel.c`. `tests/kernels` boots real ones.

use std::fs;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{UdpGroSegment, UdpGsoSegment};
use serde_json::Value;
use tempfile::TempDir;

use crate::edge::basics::{AddressMirror, EgressLab, OUTSIDE, PORT, addresses, see};
use crate::endpoints::machines_old::open_tap;
use crate::networks::big_tcp::{has_big_tcp, receiver, transfer_until};
use support::cluster::ip;
use support::dns::wait_name;
use support::fabric::Fabric;
use support::frames::{IPV4, UDP, ethernet, ipv4, udp};
use support::host::{Host, binary};
use support::lab::{Family, Pair, one_host, underlay, wait_members};
use support::netns::{Netns, Output};
use support::transfer::transfer;
use support::{SHORT_WAIT, resumed, root, tool, wait_until};

/// A script that runs vxmesh. It is gone when this value is dropped.
struct Wrapper(TempDir);

impl Wrapper {
    /// `line` is a line of shell that runs `$vxmesh`. `$dir` is the script's directory.
    fn new(line: &str) -> Wrapper {
        let wrapper = Wrapper(tempfile::tempdir().unwrap());
        let dir = wrapper.0.path().display();
        // A file that this process has open for writing may still be open in another test's child: ETXTBSY.
        let draft = wrapper.0.path().join("draft");
        fs::write(&draft, format!("#!/bin/sh\nvxmesh={} dir={dir}\n{line}\n", binary())).unwrap();
        fs::set_permissions(&draft, fs::Permissions::from_mode(0o700)).unwrap();
        assert!(Output::of(Command::new("cp").arg(draft).arg(wrapper.path())).ok());
        wrapper
    }

    fn preloading(define: &str) -> Wrapper {
        let wrapper = Wrapper::new(r#"LD_PRELOAD=$dir/kernel.so exec $vxmesh "$@""#);
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/support/old_kernel.c");
        let mut cc = Command::new("cc");
        cc.args(["-shared", "-fPIC", define, source, "-o"]).arg(wrapper.0.path().join("kernel.so"));
        let compiled = Output::of(&mut cc);
        assert!(compiled.ok(), "{}", compiled.err);
        wrapper
    }

    fn linux_4_4() -> Wrapper {
        Wrapper::preloading("-DLINUX_4_4")
    }

    fn without_bpf() -> Wrapper {
        Wrapper::preloading("-ULINUX_4_4")
    }

    fn path(&self) -> PathBuf {
        self.0.path().join("vxmesh")
    }
}

fn can() -> Result<(), String> {
    root()?;
    ["cc", "dig"].into_iter().try_for_each(tool)
}

fn restart_as(host: &mut Host, program: PathBuf) {
    host.terminate();
    host.program = program;
    host.restart();
}

/// Sends ten datagrams of 100 bytes with one call, and returns the lengths of the messages in which they arrive. A veth
/// pair leaves joined datagrams joined, and with `gro` so does the receiving socket.
fn burst(from: &Netns, to: &Netns, address: IpAddr, gro: bool) -> Vec<usize> {
    let receiver = to.enter(|| UdpSocket::bind((address, 0)).unwrap());
    setsockopt(&receiver, UdpGroSegment, &gro).unwrap();
    receiver.set_read_timeout(Some(SHORT_WAIT)).unwrap();
    let sender = from.enter(|| UdpSocket::bind("[::]:0").unwrap());
    setsockopt(&sender, UdpGsoSegment, &100).unwrap();
    // Neighbours and sessions are known afterwards, so that nothing is lost.
    from.ping(address);
    sender.send_to(&[0; 1000], receiver.local_addr().unwrap()).unwrap();
    let mut lengths = Vec::new();
    while lengths.iter().sum::<usize>() < 1000 {
        lengths.push(resumed(|| receiver.recv(&mut [0; 2000])).expect("all datagrams arrive"));
    }
    lengths
}

/// The features that `status` names as missing.
fn missing(host: &Host) -> Vec<String> {
    host.status().offload.into_iter().filter(|o| !o.active).map(|o| o.name).collect()
}

/// The features that `doctor` names as missing, if it runs as this program.
fn missing_for_doctor(host: &Host, program: PathBuf) -> Vec<String> {
    let mut doctor = Command::new(program);
    doctor.arg("--socket").arg(host.socket()).args(["doctor", "--format", "json"]);
    let report: Value = serde_json::from_str(&host.ns.enter(|| Output::of(&mut doctor)).out).unwrap();
    let fallbacks = report["fallbacks"].as_array().unwrap().iter();
    fallbacks.map(|fallback| fallback["feature"].as_str().unwrap().to_owned()).collect()
}

fn assert_has(found: &[String], names: &str) {
    assert!(names.split(' ').all(|name| found.iter().any(|f| f == name)), "{names}: {found:?}");
}

fn queue_length(ns: &Netns, ifname: &str) -> u64 {
    let links: Value = serde_json::from_str(&ns.ip(&format!("-j link show {ifname}"))).unwrap();
    links[0]["txqlen"].as_u64().unwrap()
}

#[test]
fn on_linux_4_4_containers_of_two_hosts_talk_also_after_a_restart() {
    need!(can());
    let old = Wrapper::linux_4_4();
    let (a, b) = underlay(Family::V4);
    let start = |ns, number, workers| {
        Host::start_program(&old.path(), ns, Family::V4.vtep(number), &["--workers", workers], None)
    };
    let mut pair = Pair { a: start(a, 1, "1"), b: start(b, 2, "3") };
    pair.b.join(&pair.a);
    wait_members(&[&pair.a, &pair.b]);
    pair.create("red", 7, "--subnet 10.1.0.0/24");
    pair.create("secret", 8, "--subnet fd02::/64 --opt encrypted");
    let [web, db] = ["web", "db"].map(Netns::new);
    let plain = pair.on_b("red", &db, "").addresses[0].addr();
    pair.on_a("red", &web, "");
    let [client, vault] = ["client", "vault"].map(Netns::new);
    let sealed = pair.on_b("secret", &vault, "").addresses[0].addr();
    pair.on_a("secret", &client, "");
    for (from, to, address) in [(&web, &db, plain), (&client, &vault, sealed)] {
        assert_eq!(burst(from, to, address, false), [100; 10]);
        transfer(from, to, address, 1 << 20);
    }

    // Probes reach the common group without the kernel's steering too.
    wait_until("all ports answer", || pair.a.vx(&["ping", pair.b.ns.name()]).ok());

    restart_as(&mut pair.b, old.path());
    assert_eq!(burst(&web, &db, plain, false), [100; 10]);
    wait_name(&web, db.name(), &plain.to_string());
    let both = "udp-gso udp-gro reuseport-cbpf socket-drops bpf-queue-limit bpf-sk-lookup tap-uso";
    let both = &format!("{both} big-tcp-ipv4 big-tcp-ipv6");
    assert_has(&missing(&pair.b), both);
    assert_has(&missing_for_doctor(&pair.a, old.path()), &format!("{both} threaded-napi io-uring"));
    let refused = pair.a.try_line(&format!("attach red --netns /proc/{}/ns/uts", pair.a.pid()));
    assert!(refused.err.contains("is not a network namespace"), "{}", refused.err);
}

#[test]
fn on_linux_4_4_containers_reach_the_outside_in_both_families() {
    need!(can());
    let old = Wrapper::linux_4_4();
    let mut lab = EgressLab::<1>::new();
    restart_as(&mut lab.hosts[0], old.path());
    lab.network("");
    let web = lab.container(0, "");
    let _mirror = AddressMirror::start(&lab.outside);
    for address in addresses(OUTSIDE) {
        assert_eq!(burst(&web, &lab.outside, address, false), [100; 10]);
        see(&web, SocketAddr::new(address, PORT)).unwrap();
    }
}

#[test]
fn on_linux_4_4_a_virtual_machine_is_heard() {
    need!(can());
    let old = Wrapper::linux_4_4();
    let mut host = one_host();
    restart_as(&mut host, old.path());
    host.ok("network create red --subnet 10.1.0.0/24");
    host.ok("attach red --tap vm0 --ip 10.1.0.8");
    let db = Netns::new("db");
    let (from, to) = (host.endpoint("vm0"), host.attach("red", &db, "--ip 10.1.0.9"));
    let socket = db.enter(|| UdpSocket::bind("0.0.0.0:9").unwrap());
    socket.set_read_timeout(Some(SHORT_WAIT)).unwrap();
    let packet = ipv4([10, 1, 0, 8].into(), [10, 1, 0, 9].into(), UDP, &udp(9, 9, b"hello"));
    let frame = [vec![0; 10], ethernet(to.mac.0, from.mac.0, IPV4, &packet)].concat();
    let mut tap = host.ns.enter(open_tap);
    std::io::Write::write_all(&mut tap, &frame).unwrap();
    assert_eq!(resumed(|| socket.recv(&mut [0; 9])).unwrap(), 5);
}

#[test]
fn containers_go_on_sending_if_the_next_daemon_is_refused_bpf() {
    /// More than the queue's limit of 24 MB.
    const BYTES: u64 = 26 << 20;
    need!(can());
    let strict = Wrapper::without_bpf();
    let mut host = one_host();
    host.ok("network create red --subnet 10.1.0.0/24");
    let [web, db] = ["web", "db"].map(Netns::new);
    host.attach("red", &web, "");
    host.attach("red", &db, "--ip 10.1.0.9");
    // After SIGTERM the next daemon gets open TAPs, and without the holder it opens them by name.
    for killed in [false, true] {
        assert!(!missing(&host).iter().any(|name| name.starts_with("bpf")), "{:?}", missing(&host));
        wait_until("long queues", || queue_length(&web, "eth0") == 4000);
        if killed {
            host.kill_9_with_holder();
        } else {
            host.terminate();
        }
        host.program = strict.path();
        host.restart();
        transfer(&web, &db, ip(9), BYTES);
        assert_eq!(queue_length(&web, "eth0"), 400);
        wait_until("the host's queue is short too", || queue_length(&host.ns, "vxmesh0") == 400);
        // The others may still have the redirection of the daemon before.
        let late = Netns::new("late");
        host.attach("red", &late, "");
        assert!(host.ok("status --all").contains("containers cannot listen on 0.0.0.0:53"));
        // The doctor itself may load BPF programs.
        assert_has(&missing_for_doctor(&host, binary().into()), "bpf-queue-limit bpf-sk-lookup");
        host.ok(&format!("detach {}", late.name()));
        restart_as(&mut host, binary().into());
    }
}

#[test]
fn big_tcp_frames_for_which_the_kernel_has_no_memory_are_cut() {
    need!(can().and_then(|()| has_big_tcp()));
    let fragmented = Wrapper::preloading("-DFRAGMENTED");
    let mut pair = Pair::start(Family::V4, &[], &[]);
    restart_as(&mut pair.b, fragmented.path());
    pair.create("red", 7, "--subnet 10.1.0.0/24");
    let (db, ()) = transfer_until(&pair, "tap_big_refused", || receiver(&pair, 0));
    assert_eq!((db.snmp("IpInHdrErrors"), db.snmp("TcpInCsumErrors")), (0, 0));
    assert_eq!(pair.b.counter("tap_gso_refused"), 0, "frames of 64 KiB go on");
}

#[test]
fn a_daemon_with_user_runs_without_seccomp_and_landlock_and_says_so() {
    need!(can());
    let (plain, fabric) = (Wrapper::preloading("-DNO_SANDBOX"), Fabric::new());
    let host = Host::start_program(&plain.path(), fabric.plug(1), Fabric::vtep(1), &["--user", "nobody"], None);
    host.ok("network create red --internal");
    let [web, db] = ["web", "db"].map(Netns::new);
    host.attach("red", &web, "");
    web.ping(host.attach("red", &db, "").addresses[0].addr());
    let page = || host.try_line("status --all").out;
    wait_until("status has the problem", || page().contains("is running without its seccomp filter"));
    assert!(page().lines().any(|line| line.contains("Landlock") && line.contains("off: ")), "{}", page());
}

#[test]
fn a_user_namespace_is_named_as_the_reason_for_missing_bpf() {
    need!(root().and_then(|()| tool("nsenter")));
    let nested = Wrapper::new(
        r#"[ "$1" = daemon ] || exec $vxmesh "$@"
        exec unshare -Urn sh -c 'ip link set lo up && exec "$0" "$@"' $vxmesh "$@""#,
    );
    let host =
        Host::start_program(&nested.path(), Netns::new("nested"), [127, 0, 0, 1].into(), &["VXMESH_USER="], None);
    host.ok("network create red --internal");
    let mut nsenter = support::netns::command(&format!("nsenter -t {} -U -n unshare -n cat", host.pid()));
    // It ends with its input, also if the test fails.
    let mut container = nsenter.stdin(Stdio::piped()).spawn().unwrap();
    let pid = container.id();
    wait_until("it has its namespace", || fs::read_to_string(format!("/proc/{pid}/comm")).unwrap() == "cat\n");
    host.ok(&format!("attach red --pid {pid}"));
    container.wait().unwrap();
    let Some(refused) = host.status().offload.into_iter().find(|it| it.name == "bpf-queue-limit" && !it.active) else {
        return support::skip("this kernel lets a user namespace load BPF programs");
    };
    assert!(refused.reason.contains("user namespace") && !refused.reason.contains("MEMLOCK"), "{refused:?}");
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    assert!(release.as_str() < "6" || !refused.reason.contains("needs Linux"), "{refused:?}");
}

#[test]
fn the_daemon_raises_its_limit_of_locked_memory() {
    need!(root());
    let low = Wrapper::new(r#"ulimit -S -l 16 && exec $vxmesh "$@""#);
    let mut host = one_host();
    restart_as(&mut host, low.path());
    host.ok("network create red");
    let web = Netns::new("web");
    host.attach("red", &web, "");
    let loader = host.helper().unwrap_or(host.pid());
    let limits = fs::read_to_string(format!("/proc/{loader}/limits")).unwrap();
    let line = limits.lines().find_map(|line| line.strip_prefix("Max locked memory")).unwrap();
    let [soft, hard, _] = line.split_whitespace().collect::<Vec<_>>()[..] else { panic!("{line}") };
    assert_eq!(soft, hard);
}

#[test]
fn udp_gso_off_reaches_an_edge_process_that_outlives_its_daemon() {
    need!(root());
    let off = Wrapper::new(r#"[ "$1" != daemon ] || set -- "$@" --udp-gso off; exec $vxmesh "$@""#);
    let mut lab = EgressLab::<1>::new();
    lab.network("");
    let web = lab.container(0, "");
    let joins = |lab: &EgressLab<1>| burst(&web, &lab.outside, Fabric::vtep(OUTSIDE), true) != [100; 10];
    if missing(&lab.hosts[0]).iter().any(|name| name == "udp-gso" || name == "tap-uso") {
        return support::skip("this kernel does not keep datagrams joined");
    }
    assert!(joins(&lab));
    let before = lab.hosts[0].ns.processes();
    restart_as(&mut lab.hosts[0], off.path());
    assert!(!joins(&lab));
    restart_as(&mut lab.hosts[0], binary().into());
    assert!(joins(&lab));
    let after = lab.hosts[0].ns.processes();
    assert!(before.iter().any(|pid| after.contains(pid)), "the edge process is the same");
}
