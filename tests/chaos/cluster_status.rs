//! `status --cluster` on any host has each lasting problem of every host that it reaches.

use std::thread;

use serde_json::Value;
use vxmesh::api::{ClusterProblem, ProblemDetails, StatusWithCodes};

use crate::deadline::ProgressDeadline;
use crate::lab::ChaosLab;
use crate::model::{ChaosModel, HOSTS, InjectedFault};
use crate::probes::RETRY_PAUSE;
use support::problems::cluster_status;

/// Asks each daemon that runs. Returns what stays missing.
pub(crate) fn check(lab: &ChaosLab, model: &ChaosModel) -> Vec<String> {
    let fault = model.outage.map(|outage| outage.fault);
    // No host reaches another, and each question would only wait for its timeout.
    if fault == Some(InjectedFault::ControlTcpClosed) {
        return Vec::new();
    }

    let settle = |at| {
        let deadline = ProgressDeadline::new();
        loop {
            let failure = compare(lab, fault, at).err()?;
            if deadline.has_passed() {
                return Some(format!("status --cluster on h{at} {failure}"));
            }
            thread::sleep(RETRY_PAUSE);
        }
    };
    (0..HOSTS).filter(|at| fault != Some(InjectedFault::Stopped(*at))).filter_map(settle).collect()
}

/// Compares what host `at` says of the cluster with what each host says of itself. A problem that begins between the
/// two questions is there at the next try.
fn compare(lab: &ChaosLab, fault: Option<InjectedFault>, at: usize) -> Result<(), String> {
    let status = cluster_status(&lab.hosts[at]);
    for (peer, host) in lab.hosts.iter().enumerate() {
        let name = format!("h{peer}");
        if !status.checked.contains(&name) {
            let is_cut = fault.is_some_and(|fault| fault.stops_gossip(at, peer) || fault.separates(at, peer));
            let is_named = status.problems.iter().any(|it| it.details.problem.object.as_ref() == Some(&name));
            if !is_cut || !is_named {
                return Err(format!("has not checked {name}: {status:?}"));
            }
            continue;
        }

        let own = host.api("GET", "/v1/status", &Value::Null).body;
        for problem in serde_json::from_value::<StatusWithCodes>(own).unwrap().problems {
            if !status.problems.iter().any(|listed| listed.hosts.contains(&name) && is_same(listed, &problem)) {
                return Err(format!("lacks what {name} says: {}", problem.problem.what));
            }
        }
    }
    Ok(())
}

/// A figure in the summary may have changed, or the entry may have the code of another host that reports the cause.
fn is_same(ClusterProblem { details, .. }: &ClusterProblem, own: &ProblemDetails) -> bool {
    details.parts.summary == own.parts.summary
        || (details.code == own.code && details.problem.object == own.problem.object)
}
