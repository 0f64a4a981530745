use super::*;

/// A is its own backend.
fn lab() -> SwitchLab {
    Service::of(&[a()]).lab()
}

#[test]
fn a_backend_that_calls_its_service_is_called_by_the_service() {
    for family in FAMILIES {
        for sum in [Sum::Complete, Sum::Partial] {
            let mut lab = lab();
            let (own, vip) = (client(family), vip(&lab, family));
            let (mut call, offload) = summed(tcp(own, vip, (40_000, 80), SYN), sum);
            assert_eq!(lab.offloaded(A, &mut call, offload), FrameVerdict::To(ForwardTarget::Port(A)));
            assert_eq!(addressed(&call), (vip, own));
            assert_sound(&call, sum);
            assert_eq!(View::parse(&call).unwrap().ports, (40_000, 80));
            let (mut reply, offload) = summed(tcp(own, vip, (80, 40_000), SYN_ACK), sum);
            assert_eq!(lab.offloaded(A, &mut reply, offload), FrameVerdict::To(ForwardTarget::Port(A)));
            assert_eq!(addressed(&reply), (vip, own));
            assert_sound(&reply, sum);
            assert_eq!(lab.switch.flow_stats().active, 1);
        }
    }
}

#[test]
fn errors_about_either_side_are_turned_back() {
    for family in FAMILIES {
        for ports in [(40_000, 53), (53, 40_000)] {
            let mut lab = lab();
            let (own, vip) = (client(family), vip(&lab, family));
            ask(&mut lab, family, 40_000);
            let sent = summed(datagram(own, vip, ports, b"something"), Sum::Complete).0;
            let mut got = sent.clone();
            assert_eq!(lab.port(A, &mut got), FrameVerdict::To(ForwardTarget::Port(A)));
            let kind = if family == Family::V4 { (3, 3) } else { (1, 4) };
            let mut error = icmp(own, vip, 64, kind, [0; 4], &got[View::L3..]);
            assert_eq!(lab.port(A, &mut error), FrameVerdict::To(ForwardTarget::Port(A)));
            assert_eq!(addressed(&error), (vip, own));
            assert_eq!(Reply::read(&error).body, sent[View::L3..]);
        }
    }
}

#[test]
fn equal_ports_are_told_apart() {
    for family in FAMILIES {
        let mut lab = lab();
        let (own, vip) = (client(family), vip(&lab, family));
        let mut call = datagram(own, vip, (53, 53), b"question");
        assert_eq!(lab.port(A, &mut call), FrameVerdict::To(ForwardTarget::Port(A)));
        let (shown, service) = View::parse(&call).unwrap().ports;
        assert!(shown != 53 && service == 53, "{shown}");
        let mut reply = datagram(own, vip, (53, shown), b"reply");
        assert_eq!(lab.port(A, &mut reply), FrameVerdict::To(ForwardTarget::Port(A)));
        assert_eq!(addressed(&reply), (vip, own));
        assert_eq!(View::parse(&reply).unwrap().ports, (53, 53));
    }
}

#[test]
fn a_container_with_two_addresses_may_be_client_and_backend() {
    let mut spec = Service::of(&[a()]).spec();
    let second = ip("10.0.1.200");
    spec.ports[0].addresses.push(second);
    let mut lab = SwitchLab::new(spec);
    let (vip, from) = (vip(&lab, Family::V4), (a().mac, second));
    let mut call = tcp(from, vip, (40_000, 80), SYN);
    assert_eq!(lab.port(A, &mut call), FrameVerdict::To(ForwardTarget::Port(A)));
    assert_eq!(addressed(&call), (vip, client(Family::V4)));
    let mut reply = tcp(client(Family::V4), vip, (80, 40_000), SYN_ACK);
    assert_eq!(lab.port(A, &mut reply), FrameVerdict::To(ForwardTarget::Port(A)));
    assert_eq!(addressed(&reply), (vip, from));
}
