//! The cluster as the API shows it.

use std::time::Duration;

use ipnet::IpNet;
use vxmesh_controlplane::cluster::allocate;
use vxmesh_controlplane::cluster::entry::{IpamResource, NodeId};
use vxmesh_controlplane::cluster::owned::{NumberRange, RangeSet};
use vxmesh_controlplane::cluster::state::{ClusterState, DataPathState};
use vxmesh_controlplane::compact::OrderBy;
use vxmesh_controlplane::peer_state::{PeerFault, PeerState};
use vxmesh_controlplane::tables::NetworkBody;
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::pmtu::PathStatus;
use vxmesh_datapath::core::seal::SessionReport;

use super::nat;
use crate::api;
use crate::daemon::Control;
use crate::daemon::components::seal::view::SessionViews;
use crate::daemon::shared::state::DaemonState;

impl Control {
    pub fn cluster(&self) -> api::Cluster {
        let sessions = self.dataplane.sessions();
        let state = self.lock();
        let machine = &state.node.machine;
        let pools = machine.pools();
        api::Cluster {
            id: state.cluster.tag.to_string(),
            default_addr_pool: pools.map(|p| p.pools.clone()).unwrap_or_default(),
            default_addr_pool_mask_length: pools.map_or(0, |p| p.length),
            key: machine.key_number(),
            next_key: machine.next_key_number(),
            level: machine.level().to_string(),
            nodes: nodes(&state, self.now(), &sessions),
        }
    }
}

/// All members, this host first, the others by name.
fn nodes(state: &DaemonState, now: Now, sessions: &[SessionReport]) -> Vec<api::Node> {
    let sessions = SessionViews::new(sessions, state);
    let members = state.node.machine.replica().members();
    let mut all: Vec<api::Node> = members.map(|id| node(state, now, &sessions, id)).collect();
    all.order_by(|a, b| (!a.this, &a.name, &a.id).cmp(&(!b.this, &b.name, &b.id)));
    all
}

/// One member. If its description has not arrived yet, the addresses and the version are this host's.
pub(super) fn node(state: &DaemonState, now: Now, sessions: &SessionViews, id: NodeId) -> api::Node {
    let machine = &state.node.machine;
    let description = machine.replica().node(&id).unwrap_or(machine.own());

    api::Node {
        id: id.to_string(),
        name: machine.name_of(&id),
        this: id == machine.me(),
        state: liveness(state, now, id),
        vtep: description.vtep,
        control: description.control,
        version: description.program.clone(),
        start: format!("{:016x}", description.start),
        votes: machine.voters().contains(&id),
        endpoints: machine.endpoints_at(id).count(),
        drained: state.node.is_drained(id),
        behind_nat: machine.is_hidden(&id),
        path: nat::path(state, &id, sessions.path_to(&id)),
        path_mtu: machine.path_mtu(&id),
        data: machine.data_path(&id).map(|path| data_path(&path, now)),
        seal: sessions.with(&id),
    }
}

/// Whether a member answers, for `node ls` and `status`.
pub(super) fn liveness(state: &DaemonState, now: Now, id: NodeId) -> api::NodeState {
    let machine = &state.node.machine;
    if id == machine.me() {
        return state.node.removed_by().map_or(api::NodeState::Up, |by| api::NodeState::Removed { by });
    }
    match state.node.peer_state(now, &id) {
        PeerState::Presumed | PeerState::Unheard => api::NodeState::Unknown,
        peer if peer.fault() == Some(PeerFault::Silent) => match machine.down_since(&id) {
            Some(since) => api::NodeState::Down { seconds: now.saturating_sub(since).as_secs() },
            None => api::NodeState::Unknown,
        },
        // The other faults have fields of their own.
        _ => api::NodeState::Up,
    }
}

pub(super) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

fn data_path(path: &DataPathState, now: Now) -> api::DataPath {
    let silent = match path.standing {
        PathStatus::Silent(since) => Some(now.saturating_sub(since).as_secs()),
        _ => None,
    };
    let round_trip = path.standing.round_trip().map(micros);
    api::DataPath {
        round_trip,
        round_trip_microseconds: round_trip,
        silent,
        silent_seconds: silent,
        arrives: path.is_heard,
    }
}

/// The cluster's part of `status`.
pub(in crate::daemon) fn state(state: &DaemonState, now: Now) -> api::ClusterState {
    let machine = &state.node.machine;
    let differing = machine.differing(now);
    api::ClusterState {
        id: state.cluster.tag.to_string(),
        nodes: machine.replica().members().count(),
        up: 1 + machine.up().len(),
        control: machine.own().control,
        health: machine.health(),
        key: machine.key_number(),
        level: machine.level().to_string(),
        older: machine.older().map(|id| machine.name_of(&id)).collect(),
        differing: differing.map(|id| machine.name_of(&id)).collect(),
        refused: refused(state),
        capacity: capacity(machine),
    }
}

/// What this host has refused: entries by their author, and then what has no known sender.
fn refused(state: &DaemonState) -> Vec<api::Refused> {
    let machine = &state.node.machine;
    let mut all = Vec::new();
    for ((node, refusal), count) in machine.replica().refused() {
        all.push(api::Refused { node: machine.name_of(node), reason: refusal.name().to_owned(), count: *count });
    }
    for (reason, count) in &machine.counters().refused {
        all.push(api::Refused { node: String::new(), reason: reason.to_string(), count: *count });
    }

    let count = state.cluster.refused_connections;
    if count > 0 {
        all.push(api::Refused { node: String::new(), reason: "connection".to_owned(), count });
    }
    all
}

/// The resources for allocation: VNIs, default subnets, and each network's addresses.
fn capacity(machine: &ClusterState) -> Vec<api::Capacity> {
    let mut all = vec![of_space(machine, "vni", IpamResource::Vni, &[allocate::ALL_VNIS], 1)];
    if let Some(pools) = machine.pools() {
        let parts: Vec<NumberRange> = pools.pools.iter().map(|p| NumberRange::from(IpNet::from(*p))).collect();
        let block = 1u128 << (32 - pools.length.min(32));
        all.push(of_space(machine, "subnets", IpamResource::Ipv4, &parts, block));
    }
    for network in machine.networks() {
        all.extend(subnets(machine, network).into_iter().map(|(_, capacity)| capacity));
    }
    all
}

/// The addresses of each subnet of a network.
pub(in crate::daemon) fn subnets(machine: &ClusterState, network: &NetworkBody) -> Vec<(IpNet, api::Capacity)> {
    let mut subnets = Vec::new();
    for (index, pool) in network.pools.iter().enumerate() {
        let name = format!("{} {}", network.name, pool.net);
        let resource = IpamResource::Pool(network.id, index as u8);
        subnets.push((pool.net, of_space(machine, &name, resource, &[NumberRange::from(pool.part())], 1)));
    }
    subnets
}

/// How much of a resource is used, and how much each node owns. Only the numbers within `parts` count, in units of
/// `block` numbers: a default subnet is many addresses.
fn of_space(
    machine: &ClusterState,
    name: &str,
    resource: IpamResource,
    parts: &[NumberRange],
    block: u128,
) -> api::Capacity {
    let used = machine.used(resource);
    let shares = machine.owned_ranges(resource).map(|(node, owned)| api::Share {
        node: machine.name_of(&node),
        owned: blocks_within(&owned.ranges, parts, block),
        free: blocks_within(&owned.free(&used), parts, block),
    });

    let total = parts.iter().map(NumberRange::count).fold(0, u128::saturating_add);
    api::Capacity {
        resource: name.to_owned(),
        total: whole_blocks(total, block),
        used: blocks_within(&used, parts, block),
        shares: shares.filter(|share| share.owned > 0).collect(),
    }
}

fn blocks_within(numbers: &RangeSet, parts: &[NumberRange], block: u128) -> u64 {
    let counts = parts.iter().map(|part| numbers.intersect(&(*part).into()).count());
    whole_blocks(counts.fold(0, u128::saturating_add), block)
}

/// Saturates: an IPv6 subnet may have more addresses than a `u64` counts.
fn whole_blocks(numbers: u128, block: u128) -> u64 {
    u64::try_from(numbers / block).unwrap_or(u64::MAX)
}
