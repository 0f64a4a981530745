//! One or two public members, and two hidden ones: a home server and a laptop. The laptop sleeps, servers get new
//! addresses, and any member is lost and replaced. The user does only what `status` advises. That must lead to a
//! healthy cluster, in which no surviving host has lost its membership or an endpoint.

use std::net::IpAddr;
use std::time::Duration;

use vxmesh_controlplane::cluster::entry::{IpamResource, NodeId};
use vxmesh_controlplane::cluster::rpc::{RpcRequest, RpcResponse};
use vxmesh_controlplane::cluster::state::{ClusterState, RemovalAdvice};
use vxmesh_controlplane::tables::Id;

use super::scenario::{rest, state, storm};
use super::work::Command;
use super::world::{What, World};

/// The public hosts come before these two, which are the last.
const HIDDEN_HOSTS: usize = 2;
const EVENTS_PER_RUN: usize = 4;
/// How long the user waits before each look at `status`: time to find a host dead, and to end a removal.
const USER_PATIENCE: Duration = Duration::from_secs(12);
const MAX_LOOKS: usize = 12;

/// Checks for one seed that a small cluster heals each time that a host is lost or a server changes its address, also
/// while the laptop sleeps. The error tells what went wrong.
pub fn run(seed: u64) -> Result<(), String> {
    let (servers, is_intermittent, has_direct_paths) = (1 + seed as usize % 2, seed & 2 != 0, seed & 4 != 0);
    let mut world = start(seed, servers, is_intermittent, has_direct_paths)?;
    let network = first_containers(&mut world)?;
    let laptop = world.hosts.len() - 1;

    for _ in 0..EVENTS_PER_RUN {
        let sleeps = world.dice.chance(500);
        if sleeps {
            world.cut_off(laptop);
        }

        let host = world.dice.below(world.hosts.len());
        match world.dice.chance(400) {
            true => world.readdress(host % servers),
            false => world.destroy(host),
        }
        if sleeps {
            (0..4).for_each(|_| world.follow_advice(Some(laptop)));
            world.network.islands.clear();
        }

        // The cluster must heal, and each host must be able to attach a container again.
        await_health(&mut world)?;
        (0..world.hosts.len()).for_each(|host| world.command(host, Command::Attach(network, None)));
        rest(&mut world)?;
        check_commands(&world)?;
    }
    Ok(())
}

/// The only server is lost, and the user wants no other. Both hidden hosts must end with the same decision.
pub fn recovery_without_a_relay(seed: u64) -> Result<(), String> {
    let mut world = start(seed, 1, false, true)?;
    first_containers(&mut world)?;
    world.become_another(0);
    world.run(USER_PATIENCE);
    for host in [1, 2] {
        world.recover_on(host)?;
        // By then, ordinary gossip has ended.
        world.run(USER_PATIENCE);
    }
    let removal = |host: usize| world.machine(host).replica().latest_removal();
    if removal(1).is_none() || removal(1) != removal(2) {
        return Err(format!("the hosts have not made one recovery: {}", state(&world)));
    }
    world.start(0);
    await_health(&mut world)?;
    rest(&mut world)
}

fn start(seed: u64, servers: usize, is_intermittent: bool, has_direct_paths: bool) -> Result<World, String> {
    let mut world = World::new(servers + HIDDEN_HOSTS, seed);
    world.network.has_direct_paths = has_direct_paths;
    world.hosts[servers..].iter_mut().for_each(|host| host.is_hidden = true);
    world.hosts[servers + 1].profile.intermittent = is_intermittent;
    world.restart_all();
    storm(&mut world)?;
    world.run(USER_PATIENCE);
    let voters = world.machine(0).voters();
    match world.hosts.iter().all(|host| voters.contains(&host.id()) != host.profile.intermittent) {
        true => Ok(world),
        false => Err(format!("the voters are {voters:?}: {}", state(&world))),
    }
}

/// Any host creates a network, and is away when the others start their first containers.
fn first_containers(world: &mut World) -> Result<Id, String> {
    let creator = world.dice.below(world.hosts.len());
    world.command(creator, Command::Create(None, None));
    world.run(Duration::from_secs(5));
    let network = world.some_network(creator).ok_or("there is no network")?;
    let owners = world.machine(0).owned_ranges(IpamResource::Pool(network, 0));
    for (host, owned) in owners.filter_map(|(id, owned)| Some((world.hosts.iter().find(|h| h.id() == id)?, owned))) {
        // Three addresses of the creator's are reserved.
        let limit = 3 + if host.profile.intermittent { 24 } else { 48 };
        if host.is_hidden && owned.ranges.count() > limit {
            return Err(format!("a hidden host keeps {} addresses", owned.ranges.count()));
        }
    }
    world.cut_off(creator);
    world.run(USER_PATIENCE);
    (0..world.hosts.len()).for_each(|host| world.command(host, Command::Attach(network, None)));
    world.run(Duration::from_secs(1));
    world.network.islands.clear();
    check_commands(world)?;
    await_health(world).map(|()| network)
}

fn check_commands(world: &World) -> Result<(), String> {
    match world.jobs.repeated + world.jobs.refused {
        0 => Ok(()),
        _ => Err(format!("a host could not attach a container: {}", state(world))),
    }
}

fn await_health(world: &mut World) -> Result<(), String> {
    for _ in 0..MAX_LOOKS {
        world.follow_advice(None);
        if let Some(host) = world.hosts.iter().position(|host| world.truth.removed.contains(&host.id())) {
            return Err(format!("the advice has removed host {host}, which runs: {}", state(world)));
        }
        let is_complete =
            |(_, machine): (usize, &ClusterState)| machine.replica().members().count() == world.hosts.len();
        let have_joined = world.hosts.iter().all(|host| host.joined);
        if have_joined && world.members().all(is_complete) && world.see_each_other() && world.agree() {
            return Ok(());
        }
    }
    Err(format!("the advice does not lead to a healthy cluster: {}", state(world)))
}

impl World {
    fn machine(&self, host: usize) -> &ClusterState {
        self.hosts[host].machine().expect("the host runs")
    }

    fn cut_off(&mut self, host: usize) {
        self.network.islands = (0..self.hosts.len()).map(|other| u8::from(other == host)).collect();
    }

    /// Restarts a public host at an address that it has not had before.
    fn readdress(&mut self, host: usize) {
        self.kill(host);
        if let IpAddr::V4(ip) = self.hosts[host].address.ip() {
            let [a, b, c, d] = ip.octets();
            self.hosts[host].address.set_ip([a, b + 1, c, d].into());
        }
        self.start(host);
    }

    /// Destroys a host. Its successor has the same name, and joins by itself unless it is the only public one.
    fn destroy(&mut self, host: usize) {
        self.become_another(host);
        match self.hosts[host].is_hidden {
            true => self.start(host),
            false => self.readdress(host),
        }
        if self.members().any(|(other, _)| !self.hosts[other].is_hidden) {
            self.after(host, USER_PATIENCE, What::Join);
        }
    }

    /// Plays a user who repairs the cluster: waits, and then does on each member what `status` advises there, except on
    /// the host that is `asleep`. The user knows which hosts are lost for good.
    fn follow_advice(&mut self, asleep: Option<usize>) {
        self.run(USER_PATIENCE);
        let members: Vec<usize> = self.members().map(|(host, _)| host).filter(|host| Some(*host) != asleep).collect();
        for host in members {
            let (machine, clock) = (self.machine(host), self.hosts[host].clock(self.now));
            let is_lost = |id: &NodeId| self.hosts.iter().all(|host| host.id() != *id);
            // `status` does not name an intermittent host, but `node ls` does.
            let lost: Vec<NodeId> = machine.replica().others().filter(|id| !machine.is_up(id) && is_lost(id)).collect();
            let server =
                self.members().map(|(other, _)| other).find(|other| *other != host && !self.hosts[*other].is_hidden);

            match (machine.removal_advice(clock), server) {
                (_, Some(server)) if machine.is_cut_off() => self.join_again(host, server),
                (RemovalAdvice::Invite, None) => self.invite(host, 0),
                (RemovalAdvice::Remove, _) if !lost.is_empty() => {
                    // Another host may be removing them already.
                    self.with(host, |machine, clock| drop(machine.remove(clock, lost)));
                }
                (RemovalAdvice::Recover(named), _) if !named.is_empty() && named.iter().all(is_lost) => {
                    drop(self.recover_on(host));
                }
                _ => {}
            }
            // Nobody types on two hosts at once.
            self.run(Duration::from_secs(1));
        }
    }

    /// `vxmesh cluster join` on a member.
    fn join_again(&mut self, host: usize, server: usize) {
        let (id, request) = (self.hosts[host].id(), self.machine(host).join_request());
        let mut response = RpcResponse::Done;
        self.with(server, |machine, clock| response = machine.admit(clock, id, request));
        self.with(host, |machine, clock| drop(machine.merge_entries(clock, id, response)));
    }

    /// `vxmesh cluster invite`.
    fn invite(&mut self, host: usize, server: usize) {
        let new = self.machine(server);
        let (id, request) = (new.me(), RpcRequest::to_join(new.replica().identity(), new.own()));
        let mut response = RpcResponse::Done;
        self.with(host, |machine, clock| response = machine.admit(clock, id, request));
        if matches!(response, RpcResponse::Entries(_)) {
            self.admitted(server, Some(response));
        }
    }

    /// `vxmesh cluster recover`: follows another member's recovery, or makes one.
    fn recover_on(&mut self, host: usize) -> Result<(), String> {
        let before = self.machine(host).replica().members().count();
        self.with(host, |machine, _| machine.follow_recovery(true));
        let others =
            self.members().filter(|(other, _)| self.network.passes(host, *other) && self.is_callable(host, *other));
        let decisions = |m: &ClusterState| (m.me(), m.replica().decisions_until(m.replica().next_decision() - 1));
        for (from, decisions) in others.map(|(_, machine)| decisions(machine)).collect::<Vec<_>>() {
            self.with(host, |machine, clock| drop(machine.merge_entries(clock, from, RpcResponse::Entries(decisions))));
        }
        self.until(Duration::from_millis(50), Duration::from_secs(5), |world| {
            world.machine(host).member_ahead(world.hosts[host].clock(world.now)).is_none()
        });
        let mut recovered = Ok(());
        self.with(host, |machine, clock| {
            machine.follow_recovery(false);
            recovered = machine.recover(clock).map(drop);
        });
        if self.machine(host).replica().members().count() < before { Ok(()) } else { recovered }
    }
}
