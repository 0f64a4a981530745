//! Asks `explain` about the paths that a step has probed. The two must agree.

use std::sync::Mutex;

use serde_json::json;
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tokio::time::timeout;
use vxmesh::api::{Explanation, StepResult};

use crate::deadline::ProgressDeadline;
use crate::dice::ChaosRng;
use crate::lab::ChaosLab;
use crate::model::{
    ChaosModel, ChaosParty, HOSTS, InjectedFault, PathExpectation, PathProtocol, PathTarget, TrafficPath,
};
use crate::probes::{FIRST_PROBE_TIMEOUT, PathProber, RETRY_PAUSE};
use crate::sockets::EchoClient;
use support::lab::Family;
use support::profile::HostTrait;

/// Each explanation has up to three queries open at a host, which takes 16 at a time.
const MAX_CONCURRENT_EXPLANATIONS: usize = 5;
/// A failing call takes a second or more, so the fixed seeds ask about a few paths in some steps.
const SAMPLED_PATHS: usize = 5;
const SAMPLED_STEP_INTERVAL: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExplainedPaths {
    Sample,
    All,
}

/// A request to the API about one path.
pub(crate) struct ExplainQuestion {
    way: TrafficPath,
    expect: PathExpectation,
    host: usize,
    /// `None` for `--from-outside`.
    container: Option<usize>,
}

/// The questions for a step's paths. `explain` has none for a call of a host or the LAN to anything but a published
/// port.
pub(crate) fn choose(
    rng: &mut ChaosRng,
    model: &ChaosModel,
    ways: &[(TrafficPath, PathExpectation)],
    (which, step): (ExplainedPaths, usize),
) -> Vec<ExplainQuestion> {
    let mut all = Vec::new();
    for (way, expect) in ways {
        let (container, own) = match (way.from, way.to) {
            (ChaosParty::Container(container), _) => (Some(container), model.host_of(way.from).unwrap()),
            (ChaosParty::Lan, PathTarget::Port { host, .. }) => (None, host),
            // A fault may separate these clients from the port, and other clients not.
            (_, PathTarget::Port { host, .. }) if model.outage.is_none() => (None, host),
            _ => continue,
        };
        let host = match model.outage {
            Some(outage) if outage.fault == InjectedFault::Stopped(own) => continue,
            Some(_) => own,
            None => rng.below(HOSTS),
        };
        all.push(ExplainQuestion { way: *way, expect: expect.clone(), host, container });
    }
    match which {
        ExplainedPaths::All => all,
        ExplainedPaths::Sample if !step.is_multiple_of(SAMPLED_STEP_INTERVAL) => Vec::new(),
        ExplainedPaths::Sample => {
            (0..SAMPLED_PATHS.min(all.len())).map(|_| all.swap_remove(rng.below(all.len()))).collect()
        }
    }
}

/// Returns the disagreements. Call this once the probes have found what the model expects.
pub(crate) fn check(runtime: &Runtime, prober: PathProber<'_>, mut open: Vec<ExplainQuestion>) -> Vec<String> {
    let (is_faulty, mut failures) = (prober.model.outage.is_some(), Vec::new());
    // Not the prober's, which each probe that works would renew.
    let deadline = ProgressDeadline::new();
    while !open.is_empty() && failures.is_empty() {
        let answers = ask_all(runtime, prober.lab, std::mem::take(&mut open));
        for (question, told) in answers {
            let passes = match runtime.block_on(passes(prober, &question)) {
                Ok(passes) => passes,
                Err(failure) => return vec![failure],
            };
            let verdict = verdict(&told);
            // Silence says nothing about UDP, and a host that is cut off cannot watch the others.
            let may_not_know = is_faulty
                || (!passes && question.way.protocol == PathProtocol::Udp)
                || has_called_without_ipv6(prober.model, &question, &told);
            let agrees = verdict.map_or(may_not_know, |verdict| verdict == passes);
            if agrees || verdict == Some(true) && runtime.block_on(only_accepts(prober, &question, &told)) {
                deadline.renew();
                continue;
            }
            let is = if passes { "works" } else { "is closed" };
            let disagreement = format!("{} {is}, but explain on h{} says: {told:#?}", question.way, question.host);
            // On a busy machine, a call times out for no fault. During a fault, the hosts are still finding it.
            if deadline.has_passed() || !is_faulty && !passes {
                failures.push(disagreement);
            } else {
                println!("       asked again: {} {is}, but: {:?}", question.way, told.problem);
                open.push(question);
            }
        }
        if !open.is_empty() {
            std::thread::sleep(RETRY_PAUSE);
        }
    }
    failures
}

/// During a fault, only a new probe tells.
async fn passes(prober: PathProber<'_>, ExplainQuestion { way, expect, .. }: &ExplainQuestion) -> Result<bool, String> {
    Ok(match (expect, prober.model.outage) {
        (PathExpectation::Open(_), None) => true,
        (PathExpectation::Open(servers), Some(_)) => prober.works(way, servers).await?.is_some(),
        (PathExpectation::Closed, Some(_)) => prober.servers.take(prober.knock(way).await).is_some(),
        _ => false,
    })
}

/// Whether `explain` has truly found a listener that leads nowhere. A host that is stopped, or hears no gossip, goes on
/// listening at its published ports. To a host that knows of no such port, it is a server outside, and of these
/// `explain` sees only the handshake.
async fn only_accepts(prober: PathProber<'_>, question: &ExplainQuestion, told: &Explanation) -> bool {
    let (way, outage) = (&question.way, prober.model.outage);
    let PathTarget::Port { host, .. } = way.to else { return false };
    way.protocol == PathProtocol::Tcp
        && outage.is_some_and(|outage| outage.fault.stops_gossip(question.host, host))
        && told.steps.iter().any(|step| step.step == "route" && step.found.contains("is an external address"))
        && matches!(timeout(FIRST_PROBE_TIMEOUT, EchoClient::connect(prober.lab, way)).await, Ok(Ok(_)))
}

/// Whether a host with IPv6 disabled was to call an IPv6 address in place of a client outside.
fn has_called_without_ipv6(model: &ChaosModel, question: &ExplainQuestion, told: &Explanation) -> bool {
    let mut without_ipv6 = (0..HOSTS).filter(|host| model.traits[*host].contains(&HostTrait::Ipv6Disabled));
    let has_no_route = |host| {
        let found = format!("host h{host} has no route to ");
        told.steps.iter().any(|step| step.step == "connect" && step.found.starts_with(&found))
    };
    question.way.family == Family::V6 && without_ipv6.any(has_no_route)
}

/// Whether the path works. `None` if `explain` says that it cannot tell.
fn verdict(told: &Explanation) -> Option<bool> {
    if told.steps.iter().any(|step| step.result == StepResult::Failed) {
        return Some(false);
    }
    let mut calls = told.steps.iter().filter(|step| step.step == "connect").peekable();
    (calls.peek().is_some() && calls.all(|step| step.result == StepResult::Ok)).then_some(true)
}

/// The requests block, and the echo servers need the runtime meanwhile.
fn ask_all(runtime: &Runtime, lab: &ChaosLab, questions: Vec<ExplainQuestion>) -> Vec<(ExplainQuestion, Explanation)> {
    let (waiting, answers) = (&Mutex::new(questions), &Mutex::new(Vec::new()));
    let next = || waiting.lock().unwrap().pop();
    std::thread::scope(|scope| {
        let start = |_| {
            let (working, ended) = oneshot::channel::<()>();
            scope.spawn(move || {
                let _working = working;
                while let Some(question) = next() {
                    let told = ask(lab, &question);
                    answers.lock().unwrap().push((question, told));
                }
            });
            ended
        };
        runtime.block_on(futures_util::future::join_all((0..MAX_CONCURRENT_EXPLANATIONS).map(start)));
    });
    std::mem::take(&mut answers.lock().unwrap())
}

fn ask(lab: &ChaosLab, ExplainQuestion { way, host, container, .. }: &ExplainQuestion) -> Explanation {
    let protocol = if way.protocol == PathProtocol::Tcp { "tcp" } else { "udp" };
    let to = format!("{}/{protocol}", lab.destination(way).unwrap());
    let answer = match container {
        Some(c) => lab.hosts[*host].api("POST", "/v1/explain", &json!({ "from": format!("c{c}"), "to": to })),
        None => lab.hosts[*host].api("POST", "/v1/explain/ingress", &json!({ "to": to })),
    };
    serde_json::from_value(answer.body.clone()).unwrap_or_else(|_| panic!("{way}: h{host} says {}", answer.body))
}
