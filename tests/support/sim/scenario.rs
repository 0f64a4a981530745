//! A whole run of one seed: all hosts join at once, work goes on during faults, all faults end, and
//! the hosts must agree again.

use std::collections::BTreeSet;
use std::time::Duration;

use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::node;
use vxmesh_controlplane::tables::Id;
use vxmesh_datapath::core::Now;

use super::host::Host;
use super::network::{Dice, Weather};
use super::services::services;
use super::work::Command;
use super::world::{What, World};

/// The results of a run, to compare runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// A hash of all messages, with their times and senders.
    pub trace: u64,
    /// The time until all tables were equal, after each end of the faults.
    pub equal: Vec<Duration>,
    /// The numbers of successful and of refused commands.
    pub done: u64,
    pub refused: u64,
    /// The number of requests for shares.
    pub shares: u64,
}

/// How large a run is.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    pub hosts: usize,
    /// The duration of the faults in each round.
    pub trouble: Duration,
    pub rounds: usize,
}

impl Size {
    /// Returns a small size that the seed chooses.
    pub fn small(seed: u64) -> Size {
        let hosts = 3 + Dice::new(!seed).below(5);
        Size { hosts, trouble: Duration::from_secs(20), rounds: 2 }
    }

    /// The time within which tables must be equal after the end of all faults.
    fn patience(&self) -> Duration {
        Duration::from_secs(if self.hosts <= 7 { 10 } else { 30 })
    }
}

/// Runs a seed. The error tells what went wrong.
pub fn run(seed: u64, size: Size) -> Result<Outcome, String> {
    let mut world = World::new(size.hosts, seed);
    storm(&mut world)?;
    let mut equal = Vec::new();
    for _ in 0..size.rounds {
        trouble(&mut world, size.trouble)?;
        equal.push(recover(&mut world, size)?);
    }
    rest(&mut world)?;
    Ok(Outcome {
        trace: world.trace(),
        equal,
        done: world.jobs.done,
        refused: world.jobs.refused,
        shares: world.jobs.shares,
    })
}

/// Lets all hosts join at once, each through a random member.
pub fn storm(world: &mut World) -> Result<(), String> {
    for host in 1..world.hosts.len() {
        let delay = world.dice.millis(0, 300);
        world.after(host, delay, What::Join);
    }
    let all = |w: &World| w.hosts.iter().all(|h| h.joined) && w.agree() && w.see_each_other();
    world
        .until(Duration::from_millis(100), Duration::from_secs(120), all)
        .map(|_| ())
        .ok_or_else(|| format!("not all have joined and met after two minutes: {}", state(world)))
}

pub(super) fn trouble(world: &mut World, time: Duration) -> Result<(), String> {
    let end = world.now + time;
    world.draw_weather();
    let fragile = world.dice.below(300) as u32;
    // Larger clusters get more work.
    let busy = 50 + 250 / world.hosts.len() as u64;
    while world.now < end {
        let pause = world.dice.millis(10, busy);
        world.run(pause);
        if world.dice.chance(fragile) {
            world.fail_at_random();
        } else {
            world.work_at_random();
        }
        check(world)?;
    }
    Ok(())
}

fn check(world: &World) -> Result<(), String> {
    match world.truth.violations.first() {
        Some(first) => Err(first.clone()),
        None => Ok(()),
    }
}

/// Ends all faults, checks that the tables become equal and all hosts see each other, and removes the dead nodes.
/// Returns how long the tables took to agree after the last command had ended.
pub(super) fn recover(world: &mut World, size: Size) -> Result<Duration, String> {
    world.heal();
    let step = Duration::from_millis(100);

    // Wait until all commands have ended and all hosts are members. Removed hosts join again as new nodes.
    let quiet = |w: &World| {
        let settled = |h: &Host| h.joined && h.commands == 0 && !w.truth.removed.contains(&h.id());
        w.leaving.is_empty() && w.jobs.is_idle() && w.hosts.iter().all(settled)
    };
    let limit = Duration::from_secs(90);
    let end = world.now + limit;
    while !quiet(world) {
        if world.now > end {
            return Err(format!("commands do not end, or hosts cannot join: {}", state(world)));
        }
        world.run(step);
        check(world)?;
        world.replace_removed();
    }

    let equal = world.until(step, size.patience(), World::agree);
    check(world)?;
    let Some(equal) = equal else {
        return Err(format!("tables differ after {:?}: {}", size.patience(), state(world)));
    };

    // A host that doubts its own health takes up to nine times as long to declare others dead.
    let patience = Duration::from_secs(60);
    if world.until(step, patience, World::see_each_other).is_none() {
        return Err(format!("not all see each other: {}", state(world)));
    }

    // Dead nodes must be removed, or their ranges would be missing from now on. Wait first: the host that removes them
    // may have started a moment ago, and must learn which nodes answer.
    world.run(Duration::from_secs(10));
    // An earlier removal may still be under way, and refuse the first command.
    for _ in 0..2 {
        world.remove_dead(0);
        world.until(step, Duration::from_secs(20), |world| world.dead_member().is_none());
    }
    check(world)?;

    // If no vote could remove them, fall back on `vxmesh cluster recover`.
    if world.dead_member().is_some() {
        world.recover_cluster();
        check(world)?;
    }
    if let Some(dead) = world.dead_member() {
        return Err(format!("{dead:?} is dead, and cannot be removed: {}", state(world)));
    }
    Ok(equal)
}

/// Lets the cluster idle, and then checks that the faults have left nothing behind: no tables that differ, no bad path,
/// no addresses without an owner, and no hanging calls.
pub(super) fn rest(world: &mut World) -> Result<(), String> {
    world.run(Duration::from_secs(20));
    if !world.agree() {
        return Err(format!("tables differ after a rest: {}", state(world)));
    }
    for host in 0..world.hosts.len() {
        let clock = world.hosts[host].clock(world.now);
        if world.hosts[host].node.as_mut().is_some_and(|node| tables_differ(node, clock)) {
            return Err(format!("the tables of host {host} do not follow: {}", state(world)));
        }
    }

    // Compare each member's entries with the simulator's own record of what exists.
    let hosts: Vec<usize> = world.members().map(|(i, _)| i).collect();
    let nodes: BTreeSet<NodeId> = world.members().map(|(_, machine)| machine.me()).collect();
    for host in hosts {
        if let Some(machine) = world.hosts[host].machine() {
            world.truth.check_live_endpoints(host, machine, &nodes);
            world.truth.check_deleted(host, machine);
            world.truth.check_vips(host, machine);
        }
    }

    for (host, machine) in world.members() {
        let mut paths = machine.data_peers().filter(|id| nodes.contains(id)).filter_map(|id| machine.data_path(&id));
        if let Some(path) = paths.find(|path| !path.is_usable() || path.is_slow) {
            return Err(format!("without a fault, host {host} has the path {path:?}: {}", state(world)));
        }
    }

    if let Some(lost) = world.ownerless() {
        return Err(format!("free addresses do not come back, {lost}: {}", state(world)));
    }

    // A host at rest compares tables every 5 s, and each of its calls must end.
    let hanging = world.hosts.iter().map(|h| h.calls).max().unwrap_or(0);
    if hanging > 4 {
        return Err(format!("a host at rest has {hanging} calls under way: {}", state(world)));
    }
    check(world)
}

/// Returns whether a host's tables have other networks, services or endpoints than the cluster's entries, while
/// all members answer. A record is its entry with concurrent edits, so it is compared with one that is built anew.
fn tables_differ(node: &mut node::NodeState, clock: Now) -> bool {
    let (tables, machine) = (&node.tables, &node.machine);
    if machine.removed_by().is_some() {
        return false; // a removed host shows nobody else's endpoints
    }
    let endpoints: BTreeSet<Id> = machine.endpoints().map(|(_, _, id, _)| id).collect();
    let has_all = tables.networks().map(|n| n.id).eq(machine.networks().map(|n| n.id))
        && tables.services().map(|s| s.id).eq(services(machine).map(|s| s.id))
        && tables.endpoints().map(|e| &e.id).eq(&endpoints);
    let records = |node: &node::NodeState| {
        (Vec::from_iter(node.tables.networks().cloned()), Vec::from_iter(node.tables.services().cloned()))
    };
    let followed = records(node);
    node.rebuild_tables(clock);
    !has_all || followed != records(node)
}

/// Runs a cluster at 5 % loss, in which one member handles its input seconds late. No healthy
/// member may declare another healthy one dead.
pub fn slow_member(seed: u64, hosts: usize, time: Duration) -> Result<(), String> {
    let mut world = World::new(hosts, seed);
    storm(&mut world)?;
    let slow = hosts - 1;
    world.network.weather = Weather { loss: 50, ..Weather::default() };
    world.hosts[slow].lag = Duration::from_secs(4);
    let end = world.now + time;
    while world.now < end {
        world.run(Duration::from_millis(50));
        let healthy =
            |w: &World| -> Vec<NodeId> { w.members().filter(|(i, _)| *i != slow).map(|(_, m)| m.me()).collect() };
        let ids = healthy(&world);
        for (i, machine) in world.members().filter(|(i, _)| *i != slow) {
            if let Some(dead) = ids.iter().find(|id| **id != machine.me() && !machine.is_up(id)) {
                return Err(format!("host {i} takes {dead:?} for dead at {:?}", world.now));
            }
        }
    }
    Ok(())
}

/// Starts hosts at once with copies of one member's disk, beside that member or after its end. All
/// must become different nodes, and give no address twice. Odd seeds have round trips of up to a second.
pub fn copies(seed: u64) -> Result<(), String> {
    const ORIGINAL: usize = 1;
    let copies = 4..9;
    let mut world = World::new(copies.end, seed);
    storm(&mut world)?;
    world.command(0, Command::Create(None, None));
    world.run(Duration::from_secs(5));
    let network = world.some_network(ORIGINAL).ok_or("there is no network")?;
    // The original owns addresses, and the copies believe that they own the same ones.
    world.command(ORIGINAL, Command::Attach(network, None));
    world.run(Duration::from_secs(5));

    // Start the copies on a bad network, and wait until each is sure to be the only one with its identity.
    world.network.weather = Weather { loss: 50, ..Weather::default() };
    if seed % 2 == 1 {
        world.network.queue = world.dice.millis(0, 500);
    }
    if world.dice.chance(500) {
        world.kill(ORIGINAL);
    }
    copies.clone().for_each(|host| world.start_copy(ORIGINAL, host));
    let sole = |h: &Host| h.machine().is_some_and(|m| m.check_not_cloned().is_ok());
    let decided = |w: &World| w.hosts[copies.clone()].iter().all(sole);
    if world.until(Duration::from_millis(10), Duration::from_secs(60), decided).is_none() {
        return Err(format!("not all copies know who they are: {}", state(&world)));
    }
    for host in copies {
        if !world.hosts[host].joined {
            world.hosts[host].joined = true;
            world.started(host);
        }
    }

    let running: Vec<usize> = world.members().map(|(host, _)| host).collect();
    let ids: BTreeSet<NodeId> = world.members().map(|(_, machine)| machine.me()).collect();
    if ids.len() != running.len() {
        return Err(format!("several hosts are one node: {}", state(&world)));
    }

    // Let all hosts allocate, so that `check` would find an address that was given twice.
    for host in running.iter().cycle().take(10 * running.len()) {
        world.command(*host, Command::Attach(network, None));
    }
    world.run(Duration::from_secs(20));
    check(&world)
}

/// Describes all hosts, for the message of a failed run.
pub fn state(world: &World) -> String {
    let hosts = world.hosts.iter().enumerate().map(|(i, h)| match h.machine() {
        None => format!("{i}: down"),
        Some(m) => format!(
            "{i}: {:?} {} {:?} entries={} members={} up={} health={} key={} calls={} commands={}",
            m.me(),
            if h.joined { "joined" } else { "alone" },
            m.counters(),
            m.replica().entries().count(),
            m.replica().members().count(),
            m.up().len(),
            m.health(),
            m.key_number(),
            h.calls,
            h.commands,
        ),
    });
    let hosts: Vec<String> = hosts.collect();
    format!("at {:?}, {} leaving, {} jobs\n  {}", world.now, world.leaving.len(), world.jobs.len(), hosts.join("\n  "))
}
