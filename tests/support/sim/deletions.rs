//! Hosts whose containers live for a moment, while one host is away.

use std::time::Duration;

use vxmesh_controlplane::cluster::state::ClusterState;

use super::network::Weather;
use super::scenario::{self, Size, state};
use super::work::Command;
use super::world::World;

const HOSTS: usize = 4;
/// The host that is away.
const AWAY: usize = HOSTS - 1;
/// The containers that a host starts and ends at a time.
const BATCH: usize = 10;

/// Each host but one deletes `deletions` endpoints at 10 % loss, among them some that the host which is away knows.
/// Their tombstones must go, nothing may come back with that host, and no live endpoint may be missing anywhere. Random
/// work and faults follow.
pub fn many_deletions(seed: u64, deletions: usize) -> Result<(), String> {
    // All hosts join at once (`storm`), and attach endpoints to one network.
    let mut world = World::new(HOSTS, seed);
    scenario::storm(&mut world)?;
    world.command(0, Command::Create(None, None));
    world.run(Duration::from_secs(2));
    (0..HOSTS).try_for_each(|host| attach(&mut world, host))?;
    world.run(Duration::from_secs(5));

    // The others attach and detach while one host is away. The underlay's faults are per thousand datagrams.
    world.kill(AWAY);
    world.network.weather = Weather { loss: 100, duplicates: 50, spikes: 20, ..Weather::default() };
    for _ in 0..deletions.div_ceil(BATCH) {
        for host in 0..AWAY {
            attach(&mut world, host)?;
            (0..BATCH).try_for_each(|_| world.detach(host).map(drop).ok_or("nothing to detach"))?;
        }
    }
    world.run(Duration::from_secs(30));

    let tombstones = |m: &ClusterState| m.replica().entries().filter(|entry| entry.body.is_none()).count();
    let most = world.members().map(|(_, machine)| tombstones(machine)).max().unwrap_or(0);
    if most > AWAY * BATCH {
        return Err(format!("a host keeps {most} tombstones: {}", state(&world)));
    }

    // End all faults, which brings that host back, and check each host's entries.
    let size = Size { hosts: HOSTS, trouble: Duration::from_secs(10), rounds: 1 };
    scenario::recover(&mut world, size)?;
    scenario::rest(&mut world)?;

    scenario::trouble(&mut world, size.trouble)?;
    scenario::recover(&mut world, size)?;
    scenario::rest(&mut world)
}

fn attach(world: &mut World, host: usize) -> Result<(), String> {
    let network = world.some_network(host).ok_or("there is no network")?;
    (0..BATCH).for_each(|_| world.command(host, Command::Attach(network, None)));
    let done = world.until(Duration::from_millis(100), Duration::from_secs(60), |world| world.jobs.is_idle());
    done.map(drop).ok_or_else(|| format!("attaches do not end: {}", state(world)))
}
