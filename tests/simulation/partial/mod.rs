//! Grey failures: loss, one closed protocol or direction, stalls and a full disk.
//!
//! The test injects a partial fault into one host in a cluster of three to five. The fault is a stall of 1 to 10 s, a
//! full disk, 5 to 50 % packet loss, or a blocked TCP, UDP or data port. Network faults affect one or both directions.
//! During each fault, the test changes a policy rule. In half of the runs, it also restarts a daemon. It checks the
//! following:
//!
//! - If a host's clients fail for 30 s, that host reports a problem.
//! - No client is refused during a stall shorter than 10 s.
//! - A host never confirms a rule that it has not received. If it still lacks the rule after 30 s, it reports a
//!   problem.

mod lab;
mod seeded;

pub(crate) use lab::open_interfaces;

use std::time::Duration;

use vxmesh_datapath::core::balance::BackendHealth;

use lab::{BACKEND_HOST, PartialLab, SPARE_HOST, STEP, Service};

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

#[track_caller]
fn assert_within(lab: &mut PartialLab, limit: Duration, holds: impl Fn(&mut PartialLab) -> bool) {
    let end = lab.world.now + limit;
    while !holds(lab) {
        assert!(lab.world.now < end, "not within {limit:?}");
        lab.step();
    }
}

#[track_caller]
fn assert_always(lab: &mut PartialLab, time: Duration, holds: impl Fn(&mut PartialLab) -> bool) {
    let start = lab.world.now;
    while lab.world.now < start + time {
        lab.step();
        assert!(holds(lab), "after {:?}", lab.world.now - start);
    }
}

fn has_no_symptoms(lab: &mut PartialLab) -> bool {
    lab.running().into_iter().all(|host| lab.symptoms(host).is_empty())
}

fn close_tcp_of_backend_host(lab: &mut PartialLab) {
    for other in 0..lab.world.hosts.len() {
        lab.world.network.tcp_closed.extend([(other, BACKEND_HOST), (BACKEND_HOST, other)]);
    }
}

/// `VXMESH_SIM_SEEDS` runs more seeds, and `VXMESH_SIM_SEED` is the first of them.
#[test]
fn partial_faults_are_survived_or_named() {
    let first = crate::number("VXMESH_SIM_SEED").unwrap_or(0);
    let usual = seeded::FAULT_KINDS * if cfg!(debug_assertions) { 1 } else { 4 };
    for seed in first..first + crate::number("VXMESH_SIM_SEEDS").unwrap_or(usual) {
        seeded::run(seed);
    }
}

#[test]
fn closed_tcp_is_a_problem_on_both_sides() {
    let mut lab = PartialLab::new(1, 3);
    close_tcp_of_backend_host(&mut lab);
    let is_named = |lab: &mut PartialLab| {
        let is_named_by = |host| lab.symptoms(host) == ["behind host-1"];
        !lab.symptoms(BACKEND_HOST).is_empty() && (is_named_by(0) || is_named_by(SPARE_HOST))
    };
    assert_within(&mut lab, seconds(35), is_named);

    lab.world.network.heal();
    assert_within(&mut lab, seconds(10), has_no_symptoms);
}

#[test]
fn a_host_that_only_takes_no_connections_syncs_by_its_own() {
    let mut lab = PartialLab::new(1, 8);
    lab.world.network.tcp_closed = (0..8).map(|other| (other, BACKEND_HOST)).collect();
    assert_always(&mut lab, seconds(90), has_no_symptoms);
}

#[test]
fn a_host_with_a_full_disk_confirms_no_rule_and_tells_of_its_backends() {
    let mut lab = PartialLab::new(1, 3);
    lab.world.hosts[BACKEND_HOST].disk_full = true;
    lab.health = BackendHealth::Unhealthy;
    assert_within(&mut lab, seconds(3), |lab| lab.backend_hosts(0, Service::Double) == [SPARE_HOST].into());
    assert_eq!(lab.symptoms(0), ["disk host-1"]);
    assert_eq!(lab.add_rule(0, &"deny 192.0.2.1".parse().unwrap()), Some(vec![SPARE_HOST]));

    lab.health = BackendHealth::Ready;
    assert_within(&mut lab, seconds(3), |lab| lab.backend_hosts(0, Service::Double).len() == 2);
    lab.world.hosts[BACKEND_HOST].disk_full = false;
    assert_within(&mut lab, seconds(3), |lab| !lab.symptoms(0).contains(&"disk host-1".to_owned()));
}

#[test]
fn a_dead_host_is_left_at_once_if_there_is_another_and_else_after_half_a_minute() {
    let mut lab = PartialLab::new(1, 3);
    lab.world.kill(BACKEND_HOST);
    assert_within(&mut lab, seconds(5), |lab| lab.backend_hosts(0, Service::Double) == [SPARE_HOST].into());
    assert_always(&mut lab, seconds(28), |lab| lab.backend_hosts(0, Service::Single) == [BACKEND_HOST].into());
    assert_within(&mut lab, seconds(4), |lab| lab.backend_hosts(0, Service::Single).is_empty());
}

#[test]
fn a_restart_revives_no_dead_backend() {
    let mut lab = PartialLab::new(1, 3);
    lab.world.kill(BACKEND_HOST);
    lab.world.network.cut.insert((0, BACKEND_HOST));
    lab.run(seconds(10));

    lab.world.kill(0);
    lab.world.restart(0);
    lab.run(2 * STEP);
    assert_always(&mut lab, seconds(15), |lab| lab.backend_hosts(0, Service::Double) == [SPARE_HOST].into());
}

#[test]
fn loss_in_one_direction_is_measured_at_both_ends() {
    let mut lab = PartialLab::new(1, 3);
    lab.world.network.lossy.insert((BACKEND_HOST, 0), 300);
    assert_within(&mut lab, seconds(40), |lab| lab.symptoms(0) == ["lossy host-1"]);
    lab.run(seconds(20));
    assert_eq!((lab.symptoms(BACKEND_HOST), lab.symptoms(SPARE_HOST)), (vec!["lossy host-0".to_owned()], Vec::new()));
    let percent = lab.machine(0).lasting_loss(&lab.world.hosts[BACKEND_HOST].id()).unwrap();
    assert!((20..=40).contains(&percent), "{percent}");

    lab.world.network.heal();
    assert_within(&mut lab, seconds(8), has_no_symptoms);

    // Each measurement starts one at the other end, and that must come to an end.
    lab.run(seconds(30));
    let before = lab.world.hosts[0].load.datagrams;
    lab.run(seconds(20));
    let sent = lab.world.hosts[0].load.datagrams - before;
    assert!(sent < 200, "{sent}");
}

#[test]
fn hosts_without_cpu_time_and_a_little_loss_have_no_symptoms() {
    let mut lab = PartialLab::new(1, 5);
    lab.world.network.weather.loss = 10;
    for host in &mut lab.world.hosts {
        host.lag = seconds(3);
    }
    assert_always(&mut lab, seconds(if cfg!(debug_assertions) { 120 } else { 600 }), has_no_symptoms);
}

#[test]
fn a_round_trip_that_rises_is_noted_only_with_an_upload() {
    let mut lab = PartialLab::new(1, 3);
    let target = lab.machine(BACKEND_HOST).own().vtep;
    lab.world.with(0, |machine, _| machine.set_upload_targets([target].into()));
    assert_always(&mut lab, seconds(10), |lab| lab.machine(0).most_raised_rtt().is_none());

    lab.world.network.queue = Duration::from_millis(100);
    lab.run(seconds(100));
    let (node, rtt) = lab.machine(0).most_raised_rtt().unwrap();
    assert_eq!((node, rtt.base.as_millis() / 10, rtt.loaded.as_millis() / 10), (lab.world.hosts[1].id(), 0, 20));
    assert_eq!(lab.machine(SPARE_HOST).most_raised_rtt(), None);

    lab.world.network.heal();
    assert_within(&mut lab, seconds(3), |lab| lab.machine(0).most_raised_rtt().is_none());
}
