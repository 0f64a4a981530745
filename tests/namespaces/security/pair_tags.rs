//! Plain frames between members prove their sender by a tag. Where that fails, the pair seals.

use std::net::{IpAddr, UdpSocket};

use nix::sys::socket::{setsockopt, sockopt};
use serde_json::json;

use crate::edge::basics::EgressLab;
use support::cluster::{Container, all_ping, container};
use support::fabric::Fabric;
use support::frames::{IPV4, UDP, ethernet, ipv4, udp};
use support::host::Host;
use support::lab::{UNDERLAY, wait_network};
use support::on_wire::{OnWire, protection_reason, wait_protection};
use support::problems::wait_named;
use support::raw::PacketSocket;
use support::transfer::{SOME, Transfer};
use support::{CONVERGENCE_WAIT, SHORT_WAIT, holds_within, resumed, root, tool, wait_until};

const MARK: &[u8] = b"must not arrive";

/// `api` runs on the first host, and `db` on the second.
struct TwoHosts {
    hosts: [Host; 2],
    api: Container,
    db: Container,
    fabric: Fabric,
}

impl TwoHosts {
    fn new() -> TwoHosts {
        let fabric = Fabric::new();
        let hosts = fabric.cluster::<2>();
        hosts[0].ok("network create back --internal --subnet 10.1.0.0/24");
        wait_network("back", &hosts.each_ref());
        let [api, db] = hosts.each_ref().map(|host| container(host, "back", ""));
        TwoHosts { hosts, api, db, fabric }
    }

    fn on_wire(&self) -> OnWire {
        OnWire::between(&self.hosts[0], &self.api.ns, (&self.db.ns, self.db.ip))
    }

    /// What any program with the first host's address can send.
    fn forged(&self, header: [u8; 8], payload: &[u8]) -> Vec<u8> {
        let (IpAddr::V4(from), IpAddr::V4(to)) = (self.api.ip, self.db.ip) else { panic!("the network has IPv4") };
        let packet = ipv4(from, to, UDP, &udp(4000, 5000, payload));
        [&header[..], &ethernet(self.db.endpoint.mac.0, self.api.endpoint.mac.0, IPV4, &packet)].concat()
    }

    fn forger(&self) -> UdpSocket {
        let socket = self.hosts[0].ns.bind(|| UdpSocket::bind((self.hosts[0].vtep, 0)));
        socket.connect((self.hosts[1].vtep, 4789)).unwrap();
        socket
    }
}

fn with_last_bit_flipped(mut header: [u8; 8]) -> [u8; 8] {
    header[7] ^= 1;
    header
}

#[test]
fn a_forged_frame_is_dropped_also_in_the_middle_of_a_stream() {
    need!(root());
    let lab = TwoHosts::new();
    let (receiver, forger) = (&lab.hosts[1], lab.forger());
    let right = lab.on_wire().tagged_header();
    let standard = [8, 0, 0, 0, right[4], right[5], right[6], 0];
    let server = lab.db.ns.bind(|| UdpSocket::bind("0.0.0.0:5000"));
    server.set_read_timeout(Some(SHORT_WAIT)).unwrap();

    // UDP_SEGMENT keeps the datagrams in one message, so the forged ones follow an admitted one of their own flow.
    let real = |number: u8| lab.forged(right, &[number; MARK.len()]);
    let forged = [standard, with_last_bit_flipped(right)].map(|header| lab.forged(header, MARK));
    let stream = [real(1), real(2), forged[0].clone(), real(3), forged[1].clone(), real(4)];
    setsockopt(&forger, sockopt::UdpGsoSegment, &(stream[0].len() as i32)).unwrap();
    forger.send(&stream.concat()).unwrap();

    for number in 1..=4 {
        let mut payload = [0; MARK.len()];
        resumed(|| server.recv(&mut payload)).unwrap();
        assert_eq!(payload, [number; MARK.len()]);
    }
    wait_until("both are counted", || receiver.drops("wrong-tag") == 2);

    lab.hosts[0].ok("cluster token --rotate");
    assert_eq!(lab.on_wire(), OnWire::Tagged(right));
}

#[test]
fn a_thousand_guesses_make_the_pair_seal() {
    need!(root());
    let lab = TwoHosts::new();
    let ([sender, receiver], forger) = (&lab.hosts, lab.forger());
    let right = lab.on_wire().tagged_header();
    let transfer = Transfer::start(&lab.api.ns, &lab.db.ns, lab.db.ip, SOME);

    let guess = lab.forged(with_last_bit_flipped(right), MARK);
    wait_until("the guesses have arrived", || {
        (0..100).for_each(|_| _ = forger.send(&guess));
        receiver.drops("wrong-tag") >= 1000
    });

    wait_named(receiver, "tags_guessed", &[sender.ns.name()]);
    wait_protection(sender, receiver, "tags-guessed");
    transfer.finish();
    assert_eq!(lab.on_wire(), OnWire::Sealed);

    let (ear, refused) = (PacketSocket::open(&lab.db.ns, "eth0"), receiver.drops("clear-on-encrypted"));
    forger.send(&lab.forged(right, MARK)).unwrap();
    receiver.wait_drop("clear-on-encrypted", refused, "the right tag");
    assert!(!ear.has_heard(MARK));
}

#[test]
fn a_path_that_drops_tags_makes_the_pair_seal() {
    need!(root().and_then(|()| tool("nft")));
    let mut lab = TwoHosts::new();
    lab.fabric.drop_tagged_frames();
    // Unanswered frames bring the next tagged probe forward.
    let socket = lab.api.ns.bind(|| UdpSocket::bind("0.0.0.0:0"));
    let seals = holds_within(CONVERGENCE_WAIT, || {
        let _ = socket.send_to(b"?", (lab.db.ip, 9));
        protection_reason(&lab.hosts[0], &lab.hosts[1]) == "tags-blocked"
    });
    assert!(seals, "{}", lab.hosts[0].ok("node ls"));
    assert_eq!(lab.on_wire(), OnWire::Sealed);
    let notes = lab.hosts[0].api("GET", "/v1/status", &json!(null)).body["notes"].to_string();
    assert!(notes.contains("reserved bits") && notes.contains("trusted-underlay"), "{notes}");

    // The remedy.
    for host in &mut lab.hosts {
        host.arguments.extend(["--trusted-underlay".to_owned(), "10.99.0.0/24".to_owned()]);
        host.terminate();
        host.restart();
    }
    wait_protection(&lab.hosts[0], &lab.hosts[1], "trusted");
    assert_eq!(lab.on_wire(), OnWire::Standard);
    all_ping(&[&lab.api, &lab.db]);
}

#[test]
fn replies_to_a_former_member_stay_off_the_wire() {
    need!(root());
    let lab = EgressLab::<2>::new();
    lab.network("");
    let container = lab.container(0, "--publish 8080:80/udp");
    let server = container.bind(|| UdpSocket::bind("0.0.0.0:80"));
    server.set_nonblocking(true).unwrap();
    let client = lab.outside.bind(|| UdpSocket::bind("0.0.0.0:0"));
    wait_until("a client enters at the second host", || {
        let _ = client.send_to(b"?", (Fabric::vtep(2), 8080));
        server.peek_from(&mut [0]).is_ok()
    });
    let (_, seen) = server.recv_from(&mut [0]).unwrap();

    let [host, leaving] = &lab.hosts;
    leaving.ok("cluster leave --force");
    wait_until("the member is gone", || host.nodes().len() == 1);

    let (wire, before) = (PacketSocket::open(&host.ns, UNDERLAY), host.drops("no-session"));
    server.send_to(MARK, seen).unwrap();
    host.wait_drop("no-session", before, "a reply by the old return path");
    assert!(!wire.has_heard(MARK));
}
