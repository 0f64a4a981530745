use std::collections::BTreeMap;

use super::*;
use crate::core::balance::{join_saved, split_saved_by_shard};
use crate::core::shard::ShardId;

/// How often each backend was chosen for `n` datagrams of different ports.
fn shares(lab: &mut SwitchLab, family: Family, ports: std::ops::Range<u16>) -> BTreeMap<IpAddr, usize> {
    let mut shares = BTreeMap::new();
    for port in ports {
        let (verdict, frame) = ask(lab, family, port);
        assert!(matches!(verdict, FrameVerdict::To(_)), "{verdict:?}");
        *shares.entry(View::parse(&frame).unwrap().destination).or_default() += 1;
    }
    shares
}

#[test]
fn every_packet_of_a_flow_goes_to_its_backend() {
    for scheduler in [Scheduler::RoundRobin, Scheduler::Maglev, Scheduler::LeastConn] {
        let service = Service { scheduler, ..Service::of(&[b(), remote(), remote2()]) };
        for family in FAMILIES {
            let mut lab = service.lab();
            let first: Vec<_> = (1..50).map(|port| ask(&mut lab, family, port)).collect();
            let again: Vec<_> = (1..50).map(|port| ask(&mut lab, family, port)).collect();
            assert_eq!(first, again, "{scheduler:?}");
        }
    }
}

#[test]
fn a_container_opens_flows_at_a_limited_rate() {
    let mut lab = Service::of(&[b()]).lab();
    let refused = |lab: &mut SwitchLab| {
        let verdicts = (1..=u16::MAX).map(|port| ask(lab, Family::V4, port).0);
        verdicts.filter(|verdict| *verdict == FrameVerdict::Drop(DropReason::FlowRate)).count()
    };
    assert_eq!(refused(&mut lab), 55_535);
    // Packets of flows that are open pass.
    assert_eq!(refused(&mut lab), 55_535);
}

#[test]
fn turns_go_round_by_weight() {
    let mut service = Service::of(&[b(), remote(), remote2()]);
    service.backends[1].1 = 3;
    for family in FAMILIES {
        for scheduler in [Scheduler::RoundRobin, Scheduler::LeastConn] {
            let mut lab = Service { scheduler, ..service.clone() }.lab();
            let shares = shares(&mut lab, family, 1..51);
            for (host, share) in [(b(), 10usize), (remote(), 30), (remote2(), 10)] {
                let got = shares[&family.of(host)];
                assert!(got.abs_diff(share) <= 1, "{scheduler:?}: {shares:?}");
            }
        }
    }
}

#[test]
fn the_least_loaded_is_chosen() {
    let service = Service { scheduler: Scheduler::LeastConn, ..Service::of(&[b(), remote()]) };
    let mut lab = service.lab();
    shares(&mut lab, Family::V4, 1..41);
    // All of one backend's flows end.
    lab.switch.reset_flows(vni(VNI), &[b().v4]);
    lab.settle();
    let shares = shares(&mut lab, Family::V4, 100..120);
    assert_eq!(shares.get(&b().v4), Some(&20));
}

#[test]
fn hosts_agree_by_maglev() {
    let service = Service { scheduler: Scheduler::Maglev, ..Service::of(&[b(), remote(), remote2()]) };
    let mut lab = service.lab();
    let mut other = SwitchLab { switch: Switch::new(99), ..service.lab() };
    for family in FAMILIES {
        for port in 1..100 {
            assert_eq!(ask(&mut lab, family, port), ask(&mut other, family, port));
        }
        assert_eq!(shares(&mut lab, family, 1000..1100).len(), 3);
    }
}

#[test]
fn a_client_keeps_its_backend() {
    for scheduler in [Scheduler::RoundRobin, Scheduler::Maglev, Scheduler::LeastConn] {
        let affinity = Some(Duration::from_secs(10));
        let service = Service { scheduler, affinity, ..Service::of(&[b(), remote(), remote2()]) };
        let mut lab = service.lab();
        let first = shares(&mut lab, Family::V4, 1..20);
        assert_eq!(first.len(), 1, "{scheduler:?}");
        let kept = *first.first_key_value().unwrap().0;
        lab.now += Duration::from_secs(9);
        assert_eq!(shares(&mut lab, Family::V4, 20..40).len(), 1);
        lab.now += Duration::from_secs(9);
        assert!(shares(&mut lab, Family::V4, 40..60).contains_key(&kept));
        let kept = [b(), remote(), remote2()].into_iter().find(|h| h.v4 == kept).unwrap();
        lab.replan(service.clone().standing(kept, BackendHealth::Draining).spec());
        let moved = shares(&mut lab, Family::V4, 60..80);
        assert!(moved.len() == 1 && !moved.contains_key(&kept.v4), "{scheduler:?}: {moved:?}");

        // The backend returns, and the daemon restarts with its shards' parts joined and split.
        let saved = join_saved(vec![lab.switch.save_flows(lab.now), vec![1]]);
        let (parts, _) = split_saved_by_shard(&saved, &|_, _| ShardId::COMMON);
        let mut lab = service.lab();
        let (_, is_whole) = lab.switch.restore_flows(&parts[ShardId::COMMON.index()], Duration::from_secs(2), lab.now);
        assert!(is_whole);
        assert_eq!(shares(&mut lab, Family::V4, 80..100), moved, "{scheduler:?}");

        lab.now += Duration::from_secs(11);
        assert_eq!(shares(&mut lab, Family::V4, 100..120), [(kept.v4, 20)].into(), "the hash counts again");
    }
}

#[test]
fn after_a_torn_checkpoint_a_client_gets_its_backend_by_hash() {
    let service = Service { affinity: Some(Duration::from_secs(10)), ..Service::of(&[b(), remote(), remote2()]) };
    let by_hash = shares(&mut service.lab(), Family::V4, 20..22);

    // The client is kept at another backend than the one of its hash.
    let hashed = [b(), remote(), remote2()].into_iter().find(|host| by_hash.contains_key(&host.v4)).unwrap();
    let mut lab = service.clone().standing(hashed, BackendHealth::Draining).lab();
    assert!(!shares(&mut lab, Family::V4, 1..4).contains_key(&hashed.v4));
    let saved = lab.switch.save_flows(lab.now);

    // A power cut leaves a file too short, or with zeros for the blocks that were not written.
    for written in 0..saved.len() {
        let short = saved[..written].to_vec();
        let zeroed = [&saved[..written], &vec![0; saved.len() - written]].concat();
        for torn in [short, zeroed] {
            let mut lab = service.lab();
            lab.switch.restore_flows(&torn, Duration::ZERO, lab.now);
            assert_eq!(shares(&mut lab, Family::V4, 20..22), by_hash, "{torn:?}");
        }
    }
}

pub(super) fn fin(seg: Seg) -> Seg {
    Seg { flags: flag::FIN | flag::ACK, ..seg }
}

fn established(lab: &mut SwitchLab) {
    connect(lab, Family::V4, 40_000, remote());
}

fn half_closed(lab: &mut SwitchLab) {
    established(lab);
    send(lab, Family::V4, 40_000, fin(DATA));
}

#[test]
fn timers_are_those_of_the_rfcs() {
    const MINUTE: u64 = 60;
    type Make = fn(&mut SwitchLab);
    let states: [(&str, u64, Make); 5] = [
        ("opening", 4 * MINUTE, |lab| drop(send(lab, Family::V4, 40_000, SYN))),
        ("established", 124 * MINUTE, established),
        ("half closed", 124 * MINUTE, half_closed),
        ("closed", 2 * MINUTE, |lab| {
            half_closed(lab);
            answer(lab, Family::V4, 40_000, remote(), fin(ANSWER));
        }),
        ("reset", 2 * MINUTE, |lab| {
            established(lab);
            answer(lab, Family::V4, 40_000, remote(), Seg { flags: RST_ACK, ..ANSWER });
        }),
    ];
    for (name, patience, make) in &states {
        for (after, active) in [(*patience, 1), (patience + 12, 0)] {
            let mut lab = Service::of(&[remote()]).lab();
            make(&mut lab);
            lab.now += Duration::from_secs(after);
            lab.settle();
            assert_eq!(lab.switch.flow_stats().active, active, "{name} after {after}");
        }
        // Expired flows do not count, even before the sweep removes them.
        let mut lab = Service::of(&[remote()]).lab();
        make(&mut lab);
        lab.now += Duration::from_secs(patience + 1);
        let verdict = send(&mut lab, Family::V4, 40_000, DATA).0;
        assert_eq!(verdict, FrameVerdict::Reply(Some(DropReason::NoFlow)), "{name}");
        assert_eq!(lab.switch.flow_stats().expired, 1);
    }
    let mut lab = Service::of(&[b(), remote()]).lab();
    let first = ask(&mut lab, Family::V4, 40_000).0;
    for _ in 0..5 {
        lab.now += Duration::from_secs(5 * MINUTE);
        assert_eq!(ask(&mut lab, Family::V4, 40_000).0, first);
    }
    lab.now += Duration::from_secs(5 * MINUTE + 1);
    assert_ne!(ask(&mut lab, Family::V4, 40_000).0, first, "the next in turn");
}

#[test]
fn a_port_may_be_used_again_after_the_end() {
    for family in FAMILIES {
        let mut lab = Service::of(&[b(), remote()]).lab();
        let first = send(&mut lab, family, 40_000, SYN).0;
        send(&mut lab, family, 40_000, Seg { flags: RST, ..SYN });
        assert_ne!(send(&mut lab, family, 40_000, SYN).0, first);
        assert_eq!(lab.switch.flow_stats().active, 1);
    }
}

#[test]
fn flows_outlive_the_daemon() {
    for family in FAMILIES {
        let service = Service::of(&[remote(), b()]);
        let mut lab = Service::of(&[remote()]).lab();
        connect(&mut lab, family, 40_000, remote());
        ask(&mut lab, family, 40_001);
        let saved = lab.switch.save_flows(lab.now);

        // The next daemon's clock starts at zero, and its plan has no other hosts yet.
        let minute = Duration::from_secs(60);
        let mut next = SwitchLab { switch: Switch::new(7), now: Duration::ZERO, ..lab };
        assert_eq!(next.switch.restore_flows(&saved, minute, next.now), (2, true));
        next.replan(super::super::spec());
        assert!(next.settle().is_empty());
        let (verdict, frame) = answer(&mut next, family, 40_000, remote(), ANSWER);
        assert_eq!(verdict, FrameVerdict::To(ForwardTarget::Port(A)));
        assert_eq!(addressed(&frame).0, vip(&next, family), "also without the service");
        next.replan(Service { version: 5, ..Service::of(&[b()]) }.spec());
        assert!(next.settle().is_empty());
        assert_eq!(send(&mut next, family, 40_000, DATA).0, FrameVerdict::Drop(DropReason::BackendGone));
        next.replan(Service { version: 6, ..service }.spec());
        assert_eq!(send(&mut next, family, 40_000, DATA).0, FrameVerdict::To(home(remote())));
        assert_eq!(ask(&mut next, family, 40_001).0, FrameVerdict::To(home(remote())));
        assert_eq!(next.switch.flows(vni(VNI), &[family.of(remote())]), 2);

        // After the grace period, flows of missing backends are reset.
        next.now += minute;
        assert!(next.settle().is_empty());
        next.replan(Service { version: 7, ..Service::of(&[b()]) }.spec());
        assert_eq!(next.settle().len(), 2);
    }
}

#[test]
fn what_was_saved_may_be_anything() {
    let mut lab = Service::of(&[remote()]).lab();
    for port in 1..10 {
        connect(&mut lab, Family::V4, port, remote());
    }
    let saved = lab.switch.save_flows(lab.now);
    let restore = |bytes: &[u8], elapsed: u64| {
        let mut switch = Switch::new(1);
        switch.restore_flows(bytes, Duration::from_secs(elapsed), Duration::ZERO)
    };
    assert_eq!(restore(&[], 0), (0, true));
    assert_eq!(restore(&saved, 7440), (9, true));
    assert_eq!(restore(&saved, 7441), (0, true), "too old");
    assert_eq!(restore(&saved, u64::MAX), (0, true));
    assert_eq!(restore(&[&[9], &saved[1..]].concat(), 0), (0, false), "of another format");
    assert_eq!(restore(&saved[..saved.len() - 1], 0), (8, false), "cut short");
    assert_eq!(restore(&[&saved[..], &saved[1..]].concat(), 0), (9, true), "twice");
    for at in 1..saved.len() {
        let mut broken = saved.clone();
        broken[at] ^= 0xff;
        restore(&broken, 0);
    }
}

#[test]
fn least_conn_counts_the_flows_of_all_groups() {
    let backends = [b(), c(), remote(), remote2()];
    let service = Service { scheduler: Scheduler::LeastConn, ..Service::of(&backends) };
    let shared = crate::core::balance::SharedFlowState::default();
    let mut chosen = Vec::new();
    // Each group has one flow, so its own table says nothing about the backends.
    for shard in (1..=12).map(crate::core::shard::ShardId::numbered) {
        let mut lab = SwitchLab { switch: Switch::of_shard(3, shard, shared.clone()), ..service.lab() };
        let (_, frame) = send(&mut lab, Family::V4, 1000, SYN);
        chosen.push(addressed(&frame).1.1);
    }
    for round in chosen.chunks(backends.len()) {
        assert!(backends.iter().all(|backend| round.contains(&backend.v4)), "{chosen:?}");
    }
}
