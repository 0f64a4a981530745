//! Clients that come through a host whose address changes.

use super::*;

/// Gives the second and the third node these addresses.
fn move_hosts(lab: &mut SwitchLab, protocol: u8, [second, third]: [IpAddr; 2]) {
    let mut spec = publishing(a(), protocol);
    Arc::make_mut(spec.exit.as_mut().unwrap()).hosts = vec![own_vtep(), second, third];
    lab.plan = plan(spec);
    lab.switch.replan(&lab.plan, lab.now);
}

fn packet(protocol: u8, from: SocketAddr, to: SocketAddr, macs: (Mac, Mac), flags: u8) -> Vec<u8> {
    match protocol {
        protocol::TCP => segment(from, to, macs, flags),
        _ => datagram(from, to, macs),
    }
}

/// Two programs with one port: the container knows the second by the next port.
#[test]
fn answers_follow_a_host_to_its_new_address() {
    for protocol in [protocol::TCP, protocol::UDP] {
        let mut lab = published(a(), protocol);
        let (router, program) = (lab.router_mac(), at("10.0.1.1:7000"));
        let call = |flags| packet(protocol, program, backend_at(a()), (router, a().mac), flags);
        for host in [member(), member2()] {
            lab.vtep(host, &mut call(flag::SYN));
        }
        let new = ip("192.0.2.77");
        move_hosts(&mut lab, protocol, [member(), new]);
        for (host, shown) in [(member(), program), (new, at("10.0.1.1:7001"))] {
            let mut news = packet(protocol, backend_at(a()), shown, (a().mac, router), flag::ACK);
            assert_eq!(lab.port(A, &mut news), FrameVerdict::To(ForwardTarget::Vtep(host)));
            assert_eq!(ends(&news).1, program);
            let mut next = call(flag::ACK);
            assert_eq!(lab.vtep(host, &mut next), FrameVerdict::To(ForwardTarget::Port(A)));
            assert_eq!(ends(&next).0, shown);
        }
    }
}

/// The daemon was away during the move, or was killed before its next checkpoint.
#[test]
fn saved_paths_follow_a_host_that_has_moved_since() {
    for protocol in [protocol::TCP, protocol::UDP] {
        let mut lab = published(a(), protocol);
        let (router, program) = (lab.router_mac(), at("10.0.1.1:7000"));
        let call = |flags| packet(protocol, program, backend_at(a()), (router, a().mac), flags);
        lab.vtep(member2(), &mut call(flag::SYN));
        let saved = lab.switch.save_flows(lab.now);
        lab.switch = Switch::new(7);
        assert_eq!(lab.switch.restore_flows(&saved, Duration::ZERO, lab.now), (1, true));
        let new = ip("192.0.2.77");
        move_hosts(&mut lab, protocol, [member(), new]);
        let mut news = packet(protocol, backend_at(a()), program, (a().mac, router), flag::ACK);
        assert_eq!(lab.port(A, &mut news), FrameVerdict::To(ForwardTarget::Vtep(new)));
        let mut next = call(flag::ACK);
        assert_eq!(lab.vtep(new, &mut next), FrameVerdict::To(ForwardTarget::Port(A)));
        assert_eq!(ends(&next).0, program);
    }
}

#[test]
fn a_node_that_has_named_anothers_address_takes_no_clients_along() {
    let mut lab = published(a(), protocol::UDP);
    let router = lab.router_mac();
    lab.vtep(member(), &mut datagram(client(), backend_at(a()), (router, a().mac)));
    move_hosts(&mut lab, protocol::UDP, [member(), member()]);
    move_hosts(&mut lab, protocol::UDP, [member(), member2()]);
    let mut news = datagram(backend_at(a()), client(), (a().mac, router));
    assert_eq!(lab.port(A, &mut news), FrameVerdict::To(ForwardTarget::Vtep(member())));
}
