//! Loss in bursts and by size is reported. Outages and a low path MTU are not, and a sound path pays nothing for it.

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
