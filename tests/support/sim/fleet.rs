//! Hosts with the same list become one cluster without a command, as
//! [`vxmesh::core::cluster::bootstrap`] decides.

use std::time::Duration;

use vxmesh::core::cluster::bootstrap::{BootstrapAnswer, BootstrapStep, decide, pause};
use vxmesh::core::cluster::entry::NodeId;
use vxmesh::core::cluster::rpc::{RpcRequest, RpcResponse};
use vxmesh::core::cluster::state::ClusterState;

use super::calls::Caller;
use super::network::Weather;
use super::world::{What, World};

/// A host's questions to all hosts of the list.
#[derive(Default)]
pub struct Round {
    number: u32,
    /// The answers, by the host's place on the list. `None` until a host has answered.
    answers: Vec<Option<BootstrapAnswer>>,
}

impl World {
    /// Asks all hosts of the list, if the host waits for its cluster.
    pub fn look_for_cluster(&mut self, host: usize) {
        let Some(me) = self.waiting(host) else { return };
        let own = |i| (i == host).then_some(BootstrapAnswer::Waiting(me));
        self.hosts[host].round.answers = (0..self.hosts.len()).map(own).collect();
        for other in (0..self.hosts.len()).filter(|other| *other != host) {
            let at = self.hosts[other].address;
            self.ask(host, Caller::Greet(other), None, at, RpcRequest::Ping);
        }
    }

    fn waiting(&self, host: usize) -> Option<NodeId> {
        let machine = self.hosts[host].machine()?;
        machine.is_waiting().then_some(machine.me())
    }

    /// Handles the answer of the listed host `by`. `None` if that host has not answered.
    pub fn greeted(&mut self, host: usize, by: usize, response: Option<RpcResponse>) {
        let Some(me) = self.waiting(host) else { return };
        let round = &mut self.hosts[host].round;
        round.answers[by] = Some(response.as_ref().map_or(BootstrapAnswer::Nothing, BootstrapAnswer::of));
        let Some(answers) = round.answers.iter().copied().collect::<Option<Vec<_>>>() else {
            return;
        };
        round.number += 1;
        let pause = pause(round.number, self.dice.below(256) as u8);
        match decide(me, &answers) {
            BootstrapStep::Wait => self.after(host, pause, What::Look),
            BootstrapStep::Join => self.after(host, Duration::ZERO, What::Join),
            BootstrapStep::Found => {
                self.founded += 1;
                self.with(host, |machine, _| machine.set_waiting(false));
                self.hosts[host].joined = true;
                self.started(host);
            }
        }
    }

    /// Starts a host of the fleet that belongs to no cluster.
    fn start_waiting(&mut self, host: usize) {
        self.start(host);
        self.with(host, |machine, _| machine.set_waiting(true));
        self.after(host, Duration::ZERO, What::Look);
    }
}

/// Hosts start in any order while datagrams and segments are lost, some more than once. A single
/// host sets the cluster up, and the rest join. Then the first loses its disk, and joins too.
pub fn founding(seed: u64, hosts: usize) -> Result<(), String> {
    let mut world = World::new(hosts, seed);
    world.hosts[0].joined = false;
    (0..hosts).for_each(|host| world.kill(host));
    world.network.weather = Weather { loss: 100, spikes: 50, ..Weather::default() };
    let mut order: Vec<usize> = (0..hosts).chain(0..hosts / 2).collect();
    while !order.is_empty() {
        let next = order.swap_remove(world.dice.below(order.len()));
        if !world.hosts[next].joined {
            world.kill(next);
            world.start_waiting(next);
        }
        let pause = world.dice.millis(0, 3000);
        world.run(pause);
    }
    whole(&mut world)?;
    world.become_another(0);
    world.start_waiting(0);
    whole(&mut world)
}

/// Waits until all hosts are members of one cluster.
fn whole(world: &mut World) -> Result<(), String> {
    let all = |w: &World| w.hosts.iter().all(|h| h.joined) && w.agree() && w.see_each_other();
    let time = world.until(Duration::from_millis(100), Duration::from_secs(180), all);
    let waits = |m: &ClusterState| m.is_waiting();
    let waiting = world.hosts.iter().filter(|h| h.machine().is_some_and(waits)).count();
    match (time, world.founded, world.truth.violations.first()) {
        (Some(_), 1, None) => Ok(()),
        (time, founded, violation) => {
            Err(format!("{founded} clusters were set up, {waiting} hosts wait, whole after {time:?}: {violation:?}"))
        }
    }
}
