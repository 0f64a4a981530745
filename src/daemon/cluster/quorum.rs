//! What `status` says about the voters: a warning one loss ahead, and the command that can remove a lost host.

use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::cluster::state::{ClusterState, RemovalAdvice};
use vxmesh_controlplane::cluster::voting::is_majority;
use vxmesh_controlplane::tables::{listed, shell_word};
use vxmesh_datapath::core::Now;

use super::causes;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::daemon::shared::state::{DaemonState, UnreachableCause};

/// The command that removes nodes that do not answer. Without a quorum, `node rm` is refused.
pub(super) fn removal_command(machine: &ClusterState, now: Now, nodes: &[String]) -> String {
    let nodes = Vec::from_iter(nodes.iter().map(|node| shell_word(node))).join(" ");
    match machine.removal_advice(now) {
        RemovalAdvice::Remove => format!("`vxmesh node rm {nodes}`"),
        RemovalAdvice::Invite => {
            format!("`vxmesh node rm {nodes}`, after adding a public host with `vxmesh cluster invite HOST`")
        }
        RemovalAdvice::Recover(lost) => format!(
            "`vxmesh cluster recover` on each remaining host (this permanently removes {}, and splits the cluster if \
             this host is merely disconnected)",
            listed(lost.iter().map(|id| machine.name_of(id)))
        ),
    }
}

/// A problem if the loss of one more voter would end the quorum. One or two hosts never have a voter to spare, so
/// that is no problem.
pub(super) fn warning(state: &DaemonState, now: Now) -> Option<ActiveProblem> {
    let machine = &state.node.machine;
    let voters = machine.voters();
    let (here, away): (Vec<NodeId>, Vec<NodeId>) = voters.iter().partition(|id| machine.can_call(now, id));
    let is_bare_majority = is_majority(here.len(), &voters) && !is_majority(here.len() - 1, &voters);
    if !is_bare_majority {
        return None;
    }

    // A voter that runs behind a closed port has a problem of its own, with another remedy.
    if away.iter().any(|id| causes::of(state, id) == UnreachableCause::NoAnswer) {
        return Some(codes::voters_away(names(machine, &here), names(machine, &away)));
    }

    let on_probation = machine.on_probation(now);
    if away.is_empty() && !on_probation.is_empty() {
        return Some(codes::voters_new(names(machine, &here), names(machine, &on_probation)));
    }
    None
}

fn names(machine: &ClusterState, nodes: &[NodeId]) -> String {
    listed(nodes.iter().map(|id| machine.name_of(id)))
}
