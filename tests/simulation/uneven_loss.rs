//! Loss in bursts and by size is reported. Outages and a low path MTU are not, and a sound path pays nothing for it.
//! Slight loss costs little.

use std::ops::RangeInclusive;
use std::time::Duration;

use support::sim::network::Weather;
use support::sim::world::World;

use crate::idle::{bytes_within, resting_pair};

/// For each seed, two hosts that exchange frames. Odd seeds have round trips of a second.
fn busy_pairs() -> impl Iterator<Item = World> {
    (0..crate::number("VXMESH_SIM_SEEDS").unwrap_or(4)).map(|seed| {
        println!("seed {seed}");
        let mut world = resting_pair(seed);
        world.network.far.insert(1, Duration::from_millis(500 * (seed % 2)));
        bytes_within(&mut world, 30, true);
        world
    })
}

/// Runs for some seconds. Returns the lasting loss that the first host reports, for each second in which it does.
fn reports_within(world: &mut World, seconds: u32) -> Vec<u8> {
    let mut reports = Vec::new();
    for _ in 0..seconds {
        bytes_within(world, 1, true);
        reports.extend(world.hosts[0].machine().unwrap().lasting_loss(&world.hosts[1].id()));
    }
    reports
}

fn assert_reported_until_it_ends(weather: Weather, percent: RangeInclusive<u8>) {
    for mut world in busy_pairs() {
        world.network.weather = weather;
        let mut reports = reports_within(&mut world, 150);
        reports.sort_unstable();
        assert!(reports.len() >= 60 && percent.contains(&reports[reports.len() / 2]), "{reports:?}");

        world.network.weather = Weather::default();
        reports_within(&mut world, 14);
        assert_eq!(reports_within(&mut world, 10), [0u8; 0]);
    }
}

/// On the long line, a probe and its answer can each meet a burst.
#[test]
fn a_line_that_drops_everything_for_a_fifth_of_each_second_is_lossy() {
    assert_reported_until_it_ends(Weather { burst: Duration::from_millis(200), ..Weather::default() }, 15..=45);
}

#[test]
fn a_line_that_drops_a_fifth_of_the_large_packets_is_lossy() {
    assert_reported_until_it_ends(Weather { large_loss: 200, ..Weather::default() }, 12..=28);
}

#[test]
fn a_path_that_becomes_narrow_is_not_lossy() {
    for mut world in busy_pairs() {
        world.network.mtu = Some(1124);
        assert_eq!(reports_within(&mut world, 60), [0u8; 0]);
    }
}

#[test]
fn repeated_outages_are_no_loss_rate() {
    for mut world in busy_pairs() {
        for _ in 0..12 {
            world.network.closed.insert((0, 1));
            assert_eq!(reports_within(&mut world, 3), [0u8; 0]);
            world.network.closed.clear();
            assert_eq!(reports_within(&mut world, 2), [0u8; 0]);
        }
    }
}

#[test]
fn a_sound_path_gets_no_probes_for_loss() {
    // Each second, a host sends SWIM's two probes and two acks, and a check of the path or its answer.
    const DATAGRAMS_PER_MINUTE: u64 = 5 * 60;
    for mut world in busy_pairs() {
        let before = world.hosts[0].load.datagrams;
        bytes_within(&mut world, 60, true);
        let sent = world.hosts[0].load.datagrams - before;
        assert!(sent < DATAGRAMS_PER_MINUTE + 20, "{sent}");
    }
}

/// Runs until the first host reports loss. Returns the seconds that this took.
fn seconds_until_reported(world: &mut World) -> u32 {
    (1..1200).find(|_| !reports_within(world, 1).is_empty()).expect("the loss is reported")
}

/// Loses 3 % in each direction, until a measurement of the first host has found that and ended.
fn lose_slightly_until_pause(world: &mut World) {
    const MIN_DATAGRAMS_WHILE_MEASURING: u64 = 10;
    world.network.weather.loss = 30;
    let mut has_found_loss = false;
    for _ in 0..600 {
        let before = world.hosts[0].load.datagrams;
        bytes_within(world, 1, true);
        let loss = world.hosts[0].machine().unwrap().data_path(&world.hosts[1].id()).unwrap().loss;
        has_found_loss |= loss.percent > 0;
        if has_found_loss && world.hosts[0].load.datagrams - before < MIN_DATAGRAMS_WHILE_MEASURING {
            return;
        }
    }
    panic!("the measurement does not end");
}

/// Chance decides when the first probe is lost, so a single run may take much longer.
fn assert_reported_on_average_within(seconds: u32, begin_loss: impl Fn(&mut World)) {
    let mut times = Vec::new();
    for mut world in busy_pairs() {
        begin_loss(&mut world);
        times.push(seconds_until_reported(&mut world));
    }
    let mean = times.iter().sum::<u32>() / times.len() as u32;
    assert!(mean <= seconds, "{times:?}");
}

#[test]
fn a_bad_cable_is_reported_by_the_host_that_sends_into_it() {
    assert_reported_on_average_within(65, |world| world.network.bad_cables = [((0, 1), 200)].into());
}

#[test]
fn a_bad_cable_is_reported_by_the_host_that_receives_from_it() {
    assert_reported_on_average_within(65, |world| world.network.bad_cables = [((1, 0), 200)].into());
}

#[test]
fn a_report_of_loss_expires_if_its_sender_restarts() {
    for mut world in busy_pairs() {
        world.network.bad_cables.insert((1, 0), 200);
        seconds_until_reported(&mut world);

        world.kill(1);
        world.network.bad_cables.clear();
        world.start(1);
        reports_within(&mut world, 14);
        assert!(world.see_each_other());
        assert_eq!(reports_within(&mut world, 10), [0u8; 0]);
    }
}

#[test]
fn slight_loss_about_doubles_the_traffic_at_most() {
    let (mut without_loss, mut with_loss) = (0, 0);
    for mut world in busy_pairs() {
        without_loss += 5 * bytes_within(&mut world, 60, true);
        world.network.weather.loss = 30;
        with_loss += bytes_within(&mut world, 5 * 60, true);
    }
    let percent = 100 * with_loss / without_loss;
    assert!(percent < 250, "{percent} % of the traffic without loss");
}

#[test]
fn a_line_that_loses_5_percent_in_each_direction_is_lossy() {
    assert_reported_on_average_within(180, |world| world.network.weather.loss = 50);
}

#[test]
fn heavy_loss_that_begins_during_a_pause_is_reported_soon() {
    assert_reported_on_average_within(30, |world| {
        lose_slightly_until_pause(world);
        world.network.lossy.insert((1, 0), 250);
    });
}

#[test]
fn a_cable_that_goes_bad_during_a_pause_is_reported() {
    assert_reported_on_average_within(80, |world| {
        lose_slightly_until_pause(world);
        world.network.bad_cables.insert((0, 1), 200);
    });
}
