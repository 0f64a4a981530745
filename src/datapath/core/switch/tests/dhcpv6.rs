//! Router advertisements and DHCPv6, as the clients of virtual machines use them.

use super::*;
use crate::core::frames::envelope::FrameEnvelope;

const CLIENT: [u8; 10] = [0, 3, 0, 1, 2, 66, 10, 0, 1, 10];
/// The number that the client gives its interface.
const INTERFACE: [u8; 4] = [9, 8, 7, 6];

fn option(kind: u8, content: &[u8]) -> Vec<u8> {
    [&[0, kind, 0, content.len() as u8], content].concat()
}

/// A client's message to all DHCP servers.
fn message(client: Host, kind: u8, more: &[u8]) -> Vec<u8> {
    let wanted = option(3, &[&INTERFACE[..], &[0; 8]].concat());
    let message = [&[kind, 1, 2, 3], &option(1, &CLIENT)[..], &wanted, more].concat();
    let header = [546, 547, 8 + message.len() as u16, 0].map(u16::to_be_bytes).concat();
    let envelope = FrameEnvelope {
        from: (client.mac, client.mac.link_local().into()),
        to: (Mac([0x33, 0x33, 0, 1, 0, 2]), ip("ff02::1:2")),
        hop_limit: 1,
    };
    let mut frame = Vec::new();
    envelope.write(&mut frame, protocol::UDP, &[&header, &message], 6);
    frame
}

/// The answer's kind, and its options after the client's own.
fn answer(lab: &mut SwitchLab, mut frame: Vec<u8>) -> (u8, Vec<u8>) {
    assert_eq!(lab.port(A, &mut frame), FrameVerdict::Reply(None));
    let reply = lab.switch.reply();
    let view = View::parse(reply).unwrap();
    assert_eq!((view.dst, view.destination), (a().mac, a().mac.link_local().into()));
    assert_eq!(view.ports, (547, 546));
    let (start, rest) = reply[view.payload..view.end].split_at(18);
    assert_eq!(start[1..], [&[1, 2, 3], &option(1, &CLIENT)[..]].concat());
    (start[0], rest.to_vec())
}

#[test]
fn a_machine_gets_its_ipv6_address() {
    let mut lab = SwitchLab::closed();
    let server = option(2, &[&[0, 3, 0, 1], &lab.router_mac().0[..]].concat());
    let IpAddr::V6(own) = a().v6 else { panic!("{:?}", a().v6) };
    let lease = [&own.octets()[..], &[0, 0, 14, 16, 0, 0, 14, 16]].concat();
    let lease = option(3, &[&INTERFACE[..], &[0; 8], &option(5, &lease)].concat());
    let IpAddr::V6(gateway) = ip("fd00:1::1") else { panic!() };
    let domain = option(24, b"\x06vxmesh\x08internal\0");
    let all = [&server[..], &lease, &option(23, &gateway.octets()), &domain].concat();
    assert_eq!(answer(&mut lab, message(a(), 1, &[])), (2, all.clone()));
    assert_eq!(answer(&mut lab, message(a(), 3, &server)), (7, all.clone()));
    assert_eq!(answer(&mut lab, message(a(), 5, &server)), (7, all));
    let advertisements = lab.switch.notices(&lab.plan);
    assert_eq!(advertisements.len(), 3);
    assert_eq!(advertisements[0].target, ForwardTarget::Port(A));
    // The client knows an address from another network.
    let status = [&server[..], &option(13, &[0, 4])].concat();
    assert_eq!(answer(&mut lab, message(a(), 4, &[])), (7, status));
    // Another server was meant.
    let mut other = message(a(), 3, &option(2, &[1, 2, 3]));
    assert_eq!(lab.port(A, &mut other), FrameVerdict::Drop(DropReason::Multicast));
}
