//! Addresses that several containers may have.

use super::*;
use crate::core::balance::GeneratedFrame;
use crate::core::plan::Neighbor;

/// Containers A, C and the remote one may have it.
fn floating() -> [IpAddr; 2] {
    [ip("10.0.1.100"), ip("fd00:1::100")]
}

/// A network behind container B.
fn behind_b() -> IpAddr {
    ip("172.16.5.9")
}

fn lab() -> SwitchLab {
    let at = |host: Host, target| Neighbor { mac: host.mac, target };
    let [a, c] = [at(a(), ForwardTarget::Port(A)), at(c(), ForwardTarget::Port(C))];
    let remote = at(remote(), ForwardTarget::Vtep(member()));
    let may_have = |prefix: &str, by| (prefix.parse().unwrap(), by);
    let mut allowed: Vec<_> = ["10.0.1.100/32", "fd00:1::100/128"]
        .into_iter()
        .flat_map(|prefix| [a, c, remote].map(|by| may_have(prefix, by)))
        .collect();
    let b = at(b(), ForwardTarget::Port(B));
    allowed.extend(["172.16.0.0/16", "0.0.0.0/0"].map(|prefix| may_have(prefix, b)));
    SwitchLab::new(NetworkPlanSpec { allowed, foreign: vec![foreign()], ..spec() })
}

fn vtep(ip: IpAddr) -> ForwardTarget {
    ForwardTarget::Vtep(ip)
}

/// The frames with which a container announces an address.
fn announcements(mac: Mac, ip: IpAddr) -> Vec<Vec<u8>> {
    match ip {
        IpAddr::V4(_) => [REQUEST, ANSWER].map(|op| arp(op, (mac, ip), Mac::BROADCAST, ip)).to_vec(),
        IpAddr::V6(_) => vec![advertise((mac, ip), all_nodes())],
    }
}

fn answer_to_router(lab: &SwitchLab, mac: Mac, ip: IpAddr) -> Vec<u8> {
    let router = lab.router_mac();
    match ip {
        IpAddr::V4(_) => arp(ANSWER, (mac, ip), router, self::ip("10.0.1.1")),
        IpAddr::V6(_) => advertise((mac, ip), (router, router.link_local().into())),
    }
}

/// Sends from another subnet to an address, through the gateway. Returns the receiver.
fn routed(lab: &mut SwitchLab, from: (PortId, Host), to: IpAddr) -> FrameVerdict {
    let source = if to.is_ipv4() { from.1.v4 } else { from.1.v6 };
    let router = lab.router_mac();
    lab.port(from.0, &mut udp((from.1.mac, source), (router, to), 20))
}

#[test]
fn a_container_uses_an_allowed_address_and_no_other() {
    let mut lab = lab();
    let (a, b, c) = (a(), b(), c());
    for ip in floating() {
        let to = if ip.is_ipv4() { b.v4 } else { b.v6 };
        assert_eq!(lab.port(A, &mut udp((a.mac, ip), (b.mac, to), 20)), FrameVerdict::To(ForwardTarget::Port(B)));
        let forged = lab.port(B, &mut udp((b.mac, ip), (a.mac, to), 20));
        // B may send packets of anybody in IPv4, except those of other containers.
        assert_eq!(forged == FrameVerdict::Drop(DropReason::GuardIp), ip.is_ipv6());
    }
    for own in [c.v4, ip("10.0.1.1"), ip("127.0.0.1"), ip("224.0.0.9"), ip("255.255.255.255")] {
        let verdict = lab.port(B, &mut udp((b.mac, own), (a.mac, a.v4), 20));
        assert_eq!(verdict, FrameVerdict::Drop(DropReason::GuardIp), "{own}");
    }
    // A router cannot claim the addresses that it may send from.
    let claim = lab.port(B, &mut arp(REQUEST, (b.mac, floating()[0]), Mac::BROADCAST, floating()[0]));
    assert_eq!(claim, FrameVerdict::Drop(DropReason::GuardArp));
}

#[test]
fn everybody_hears_who_has_an_address_now() {
    for ip in floating() {
        for (port, host) in [(A, a()), (C, c()), (A, a())] {
            for mut frame in announcements(host.mac, ip) {
                let mut lab = lab();
                assert_eq!(lab.port(port, &mut frame), FrameVerdict::Flood, "{ip}");
                let mut all = vec![vtep(member()), vtep(member2()), vtep(foreign())];
                all.extend([A, B, C].into_iter().filter(|p| *p != port).map(ForwardTarget::Port));
                all.sort();
                assert_eq!(lab.targets(), all);
                assert_eq!(routed(&mut lab, (B, b()), ip), FrameVerdict::To(ForwardTarget::Port(port)));
            }
        }
        // The container on the other host takes the address over.
        for mut frame in announcements(remote().mac, ip) {
            let mut lab = lab();
            lab.port(A, &mut announcements(a().mac, ip)[0]);
            assert_eq!(lab.vtep(member(), &mut frame), FrameVerdict::Flood, "{ip}");
            assert_eq!(lab.targets(), [A, B, C].map(ForwardTarget::Port));
            assert_eq!(routed(&mut lab, (B, b()), ip), FrameVerdict::To(vtep(member())));
        }
    }
}

#[test]
fn the_containers_themselves_answer_for_a_shared_address() {
    let mut lab = lab();
    let [v4, v6] = floating();
    let asks = [
        (arp(REQUEST, (b().mac, b().v4), Mac::BROADCAST, v4), [A, C].map(ForwardTarget::Port)),
        (solicit((b().mac, b().v6), v6), [A, C].map(ForwardTarget::Port)),
    ];
    for (mut frame, here) in asks {
        assert_eq!(lab.port(B, &mut frame), FrameVerdict::Flood);
        let mut all = here.to_vec();
        all.push(vtep(member()));
        assert_eq!(lab.targets(), all);
    }
    let mut from_there = arp(REQUEST, (remote().mac, remote().v4), Mac::BROADCAST, v4);
    assert_eq!(lab.vtep(member(), &mut from_there), FrameVerdict::Flood);
    assert_eq!(lab.targets(), [A, C].map(ForwardTarget::Port));
    // Before a container takes the address, its kernel looks for another holder.
    let mut probe = solicit((a().mac, ip("::")), v6);
    assert_eq!(lab.port(A, &mut probe), FrameVerdict::Flood);
    assert_eq!(lab.targets(), [ForwardTarget::Port(C), vtep(member())]);
}

#[test]
fn the_router_asks_who_has_an_address() {
    for ip in floating() {
        let mut lab = lab();
        assert_eq!(routed(&mut lab, (B, b()), ip), FrameVerdict::Drop(DropReason::HostUnreachable));
        let mut asked = lab.switch.notices(&lab.plan);
        let places: Vec<ForwardTarget> = asked.iter().map(|notice| notice.target).collect();
        assert_eq!(places, [ForwardTarget::Port(A), ForwardTarget::Port(C), vtep(member())]);
        // The other host's switch passes the question on, and its container's answer comes back.
        let question = &mut asked[0].frame;
        assert_eq!(lab.vtep(member2(), question), FrameVerdict::Flood, "{ip}");
        assert_eq!(lab.targets(), [A, C].map(ForwardTarget::Port));
        let mut answer = answer_to_router(&lab, c().mac, ip);
        assert_eq!(lab.port(C, &mut answer.clone()), FrameVerdict::Flood);
        assert!(lab.targets().contains(&vtep(member())));
        assert_eq!(routed(&mut lab, (B, b()), ip), FrameVerdict::To(ForwardTarget::Port(C)));
        answer[6..12].copy_from_slice(&remote().mac.0);
        assert!(matches!(lab.vtep(member(), &mut answer), FrameVerdict::Drop(_)), "another's MAC");
    }
}

/// Lets time pass, and sends a packet to an address that A is known to hold. Returns the probes that it causes.
fn probes_after(lab: &mut SwitchLab, seconds: u64, ip: IpAddr) -> Vec<GeneratedFrame> {
    lab.now += Duration::from_secs(seconds);
    assert_eq!(routed(lab, (B, b()), ip), FrameVerdict::To(ForwardTarget::Port(A)));
    lab.switch.notices(&lab.plan)
}

#[test]
fn the_router_asks_the_holder_again_after_30_seconds_and_then_all_candidates() {
    let all = [ForwardTarget::Port(A), ForwardTarget::Port(C), vtep(member())];
    for ip in floating() {
        let mut lab = lab();
        lab.port(A, &mut announcements(a().mac, ip)[0]);

        let (nobody, holder) = (&[][..], &all[..1]);
        let first = [(29, nobody), (1, holder), (0, nobody)];
        let later = [(1, &all[..]), (29, nobody), (1, holder)];
        for (seconds, asked) in first.into_iter().chain([(1, holder); 7]).chain(later) {
            let places: Vec<_> = probes_after(&mut lab, seconds, ip).iter().map(|probe| probe.target).collect();
            assert_eq!(places, asked, "{ip}");
        }
    }
}

#[test]
fn no_other_place_is_asked_while_the_holder_answers() {
    for ip in floating() {
        let mut lab = lab();
        for _ in 0..2 {
            lab.port(A, &mut announcements(a().mac, ip)[0]);
            assert!(probes_after(&mut lab, 1, ip).is_empty());

            let mut probes = probes_after(&mut lab, 29, ip);
            assert_eq!(probes.len(), 1);
            // Another host would accept this frame.
            assert_eq!(lab.vtep(member2(), &mut probes[0].frame), FrameVerdict::Flood, "{ip}");
        }
    }
}

#[test]
fn a_former_holder_gets_the_traffic_only_while_the_last_announcer_is_silent() {
    let [at_a, at_c] = [A, C].map(ForwardTarget::Port);
    for ip in floating() {
        let mut lab = lab();
        let [from_a, from_c, from_remote] = [a(), c(), remote()].map(|host| answer_to_router(&lab, host.mac, ip));
        lab.port(A, &mut announcements(a().mac, ip)[0]);

        probes_after(&mut lab, 30, ip);
        lab.port(C, &mut from_c.clone());
        lab.port(A, &mut from_a.clone());
        lab.vtep(member(), &mut from_remote.clone());

        // A misses its probes for longer than a stall.
        for seconds in [30, 7, 1] {
            probes_after(&mut lab, seconds, ip);
        }
        lab.port(C, &mut from_c.clone());
        lab.vtep(member(), &mut from_remote.clone());
        lab.now += Duration::from_secs(30);
        assert_eq!(routed(&mut lab, (B, b()), ip), FrameVerdict::To(at_c), "{ip}");

        let asked: Vec<_> = lab.switch.notices(&lab.plan).iter().map(|probe| probe.target).collect();
        assert_eq!(asked, [at_a, at_c], "{ip}");
        lab.port(A, &mut from_a.clone());
        lab.port(C, &mut from_c.clone());
        assert_eq!(routed(&mut lab, (B, b()), ip), FrameVerdict::To(at_a), "{ip}");
    }
}

#[test]
fn a_stall_of_the_holder_never_gives_the_address_to_a_former_holder() {
    const STALL: Duration = Duration::from_secs(6);
    // The milliseconds between packets: a stream, TCP's retransmissions, and a client that pauses.
    let clients: [&[u64]; 3] = [&[100; 90], &[200, 400, 800, 1600, 3200, 6400], &[5900, 200, 60_000]];

    for ip in floating() {
        for pauses in clients {
            let mut lab = lab();
            let [from_a, from_c] = [a(), c()].map(|host| answer_to_router(&lab, host.mac, ip));
            lab.port(A, &mut announcements(a().mac, ip)[0]);

            // The stall begins just as a probe is due, and loses all probes. C is always the first to answer.
            probes_after(&mut lab, 30, ip);
            let stall_end = lab.now + STALL;
            for pause in pauses {
                lab.now += Duration::from_millis(*pause);
                let asked: Vec<_> = probes_after(&mut lab, 0, ip).iter().map(|probe| probe.target).collect();
                if asked.contains(&ForwardTarget::Port(C)) {
                    lab.port(C, &mut from_c.clone());
                }
                assert_eq!(routed(&mut lab, (B, b()), ip), FrameVerdict::To(ForwardTarget::Port(A)), "{pauses:?}");
                if asked.contains(&ForwardTarget::Port(A)) && lab.now > stall_end {
                    lab.port(A, &mut from_a.clone());
                }
            }
        }
    }
}

#[test]
fn a_network_behind_one_container_is_routed_to_it() {
    let mut lab = lab();
    assert_eq!(routed(&mut lab, (A, a()), behind_b()), FrameVerdict::To(ForwardTarget::Port(B)));
    // The router returns no packet of B to B, and sends B nothing for unknown addresses.
    assert_eq!(routed(&mut lab, (B, b()), behind_b()), FrameVerdict::Drop(DropReason::UnknownUnicast));
    assert_ne!(routed(&mut lab, (A, a()), ip("198.51.100.1")), FrameVerdict::To(ForwardTarget::Port(B)));
    let mut answer = udp((b().mac, behind_b()), (a().mac, a().v4), 20);
    assert_eq!(lab.port(B, &mut answer), FrameVerdict::To(ForwardTarget::Port(A)));
}

#[test]
fn other_hosts_use_shared_addresses_for_their_containers_only() {
    let mut lab = lab();
    let [v4, _] = floating();
    let router = lab.router_mac();
    let (to, there) = ((a().mac, a().v4), remote().mac);
    assert_eq!(lab.vtep(member(), &mut udp((there, v4), to, 20)), FrameVerdict::To(ForwardTarget::Port(A)));
    assert_eq!(lab.vtep(member(), &mut udp((router, v4), to, 20)), FrameVerdict::To(ForwardTarget::Port(A)));
    for (name, from, frame, reason) in [
        ("no container there may", member2(), udp((remote2().mac, v4), to, 20), DropReason::SpoofedIp),
        ("nor by its router", member2(), udp((router, v4), to, 20), DropReason::SpoofedIp),
        ("another's own", member(), udp((there, b().v4), to, 20), DropReason::SpoofedIp),
        ("a foreign VTEP", foreign(), udp((stranger().mac, v4), to, 20), DropReason::SpoofedIp),
        ("a foreign claim", foreign(), arp(REQUEST, (stranger().mac, v4), Mac::BROADCAST, v4), DropReason::GuardArp),
    ] {
        assert_eq!(lab.vtep(from, &mut frame.clone()), FrameVerdict::Drop(reason), "{name}");
    }
}

#[test]
fn a_container_with_a_foreign_address_is_reported() {
    let mut lab = SwitchLab::closed();
    let (a, b) = (a(), b());
    let address = ip("10.0.1.100");
    lab.port(A, &mut udp((a.mac, address), (b.mac, b.v4), 20));
    lab.port(A, &mut udp((a.mac, address), (b.mac, b.v4), 20));
    lab.port(B, &mut arp(REQUEST, (b.mac, address), Mac::BROADCAST, address));
    let reports = lab.switch.take_refusals();
    let report = |port, reason| RefusedPacket { port, address, reason };
    assert_eq!(reports, [report(A, DropReason::GuardIp), report(B, DropReason::GuardArp)]);
}
