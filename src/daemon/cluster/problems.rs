//! The cluster's problems in `status`: unreachable nodes, blocked ports, address conflicts and path MTUs.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use vxmesh_controlplane::cluster::entry::{EntryKey, NodeId};
use vxmesh_controlplane::cluster::state::{ClusterState, DataPathState, RemovalAdvice};
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::peer_state::PeerFault;
use vxmesh_controlplane::tables::{self, Id};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::hidden::is_in_name_range;
use vxmesh_datapath::core::pmtu::PathStatus;

use super::allocation::resource_name;
use super::{causes, duplicates, nat, quorum, symptoms};
use crate::api;
use crate::daemon::Control;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::daemon::shared::state::{DaemonState, UnreachableCause};
use crate::host::config::DaemonOptions;

/// How many nodes or containers one sentence names.
const MAX_NAMES_PER_PROBLEM: usize = 10;

/// Collects the problems of cluster membership and of the paths between hosts, in the order in which `status` gets
/// them.
pub(in crate::daemon) fn find(control: &Control, state: &DaemonState) -> Vec<ActiveProblem> {
    let machine = &state.node.machine;
    // This host was removed from the cluster: it has the proof, or a member says so while no other one answers
    // ("disowned"). It gets no more messages, so it cannot know of other problems.
    if let Some(by) = state.node.removed_by().or_else(|| machine.disowned_by().map(|by| machine.name_of(&by))) {
        return vec![codes::host_removed(api::removal_notice(&by))];
    }

    // Members whose identities, addresses or names clash, full tables, and members whose vxmesh is too old.
    let now = control.now();
    let mut problems = duplicates::find(state, now);
    problems.extend(clashes_of_others(state));
    problems.extend(full_tables(machine));
    problems.extend(too_old_members(machine));

    problems.extend(unreachable_members(control, state, now));
    problems.extend(own_losses(state));
    problems.extend(path_problems(state, now, control.options.data_port));
    problems
}

/// Members that cannot be reached, and what that blocks: the quorum, and the reuse of the address ranges of removed
/// nodes.
fn unreachable_members(control: &Control, state: &DaemonState, now: Now) -> Vec<ActiveProblem> {
    let mut problems = Vec::new();
    problems.extend(nat::problems(control, state));
    problems.extend(missing_members(state, now, &control.options));
    problems.extend(quorum::warning(state, now));
    problems.extend(unsettled(state, now));
    problems.extend(starved(&state.node.machine, now));
    problems
}

/// What this host has lost.
fn own_losses(state: &DaemonState) -> Vec<ActiveProblem> {
    let mut problems = Vec::new();
    // Decisions that the cluster no longer keeps.
    if state.node.machine.has_missed_history() {
        problems.push(codes::history_missed());
    }

    // Endpoints that were taken from its containers while it was away.
    problems.extend(state.cut_off.iter().map(|container| container.problem.clone()));

    // The local attachments of endpoints that are still listed for it.
    for (network, _, endpoint) in state.node.orphaned_endpoints() {
        let network = state.node.tables.get_network(&network).map_or("", |network| &network.name);
        problems.push(codes::endpoint_orphaned(&endpoint.name, network));
    }
    problems
}

/// The problems of the paths to other members.
fn path_problems(state: &DaemonState, now: Now, data_port: u16) -> Vec<ActiveProblem> {
    let machine = &state.node.machine;
    let mut problems = Vec::new();
    problems.extend(blocked_data_ports(state, now, data_port));
    problems.extend(path_mtu_problems(machine));
    problems.extend(symptoms::problems(&state.node, now));
    for id in machine.data_peers() {
        if machine.is_up(&id) && machine.data_path(&id).is_some_and(|path| path.is_slow) {
            problems.push(codes::path_slow(machine.name_of(&id)));
        }
    }
    problems
}

/// Members that claim another's address, or have like names.
fn clashes_of_others(state: &DaemonState) -> Vec<ActiveProblem> {
    let machine = &state.node.machine;
    let mut problems = Vec::new();

    // `duplicates` tells of this host's own address.
    for (id, holder) in machine.false_claims().filter(|(_, holder)| *holder != machine.me()) {
        let vtep = machine.replica().node(&id).map(|node| node.vtep.to_string()).unwrap_or_default();
        problems.push(codes::node_claims_address(machine.name_of(&id), vtep, machine.name_of(&holder)));
    }
    for ((), one, other) in tables::namesakes(|| state.nodes().map(|node| ((), node.name.as_str()))) {
        problems.push(codes::node_namesakes(other, one));
    }
    problems
}

/// Records that were left out of the tables, and tables that will soon be full.
fn full_tables(machine: &ClusterState) -> Vec<ActiveProblem> {
    let mut problems = Vec::new();
    let left_out = machine.replica().left_out();
    if let Some((key, refusal)) = left_out.first() {
        problems.push(codes::records_left_out(left_out.len(), key.kind(), refusal.name()));
    }
    problems.extend(machine.replica().room_warnings().map(codes::tables_nearly_full));
    problems
}

fn too_old_members(machine: &ClusterState) -> impl Iterator<Item = ActiveProblem> {
    machine.too_old().map(|id| codes::node_too_old(machine.name_of(&id), machine.release_of(&id), machine.level()))
}

/// Hosts that are in another cluster with this one's token, and members that are out of reach.
fn missing_members(state: &DaemonState, now: Now, options: &DaemonOptions) -> Vec<ActiveProblem> {
    let machine = &state.node.machine;
    // A waiting host has a problem of its own.
    let outsiders = if machine.is_waiting() { BTreeSet::new() } else { machine.hosts_of_other_clusters(now) };
    let mut problems = split_problems(&outsiders);

    for id in machine.replica().others() {
        // It is no use to start the daemon of a member whose host was installed anew.
        let is_reinstalled = machine.replica().node(&id).is_some_and(|node| outsiders.contains(&node.control));
        if !is_reinstalled {
            problems.extend(unreached(state, now, &id, options));
        }
    }
    problems
}

/// A problem for each of some hosts that are in another cluster with this one's token.
fn split_problems(outsiders: &BTreeSet<SocketAddr>) -> Vec<ActiveProblem> {
    let hosts: BTreeSet<String> = outsiders.iter().take(MAX_NAMES_PER_PROBLEM).map(describe_outsider).into_set();
    hosts.into_iter().map(codes::cluster_split).collect()
}

fn describe_outsider(at: &SocketAddr) -> String {
    if is_in_name_range(at.ip()) { "a host behind NAT".to_owned() } else { format!("the host at {}", at.ip()) }
}

/// The problem with a member that is out of reach for a known cause, or down without one.
fn unreached(state: &DaemonState, now: Now, id: &NodeId, options: &DaemonOptions) -> Option<ActiveProblem> {
    let machine = &state.node.machine;
    let peer = machine.replica().node(id);
    let cause = causes::of(state, id);
    if !matches!(cause, UnreachableCause::None | UnreachableCause::NoAnswer) {
        return causes::problem(&cause, machine.own(), peer?, options);
    }
    if super::view::liveness(state, now, *id) == crate::api::NodeState::Up || machine.is_excused(id) {
        return None;
    }

    if let Some(other) = at_same_address(machine, id) {
        return Some(silent_at_shared_address(machine, now, id, other));
    }
    // A description that has not arrived cannot be tested.
    if cause == UnreachableCause::None && peer.is_some() {
        return Some(codes::silent_untested(machine.name_of(id)));
    }
    Some(without_sign_of_life(state, now, id))
}

/// The problem with a silent member at whose address the node `other` is up.
fn silent_at_shared_address(machine: &ClusterState, now: Now, id: &NodeId, other: NodeId) -> ActiveProblem {
    let name = machine.name_of(id);
    if !is_replaced(machine, id, &other) {
        return codes::silent_at_same_address(name, machine.name_of(&other));
    }

    let old_id = format!("{id:?}");
    let removal = quorum::removal_command(machine, now, std::slice::from_ref(&old_id));
    codes::silent_replaced(name, &old_id, lost_containers(machine, id, other), removal)
}

/// The problem with a member that may be lost for good. Its removal is advised unless a relay is what is missing.
fn without_sign_of_life(state: &DaemonState, now: Now, id: &NodeId) -> ActiveProblem {
    let machine = &state.node.machine;
    let name = machine.name_of(id);

    if machine.is_hidden(id) {
        let has_relay = machine.public_members().any(|relay| relay == machine.me() || machine.is_up(&relay));
        if !has_relay {
            return codes::silent_without_relay(name);
        }
        return codes::silent_hidden(&name, quorum::removal_command(machine, now, &[reference(state, id)]));
    }

    let port = machine.replica().node(id).unwrap_or(machine.own()).control.port();
    if machine.removal_advice(now) == RemovalAdvice::Invite {
        return codes::silent_last_relay(name, port);
    }

    // If this host has another address, too, neither finds the other.
    let if_moved = match machine.up().is_empty() {
        true => ", run `vxmesh cluster join --token - HOST` with its new address if it has moved",
        false => "",
    };
    codes::silent_public(&name, if_moved, port, quorum::removal_command(machine, now, &[reference(state, id)]))
}

/// What a command takes for a node: its name, or its id if the host that replaces it has the same name.
fn reference(state: &DaemonState, id: &NodeId) -> String {
    let name = state.node.machine.name_of(id);
    if state.nodes().filter(|node| node.name == name).count() > 1 { format!("{id:?}") } else { name }
}

/// Another node that is up at a silent node's address.
fn at_same_address(machine: &ClusterState, id: &NodeId) -> Option<NodeId> {
    let replica = machine.replica();
    let vtep = replica.node(id)?.vtep;
    let mut up = replica.members().filter(|other| other != id && (*other == machine.me() || machine.is_up(other)));
    up.find(|other| replica.node(other).is_some_and(|node| node.vtep == vtep))
}

/// Whether `old` has not described itself since `new` was admitted. Otherwise they are two hosts.
fn is_replaced(machine: &ClusterState, old: &NodeId, new: &NodeId) -> bool {
    let described = machine.replica().entry(&EntryKey::Node(*old)).map(|entry| entry.version);
    let admitted = machine.replica().entry(&EntryKey::Member(*new)).map(|entry| entry.version);
    described < admitted
}

/// Advice about the containers of a silent node that the `new` one at its address lacks.
fn lost_containers(machine: &ClusterState, id: &NodeId, new: NodeId) -> String {
    let back: BTreeSet<(Id, &str)> = containers_at(machine, new).into_set();
    let lost = containers_at(machine, *id).filter(|container| !back.contains(container));
    let names: Vec<&str> = lost.map(|(_, name)| name).take(MAX_NAMES_PER_PROBLEM).collect();
    match names.is_empty() {
        true => String::new(),
        false => format!("reattach its containers there ({}), and ", names.join(", ")),
    }
}

/// The network and the name of each of a node's endpoints.
fn containers_at(machine: &ClusterState, node: NodeId) -> impl Iterator<Item = (Id, &str)> {
    machine.endpoints_at(node).map(|(_, network, _, endpoint)| (network, endpoint.name.as_str()))
}

/// A problem if address ranges of removed nodes wait for members that are down.
fn unsettled(state: &DaemonState, now: Now) -> Option<ActiveProblem> {
    let machine = &state.node.machine;
    let mut awaited = machine.unsettled();
    awaited.retain(|id| *id != machine.me() && !machine.is_up(id) && !machine.is_excused(id));
    awaited.retain(|id| causes::of(state, id) == UnreachableCause::NoAnswer);
    // Hosts that have left in good order leave nothing to reclaim.
    if awaited.is_empty() || !machine.has_ownerless_ranges() {
        return None;
    }

    let names: Vec<String> = awaited.iter().take(MAX_NAMES_PER_PROBLEM).map(|id| machine.name_of(id)).collect();
    Some(codes::ranges_unsettled(names.join(", "), quorum::removal_command(machine, now, &names)))
}

/// A problem for each resource of which only the ranges of removed nodes are left, while these wait for a laptop.
fn starved(machine: &ClusterState, now: Now) -> Vec<ActiveProblem> {
    let awaited = machine.excused_from_reclaim();
    if awaited.is_empty() {
        return Vec::new();
    }

    let names: Vec<String> = awaited.iter().take(MAX_NAMES_PER_PROBLEM).map(|id| machine.name_of(id)).collect();
    let command = quorum::removal_command(machine, now, &names);
    let resources = machine.starved_resources(now).into_iter().map(|resource| resource_name(machine, resource));
    resources.map(|resource| codes::ranges_exhausted(resource, names.join(", "), &command)).collect()
}

/// Finds the peers whose VXLAN path is closed for no other known cause, and returns a problem for each direction in
/// which frames do not arrive. Both hosts report the same.
fn blocked_data_ports(state: &DaemonState, now: Now, port: u16) -> Vec<ActiveProblem> {
    let machine = &state.node.machine;
    let me = machine.name_of(&machine.me());
    let mut outbound = Vec::new();
    let mut inbound = Vec::new();

    for id in machine.data_peers().filter(|id| state.node.peer_state(now, id).fault() == Some(PeerFault::PathClosed)) {
        let Some(path) = machine.data_path(&id) else { continue };

        // Do not blame the port before a diagnosis has looked for other causes.
        if !is_tested_since_closed(state, &id, &path) {
            continue;
        }

        // `if_stopped` is an optional clause of the problem's message.
        let if_stopped = match causes::of(state, &id) {
            UnreachableCause::None => "",
            // When many hosts stop at once, the failure detector takes a while to reach each of them.
            UnreachableCause::NoAnswer => {
                "TCP does not get through either, so check that the other daemon is running, and "
            }
            // Another data port or a wrong address closes the path too, and has a problem of its own.
            _ => continue,
        };

        if matches!(path.standing, PathStatus::Silent(_)) {
            outbound.push(codes::data_port_closed_to(machine.name_of(&id), port, &me, if_stopped));
        }
        if !path.is_heard {
            inbound.push(codes::data_port_closed_from(machine.name_of(&id), port, &me, if_stopped));
        }
    }

    outbound.append(&mut inbound);
    outbound
}

/// Whether the path to a member is closed, and a diagnosis has looked for other causes since then.
fn is_tested_since_closed(state: &DaemonState, id: &NodeId, path: &DataPathState) -> bool {
    let Some(closed_since) = path.closed_since else { return false };
    state.cluster.diagnoses.latest.get(id).is_some_and(|diagnosis| diagnosis.at >= closed_since)
}

fn path_mtu_problems(machine: &ClusterState) -> Vec<ActiveProblem> {
    let mut problems = Vec::new();
    for id in machine.data_peers().filter(|id| machine.data_path(id).is_some_and(|path| path.is_narrow)) {
        // PPPoE and mobile networks have a low path MTU by design, and their users can repair nothing.
        let has_nat = machine.is_hidden(&id) || machine.is_hidden(&machine.me());
        if !has_nat {
            problems.push(codes::path_narrow(machine.name_of(&id)));
        }
    }
    problems
}
