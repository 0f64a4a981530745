//! Hosts with the same list become one cluster without a command, as
//! [`vxmesh_controlplane::cluster::bootstrap`] decides.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use vxmesh_controlplane::cluster::bootstrap::{AddressAnswer, BootstrapAnswer, BootstrapRound, BootstrapStep, pause};
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::cluster::rpc::{RpcRequest, RpcResponse};
use vxmesh_controlplane::cluster::state::ClusterState;
use vxmesh_datapath::core::Now;

use super::calls::Caller;
use super::network::Weather;
use super::world::{What, World};

/// How often a host sees whether its next round is due.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);

/// A host's requests to the hosts of its list, one round after the other.
#[derive(Default)]
pub struct Round {
    /// The host's `join`: for each name, the hosts whose addresses it has.
    pub list: Vec<Vec<usize>>,
    /// The machine that has begun the round.
    life: u64,
    number: u32,
    /// When the last round has ended, and how long a waiting host pauses after it.
    ended: Now,
    pause: Duration,
    purpose: Purpose,
    /// The hosts that have not answered yet.
    open: BTreeSet<usize>,
    answers: BTreeMap<usize, BootstrapAnswer>,
}

#[derive(Clone, Copy, Default)]
enum Purpose {
    /// A waiting host asks who is a member.
    #[default]
    Poll,
    Join,
    /// A member looks for other clusters.
    Survey,
}

impl World {
    /// Stops all hosts, and gives them this `join` list and one token.
    pub(super) fn configure_fleet(&mut self, list: &[Vec<usize>]) {
        self.hosts[0].joined = false;
        for host in 0..self.hosts.len() {
            self.kill(host);
            self.hosts[host].disk.clear();
            self.hosts[host].round.list = list.to_vec();
            self.after(host, LOOK_INTERVAL, What::Look);
        }
    }

    /// Plays one tick of the daemon's bootstrap, and plans the next. Both cases call the hosts of the configured `join`
    /// list: a host that waits for a cluster asks who is a member (a poll), and a member looks for a second cluster (a
    /// survey), which it then reports or joins.
    pub fn look_for_cluster(&mut self, host: usize) {
        self.after(host, LOOK_INTERVAL, What::Look);
        let now = self.now;
        let h = &mut self.hosts[host];

        // The daemon has restarted, and keeps only its configured list of hosts.
        if h.round.life != h.life {
            h.round = Round { list: std::mem::take(&mut h.round.list), life: h.life, ended: now, ..Round::default() };
        }

        // Do nothing while the host is down, or calls of the last round are open.
        let h = &self.hosts[host];
        let Some(machine) = h.machine().filter(|_| h.round.open.is_empty()) else { return };
        let clock = h.clock(now);
        if machine.is_waiting() {
            if now >= h.round.ended + h.round.pause {
                self.poll_list(host);
            }
        } else if !h.joined {
            // After `cluster leave`, the host has another token than those of its list, so it calls none of them.
        } else if machine.should_join_other_cluster(clock) {
            self.hosts[host].joined = false;
            self.hosts[host].round.number = 0;
            self.with(host, |machine, _| machine.set_waiting(true));
        } else if machine.is_report_due(clock) {
            self.with(host, |machine, clock| machine.report_other_cluster(clock));
        } else if machine.survey_interval(clock).is_some_and(|interval| now >= h.round.ended + interval) {
            let listed: Vec<SocketAddr> = h.round.list.iter().flatten().map(|i| self.hosts[*i].address).collect();
            let targets = machine.survey_addresses(clock, &listed).into_iter().filter_map(|at| self.at(at)).collect();
            let request = machine.join_request();
            self.begin_round(host, Purpose::Survey, targets, &request);
        }
    }

    fn poll_list(&mut self, host: usize) {
        let mut targets: BTreeSet<usize> = self.hosts[host].round.list.iter().flatten().copied().collect();
        targets.extend(self.callers(host));
        targets.remove(&host);
        self.begin_round(host, Purpose::Poll, targets, &RpcRequest::Ping);
    }

    /// The members of other clusters that have called a host.
    fn callers(&self, host: usize) -> Vec<usize> {
        let h = &self.hosts[host];
        let sighted = h.machine().map(|machine| machine.sighted_hosts(h.clock(self.now))).unwrap_or_default();
        sighted.into_iter().filter_map(|at| self.at(at)).collect()
    }

    fn begin_round(&mut self, host: usize, purpose: Purpose, targets: BTreeSet<usize>, request: &RpcRequest) {
        let round = &mut self.hosts[host].round;
        round.purpose = purpose;
        round.answers.clear();
        round.open.clone_from(&targets);
        if targets.is_empty() {
            return self.end_round(host);
        }
        for target in targets {
            let at = self.hosts[target].address;
            self.ask(host, Caller::Greet(target), None, at, request.clone());
        }
    }

    /// Handles the answer of the host `by`. `None` if that host has not answered.
    pub fn greeted(&mut self, host: usize, by: usize, response: Option<RpcResponse>) {
        if matches!((self.hosts[host].round.purpose, &response), (Purpose::Join, Some(RpcResponse::Entries(_)))) {
            return self.admitted(host, response);
        }
        if let Some(response) = &response {
            let at = self.hosts[by].address;
            self.with(host, |machine, clock| machine.surveyed(clock, at, response));
        }

        let round = &mut self.hosts[host].round;
        round.answers.insert(by, response.as_ref().map_or(BootstrapAnswer::Nothing, BootstrapAnswer::of));
        round.open.remove(&by);
        if round.open.is_empty() {
            self.end_round(host);
        }
    }

    /// Concludes a host's round of calls once all have ended. If the round has asked the configured `join` list who is
    /// a member (a poll), the host acts on the answers as the daemon's bootstrap does: it waits, asks a member to admit
    /// it, or founds the cluster.
    fn end_round(&mut self, host: usize) {
        // The jitter of the pause before the next poll.
        let chance = self.dice.below(256) as u8;
        let round = &mut self.hosts[host].round;
        round.ended = self.now;
        if !matches!(round.purpose, Purpose::Poll) {
            return;
        }
        let number = round.number;
        round.pause = pause(number, chance);
        round.number += 1;

        let Some(machine) = self.hosts[host].machine() else { return };
        let request = RpcRequest::to_join(machine.replica().identity(), machine.own());
        let answers = self.answers_of_round(host, machine.me());
        match answers.step() {
            BootstrapStep::Wait => {}
            BootstrapStep::Join => {
                let members = answers.members();
                let member = self.at(members[number as usize % members.len()]);
                self.begin_round(host, Purpose::Join, member.into_iter().collect(), &request);
            }
            BootstrapStep::Found => {
                self.founded += 1;
                self.with(host, |machine, _| machine.set_waiting(false));
                self.hosts[host].joined = true;
                self.started(host);
            }
        }
    }

    fn answers_of_round(&self, host: usize, me: NodeId) -> BootstrapRound {
        let round = &self.hosts[host].round;
        let answer_of = |other: usize| {
            let answer = round.answers.get(&other).copied().unwrap_or(BootstrapAnswer::Nothing);
            let answer = if other == host { BootstrapAnswer::Waiting(me) } else { answer };
            AddressAnswer { at: self.hosts[other].address, answer }
        };
        let resolve = |name: &Vec<usize>| {
            // The resolver puts a host's own address first (RFC 6724).
            let mut hosts = name.clone();
            hosts.sort_by_key(|other| *other != host);
            hosts.into_iter().map(answer_of).collect()
        };
        let callers = self.callers(host).into_iter().map(answer_of).collect();
        BootstrapRound { me, is_ipv4: true, listed: round.list.iter().map(resolve).collect(), callers }
    }

    /// Starts a host of the fleet that belongs to no cluster.
    pub(super) fn start_waiting(&mut self, host: usize) {
        self.start(host);
        self.with(host, |machine, _| machine.set_waiting(true));
    }
}

/// Hosts start in any order while datagrams and segments are lost, some more than once. A single
/// host sets the cluster up, and the rest join. Then the first loses its disk, and joins too.
pub fn founding(seed: u64, hosts: usize) -> Result<(), String> {
    let mut world = World::new(hosts, seed);
    let one_name: [Vec<usize>; 1] = [(0..hosts).collect()];
    let addresses: Vec<Vec<usize>> = (0..hosts).map(|host| vec![host]).collect();
    world.configure_fleet(if seed.is_multiple_of(3) { &one_name } else { &addresses });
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
