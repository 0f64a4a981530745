//! ICMP errors across the NAT.

use super::*;
use crate::core::edge::message::RelayedIcmpError;

/// Lets container A send a datagram from port 5353 to port 53 outside.
fn udp_flow(lab: &mut SwitchLab, v6: bool) -> EdgeFlowId {
    let mut frame = lab.sent(v6, Packet { ports: (5353, 53), ..Packet::udp(b"question") }, Sum::Complete);
    lab.port(A, &mut frame);
    let [EdgeOrder::Relay { flow, .. } | EdgeOrder::RelayFrom { flow, .. }] = lab.orders()[..] else {
        panic!("no order")
    };
    flow
}

#[test]
fn only_errors_pass_from_the_edge_to_a_container() {
    for (v6, errors) in [(false, &[3, 11, 12][..]), (true, &[1, 2, 3, 4])] {
        let mut lab = lab();
        let flow = udp_flow(&mut lab, v6);
        for kind in 0..=u8::MAX {
            let error = RelayedIcmpError { from: server(v6), kind, code: 1, info: 0, quote: b"que".to_vec() };
            lab.hear(EdgeReport::IcmpError { flow, error });
        }
        let noticed = lab.noticed();
        let passed: Vec<_> = noticed.iter().map(|(_, frame)| Reply::read(frame)).collect();
        assert!(passed.iter().map(|error| error.kind).eq(errors.iter().map(|kind| (*kind, 1))));
        assert!(passed.iter().all(|error| error.body.ends_with(b"que")));
    }
}

#[test]
fn a_container_refuses_only_datagrams_of_its_own_flows() {
    for v6 in [false, true] {
        let mut lab = lab();
        let flow = udp_flow(&mut lab, v6);
        let (own, other) = if v6 { (a().v6, b().v6) } else { (a().v4, b().v4) };
        let mut refuse = |to: IpAddr, port: u16| {
            let mut datagram = Packet { v6, ports: (53, port), ..Packet::udp(b"answer") }.build(Sum::Complete);
            let view = View::parse(&datagram).unwrap();
            readdress(&mut datagram, &view, false, Side::Source, server(v6));
            readdress(&mut datagram, &view, false, Side::Destination, to);
            let (kind, router) = (if v6 { (1, 4) } else { (3, 3) }, lab.router_mac());
            let mut error = icmp((a().mac, own), (router, server(v6)), 64, kind, [0; 4], &datagram[View::L3..]);
            lab.port(A, &mut error);
            lab.orders()
        };
        assert_eq!(refuse(own, 5353), [EdgeOrder::PortUnreachable { flow, quote: b"answer".to_vec() }]);
        assert_eq!((refuse(own, 5354), refuse(other, 5353)), (vec![], vec![]));
        assert!((0..1000).flat_map(|_| refuse(own, 5353)).count() < 200, "the rate is limited");
    }
}
