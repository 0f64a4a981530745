//! A small model of Swarm, and of what each dockerd reports. It assumes:
//!
//! - A swarm keeps its id for life, also over `--force-new-cluster`, and no other swarm gets it.
//! - Only managers know the id. A new manager is asked once before it fails.
//! - A deposed leader reports its old lists for less than [`ABSENCE_GRACE`].
//! - Lists that are empty by mistake do not come twice in a row.
//! - A service's port changes only while the leader reads its lists, and no deposed one reports older ones.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use serde_json::{Value, json};
use vxmesh_controlplane::tables::{Id, NetworkRecord, NewNetwork, ServiceCreate, ServiceRecord};
use vxmesh_datapath::core::Now;

use super::cluster::{Cluster, NODE_TIME};
use crate::engine::docker::ids::{self, SWARM_DRIVER};
use crate::engine::docker::swarm::objects::{SwarmNetwork, SwarmTask};
use crate::engine::docker::swarm::reconcile::{ABSENCE_GRACE, ListedService, SwarmLists, SwarmReconciler, SwarmReport};
use crate::engine::docker::swarm::services::find_network;

pub(super) const HOSTS: usize = 3;
const MAX_STEP_TIME: Duration = Duration::from_secs(2);

#[derive(Clone, Default)]
pub(super) struct ModelSwarm {
    pub(super) id: String,
    /// The first one leads.
    managers: Vec<usize>,
    workers: Vec<usize>,
    lacks_quorum: bool,
    /// The second byte of each one's subnet, by id.
    pub(super) networks: BTreeMap<String, u8>,
    pub(super) services: BTreeMap<String, ModelService>,
}

#[derive(Clone)]
pub(super) struct ModelService {
    network: String,
    pub(super) vip: IpAddr,
    pub(super) is_sticky: bool,
    published: u16,
    pub(super) private: PrivatePort,
    /// The port at which the image listens, and to which the published port leads.
    target: u16,
    /// That of the specification to which a rollback returns.
    previous_target: u16,
}

/// How a service has the host port [`ModelService::private_number`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PrivatePort {
    Closed,
    Bound,
    /// The number is among Docker's ports too, as only dockerd's own socket allows.
    BoundAndListed,
}

impl ModelService {
    pub(super) fn private_number(&self) -> u16 {
        self.published + 1000
    }
}

pub(super) struct ModelContainer {
    pub(super) host: usize,
    pub(super) endpoint: Id,
    pub(super) network: String,
    pub(super) service: Option<String>,
    /// Swarm wants the task stopped, or has forgotten the container. It runs all the same.
    pub(super) is_given_up: bool,
    /// The port at which a task listens.
    pub(super) port: u16,
}

#[derive(Default)]
struct ModelDaemon {
    reconciler: SwarmReconciler,
    /// What a deposed leader still reports, and until when.
    stale: Option<(ModelSwarm, Now)>,
    has_lied: bool,
}

pub(super) struct World {
    seed: u64,
    random: u64,
    now: Now,
    /// The last number of an object. It is also a byte of the object's addresses.
    count: u8,
    history: Vec<String>,
    swarms: Vec<ModelSwarm>,
    daemons: [ModelDaemon; HOSTS],
    pub(super) containers: Vec<ModelContainer>,
    pub(super) cluster: Cluster,
    /// Made with vxmesh's own commands.
    pub(super) of_user: (NetworkRecord, ServiceRecord),
}

impl fmt::Display for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seed {}, after {}", self.seed, self.history.join(", "))
    }
}

pub(super) fn listed_network(id: &str, subnet: u8) -> SwarmNetwork {
    let config = json!([{"Subnet": format!("10.{subnet}.0.0/24"), "Gateway": format!("10.{subnet}.0.1")}]);
    let network = json!({
        "Name": id, "Id": id, "Created": "", "Driver": SWARM_DRIVER, "Internal": false, "IPAM": {"Config": config},
    });
    serde_json::from_value(network).unwrap()
}

fn container_spec(port: u16) -> Value {
    json!({"Image": format!("listens-at-{port}")})
}

fn listed_task(task: &ModelContainer) -> Option<SwarmTask> {
    let status = json!({"State": "running", "ContainerStatus": {"ContainerID": task.endpoint.to_string()}});
    let spec = json!({"ContainerSpec": container_spec(task.port)});
    Some(serde_json::from_value(json!({"ServiceID": task.service.as_ref()?, "Status": status, "Spec": spec})).unwrap())
}

fn listed_service((id, service): (&String, &ModelService)) -> ListedService {
    let mut labels = if service.is_sticky { json!({"vxmesh.affinity": "client-ip"}) } else { Value::Null };
    let template = json!({"Networks": [{"Target": service.network}], "ContainerSpec": container_spec(service.target)});
    let vip = json!({"NetworkID": service.network, "Addr": format!("{}/24", service.vip)});
    let port = json!({"PublishedPort": service.published, "TargetPort": service.target, "PublishMode": "ingress"});

    let mut ports = vec![port];
    let number = service.private_number();
    if service.private != PrivatePort::Closed {
        labels["vxmesh.publish"] = json!(format!("127.0.0.1:{number}:1, tailscale0:{number}:2"));
    }
    if service.private == PrivatePort::BoundAndListed {
        ports.push(json!({"PublishedPort": number, "TargetPort": 1, "PublishMode": "ingress"}));
    }

    ListedService::read(&json!({
        "ID": id, "CreatedAt": "",
        "Spec": {"Name": id, "Labels": labels, "TaskTemplate": template},
        "Endpoint": {"VirtualIPs": [vip], "Ports": ports},
    }))
}

impl World {
    /// Builds the world in which a run begins: one swarm with two managers and a worker, beside a network and a service
    /// that the user has created without Swarm.
    pub(super) fn new(seed: u64) -> World {
        let mut cluster = Cluster::new(HOSTS as u8);
        let new =
            NewNetwork { name: "own".into(), subnets: vec!["10.255.0.0/24".parse().unwrap()], ..Default::default() };
        let network = cluster.create_network(0, "own", &new);
        let service = ServiceCreate { name: "shop".into(), affinity: Some(9), ..Default::default() };
        let service = service.record(Id([1; 32]), String::new(), vec![network.id]);
        let of_user = (network, cluster.decide(0, |node, now| node.create_service(now, &service)));
        let swarms =
            vec![ModelSwarm { id: "swarm0".into(), managers: vec![0, 1], workers: vec![2], ..Default::default() }];
        let (history, daemons, containers) = Default::default();
        let mut world = World {
            seed,
            random: seed,
            now: NODE_TIME,
            count: 1,
            history,
            swarms,
            daemons,
            containers,
            cluster,
            of_user,
        };
        world.heal(MAX_STEP_TIME);
        world
    }

    pub(super) fn live_swarms(&self) -> impl Iterator<Item = &ModelSwarm> {
        self.swarms.iter().filter(|swarm| !swarm.managers.is_empty())
    }

    pub(super) fn has_host_without_swarm(&self) -> bool {
        (0..HOSTS).any(|host| self.swarm_of(host).is_none())
    }

    /// A number below `bound`, from Knuth's linear congruential generator.
    fn below(&mut self, bound: usize) -> usize {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) as usize % bound
    }

    fn pick<T>(&mut self, mut all: Vec<T>) -> Option<T> {
        (!all.is_empty()).then(|| all.swap_remove(self.below(all.len())))
    }

    fn name(&mut self, kind: &str) -> String {
        self.count += 1;
        format!("{kind}{}", self.count)
    }

    fn swarm_of(&self, host: usize) -> Option<usize> {
        self.swarms.iter().position(|swarm| swarm.managers.contains(&host) || swarm.workers.contains(&host))
    }

    /// One random operation. Then each daemon asks its dockerd, which may fail or lie.
    pub(super) fn step(&mut self) {
        let host = self.below(HOSTS);
        let done = match self.swarm_of(host) {
            None => Some(self.enter_swarm(host)),
            Some(swarm) => self.operate(host, swarm),
        };
        self.history.extend(done.map(|what| format!("{what} at {host}")));
        let part = self.below(4) as u32 + 1;
        self.now += MAX_STEP_TIME * part / 4;
        for host in 0..HOSTS {
            let (mut report, fault) = (self.report(host), self.below(10));
            let has_lied = std::mem::replace(&mut self.daemons[host].has_lied, fault < 3);
            match (&mut report, fault) {
                _ if has_lied => {}
                (SwarmReport::Leader(_, lists), 0) => (lists.networks, lists.services) = Default::default(),
                // dockerd shuts down.
                (_, 1) => report = SwarmReport::NoSwarm,
                (_, 2) => report = SwarmReport::Unknown,
                _ => {}
            }
            self.follow(host, &report);
        }
    }

    /// Lets time pass with a quorum and without faults.
    pub(super) fn heal(&mut self, time: Duration) {
        self.swarms.iter_mut().for_each(|swarm| swarm.lacks_quorum = false);
        self.daemons.iter_mut().for_each(|daemon| daemon.stale = None);
        let until = self.now + time;
        while self.now < until {
            self.now += MAX_STEP_TIME;
            (0..HOSTS).for_each(|host| _ = self.poll(host));
        }
    }

    /// Returns the number of commands.
    pub(super) fn poll(&mut self, host: usize) -> usize {
        let report = self.report(host);
        self.follow(host, &report)
    }

    fn follow(&mut self, host: usize, report: &SwarmReport) -> usize {
        let commands = self.daemons[host].reconciler.plan(self.now, report, &self.cluster.nodes[host]).commands;
        let count = commands.len();
        commands.into_iter().for_each(|command| self.cluster.carry_out(host, command));
        count
    }

    fn report(&self, host: usize) -> SwarmReport {
        let stale = self.daemons[host].stale.as_ref().filter(|(_, until)| self.now < *until).map(|(swarm, _)| swarm);
        let Some(swarm) = stale.or(self.swarm_of(host).map(|at| &self.swarms[at])) else { return SwarmReport::NoSwarm };
        match swarm.managers.iter().position(|manager| *manager == host) {
            None => SwarmReport::Worker,
            Some(_) if swarm.lacks_quorum => SwarmReport::Unknown,
            Some(0) => SwarmReport::Leader(swarm.id.clone(), self.lists(host, swarm)),
            Some(_) => SwarmReport::Follower(swarm.id.clone()),
        }
    }

    fn lists(&self, host: usize, swarm: &ModelSwarm) -> SwarmLists {
        let services: Vec<ListedService> = swarm.services.iter().map(listed_service).collect();
        let tables = &self.cluster.nodes[host].tables;
        let retargeted: Vec<&str> = services.iter().filter_map(|it| it.id_if_retargeted(tables, false)).collect();
        let tasks = self.containers.iter().filter_map(listed_task);
        let of_retargeted = tasks.filter(|task| retargeted.contains(&task.service.as_str())).collect();

        SwarmLists {
            networks: swarm.networks.iter().map(|(id, subnet)| listed_network(id, *subnet)).collect(),
            services,
            stopping: self.containers.iter().filter(|task| task.is_given_up).filter_map(listed_task).collect(),
            of_retargeted,
            swarm_after: swarm.id.clone(),
            has_ip_vs: false,
        }
    }

    /// `docker swarm init` or `join`.
    fn enter_swarm(&mut self, host: usize) -> String {
        let open = |at: &usize| !self.swarms[*at].managers.is_empty() && !self.swarms[*at].lacks_quorum;
        let open = (0..self.swarms.len()).filter(open).collect();
        match (self.pick(open), self.below(3)) {
            (Some(swarm), 0) => self.swarms[swarm].workers.push(host),
            (Some(swarm), 1) => self.swarms[swarm].managers.push(host),
            _ => {
                let id = self.name("swarm");
                self.swarms.push(ModelSwarm { id, managers: vec![host], ..Default::default() });
            }
        }
        self.poll(host);
        format!("enter {}", self.swarms[self.swarm_of(host).unwrap()].id)
    }

    /// Makes one random thing happen to `host` or its swarm: a user's command, or a fault. Returns its description for
    /// the history, or `None` if it was not possible.
    fn operate(&mut self, host: usize, swarm: usize) -> Option<String> {
        let (has_ended, is_led) = (self.swarms[swarm].managers.is_empty(), !self.swarms[swarm].lacks_quorum);
        let what = match self.below(24) {
            0 | 1 => return Some(self.leave(host, swarm)),
            _ if has_ended => return Some(self.leave(host, swarm)),
            2 => return self.force_new_cluster(host, swarm),
            3 => {
                self.daemons[host] = ModelDaemon { stale: self.daemons[host].stale.take(), ..Default::default() };
                "restart vxmesh"
            }
            4 => {
                let last = self.containers.iter().rfind(|container| container.host == host)?.endpoint;
                self.stop(|container| container.endpoint == last);
                "stop a container"
            }
            5 if is_led => {
                self.swarms[swarm].lacks_quorum = true;
                "lose the quorum"
            }
            _ if !is_led => {
                self.swarms[swarm].lacks_quorum = false;
                "regain the quorum"
            }
            6 | 7 => return self.change_leader(swarm),
            8 | 9 => return Some(self.create_network(swarm)),
            10 | 11 => return self.remove_network(swarm),
            12 | 13 => return self.create_service(swarm),
            14 | 15 => return self.change_service(swarm),
            17 | 18 => return self.update_port(swarm),
            16 => {
                let tasks = self.containers.iter_mut().filter(|c| c.host == host && c.service.is_some());
                tasks.for_each(|task| task.is_given_up = true);
                "miss heartbeats"
            }
            _ => return self.start_container(host, swarm),
        };
        Some(what.to_owned())
    }

    fn stop(&mut self, is_meant: impl Fn(&ModelContainer) -> bool) {
        for container in self.containers.extract_if(.., |container| is_meant(container)) {
            self.cluster.detach(container.host, &container.endpoint);
        }
    }

    /// Tasks end, and the containers of `docker run` go on.
    pub(super) fn leave(&mut self, host: usize, swarm: usize) -> String {
        let ModelSwarm { managers, workers, .. } = &mut self.swarms[swarm];
        [managers, workers].into_iter().for_each(|hosts| hosts.retain(|other| *other != host));
        self.daemons[host].stale = None;
        self.stop(|container| container.host == host && container.service.is_some());
        "leave".to_owned()
    }

    fn force_new_cluster(&mut self, host: usize, swarm: usize) -> Option<String> {
        let managers = Some(self.swarms[swarm].managers.clone()).filter(|managers| managers.contains(&host))?;
        managers.into_iter().filter(|other| *other != host).for_each(|other| _ = self.leave(other, swarm));
        self.swarms[swarm].lacks_quorum = false;
        let is_forgotten =
            |c: &&mut ModelContainer| c.service.is_none() && self.swarms[swarm].networks.contains_key(&c.network);
        self.containers.iter_mut().filter(is_forgotten).for_each(|container| container.is_given_up = true);
        Some("force a new cluster".to_owned())
    }

    fn change_leader(&mut self, swarm: usize) -> Option<String> {
        let before = Some(self.swarms[swarm].clone()).filter(|swarm| swarm.managers.len() > 1)?;
        let (old, new) = (before.managers[0], before.managers[1]);
        self.daemons[old].stale = Some((before, self.now + ABSENCE_GRACE - MAX_STEP_TIME));
        self.daemons[new].stale = None;
        self.swarms[swarm].managers.rotate_left(1);
        Some(format!("elect {new}"))
    }

    /// The leader that the plug-in's call reaches, unless its daemon is down just then.
    fn called_leader(&mut self, swarm: usize) -> Option<usize> {
        (self.below(3) > 0).then(|| self.swarms[swarm].managers[0])
    }

    pub(super) fn create_network(&mut self, swarm: usize) -> String {
        let id = self.name("network");
        self.swarms[swarm].networks.insert(id.clone(), self.count);
        if let Some(leader) = self.called_leader(swarm) {
            let new = NewNetwork { internal: true, ..listed_network(&id, self.count).as_new() };
            self.cluster.create_network(leader, &id, &new);
        }
        id
    }

    fn remove_network(&mut self, swarm: usize) -> Option<String> {
        let ModelSwarm { networks, services, .. } = &self.swarms[swarm];
        let is_unused = |id: &&String| {
            services.values().all(|service| service.network != **id)
                && self.containers.iter().all(|container| container.network != **id || container.is_given_up)
        };
        let id = self.pick(networks.keys().filter(is_unused).cloned().collect())?;
        self.swarms[swarm].networks.remove(&id);
        // A call of FreeNetwork is the user's word, and would take a forgotten container's interface.
        if let Some(leader) = self.called_leader(swarm).filter(|_| self.containers.iter().all(|c| c.network != id)) {
            let node = &mut self.cluster.nodes[leader];
            if let Some(network) = find_network(&node.tables, &id).map(|network| network.id) {
                node.withdraw_network(NODE_TIME, &network).unwrap();
            }
            self.cluster.gossip();
        }
        Some(format!("remove {id}"))
    }

    pub(super) fn create_service(&mut self, swarm: usize) -> Option<String> {
        let (network, subnet) = self.pick(self.swarms[swarm].networks.clone().into_iter().collect())?;
        let id = self.name("service");
        let service = ModelService {
            network,
            vip: [10, subnet, 0, self.count].into(),
            is_sticky: self.below(2) == 0,
            published: 8000 + u16::from(self.count),
            private: PrivatePort::Closed,
            target: 80,
            previous_target: 80,
        };
        self.swarms[swarm].services.insert(id.clone(), service);
        Some(id)
    }

    /// An update to an image with another port, or a rollback. It pauses until other operations replace the tasks.
    pub(super) fn update_port(&mut self, swarm: usize) -> Option<String> {
        let id = self.pick(self.swarms[swarm].services.keys().cloned().collect())?;
        if self.daemons.iter().any(|daemon| daemon.stale.as_ref().is_some_and(|(_, until)| self.now < *until)) {
            return None;
        }
        let leader = self.swarms[swarm].managers[0];
        self.poll(leader);

        let is_rollback = self.below(3) == 0;
        let service = self.swarms[swarm].services.get_mut(&id)?;
        let target = if is_rollback { service.previous_target } else { service.target + 1 };
        service.previous_target = std::mem::replace(&mut service.target, target);
        self.poll(leader);
        Some(format!("lead {id} to port {target}"))
    }

    fn change_service(&mut self, swarm: usize) -> Option<String> {
        let id = self.pick(self.swarms[swarm].services.keys().cloned().collect())?;
        if self.below(3) > 0 {
            let private = self.pick(vec![PrivatePort::Closed, PrivatePort::Bound, PrivatePort::BoundAndListed])?;
            let service = self.swarms[swarm].services.get_mut(&id)?;
            service.is_sticky ^= true;
            service.private = private;
            return Some(format!("label {id} as {private:?}"));
        }
        self.swarms[swarm].services.remove(&id);
        self.stop(|container| container.service.as_ref() == Some(&id));
        Some(format!("remove {id}"))
    }

    pub(super) fn start_container(&mut self, host: usize, swarm: usize) -> Option<String> {
        let ModelSwarm { networks, services, .. } = &self.swarms[swarm];
        let tasks = services.iter().map(|(id, service)| (service.network.clone(), Some(id.clone())));
        let (network, service) = self.pick(tasks.chain(networks.keys().map(|id| (id.clone(), None))).collect())?;
        let known = find_network(&self.cluster.nodes[host].tables, &network)?.id;
        let name = self.name("container");
        let (endpoint, ip) = (ids::endpoint(&name), [10, self.swarms[swarm].networks[&network], 0, self.count].into());
        self.cluster.attach(host, &known, (endpoint, ip), service.as_deref().map(ids::service));
        let started = format!("{name} on {network}");
        let port = service.as_ref().map_or(0, |id| self.swarms[swarm].services[id].target);
        self.containers.push(ModelContainer { host, endpoint, network, service, is_given_up: false, port });
        Some(started)
    }
}
