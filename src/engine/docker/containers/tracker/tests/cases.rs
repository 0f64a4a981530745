//! Single rules of the tracker, each with the few inputs that show it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::daemon::endpoints::engine::labels::StoredLabels;
use crate::engine::docker::api::DockerApiError;
use crate::engine::docker::containers::events::ContainerEvent;
use crate::engine::docker::containers::list::ContainerSelection;
use crate::engine::docker::containers::tracker::messages::Generation;
use crate::engine::docker::containers::tracker::{
    ContainerTracker, DescriptionOutcome, Inspection, NetworkMix, TrackerAction, TrackerInput,
};
use crate::engine::docker::ids::{ContainerId, DockerNetworkId};
use crate::engine::docker::testing::listed;

const SIGTERM: i32 = 15;
const SIGWINCH: i32 = 28;

/// A tracker whose dockerd has one container, `app`, and answers only when the test says so.
struct ManualDockerd {
    tracker: ContainerTracker,
    now: Instant,
    /// Of the inspection that is under way.
    asked: Option<Generation>,
    actions: Vec<TrackerAction>,
}

fn app() -> ContainerId {
    ContainerId::new("app")
}

fn entry(state: &str, network: &str, labels: Value) -> Value {
    json!({ "Id": "app", "State": state, "Labels": labels, "NetworkSettings": { "Networks": { network: {} } } })
}

impl ManualDockerd {
    fn new() -> ManualDockerd {
        let tracker = ContainerTracker::new(StoredLabels::default());
        let mut dockerd = ManualDockerd { tracker, now: Instant::now(), asked: None, actions: Vec::new() };
        dockerd.tell(TrackerInput::Restored);
        dockerd.tell(TrackerInput::Subscribed);
        dockerd.list([]);
        dockerd
    }

    fn tell(&mut self, input: TrackerInput) {
        for action in self.tracker.step(input, self.now) {
            match action {
                TrackerAction::Inspect(_, generation) => self.asked = Some(generation),
                action => self.actions.push(action),
            }
        }
    }

    fn event(&mut self, event: ContainerEvent) {
        self.tell(TrackerInput::Event(app(), event));
    }

    fn wait(&mut self, seconds: u64) {
        self.now += Duration::from_secs(seconds);
        self.tell(TrackerInput::Tick);
    }

    fn list<const N: usize>(&mut self, entries: [Value; N]) {
        let request = self.tracker.list_request(ContainerSelection::All, self.now);
        self.tell(TrackerInput::Listed(request, Ok(entries.map(listed).into())));
    }

    /// Answers the inspection. `state` and `config` are added to those of a running container on `shop`.
    fn inspected(&mut self, state: Value, config: Value) {
        let mut running = json!({ "Running": true, "Status": "running", "Pid": 7 });
        running.as_object_mut().unwrap().extend(state.as_object().unwrap().clone());
        let networks = json!({ "Networks": { "shop": { "NetworkID": "n", "EndpointID": "e" } } });
        let container =
            json!({ "Id": "app", "Name": "/app", "State": running, "Config": config, "NetworkSettings": networks });

        let container = Arc::new(serde_json::from_value(container).unwrap());
        let inspection = Inspection { container, networks: NetworkMix::Ours };
        let asked = self.asked.take().expect("no inspection is under way");
        self.tell(TrackerInput::Inspected(app(), asked, Ok(inspection)));
    }

    /// Completes the writes that are under way or follow, and returns what they were.
    fn writes(&mut self) -> Vec<&'static str> {
        let mut writes = Vec::new();
        while let Some(action) = self.actions.pop() {
            match action {
                TrackerAction::Drain(id) => {
                    writes.push("drain");
                    self.tell(TrackerInput::Drained(id));
                }
                TrackerAction::Describe(described) => {
                    writes.push(if described.is_stopping { "stopping" } else { "describe" });
                    self.tell(TrackerInput::Described(app(), DescriptionOutcome::default()));
                }
                _ => {}
            }
        }
        writes
    }

    /// Whether the tracker asks for the container's networks within the next seconds.
    fn polls_networks(&mut self) -> bool {
        while self.answer_poll() {}
        self.wait(3);
        self.answer_poll()
    }

    /// Returns whether one was under way.
    fn answer_poll(&mut self) -> bool {
        let is_poll = |action: &TrackerAction| match action {
            TrackerAction::List(request) => matches!(request.selection, ContainerSelection::Ids(_)),
            _ => false,
        };
        let Some(TrackerAction::List(request)) = self.actions.drain(..).find(is_poll) else { return false };
        self.tell(TrackerInput::Listed(request, Ok(Vec::new())));
        true
    }

    fn summary_health(&self) -> Option<String> {
        self.tracker.summaries()[0].details.health.clone()
    }
}

#[test]
fn an_inspection_that_ends_after_its_containers_removal_leaves_no_row() {
    let mut dockerd = ManualDockerd::new();
    dockerd.event(ContainerEvent::Started);
    dockerd.inspected(json!({}), json!({}));
    assert_eq!(dockerd.tracker.to_stored().plain_containers.len(), 1);

    dockerd.event(ContainerEvent::Changed);
    dockerd.event(ContainerEvent::Removed);
    dockerd.inspected(json!({}), json!({}));
    dockerd.list([entry("running", "shop", json!({}))]);

    assert_eq!((dockerd.tracker.to_stored(), dockerd.tracker.records().count()), (StoredLabels::default(), 0));
}

#[test]
fn a_stale_inspection_is_dropped_and_asked_for_again() {
    let mut dockerd = ManualDockerd::new();
    dockerd.event(ContainerEvent::Created { has_settings: false });
    dockerd.event(ContainerEvent::Started);

    dockerd.inspected(json!({ "Running": false, "Status": "created" }), json!({}));
    assert_eq!(dockerd.tracker.summaries(), []);

    dockerd.inspected(json!({}), json!({}));
    assert!(dockerd.tracker.summaries()[0].details.is_running());
}

#[test]
fn a_labelled_container_is_polled_unless_it_runs() {
    let labels = json!({ "vxmesh.deny": "any" });
    let mut dockerd = ManualDockerd::new();
    for (state, is_polled) in [("exited", true), ("restarting", true), ("running", false)] {
        dockerd.list([entry(state, "back", labels.clone())]);
        assert_eq!(dockerd.polls_networks(), is_polled, "{state}");
    }
}

#[test]
fn a_stopped_container_with_rules_takes_the_place_of_the_inherited_networks() {
    let mut dockerd = ManualDockerd::new();
    dockerd.tracker.inherited_networks = ["old".to_owned()].into();
    dockerd.list([entry("exited", "jobs", json!({}))]);
    let restricted = |dockerd: &ManualDockerd| {
        ["old", "jobs"].map(|name| dockerd.tracker.expects_restricted_container(&DockerNetworkId::new("0a"), name))
    };
    assert_eq!(restricted(&dockerd), [true, false]);

    dockerd.tell(TrackerInput::StoppedWithRules([app()].into()));
    assert_eq!(restricted(&dockerd), [false, true]);
    assert!(dockerd.polls_networks());

    // A dockerd that goes down must not take that away.
    dockerd.tell(TrackerInput::ConnectionLost);
    dockerd.tell(TrackerInput::StoppedWithRules([].into()));
    assert_eq!(dockerd.tracker.to_stored().networks, ["jobs".to_owned()].into());
}

#[test]
fn a_dockerd_that_restarts_beside_a_container_does_not_reset_its_health() {
    let mut dockerd = ManualDockerd::new();
    for (status, pid, expected) in [("healthy", 7, "healthy"), ("starting", 7, "healthy"), ("starting", 8, "starting")]
    {
        dockerd.event(ContainerEvent::HealthChanged);
        dockerd.inspected(json!({ "Health": { "Status": status }, "Pid": pid }), json!({}));
        assert_eq!(dockerd.summary_health().as_deref(), Some(expected));
    }
}

#[test]
fn a_list_of_the_running_containers_shows_a_missed_exit() {
    let mut dockerd = ManualDockerd::new();
    dockerd.event(ContainerEvent::Started);
    dockerd.inspected(json!({}), json!({}));
    dockerd.tell(TrackerInput::ConnectionLost);
    dockerd.tell(TrackerInput::Subscribed);

    let request = dockerd.tracker.list_request(ContainerSelection::Running, dockerd.now);
    dockerd.tell(TrackerInput::Listed(request, Ok(Vec::new())));

    assert!(!dockerd.tracker.summaries()[0].details.is_running());
}

#[test]
fn a_container_is_drained_from_its_own_stop_signal_until_its_grace_period_is_over() {
    let config = json!({ "StopSignal": "SIGWINCH", "StopTimeout": 60 });
    let mut dockerd = ManualDockerd::new();
    dockerd.event(ContainerEvent::Started);
    dockerd.event(ContainerEvent::Signalled(SIGWINCH));
    dockerd.inspected(json!({}), config.clone());
    assert_eq!(dockerd.writes(), ["drain", "stopping"]);

    dockerd.wait(74);
    assert_eq!(dockerd.asked, None);

    dockerd.wait(1);
    dockerd.inspected(json!({}), config);
    assert_eq!(dockerd.writes(), ["describe"]);
}

#[test]
fn a_backend_is_described_only_once_its_image_is_read() {
    let mut dockerd = ManualDockerd::new();
    dockerd.event(ContainerEvent::Started);
    dockerd.inspected(json!({}), json!({ "Labels": { "vxmesh.service": "web" } }));
    assert_eq!(dockerd.writes(), [] as [&str; 0]);

    dockerd.tell(TrackerInput::ImageRead(app(), Ok(Some(BTreeMap::new()))));
    assert_eq!(dockerd.writes(), ["describe"]);
}

#[test]
fn a_container_that_is_listed_before_it_can_be_inspected_keeps_its_record() {
    let mut dockerd = ManualDockerd::new();
    dockerd.list([entry("created", "shop", json!({ "vxmesh.deny": "any" }))]);

    let missing = DockerApiError::Refused(404, "no such container".to_owned());
    let asked = dockerd.asked.take().unwrap();
    dockerd.tell(TrackerInput::Inspected(app(), asked, Err(missing)));

    assert_eq!(dockerd.tracker.labelled_ids(), [app()]);
}

#[test]
fn a_drain_ends_with_its_process_although_the_events_of_the_restart_are_lost() {
    let config = json!({ "StopTimeout": 300 });
    let mut dockerd = ManualDockerd::new();
    dockerd.event(ContainerEvent::Started);
    dockerd.inspected(json!({}), config.clone());
    dockerd.event(ContainerEvent::Signalled(SIGTERM));
    assert_eq!(dockerd.writes(), ["describe", "drain"]);

    dockerd.event(ContainerEvent::HealthChanged);
    dockerd.inspected(json!({ "Pid": 8 }), config);

    assert_eq!(dockerd.writes(), ["describe"]);
}

#[test]
fn the_first_names_of_a_client_wait_only_for_a_locked_container_on_its_bridge() {
    for (network_of_locked, waits) in [("cloud", true), ("bridge", false)] {
        let on = |id: &str, network: &str| {
            let networks = json!({ "Networks": { network: { "NetworkID": network, "EndpointID": id } } });
            json!({ "Id": id, "State": "running", "NetworkSettings": networks })
        };
        let mut dockerd = ManualDockerd::new();
        dockerd.tell(TrackerInput::ConnectionLost);
        dockerd.tell(TrackerInput::Subscribed);
        dockerd.list([on("app", "cloud"), on("locked", network_of_locked)]);

        let networks = NetworkMix::Mixed { foreign: [DockerNetworkId::new("cloud")].into() };
        let inspection = Inspection { container: Arc::new(listed(on("app", "cloud"))), networks };
        let asked = dockerd.asked.take().unwrap();
        dockerd.tell(TrackerInput::Inspected(app(), asked, Ok(inspection)));

        let is_told =
            |action: &TrackerAction| matches!(action, TrackerAction::UpdateResolver(ids) if ids.contains(&app()));
        assert_eq!(dockerd.actions.iter().any(is_told), !waits, "{network_of_locked}");
    }
}
