//! TCP super-frames above 64 KiB. `kernels` has those that the kernel refuses, `machines` and `observability::capture`
//! the receivers that must get none.

use std::net::IpAddr;

use serde_json::Value;
use vxmesh::api::TrafficReport;

use support::lab::{Family, Pair};
use support::netns::{Netns, cable};
use support::transfer::transfer;
use support::{CONVERGENCE_WAIT, holds_within, root, tool, wait_until};

const BYTES: u64 = 20 << 20;
const SUBNETS: &str = "--subnet 10.1.0.0/24 --subnet fd01::/64";

/// Goes by the version: asking the daemon would skip the tests if its probe were wrong.
pub(crate) fn has_big_tcp() -> Result<(), String> {
    root()?;
    let kernel = nix::sys::utsname::uname().unwrap();
    let major = kernel.release().to_str().unwrap().split('.').next().unwrap().parse::<u32>();
    (major.unwrap() >= 7).then_some(()).ok_or("this kernel lacks the BIG TCP of Linux 7.0".into())
}

/// Runs checked transfers to new containers on the second host, until this counter rises there. Returns the last
/// container. `prepare` attaches one, and returns the namespace and the address to send to.
///
/// On a busy machine, a container may be taken for a slow one, and gets no big frames from then on.
pub(crate) fn transfer_until<T>(
    pair: &Pair,
    counter: &str,
    mut prepare: impl FnMut() -> (Netns, IpAddr, T),
) -> (Netns, T) {
    let sender = Netns::new("sender");
    pair.on_a("red", &sender, "");
    // Segments are joined only if their timestamps are equal, and BBR would pace them apart.
    sender.run("sysctl -w net.ipv4.tcp_timestamps=0 net.ipv4.tcp_congestion_control=reno");
    let (before, mut last) = (pair.b.counter(counter), None);
    let has_risen = holds_within(CONVERGENCE_WAIT, || {
        let (receiver, address, _) = last.insert(prepare());
        transfer(&sender, receiver, *address, BYTES);
        pair.b.counter(counter) > before
    });
    assert!(has_risen, "{counter}: {:?}", pair.b.status().offload);
    last.map(|(receiver, _, more)| (receiver, more)).unwrap()
}

/// A new container on the second host, and its address of this family: 0 for IPv4, 1 for IPv6.
pub(crate) fn receiver(pair: &Pair, family: usize) -> (Netns, IpAddr, ()) {
    let db = Netns::new("db");
    let address = pair.on_b("red", &db, "").addresses[family].addr();
    (db, address, ())
}

fn link_stat(ns: &Netns, interface: &str, direction: &str, name: &str) -> u64 {
    let links: Value = serde_json::from_str(&ns.ip(&format!("-j -s link show {interface}"))).unwrap();
    links[0]["stats64"][direction][name].as_u64().unwrap()
}

#[test]
fn streams_of_both_families_arrive_in_big_frames_and_are_counted() {
    need!(has_big_tcp());
    let pair = Pair::start(Family::V4, &[], &[]);
    pair.create("red", 7, SUBNETS);
    for family in [0, 1] {
        let (db, ()) = transfer_until(&pair, "tap_big_writes", || receiver(&pair, family));
        assert_eq!(db.snmp("IpInHdrErrors") + db.snmp("TcpInErrs"), 0);
        // TCP may have sent some bytes twice.
        let plausible = BYTES..2 * BYTES;
        wait_until("the connection table has all bytes and packets", || {
            let top: TrafficReport = serde_json::from_str(&pair.b.ok("top --format json")).unwrap();
            let own = top.containers.iter().map(|it| &it.traffic).find(|it| it.container.name == db.name());
            own.is_some_and(|it| {
                let (bytes, packets) = (it.amounts.received_bytes, it.amounts.received_packets);
                plausible.contains(&bytes) && packets >= bytes / 1410
            })
        });
    }
}

#[test]
fn a_container_that_forwards_cuts_big_frames_into_right_segments() {
    need!(has_big_tcp().and_then(|()| tool("ethtool")));
    let pair = Pair::start(Family::V4, &[], &[]);
    pair.create("red", 7, SUBNETS);
    let mut lans = 1..;
    for is_v6 in [false, true] {
        let (server, router) = transfer_until(&pair, "tap_big_writes", || {
            let lan = lans.next().unwrap();
            let (prefix, length) = match is_v6 {
                false => (format!("172.16.{lan}."), 24),
                true => (format!("fd05:{lan}::"), 64),
            };
            let [router, server] = ["router", "server"].map(Netns::new);
            pair.on_b("red", &router, &format!("--allow-address {prefix}0/{length}"));
            cable(&router, &server, "lan");
            // The server then verifies each segment's checksum.
            router.run("ethtool -K lan tx off");
            router.run("sysctl -w net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1");
            router.address(&format!("{prefix}1/{length}"), "lan");
            server.address(&format!("{prefix}2/{length}"), "lan");
            server.ip(&format!("route add default via {prefix}1"));
            (server, format!("{prefix}2").parse().unwrap(), router)
        });
        assert_eq!(server.snmp("TcpInCsumErrors"), 0);
        // TCP would hide the loss of big frames. Cut frames have more bytes, because of their headers.
        let at_full_backlog = 1500 * link_stat(&router, "lan", "tx", "dropped");
        let forwarded = link_stat(&server, "lan", "rx", "bytes") + at_full_backlog;
        assert!(forwarded > link_stat(&router, "eth0", "rx", "bytes"));
    }
}

/// A sender with one worker does not name the receiver's group, so its frames mostly reach another group first.
#[test]
fn frames_from_another_group_are_not_too_big_to_be_read() {
    need!(has_big_tcp());
    let pair = Pair::start(Family::V4, &["--workers", "1"], &["--workers", "3"]);
    pair.create("red", 7, SUBNETS);
    transfer_until(&pair, "handed_frames", || receiver(&pair, 0));
    assert_eq!(pair.b.drops("malformed"), 0);
}

#[test]
fn big_tcp_can_be_switched_off() {
    need!(has_big_tcp());
    let pair = Pair::start(Family::V4, &[], &["--big-tcp", "off"]);
    pair.create("red", 7, SUBNETS);
    transfer_until(&pair, "tap_super_writes", || receiver(&pair, 0));
    assert_eq!(pair.b.counter("tap_big_writes"), 0);
}
