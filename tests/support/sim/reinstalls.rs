//! Hosts that join by their configuration are installed anew, also while they are cut off from the others.
//!
//! Hosts with one token must end in one cluster, or each must say that they have not. An empty cluster never stays
//! beside another, and the advice of `status` must leave one cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use vxmesh_controlplane::cluster::entry::NodeId;

use super::network::Weather;
use super::work::Command;
use super::world::{What, World};

const STEP: Duration = Duration::from_millis(250);
const LIMIT: Duration = Duration::from_secs(120);
/// Longer than a host remembers another cluster without a contact.
const LASTING: Duration = Duration::from_secs(35);

/// Checks for one seed that hosts with the same `join` list and token end as one cluster, with its network, after the
/// first ones were installed anew. Returns whether they were in several clusters, until their user followed the advice.
pub fn run(seed: u64) -> Result<bool, String> {
    let hosts = 4 + seed as usize % 3;
    let mut world = World::new(hosts, seed);

    // The `join` list has one name of one host, three such names, or one name with the addresses of three hosts.
    let list = match seed % 4 {
        0 | 1 => vec![vec![0]],
        2 => vec![vec![0], vec![1], vec![2]],
        _ => vec![vec![0, 1, 2]],
    };
    world.configure_fleet(&list);
    world.network.weather = Weather { loss: 50, ..Weather::default() };
    for host in 0..hosts {
        world.start_waiting(host);
    }
    wait(&mut world, "no cluster forms", is_one_cluster)?;
    world.command(0, Command::Create(None, None));
    wait(&mut world, "the network is not known", |w| w.jobs.is_idle() && w.agree())?;

    // The hosts must form one cluster again, or all report the split and go on doing so.
    reinstall(&mut world, seed)?;
    wait(&mut world, "the hosts are in several clusters, and not all say so", is_settled)?;
    world.run(LASTING);
    wait(&mut world, "the hosts have stopped saying that they are in several clusters", is_settled)?;

    let is_split = !is_one_cluster(&world);
    if is_split {
        follow_advice(&mut world);
    }
    let is_healed = |w: &World| is_one_cluster(w) && (0..hosts).all(|host| !says_split(w, host));
    wait(&mut world, "the advice does not heal", is_healed)?;
    match world.members().all(|(_, machine)| machine.networks().count() == 1) {
        true => Ok(is_split),
        false => Err("the first cluster's network is lost".to_owned()),
    }
}

/// Installs the first host anew, and in half of the runs the second too. In three runs of four they start cut off from
/// the others, and so may found a cluster of their own.
fn reinstall(world: &mut World, seed: u64) -> Result<(), String> {
    let reinstalled = 0..1 + (seed as usize / 4) % 2;
    let is_cut_off = !seed.is_multiple_of(4);

    // Sometimes remove the first host's old node beforehand. Nobody calls a removed node, so only the configured list
    // of hosts then leads to the new one.
    if world.dice.chance(500) {
        let old = world.hosts[0].id();
        world.become_another(0);
        wait(world, "the first host is not missed", World::see_each_other)?;
        world.remove_dead(2);
        world.until(STEP, Duration::from_secs(20), |w| w.truth.removed.contains(&old));
    }

    if is_cut_off {
        world.network.islands = vec![1; reinstalled.len()];
    }
    for host in reinstalled {
        world.become_another(host);
        world.start_waiting(host);
    }
    if is_cut_off {
        world.run(Duration::from_secs(15));
        if world.hosts[0].joined && world.dice.chance(500) {
            world.command(0, Command::Create(None, None));
        }
        world.network.islands.clear();
    }
    Ok(())
}

/// The hosts outside the last host's cluster leave theirs, and join that one.
fn follow_advice(world: &mut World) {
    let kept = founder(world, world.hosts.len() - 1);
    let given_up: Vec<usize> = (0..world.hosts.len()).filter(|host| founder(world, *host) != kept).collect();
    for host in given_up {
        world.become_another(host);
        world.start(host);
        world.after(host, Duration::from_secs(1), What::Join);
    }
}

/// The founder of a host's cluster. `None` if the host is in none.
fn founder(world: &World, host: usize) -> Option<NodeId> {
    let machine = world.hosts[host].machine().filter(|_| world.hosts[host].joined)?;
    machine.replica().admission(machine.me()).last()
}

fn clusters(world: &World) -> BTreeMap<Option<NodeId>, Vec<usize>> {
    let mut clusters: BTreeMap<_, Vec<usize>> = BTreeMap::new();
    for host in 0..world.hosts.len() {
        clusters.entry(founder(world, host)).or_default().push(host);
    }
    clusters
}

fn is_one_cluster(world: &World) -> bool {
    world.hosts.iter().all(|host| host.joined) && world.agree() && world.see_each_other()
}

fn says_split(world: &World, host: usize) -> bool {
    let h = &world.hosts[host];
    h.machine().is_some_and(|machine| !machine.hosts_of_other_clusters(h.clock(world.now)).is_empty())
}

fn is_settled(world: &World) -> bool {
    let has_something_to_lose = |host: usize| {
        let machine = world.hosts[host].machine().filter(|_| world.hosts[host].joined);
        machine.is_some_and(|m| m.replica().others().next().is_some() || m.networks().next().is_some())
    };
    let all_say_so = (0..world.hosts.len()).all(|host| has_something_to_lose(host) && says_split(world, host));
    is_one_cluster(world) || all_say_so && clusters(world).len() > 1
}

/// The world's truth is that of one cluster, and two own the same ranges. So its violations do not count here.
fn wait(world: &mut World, failure: &str, done: impl FnMut(&World) -> bool) -> Result<(), String> {
    if world.until(STEP, LIMIT, done).is_some() {
        return Ok(());
    }
    let silent: Vec<usize> = (0..world.hosts.len()).filter(|host| !says_split(world, *host)).collect();
    Err(format!("{failure}: the clusters are {:?}, and {silent:?} know of no other", clusters(world).values()))
}
