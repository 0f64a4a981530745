//! The cluster's problems in `status`: unreachable nodes, blocked ports, address conflicts and path MTUs.

use std::collections::BTreeSet;

use super::{causes, duplicates, nat, quorum};
use crate::api;
use crate::core::Now;
use crate::core::cluster::entry::{EndpointBody, EntryKey, NodeId};
use crate::core::cluster::state::{ClusterState, DataPathState};
use crate::core::compact::CollectBTree;
use crate::core::pmtu::PathStatus;
use crate::core::release::Release;
use crate::core::tables::{self, Id};
use crate::daemon::Control;
use crate::daemon::state::{ActiveProblem, DaemonState, UnreachableCause};

pub(in crate::daemon) fn find(control: &Control, state: &DaemonState) -> Vec<ActiveProblem> {
    // A removed host gets no messages, so it knows no other problems.
    if let Some(by) = state.host.removed_by() {
        return ActiveProblem::about("cluster", [api::removal_notice(&by)]).collect();
    }
    let machine = &state.host.machine;
    if let Some(by) = machine.disowned_by() {
        return ActiveProblem::about("cluster", [api::removal_notice(&machine.name_of(&by))]).collect();
    }
    let mut problems: Vec<ActiveProblem> =
        ActiveProblem::about("address", duplicates::find(state, control.now())).collect();
    problems.extend(address_conflicts(machine));
    problems.extend(namesakes(state));
    problems.extend(ActiveProblem::about("cluster", left_out(machine)));
    problems.extend(ActiveProblem::about("limit", machine.replica().room_warnings()));
    problems.extend(too_old(machine));
    problems.extend(nat::problems(control, state));
    problems.extend(diagnosed(state, control.options.data_port));
    problems.extend(silent(state, control.now()));
    problems.extend(ActiveProblem::about("cluster", quorum::warning(state, control.now())));
    problems.extend(ActiveProblem::about("cluster", unsettled(state, control.now())));
    problems.extend(ActiveProblem::about("cluster", missed_history(machine)));
    problems.extend(ActiveProblem::about("endpoint", state.cut_off.iter().map(|c| c.sentence.clone())));
    problems.extend(orphaned_endpoints(state));
    problems.extend(blocked_data_ports(state, control.options.data_port));
    problems.extend(path_mtu_problems(machine));
    problems
}

/// Sentences about nodes that claim the address of another.
fn address_conflicts(machine: &ClusterState) -> Vec<ActiveProblem> {
    // `duplicates` tells of this host's own address.
    let others = machine.false_claims().filter(|(_, holder)| *holder != machine.me());
    let sentence = |(id, holder)| {
        let (name, holder_name) = (machine.name_of(&id), machine.name_of(&holder));
        let vtep = machine.replica().node(&id).map(|node| node.vtep.to_string());
        let what = format!(
            "node {name} says that it has the address {}, which is node {holder_name}'s, so containers on {name} are \
             out of reach: give {name} an address of its own and name it with --advertise, or cut it off and \
             remove it with `vxmesh node rm {name}` if somebody has broken into it",
            vtep.unwrap_or_default()
        );
        ActiveProblem::of("node", &name, what)
    };
    others.take(ActiveProblem::MAX_LISTED_OBJECTS).map(sentence).collect()
}

/// Nodes whose names differ only in case.
fn namesakes(state: &DaemonState) -> Vec<ActiveProblem> {
    let pairs = tables::namesakes(|| state.nodes().map(|node| ((), node.name.as_str())));
    let sentence = |((), one, other)| {
        let what = format!(
            "nodes {one} and {other} have names that differ only in case: start the daemon of one of them with \
             another --name"
        );
        ActiveProblem::of("node", other, what)
    };
    pairs.into_iter().take(ActiveProblem::MAX_LISTED_OBJECTS).map(sentence).collect()
}

/// A sentence if the rules of this version refuse entries on this host's disk.
fn left_out(machine: &ClusterState) -> Option<String> {
    let left_out = machine.replica().left_out();
    let (key, refusal) = left_out.first()?;
    Some(format!(
        "this version left out {} stored records, one of them among the {} ({}): create them again with shorter names \
         and labels, or report this",
        left_out.len(),
        key.kind(),
        refusal.name()
    ))
}

/// Sentences about nodes whose version cannot read the cluster's tables.
fn too_old(machine: &ClusterState) -> Vec<ActiveProblem> {
    let sentence = |id, name: &str| {
        let (release, level) = (machine.release_of(&id), machine.level());
        format!(
            "node {name} runs vxmesh {release}, which cannot read the cluster's tables any more: install vxmesh \
             {level} or later there"
        )
    };
    few(machine, machine.too_old(), sentence, "run a version that cannot read the cluster's tables")
}

/// Sentences about nodes that are out of reach for a known cause.
fn diagnosed(state: &DaemonState, data_port: u16) -> Vec<ActiveProblem> {
    let machine = &state.host.machine;
    let all = machine.replica().others().filter_map(|id| {
        let (peer, cause) = (machine.replica().node(&id)?, causes::of(state, &id));
        let what = causes::sentence(&cause, machine.own(), peer, data_port)?;
        let kind = match cause {
            UnreachableCause::Disowns => "cluster",
            UnreachableCause::Refuses => "node",
            _ => causes::UNDERLAY_PROBLEM_KIND,
        };
        Some(ActiveProblem::of(kind, &peer.name, what))
    });
    ActiveProblem::few(causes::UNDERLAY_PROBLEM_KIND, all, "nodes are out of reach: `vxmesh node ls` shows them")
}

/// Sentences about nodes that are down without a known cause.
fn silent(state: &DaemonState, now: Now) -> Vec<ActiveProblem> {
    let machine = &state.host.machine;
    let silent = machine.replica().others().filter(|id| {
        !machine.is_up(id) && matches!(causes::of(state, id), UnreachableCause::None | UnreachableCause::NoAnswer)
    });
    // If this host has another address, too, neither finds the other.
    let moved = match machine.up().is_empty() {
        true => ", run `vxmesh cluster join` with its new address if it has one",
        false => "",
    };
    let has_relay = machine.public_members().any(|id| id == machine.me() || machine.is_up(&id));
    let sentence = |id, name: &str| {
        let silent = format!("node {name} does not answer, and its containers are out of reach");
        let port = machine.replica().node(&id).unwrap_or(machine.own()).control.port();
        match at_same_address(machine, &id) {
            Some(new) if is_replaced(machine, &id, &new) => format!(
                "node {name} ({id:?}) has lost its state, and is a new node at the same address: {}remove the old one \
                 with {}",
                lost_containers(machine, &id, new),
                quorum::removal_command(machine, now, &format!("{id:?}"))
            ),
            Some(other) => format!(
                "{silent}: it advertises the address of {}, so if both hosts run, start their daemons with an \
                 --advertise that differs",
                machine.name_of(&other)
            ),
            // A description that has not arrived cannot be tested.
            None if causes::of(state, &id) == UnreachableCause::None && machine.replica().node(&id).is_some() => silent,
            // Its silence says nothing about the host, so no removal is advised.
            None if machine.is_hidden(&id) && !has_relay => {
                format!("{silent}: it is behind NAT, and no public member answers that could relay")
            }
            None if machine.is_hidden(&id) => format!(
                "{silent}: start its daemon, and see that it reaches the public members; only if the host is lost for \
                 good, remove it with {}",
                quorum::removal_command(machine, now, name)
            ),
            None => format!(
                "{silent}: start its daemon{moved}, and open TCP and UDP {port}; only if the host is lost for good, \
                 remove it with {}",
                quorum::removal_command(machine, now, name)
            ),
        }
    };
    few(machine, silent, sentence, "do not answer")
}

/// Another node that is up at a silent node's address.
fn at_same_address(machine: &ClusterState, id: &NodeId) -> Option<NodeId> {
    let address = |id: &NodeId| machine.replica().node(id).map(|node| node.vtep);
    let at = address(id)?;
    let mut others = machine.replica().members().filter(|other| other != id);
    others.find(|o| (*o == machine.me() || machine.is_up(o)) && address(o) == Some(at))
}

/// Whether `old` has not described itself since `new` was admitted. Otherwise they are two hosts.
fn is_replaced(machine: &ClusterState, old: &NodeId, new: &NodeId) -> bool {
    let version = |key| machine.replica().entry(&key).map(|entry| entry.version);
    version(EntryKey::Node(*old)) < version(EntryKey::Member(*new))
}

/// Advice about the containers of a silent node that the `new` one at its address lacks.
fn lost_containers(machine: &ClusterState, id: &NodeId, new: NodeId) -> String {
    let held_by = |holder: NodeId| {
        let held = machine.endpoints_at(holder);
        held.map(|(_, network, _, body)| (network, body.name.as_str()))
    };
    let back: BTreeSet<(Id, &str)> = held_by(new).into_set();
    let lost = held_by(*id).filter(|container| !back.contains(container));
    let names: Vec<&str> = lost.map(|(_, name)| name).take(ActiveProblem::MAX_LISTED_OBJECTS).collect();
    match names.is_empty() {
        true => String::new(),
        false => format!("attach its containers there again ({}), and ", names.join(", ")),
    }
}

/// Sentences about endpoints here that a restored backup does not have.
fn orphaned_endpoints(state: &DaemonState) -> Vec<ActiveProblem> {
    let sentence = |(network, _, body): (Id, Id, &EndpointBody)| {
        let network = state.host.tables.get_network(&network).map_or("", |n| &n.name);
        let what = format!(
            "endpoint {0} has no network, since this host's state is older: attach its container to {network} again, \
             or remove it with `vxmesh detach {0}`",
            body.name
        );
        ActiveProblem::of("endpoint", &body.name, what)
    };
    let orphans = state.host.orphaned_endpoints().map(sentence);
    ActiveProblem::few("endpoint", orphans, "endpoints are to be attached again")
}

/// A sentence if address ranges of removed nodes wait for members that are down.
fn unsettled(state: &DaemonState, now: Now) -> Option<String> {
    let machine = &state.host.machine;
    let mut waits = machine.unsettled();
    waits.retain(|id| *id != machine.me() && !machine.is_up(id));
    waits.retain(|id| causes::of(state, id) == UnreachableCause::NoAnswer);
    let names: Vec<String> =
        waits.iter().take(ActiveProblem::MAX_LISTED_OBJECTS).map(|id| machine.name_of(id)).collect();
    // Hosts that have left in good order leave nothing to reclaim.
    (!names.is_empty() && machine.has_ownerless_ranges()).then(|| {
        format!(
            "address ranges of removed nodes cannot be used again before these nodes answer: {}; start their daemons, \
             or remove them too with {}",
            names.join(", "),
            quorum::removal_command(machine, now, &names.join(" "))
        )
    })
}

fn missed_history(machine: &ClusterState) -> Option<String> {
    let what = "this host has missed removals that the cluster has forgotten since, and cannot catch up: run `vxmesh \
        cluster leave --force` here, and join again";
    machine.has_missed_history().then(|| what.to_owned())
}

/// Sentences about directions in which frames do not arrive. Both hosts report the same.
fn blocked_data_ports(state: &DaemonState, port: u16) -> Vec<ActiveProblem> {
    let machine = &state.host.machine;
    let me = machine.name_of(&machine.me());
    // The probes' answers come by the gossip port, and go to the advertised address: rule these out first.
    let is_to_blame = |id: &NodeId| {
        let tested = state.cluster.diagnoses.latest.get(id).is_some_and(|d| d.data_path_failed);
        tested && matches!(causes::of(state, id), UnreachableCause::None | UnreachableCause::NoAnswer)
    };
    let with = |fault: fn(&DataPathState) -> bool| {
        let has = move |id: &NodeId| machine.data_path(id).is_some_and(|path| fault(&path));
        machine.data_peers().filter(|id| machine.is_up(id)).filter(has).filter(is_to_blame)
    };
    let sentence = |id: NodeId, from: &str, to: &str| {
        let unknown = match machine.release_of(&id) < Release::WITH_UNDERLAY_QUESTION {
            true => ", and see that both daemons have the same --data-port",
            false => "",
        };
        // When many hosts stop at once, the failure detector takes a while to reach each of them.
        let stopped = match causes::of(state, &id) {
            UnreachableCause::NoAnswer => "TCP gets no answer either, so see that the other daemon runs, and ",
            _ => "",
        };
        format!(
            "UDP {port} from {from} to {to} does not arrive, and their containers cannot reach each other: \
             {stopped}open the port in firewalls and security groups{unknown}"
        )
    };
    let there = with(|path| matches!(path.standing, PathStatus::Silent(_)));
    let here = with(|path| !path.is_heard);
    let unreached = |id, name: &str| sentence(id, &me, name);
    let unheard = |id, name: &str| sentence(id, name, &me);
    let mut problems = few(machine, there, unreached, "do not get this host's frames");
    problems.extend(few(machine, here, unheard, "send frames that do not arrive here"));
    problems
}

fn path_mtu_problems(machine: &ClusterState) -> Vec<ActiveProblem> {
    // PPPoE and mobile networks are narrow by design, and their users can repair nothing.
    let has_nat = |id: &NodeId| machine.is_hidden(id) || machine.is_hidden(&machine.me());
    let is_narrow = |id: &NodeId| machine.data_path(id).is_some_and(|path| path.is_narrow) && !has_nat(id);
    let sentence = |_, name: &str| {
        format!(
            "large packets do not arrive at {name}, and containers use smaller ones: `vxmesh ping {name}` shows the \
             size that passes, and what to repair"
        )
    };
    few(machine, machine.data_peers().filter(is_narrow), sentence, "do not get large packets")
}

/// A sentence for each of the first nodes, and one that says `what` of the others. `sentence` gets a
/// node's id and name.
fn few(
    machine: &ClusterState,
    nodes: impl Iterator<Item = NodeId>,
    sentence: impl Fn(NodeId, &str) -> String,
    what: &str,
) -> Vec<ActiveProblem> {
    let all = nodes.map(|id| {
        let name = machine.name_of(&id);
        ActiveProblem::of("node", &name, sentence(id, &name))
    });
    ActiveProblem::few("node", all, &format!("nodes {what}: `vxmesh node ls` shows them"))
}
