//! Real nodes without a network between them, which carry out the reconciler's commands.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, SystemTime};

use vxmesh_controlplane::cluster::entry::{EntryKey, EntryVersion, NodeBody, SignedEntry};
use vxmesh_controlplane::cluster::rpc::{RpcRequest, RpcResponse};
use vxmesh_controlplane::cluster::secret::identity::NodeIdentity;
use vxmesh_controlplane::cluster::state::{ClusterStart, ClusterState, IdentityOrigin};
use vxmesh_controlplane::node::{
    Allocation, AllocationStep, Attachment, IpamResult, NamespaceId, NodeState, Sandbox, TapKind,
};
use vxmesh_controlplane::tables::{
    EndpointRecord, Id, LocalUnderlay, NetworkRecord, NewEndpoint, NewNetwork, ServiceMembership, Tables,
};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::balance::BackendHealth;

use crate::engine::docker::ids;
use crate::engine::docker::swarm::reconcile::SwarmCommand;
use crate::engine::docker::swarm::services::find_network;

/// The nodes' own time stands still, so that none takes another for down.
pub(in crate::engine) const NODE_TIME: Now = Duration::from_secs(100);

pub(in crate::engine) struct Cluster {
    pub(in crate::engine) nodes: Vec<NodeState>,
}

pub(super) const OWN_VERSION: &str = env!("CARGO_PKG_VERSION");

fn start(n: u8, program: &str, entries: Vec<SignedEntry>) -> NodeState {
    let control = SocketAddr::from(([192, 0, 2, n], 7946));
    let node = NodeBody {
        name: format!("n{n}"),
        vtep: control.ip(),
        control,
        mtu: 1500,
        program: program.into(),
        floor: EntryVersion(0),
        exchange: [0; 32],
        start: 0,
        leaving: false,
        settled: 0,
        vote: None,
        vouches: Default::default(),
    };
    let identity = NodeIdentity::from_seed(&[n; 32]);
    let start = ClusterStart { identity, origin: IdentityOrigin::Made, node, generation: 1, entries };
    let tables = Tables::new(7, LocalUnderlay { vtep: control.ip(), mtu: 1500 });
    let mut host = NodeState::new(ClusterState::new(NODE_TIME, start, [n; 32], [n; 16]), tables, Default::default());
    host.rebuild_tables(NODE_TIME);
    host
}

impl Cluster {
    pub(in crate::engine) fn new(size: u8) -> Cluster {
        let mut first = start(1, OWN_VERSION, Vec::new());
        for n in 2..=size {
            let identity = NodeIdentity::from_seed(&[n; 32]);
            let request = RpcRequest::to_join(&identity, start(n, OWN_VERSION, Vec::new()).machine.own());
            assert!(matches!(first.machine.admit(NODE_TIME, identity.id(), request), RpcResponse::Entries(_)));
        }
        let entries: Vec<_> = first.machine.replica().entries().cloned().collect();
        let others = (2..=size).map(|n| start(n, OWN_VERSION, entries.clone()));
        let mut cluster = Cluster { nodes: [first].into_iter().chain(others).collect() };
        cluster.gossip();
        cluster
    }

    /// Restarts a node as the version `program`, and gives the others its new description.
    pub(super) fn restart_as(&mut self, host: usize, program: &str) {
        self.restart(host, program, |_| true);

        let me = self.nodes[host].machine.me();
        let description = self.nodes[host].machine.replica().entry(&EntryKey::Node(me)).unwrap().clone();
        for node in self.nodes.iter_mut().filter(|node| node.machine.me() != me) {
            node.machine.merge_entries(NODE_TIME, me, RpcResponse::Entries(vec![description.clone()])).unwrap();
        }
        self.gossip();
    }

    /// Restarts a node without the description of the member `other`, as if that had not arrived yet.
    pub(super) fn restart_without_description(&mut self, host: usize, other: usize) {
        let description = EntryKey::Node(self.nodes[other].machine.me());
        self.restart(host, OWN_VERSION, |entry| entry.key != description);
    }

    fn restart(&mut self, host: usize, program: &str, is_stored: impl Fn(&SignedEntry) -> bool) {
        let stored = self.nodes[host].machine.replica().entries().filter(|entry| is_stored(entry)).cloned().collect();
        self.nodes[host] = start(host as u8 + 1, program, stored);
    }

    /// Passes changed entries on until all nodes have them.
    pub(super) fn gossip(&mut self) {
        let mut is_quiet = false;
        while !std::mem::replace(&mut is_quiet, true) {
            for from in 0..self.nodes.len() {
                let (changed, machine) = (self.nodes[from].update_tables(NODE_TIME).entries, &self.nodes[from].machine);
                let entries: Vec<_> = changed.iter().filter_map(|key| machine.replica().entry(key)).cloned().collect();
                let me = machine.me();
                for node in self.nodes.iter_mut().filter(|node| node.machine.me() != me && !entries.is_empty()) {
                    node.machine.merge_entries(NODE_TIME, me, RpcResponse::Entries(entries.clone())).unwrap();
                    is_quiet = false;
                }
            }
        }
    }

    /// Runs a command that may need address ranges of other nodes.
    pub(in crate::engine) fn decide<T>(
        &mut self,
        host: usize,
        decide: impl FnMut(&mut NodeState, Now) -> IpamResult<T>,
    ) -> T {
        let (mut allocation, me) = (Allocation::new(decide), self.nodes[host].machine.me());
        loop {
            let step = allocation.next(&mut self.nodes[host], NODE_TIME).unwrap();
            self.gossip();
            let rpc = match step {
                AllocationStep::Done(made) => return made,
                AllocationStep::Ask(rpc) => rpc,
            };
            let peer = self.nodes.iter_mut().find(|node| node.machine.own().control == rpc.at).unwrap();
            let answer = peer.machine.request(NODE_TIME, me, rpc.request);
            allocation.answered(&mut self.nodes[host], NODE_TIME, Ok(answer));
        }
    }

    /// `id` is Docker's.
    pub(in crate::engine) fn create_network(&mut self, host: usize, id: &str, new: &NewNetwork) -> NetworkRecord {
        self.decide(host, |node, now| node.create_network(now, new, ids::network(id), SystemTime::UNIX_EPOCH, &[]))
    }

    pub(in crate::engine) fn attachment(id: &Id) -> Attachment {
        Attachment {
            sandbox: Sandbox::Netns(id.short()),
            namespace: NamespaceId { dev: 4, ino: 1 },
            ifname: id.short(),
            index: None,
            guest: None,
            kind: TapKind::Fast,
            reason: None,
            resolv_conf: None,
            engine: true,
            origin: None,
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
        }
    }

    /// The container has the endpoint's id.
    pub(super) fn attach(&mut self, host: usize, network: &Id, (id, ip): (Id, IpAddr), service: Option<Id>) {
        let attachment = Cluster::attachment(&id);
        let new = NewEndpoint { default_name: Some(id.short()), ips: vec![ip], ..NewEndpoint::default() };
        let node = &mut self.nodes[host];
        let endpoint = node.attach(NODE_TIME, network, &new, &id, &attachment, SystemTime::UNIX_EPOCH).unwrap();
        let service = service.map(|service| ServiceMembership { service, weight: 1, standing: BackendHealth::Ready });
        let endpoint = EndpointRecord { service, container: Some(id.to_string()), ..endpoint };
        node.complete_attach(NODE_TIME, endpoint, Default::default(), |_| {}).unwrap();
        self.gossip();
    }

    pub(super) fn detach(&mut self, host: usize, id: &Id) {
        let endpoint = self.nodes[host].tables.get_endpoint(id).unwrap().clone();
        self.nodes[host].detach(NODE_TIME, &endpoint);
        self.gossip();
    }

    pub(super) fn carry_out(&mut self, host: usize, command: SwarmCommand) {
        let node = &mut self.nodes[host];
        match command {
            SwarmCommand::Announce(swarm) => node.set_managed_swarm(NODE_TIME, swarm),
            SwarmCommand::RemoveService(id, _) => node.remove_service(NODE_TIME, &id),
            SwarmCommand::DropNetwork(id, _) => node.withdraw_network(NODE_TIME, &id),
            SwarmCommand::ProvideService(wanted) => node.provide_service(NODE_TIME, &wanted.record, &wanted.vips),
            SwarmCommand::ProvideNetwork(listed, swarm) => {
                let known = find_network(&node.tables, &listed.id).map(|network| network.id);
                let id = known.unwrap_or_else(|| self.create_network(host, &listed.id, &listed.as_new()).id);
                let node = &mut self.nodes[host];
                node.set_swarm_of_network(NODE_TIME, &id, &swarm).unwrap();
                node.revise_network(NODE_TIME, &id, |record| listed.revise(record))
            }
        }
        .unwrap();
        self.gossip();
    }
}
