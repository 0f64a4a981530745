//! One host in simulated time: the real tracker between a model of dockerd, and models of the cluster and the resolver.
//! This file performs the tracker's actions, and carries requests, answers and events with their delays.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use vxmesh_controlplane::tables::Id;
use vxmesh_datapath::core::balance::BackendHealth;

use super::dockerd::{BRIDGE_NETWORK, Dockerd, HEIRS_SERVICE, OUR_NETWORKS};
use crate::daemon::endpoints::engine::labels::StoredLabels;
use crate::daemon::monitor::problem::codes;
use crate::engine::docker::api::DockerApiError;
use crate::engine::docker::containers::backend_health::verdict;
use crate::engine::docker::containers::compose::compose_member;
use crate::engine::docker::containers::events::ContainerEvent;
use crate::engine::docker::containers::inspect::{ContainerInspect, has_settings, service_of_label};
use crate::engine::docker::containers::list::ContainerSelection;
use crate::engine::docker::containers::tracker::messages::Generation;
use crate::engine::docker::containers::tracker::{
    ContainerTracker, DescribedContainer, DescriptionOutcome, ImageLabels, Inspection, NetworkMix, RuleSource,
    TrackerAction, TrackerInput,
};
use crate::engine::docker::ids::{ContainerId, DockerNetworkId};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);
const PARKED_RULES_INTERVAL: Duration = Duration::from_secs(2);

/// What the cluster knows of an endpoint on one of our networks.
#[derive(Debug, Default)]
pub(super) struct Endpoint {
    pub(super) container: Option<ContainerId>,
    pub(super) name: String,
    /// Until its labels are applied.
    pub(super) is_paused: bool,
    pub(super) has_rules: bool,
    pub(super) backend: Option<BackendHealth>,
    pub(super) was_ready: bool,
}

/// Until when each fault lasts.
#[derive(Debug)]
pub(super) struct Faults {
    pub(super) events_dropped_until: Instant,
    pub(super) events_held_until: Instant,
    /// Answers and writes take up to seconds, and so overtake each other.
    pub(super) slow_until: Instant,
    pub(super) errors_until: Instant,
    /// By this time the daemon must have got over all faults so far.
    pub(super) settles_at: Instant,
    /// The same for a locked container: the list that shows a lost event causes an inspection, and only the next one
    /// describes it.
    pub(super) locked_settle_at: Instant,
}

/// What the daemon has asked dockerd.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Requests {
    pub(super) full_lists: usize,
    pub(super) filtered_lists: usize,
    pub(super) inspections: usize,
}

type Step = Box<dyn FnOnce(&mut World)>;

pub(super) struct World {
    pub(super) seed: u64,
    random: u64,
    pub(super) now: Instant,
    /// By their time, and then in the order in which they were planned.
    agenda: BTreeMap<(Instant, u64), Step>,
    serial: u64,
    /// What has happened, for a failure's message.
    pub(super) story: Vec<(Instant, &'static str, ContainerId)>,

    pub(super) dockerd: Dockerd,
    pub(super) faults: Faults,
    pub(super) requests: Requests,
    /// Counts the subscriptions. An event of an earlier one reaches nobody.
    subscription: u64,
    pub(super) is_subscribed: bool,
    pub(super) subscribed_at: Instant,
    last_event_arrival: Instant,

    /// `None` while the daemon is down.
    pub(super) tracker: Option<ContainerTracker>,
    /// Counts the daemon's starts. An answer to an earlier daemon reaches nobody.
    daemon_run: u64,
    pub(super) is_restored: bool,
    next_tick: Option<Instant>,
    disk: StoredLabels,

    /// By Docker's ids.
    pub(super) endpoints: BTreeMap<String, Endpoint>,
    /// The containers that have got rules from a predecessor, or from their service's container.
    pub(super) heirs_with_rules: BTreeSet<ContainerId>,
    /// The networks that these have left, until they are described again.
    pub(super) parked: BTreeMap<ContainerId, BTreeSet<&'static str>>,
    /// The name and the endpoints of each container that the resolver knows.
    pub(super) resolver: BTreeMap<ContainerId, (String, BTreeSet<String>)>,
    /// The endpoints that are gone, and that the resolver has dropped during this subscription.
    dropped_endpoints: BTreeSet<String>,
}

impl World {
    pub(super) fn new(seed: u64) -> World {
        let now = Instant::now();
        let mut world = World {
            seed,
            random: seed,
            now,
            agenda: BTreeMap::new(),
            serial: 0,
            story: Vec::new(),
            dockerd: Dockerd { containers: Vec::new(), answers: true },
            faults: Faults {
                events_dropped_until: now,
                events_held_until: now,
                slow_until: now,
                errors_until: now,
                settles_at: now,
                locked_settle_at: now,
            },
            requests: Requests::default(),
            subscription: 0,
            is_subscribed: false,
            subscribed_at: now,
            last_event_arrival: now,
            tracker: None,
            daemon_run: 0,
            is_restored: false,
            next_tick: None,
            disk: StoredLabels::default(),
            endpoints: BTreeMap::new(),
            heirs_with_rules: BTreeSet::new(),
            parked: BTreeMap::new(),
            resolver: BTreeMap::new(),
            dropped_endpoints: BTreeSet::new(),
        };
        world.start_daemon();
        world
    }

    /// A number below `bound`.
    pub(super) fn below(&mut self, bound: usize) -> usize {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) as usize % bound
    }

    pub(super) fn up_to_millis(&mut self, bound: usize) -> Duration {
        Duration::from_millis(1 + self.below(bound) as u64)
    }

    /// A number that no other call returns.
    pub(super) fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    pub(super) fn at(&mut self, time: Instant, step: impl FnOnce(&mut World) + 'static) {
        let serial = self.next_serial();
        self.agenda.insert((time, serial), Box::new(step));
    }

    pub(super) fn after(&mut self, delay: Duration, step: impl FnOnce(&mut World) + 'static) {
        self.at(self.now + delay, step);
    }

    /// Lets time pass, and calls `check` after each step.
    pub(super) fn run_for(&mut self, time: Duration, check: impl Fn(&World)) {
        let end = self.now + time;
        loop {
            let planned = self.agenda.first_key_value().map(|((at, _), _)| *at);
            let Some(next) = planned.into_iter().chain(self.next_tick).min().filter(|at| *at <= end) else { break };
            self.now = self.now.max(next);

            if planned == Some(next) {
                self.agenda.pop_first().unwrap().1(self);
            } else {
                self.tell(TrackerInput::Tick);
                assert!(self.next_tick.is_none_or(|at| at > self.now), "seed {}: the tracker spins", self.seed);
            }
            check(self);
        }
        self.now = end;
    }

    pub(super) fn start_daemon(&mut self) {
        self.tracker = Some(ContainerTracker::new(self.disk.clone()));
        self.subscribe();

        let restore_time = Duration::from_millis(10) + self.up_to_millis(500);
        self.after_in_daemon(restore_time, |world| {
            world.is_restored = true;
            world.tell(TrackerInput::Restored);
            world.follow_parked_rules();
        });
    }

    fn follow_parked_rules(&mut self) {
        if self.tracker.as_ref().unwrap().has_all_containers() {
            self.update_stopped_with_rules();
        }
        self.after_in_daemon(PARKED_RULES_INTERVAL, World::follow_parked_rules);
    }

    /// As `DockerDriver::update_stopped_with_rules`.
    pub(super) fn update_stopped_with_rules(&mut self) -> Vec<ContainerId> {
        let mut ids: BTreeSet<ContainerId> = self.parked.keys().cloned().collect();
        for (id, source) in self.tracker.as_ref().unwrap().rule_sources() {
            let has_rules = match source {
                RuleSource::Predecessors(member) => member.service == HEIRS_SERVICE,
                RuleSource::ServiceContainer(labels) => labels.has_settings,
            };
            if has_rules && !self.heirs_with_rules.contains(&id) {
                ids.insert(id);
            }
        }

        self.tell(TrackerInput::StoppedWithRules(ids.clone()));
        ids.into_iter().collect()
    }

    /// The host does not lose power, so what the daemon wanted to store reaches the disk.
    pub(super) fn stop_daemon(&mut self) {
        if let Some(tracker) = self.tracker.take().filter(|tracker| tracker.store.is_writing) {
            self.disk = tracker.to_stored();
        }
        self.daemon_run += 1;
        self.subscription += 1;
        (self.is_subscribed, self.is_restored, self.next_tick) = (false, false, None);
        self.resolver.clear();
    }

    /// Ends the stream of events. Those that are on their way are lost.
    pub(super) fn cut_subscription(&mut self) {
        self.subscription += 1;
        if std::mem::take(&mut self.is_subscribed) {
            self.tell(TrackerInput::ConnectionLost);
            self.after_in_daemon(RECONNECT_PAUSE, World::subscribe);
        }
    }

    fn subscribe(&mut self) {
        if self.dockerd.answers {
            (self.is_subscribed, self.subscribed_at, self.last_event_arrival) = (true, self.now, self.now);
            self.dropped_endpoints.clear();
            self.tell(TrackerInput::Subscribed);
        } else {
            self.tell(TrackerInput::ConnectionLost);
            self.after_in_daemon(RECONNECT_PAUSE, World::subscribe);
        }
    }

    /// Sends an event, unless it is dropped. Events stay in order.
    pub(super) fn emit(&mut self, id: &ContainerId, event: ContainerEvent) {
        if !self.is_subscribed || self.now < self.faults.events_dropped_until {
            return;
        }

        let arrival = self.now + self.up_to_millis(3);
        self.last_event_arrival = self.last_event_arrival.max(arrival).max(self.faults.events_held_until);
        let (subscription, id) = (self.subscription, id.clone());
        self.at(self.last_event_arrival, move |world| {
            if world.subscription == subscription {
                world.tell(TrackerInput::Event(id, event));
            }
        });
    }

    pub(super) fn tell(&mut self, input: TrackerInput) {
        let Some(tracker) = &mut self.tracker else { return };
        let actions = tracker.step(input, self.now);
        self.next_tick = tracker.next_tick();
        for action in actions {
            self.perform(action);
        }
    }

    /// Plans a step that does not happen if this daemon stops before.
    fn after_in_daemon(&mut self, delay: Duration, step: impl FnOnce(&mut World) + 'static) {
        let run = self.daemon_run;
        self.after(delay, move |world| {
            if world.daemon_run == run {
                step(world);
            }
        });
    }

    /// Plans one leg of a request or a write.
    fn after_transit(&mut self, step: impl FnOnce(&mut World) + 'static) {
        let delay = self.up_to_millis(if self.now < self.faults.slow_until { 4000 } else { 5 });
        self.after_in_daemon(delay, step);
    }

    fn answer(&mut self, input: TrackerInput) {
        self.after_transit(|world| world.tell(input));
    }

    fn perform(&mut self, action: TrackerAction) {
        assert!(self.is_restored || !is_write(&action), "seed {}: {action:?} before the restore", self.seed);
        match action {
            TrackerAction::List(request) => {
                match request.selection {
                    ContainerSelection::All | ContainerSelection::Running => self.requests.full_lists += 1,
                    _ => self.requests.filtered_lists += 1,
                }
                self.after_transit(|world| {
                    let listed =
                        world.failure().map_or_else(|| Ok(world.dockerd.list(&request.selection).unwrap()), Err);
                    world.answer(TrackerInput::Listed(request, listed));
                });
            }
            TrackerAction::Inspect(id, generation) => {
                self.requests.inspections += 1;
                let deadline = self.now + REQUEST_TIMEOUT;
                self.after_transit(move |world| world.inspect(id, generation, deadline));
            }
            TrackerAction::ReadImage(id, _) => self.after_transit(|world| {
                let labels = world.failure().map_or(Ok(Some(BTreeMap::new())), Err);
                world.answer(TrackerInput::ImageRead(id, labels));
            }),

            TrackerAction::Drain(id) => self.after_transit(|world| {
                for endpoint in world.endpoints.values_mut().filter(|it| it.container.as_ref() == Some(&id)) {
                    endpoint.backend = endpoint.backend.and(Some(BackendHealth::Draining));
                }
                world.tell(TrackerInput::Drained(id));
            }),
            TrackerAction::Describe(described) => self.after_transit(move |world| {
                let outcome = world.describe(&described);
                world.tell(TrackerInput::Described(described.container.id.clone(), outcome));
            }),
            TrackerAction::Store(labels) => self.after_transit(|world| {
                world.disk = labels;
                world.tell(TrackerInput::Stored { has_failed: false });
            }),

            TrackerAction::UpdateResolver(ids) | TrackerAction::FinishResolver(ids) => self.update_names(ids),
            TrackerAction::ClearResolver => self.resolver.clear(),
            TrackerAction::ForgetRules(id) => assert!(self.dockerd.find(&id).is_none(), "seed {}: {id}", self.seed),
            TrackerAction::ExpectLinks(_) | TrackerAction::AnnounceChange | TrackerAction::AnnounceReconnection => {}
        }
    }

    /// Why dockerd fails the request that it has just got, if it does.
    fn failure(&mut self) -> Option<DockerApiError> {
        if !self.dockerd.answers {
            return Some(DockerApiError::Away("docker.sock".into(), "connection refused".to_owned()));
        }
        let fails = self.now < self.faults.errors_until && self.below(2) == 0;
        fails.then(|| DockerApiError::Refused(500, "busy".to_owned()))
    }

    /// Answers an inspection once the container is not locked, or lets it time out.
    fn inspect(&mut self, id: ContainerId, generation: Generation, deadline: Instant) {
        let answer = match (self.failure(), self.dockerd.find(&id)) {
            (Some(error), _) => Err(error),
            (None, None) => Err(DockerApiError::Refused(404, "no such container".to_owned())),
            (None, Some(container)) if !container.is_locked(self.now) => Ok(inspection(container.inspect())),
            (None, Some(_)) if self.now >= deadline => {
                Err(DockerApiError::Away("docker.sock".into(), "timeout".into()))
            }
            (None, Some(container)) => {
                // In short steps, since a dockerd that stops ends the request.
                let wait = (container.locked_until.min(deadline) - self.now).min(Duration::from_secs(3));
                return self.after_in_daemon(wait, move |world| world.inspect(id, generation, deadline));
            }
        };
        self.answer(TrackerInput::Inspected(id, generation, answer));
    }

    /// As `Control::describe`: names, service, health and rules are one change.
    fn describe(&mut self, described: &DescribedContainer) -> DescriptionOutcome {
        let container = &described.container;
        let is_backend = service_of_label(&container.config.labels).is_some();
        // Only the image tells whether the label is the container's own.
        if is_backend && matches!(described.image, ImageLabels::Unknown(_)) {
            return DescriptionOutcome::default();
        }

        let of_service = described.service_container.as_ref().map(|found| &found.described);
        if let Some(DescribedContainer { container, image: ImageLabels::Unknown(why), .. }) = of_service
            && service_of_label(&container.config.labels).is_some()
        {
            let problems = [(Id::FIRST, codes::container_undescribed(container.name(), why))].into();
            return DescriptionOutcome { problems, is_backend };
        }
        let inherits = of_service.is_some_and(|it| has_settings(&it.container.config.labels))
            || compose_member(&container.config.labels).is_some_and(|member| member.service == HEIRS_SERVICE);

        for joined in container.network_settings.networks.values() {
            let Some(endpoint) = self.endpoints.get_mut(&joined.endpoint) else { continue };
            if inherits {
                self.heirs_with_rules.insert(container.id.clone());
                self.parked.remove(&container.id);
            }

            let health = verdict(container.reported_health(), endpoint.backend);
            endpoint.container = Some(container.id.clone());
            endpoint.name = container.name().to_owned();
            endpoint.backend =
                is_backend.then_some(if described.is_stopping { BackendHealth::Draining } else { health });
            endpoint.was_ready |= endpoint.backend == Some(BackendHealth::Ready);
            endpoint.has_rules =
                has_settings(&container.config.labels) || self.heirs_with_rules.contains(&container.id);
            endpoint.is_paused = false;
        }
        DescriptionOutcome { is_backend, ..DescriptionOutcome::default() }
    }

    /// Also checks that no late answer brings back the names of an endpoint that is gone.
    fn update_names(&mut self, ids: Vec<ContainerId>) {
        for id in ids {
            let record = self.tracker.as_ref().unwrap().record_for_resolver(&id);
            let described = record.and_then(|record| record.last_seen.as_deref()).map(name_and_endpoints);
            let endpoints = described.as_ref().map(|(_, endpoints)| endpoints.clone()).unwrap_or_default();
            assert!(endpoints.is_disjoint(&self.dropped_endpoints), "the names of {id} are back: {self}");

            let before = match described {
                Some(described) => self.resolver.insert(id.clone(), described),
                None => self.resolver.remove(&id),
            };
            let existing = self.dockerd.find(&id).map(|container| container.now.endpoints()).unwrap_or_default();
            let dropped = before.into_iter().flat_map(|(_, endpoints)| endpoints);
            self.dropped_endpoints.extend(dropped.filter(|it| !endpoints.contains(it) && !existing.contains(it)));
        }
    }
}

fn name_and_endpoints(container: &ContainerInspect) -> (String, BTreeSet<String>) {
    let endpoints = container.network_settings.networks.values().map(|joined| joined.endpoint.clone());
    (container.name().to_owned(), endpoints.filter(|endpoint| !endpoint.is_empty()).collect())
}

fn is_write(action: &TrackerAction) -> bool {
    use TrackerAction::{Describe, Drain, ForgetRules, Store};
    matches!(action, Describe(_) | Drain(_) | ForgetRules(_) | Store(_))
}

fn inspection(container: ContainerInspect) -> Inspection {
    let is_only_on_ours = container.network_settings.networks.keys().all(|name| OUR_NETWORKS.contains(&name.as_str()));
    let networks = if is_only_on_ours {
        NetworkMix::Ours
    } else {
        NetworkMix::Mixed { foreign: [DockerNetworkId::new(BRIDGE_NETWORK)].into() }
    };
    Inspection { container: Arc::new(container), networks }
}
