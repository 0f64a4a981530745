//! Reads any JSON as another host's query, and as each kind of answer.

use serde::Serialize;
use serde::de::DeserializeOwned;
use vxmesh_controlplane::tables::shown_name::stands_for;

use crate::api::conditions::FlowConditions;
use crate::api::container_list::ContainerAnswer;
use crate::api::probe::{ContainerState, HostPort, TapSightings};
use crate::api::{
    Calls, CaptureBatch, ClusterHost, ClusterStatus, Destination, DnsQuery, ExplainIngress, Explanation, FlowReport,
    HostProblems, PeerQuery, TrafficReport, UnderlayAnswer,
};

/// Reads `input` as the daemon does, and uses what was read.
pub fn run(input: &[u8]) {
    if let Some(PeerQuery::Explain(request)) = read(input)
        && let Ok(destination) = request.to.parse::<Destination>()
    {
        assert_eq!(destination.to_string().parse(), Ok(destination));
    }
    let _ = ExplainIngress::new(String::from_utf8_lossy(input)).parts();
    match read(input) {
        Some(PeerQuery::FlowList { query, .. }) => {
            stands_for(query.from.as_deref().unwrap_or_default(), query.to.as_deref().unwrap_or_default(), "blue");
            drop(FlowConditions::new(&query));
        }
        Some(PeerQuery::Capture { options, .. }) => drop(options.parse().map(|filter| filter.passes(input))),
        _ => {}
    }
    if let Some(mut traffic) = read::<TrafficReport>(input) {
        traffic.containers.sort_by(|a, b| a.traffic.order().cmp(&b.traffic.order()));
        traffic.links.sort_by_key(|it| it.link.amounts.bytes());
    }
    read::<FlowReport>(input);
    read::<DnsQuery>(input);
    read::<Calls>(input);
    read::<Explanation>(input);
    read::<Vec<Result<ContainerState, String>>>(input);
    read::<Vec<Option<TapSightings>>>(input);
    read::<HostPort>(input);
    read::<CaptureBatch>(input);
    read::<UnderlayAnswer>(input);
    problems(&String::from_utf8_lossy(input));
    containers(&String::from_utf8_lossy(input));
}

/// Takes `json` for a host's containers. No id that is kept can change the path of a reader's request.
fn containers(json: &str) {
    let Ok(ContainerAnswer::Listed(list)) = ContainerAnswer::read(json) else { return };
    for id in list.containers.iter().map(|container| &container.details.id) {
        assert!(!id.is_empty() && id.bytes().all(|byte| byte.is_ascii_alphanumeric()));
    }
}

/// Takes `json` for the problems of two hosts. What is kept of it fits the limits, and each problem names both once.
fn problems(json: &str) {
    let (Ok(one), Ok(other)) = (HostProblems::read(json), HostProblems::read(json)) else { return };
    HostProblems::read(&serde_json::to_string(&one).expect("it was read")).expect("it is bounded");

    let host = |name: &str| ClusterHost { name: name.into(), id: name.into() };
    let status = ClusterStatus::merge(vec![(host("a"), one), (host("b"), other)]);
    read::<ClusterStatus>(&serde_json::to_vec(&status).expect("it was read")).expect("it was written");
    for problem in &status.problems {
        assert_eq!(problem.hosts, ["a", "b"]);
        problem.details.parts.lines();
    }
}

/// The daemon passes answers on to its client, which must be able to read them.
fn read<T: Serialize + DeserializeOwned>(input: &[u8]) -> Option<T> {
    let value: T = serde_json::from_slice(input).ok()?;
    let written = serde_json::to_vec(&value).expect("it was read");
    serde_json::from_slice::<T>(&written).expect("it was written");
    Some(value)
}
