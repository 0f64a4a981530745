use super::*;
use crate::core::peer_guard::{GuardMode, MAX_WRONG_TAGS, PeerGuard, TagLock};
use crate::wire::pair_tag::PairTag;

const BOTH: [fn(Host) -> IpAddr; 2] = [|host| host.v4, |host| host.v6];

#[test]
fn unicast_goes_where_the_plan_says() {
    for ip in BOTH {
        let from = (a().mac, ip(a()));
        for (to, target) in [
            (b(), ForwardTarget::Port(B)),
            (remote(), ForwardTarget::Vtep(member())),
            (remote2(), ForwardTarget::Vtep(member2())),
        ] {
            let frame = udp(from, (to.mac, ip(to)), 100);
            let mut sent = frame.clone();
            assert_eq!(SwitchLab::closed().port(A, &mut sent), FrameVerdict::To(target));
            assert_eq!(sent, frame, "bridging changes nothing");
        }
    }
}

#[test]
fn unicast_to_nobody_or_oneself_is_dropped() {
    let nobody = Mac([2, 0, 0, 0, 0, 9]);
    for ip in BOTH {
        let from = (a().mac, ip(a()));
        let dropped = FrameVerdict::Drop(DropReason::UnknownUnicast);
        for mut lab in [SwitchLab::closed(), SwitchLab::multicast()] {
            assert_eq!(lab.port(A, &mut udp(from, (nobody, ip(b())), 20)), dropped);
        }
        for mut lab in [SwitchLab::closed(), SwitchLab::open()] {
            assert_eq!(lab.port(A, &mut udp(from, from, 20)), dropped, "to itself");
        }
        let mut lab = SwitchLab::open();
        assert_eq!(lab.port(A, &mut udp(from, (nobody, ip(b())), 20)), FrameVerdict::Flood);
        assert_eq!(lab.targets(), FOREIGN_ONLY());
    }
}

fn group(ip: IpAddr) -> (Mac, IpAddr) {
    if ip.is_ipv4() {
        (Mac([1, 0, 0x5e, 0, 0, 0xfb]), self::ip("224.0.0.251"))
    } else {
        (Mac([0x33, 0x33, 0, 0, 0, 0xfb]), self::ip("ff02::fb"))
    }
}

#[test]
fn multicast_is_replicated_only_where_asked_for() {
    for ip in BOTH {
        let frame = udp((a().mac, ip(a())), group(ip(a())), 100);
        let dropped = FrameVerdict::Drop(DropReason::Multicast);
        assert_eq!(SwitchLab::closed().port(A, &mut frame.clone()), dropped);

        let mut lab = SwitchLab::open();
        assert_eq!(lab.port(A, &mut frame.clone()), FrameVerdict::Flood);
        assert_eq!(lab.targets(), FOREIGN_ONLY());

        // A VTEP that is both a member and foreign gets one copy.
        let foreign = vec![member(), foreign()];
        let mut lab = SwitchLab::new(NetworkPlanSpec { multicast: true, foreign, ..spec() });
        assert_eq!(lab.port(A, &mut frame.clone()), FrameVerdict::Flood);
        let mut all = [ForwardTarget::Port(B), ForwardTarget::Port(C)].to_vec();
        all.extend([member(), member2(), self::foreign()].map(ForwardTarget::Vtep));
        all.sort();
        assert_eq!(lab.targets(), all);
    }
    let mut broadcast = ethernet(a().mac, Mac::BROADCAST, 0x88cc, &[0; 50]);
    let dropped = FrameVerdict::Drop(DropReason::Multicast);
    assert_eq!(SwitchLab::closed().port(A, &mut broadcast), dropped);
    assert_eq!(SwitchLab::multicast().port(A, &mut broadcast), FrameVerdict::Flood);
}

#[test]
fn multicast_is_capped_for_each_container_then_for_the_network() {
    for mut lab in [SwitchLab::multicast(), SwitchLab::open()] {
        let mut flooded = |port, from: Host| {
            let mut frame = udp((from.mac, from.v4), group(from.v4), 100);
            (0..2000).filter(|_| lab.port(port, &mut frame) == FrameVerdict::Flood).count()
        };
        assert_eq!(flooded(A, a()), 500, "half of the network's bucket");
        assert_eq!(flooded(B, b()), 500, "a neighbor has as much");
        assert_eq!(flooded(C, c()), 0, "the network's bucket is empty");
        lab.now += Duration::from_millis(1);
        let mut frame = udp((a().mac, a().v4), group(a().v4), 100);
        assert_eq!(lab.port(A, &mut frame), FrameVerdict::Flood);
        assert_eq!(lab.port(A, &mut frame), FrameVerdict::Drop(DropReason::MulticastRate));
    }
}

#[test]
fn the_cap_counts_the_frames_of_a_super_frame() {
    let mut lab = SwitchLab::multicast();
    let mut frame = udp((a().mac, a().v4), group(a().v4), 8 + 10_000);
    let offload = gso(&frame, 100);
    let flooded = (0..20).filter(|_| lab.offloaded(A, &mut frame, offload) == FrameVerdict::Flood);
    assert_eq!(flooded.count(), 5, "a hundred frames each");
}

#[test]
fn what_does_not_fit_the_path_is_answered() {
    for (ip, kind) in BOTH.into_iter().zip([(3, 4), (2, 0)]) {
        let overhead = if ip(a()).is_ipv4() { 20 } else { 40 };
        let from = (a().mac, ip(a()));
        let to = (remote().mac, ip(remote()));
        let mtu = usize::from(MTU);

        let mut lab = SwitchLab::closed();
        let fits = udp(from, to, mtu - overhead);
        assert_eq!(lab.port(A, &mut fits.clone()), FrameVerdict::To(ForwardTarget::Vtep(member())));
        let long = udp(from, to, mtu - overhead + 1);
        assert_eq!(lab.port(A, &mut long.clone()), FrameVerdict::Reply(Some(DropReason::TooBig)));
        let reply = lab.reply();
        assert_eq!(reply.kind, kind);
        assert_eq!(reply.rest, u32::from(MTU).to_be_bytes());
        assert_eq!((reply.view.src, reply.view.dst), (lab.router_mac(), a().mac));
        assert_eq!(reply.view.destination, ip(a()));
        let room = if ip(a()).is_ipv4() { 548 } else { 1232 };
        assert_eq!(reply.body, long[View::L3..][..room], "as much as may be quoted");

        let near = udp(from, (b().mac, ip(b())), mtu);
        assert_eq!(lab.port(A, &mut near.clone()), FrameVerdict::To(ForwardTarget::Port(B)), "local");

        let small = udp(from, to, 8 + 100);
        let verdict = lab.offloaded(A, &mut small.clone(), gso(&small, u16::MAX));
        assert_eq!(verdict, FrameVerdict::To(ForwardTarget::Vtep(member())), "one short segment");
        let big = udp(from, to, 8 + 40_000);
        let segment = (mtu - overhead - 8) as u16;
        let verdict = lab.offloaded(A, &mut big.clone(), gso(&big, segment));
        assert_eq!(verdict, FrameVerdict::To(ForwardTarget::Vtep(member())));
        let verdict = lab.offloaded(A, &mut big.clone(), gso(&big, segment + 1));
        assert_eq!(verdict, FrameVerdict::Reply(Some(DropReason::TooBig)));
    }
    let mut other = ethernet(a().mac, remote().mac, 0x88cc, &[0; MTU as usize + 1]);
    assert_eq!(SwitchLab::closed().port(A, &mut other), FrameVerdict::Drop(DropReason::TooBig), "no IP, no ICMP");
}

#[test]
fn the_underlays_refusal_is_answered() {
    for ip in BOTH {
        let mut lab = SwitchLab::closed();
        // As the router has sent it, from the router's MAC.
        let frame = udp((lab.router_mac(), ip(a())), (remote2().mac, ip(remote2())), 1300);
        let view = View::parse(&frame).unwrap();
        let SwitchLab { plan, switch, now } = &mut lab;
        assert!(switch.too_big(plan, *now, A, &frame, &view, 1280));
        assert!(!switch.too_big(plan, *now, PortId(77), &frame, &view, 1280));
        let answered = (0..100).filter(|_| switch.too_big(plan, *now, A, &frame, &view, 1280));
        assert_eq!(answered.count(), 49, "the rest of a bucket");
        let reply = lab.reply();
        assert_eq!(reply.rest, 1280u32.to_be_bytes());
        assert_eq!((reply.view.src, reply.view.dst), (lab.router_mac(), a().mac));
        let multicast = udp((a().mac, ip(a())), (Mac::BROADCAST, ip(remote())), 1300);
        let view = View::parse(&multicast).unwrap();
        let mut lab = SwitchLab::closed();
        let SwitchLab { plan, switch, now } = &mut lab;
        assert!(!switch.too_big(plan, *now, A, &multicast, &view, 1280));
    }
}

#[test]
fn vteps_are_admitted_by_network() {
    let spec = NetworkPlanSpec { foreign: vec![foreign()], ..spec() };
    let plan = plan(spec);
    for (vtep, n, admitted) in [
        (member(), VNI, Ok(())),
        (member2(), VNI, Ok(())),
        (foreign(), VNI, Ok(())),
        (foreign(), OTHER, Err(DropReason::Stranger)),
        (foreign2(), VNI, Err(DropReason::Stranger)),
        (own_vtep(), VNI, Err(DropReason::OwnAddress)),
        (own_vtep(), 9, Err(DropReason::OwnAddress)),
        (member(), 9, Err(DropReason::UnknownVni)),
    ] {
        assert_eq!(Switch::admit(&plan, vtep, vni(n), Encap::Plain).map(drop), admitted, "{vtep} in {n}");
    }
}

#[test]
fn frames_from_and_to_a_hidden_host_are_sealed_on_a_plain_network() {
    use crate::core::hidden::HiddenHosts;
    let name = IpAddr::from([240, 1, 2, 3]);
    for (is_own, vtep, is_sealed) in [(false, name, true), (false, member(), false), (true, member(), true)] {
        let mut spec = spec();
        spec.remotes[0].vtep = vtep;
        let plan = plan(spec).with_hidden(Arc::new(HiddenHosts { is_own, names: [name].into(), public: [].into() }));
        let (right, wrong) = if is_sealed { (Encap::Sealed, Encap::Plain) } else { (Encap::Plain, Encap::Sealed) };
        assert_eq!(Encap::Plain.towards(&plan, vni(VNI), vtep), right);
        assert_eq!(Switch::admit(&plan, vtep, vni(VNI), wrong).is_err(), is_sealed);
        let admission = Switch::admit(&plan, vtep, vni(VNI), right).unwrap();
        assert!(admission.covers(vtep, vni(VNI), right) && !admission.covers(vtep, vni(VNI), wrong));
    }
}

#[test]
fn frames_come_as_their_network_wants_them() {
    let encrypted = NetworkPlanSpec { encrypted: Some(Arc::default()), ..spec() };
    let plan = plan(encrypted);
    let admit = |vtep, encap| Switch::admit(&plan, vtep, vni(VNI), encap).map(drop);
    assert_eq!(admit(member(), Encap::Sealed), Ok(()));
    assert_eq!(admit(member(), Encap::Plain), Err(DropReason::ClearOnEncrypted));
    assert_eq!(admit(member(), Encap::Tagged(tag(1))), Err(DropReason::ClearOnEncrypted));
    // The encapsulation is checked before the sender, because people must see this reason.
    assert_eq!(admit(foreign2(), Encap::Plain), Err(DropReason::ClearOnEncrypted));

    let admission = Switch::admit(&plan, member(), vni(VNI), Encap::Sealed).unwrap();
    assert!(admission.covers(member(), vni(VNI), Encap::Sealed));
    assert!(!admission.covers(member2(), vni(VNI), Encap::Sealed));
    assert!(!admission.covers(member(), vni(OTHER), Encap::Sealed));
    assert!(!admission.covers(member(), vni(VNI), Encap::Plain));
}

fn tag(byte: u8) -> PairTag {
    PairTag::from_secret(&[byte; 32])
}

/// A plan in which members have this mode and the tag `tag(1)`. Two of their addresses are foreign VTEPs too, and the
/// member at `foreign()` is away.
fn guarded(mode: GuardMode) -> Plan {
    let mut guards = crate::core::collections::map::map(1);
    for (vtep, is_away) in [(member(), false), (foreign(), true), (foreign2(), false)] {
        guards.insert(vtep, PeerGuard { mode, is_away, lock: Arc::new(TagLock::new(tag(1))) });
    }
    plan(NetworkPlanSpec { foreign: vec![foreign(), foreign2()], ..spec() }).with_guards(Some(Arc::new(guards)))
}

#[test]
fn a_member_needs_its_tag_or_a_seal_and_only_a_foreign_vtep_neither() {
    let arrivals = [Encap::Plain, Encap::Tagged(tag(2)), Encap::Tagged(tag(1)), Encap::Sealed];
    let [wrong, clear, stranger] = [DropReason::WrongTag, DropReason::ClearOnEncrypted, DropReason::Stranger].map(Err);
    let standard = (Encap::Plain, [Ok(()); 4]);
    for (mode, expected) in [
        (GuardMode::Standard, standard),
        (GuardMode::Tagged, (Encap::Tagged(tag(1)), [wrong, wrong, Ok(()), Ok(())])),
        (GuardMode::Sealed, (Encap::Sealed, [clear, clear, clear, Ok(())])),
    ] {
        let plan = guarded(mode);
        let sent_and_admitted = |vtep| {
            let admitted = arrivals.map(|encap| Switch::admit(&plan, vtep, vni(VNI), encap).map(drop));
            (Encap::Plain.towards(&plan, vni(VNI), vtep), admitted)
        };

        assert_eq!([member(), foreign2(), foreign()].map(sent_and_admitted), [expected, expected, standard]);
        // An address that the network still lists, although it is no member's any more.
        assert_eq!(sent_and_admitted(member2()), (Encap::Sealed, [stranger, stranger, stranger, Ok(())]));
    }
}

#[test]
fn guesses_spend_a_tag_at_once_and_missing_tags_do_not() {
    let plan = guarded(GuardMode::Tagged);
    let admits = |encap| Switch::admit(&plan, member(), vni(VNI), encap).is_ok();
    for _ in 1..MAX_WRONG_TAGS {
        assert!(!admits(Encap::Plain) && !admits(Encap::Tagged(tag(2))) && admits(Encap::Tagged(tag(1))));
    }
    assert!(!admits(Encap::Tagged(tag(2))) && !admits(Encap::Tagged(tag(1))) && admits(Encap::Sealed));
}

#[test]
fn out_of_vxlan_only_to_containers_here() {
    for ip in BOTH {
        let from = (remote().mac, ip(remote()));
        let not_here = FrameVerdict::Drop(DropReason::NotHere);
        for (to, verdict) in [
            (a(), FrameVerdict::To(ForwardTarget::Port(A))),
            (b(), FrameVerdict::To(ForwardTarget::Port(B))),
            (remote2(), not_here),
            (stranger(), not_here),
        ] {
            let mut frame = udp(from, (to.mac, ip(to)), 100);
            assert_eq!(SwitchLab::open().vtep(member(), &mut frame), verdict);
        }
        let mut lab = SwitchLab::open();
        let router = lab.router_mac();
        let gateway = if from.1.is_ipv4() { "10.0.1.1" } else { "fd00:1::1" };
        let mut frame = ping(from, (router, self::ip(gateway)));
        assert_eq!(lab.vtep(member(), &mut frame), not_here, "members have a router of their own");
    }
}

#[test]
fn a_vtep_may_not_use_macs_of_this_host_or_of_nobody() {
    for ip in BOTH {
        for (src, reason) in [
            (b().mac, DropReason::SpoofedMac),
            (Mac([0; 6]), DropReason::InnerMalformed),
            (Mac::BROADCAST, DropReason::InnerMalformed),
            (Mac([1, 0, 0x5e, 0, 0, 1]), DropReason::InnerMalformed),
        ] {
            for vtep in [member(), foreign()] {
                let mut frame = udp((src, ip(b())), (a().mac, ip(a())), 100);
                assert_eq!(SwitchLab::open().vtep(vtep, &mut frame), FrameVerdict::Drop(reason), "{src}");
            }
        }
    }
}

#[test]
fn neighbors_and_redirects_from_members_end_here() {
    let mut lab = SwitchLab::open();
    let from4 = (remote().mac, remote().v4);
    let from6 = (remote().mac, remote().v6);
    for mut frame in [
        arp(REQUEST, from4, Mac::BROADCAST, a().v4),
        arp(ANSWER, from4, Mac::BROADCAST, remote().v4),
        solicit(from6, a().v6),
        advertise(from6, all_nodes()),
    ] {
        assert_eq!(lab.vtep(member(), &mut frame), FrameVerdict::Consumed);
    }
    let here = FrameVerdict::To(ForwardTarget::Port(A));
    assert_eq!(lab.vtep(member(), &mut arp(ANSWER, from4, a().mac, a().v4)), here);
    assert_eq!(lab.vtep(member(), &mut advertise(from6, (a().mac, a().v6))), here);
    for (vtep, host) in [(member(), remote()), (foreign(), stranger())] {
        let (mac, to) = (host.mac, (a().mac, a().v6));
        for mut frame in [
            icmp((mac, host.v6), to, 255, (134, 0), [0; 4], &[0; 8]),
            icmp((mac, host.v6), to, 255, (137, 0), [0; 4], &[0; 32]),
            icmp((mac, host.v4), (a().mac, a().v4), 64, (5, 1), [0; 4], &[0; 28]),
        ] {
            assert_eq!(lab.vtep(vtep, &mut frame), FrameVerdict::Drop(DropReason::GuardRa));
        }
        let mut fragment = fragment(&advertise((mac, host.v6), to), 0, true, 58);
        assert_eq!(lab.vtep(vtep, &mut fragment), FrameVerdict::Drop(DropReason::GuardNd));
    }
}

#[test]
fn multicast_out_of_vxlan_goes_to_containers_only() {
    for ip in BOTH {
        let frame = udp((remote().mac, ip(remote())), group(ip(a())), 100);
        let dropped = FrameVerdict::Drop(DropReason::Multicast);
        assert_eq!(SwitchLab::open().vtep(member(), &mut frame.clone()), dropped);
        let foreign = vec![foreign()];
        let mut lab = SwitchLab::new(NetworkPlanSpec { multicast: true, foreign, ..spec() });
        for _ in 0..1000 {
            assert_eq!(lab.vtep(member(), &mut frame.clone()), FrameVerdict::Flood);
            assert_eq!(lab.targets(), [A, B, C].map(ForwardTarget::Port));
        }
        let over = FrameVerdict::Drop(DropReason::MulticastRate);
        assert_eq!(lab.vtep(member(), &mut frame.clone()), over);
    }
}
