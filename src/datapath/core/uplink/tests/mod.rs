//! Delays, shares and throughput of the scheduler, on the lines of [`lab`].

mod lab;

use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};

use self::lab::{DEAD_HOST, Link, MBIT, Outcome, SLOW_HOST, STEP, Source, UplinkLab, address, flood, ms, ping};
use super::*;
use crate::core::plan::PortId;
use crate::wire::ecn::Ecn;

fn total(outcomes: &[Outcome]) -> f64 {
    outcomes.iter().map(|outcome| outcome.mbit).sum()
}

#[test]
fn a_flood_fills_the_line_and_delays_neither_a_neighbour_nor_its_own_ping() {
    for (seed, mbit, limit) in [(1, 2.0, 40), (2, 20.0, 6), (3, 100.0, 3), (4, 500.0, 3)] {
        let sources = [flood(1, 1, 2.0 * mbit), ping(1, 1), ping(2, 1), ping(2, 2)];
        let outcomes = UplinkLab::new(seed, mbit).run(ms(3000), &sources);
        assert!(outcomes[0].mbit > 0.97 * (mbit - 0.072), "{} of {mbit}", outcomes[0].mbit);
        for ping in &outcomes[1..] {
            assert!(ping.dropped == 0 && ping.median_delay() < ms(limit), "{:?} at {mbit}", ping.median_delay());
        }
    }
}

#[test]
#[ignore = "takes seconds"]
fn containers_share_the_line_whatever_their_flows_and_hosts() {
    for seed in 0..3 {
        let many_flows = [Source { flows: 30, ..flood(1, 1, 60.0) }, Source { len: 600, ..flood(2, 1, 15.0) }];
        let outcomes = UplinkLab::new(seed, 20.0).run(ms(3000), &many_flows);
        assert!(outcomes.iter().all(|outcome| outcome.mbit > 9.0), "{} {}", outcomes[0].mbit, outcomes[1].mbit);
        for mbit in [20.0, 100.0, 400.0] {
            // The second container shares its source port with the first.
            let many_ports = [Source { flows: 90, ..flood(1, 1, mbit) }, flood(2, 1, mbit), ping(2, 1)];
            let outcomes = UplinkLab::new(seed, mbit).run(ms(2000), &many_ports);
            assert!((0.44..0.56).contains(&(outcomes[1].mbit / mbit)), "{} of {mbit}", outcomes[1].mbit);
            assert!(outcomes[2].median_delay() < ms(8), "{:?} at {mbit}", outcomes[2].median_delay());

            let many_hosts = [(1, 1), (1, 2), (1, 3), (2, 4)].map(|(port, host)| flood(port, host, 0.6 * mbit));
            let share = UplinkLab::new(seed, mbit).run(ms(2000), &many_hosts)[3].mbit / mbit;
            assert!((0.38..0.55).contains(&share), "{share} of {mbit}");
        }
    }
}

#[test]
fn a_dead_or_slow_host_holds_up_no_other() {
    for (seed, slow_mbit) in [(0, 1.0), (1, 3.0), (2, 10.0)] {
        let mut lab = UplinkLab::new(seed, 100.0);
        lab.slow_link = Link::new(slow_mbit);
        // With so many flows, all three hosts have the same source ports.
        let floods = [flood(1, DEAD_HOST, 10.0), flood(1, SLOW_HOST, 15.0), flood(1, 1, 150.0)];
        let [dead, slow, fast] = floods.map(|source| Source { flows: 8, ..source });

        let outcomes = lab.run(ms(4000), &[dead, slow, fast, ping(1, 2)]);
        assert!(outcomes[1].mbit > 0.9 * slow_mbit, "{} of {slow_mbit}", outcomes[1].mbit);
        assert!(outcomes[2].mbit > 97.0, "{}", outcomes[2].mbit);
        assert!(outcomes[3].median_delay() < ms(5), "{:?}", outcomes[3].median_delay());
    }
}

#[test]
#[ignore = "takes seconds"]
fn hosts_beyond_the_twins_share_sockets_and_the_line() {
    let mut lab = UplinkLab::new(1, 100.0);
    let mut sources: Vec<Source> = (1..=30).map(|host| Source { flows: 4, ..flood(host.into(), host, 8.0) }).collect();
    sources.push(ping(31, 31));

    let outcomes = lab.run(ms(4000), &sources);
    assert!(lab.scheduler.queues.keys().any(|socket| matches!(socket, UplinkSocket::Flow(_))));
    assert!(total(&outcomes) > 97.0, "{}", total(&outcomes));
    assert!(outcomes[..30].iter().all(|outcome| outcome.mbit > 2.0));
    assert!(outcomes[30].median_delay() < ms(10), "{:?}", outcomes[30].median_delay());
}

#[test]
fn handshakes_that_wait_for_arp_do_not_stop_the_vxlan_port() {
    let mut lab = UplinkLab::new(1, 20.0);
    lab.is_behind_nat = true;
    lab.run(ms(500), &[flood(1, 1, 40.0)]);
    *lab.backlogs.get_mut(&UplinkSocket::VxlanPort).unwrap() += 30_000;
    let mbit = lab.run(ms(1000), &[flood(1, 1, 40.0)])[0].mbit;
    assert!(mbit > 19.4, "{mbit}");
}

/// The overlay's rate on these links, with the queues and without.
fn rates_on(seed: u64, links: &[Link], source: Source) -> [f64; 2] {
    [false, true].map(|is_off| {
        let mut lab = UplinkLab::new(seed, 0.0);
        lab.links = links.to_vec();
        lab.is_off = is_off;
        lab.run(ms(6000), &[source])[0].mbit
    })
}

/// Draws a line from the seed: one to four links, a driver that is late, and another program that fills the FIFOs.
fn check_throughput(seed: u64) {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut pick = |values: &[u64]| values[rng.next_u32() as usize % values.len()];
    let members = pick(&[1, 1, 2, 4]);
    let mbit = (pick(&[8, 20, 40, 100]) / members) as f64;
    let flows = pick(&[1, 4, 16]);

    let mut link = Link::new(mbit);
    link.completion = ms(pick(&[0, 0, 0, 2]));
    link.foreign_delay = ms(pick(&[0, 0, 0, 1, 3, 10, 20, 40, 100, 400]));
    let mut links = vec![link.clone(); members as usize];
    for other in links.iter_mut().skip(pick(&[1, 4]) as usize) {
        other.foreign_delay = Duration::ZERO;
    }
    let what = format!("seed {seed}: {flows} flows, {members} × {mbit} Mbit/s, {:?} foreign", link.foreign_delay);

    let source = Source { flows, ..flood(1, 1, 2.0 * mbit * members as f64) };
    let [queued, unqueued] = rates_on(seed, &links, source);
    let fair_share: f64 = links.iter().map(|link| if link.foreign_delay.is_zero() { mbit } else { mbit / 2.0 }).sum();
    let expected = fair_share.min(0.8 * unqueued);
    assert!(queued >= expected, "{what}: {queued:.1} Mbit/s, and {unqueued:.1} without the queues");
}

#[test]
fn the_queues_cost_no_throughput() {
    for seed in 0..4 {
        check_throughput(seed);
    }
}

#[test]
#[ignore = "takes seconds"]
fn the_queues_cost_no_throughput_with_more_seeds() {
    for seed in 4..24 {
        check_throughput(seed);
    }
}

#[test]
fn each_member_of_a_bond_is_filled_and_has_a_short_queue() {
    let mut lab = UplinkLab::new(1, 10.0);
    lab.links = vec![Link::new(10.0); 4];

    let outcomes = lab.run(ms(4000), &[Source { flows: 200, ..flood(1, 1, 200.0) }, ping(2, 1)]);
    assert!(outcomes[0].mbit > 37.0, "{}", outcomes[0].mbit);
    assert!(outcomes[1].median_delay() < ms(30), "{:?}", outcomes[1].median_delay());
}

#[test]
fn the_queues_step_aside_for_a_foreign_upload_and_come_back_after_it() {
    for is_behind_nat in [false, true] {
        let mut lab = UplinkLab::new(1, 10.0);
        lab.is_behind_nat = is_behind_nat;
        let sources = [flood(1, 1, 6.0), flood(1, 2, 6.0), ping(2, 1)];
        lab.run(ms(2000), &sources);
        assert_eq!(lab.scheduler.hosts().len(), 2);

        lab.links[0].foreign_delay = ms(100);
        lab.run(ms(700), &sources);
        assert_eq!(lab.scheduler.hosts().len(), 0);
        lab.run(ms(2000), &sources);
        assert!(lab.report.as_ref().unwrap().is_bypassed);

        lab.links[0].foreign_delay = Duration::ZERO;
        lab.run(ms(30_000), &sources);
        let delay = lab.run(ms(2000), &sources)[2].median_delay();
        assert!(delay < ms(10), "{delay:?}");
        assert!(!lab.report.unwrap().is_bypassed);
    }
}

#[test]
fn above_3_gbit_to_all_hosts_together_only_a_flood_is_queued() {
    for (gbit, is_flood, queued) in [(2, false, 1), (9, false, 0), (9, true, 1)] {
        let mut scheduler = UplinkScheduler::<()>::new();
        let backlog = StandingBacklog { host: address(1), is_behind_nat: false, rate: 1000.0 * MBIT, is_flood };
        for millisecond in 1000..1020 {
            scheduler.on_backlog(ms(millisecond), &backlog, millisecond * gbit * 125_000);
        }
        assert_eq!(scheduler.hosts().len(), queued, "{gbit} Gbit/s");
    }
}

#[test]
fn waiting_packets_leave_at_once_when_the_queues_are_switched_off() {
    let mut lab = UplinkLab::new(1, 10.0);
    lab.run(ms(500), &[flood(1, 1, 20.0)]);

    lab.scheduler.set_mode(lab.now, UplinkMode::Off);
    assert!(lab.scheduler.output.sent.len() > 10);
    assert!(lab.scheduler.output.sent.iter().all(|(socket, _)| socket.is_none()));
    assert_eq!((lab.scheduler.hosts().len(), lab.scheduler.queues.len()), (0, 0));
}

#[test]
#[ignore = "takes seconds"]
fn the_line_stays_busy_if_the_thread_or_the_driver_is_late() {
    for (seed, jitter, completion) in [(1, 4, 0), (2, 0, 1), (3, 0, 4), (4, 1, 12)] {
        let mut lab = UplinkLab::new(seed, 100.0);
        lab.jitter = ms(jitter);
        lab.links[0].completion = ms(completion);
        let mbit = lab.run(ms(4000), &[flood(1, 1, 150.0)])[0].mbit;
        assert!(mbit > 96.0, "{mbit} with {jitter} ms of jitter, and {completion} ms until completion");
    }
}

#[test]
fn rare_stalls_of_the_thread_do_not_lengthen_the_kernels_queue() {
    for (seed, mbit) in [(1, 20.0), (2, 20.0), (3, 100.0)] {
        let mut lab = UplinkLab::new(seed, mbit);
        lab.stalls = 1;
        let delay = lab.run(ms(5000), &[flood(1, 1, 2.0 * mbit), ping(2, 1)])[1].median_delay();
        assert!(delay < ms(8), "{delay:?} at {mbit}");
    }
}

#[test]
fn frequent_stalls_of_the_thread_cost_no_throughput() {
    for (seed, stalls) in [(1, 10), (2, 100)] {
        let mut lab = UplinkLab::new(seed, 20.0);
        lab.stalls = stalls;
        let mbit = lab.run(ms(5000), &[Source { flows: 8, ..flood(1, 1, 40.0) }])[0].mbit;
        assert!(mbit > 18.5, "{mbit} with {stalls} stalls");
    }
}

#[test]
fn a_line_with_room_gets_no_queue_and_a_full_one_is_reported() {
    let mut lab = UplinkLab::new(1, 100.0);
    lab.links[0].completion = 5 * STEP;
    assert_eq!(lab.run(ms(1000), &[flood(1, 1, 80.0)])[0].dropped, 0);
    assert_eq!((lab.scheduler.hosts().len(), lab.scheduler.due(), &lab.report), (0, None, &None));
    lab.run(ms(2500), &[flood(1, 1, 20.0), flood(2, 1, 200.0)]);
    let rounded = |it: &UplinkShare| (it.user, (it.bits + 2_500_000) / 5_000_000 * 5, it.dropped_packets > 0);
    let shares = Vec::from_iter(lab.report.take().unwrap().shares.iter().map(rounded));
    assert_eq!(shares, [(UplinkUser::Port(PortId(2)), 80, true), (UplinkUser::Port(PortId(1)), 20, false)]);
    lab.run(ms(1500), &[flood(1, 1, 20.0), flood(2, 1, 0.0)]);
    assert_eq!((lab.scheduler.hosts().len(), lab.scheduler.due()), (0, None));
}

#[test]
fn a_limit_keeps_the_queue_of_a_router_empty() {
    let mut lab = UplinkLab::new(1, 20.0);
    lab.scheduler.set_mode(lab.now, "18mbit".parse().unwrap());
    let outcomes = lab.run(ms(3000), &[flood(1, 1, 40.0), flood(1, 2, 40.0), flood(2, 3, 40.0), ping(3, 1)]);
    let (all, second) = (outcomes.iter().map(|outcome| outcome.mbit).sum::<f64>(), outcomes[2].mbit);
    assert!((17.8..18.2).contains(&all) && (8.8..9.2).contains(&second), "{second} of {all}");
    assert!(outcomes[3].median_delay() < ms(3), "{:?}", outcomes[3].median_delay());
}

#[test]
fn codel_ends_a_standing_queue_by_drops_or_by_marks() {
    // Five packets a second too many, so that nothing waits for long enough to be dropped as stale.
    let run = |ecn| {
        let mut lab = UplinkLab::new(1, 10.0);
        lab.scheduler.set_mode(lab.now, "5mbit".parse().unwrap());
        lab.run(ms(6000), &[Source { ecn, ..flood(1, 1, 5.06) }]).remove(0)
    };
    let (plain, capable) = (run(Ecn::NotEct), run(Ecn::Ect0));
    assert!(plain.marked == 0 && plain.dropped > 20 && plain.median_delay() < ms(15), "{:?}", plain.median_delay());
    assert!(capable.marked > 20 && capable.dropped == 0, "{} {}", capable.marked, capable.dropped);
}
