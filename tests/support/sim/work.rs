//! The users' commands: networks are created and deleted, endpoints are attached, detached and
//! moved, and services change. The commands are the daemon's.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use ipnet::IpNet;
use vxmesh::wire::vxlan::Vni;
use vxmesh_controlplane::cluster::rpc::RpcResponse;
use vxmesh_controlplane::node::{
    self, Allocation, AllocationStep, Attachment, IpamResult, NamespaceId, Sandbox, ServiceNetworkChange,
    ServiceUpdate, TapKind,
};
use vxmesh_controlplane::tables::{
    EndpointLocation, EndpointRecord, Id, NetworkRecord, NewEndpoint, NewNetwork, ServiceRecord,
};
use vxmesh_datapath::core::Now;

use super::calls::Caller;
use super::services;
use super::world::{What, World};

/// The number of times that a user repeats a refused command.
const MAX_COMMAND_RETRIES: usize = 6;
/// The time of all creations: services with the same name and time are ordered by their ids.
const CREATED: SystemTime = SystemTime::UNIX_EPOCH;

/// A user's command.
#[derive(Clone)]
pub enum Command {
    /// Create a network with this VNI and subnet. By default, the host chooses any VNI and a /24.
    Create(Option<Vni>, Option<IpNet>),
    /// Attach an endpoint to this network, with this address or any.
    Attach(Id, Option<IpAddr>),
    /// Create a service on this network.
    Serve(Id),
    /// Change a service: its networks, and its time to drain.
    Change(Id, ServiceNetworkChange, Option<u32>),
}

/// The result of a command.
enum Made {
    Network(NetworkRecord),
    /// An endpoint without an interface.
    Endpoint(EndpointRecord),
    Service(ServiceRecord),
}

type Decide = Box<dyn FnMut(&mut node::NodeState, Now) -> IpamResult<Made>>;

/// A command under way.
struct Job {
    host: usize,
    command: Command,
    errand: Allocation<Decide>,
    /// The number of retries after a refusal.
    retries: usize,
    /// The endpoint whose interface is being made.
    attaching: Option<EndpointRecord>,
}

/// All commands under way.
#[derive(Default)]
pub struct Jobs {
    under_way: BTreeMap<u64, Job>,
    last: u64,
    pub done: u64,
    pub refused: u64,
    /// How often a command was refused, and its user tried again.
    pub repeated: u64,
    /// The number of requests for shares.
    pub shares: u64,
}

impl Jobs {
    pub fn forget(&mut self, host: usize) {
        self.under_way.retain(|_, job| job.host != host);
    }

    pub fn is_idle(&self) -> bool {
        self.under_way.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.under_way.len()
    }
}

impl World {
    /// Gives a command to a host.
    pub fn command(&mut self, host: usize, command: Command) {
        self.jobs.last += 1;
        let errand = Allocation::new(self.decision(&command));
        let job = Job { host, command, errand, retries: 0, attaching: None };
        self.jobs.under_way.insert(self.jobs.last, job);
        self.retry(self.jobs.last);
    }

    /// Takes the next step of the command with this job number: tries it, asks another node for a range that it lacks,
    /// or completes an attach.
    pub fn retry(&mut self, number: u64) {
        let Some(mut job) = self.jobs.under_way.remove(&number) else { return };
        if let Some(endpoint) = job.attaching.take() {
            return self.finish_attach(job.host, &endpoint);
        }

        let host = job.host;
        let step = self.change(host, |node, clock| job.errand.next(node, clock));
        match step {
            None => self.give_up(number, job),
            Some(AllocationStep::Ask(call)) => {
                self.jobs.shares += 1;
                self.jobs.under_way.insert(number, job);
                self.call(host, Caller::Job(number), call.exchange, call.at, call.request);
            }
            Some(AllocationStep::Done(Made::Endpoint(endpoint))) => {
                // As in the daemon, some time passes between an endpoint's reservation and its completion.
                job.attaching = Some(endpoint);
                self.jobs.under_way.insert(number, job);
                let time = self.dice.millis(1, 300);
                self.after(host, time, What::Retry(number));
            }
            Some(AllocationStep::Done(made)) => {
                self.jobs.done += 1;
                self.note_made(host, made);
            }
        }
    }

    fn note_made(&mut self, host: usize, made: Made) {
        let Some(machine) = self.hosts[host].machine() else { return };
        match made {
            Made::Network(network) => {
                let (vni, subnet) = (network.vni.get(), network.pools[0].net);
                self.truth.create(machine.me(), network.id, vni, subnet);
            }
            Made::Service(service) => self.truth.note_vips(machine, &service),
            Made::Endpoint(_) => {}
        }
    }

    /// Publishes an endpoint whose interface was made.
    fn finish_attach(&mut self, host: usize, endpoint: &EndpointRecord) {
        let done = self.change(host, |node, clock| {
            node.complete_attach(clock, endpoint.clone(), Default::default(), |_| {})?;
            Ok(node.machine.me())
        });
        let Some(me) = done else {
            self.with_node(host, |node, _| node.abandon_attach(endpoint));
            self.jobs.refused += 1;
            return;
        };
        self.jobs.done += 1;
        let (network, id) = (endpoint.network, endpoint.id);
        endpoint.addresses.iter().for_each(|ip| self.truth.attach(me, network, id, *ip));
    }

    /// Plans another try of a refused command, or gives the command up.
    fn give_up(&mut self, number: u64, mut job: Job) {
        job.retries += 1;
        if job.retries > MAX_COMMAND_RETRIES || !self.hosts[job.host].is_up() {
            self.jobs.refused += 1;
            return;
        }
        self.jobs.repeated += 1;
        job.errand = Allocation::new(self.decision(&job.command));
        self.after(job.host, Duration::from_millis(500), What::Retry(number));
        self.jobs.under_way.insert(number, job);
    }

    /// Handles the answer to a request for a share.
    pub fn shared(&mut self, number: u64, response: Option<RpcResponse>) {
        let Some(mut job) = self.jobs.under_way.remove(&number) else { return };
        let answer = response.ok_or_else(|| "no answer".to_owned());
        self.with_node(job.host, |node, clock| {
            job.errand.answered(node, clock, answer);
        });
        self.jobs.under_way.insert(number, job);
        self.retry(number);
    }

    /// Turns a command into the call of `NodeState` that carries it out. Its id is drawn here, so that it stays the
    /// same when the call is repeated after the host has asked for a range.
    fn decision(&mut self, command: &Command) -> Decide {
        let random: [u8; 32] = self.dice.bytes();
        match command {
            Command::Create(vni, subnet) => {
                let new = NewNetwork {
                    name: format!("net-{}", Id(random).short()),
                    subnets: subnet.iter().copied().collect(),
                    vni: *vni,
                    ..NewNetwork::default()
                };
                Box::new(move |node, now| node.create_network(now, &new, random, CREATED, &[]).map(Made::Network))
            }
            Command::Attach(network, ip) => {
                let (network, id) = (*network, Id(random));
                let new = NewEndpoint {
                    default_name: Some(format!("ep-{}", id.short())),
                    ips: ip.iter().copied().collect(),
                    ..NewEndpoint::default()
                };
                let attachment = attachment(random);
                Box::new(move |node, now| {
                    let made = node.attach(now, &network, &new, &id, &attachment, CREATED);
                    made.map(Made::Endpoint)
                })
            }
            Command::Serve(network) => {
                let service = services::new(Id(random), *network);
                Box::new(move |node, now| node.create_service(now, &service).map(Made::Service))
            }
            Command::Change(service, networks, drain) => {
                let (id, networks) = (*service, networks.clone());
                let update = ServiceUpdate { drain: *drain, ..ServiceUpdate::default() };
                Box::new(move |node, now| node.update_service(now, &id, &networks, &update).map(Made::Service))
            }
        }
    }

    /// Deletes a network that is unused, as far as the host knows.
    pub fn delete_network(&mut self, host: usize) {
        let Some(node) = &self.hosts[host].node else { return };
        let unused = node.tables.networks().filter(|n| node.tables.check_unused(n).is_ok());
        let unused: Vec<Id> = unused.map(|n| n.id).collect();
        let Some(id) = self.dice.pick(&unused) else { return };
        if self.change(host, |node, clock| node.remove_network(clock, &id)).is_some() {
            self.truth.delete_network(host, id);
        }
    }

    /// Detaches a random endpoint of the host. Returns the network and the address.
    pub fn detach(&mut self, host: usize) -> Option<(Id, IpAddr)> {
        let node = self.hosts[host].node.as_ref().filter(|_| !self.hosts[host].disk_full)?;
        let me = node.machine.me();
        let is_published = |e: &&EndpointRecord| node.machine.endpoints().any(|(_, _, id, _)| id == e.id);
        let here = node.tables.endpoints().filter(|e| e.holder == EndpointLocation::Here);
        let own: Vec<EndpointRecord> = here.filter(is_published).cloned().collect();
        let endpoint = self.dice.pick(&own)?;
        let (network, id) = (endpoint.network, endpoint.id);
        self.truth.detach(host, me, network, id);
        self.with_node(host, |node, clock| {
            node.detach(clock, &endpoint);
        });
        Some((network, endpoint.addresses[0]))
    }

    /// Returns a random network that the host knows.
    pub fn some_network(&mut self, host: usize) -> Option<Id> {
        let machine = self.hosts[host].machine()?;
        let all: Vec<Id> = machine.networks().map(|n| n.id).collect();
        self.dice.pick(&all)
    }
}

/// Returns an interface in a sandbox of its own.
pub(super) fn attachment(random: [u8; 32]) -> Attachment {
    let ino = u64::from_le_bytes([random[0], random[1], random[2], random[3], 0, 0, 0, 0]);
    Attachment {
        sandbox: Sandbox::Netns("box".to_owned()),
        namespace: NamespaceId { dev: 4, ino },
        ifname: "eth0".to_owned(),
        index: Some(2),
        kind: TapKind::Fast,
        reason: None,
        resolv_conf: None,
        guest: None,
        engine: false,
        engine_bridge: false,
        bridge_ports: Vec::new(),
        addresses_on_other_drivers: Vec::new(),
        pauses_bridges: false,
        neighbour_effect: Default::default(),
        host_gateway: false,
        backend: None,
        resolvers: Vec::new(),
        rate: Default::default(),
        labels: Default::default(),
        given: None,
        origin: None,
    }
}
