//! The steps `interface` and `listener`: what the kernels of the destination's containers have. A call that a container
//! has answered outweighs them, because bridges, DNAT and proxies inside it can do what its sockets do not show.

use std::collections::BTreeSet;
use std::ops::Range;

use vxmesh_datapath::wire::protocol::Protocol;

use super::interface;
use super::listener::{self, ListenerCheck};
use super::steps::{Fault, StepKind, StepLog};
use super::survey::{ObservedTarget, Survey};
use crate::api::StepResult;
use crate::host::dns::RESOLVER_IP;
use crate::host::inspect::probe::ProbeOutcome;

/// Checks for `explain` the interface and the listener of each container behind one destination, such as a service's
/// backends. `targets` are their indices in `survey.targets`. Returns those at fault, whose failed test connections
/// (calls) need no other explanation.
pub(super) fn judge(steps: &mut StepLog, survey: &Survey, targets: Range<usize>) -> BTreeSet<usize> {
    let any_has_answered = targets.clone().any(|index| survey.has_answered(index));
    let mut faulty = BTreeSet::new();

    for index in targets {
        let observed = &survey.targets[index];
        let mut calls = survey.calls.iter().filter(|call| call.plan.targets.contains(&index));

        // A backend that is not ready, and that no call has reached, has no part in the result.
        if !observed.target.is_ready && calls.clone().all(|call| observed.sighting(call).is_none()) {
            continue;
        }

        if let Some(note) = observed.state.as_ref().ok().and_then(|state| state.held_back.clone()) {
            steps.add(StepKind::Interface, &observed.target.host, StepResult::Impaired, note, None);
        }

        // The balancer retries a refused connection at another backend, but not an unanswered one. So the other
        // backends cannot stand in for one at which calls hang.
        let hangs = calls.any(|call| match observed.sighting(call) {
            Some(seen) => seen.answer.is_none(),
            None => call.plan.targets.len() == 1 && call.outcome == ProbeOutcome::Silent,
        });
        let server =
            Server { observed, has_answered: survey.has_answered(index), others_stand_in: any_has_answered && !hangs };

        if server.judge_interface(steps) || server.judge_listener(steps, survey.protocol) {
            faulty.insert(index);
        }
    }
    faulty
}

/// One container behind a destination.
struct Server<'a> {
    observed: &'a ObservedTarget,
    has_answered: bool,
    /// Whether other backends answer the calls that this one refuses.
    others_stand_in: bool,
}

impl Server<'_> {
    /// The `interface` step, which has a row only if the interface is at fault or unknown. Returns whether it is at
    /// fault.
    fn judge_interface(&self, steps: &mut StepLog) -> bool {
        let ObservedTarget { target, state, .. } = self.observed;
        if self.has_answered || target.at.ip().is_loopback() {
            return false;
        }

        let Ok(state) = state else {
            let listener_step_says_it = target.at.port() != 0;
            if !listener_step_says_it {
                steps.add(StepKind::Interface, &target.host, StepResult::Untried, self.why_unknown(), None);
            }
            return false;
        };

        let Some(fault) = interface::fault(&target.name, &state.interface, |ip| ip == target.at.ip()) else {
            return false;
        };
        steps.add(StepKind::Interface, &target.host, StepResult::Failed, fault.found, Some(fault.problem));
        true
    }

    /// The `listener` step of `explain`: checks in this container's sockets whether it listens on the destination port,
    /// and adds a row to `steps`. Returns whether the container is at fault. Port 0 means that the user has named no
    /// port, so there is nothing to check.
    ///
    /// A test connection to that port has been tried before, and `has_answered` is its result.
    fn judge_listener(&self, steps: &mut StepLog, protocol: Protocol) -> bool {
        let target = &self.observed.target;
        let name = &target.name;
        let port = target.at.port();
        if port == 0 {
            return false;
        }
        let Ok(state) = &self.observed.state else {
            steps.add(StepKind::Listener, &target.host, StepResult::Untried, self.why_unknown(), None);
            return false;
        };

        let (result, found, problem) = match listener::check(name, &state.listeners, target.at, protocol) {
            // An answer from 127.0.0.11:53 is that of the container's DNS resolver, which needs no socket at that port.
            _ if self.has_answered && target.at == (RESOLVER_IP, 53).into() => {
                (StepResult::Ok, format!("{} is the resolver of {name}", target.at), None)
            }
            ListenerCheck::Listens(found) => (StepResult::Ok, found, None),
            // Nothing listens, yet the test connection was answered: the container must redirect the port.
            ListenerCheck::Closed(_) if self.has_answered => {
                (StepResult::Ok, format!("{name} redirects port {port}"), None)
            }
            ListenerCheck::Closed(Fault { found, problem }) => {
                // Connections can still work if other backends of the service answer in this one's place.
                let result = if self.others_stand_in { StepResult::Impaired } else { StepResult::Failed };
                (result, found, Some(problem))
            }
            // The accept queue is full, and the kernel drops SYNs meanwhile.
            ListenerCheck::Full(Fault { found, problem }) => {
                let result = if self.has_answered { StepResult::Impaired } else { StepResult::Failed };
                (result, found, Some(problem))
            }
        };

        let is_faulty = problem.is_some();
        steps.add(StepKind::Listener, &target.host, result, found, problem);
        is_faulty
    }

    fn why_unknown(&self) -> String {
        match &self.observed.state {
            Ok(_) => String::new(),
            Err(why) => format!("cannot inspect {}: {why}", self.observed.target.name),
        }
    }
}
