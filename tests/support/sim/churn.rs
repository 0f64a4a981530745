//! Fleets whose hosts come and go, as with autoscaling and spot machines.

use std::time::Duration;

use vxmesh_controlplane::cluster::allocate::CLUSTER_RESOURCES;
use vxmesh_controlplane::cluster::entry::{EntryKey, IpamResource};
use vxmesh_controlplane::cluster::owned::{OwnedRanges, RangeSet};
use vxmesh_controlplane::cluster::state::ClusterState;
use vxmesh_controlplane::tables::Id;

use super::scenario::{state, storm};
use super::work::Command;
use super::world::World;

/// The time between two replacements in which nothing happens. Another host is off for each such pause.
const REPLACEMENT_PAUSE: Duration = Duration::from_secs(170);
/// Longer than a host is off, and so long that two dead hosts often wait for their removal together.
const FORGET_AFTER: Duration = Duration::from_secs(240);
const STEP: Duration = Duration::from_millis(100);
const LIMIT: Duration = Duration::from_secs(120);
/// Costs are the highest of this many replacements, because the history is cut in steps.
const SAMPLES: usize = 10;
/// Addresses of dead hosts wait while another dead host is still a member, but not for this many replacements.
const MAX_ADDRESS_WAIT: usize = 60;

/// What a fleet costs after some replacements.
#[derive(Clone, Copy, Debug, Default)]
pub struct Costs {
    pub replacements: usize,
    /// The answer to a join.
    pub join_bytes: usize,
    /// The entries of the host that has most, and their encoded size.
    pub entries: usize,
    pub entry_bytes: usize,
    /// The most replacements in a row so far after which addresses had no owner.
    pub address_wait: usize,
}

impl Costs {
    /// Fails if a cost is more than 1.5 times the earlier one.
    pub fn check_against(&self, earlier: &Costs) -> Result<(), String> {
        let sizes = |c: &Costs| [c.join_bytes, c.entries, c.entry_bytes];
        match sizes(self).into_iter().zip(sizes(earlier)).all(|(late, early)| 2 * late <= 3 * early) {
            true => Ok(()),
            false => Err(format!("the costs have grown by replacement {}: {earlier:?}, {self:?}", self.replacements)),
        }
    }
}

/// Replaces one host every three minutes, half of them without `cluster leave`, while another is always off. Each new
/// host attaches a container. No user removes a node or recovers the cluster. Returns the sizes of the state and of a
/// join after each number of replacements in `marks`.
pub fn replacements(seed: u64, hosts: usize, marks: &[usize]) -> Result<Vec<Costs>, String> {
    let (mut world, network) = fleet(seed, hosts, "10.70.0.0/20")?;
    (0..hosts).try_for_each(|host| world.succeed(host, Command::Attach(network, None)))?;
    let mut off = hosts - 1;
    world.kill(off);
    world.wait("the host that is off is not missed", World::see_each_other)?;

    let (mut costs, mut waited, mut all) = (Costs::default(), 0, Vec::new());
    for number in 1..=marks.iter().copied().max().unwrap_or(0) {
        let at = |why: String| format!("replacement {number}: {why}");

        // Let minutes pass, and let `forget-after` remove the nodes that have been absent for too long.
        world.pause_and_forget();

        // Another host takes its turn at being off.
        let back = std::mem::replace(&mut off, world.any_member());
        world.kill(off);
        world.restart(back);
        world.wait("the host that was off is not back", World::see_each_other).map_err(at)?;

        // Count for how many replacements in a row some addresses have had no owner.
        waited = if world.ownerless().is_some() { waited + 1 } else { 0 };
        if waited > MAX_ADDRESS_WAIT {
            return Err(at(format!("addresses do not come back: {}", state(&world))));
        }
        costs.address_wait = costs.address_wait.max(waited);

        let (host, leaves) = (world.any_member(), world.dice.chance(500));
        world.replace(host, leaves, network).map_err(at)?;

        // The costs at a mark are the highest of the last `SAMPLES` replacements up to it.
        if marks.iter().any(|mark| (number..number + SAMPLES).contains(mark)) {
            costs.join_bytes = costs.join_bytes.max(world.hosts[host].join_bytes);
            for (_, machine) in world.members() {
                let sizes = machine.replica().entries().map(|e| postcard::serialized_size(e).unwrap_or(0));
                costs.entry_bytes = costs.entry_bytes.max(sizes.sum());
                costs.entries = costs.entries.max(machine.replica().entries().count());
            }
        }
        if marks.contains(&number) {
            all.push(Costs { replacements: number, ..costs });
            costs = Costs { address_wait: costs.address_wait, ..Costs::default() };
        }
    }

    // With all hosts back, the cluster must heal by itself.
    world.restart(off);
    world.wait("the last host that was off is not back", World::see_each_other)?;
    (0..3).for_each(|_| world.pause_and_forget());
    let whole = |w: &World| w.agree() && w.dead_member().is_none() && w.ownerless().is_none();
    world.wait("dead hosts stay, tables differ, or addresses are lost", whole)?;
    Ok(all)
}

/// One host is off for good, and nobody removes it. The founder leaves, and then more hosts than a small network has
/// addresses. No address, subnet or VNI is lost.
pub fn departures_beside_a_dead_host(seed: u64) -> Result<(), String> {
    let (mut world, network) = fleet(seed, 5, "10.70.0.0/28")?;

    // Spare ranges that are on their way to a host when it dies have no owner until it returns or is removed.
    let has_vnis = |m: &ClusterState| m.replica().get(&EntryKey::OwnedRanges(m.me(), IpamResource::Vni)).is_some();
    world.wait("a host has no spare VNIs", |w| w.agree() && w.members().all(|(_, m)| has_vnis(m)))?;

    world.kill(4);
    world.wait("the dead host is not missed", World::see_each_other)?;
    for host in (0..4).cycle().take(16) {
        world.replace(host, true, network)?;
        world.wait("the tables differ", World::agree)?;
        if let Some(lost) = world.ownerless() {
            return Err(format!("{lost}, after host {host} has left"));
        }
    }
    world.succeed(0, Command::Create(None, None))
}

/// A cluster whose first host has created a network.
fn fleet(seed: u64, hosts: usize, subnet: &str) -> Result<(World, Id), String> {
    let mut world = World::new(hosts, seed);
    storm(&mut world)?;
    world.succeed(0, Command::Create(None, subnet.parse().ok()))?;
    world.wait("not all vote", |w| w.agree() && w.members().all(|(_, m)| m.voters().len() == hosts.min(7)))?;
    let network = world.some_network(0).ok_or("there is no network")?;
    Ok((world, network))
}

impl World {
    /// Names numbers that no member owns or transfers, by each member's own entries.
    pub fn ownerless(&self) -> Option<String> {
        let (_, machine) = self.members().next()?;
        let mut resources = CLUSTER_RESOURCES.to_vec();
        for network in machine.networks() {
            let pools = network.pools.iter().enumerate();
            resources.extend(pools.map(|(i, pool)| (IpamResource::Pool(network.id, i as u8), pool.net.into())));
        }
        resources.into_iter().find_map(|(resource, extent)| {
            let mut rest = RangeSet::from(extent);
            for id in machine.replica().members() {
                let own = self.members().map(|(_, m)| m).find(|m| m.me() == id).unwrap_or(machine);
                let owned: Option<&OwnedRanges> = own.replica().content(&EntryKey::OwnedRanges(id, resource));
                let held = owned.into_iter().flat_map(|o| o.ranges.iter().chain(o.given.iter().map(|g| g.range)));
                rest = rest.subtract(&held.collect());
            }
            (!rest.is_empty()).then(|| format!("{} of {resource:?} have no owner", rest.count()))
        })
    }

    fn wait(&mut self, failure: &str, done: impl FnMut(&World) -> bool) -> Result<(), String> {
        let time = self.until(STEP, LIMIT, done);
        match self.truth.violations.first() {
            Some(violation) => Err(violation.clone()),
            None => time.map(drop).ok_or_else(|| {
                let ballots = self.members().next().map(|(_, machine)| {
                    let ballot = |id| (id, machine.replica().node(&id).map(|node| &node.vote));
                    machine.voters().into_iter().map(ballot).collect::<Vec<_>>()
                });
                format!("{failure}; the voters and their ballots are {ballots:?}, {}", state(self))
            }),
        }
    }

    fn succeed(&mut self, host: usize, command: Command) -> Result<(), String> {
        self.command(host, command);
        self.wait("a command does not end", |w| w.jobs.is_idle())?;
        match self.jobs.refused {
            0 => Ok(()),
            _ => Err(format!("host {host} refuses a command: {}", state(self))),
        }
    }

    fn any_member(&mut self) -> usize {
        let running: Vec<usize> = self.members().map(|(host, _)| host).collect();
        self.dice.pick(&running).unwrap_or(0)
    }

    /// Lets minutes pass, and then does what `forget-after` does. All hosts are stopped meanwhile: their idle probes
    /// would take most of the run's time.
    fn pause_and_forget(&mut self) {
        let end = self.now + REPLACEMENT_PAUSE;
        self.hosts.iter_mut().for_each(|host| host.asleep = end);
        self.run(REPLACEMENT_PAUSE + STEP);
        let mut turns: Vec<_> = self.members().map(|(host, machine)| (ClusterState::me(machine), host)).collect();
        turns.sort_unstable();
        for (_, host) in turns {
            self.with(host, |machine, clock| machine.remove_absent(clock, FORGET_AFTER));
            self.run(STEP);
        }
    }

    /// Replaces a host by a new one, which attaches a container.
    fn replace(&mut self, host: usize, leaves: bool, network: Id) -> Result<(), String> {
        let old = self.hosts[host].id();
        if leaves {
            while self.detach(host).is_some() {}
            self.leave(host);
        } else {
            self.restart_cluster_state(host);
        }
        let is_ready = |w: &World| {
            let knows = |m: &ClusterState| m.me() != old && m.networks().next().is_some();
            w.hosts[host].joined && w.hosts[host].machine().is_some_and(knows) && w.see_each_other()
        };
        self.wait("the host has not left, or the new one has not joined", is_ready)?;
        self.succeed(host, Command::Attach(network, None))
    }
}
