//! Backends that refuse a client, because their server does not listen yet.

use super::*;
use crate::core::balance::GeneratedFrame;

const PORT: u16 = 40_000;
/// The answer of a kernel without a server to [`SYN`].
const REFUSAL: Seg = Seg { flags: RST_ACK, sequence: 0, ack: 1000, payload: b"" };
const UNREACHABLE: [(u8, u8); 2] = [(3, 3), (1, 4)];

/// The backend that has got a frame.
fn receiver(frame: &[u8]) -> Host {
    let mac = View::parse(frame).unwrap().dst;
    [a(), b(), c(), remote(), remote2()].into_iter().find(|host| host.mac == mac).unwrap()
}

/// What the switch has sent to another backend.
fn sent_on(lab: &mut SwitchLab) -> Option<GeneratedFrame> {
    let mut notices = lab.switch.notices(&lab.plan);
    assert!(notices.len() < 2, "{notices:?}");
    notices.pop()
}

/// A SYN with all that a client's kernel puts into it.
fn syn(lab: &SwitchLab, family: Family) -> Vec<u8> {
    let mut frame = tcp(client(family), vip(lab, family), (PORT, 80), SYN);
    let header = View::parse(&frame).unwrap().l4 + 12;
    frame[header] = 7 << 4;
    let mut segment = frame.split_off(header - 12);
    segment.extend([2, 4, 5, 170, 1, 3, 3, 7]);
    summed(packet(client(family), vip(lab, family), protocol::TCP, 64, &segment), Sum::Complete).0
}

#[test]
fn a_refused_connection_tries_all_backends() {
    for family in FAMILIES {
        for scheduler in [Scheduler::RoundRobin, Scheduler::Maglev, Scheduler::LeastConn] {
            for affinity in [None, Some(Duration::from_secs(60))] {
                let all = [b(), c(), remote(), remote2()];
                let mut lab = Service { scheduler, affinity, ..Service::of(&all) }.lab();
                let mut frame = syn(&lab, family);
                let options = frame[View::parse(&frame).unwrap().l4 + 20..].to_vec();
                assert!(matches!(lab.port(A, &mut frame), FrameVerdict::To(_)));
                let mut tried = vec![receiver(&frame).mac];
                while tried.len() < all.len() {
                    let (verdict, _) = answer(&mut lab, family, PORT, receiver(&frame), REFUSAL);
                    assert_eq!(verdict, FrameVerdict::Consumed, "{scheduler:?}");
                    let next = sent_on(&mut lab).unwrap();
                    frame = next.frame;
                    let backend = receiver(&frame);
                    assert!(!tried.contains(&backend.mac), "{scheduler:?}, {affinity:?}");
                    assert_eq!(next.target, home(backend));
                    assert_eq!(addressed(&frame), (client(family), (backend.mac, family.of(backend))));
                    let want = Read { ports: (PORT, 80), flags: SYN.flags, sequence: 999, ack: 0 };
                    assert_eq!(read(&frame), want);
                    assert_eq!(frame[View::parse(&frame).unwrap().l4 + 20..], options);
                    tried.push(backend.mac);
                }
                // The last refusal is the client's.
                let (verdict, frame) = answer(&mut lab, family, PORT, receiver(&frame), REFUSAL);
                assert_eq!(verdict, FrameVerdict::To(ForwardTarget::Port(A)));
                assert_eq!(addressed(&frame), (vip(&lab, family), client(family)));
                assert_eq!((sent_on(&mut lab), lab.switch.flow_stats().made), (None, 1));
            }
        }
    }
}

#[test]
fn the_next_backend_serves_the_client() {
    for family in FAMILIES {
        let mut lab = Service::of(&[b(), remote()]).lab();
        let (_, frame) = send(&mut lab, family, PORT, SYN);
        answer(&mut lab, family, PORT, receiver(&frame), REFUSAL);
        let backend = receiver(&sent_on(&mut lab).unwrap().frame);
        let (verdict, frame) = answer(&mut lab, family, PORT, backend, SYN_ACK);
        assert_eq!(verdict, FrameVerdict::To(ForwardTarget::Port(A)));
        assert_eq!(addressed(&frame), (vip(&lab, family), client(family)));
        assert_eq!(send(&mut lab, family, PORT, DATA).0, FrameVerdict::To(home(backend)));
        // A connection that has begun ends with its backend's reset.
        let reset = Seg { flags: RST_ACK, ..ANSWER };
        let (verdict, _) = answer(&mut lab, family, PORT, backend, reset);
        assert_eq!(verdict, FrameVerdict::To(ForwardTarget::Port(A)));
        let stats = lab.switch.flow_stats();
        assert_eq!((stats.made, stats.moved, stats.active, sent_on(&mut lab)), (1, 1, 1, None));
    }
}

/// The backend's kernel may answer a SYN with the reset of an earlier connection.
#[test]
fn resets_about_other_segments_do_not_count() {
    let mut lab = Service::of(&[b(), remote()]).lab();
    let (_, frame) = send(&mut lab, Family::V4, PORT, SYN);
    for reset in [Seg { ack: 998, ..REFUSAL }, Seg { flags: RST, ..REFUSAL }] {
        let (verdict, _) = answer(&mut lab, Family::V4, PORT, receiver(&frame), reset);
        assert_eq!((verdict, sent_on(&mut lab)), (FrameVerdict::To(ForwardTarget::Port(A)), None));
    }
}

#[test]
fn a_container_whose_own_server_does_not_listen_reaches_another() {
    for family in FAMILIES {
        let mut lab = Service::of(&[a(), remote()]).lab();
        for port in [PORT, PORT + 1] {
            let (_, frame) = send(&mut lab, family, port, SYN);
            let backend = receiver(&frame);
            let (verdict, next) = if backend.mac == a().mac {
                let reset = tcp(client(family), vip(&lab, family), (80, port), REFUSAL);
                (lab.port(A, &mut summed(reset, Sum::Complete).0), remote())
            } else {
                (answer(&mut lab, family, port, backend, REFUSAL).0, a())
            };
            assert_eq!(verdict, FrameVerdict::Consumed);
            let notice = sent_on(&mut lab).unwrap();
            assert_eq!((receiver(&notice.frame).mac, notice.target), (next.mac, home(next)));
            let shown = if next.mac == a().mac { vip(&lab, family) } else { client(family) };
            assert_eq!(addressed(&notice.frame).0, shown);
        }
    }
}

/// An ICMP error about a datagram or SYN, with as much of the packet as `len` bytes have.
fn unreachable(family: Family, sent: &[u8], len: usize) -> Vec<u8> {
    let backend = receiver(sent);
    let kind = UNREACHABLE[usize::from(family == Family::V6)];
    let quoted = &sent[View::L3..sent.len().min(View::L3 + len)];
    icmp((backend.mac, family.of(backend)), client(family), 64, kind, [0; 4], quoted)
}

#[test]
fn a_refused_datagram_goes_to_another_backend() {
    for family in FAMILIES {
        let mut lab = Service::of(&[b(), remote()]).lab();
        let (_, first) = ask(&mut lab, family, PORT);
        let error = unreachable(family, &first, 1000);
        assert_eq!(from_home(&mut lab, receiver(&first), error).0, FrameVerdict::Consumed);
        let second = sent_on(&mut lab).unwrap().frame;
        assert_ne!(receiver(&second).mac, receiver(&first).mac);
        assert_sound(&second, Sum::Complete);
        assert_eq!(second[View::parse(&second).unwrap().l4 + 8..], *b"question");
        let error = unreachable(family, &second, 1000);
        let (verdict, _) = from_home(&mut lab, receiver(&second), error);
        assert_eq!(verdict, FrameVerdict::To(ForwardTarget::Port(A)), "all have refused");
        // The client may ask again later. By then, the first one may listen.
        let (_, third) = ask(&mut lab, family, PORT);
        let error = unreachable(family, &third, 1000);
        assert_eq!(from_home(&mut lab, receiver(&third), error).0, FrameVerdict::Consumed);
        assert_eq!(receiver(&sent_on(&mut lab).unwrap().frame).mac, receiver(&first).mac);
    }
}

/// Kernels quote only the beginning of a long datagram.
#[test]
fn the_next_datagram_goes_to_another_backend_if_the_first_is_not_known() {
    for family in FAMILIES {
        let mut lab = Service::of(&[b(), remote()]).lab();
        let (_, first) = ask(&mut lab, family, PORT);
        let ip = if family == Family::V4 { 20 } else { 40 };
        let error = unreachable(family, &first, ip + 8);
        assert_eq!(from_home(&mut lab, receiver(&first), error).0, FrameVerdict::Consumed);
        assert_eq!(sent_on(&mut lab), None);
        let (_, next) = ask(&mut lab, family, PORT);
        assert_ne!(receiver(&next).mac, receiver(&first).mac);
    }
}

/// A hostile backend could otherwise speak as the client.
#[test]
fn a_backend_gets_nothing_that_the_client_has_not_sent() {
    for family in FAMILIES {
        let mut lab = Service::of(&[b(), remote()]).lab();
        let (_, mut first) = ask(&mut lab, family, PORT);
        let last = first.len() - 1;
        first[last] ^= 1;
        let error = unreachable(family, &first, 1000);
        assert_eq!(from_home(&mut lab, receiver(&first), error).0, FrameVerdict::Consumed);
        assert_eq!(sent_on(&mut lab), None);
    }
}

/// A firewall may answer a SYN with an ICMP error.
#[test]
fn a_connection_is_refused_by_an_icmp_error_too() {
    let mut lab = Service::of(&[b(), remote()]).lab();
    let (_, first) = send(&mut lab, Family::V4, PORT, SYN);
    let error = unreachable(Family::V4, &first, 28);
    assert_eq!(from_home(&mut lab, receiver(&first), error).0, FrameVerdict::Consumed);
    assert_eq!(read(&sent_on(&mut lab).unwrap().frame).sequence, 999);
}

/// The next daemon does not know the SYN, which the client repeats after a second.
#[test]
fn a_connection_refused_after_a_restart_waits_for_the_client() {
    for family in FAMILIES {
        let mut lab = Service::of(&[b(), remote()]).lab();
        let (_, first) = send(&mut lab, family, PORT, SYN);
        let saved = lab.switch.save_flows(lab.now);
        lab.switch = Switch::new(7);
        lab.switch.restore_flows(&saved, Duration::ZERO, lab.now);
        let (verdict, _) = answer(&mut lab, family, PORT, receiver(&first), REFUSAL);
        assert_eq!((verdict, sent_on(&mut lab)), (FrameVerdict::Consumed, None));
        let (_, next) = send(&mut lab, family, PORT, SYN);
        assert_ne!(receiver(&next).mac, receiver(&first).mac);
        let (verdict, _) = answer(&mut lab, family, PORT, receiver(&next), REFUSAL);
        assert_eq!(verdict, FrameVerdict::Consumed);
        assert_eq!(receiver(&sent_on(&mut lab).unwrap().frame).mac, receiver(&first).mac);
    }
}

#[test]
fn a_connection_that_goes_on_fits_the_new_path() {
    let narrow = vec![(member(), 1300)];
    let mut lab = SwitchLab::new(NetworkPlanSpec { narrow, ..Service::of(&[b(), remote()]).spec() });
    loop {
        let mut frame = syn(&lab, Family::V4);
        lab.port(A, &mut frame);
        if receiver(&frame).mac == b().mac {
            break;
        }
        answer(&mut lab, Family::V4, PORT, remote(), Seg { flags: RST, ..REFUSAL });
    }
    answer(&mut lab, Family::V4, PORT, b(), REFUSAL);
    let frame = sent_on(&mut lab).unwrap().frame;
    assert_sound(&frame, Sum::Complete);
    assert_eq!(frame[View::parse(&frame).unwrap().l4 + 22..][..2], 1260_u16.to_be_bytes());
}

/// The backend's kernel refuses only a few datagrams with an ICMP error, and is silent then.
#[test]
fn new_flows_avoid_a_backend_for_a_second() {
    for family in FAMILIES {
        let mut lab = Service::of(&[b(), remote()]).lab();
        let (_, first) = ask(&mut lab, family, PORT);
        let error = unreachable(family, &first, 1000);
        from_home(&mut lab, receiver(&first), error);
        let met = |lab: &mut SwitchLab| {
            let asked = (1..20).filter(|n| {
                let (_, frame) = ask(lab, family, PORT + n);
                receiver(&frame).mac == receiver(&first).mac
            });
            asked.count()
        };
        assert_eq!(met(&mut lab), 0);
        lab.now += Duration::from_secs(301);
        assert!(met(&mut lab) > 5);
    }
}

/// All have refused a client a moment ago, and the first one listens by now.
#[test]
fn the_backend_that_refused_first_is_asked_first() {
    let all = [b(), c(), remote(), remote2()];
    let mut lab = Service::of(&all).lab();
    let mut refusals = Vec::new();
    for port in PORT..PORT + 4 {
        let (_, frame) = send(&mut lab, Family::V4, port, SYN);
        let backend = receiver(&frame);
        answer(&mut lab, Family::V4, port, backend, REFUSAL);
        refusals.push(backend.mac);
        lab.now += Duration::from_millis(10);
    }
    for port in PORT + 4..PORT + 12 {
        let (_, frame) = send(&mut lab, Family::V4, port, SYN);
        assert_eq!(receiver(&frame).mac, refusals[0]);
    }
}

#[test]
fn the_only_backend_is_always_asked() {
    for family in FAMILIES {
        let mut lab = Service::of(&[remote()]).lab();
        for port in [PORT, PORT, PORT + 1] {
            assert_eq!(send(&mut lab, family, port, SYN).0, FrameVerdict::To(home(remote())));
            let (verdict, frame) = answer(&mut lab, family, port, remote(), REFUSAL);
            assert_eq!(verdict, FrameVerdict::To(ForwardTarget::Port(A)));
            assert_eq!(addressed(&frame), (vip(&lab, family), client(family)));
            assert_eq!(sent_on(&mut lab), None);
        }
    }
}

/// Each refusal costs the worker two more packets.
#[test]
fn a_client_that_only_meets_refusals_hears_of_them() {
    let mut lab = Service::of(&[b(), remote()]).lab();
    let refused = (0..2000).filter(|n| {
        let (_, frame) = send(&mut lab, Family::V4, PORT + n, SYN);
        let (verdict, _) = answer(&mut lab, Family::V4, PORT + n, receiver(&frame), REFUSAL);
        sent_on(&mut lab);
        verdict == FrameVerdict::To(ForwardTarget::Port(A))
    });
    assert_eq!(refused.count(), 1000);
}
