//! The ports from which the daemon sends VXLAN give way to published and reserved ones.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};

use crate::edge::basics::{AddressMirror, PORT, see_udp};
use support::cluster::ip;
use support::host::Host;
use support::lab::{Family, Pair};
use support::netns::Netns;
use support::transfer::transfer;
use support::{root, wait_until};

/// The high UDP ports that are bound at the host's IPv4 address. Published ports are bound at all addresses.
fn source_ports(host: &Host) -> BTreeSet<u16> {
    let IpAddr::V4(vtep) = host.vtep else { panic!("{}", host.vtep) };
    let prefix = format!("{:08X}:", u32::from_ne_bytes(vtep.octets()));
    let table = host.ns.enter(|| fs::read_to_string("/proc/thread-self/net/udp").unwrap());
    let port = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        // A connected socket is a short-lived one, which asks for a path's MTU.
        let port = fields[1].strip_prefix(&prefix).filter(|_| fields[2] == "00000000:0000")?;
        u16::from_str_radix(port, 16).ok()
    };
    table.lines().filter_map(port).filter(|port| *port >= 32768).collect()
}

fn reserve(host: &Host, ports: &str) {
    host.ns.enter(|| fs::write("/proc/sys/net/ipv4/ip_local_reserved_ports", ports).unwrap());
}

/// Two hosts with a container each. The first host has `workers`, and its container 10.1.0.9.
fn lab(workers: &str) -> (Pair, Netns, Netns) {
    let pair = Pair::start(Family::V4, &["--workers", workers], &[]);
    pair.create("red", 7, "--subnet 10.1.0.0/24");
    let [near, far] = ["near", "far"].map(Netns::new);
    pair.on_a("red", &near, "--ip 10.1.0.9");
    pair.on_b("red", &far, "");
    (pair, near, far)
}

#[test]
fn a_port_that_is_published_later_is_given_up() {
    need!(root());
    let (pair, near, far) = lab("3");
    let before = source_ports(&pair.a);
    assert_eq!(before.len(), 65, "one more sends probes");
    let taken: Vec<u16> = before.iter().copied().skip(1).step_by(16).collect();
    let publish: String = taken.iter().map(|port| format!(" --publish {port}:{PORT}/udp")).collect();
    // The other host publishes, so the first one hears of the ports by gossip.
    pair.b.ok(&format!("service create media --network red{publish}"));
    let media = Netns::new("media");
    pair.b.attach("red", &media, "--service media");
    let _mirror = AddressMirror::start(&media);
    for port in &taken {
        let published = SocketAddr::new(pair.a.vtep, *port);
        wait_until(&format!("{published} answers"), || see_udp(&pair.a.ns, published).is_ok());
    }
    let after = source_ports(&pair.a);
    assert_eq!((after.len(), after.intersection(&before).count()), (65, 65 - taken.len()), "the others stay");
    transfer(&far, &near, ip(9), 1 << 20);
}

#[test]
fn reserved_ports_stay_free_even_if_no_other_is_left() {
    need!(root());
    let (mut pair, near, far) = lab("1");
    // More than 32 bytes, which a short first read would cut off.
    reserve(&pair.a, "1001,1003,1005,1007,1009,1011,1013,1015,49152-65535");
    wait_until("all source ports have moved", || {
        let ports = source_ports(&pair.a);
        ports.len() == 17 && ports.iter().all(|port| *port < 49152)
    });
    far.ping(ip(9));

    pair.a.terminate();
    // The kernel needs other ports for the daemon's TCP connections.
    let range = "/proc/sys/net/ipv4/ip_local_port_range";
    pair.a.ns.enter(|| fs::write(range, "20000 30000").unwrap());
    reserve(&pair.a, "32768-65535");
    pair.a.restart();
    assert_eq!(source_ports(&pair.a), BTreeSet::new());
    assert!(pair.a.ok("status --all").contains("16 of 16 source ports are unavailable"));
    transfer(&far, &near, ip(9), 1 << 20);
    wait_until("probes arrive too", || pair.a.vx(&["ping", pair.b.ns.name()]).ok());

    reserve(&pair.a, "\n");
    wait_until("the source ports are back", || source_ports(&pair.a).len() == 17);
    assert!(!pair.a.ok("status --all").contains("source ports are unavailable"));
}
