//! Tests of the laboratory alone: namespaces and plain veth, without a daemon.
//!
//! Needs CAP_SYS_ADMIN and CAP_NET_ADMIN. The namespaces have no names, and end with the process.

#![allow(clippy::unwrap_used)] // a helper's failed unwrap fails the test, as it should

use std::fs;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::Signal;
use support::{need, root, tool};
use vxmesh::host::sandbox::netns::Namespace;
use vxmesh::lab::bulk::{TransferLimit, bulk};
use vxmesh::lab::cleanup::{LabGuard, until};
use vxmesh::lab::ethtool::set_features;
use vxmesh::lab::link::{self, VethEnd};
use vxmesh::lab::ping::ping;
use vxmesh::lab::underlay::LabUnderlay;

support::ignore_without_root!();

/// Creates two connected namespaces. The first has `10.9.0.1` and `fd09::1`, the second `.2` and
/// `::2`.
fn pair() -> (Namespace, Namespace) {
    let (a, b) = (Namespace::new().unwrap(), Namespace::new().unwrap());
    let end = |namespace| VethEnd { namespace, name: "eth0" };
    link::veth(end(&a), end(&b), 1500).unwrap();
    for (namespace, addresses) in [(&a, ["10.9.0.1/24", "fd09::1/64"]), (&b, ["10.9.0.2/24", "fd09::2/64"])] {
        for address in addresses {
            link::add_address(namespace, "eth0", address.parse().unwrap()).unwrap();
        }
    }
    (a, b)
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

#[test]
fn namespaces_ping_each_other_and_nobody_else() {
    need!(root());
    let (a, b) = pair();
    // Longer than the kernel waits before it repeats a neighbour request.
    let patience = Duration::from_secs(3);
    for to in ["10.9.0.2", "fd09::2"] {
        let pings = ping(&a, ip(to), 3, patience).unwrap();
        assert!(pings.all_answered(), "{to}: {pings}");
    }
    let nobody = ping(&b, ip("10.9.0.3"), 1, Duration::from_millis(50)).unwrap();
    assert!(nobody.answered.is_empty(), "{nobody}");
    let no_route = ping(&b, ip("10.10.0.1"), 2, Duration::from_secs(1)).unwrap();
    assert_eq!(no_route.refused, 2, "{no_route}");

    let stranger = Namespace::new().unwrap();
    assert_eq!(link::interfaces(&stranger).unwrap(), ["lo"]);
    assert_eq!(ping(&stranger, ip("127.0.0.1"), 1, Duration::from_secs(1)).unwrap().sent, 1);
}

#[test]
fn bulk_moves_every_byte_and_ends_at_its_limit() {
    need!(root());
    let (a, b) = pair();
    let limit = TransferLimit { bytes: 64 << 20, time: Duration::from_secs(20) };
    for to in ["10.9.0.2", "fd09::2"] {
        let transfer = bulk(&a, &b, ip(to), limit).unwrap();
        assert_eq!(transfer.bytes, limit.bytes);
        assert!(transfer.longest_pause <= transfer.elapsed);
    }
    let short = TransferLimit { bytes: u64::MAX, time: Duration::from_millis(100) };
    let transfer = bulk(&a, &b, ip("10.9.0.2"), short).unwrap();
    assert!(transfer.elapsed < Duration::from_secs(10), "{transfer:?}");
}

#[test]
fn a_namespace_is_found_by_its_path_and_gone_when_dropped() {
    need!(root());
    let namespace = Namespace::new().unwrap();
    let path = namespace.path();
    let inside = namespace.run_io(|| fs::read_link("/proc/thread-self/ns/net")).unwrap();
    assert_eq!(fs::read_link(&path).unwrap(), inside);
    assert_ne!(fs::read_link("/proc/thread-self/ns/net").unwrap(), inside);

    let (a, b) = pair();
    assert_eq!(link::interfaces(&a).unwrap(), ["lo", "eth0"]);
    drop(b);
    // The kernel removes namespaces one after another, and other tests have some, too.
    let gone = (0..4000).any(|_| {
        std::thread::sleep(Duration::from_millis(5));
        link::interfaces(&a).unwrap() == ["lo"]
    });
    assert!(gone, "the other end of the veth pair outlived its namespace");
}

/// The kernel sends three ARP requests, a second apart.
const UNDERLAY_PING_TIMEOUT: Duration = Duration::from_secs(5);

fn all_reach_all(underlay: &LabUnderlay) {
    for from in &underlay.sites {
        for to in &underlay.sites {
            let pings = ping(&from.namespace, to.vtep, 1, UNDERLAY_PING_TIMEOUT).unwrap();
            assert!(pings.all_answered(), "{} to {}: {pings}", from.vtep, to.vtep);
        }
    }
}

#[test]
fn two_hosts_and_four_reach_each_other() {
    need!(root());
    all_reach_all(&LabUnderlay::new(2, 1500).unwrap());
    all_reach_all(&LabUnderlay::new(4, 1500).unwrap());
}

#[test]
fn without_veth_the_hosts_share_a_loopback_interface() {
    need!(root());
    let underlay = LabUnderlay::loopback(3, 1500).unwrap();
    assert!(underlay.sites.iter().all(|site| site.ifname == "lo"));
    all_reach_all(&underlay);
}

/// Long enough on a busy machine.
const CHILD_EXIT_TIMEOUT: Duration = Duration::from_secs(20);

#[test]
fn children_live_in_their_namespace_and_nothing_outlives_the_custody() {
    need!(root());
    let namespace = Namespace::new().unwrap();
    let guard = LabGuard::new().unwrap();
    let mut sleep = Command::new("sleep");
    sleep.arg("1000");
    let [a, b] = [(); 2].map(|()| guard.spawn(&mut sleep, namespace.as_fd()).unwrap());
    let own = fs::read_link(namespace.path()).unwrap();
    assert_eq!(fs::read_link(format!("/proc/{a}/ns/net")).unwrap(), own);

    assert!(guard.ended(a).unwrap().is_none());
    let status = guard.end(a, Signal::SIGTERM, CHILD_EXIT_TIMEOUT).unwrap();
    assert_eq!(status.signal(), Some(Signal::SIGTERM as i32));
    assert!(guard.ended(a).is_err(), "an ended process is forgotten");

    let directory = guard.directory();
    fs::write(directory.join("file"), "x").unwrap();
    drop(guard);
    assert!(!directory.exists());
    assert!(!PathBuf::from(format!("/proc/{b}")).exists());
}

#[test]
fn children_end_with_the_thread_that_started_them() {
    need!(root());
    let namespace = Namespace::new().unwrap();
    let guard = LabGuard::new().unwrap();
    let spawn = || {
        let mut sleep = Command::new("sleep");
        guard.spawn(sleep.arg("1000"), namespace.as_fd()).unwrap()
    };
    let pid = std::thread::scope(|scope| scope.spawn(spawn).join().unwrap());
    let status = until(CHILD_EXIT_TIMEOUT, || guard.ended(pid).unwrap()).unwrap();
    assert_eq!(status.signal(), Some(Signal::SIGKILL as i32));
}

fn enabled(namespace: &Namespace, ifname: &str, feature: &str) -> bool {
    let features = namespace.run_io(|| Command::new("ethtool").args(["--show-features", ifname]).output()).unwrap();
    String::from_utf8_lossy(&features.stdout).contains(&format!("{feature}: on"))
}

#[test]
fn features_go_off_and_on_by_name() {
    need!(root());
    need!(tool("ethtool"));
    let (a, b) = pair();
    let names = ["tx-tcp-segmentation", "no-such-feature"];
    assert!(enabled(&a, "eth0", names[0]));
    set_features(&a, "eth0", &names, false).unwrap();
    assert!(!enabled(&a, "eth0", names[0]));
    assert!(enabled(&b, "eth0", names[0]), "the other end is not concerned");
    set_features(&a, "eth0", &names, true).unwrap();
    assert!(enabled(&a, "eth0", names[0]));
    assert!(set_features(&a, "eth7", &names, true).is_err());
}
