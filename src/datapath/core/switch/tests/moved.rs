//! Addresses that go to another MAC.

use super::*;
use crate::core::balance::{GeneratedFrame, Scheduler, Vip, VipSpec};

/// A has asked for the addresses of B and of the remote endpoint.
fn asked() -> SwitchLab {
    let mut lab = SwitchLab::new(spec());
    for host in [b(), remote()] {
        let mut arp = arp(REQUEST, (a().mac, a().v4), Mac::BROADCAST, host.v4);
        assert_eq!(lab.port(A, &mut arp), FrameVerdict::Reply(None));
        assert_eq!(lab.port(A, &mut solicit((a().mac, a().v6), host.v6)), FrameVerdict::Reply(None));
    }
    lab
}

/// Gives the switch another plan, and returns what it says.
fn replanned(lab: &mut SwitchLab, spec: NetworkPlanSpec) -> Vec<GeneratedFrame> {
    lab.plan = plan(spec);
    lab.switch.replan(&lab.plan, lab.now);
    lab.switch.notices(&lab.plan)
}

/// The MACs that containers hear for an address, by container.
fn heard(notices: &[GeneratedFrame], ip: IpAddr) -> Vec<(ForwardTarget, Mac)> {
    let of = |notice: &GeneratedFrame| {
        let view = View::parse(&notice.frame).unwrap();
        let message = crate::core::switch::neighbor::read(&notice.frame, &view).unwrap().unwrap();
        assert!(view.dst.is_multicast() && message.sender == message.target);
        (message.target == ip).then_some((notice.target, message.link.unwrap()))
    };
    notices.iter().filter_map(of).collect()
}

#[test]
fn containers_hear_of_an_address_with_another_mac() {
    let other = Mac([2, 9, 9, 9, 9, 9]);
    for gap in [false, true] {
        let mut lab = asked();
        if gap {
            // Nobody has the address for a while.
            assert_eq!(replanned(&mut lab, NetworkPlanSpec { remotes: Vec::new(), ..spec() }), []);
        }
        let mut moved = spec();
        moved.remotes.iter_mut().filter(|r| r.mac == remote().mac).for_each(|r| r.mac = other);
        let said = replanned(&mut lab, moved.clone());
        for ip in [remote().v4, remote().v6] {
            assert_eq!(heard(&said, ip), [A, B, C].map(|port| (ForwardTarget::Port(port), other)));
        }
        assert_eq!(said.len(), 6, "nothing else has changed");
        assert_eq!(replanned(&mut lab, moved), [], "once");
    }
}

#[test]
fn a_service_and_a_container_may_follow_each_other() {
    let mut lab = asked();
    let router = lab.router_mac();
    let (scheduler, affinity) = (Scheduler::RoundRobin, None);
    let vip = VipSpec { ip: b().v4, version: 1, scheduler, affinity, backends: Vec::new() };
    let mut service = NetworkPlanSpec { vips: vec![Arc::new(Vip::new(vip))], ..spec() };
    service.ports.retain(|port| port.id != B);
    let said = replanned(&mut lab, service);
    assert_eq!(heard(&said, b().v4), [A, C].map(|port| (ForwardTarget::Port(port), router)));
    // The new owner does not hear of its own address.
    let said = replanned(&mut lab, spec());
    assert_eq!(heard(&said, b().v4), [A, C].map(|port| (ForwardTarget::Port(port), b().mac)));
}

#[test]
fn foreign_vteps_hear_of_this_hosts_containers() {
    let open = |spec| NetworkPlanSpec { foreign: vec![foreign()], ..spec };
    let mut lab = asked();
    replanned(&mut lab, open(spec()));
    let mut moved = open(spec());
    let other = Mac([2, 9, 9, 9, 9, 9]);
    moved.ports.iter_mut().filter(|port| port.id == B).for_each(|port| port.mac = other);
    let said = replanned(&mut lab, moved);
    assert!(heard(&said, b().v4).contains(&(ForwardTarget::Vtep(foreign()), other)));
}

#[test]
fn containers_hear_of_a_foreign_hosts_new_mac() {
    let other = Mac([2, 9, 9, 9, 9, 9]);
    type Frame = fn((Mac, IpAddr)) -> Vec<u8>;
    let messages: [(IpAddr, Frame); 4] = [
        (stranger().v4, |from| arp(REQUEST, from, Mac::BROADCAST, a().v4)),
        (stranger().v4, |from| arp(REQUEST, from, Mac::BROADCAST, from.1)),
        (stranger().v6, |from| solicit(from, a().v6)),
        (stranger().v6, |from| advertise(from, all_nodes())),
    ];
    for (ip, frame) in messages {
        let mut lab = SwitchLab::open();
        for mac in [stranger().mac, other] {
            lab.vtep(foreign(), &mut frame((mac, ip)));
            let said = lab.switch.notices(&lab.plan);
            assert_eq!(heard(&said, ip), [A, B, C].map(|port| (ForwardTarget::Port(port), mac)));
            lab.vtep(foreign(), &mut frame((mac, ip)));
            assert_eq!(lab.switch.notices(&lab.plan), [], "once");
        }
    }
}

#[test]
fn a_foreign_host_is_not_announced_at_a_virtual_ip() {
    let (ip, scheduler) = (stranger().v4, Scheduler::RoundRobin);
    let vip = VipSpec { ip, version: 1, scheduler, affinity: None, backends: Vec::new() };
    let vips = vec![Arc::new(Vip::new(vip))];
    let mut lab = SwitchLab::new(NetworkPlanSpec { vips, foreign: vec![foreign()], ..spec() });
    lab.vtep(foreign(), &mut arp(REQUEST, (stranger().mac, ip), Mac::BROADCAST, ip));
    assert_eq!(lab.switch.notices(&lab.plan), []);
}
