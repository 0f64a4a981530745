//! Upgrades at 5 % loss, while containers are attached: host by host from the oldest supported release, and with all
//! daemons stopped from an earlier one. Every host runs this code, and only announces another version.

use std::time::Duration;

use vxmesh_controlplane::cluster::state::ClusterState;
use vxmesh_datapath::core::release::Release;

use support::sim::network::Weather;
use support::sim::scenario::{state, storm};
use support::sim::work::Command;
use support::sim::world::World;

const TODAY: &str = env!("CARGO_PKG_VERSION");

/// A cluster with a network, and a container on each host. Its hosts then announce `program`.
fn cluster(seed: u64, program: &str) -> Result<World, String> {
    let hosts = 3 + seed as usize % 4;
    let mut world = World::new(hosts, seed);
    storm(&mut world)?;
    world.command(0, Command::Create(None, None));
    world.run(Duration::from_secs(3));
    (0..hosts).for_each(|host| attach(&mut world, host));
    expect_of_all(&mut world, "a container is missing", |machine| machine.endpoints().count() == hosts)?;

    world.network.weather = Weather { loss: 50, ..Weather::default() };
    (0..hosts).for_each(|host| install(&mut world, host, program));
    expect_of_all(&mut world, "a version is unknown", |machine| {
        machine.replica().members().all(|id| machine.release_of(&id) == Release::of(program))
    })?;
    Ok(world)
}

fn install(world: &mut World, host: usize, program: &str) {
    world.kill(host);
    world.hosts[host].program = program.to_owned();
    world.start(host);
}

fn attach(world: &mut World, host: usize) {
    let network = world.some_network(host).expect("the host knows the network");
    world.command(host, Command::Attach(network, None));
}

/// Runs until `holds` is true for all running members, and fails with `fault` if that takes too long.
fn expect_of_all(world: &mut World, fault: &str, holds: impl Fn(&ClusterState) -> bool) -> Result<(), String> {
    let holds_for_all = |world: &World| world.members().all(|(_, machine)| holds(machine));
    let reached = world.until(Duration::from_millis(100), Duration::from_secs(20), holds_for_all);
    reached.map(drop).ok_or_else(|| format!("{fault}: {}", state(world)))
}

/// Checks that the level rises with the last host, and falls when one host goes back.
pub(crate) fn host_by_host(seed: u64) -> Result<(), String> {
    let oldest = Release::OLDEST_SUPPORTED.to_string();
    let mut world = cluster(seed, &oldest)?;
    let hosts = world.hosts.len();

    for host in 0..hosts {
        attach(&mut world, host);
        world.run(Duration::from_secs(5));
        if world.members().any(|(_, machine)| machine.level() != Release::OLDEST_SUPPORTED) {
            return Err(format!("the level has risen with {host} of {hosts} hosts: {}", state(&world)));
        }
        install(&mut world, host, TODAY);
    }
    expect_of_all(&mut world, "the level has not risen", |machine| machine.level() == Release::of(TODAY))?;

    install(&mut world, 0, &oldest);
    expect_of_all(&mut world, "the level has not fallen", |machine| machine.level() == Release::OLDEST_SUPPORTED)?;
    expect_of_all(&mut world, "a container is missing", |machine| machine.endpoints().count() == 2 * hosts)
}

/// Checks that exactly the hosts that are still off count as too old, and that no container is lost.
pub(crate) fn all_stopped(seed: u64) -> Result<(), String> {
    let mut world = cluster(seed, "0.3.0")?;
    let hosts = world.hosts.len();
    // A host stores the entries of others with a delay.
    world.run(Duration::from_secs(3));
    (0..hosts).for_each(|host| world.kill(host));

    for host in 0..hosts {
        install(&mut world, host, TODAY);
        let still_off = hosts - host - 1;
        expect_of_all(&mut world, "other hosts are too old", |machine| machine.too_old().count() == still_off)?;
        world.run(Duration::from_secs(20));
    }
    expect_of_all(&mut world, "the level has not risen", |machine| machine.level() == Release::of(TODAY))?;
    expect_of_all(&mut world, "a container is missing", |machine| machine.endpoints().count() == hosts)
}
