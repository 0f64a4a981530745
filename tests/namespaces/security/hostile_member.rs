//! A member of the cluster that sends frames with the addresses of others.

use std::net::{Ipv4Addr, UdpSocket};

use vxmesh::api::Endpoint;

use support::cluster::wait_down;
use support::fabric::Fabric;
use support::frames::{IPV4, Mac, UDP, ethernet, ipv4, udp};
use support::host::Host;
use support::lab::{attach_known, wait_network};
use support::netns::Netns;
use support::on_wire::OnWire;
use support::raw::PacketSocket;
use support::{root, wait_until};

const VNI: u32 = 5000;
const OURS: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 2);
const OWN: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 78);
const ANOTHER: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 79);
const ROUTER: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 1);
const NOBODY: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 200);
const NOBODYS_MAC: Mac = [0x02, 0, 0, 0, 0, 200];
/// The number of a foreign VTEP on the underlay.
const FOREIGN: u8 = 9;
/// The payload of frames that must not arrive.
const MARK: &[u8] = b"must not arrive";

/// Docker's MAC for an address.
fn mac(ip: Ipv4Addr) -> Mac {
    let [a, b, c, d] = ip.octets();
    [0x02, 0x42, a, b, c, d]
}

/// A host with a container, two other members with one each, and a foreign VTEP. The test itself
/// sends for the second member and for the foreign VTEP.
struct ClusterWithHostileMember {
    host: Host,
    member: UdpSocket,
    /// With the tag that the second member has for the host.
    header: [u8; 8],
    foreign: UdpSocket,
    ear: PacketSocket,
    others: [Host; 2],
    _rest: (Vec<Netns>, Fabric),
}

fn lab() -> ClusterWithHostileMember {
    let fabric = Fabric::new();
    let [host, second, third] = fabric.cluster();
    host.ok(&format!("network create red --vni {VNI} --subnet 10.1.0.0/24"));
    wait_network("red", &[&second, &third]);
    let [ours, own, another] = ["ours", "own", "another"].map(Netns::new);
    host.attach("red", &ours, &format!("--ip {OURS}"));
    attach_known(&second, "red", &own, &format!("--ip {OWN}"), &[&host]);
    attach_known(&third, "red", &another, &format!("--ip {ANOTHER}"), &[&host]);
    let far = fabric.plug(FOREIGN);
    host.ok(&format!("vtep add red {}", Fabric::vtep(FOREIGN)));
    let member = second.ns.enter(|| UdpSocket::bind((second.vtep, 0)).unwrap());
    let foreign = far.enter(|| UdpSocket::bind((Fabric::vtep(FOREIGN), 0)).unwrap());
    let header = OnWire::between(&second, &own, (&ours, OURS.into())).tagged_header();
    let ear = PacketSocket::open(&ours, "eth0");
    let rest = (vec![ours, own, another, far], fabric);
    ClusterWithHostileMember { host, member, header, foreign, ear, others: [second, third], _rest: rest }
}

impl ClusterWithHostileMember {
    /// Sends a packet to our container, from this MAC and address.
    fn send(&self, from: &UdpSocket, src: Mac, source: Ipv4Addr, payload: &[u8]) {
        let packet = ipv4(source, OURS, UDP, &udp(7777, 5555, payload));
        let frame = ethernet(mac(OURS), src, IPV4, &packet);
        // The foreign VTEP's reserved bits are ignored.
        from.send_to(&[&self.header[..], &frame].concat(), (self.host.vtep, 4789)).unwrap();
    }

    fn takes(&self, src: Mac, payload: &[u8]) {
        wait_until("what a member may send arrives", || {
            self.send(&self.member, src, OWN, payload);
            self.ear.has_heard(payload)
        });
    }

    fn refuses(&self, reason: &str, what: &str, from: &UdpSocket, src: Mac, source: Ipv4Addr) {
        let before = self.host.drops(reason);
        wait_until(&format!("{what}: counted as {reason}"), || {
            // Repeats the packet, because the data plane may learn of a removal a moment later.
            self.send(from, src, source, MARK);
            self.host.drops(reason) > before
        });
        assert!(!self.ear.has_heard(MARK), "{what}: reached a container");
    }
}

#[test]
fn a_member_sends_for_its_own_endpoints_only() {
    need!(root());
    let lab = lab();
    for (what, reason, src, source) in [
        ("another host's MAC", "spoofed-mac", mac(ANOTHER), ANOTHER),
        ("another host's MAC with an own address", "spoofed-mac", mac(ANOTHER), OWN),
        ("our own container's MAC", "spoofed-mac", mac(OURS), OURS),
        ("a MAC of nobody", "spoofed-mac", NOBODYS_MAC, OWN),
        ("another host's address", "spoofed-ip", mac(OWN), ANOTHER),
        ("an address of nobody", "spoofed-ip", mac(OWN), NOBODY),
        ("another host's address, as if routed", "spoofed-ip", mac(ROUTER), ANOTHER),
    ] {
        lab.refuses(reason, what, &lab.member, src, source);
    }
    lab.takes(mac(OWN), b"its own");
    lab.takes(mac(ROUTER), b"routed by its router");
}

#[test]
fn a_foreign_vtep_does_not_speak_for_the_clusters_endpoints() {
    need!(root());
    let lab = lab();
    for (what, reason, src) in [
        ("a member's MAC from a foreign VTEP", "spoofed-mac", mac(OWN)),
        ("a member's address from a foreign VTEP", "spoofed-ip", NOBODYS_MAC),
    ] {
        lab.refuses(reason, what, &lab.foreign, src, OWN);
    }
}

/// A member that is down may only have paused, and keeps its rights until it is removed.
#[test]
fn a_member_is_a_stranger_once_it_is_removed() {
    need!(root());
    let mut lab = lab();
    lab.others[0].kill_9();
    wait_down(&lab.host, &lab.others[0]);
    wait_down(&lab.others[1], &lab.others[0]);
    lab.takes(mac(OWN), b"its own while it is down");
    lab.refuses("spoofed-ip", "an address of another", &lab.member, mac(OWN), ANOTHER);
    lab.host.ok(&format!("node rm {}", lab.others[0].ns.name()));
    lab.refuses("stranger", "a member that was removed", &lab.member, mac(OWN), OWN);
    // The restarted member learns of its removal only from the first member that it asks.
    lab.others[0].restart();
    let has_refused = |member: &Host| {
        let refused = member.status().cluster.refused;
        refused.iter().any(|r| r.node.is_empty() && r.count > 0)
    };
    wait_until("it has tried", || has_refused(&lab.host) || has_refused(&lab.others[1]));
    lab.refuses("stranger", "a removed member that is back", &lab.member, mac(OWN), OWN);
    let ours = |e: &Endpoint| e.addresses[0].addr() == OURS || e.addresses[0].addr() == ANOTHER;
    wait_until("only its endpoint is gone", || {
        let endpoints = lab.host.endpoints();
        endpoints.len() == 2 && endpoints.iter().all(ours)
    });
}
