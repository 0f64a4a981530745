//! A seeded model of one Compose service with state, which users start, stop, recreate and remove on three hosts while
//! those reboot. Outside a partition:
//!
//! 1. Its name never leads to two hosts, not even for the clients of different hosts.
//! 2. The name never moves to a standby.
//! 3. A holder keeps the name, unless it was replaced while its host was off.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use vxmesh_controlplane::dns::DnsView;
use vxmesh_controlplane::node::{ClaimAnswers, ClaimRequest, ClaimRound, NodeState, claim_id};
use vxmesh_controlplane::tables::{EndpointRecord, Id};

use support::sim::scenario::storm;
use support::sim::work::Command;
use support::sim::world::World;

use crate::failover::lab::resolve;
use crate::partial::open_interfaces;

const HOSTS: usize = 3;
const STEPS: usize = 30;
const TICK: Duration = Duration::from_millis(50);
/// Longer than a verdict takes beside a host that has just died.
const SETTLING_TIME: Duration = Duration::from_secs(25);

/// What Docker has on one host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Container {
    #[default]
    Removed,
    Stopped,
    Running,
}

#[derive(Default)]
struct DatabaseHost {
    container: Container,
    /// The endpoint of a client, which keeps the network in the host's plan.
    client: Option<Id>,
    /// The daemon's round, and the answers so far.
    round: Option<(ClaimRound, ClaimAnswers)>,
}

struct DatabaseModel {
    world: World,
    network: Id,
    hosts: [DatabaseHost; HOSTS],
    /// The hosts whose containers have run without the name in a settled cluster, until they are removed.
    standbys: BTreeSet<usize>,
    /// The host that must have the name while its container runs.
    holder: Option<usize>,
    log: Vec<String>,
}

impl DatabaseModel {
    fn new(seed: u64) -> DatabaseModel {
        let mut world = World::new(HOSTS, seed);
        storm(&mut world).unwrap();
        world.command(0, Command::Create(None, "10.71.0.0/24".parse().ok()));
        world.run(Duration::from_secs(3));
        let network = world.hosts[0].node.as_ref().unwrap().tables.networks().next().unwrap().id;

        let mut hosts: [DatabaseHost; HOSTS] = Default::default();
        for (index, host) in hosts.iter_mut().enumerate() {
            world.command(index, Command::Attach(network, None));
            world.run(Duration::from_secs(1));
            host.client = world.hosts[index].node.as_ref().unwrap().attachments.keys().next().copied();
        }
        DatabaseModel {
            world,
            network,
            hosts,
            standbys: BTreeSet::new(),
            holder: None,
            log: vec![format!("seed {seed}")],
        }
    }

    fn node(&self, host: usize) -> Option<&NodeState> {
        self.world.hosts[host].node.as_ref()
    }

    /// The tables also have an endpoint whose attach is still under way. Its container does not run yet.
    fn database(&self, host: usize) -> Option<EndpointRecord> {
        let node = self.node(host)?;
        let mut attached = node.machine.endpoints_at(node.machine.me()).map(|(_, _, id, _)| id);
        node.tables.get_endpoint(&attached.find(|id| Some(*id) != self.hosts[host].client)?).cloned()
    }

    fn is_starting(&self, host: usize) -> bool {
        self.hosts[host].container == Container::Running && self.database(host).is_none()
    }

    fn step(&mut self) {
        let host = self.world.dice.below(HOSTS);
        match self.world.dice.below(12) {
            0..3 => self.up(host),
            3 => (0..HOSTS).for_each(|host| self.up(host)),
            4 => self.stop(host, Container::Stopped),
            // A restart, or an update.
            5 => {
                self.stop(host, Container::Stopped);
                self.run(TICK);
                self.up(host);
            }
            6 => self.stop(host, Container::Removed),
            7 => (0..HOSTS).for_each(|host| self.stop(host, Container::Removed)),
            8 => self.restart_daemon(host),
            9 | 10 => self.reboot(&[host]),
            _ => self.reboot(&[host, (host + 1) % HOSTS, (host + 2) % HOSTS]),
        }

        let pause = self.world.dice.millis(0, 400);
        self.run(pause);
    }

    fn up(&mut self, host: usize) {
        if self.node(host).is_none() || self.hosts[host].container == Container::Running {
            return;
        }
        self.log.push(format!("up {host}"));
        self.hosts[host].container = Container::Running;
        self.world.command(host, Command::Attach(self.network, None));
    }

    fn stop(&mut self, host: usize, after: Container) {
        if self.hosts[host].container == Container::Removed {
            return;
        }
        // Docker stops no container in the middle of its start.
        let end = self.world.now + SETTLING_TIME;
        while self.is_starting(host) {
            assert!(self.world.now < end, "the container of {host} does not start: {}", self.log.join("; "));
            self.run(TICK);
        }

        self.log.push(format!("{after:?} {host}"));
        self.detach(host);
        self.hosts[host].container = after;
        if after == Container::Removed {
            self.world.with_node(host, |node, now| node.release_claims(now, &node.own_claim_ids()));
            self.standbys.remove(&host);
            self.holder = self.holder.filter(|holder| *holder != host);
        }
    }

    fn detach(&mut self, host: usize) {
        let Some(endpoint) = self.database(host) else { return };
        let node_id = self.world.hosts[host].id();
        self.world.truth.detach(host, node_id, self.network, endpoint.id);
        self.world.with_node(host, |node, now| _ = node.detach(now, &endpoint));
    }

    fn restart_daemon(&mut self, host: usize) {
        self.settle();
        self.log.push(format!("restart the daemon of {host}"));
        self.kill(host);
        self.up((host + 1) % HOSTS);
        self.run(Duration::from_secs(2));
        self.world.start(host);
    }

    /// Switches hosts off at once, and on again in this order. Meanwhile, a user may start the service on another.
    fn reboot(&mut self, order: &[usize]) {
        self.settle();
        self.log.push(format!("switch off {order:?}"));
        order.iter().for_each(|host| self.kill(*host));

        for &host in order {
            let other = self.world.dice.below(HOSTS);
            let is_new = self.node(other).is_some() && self.hosts[other].container == Container::Removed;
            let downtime = self.world.dice.millis(0, 30_000);
            if is_new && self.world.dice.chance(600) {
                self.holder = self.holder.filter(|holder| self.node(*holder).is_some());
                self.up(other);
            }
            self.run(downtime);

            self.log.push(format!("boot {host}"));
            self.world.start(host);
            self.detach(host);
            if self.hosts[host].container == Container::Running {
                self.world.command(host, Command::Attach(self.network, None));
            }
        }
    }

    fn kill(&mut self, host: usize) {
        self.world.kill(host);
        self.hosts[host].round = None;
    }

    fn run(&mut self, time: Duration) {
        let end = self.world.now + time;
        while self.world.now < end {
            self.world.run(TICK);
            for host in (0..HOSTS).filter(|host| self.node(*host).is_some()).collect::<Vec<_>>() {
                self.world.with_node(host, |node, now| {
                    open_interfaces(node);
                    node.show_nodes(now);
                    node.update_reachability(now, &BTreeSet::new());
                });
                self.describe(host);
                self.hold_round(host);
                self.check();
            }
        }
    }

    /// Gives a new container its names, some time after its start.
    fn describe(&mut self, host: usize) {
        let Some(mut endpoint) = self.database(host).filter(|it| it.container.is_none()) else { return };
        if !self.world.dice.chance(700) {
            return;
        }

        let id = claim_id("shop", "db");
        let request = ClaimRequest { id, networks: [self.network].into(), routes: 0, predates_upgrade: false };
        (endpoint.container, endpoint.marks.claim) = (Some(endpoint.id.to_string()), Some(id));
        self.world.with_node(host, |node, now| {
            node.claim_names(now, &request);
            node.publish_endpoint(now, &node.tables.with_engine_names(endpoint, "shop-db-1", &["db".to_owned()]));
        });
    }

    /// Takes one step of the daemon's job. Each answer and the round's end come after a delay of their own.
    fn hold_round(&mut self, host: usize) {
        let Some((round, mut answers)) = self.hosts[host].round.take() else {
            let mut begun = None;
            self.world.with_node(host, |node, now| begun = node.begin_claim_round(now));
            self.hosts[host].round = begun.map(|round| (round, ClaimAnswers::new()));
            return;
        };

        let is_awaited = |other: &usize| {
            let id = self.world.hosts[*other].id();
            self.node(*other).is_some() && round.hosts.contains(&id) && !answers.contains_key(&id)
        };
        let awaited: Vec<usize> = (0..HOSTS).filter(is_awaited).collect();
        let is_delayed = self.world.dice.chance(400);
        match self.world.dice.pick(&awaited) {
            _ if is_delayed => {}
            Some(other) => {
                _ = answers.insert(self.world.hosts[other].id(), self.node(other).unwrap().known_claims(&round.keys()))
            }
            None => {
                self.world.with_node(host, |node, now| node.end_claim_round(now, &round, &answers));
                return;
            }
        }
        self.hosts[host].round = Some((round, answers));
    }

    /// The hosts with a running database to which some host's clients are led.
    fn destinations(&mut self) -> BTreeSet<usize> {
        let databases: BTreeMap<Id, usize> =
            (0..HOSTS).filter_map(|host| Some((self.database(host)?.id, host))).collect();

        let mut destinations = BTreeSet::new();
        for NodeState { tables, .. } in self.world.hosts.iter_mut().filter_map(|host| host.node.as_mut()) {
            let view = DnsView::new(tables.zones().into_values().collect(), tables.subnets());
            let addresses = ["db", "shop-db-1"].into_iter().flat_map(|name| resolve(&view, name));
            // By their ids, since a host may not have heard yet that a container has stopped.
            let endpoints = addresses.filter_map(|ip| tables.endpoint_at(&self.network, ip));
            destinations.extend(endpoints.filter_map(|endpoint| databases.get(&endpoint.id)));
        }
        destinations
    }

    fn check(&mut self) {
        let destinations = self.destinations();
        assert!(destinations.len() <= 1, "the name leads to {destinations:?}: {}", self.log.join("; "));
        assert!(destinations.is_disjoint(&self.standbys), "{destinations:?} stood by: {}", self.log.join("; "));
    }

    /// Waits for all verdicts, and notes them.
    fn settle(&mut self) {
        let end = self.world.now + SETTLING_TIME;
        while self.world.now < end && !self.is_settled() {
            self.run(10 * TICK);
        }
        assert!(self.is_settled(), "a verdict is missing: {}", self.log.join("; "));

        let led_to = self.destinations().first().copied();
        let mut running = (0..HOSTS).filter(|host| self.hosts[*host].container == Container::Running).peekable();
        if let Some(holder) = self.holder.filter(|holder| self.hosts[*holder].container == Container::Running) {
            assert_eq!(led_to, Some(holder), "the holder has lost its name: {}", self.log.join("; "));
        }
        if running.peek().is_some() {
            self.log.push(format!("settled on {led_to:?}"));
        }
        self.standbys.extend(running.filter(|host| Some(*host) != led_to));
        self.holder = led_to.or(self.holder);
    }

    fn is_settled(&self) -> bool {
        let has_verdict = |host: usize| {
            let is_described = self.database(host).is_some_and(|it| it.container.is_some());
            is_described == (self.hosts[host].container == Container::Running)
                && !self.node(host).unwrap().has_open_claims()
        };
        (0..HOSTS).all(has_verdict) && self.world.agree() && self.world.see_each_other()
    }
}

#[test]
fn a_name_with_state_never_leads_to_two_hosts_and_never_moves_to_a_standby() {
    let first = crate::number("VXMESH_SIM_SEED").unwrap_or(0);
    for seed in first..first + crate::number("VXMESH_SIM_SEEDS").unwrap_or(4) {
        let mut model = DatabaseModel::new(seed);
        for _ in 0..STEPS {
            model.step();
        }

        // Whatever has happened, one of those that start together gets the name.
        model.settle();
        (0..HOSTS).for_each(|host| model.stop(host, Container::Removed));
        (0..HOSTS).for_each(|host| model.up(host));
        model.settle();
        assert_eq!(model.standbys.len(), HOSTS - 1, "{}", model.log.join("; "));
    }
}
