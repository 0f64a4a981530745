//! Once a path between two hosts has settled, `status`, `node ls`, `service ls` and `explain` say the same of it.

use std::thread;

use serde_json::{Value, json};
use vxmesh::api::{BackendState, Explanation, NodeState, Service, StepResult};

use crate::deadline::ProgressDeadline;
use crate::lab::ChaosLab;
use crate::model::{ChaosModel, HOSTS, InjectedFault};
use crate::probes::RETRY_PAUSE;
use crate::status::is_about_disk;

/// Waits until all that each host says of its paths agrees with the model. Returns the disagreements that stay.
pub(crate) fn check(lab: &ChaosLab, model: &ChaosModel) -> Vec<String> {
    // Such a path never settles on one side.
    if model.outage.is_some_and(|outage| outage.fault.is_partial()) {
        return Vec::new();
    }
    let runs = |host: &usize| model.outage.is_none_or(|outage| outage.fault != InjectedFault::Stopped(*host));
    let pairs = (0..HOSTS).filter(runs).flat_map(|at| (0..HOSTS).map(move |peer| (at, peer)));
    let settle = |(at, peer)| {
        let deadline = ProgressDeadline::new();
        loop {
            let views = views(lab, model, at, peer);
            if views.iter().all(|(_, is_reached)| *is_reached == views[0].1) {
                return None;
            } else if deadline.has_passed() {
                return Some(format!("on whether h{at} reaches h{peer}, these disagree: {views:?}"));
            }
            thread::sleep(RETRY_PAUSE);
        }
    };
    thread::scope(|scope| {
        let checks = pairs.filter(|(at, peer)| at != peer).map(|pair| scope.spawn(move || settle(pair)));
        Vec::from_iter(checks).into_iter().filter_map(|check| check.join().unwrap()).collect()
    })
}

/// Who says whether host `at` reaches `peer`, and what.
fn views(lab: &ChaosLab, model: &ChaosModel, at: usize, peer: usize) -> Vec<(&'static str, bool)> {
    let (host, name) = (&lab.hosts[at], format!("h{peer}"));
    let node = host.nodes().into_iter().find(|node| node.name == name).unwrap();
    let placed = |host: usize| model.containers.iter().filter(move |(_, place)| place.host == host);
    let mut couples = placed(at).flat_map(|here| placed(peer).map(move |there| (here, there)));
    let couple = couples.find(|(here, there)| here.1.network == there.1.network);
    // Nobody minds a closed data port between hosts that exchange no frames.
    let is_probed = couple.is_some() || node.data.is_some();
    let fault = model.outage.map(|outage| outage.fault);
    let is_cut = fault.is_some_and(|fault| fault.stops_gossip(at, peer) || (fault.separates(at, peer) && is_probed));

    let is_up = node.state == NodeState::Up;
    let names_peer = host.problems().iter().any(|it| it.problem.object.as_ref() == Some(&name) && !is_about_disk(it));
    let mut views = vec![
        ("the model", !is_cut),
        ("node ls", is_up && node.data.is_none_or(|data| data.arrives && data.silent.is_none())),
        ("status", !names_peer),
    ];
    let services: Vec<Service> = serde_json::from_value(host.api("GET", "/v1/services", &Value::Null).body).unwrap();
    let backends = services.iter().flat_map(|service| &service.backends).filter(|backend| backend.node == name);
    views.extend(backends.map(|backend| ("service ls", backend.state != BackendState::Away)));

    // It takes seconds on a closed path, so it is asked last. It knows no containers of a host that is down.
    if let Some(((from, _), (to, _))) = couple
        && is_up
        && views.iter().all(|(_, is_reached)| *is_reached != is_cut)
    {
        let question = json!({ "from": format!("c{from}"), "to": format!("c{to}") });
        let told: Explanation = serde_json::from_value(host.api("POST", "/v1/explain", &question).body).unwrap();
        let paths = told.steps.iter().filter(|step| step.step == "path");
        views.extend(paths.map(|step| ("explain", step.result != StepResult::Failed)));
    }
    views
}
