//! A closed data path, a low path MTU and a slow path are told apart. Neither delay nor loss closes a path or keeps its
//! MTU low.

use std::time::Duration;

use vxmesh_controlplane::cluster::state::DataPathState;
use vxmesh_datapath::core::pmtu::PathStatus;

use support::sim::scenario::storm;
use support::sim::work::Command;
use support::sim::world::World;

const HOSTS: usize = 4;
const SEEDS: u64 = if cfg!(debug_assertions) { 3 } else { 20 };
const STEP: Duration = Duration::from_millis(50);

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// For each seed, a cluster whose hosts have a container on one network, and have probed each other.
fn worlds() -> impl Iterator<Item = World> {
    (0..crate::number("VXMESH_SIM_SEEDS").unwrap_or(SEEDS)).map(|seed| {
        println!("seed {seed}");
        let mut world = World::new(HOSTS, seed);
        storm(&mut world).unwrap();
        world.command(0, Command::Create(None, None));
        world.run(seconds(3));
        let network = world.hosts[0].machine().unwrap().networks().next().unwrap().id;
        (0..HOSTS).for_each(|host| world.command(host, Command::Attach(network, None)));
        let phase = world.dice.millis(8000, 10_000);
        world.run(phase);
        assert!(paths(&world).all(is_well));
        world
    })
}

fn path(world: &World, from: usize, to: usize) -> DataPathState {
    world.hosts[from].machine().unwrap().data_path(&world.hosts[to].id()).unwrap()
}

fn pairs() -> impl Iterator<Item = (usize, usize)> {
    (0..HOSTS).flat_map(|from| (0..HOSTS).map(move |to| (from, to))).filter(|(from, to)| from != to)
}

fn paths(world: &World) -> impl Iterator<Item = DataPathState> {
    pairs().map(|(from, to)| path(world, from, to))
}

fn is_well(path: DataPathState) -> bool {
    path.is_usable() && matches!(path.standing, PathStatus::Answers(_)) && !path.is_narrow && !path.is_slow
}

fn is_not_blamed(path: DataPathState) -> bool {
    path.closed_since.is_none() && !path.is_narrow
}

#[track_caller]
fn assert_always(world: &mut World, time: Duration, holds: impl Fn(DataPathState) -> bool) {
    let failed = world.until(STEP, time, |world| !paths(world).all(&holds));
    assert_eq!(failed, None, "{:?}", paths(world).find(|path| !holds(*path)));
}

#[track_caller]
fn assert_within(world: &mut World, time: Duration, holds: impl Fn(DataPathState) -> bool) {
    let took = world.until(STEP, time, |world| paths(world).all(&holds));
    assert!(took.is_some(), "{:?}", paths(world).find(|path| !holds(*path)));
}

#[test]
fn a_closed_data_port_is_found_in_seconds_also_after_a_pause() {
    for mut world in worlds() {
        for pause in [0, 8] {
            world.hosts[1].asleep = world.now + seconds(pause);
            world.run(seconds(pause + 10));
            world.network.closed.insert((0, 1));
            let limit = seconds(6) + STEP;
            world.until(STEP, limit, |world| path(world, 0, 1).closed_since.is_some()).expect("the sender knows");
            world.until(STEP, seconds(3), |world| !path(world, 1, 0).is_usable()).expect("the receiver knows");
            world.run(seconds(3));
            let (there, back) = (path(&world, 0, 1), path(&world, 1, 0));
            assert!(there.is_heard && matches!(there.standing, PathStatus::Silent(_)), "{there:?}");
            assert!(!back.is_heard && back.closed_since.is_some() && back.standing.round_trip().is_some(), "{back:?}");
            assert_eq!(paths(&world).filter(|path| !is_well(*path)).count(), 2);
            world.network.heal();
            assert_within(&mut world, seconds(1) + STEP, is_well);
        }
    }
}

#[test]
fn hosts_that_only_others_keep_up_have_a_closed_path() {
    for mut world in worlds() {
        world.network.cut.extend([(0, 1), (1, 0)]);
        world.until(STEP, seconds(6) + STEP, |world| !path(world, 0, 1).is_usable()).expect("balancing avoids it");
        world.until(STEP, seconds(8), |world| path(world, 0, 1).closed_since.is_some()).expect("it is no delay");
    }
}

#[test]
fn a_line_below_the_base_size_is_narrow_and_stays_in_use() {
    for mut world in worlds() {
        world.network.mtu = Some(1124);
        assert_always(&mut world, seconds(40), |path| path.is_usable());
        assert!(paths(&world).all(|path| path.is_narrow));
        let mtu = world.hosts[0].machine().unwrap().path_mtu(&world.hosts[1].id()).unwrap();
        // The simulator leaves out the type byte of a probe, and a probe may be one byte short.
        assert!((1124..=1126).contains(&mtu), "{mtu}");
        world.network.heal();
        assert_within(&mut world, seconds(3), is_well);
    }
}

#[test]
fn a_line_with_five_seconds_of_queue_is_slow_and_stays_in_use() {
    for mut world in worlds() {
        world.network.queue = Duration::from_millis(2500);
        assert_always(&mut world, seconds(60), is_not_blamed);
        for _ in 0..60 {
            assert_always(&mut world, seconds(1), |path| is_not_blamed(path) && path.is_usable() && path.is_slow);
            assert!(world.see_each_other());
        }
        world.network.heal();
        assert_within(&mut world, seconds(15), is_well);
    }
}

/// A run of lost large probes looks like a smaller path MTU (RFC 8899, section 5.1.2). That mistake must be rare, and
/// the next probes must correct it.
#[test]
fn a_far_and_lossy_path_is_well_and_its_requests_get_time() {
    let mut runs = 0;
    let mut narrowed_by_chance = 0;

    for mut world in worlds() {
        runs += 1;
        world.network.queue = Duration::from_millis(300);
        world.network.weather.loss = 50;

        let end = world.now + seconds(120);
        while world.now < end {
            assert_always(&mut world, STEP, |path| is_well(DataPathState { is_narrow: false, ..path }));

            if paths(&world).any(|path| path.is_narrow) {
                narrowed_by_chance += 1;
                assert_within(&mut world, seconds(3), is_well);
            }
        }

        let slack = world.hosts[0].machine().unwrap().request_slack(&world.hosts[1].id());
        assert!(slack >= 16 * Duration::from_millis(600), "{slack:?}");
    }

    assert!(narrowed_by_chance <= runs / 50, "{narrowed_by_chance} times in {runs} runs");
}

#[test]
fn a_path_without_a_common_network_is_timed_too() {
    let mut world = World::new(2, 1);
    storm(&mut world).unwrap();
    let slack = |world: &World| world.hosts[0].machine().unwrap().request_slack(&world.hosts[1].id());
    world.network.queue = seconds(1);
    world.until(STEP, seconds(30), |world| slack(world) > seconds(10)).expect("requests get time");
    world.network.heal();
    world.until(STEP, seconds(10), |world| slack(world) < seconds(1)).expect("a dead host is found soon again");
}

#[test]
fn hosts_without_cpu_time_have_no_closed_port_and_no_narrow_path() {
    for mut world in worlds() {
        for _ in 0..40 {
            let host = world.dice.below(HOSTS);
            if world.hosts[host].asleep + seconds(1) < world.now {
                world.hosts[host].asleep = world.now + world.dice.millis(1000, 5000);
            }
            let time = world.dice.millis(500, 4000);
            assert_always(&mut world, time, is_not_blamed);
        }
        assert_within(&mut world, seconds(20), is_well);
    }
}

#[test]
fn a_far_host_delays_only_the_notice_of_its_own_death() {
    const NEAR: usize = 2;
    const FAR: usize = 3;
    for mut world in worlds() {
        world.network.far.insert(FAR, Duration::from_millis(500));
        world.run(seconds(30));

        for (dead, limit) in [(NEAR, 5), (FAR, 10)] {
            assert!(world.see_each_other());
            let id = world.hosts[dead].id();
            world.kill(dead);
            let noticed = world.until(STEP, seconds(limit), |world| !world.hosts[0].machine().unwrap().is_up(&id));
            assert!(noticed.is_some(), "host {dead}");
            world.run(seconds(15));
        }
    }
}

#[test]
fn a_far_relay_does_not_stretch_the_suspicion_of_a_near_host() {
    const DEAD: usize = 2;
    const FAR: usize = 3;
    for mut world in worlds() {
        world.network.far.insert(FAR, Duration::from_millis(500));
        world.run(seconds(30));

        let id = world.hosts[DEAD].id();
        world.kill(DEAD);
        let noticed = world.until(STEP, seconds(5), |world| {
            let prober = world.hosts[0].machine().unwrap();
            let is_down = !prober.is_up(&id);
            assert!(is_down || prober.health() == 0);
            is_down
        });
        assert!(noticed.is_some());
    }
}
