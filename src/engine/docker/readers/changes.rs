//! The events that tell a subscriber what has changed between two views.
//!
//! Clients list all containers again after each event, so one event for each container would only multiply their work.
//! Changes of one kind therefore share an event. Each kind has its own, because clients ignore some kinds:
//! caddy-docker-proxy would miss a start that a `health_status` stood for.

use std::collections::BTreeSet;
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};
use vxmesh_controlplane::compact::CollectBTree;

use super::request::{EventFilter, action_name};
use super::view::ReaderView;
use crate::api::container_list::ContainerDetails;
use crate::engine::docker::containers::summary::ContainerSummary;

/// The events for a subscriber that has `seen` one view, and now gets another. For a new subscriber, the running
/// containers have just started.
pub(super) fn events_between(
    seen: Option<&ReaderView>,
    view: &ReaderView,
    filter: &EventFilter,
    now: SystemTime,
) -> Vec<Value> {
    let mut old = seen.iter().flat_map(|seen| &seen.containers).map(|it| (&it.summary.details.id, it)).into_map();
    let mut changes = Vec::new();
    for container in &view.containers {
        let details = &container.summary.details;
        let was = old.remove(&details.id);
        if !was.is_some_and(|was| was.looks_like(container)) && (seen.is_some() || details.is_running()) {
            changes.push((details, actions_of_change(was.map(|was| &*was.summary), &container.summary)));
        }
    }
    for gone in old.into_values() {
        changes.push((&gone.summary.details, actions_of_removal(&gone.summary.details)));
    }

    let mut events = Vec::new();
    let mut sent = BTreeSet::new();
    for (details, actions) in &changes {
        if let Some(action) = actions.iter().find(|action| filter.accepts(action))
            && sent.insert(action_name(action))
        {
            events.push(event(action, details, now));
        }
    }
    events
}

/// The actions that describe a container's change, the most telling first. A subscriber gets the first that it has
/// asked for. A running container's new name or network counts as a `start`, which all proxies react to.
fn actions_of_change(was: Option<&ContainerSummary>, is: &ContainerSummary) -> Vec<String> {
    let has_new_state = was.is_none_or(|was| was.details.state != is.details.state);
    let has_exited = has_new_state && !is.details.is_running() && is.details.state != "created";
    let mut actions = match was.filter(|was| was.details.is_running()) {
        // A short job can start and exit between two views.
        None if has_exited && was.is_none_or(|was| was.details.state == "created") => texts(&["die", "stop", "start"]),
        _ if has_exited => texts(&["die", "stop"]),
        _ if !is.details.is_running() => Vec::new(),
        Some(was) if is_another_run(was, is) => texts(&["start", "restart", "die", "stop"]),
        Some(was) if is_only_health_new(was, is) => Vec::new(),
        _ => texts(&["start"]),
    };

    if let Some(health) = &is.details.health
        && is.details.is_running()
        && was.is_none_or(|was| was.details.health != is.details.health)
    {
        actions.push(format!("health_status: {health}"));
    }
    if was.is_none() {
        actions.push("create".to_owned());
    }
    actions
}

/// The actions for a container that has left the view. A running one has also stopped: another host lists only those
/// that run.
fn actions_of_removal(was: &ContainerDetails) -> Vec<String> {
    if was.is_running() { texts(&["die", "stop", "destroy"]) } else { texts(&["destroy"]) }
}

fn texts(actions: &[&str]) -> Vec<String> {
    actions.iter().copied().map(str::to_owned).collect()
}

/// Whether a running container has another health, but the same name and networks.
fn is_only_health_new(was: &ContainerSummary, is: &ContainerSummary) -> bool {
    let has_new_health = is.details.health.is_some() && was.details.health != is.details.health;
    has_new_health && was.details.name == is.details.name && was.networks == is.networks
}

/// Whether a running container has restarted between two summaries. Other hosts tell no process, but Docker gives each
/// run new endpoints.
fn is_another_run(was: &ContainerSummary, is: &ContainerSummary) -> bool {
    if let (Some(was), Some(is)) = (was.pid, is.pid) {
        return was != is;
    }
    let (old, new) = (was.endpoints().into_set(), is.endpoints().into_set());
    !old.is_empty() && !new.is_empty() && old.is_disjoint(&new)
}

/// docker-gen drops an event that has no time. `status`, `id` and `from` are the older names of three fields, which
/// Docker sends up to version 1.51 of its API.
fn event(action: &str, container: &ContainerDetails, now: SystemTime) -> Value {
    let ContainerDetails { id, name, image, .. } = container;
    let since_1970 = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    json!({
        "Type": "container",
        "Action": action,
        "Actor": { "ID": id, "Attributes": { "name": name, "image": image } },
        "scope": "local",
        "time": since_1970.as_secs(),
        "timeNano": since_1970.as_nanos() as u64,
        "status": action,
        "id": id,
        "from": image,
    })
}
