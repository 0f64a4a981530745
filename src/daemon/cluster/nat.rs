//! Hosts behind NAT as the API shows them: this host's relays, the paths to other hosts, and problems.

use std::time::Duration;

use crate::api;
use crate::core::cluster::entry::NodeId;
use crate::daemon::state::{ActiveProblem, DaemonShared, DaemonState};

/// A relay that restarts, or has not heard of a new member yet, is no problem.
const PARKING_PROBLEM_DELAY: Duration = Duration::from_secs(5);

/// `None` on a public host.
pub(in crate::daemon) fn status(shared: &DaemonShared, state: &DaemonState) -> Option<api::BehindNat> {
    let parked = state.cluster.diagnoses.relays.iter().filter(|(_, outcome)| outcome.is_ok());
    shared.options.behind_nat.then(|| api::BehindNat {
        public_address: *shared.dataplane.seen_address().borrow(),
        relays: parked.map(|(relay, _)| state.host.machine.name_of(relay)).collect(),
    })
}

/// The path to a node as the data plane has `reported` it. `None` between two public hosts.
pub(super) fn path(state: &DaemonState, id: &NodeId, reported: Option<&api::NatPath>) -> Option<api::NatPath> {
    let machine = &state.host.machine;
    let has_nat = *id != machine.me() && (machine.is_hidden(id) || machine.is_hidden(&machine.me()));
    has_nat.then(|| reported.cloned().unwrap_or_default())
}

pub(super) fn problems(shared: &DaemonShared, state: &DaemonState) -> Vec<ActiveProblem> {
    let machine = &state.host.machine;
    let mut problems: Vec<ActiveProblem> = ActiveProblem::about("limit", shared.parked.problem()).collect();
    if shared.options.behind_nat && machine.replica().others().next().is_some() {
        let is_described = machine.replica().others().all(|id| machine.replica().node(&id).is_some());
        let what = "all members are behind NAT, so none reaches another: start one that the others can reach without \
                    --behind-nat, and run `vxmesh cluster join` with its address on the others";
        let is_stranded = is_described && machine.public_members().next().is_none();
        problems.extend(ActiveProblem::about("cluster", is_stranded.then(|| what.to_owned())));
    }
    for (relay, outcome) in &state.cluster.diagnoses.relays {
        // A relay that is down is a problem already.
        if let Err(failure) = outcome
            && machine.is_up(relay)
            && shared.now() >= failure.since + PARKING_PROBLEM_DELAY
        {
            let (name, port) = (machine.name_of(relay), machine.contact(relay).map_or(0, |(_, at)| at.port()));
            let what = format!(
                "node {name} keeps no connection of this host, so it cannot relay requests to it ({}): see that TCP \
                 {port} of {name} is open, and `vxmesh status` there",
                failure.why
            );
            problems.push(ActiveProblem::of("node", &name, what));
        }
    }
    problems
}
