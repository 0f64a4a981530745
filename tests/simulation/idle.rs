//! Probes and syncs back off on the idle path of a hidden host. The idle path of two public hosts gets short probes.

use std::collections::BTreeSet;
use std::time::Duration;

use vxmesh_controlplane::cluster::state::DataPathState;

use support::sim::scenario::storm;
use support::sim::work::Command;
use support::sim::world::World;

const SECOND: Duration = Duration::from_secs(1);

/// A server and a hidden host with a common network, after a minute without frames.
pub(super) fn resting_pair(seed: u64) -> World {
    idle_pair(seed, Some(1))
}

/// Two hosts with a common network, after a minute without frames.
fn idle_pair(seed: u64, hidden: Option<usize>) -> World {
    idle_cluster(2, seed, hidden)
}

/// Hosts with a common network, after a minute without frames.
fn idle_cluster(hosts: usize, seed: u64, hidden: Option<usize>) -> World {
    let mut world = World::new(hosts, seed);
    for host in 0..hosts {
        world.kill(host);
        world.hosts[host].is_hidden = hidden == Some(host);
        world.start(host);
    }
    storm(&mut world).unwrap();

    world.command(0, Command::Create(None, None));
    world.run(3 * SECOND);
    let network = world.some_network(0).unwrap();
    for host in 0..hosts {
        world.command(host, Command::Attach(network, None));
    }
    bytes_within(&mut world, 60, false);
    world
}

/// Runs the world with the daemon's job that counts frames. Returns the bytes that all hosts have sent.
pub(super) fn bytes_within(world: &mut World, seconds: u32, has_frames: bool) -> u64 {
    let sent = |world: &World| world.hosts.iter().map(|h| h.load.datagram_bytes + h.load.message_bytes).sum::<u64>();
    let before = sent(world);
    let busy: BTreeSet<_> = world.hosts.iter().map(|host| host.address.ip()).filter(|_| has_frames).collect();
    for _ in 0..seconds {
        for host in 0..world.hosts.len() {
            world.with(host, |machine, now| machine.record_frames(now, &busy));
        }
        world.run(SECOND);
    }
    sent(world) - before
}

#[test]
fn an_idle_hidden_host_takes_a_fraction_of_the_bytes_and_stays_up() {
    let mut world = resting_pair(1);
    let idle = bytes_within(&mut world, 120, false);
    assert!(world.see_each_other());
    let busy = bytes_within(&mut world, 120, true);
    assert!(8 * idle < busy, "{idle} of {busy}");
}

#[test]
fn a_death_is_found_five_seconds_later_at_rest_and_as_soon_as_ever_with_frames() {
    for (has_frames, limit) in [(false, 10), (true, 5)] {
        let mut world = resting_pair(1);
        bytes_within(&mut world, 1, has_frames);
        world.kill(1);
        bytes_within(&mut world, limit, has_frames);
        assert_eq!(world.hosts[0].machine().unwrap().up(), []);
    }
}

#[test]
fn a_long_line_costs_an_idle_host_little_more() {
    let near = bytes_within(&mut resting_pair(1), 120, false);

    for round_trip in [300, 600, 1000].map(Duration::from_millis) {
        let mut world = resting_pair(1);
        world.network.far.insert(1, round_trip / 2);
        bytes_within(&mut world, 60, false);
        world.with(0, |machine, _| drop(machine.take_tcp_fallbacks()));

        let far = bytes_within(&mut world, 120, false);
        assert!(2 * far < 3 * near, "{round_trip:?}: {far} against {near}");
        world.with(0, |machine, _| assert_eq!(machine.take_tcp_fallbacks().len(), 0, "{round_trip:?}"));
    }
}

#[test]
fn calls_to_a_lost_member_back_off_and_still_heal_a_partition_within_half_a_minute() {
    let mut world = resting_pair(1);
    world.network.islands = vec![0, 1];
    world.run(120 * SECOND);

    let before = world.hosts[1].load.messages;
    world.run(120 * SECOND);
    let calls = world.hosts[1].load.messages - before;
    assert!(calls <= 16, "{calls}");

    // With a key that the other side lacks, no datagram can heal the partition.
    world.with(0, |machine, now| machine.rotate_key(now));
    world.run(60 * SECOND);
    world.network.heal();
    world.until(SECOND, 30 * SECOND, |world| world.agree() && world.see_each_other()).expect("it heals");
}

const NARROW_MTU: usize = 1400;
/// Three full-size probes must be lost, and a smaller one answered.
const SECONDS_TO_REFUSE_A_SIZE: u32 = 6;

/// Pairs of public hosts, at different times between two full-size probes.
fn idle_public_pairs() -> impl Iterator<Item = World> {
    (0..6).map(|seed| {
        println!("seed {seed}");
        let mut world = idle_pair(seed, None);
        bytes_within(&mut world, 11 * seed as u32, false);
        world
    })
}

fn path_from_first(world: &World) -> DataPathState {
    world.hosts[0].machine().unwrap().data_path(&world.hosts[1].id()).unwrap()
}

#[test]
fn an_idle_public_path_takes_about_half_of_the_bytes() {
    let mut world = idle_pair(1, None);
    let idle = bytes_within(&mut world, 120, false);
    let busy = bytes_within(&mut world, 120, true);
    assert!(100 * idle < 55 * busy, "{idle} of {busy}");
}

#[test]
fn a_closed_port_on_an_idle_path_is_found_as_soon_as_on_any_other() {
    for mut world in idle_public_pairs() {
        world.network.closed.insert((0, 1));
        bytes_within(&mut world, 6, false);
        assert!(path_from_first(&world).closed_since.is_some());
    }
}

#[test]
fn a_smaller_mtu_on_an_idle_path_is_found_in_a_minute_and_its_end_at_once() {
    for mut world in idle_public_pairs() {
        world.network.mtu = Some(NARROW_MTU);
        bytes_within(&mut world, 60 + SECONDS_TO_REFUSE_A_SIZE, false);
        assert!(path_from_first(&world).is_narrow);

        bytes_within(&mut world, 180, false);
        world.network.heal();
        bytes_within(&mut world, 3, false);
        assert!(!path_from_first(&world).is_narrow);
    }
}

#[test]
fn the_first_frame_on_an_idle_path_brings_a_full_size_probe_at_once() {
    let mut world = idle_pair(1, None);
    let busy = BTreeSet::from([world.hosts[1].address.ip()]);
    let mut bytes_after_frames = || {
        let before = world.hosts[0].load.datagram_bytes;
        world.with(0, |machine, now| machine.record_frames(now, &busy));
        let bytes = world.hosts[0].load.datagram_bytes - before;
        world.run(SECOND);
        bytes
    };

    assert!(bytes_after_frames() > NARROW_MTU as u64);
    assert_eq!(bytes_after_frames(), 0, "later frames wait for the regular probes");
}

#[test]
fn a_new_container_ends_the_short_probes() {
    for mut world in idle_public_pairs() {
        world.network.mtu = Some(NARROW_MTU);
        let network = world.some_network(1).unwrap();
        world.command(1, Command::Attach(network, None));
        bytes_within(&mut world, 2 + SECONDS_TO_REFUSE_A_SIZE, false);
        assert!(path_from_first(&world).is_narrow);
    }
}

#[test]
fn an_idle_path_that_has_lost_probes_gets_full_size_ones() {
    for mut world in idle_public_pairs() {
        world.network.closed.insert((0, 1));
        bytes_within(&mut world, 4, false);
        world.network.heal();
        bytes_within(&mut world, 20, false);

        world.network.mtu = Some(NARROW_MTU);
        bytes_within(&mut world, 2 + SECONDS_TO_REFUSE_A_SIZE, false);
        assert!(path_from_first(&world).is_narrow);
    }
}

const IP_AND_UDP_HEADERS: u64 = 28;

/// What an idle host sends and receives, in MB a day. `seconds` should span whole intervals between full-size probes.
fn daily_megabytes(world: &mut World, seconds: u32) -> u64 {
    let datagrams = |world: &World| world.hosts.iter().map(|host| host.load.datagrams).sum::<u64>();
    let before = datagrams(world);
    let sent = bytes_within(world, seconds, false) + IP_AND_UDP_HEADERS * (datagrams(world) - before);
    2 * sent * 86_400 / u64::from(seconds) / world.hosts.len() as u64 / 1_000_000
}

#[test]
fn twenty_idle_paths_cost_little_more_than_ten_and_find_a_smaller_mtu_in_two_minutes() {
    let with_ten = daily_megabytes(&mut idle_cluster(11, 1, None), 120);
    let mut world = idle_cluster(21, 1, None);
    let with_twenty = daily_megabytes(&mut world, 120);
    println!("{with_ten} MB a day with ten paths, {with_twenty} with twenty");
    assert!(100 * with_twenty < 110 * with_ten);

    world.network.mtu = Some(NARROW_MTU);
    bytes_within(&mut world, 120 + SECONDS_TO_REFUSE_A_SIZE, false);
    let first = world.hosts[0].machine().unwrap();
    assert!(world.hosts[1..].iter().all(|host| first.data_path(&host.id()).unwrap().is_narrow));
}

mod long {
    use super::*;

    /// Prints the figures of docs/reference/limits.md.
    #[test]
    #[ignore = "tests/long runs it"]
    fn an_idle_host_of_59_takes_at_most_350_megabytes_a_day() {
        for hosts in [2, 11, 59] {
            let megabytes = daily_megabytes(&mut idle_cluster(hosts, 1, None), 336);
            println!("{hosts} hosts: {megabytes} MB a day");
            assert!(megabytes <= 350);
        }
    }
}
