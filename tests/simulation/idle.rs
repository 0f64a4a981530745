//! Probes and syncs back off on the idle path of a hidden host.

use std::collections::BTreeSet;
use std::time::Duration;

use support::sim::scenario::storm;
use support::sim::work::Command;
use support::sim::world::World;

const SECOND: Duration = Duration::from_secs(1);

/// A server and a hidden host with a common network, after a minute without frames.
pub(super) fn resting_pair(seed: u64) -> World {
    let mut world = World::new(2, seed);
    for host in 0..2 {
        world.kill(host);
        world.hosts[host].program = env!("CARGO_PKG_VERSION");
        world.hosts[host].is_hidden = host == 1;
        world.start(host);
    }
    storm(&mut world).unwrap();

    world.command(0, Command::Create(None, None));
    world.run(3 * SECOND);
    let network = world.some_network(0).unwrap();
    for host in 0..2 {
        world.command(host, Command::Attach(network, None));
    }
    bytes_within(&mut world, 60, false);
    world
}

/// Runs the world with the daemon's job that counts frames. Returns the bytes that both hosts have sent.
pub(super) fn bytes_within(world: &mut World, seconds: u32, has_frames: bool) -> u64 {
    let sent = |world: &World| world.hosts.iter().map(|h| h.load.datagram_bytes + h.load.message_bytes).sum::<u64>();
    let before = sent(world);
    let busy: BTreeSet<_> = world.hosts.iter().map(|host| host.address.ip()).filter(|_| has_frames).collect();
    for _ in 0..seconds {
        for host in 0..2 {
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
