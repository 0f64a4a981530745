//! The disk of a hidden host is copied, and both machines run, near their server or far from it.

use std::time::Duration;

use support::sim::scenario::{state, storm};
use support::sim::world::World;

const ORIGINAL: usize = 1;
const COPY: usize = 2;
const MINUTE: Duration = Duration::from_secs(60);

/// A server and two hidden hosts, with their round trips to it in milliseconds.
fn server_and_hidden_hosts(original: u64, copy: u64) -> World {
    println!("round trips of {original} and {copy} ms");
    let mut world = World::new(3, 1);
    for host in 0..3 {
        world.kill(host);
        world.hosts[host].is_hidden = host != 0;
        world.start(host);
    }
    storm(&mut world).unwrap();

    world.network.far.insert(ORIGINAL, Duration::from_millis(original / 2));
    world.network.far.insert(COPY, Duration::from_millis(copy / 2));
    world.run(Duration::from_secs(10));
    world
}

fn may_allocate(world: &World) -> [bool; 2] {
    [ORIGINAL, COPY].map(|host| world.hosts[host].machine().unwrap().check_not_cloned().is_ok())
}

#[track_caller]
fn assert_two_nodes(world: &World) {
    assert_ne!(world.hosts[ORIGINAL].id(), world.hosts[COPY].id());
    assert_eq!(may_allocate(world), [true; 2]);
    assert!(world.see_each_other(), "{}", state(world));
}

#[test]
fn a_copy_becomes_a_node_of_its_own_on_any_line() {
    for round_trip in [0, 150, 600, 1000] {
        let mut world = server_and_hidden_hosts(round_trip, round_trip);
        world.start_copy(ORIGINAL, COPY);
        world.run(MINUTE);
        assert_two_nodes(&world);
    }
}

#[test]
fn if_both_have_run_as_the_node_a_restart_of_the_copy_frees_the_original() {
    for (original, copy) in [(0, 0), (150, 150), (1000, 0)] {
        let mut world = server_and_hidden_hosts(original, copy);
        let cut_off_copy = vec![0, 0, 1];
        world.network.islands = cut_off_copy.clone();
        world.start_copy(ORIGINAL, COPY);
        world.run(Duration::from_secs(10));
        world.network.islands.clear();
        world.run(MINUTE);
        assert_eq!(may_allocate(&world), [false; 2]);

        world.network.islands = cut_off_copy;
        world.run(Duration::from_secs(20));
        assert_eq!(may_allocate(&world), [false; 2], "a partition decides nothing");

        world.network.islands.clear();
        world.kill(COPY);
        world.start(COPY);
        world.run(MINUTE);
        assert_two_nodes(&world);
    }
}
