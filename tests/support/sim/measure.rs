//! Measures delays and the load in a healthy network.

use std::time::Duration;

use vxmesh_controlplane::cluster::entry::EntryKey;
use vxmesh_controlplane::cluster::state::ClusterState;

use super::host::Load;
use super::scenario::storm;
use super::work::Command;
use super::world::World;

/// The precision of the figures.
const STEP: Duration = Duration::from_millis(10);
/// Longer than any measured time may be.
const LIMIT: Duration = Duration::from_secs(120);
/// The time for which the load is measured.
const IDLE: Duration = Duration::from_secs(60);

/// A cluster's figures.
pub struct Figures {
    pub hosts: usize,
    /// From the start, when all join at once, until all see each other.
    pub formed: Duration,
    /// From a host's death until the first other host notices.
    pub first: Vec<Duration>,
    /// From a host's death until the last other host notices.
    pub all: Vec<Duration>,
    /// From an endpoint's creation until another host knows the endpoint, for each host.
    pub known: Vec<Duration>,
    /// From the end of a partition until all tables are equal.
    pub healed: Vec<Duration>,
    /// The load of each node in each second without events: datagrams, their bytes, requests and
    /// responses, their bytes.
    pub load: [f64; 4],
}

impl Figures {
    /// The table's header.
    pub const HEAD: &str = "\
| hosts | all joined | failure first detected (median, p99) | detected by all (median, p99) | new endpoint known \
(median, p99 of all hosts) | converged after a partition (median, worst) | idle datagrams per host per second | bytes \
| requests and responses | bytes |
| ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |
";

    /// Returns the table's row for this cluster.
    pub fn row(&self) -> String {
        let pair = |times: &[Duration]| format!("{:.2} s, {:.2} s", seconds(times, 50), seconds(times, 99));
        let [datagrams, bytes, messages, message_bytes] = self.load;
        format!(
            "| {} | {:.1} s | {} | {} | {} | {} | {datagrams:.1} | {bytes:.0} | {messages:.2} | {message_bytes:.0} |",
            self.hosts,
            self.formed.as_secs_f64(),
            pair(&self.first),
            pair(&self.all),
            pair(&self.known),
            pair(&self.healed),
        )
    }
}

/// Returns the time in seconds that `percent` of the times do not exceed.
pub fn seconds(times: &[Duration], percent: usize) -> f64 {
    let mut sorted = times.to_vec();
    sorted.sort_unstable();
    let index = (sorted.len() * percent).div_ceil(100).saturating_sub(1);
    sorted.get(index).map_or(f64::NAN, Duration::as_secs_f64)
}

/// Measures a cluster: `times` endpoints and deaths, and a quarter as many partitions.
pub fn measure(hosts: usize, seed: u64, times: usize) -> Result<Figures, String> {
    let mut world = World::new(hosts, seed);
    let start = world.now;
    storm(&mut world)?;
    let formed = world.now - start;
    world.run(Duration::from_secs(30));
    let load = idle(&mut world);
    let known = endpoints(&mut world, times)?;
    let (first, all) = deaths(&mut world, times)?;
    let healed = partitions(&mut world, times)?;
    Ok(Figures { hosts, formed, first, all, known, healed, load })
}

fn idle(world: &mut World) -> [f64; 4] {
    world.hosts.iter_mut().for_each(|h| h.load = Load::default());
    world.run(IDLE);
    let each = |of: fn(&Load) -> u64| {
        let sum: u64 = world.hosts.iter().map(|h| of(&h.load)).sum();
        sum as f64 / world.hosts.len() as f64 / IDLE.as_secs_f64()
    };
    [each(|l| l.datagrams), each(|l| l.datagram_bytes), each(|l| l.messages), each(|l| l.message_bytes)]
}

/// Measures how fast gossip spreads a new endpoint, `times` times from a random host. Returns one delay for each
/// endpoint and each other host, until that host had the entry.
fn endpoints(world: &mut World, times: usize) -> Result<Vec<Duration>, String> {
    world.command(0, Command::Create(None, None));
    world.run(Duration::from_secs(10));

    let mut known = Vec::new();
    for _ in 0..times {
        let pause = world.dice.millis(0, 1000);
        world.run(pause);
        let host = world.dice.below(world.hosts.len());
        // The first endpoint may have to wait for a share of the addresses, so the second one is
        // measured.
        attach(world, host);
        let last = endpoints_of(world, host);
        attach(world, host);
        let Some(key) = endpoints_of(world, host).into_iter().find(|k| !last.contains(k)) else {
            return Err(format!("host {host} got no address"));
        };

        // Step the clock, and note one delay for each host that has got the entry in that step.
        let start = world.now;
        let mut waiting: Vec<usize> = (0..world.hosts.len()).filter(|h| *h != host).collect();
        while !waiting.is_empty() {
            if world.now > start + LIMIT {
                return Err(format!("{} hosts do not hear of an endpoint", waiting.len()));
            }
            world.run(STEP);
            let hosts = &world.hosts;
            let knows = |h: &usize| hosts[*h].machine().is_some_and(|m| m.replica().get(&key).is_some());
            let before = waiting.len();
            waiting.retain(|h| !knows(h));
            known.extend((waiting.len()..before).map(|_| world.now - start));
        }
    }
    Ok(known)
}

/// Attaches an endpoint, and waits for the end of the command.
fn attach(world: &mut World, host: usize) {
    if let Some(network) = world.some_network(host) {
        world.command(host, Command::Attach(network, None));
        while !world.jobs.is_idle() {
            world.run(Duration::from_millis(1));
        }
    }
}

fn endpoints_of(world: &World, host: usize) -> Vec<EntryKey> {
    let Some(machine) = world.hosts[host].machine() else { return Vec::new() };
    let me = machine.me();
    let own = machine.endpoints().filter(|(node, ..)| *node == me);
    own.map(|(node, network, id, _)| EntryKey::Endpoint(node, network, id)).collect()
}

fn deaths(world: &mut World, times: usize) -> Result<(Vec<Duration>, Vec<Duration>), String> {
    let (mut first, mut all) = (Vec::new(), Vec::new());
    for _ in 0..times {
        let pause = world.dice.millis(0, 2000);
        world.run(pause);
        let host = world.dice.below(world.hosts.len());
        let dead = world.hosts[host].id();
        world.kill(host);
        let up = move |m: &ClusterState| m.is_up(&dead);
        let some = |w: &World| w.members().any(|(_, m)| !up(m));
        let noticed = world.until(STEP, LIMIT, some).ok_or("nobody notices a dead node")?;
        let none = |w: &World| w.members().all(|(_, m)| !up(m));
        let rest = world.until(STEP, LIMIT, none).ok_or("some do not notice a dead node")?;
        first.push(noticed);
        all.push(noticed + rest);
        world.restart(host);
        let step = Duration::from_millis(100);
        let back = world.until(step, LIMIT, World::see_each_other);
        back.ok_or("a node that comes back is not seen by all")?;
        // Waits until no host doubts its own health any more.
        world.run(Duration::from_secs(20));
    }
    Ok((first, all))
}

fn partitions(world: &mut World, times: usize) -> Result<Vec<Duration>, String> {
    let mut healed = Vec::new();
    for _ in 0..times.div_ceil(4) {
        let hosts = world.hosts.len();
        world.network.islands = (0..hosts).map(|h| (h % 2) as u8).collect();
        world.run(Duration::from_secs(20));
        // Makes changes that the other half does not know.
        for host in [0, 1] {
            for _ in 0..5 {
                attach(world, host);
            }
        }
        world.run(Duration::from_secs(10));
        world.network.heal();
        let equal = world.until(STEP, LIMIT, World::agree);
        healed.push(equal.ok_or("tables stay different after a partition")?);
        let met = world.until(STEP, LIMIT, World::see_each_other);
        met.ok_or("halves do not find each other after a partition")?;
        world.run(Duration::from_secs(5));
    }
    Ok(healed)
}
