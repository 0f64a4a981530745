//! `vxmesh doctor` finds what other programs find.

use std::net::{TcpListener, UdpSocket};
use std::process::Command;

use serde_json::Value;

use support::host::binary;
use support::netns::{Netns, Output};
use support::root;

/// Parts of the kernel, and a command that works only with each.
const PARTS: &[(&str, &str)] = &[
    ("namespaces", "true"),
    ("tun", "ip tuntap add tap1 mode tap"),
    ("veth", "ip link add veth2 type veth peer name veth3"),
    ("bridge", "ip link add bridge1 type bridge"),
    ("vxlan", "ip link add vxlan1 type vxlan id 1 dstport 4789"),
    ("ip_vs", "test -e /proc/net/ip_vs"),
    (
        "esp",
        "ip xfrm state add src 192.0.2.1 dst 192.0.2.2 proto esp spi 1 mode transport \
         aead rfc4106(gcm(aes)) 0x0000000000000000000000000000000000000000 64",
    ),
];

fn doctor(ns: &Netns) -> Value {
    let output = ns.enter(|| Output::of(Command::new(binary()).args(["doctor", "--format", "json"])));
    assert!(output.ok(), "{}", output.err);
    serde_json::from_str(&output.out).unwrap()
}

#[test]
fn the_doctor_finds_in_the_kernel_what_ip_finds() {
    need!(root());
    let ns = Netns::new("doctor");
    let report = doctor(&ns);
    assert_eq!(ns.interfaces(), [""; 0], "nothing is left behind");
    for (part, command) in PARTS {
        let findings = report["kernel"].as_array().unwrap();
        let finding = findings.iter().find(|finding| finding["part"] == *part).unwrap();
        assert_eq!(finding["works"], ns.try_run(command).ok(), "{finding}");
    }
}

#[test]
fn the_doctor_names_who_has_a_port() {
    need!(root());
    let ns = Netns::new("doctor");
    let ports = doctor(&ns)["ports"].clone();
    let wanted = ports.as_array().unwrap();
    assert!(wanted.iter().all(|port| port["free"] == true && port["why"].is_null()), "{ports}");

    let data = wanted[0]["port"].as_u64().unwrap() as u16;
    let gossip = wanted[2]["port"].as_u64().unwrap() as u16;
    let _taken = ns.enter(|| {
        let udp = UdpSocket::bind(("0.0.0.0", data)).unwrap();
        (udp, TcpListener::bind(("0.0.0.0", gossip)).unwrap())
    });
    let ports = doctor(&ns)["ports"].clone();
    let this = format!("(process {})", std::process::id());
    for taken in [&ports[0], &ports[2]] {
        assert_eq!(taken["free"], false);
        let why = taken["why"].as_str().unwrap();
        assert!(why.contains("it is in use by ") && why.ends_with(&this), "{taken}");
    }
    assert_eq!(ports[1]["free"], true);
}

#[test]
fn the_doctor_notes_an_unoptimized_build_and_passes_it() {
    need!(root());
    let ns = Netns::new("doctor");
    let checked = ns.enter(|| Output::of(Command::new(binary()).args(["doctor", "--check"])));

    assert!(checked.ok(), "{}", checked.err);
    assert_eq!(checked.out.contains("`cargo build --release`"), cfg!(debug_assertions), "{}", checked.out);
    assert_eq!(doctor(&ns)["unoptimized"], cfg!(debug_assertions));
}
