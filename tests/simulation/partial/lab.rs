//! A simulated cluster with a client on each host, two services, and what its users would see.

use std::collections::BTreeSet;
use std::time::Duration;

use vxmesh_controlplane::cluster::state::{ClusterState, DemandSync, DemandSyncStep};
use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::{EndpointRecord, Id, ServiceMembership};
use vxmesh_datapath::core::balance::BackendHealth;
use vxmesh_datapath::core::policy::{Rule, Subject};

use support::sim::scenario::storm;
use support::sim::work::Command;
use support::sim::world::World;

pub(super) const STEP: Duration = Duration::from_millis(250);
/// The host with the only backend of [`Service::Single`], and one of the two of [`Service::Double`].
pub(super) const BACKEND_HOST: usize = 1;
pub(super) const SPARE_HOST: usize = 2;

#[derive(Clone, Copy, Debug)]
pub(super) enum Service {
    Single,
    Double,
}

pub(super) struct PartialLab {
    pub(super) world: World,
    network: Id,
    services: Vec<Id>,
    /// The result of the health checks on [`BACKEND_HOST`].
    pub(super) health: BackendHealth,
    steps: u64,
}

impl PartialLab {
    pub(super) fn new(seed: u64, hosts: usize) -> PartialLab {
        let mut world = World::new(hosts, seed);
        storm(&mut world).unwrap();

        world.command(0, Command::Create(None, None));
        world.run(Duration::from_secs(3));
        let network = world.some_network(0).unwrap();
        let clients = 0..hosts;
        for host in clients.chain([BACKEND_HOST, BACKEND_HOST, SPARE_HOST]) {
            world.command(host, Command::Attach(network, None));
            world.run(Duration::from_millis(500));
        }
        for _ in [Service::Single, Service::Double] {
            world.command(0, Command::Serve(network));
        }
        world.run(Duration::from_secs(3));

        let services = world.hosts[0].node.as_ref().unwrap().tables.services().map(|service| service.id).collect();
        let mut lab = PartialLab { world, network, services, health: BackendHealth::Ready, steps: 0 };
        lab.add_backend(BACKEND_HOST, Service::Single);
        lab.add_backend(BACKEND_HOST, Service::Double);
        lab.add_backend(SPARE_HOST, Service::Double);
        lab.run(Duration::from_secs(12));
        lab
    }

    fn add_backend(&mut self, host: usize, service: Service) {
        let service = self.services[service as usize];
        self.world.with_node(host, |node, now| {
            let free = node.tables.endpoints_here().find(|endpoint| endpoint.service.is_none()).unwrap().clone();
            let service = Some(ServiceMembership { service, weight: 1, standing: BackendHealth::Ready });
            node.publish_endpoint(now, &EndpointRecord { service, ..free });
        });
    }

    pub(super) fn machine(&self, host: usize) -> &ClusterState {
        self.world.hosts[host].machine().unwrap()
    }

    pub(super) fn now(&self, host: usize) -> Duration {
        self.world.hosts[host].clock(self.world.now)
    }

    /// The hosts whose daemon runs, and is not paused.
    pub(super) fn running(&self) -> Vec<usize> {
        let runs = |host: &usize| self.world.hosts[*host].is_up() && self.world.hosts[*host].asleep <= self.world.now;
        (0..self.world.hosts.len()).filter(runs).collect()
    }

    pub(super) fn run(&mut self, time: Duration) {
        let end = self.world.now + time;
        while self.world.now < end {
            self.step();
        }
    }

    /// Runs for [`STEP`], with the daemon's jobs that the simulator lacks.
    pub(super) fn step(&mut self) {
        self.world.run(STEP);
        self.steps += 1;
        let is_job_due = self.steps.is_multiple_of(4);

        for host in self.running() {
            let health = if host == BACKEND_HOST { self.health } else { BackendHealth::Ready };
            self.world.with_node(host, |node, now| {
                open_interfaces(node);
                if is_job_due {
                    node.update_reachability(now, &BTreeSet::new());
                    publish_health(node, now, health);
                }
            });
        }
    }

    /// The hosts to which a client's new connections may go. Empty if it is refused.
    pub(super) fn backend_hosts(&mut self, client: usize, service: Service) -> BTreeSet<usize> {
        let ids: Vec<_> = self.world.hosts.iter().map(|host| host.id()).collect();
        let node = self.world.hosts[client].node.as_mut().unwrap();
        open_interfaces(node);
        let plan = node.tables.plan();

        let vni = node.tables.get_network(&self.network).unwrap().vni;
        let ip = *node.tables.vips(&self.services[service as usize], &self.network).next().unwrap();
        let backends = &plan.network(vni).unwrap().vip(ip).unwrap().backends;
        let host_of = |ip| {
            let (holder, ..) = node.machine.endpoints().find(|(.., body)| body.addresses.contains(&ip)).unwrap();
            ids.iter().position(|id| *id == holder).unwrap()
        };
        backends.iter().filter(|backend| backend.is_usable()).map(|backend| host_of(backend.ip)).collect()
    }

    /// The problems that stand for a lasting fault of a member that is up.
    pub(super) fn symptoms(&self, host: usize) -> Vec<String> {
        let machine = self.machine(host);
        let behind = machine.out_of_sync(self.now(host)).map(|(id, _)| ("behind", id));
        let disks = machine.failed_disks().map(|id| ("disk", id));
        let lossy = machine.data_peers().filter(|id| machine.lasting_loss(id).is_some()).map(|id| ("lossy", id));
        behind.chain(disks).chain(lossy).map(|(what, id)| format!("{what} {}", machine.name_of(&id))).collect()
    }

    /// Whether `status` would be ok, as far as it follows from the cluster's state.
    pub(super) fn is_ok(&self, host: usize) -> bool {
        let machine = self.machine(host);
        let is_closed = |id| machine.data_path(&id).is_some_and(|path| path.closed_since.is_some());
        let all_up = machine.up().len() + 1 == self.world.hosts.len();
        all_up && !machine.store_failed() && !machine.data_peers().any(is_closed) && self.symptoms(host).is_empty()
    }

    pub(super) fn has_rule(&self, host: usize, rule: &Rule) -> bool {
        self.world.hosts[host].node.as_ref().unwrap().tables.rules_of(&Subject::Network(self.network)).contains(rule)
    }

    /// Adds a rule as the command does. Returns the hosts that have confirmed, or `None` if it is refused.
    pub(super) fn add_rule(&mut self, host: usize, rule: &Rule) -> Option<Vec<usize>> {
        let subject = Subject::Network(self.network);
        self.world.change(host, |node, now| node.change_rules(now, &subject, std::slice::from_ref(rule), &[]))?;

        let mut others = self.running();
        others.retain(|other| *other != host && self.is_sync_confirmed(host, *other));
        Some(others)
    }

    /// No time passes, so gossip does not help.
    fn is_sync_confirmed(&mut self, from: usize, to: usize) -> bool {
        let network = &self.world.network;
        if !network.passes(from, to) || !network.passes(to, from) || network.tcp_closed.contains(&(from, to)) {
            return false;
        }

        let caller = self.world.hosts[from].id();
        let mut sync = DemandSync::new(self.world.hosts[to].id());
        let mut step = DemandSyncStep::Ask(sync.request(self.machine(from)));
        while let DemandSyncStep::Ask(request) = &step {
            let mut response = None;
            self.world.with(to, |machine, now| response = Some(machine.request(now, caller, request.clone())));
            self.world.with(from, |machine, now| step = sync.on_response(machine, now, response.unwrap()));
        }
        matches!(step, DemandSyncStep::Confirmed)
    }
}

/// Gives the endpoints of a node the TAPs that the daemon would.
pub(crate) fn open_interfaces(node: &mut NodeState) {
    let ids = node.tables.endpoints_here().map(|endpoint| endpoint.id);
    let unbound: Vec<Id> = ids.filter(|id| node.tables.port(id).is_none()).collect();
    for id in unbound {
        let port = node.tables.free_port();
        node.tables.bind(&id, port);
    }
}

fn publish_health(node: &mut NodeState, now: Duration, health: BackendHealth) {
    let here: Vec<EndpointRecord> = node.tables.endpoints_here().cloned().collect();
    for mut endpoint in here {
        if let Some(membership) = endpoint.service.as_mut().filter(|membership| membership.standing != health) {
            membership.standing = health;
            node.publish_endpoint(now, &endpoint);
        }
    }
}
