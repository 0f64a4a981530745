//! DHCP, as the clients of virtual machines speak it.

use std::net::Ipv4Addr;

use smoltcp::wire::{DhcpMessageType, DhcpPacket, DhcpRepr, EthernetAddress};

use super::*;
use crate::core::frames::envelope::FrameEnvelope;

const NONE: Ipv4Addr = Ipv4Addr::UNSPECIFIED;

/// A message of a client without an address.
fn message(client: Host, kind: DhcpMessageType, requested: Option<Ipv4Addr>) -> Vec<u8> {
    message_from(client, NONE, kind, requested)
}

fn message_from(client: Host, own: Ipv4Addr, kind: DhcpMessageType, requested: Option<Ipv4Addr>) -> Vec<u8> {
    let repr = DhcpRepr {
        message_type: kind,
        transaction_id: 42,
        secs: 0,
        client_hardware_address: EthernetAddress(client.mac.0),
        client_ip: own,
        your_ip: NONE,
        server_ip: NONE,
        router: None,
        subnet_mask: None,
        relay_agent_ip: NONE,
        broadcast: false,
        requested_ip: requested,
        client_identifier: None,
        server_identifier: None,
        parameter_request_list: None,
        dns_servers: None,
        max_size: None,
        lease_duration: None,
        renew_duration: None,
        rebind_duration: None,
        additional_options: &[],
    };
    let mut bytes = vec![0; repr.buffer_len()];
    repr.emit(&mut DhcpPacket::new_unchecked(&mut bytes)).unwrap();
    let udp = [&[0, 68, 0, 67][..], &(8 + bytes.len() as u16).to_be_bytes(), &[0, 0]].concat();
    let envelope = FrameEnvelope {
        from: (client.mac, own.into()),
        to: (Mac::BROADCAST, Ipv4Addr::BROADCAST.into()),
        hop_limit: 64,
    };
    let mut frame = Vec::new();
    envelope.write(&mut frame, protocol::UDP, &[&udp, &bytes], 6);
    frame
}

/// The answer to a message of `client`.
fn answer(lab: &mut SwitchLab, client: Host, mut frame: Vec<u8>) -> (DhcpMessageType, Ipv4Addr, Vec<u8>) {
    assert_eq!(lab.port(A, &mut frame), FrameVerdict::Reply(None));
    let reply = lab.switch.reply().to_vec();
    let view = View::parse(&reply).unwrap();
    assert_eq!((view.src, view.dst, view.ports), (lab.router_mac(), client.mac, (67, 68)));
    assert_eq!(view.source, ip("10.0.1.1"));
    let packet = DhcpPacket::new_checked(&reply[view.l4 + 8..view.end]).unwrap();
    let repr = DhcpRepr::parse(&packet).unwrap();
    assert_eq!((repr.transaction_id, repr.server_identifier), (42, Some([10, 0, 1, 1].into())));
    let domain = packet.options().find(|option| option.kind == 15).map(|option| option.data);
    let has_lease = repr.message_type != DhcpMessageType::Nak;
    assert_eq!(domain, has_lease.then_some(&b"vxmesh.internal"[..]));
    let mtu = packet.options().find(|option| option.kind == 26);
    (repr.message_type, repr.your_ip, mtu.map(|option| option.data.to_vec()).unwrap_or_default())
}

#[test]
fn a_machine_gets_the_address_of_its_endpoint() {
    let mut lab = SwitchLab::closed();
    let own = Ipv4Addr::new(10, 0, 1, 10);
    let mtu = MTU.to_be_bytes().to_vec();
    let discover = message(a(), DhcpMessageType::Discover, None);
    assert_eq!(answer(&mut lab, a(), discover), (DhcpMessageType::Offer, own, mtu.clone()));
    let request = message(a(), DhcpMessageType::Request, Some(own));
    assert_eq!(answer(&mut lab, a(), request), (DhcpMessageType::Ack, own, mtu));
    let other = message(a(), DhcpMessageType::Request, Some([192, 168, 0, 7].into()));
    let refused = (DhcpMessageType::Nak, Ipv4Addr::UNSPECIFIED, Vec::new());
    assert_eq!(answer(&mut lab, a(), other), refused);
}

#[test]
fn a_vm_without_a_default_route_gets_routes_to_the_other_subnets() {
    let routes = |mut lab: SwitchLab| {
        answer(&mut lab, a(), message(a(), DhcpMessageType::Discover, None));
        let reply = lab.switch.reply();
        let view = View::parse(reply).unwrap();
        let packet = DhcpPacket::new_checked(&reply[view.l4 + 8..view.end]).unwrap();
        packet.options().find(|option| option.kind == 121).map(|option| option.data.to_vec())
    };
    assert_eq!(routes(SwitchLab::closed()), Some(vec![24, 10, 0, 2, 10, 0, 1, 1]));
    // A client that gets the option ignores the default route.
    assert_eq!(routes(SwitchLab::new(NetworkPlanSpec { awaits_exit: true, ..spec() })), None);
}

/// The client's kernel takes no broadcast for an address that it has already.
#[test]
fn a_renewed_lease_goes_to_the_clients_address() {
    let mut lab = SwitchLab::closed();
    let own = Ipv4Addr::new(10, 0, 1, 10);
    let mut renewal = message_from(a(), own, DhcpMessageType::Request, None);
    assert_eq!(lab.port(A, &mut renewal), FrameVerdict::Reply(None));
    assert_eq!(View::parse(lab.switch.reply()).unwrap().destination, own);
}

#[test]
fn questions_in_anothers_name_get_no_answer() {
    let mut lab = SwitchLab::closed();
    let mut forged = message(b(), DhcpMessageType::Discover, None);
    assert_eq!(lab.port(A, &mut forged), FrameVerdict::Drop(DropReason::GuardMac));
    let mut release = message(a(), DhcpMessageType::Release, None);
    assert_eq!(lab.port(A, &mut release), FrameVerdict::Drop(DropReason::GuardIp));
}
