//! What users, containers and faults do to the host.

use std::time::Duration;

use super::dockerd::{BRIDGE_NETWORK, Container, Health, OUR_NETWORKS, Role, Shown, State};
use super::world::{Endpoint, World};
use crate::engine::docker::containers::events::ContainerEvent;
use crate::engine::docker::containers::inspect::{ContainerInspect, has_settings, lists_network};
use crate::engine::docker::containers::list::ContainerSelection;
use crate::engine::docker::containers::tracker::TrackerInput;
use crate::engine::docker::driver::bridge::JoinFacts;
use crate::engine::docker::ids::{ContainerId, DockerNetworkId};

const MAX_CONTAINERS: usize = 6;
const SIGHUP: i32 = 1;
const SIGTERM: i32 = 15;

/// How soon the daemon must follow an event. Lists lag by up to a second.
const EVENT_DEADLINE: Duration = Duration::from_millis(1100);
/// How soon it must have caught up after a subscription. It waits 1.5 s for locked containers, anew after each answer.
const CATCH_UP_DEADLINE: Duration = Duration::from_secs(6);
/// How soon it must follow a change that only a list shows, if it has a reason to poll.
pub(super) const POLL_DEADLINE: Duration = Duration::from_secs(11);
/// A container that ignores its stop signal is drained for 15 s.
const DRAIN_DEADLINE: Duration = Duration::from_secs(16);
/// A minute, and a second for the answers.
const FAULT_DEADLINE: Duration = Duration::from_secs(61);
/// The three legs of a slow request and its write.
const SLOW_TRANSITS: Duration = Duration::from_secs(12);

impl World {
    /// One random command of a user, or one thing that a container does by itself.
    pub(super) fn act(&mut self) {
        if !self.dockerd.answers {
            return;
        }
        let index = self.below(MAX_CONTAINERS);
        let Some(container) = self.dockerd.containers.get(index) else { return self.create() };
        if container.is_busy || container.is_locked(self.now) {
            return;
        }

        let (id, state) = (&container.id.clone(), container.now.state);
        match (state, self.below(10)) {
            (State::Created | State::Exited, 0..=5) => self.start_by_user(id),
            (State::Created | State::Exited, 6..=7) => self.connect_while_stopped(id),
            (State::Created | State::Exited, 8) => self.remove(id),
            (State::Running, 0..=2) => self.check_health(id),
            (State::Running, 3) => self.signal(id),
            (State::Running, 4) => self.exit(id),
            (State::Running | State::Paused, 5) | (State::Paused, 0..=4) => self.toggle_pause(id),
            (State::Running, 6) => self.toggle_bridge_network(id),
            (State::Running, 7..=8) => self.copy_files(id),
            _ => self.rename(id),
        }
    }

    /// Makes the daemon or dockerd restart. Neither loses what a list cannot show at once.
    pub(super) fn restart_something(&mut self) {
        let is_daemon_up = self.tracker.is_some();
        match self.below(4) {
            _ if !is_daemon_up || !self.dockerd.answers => {}
            0 | 1 => self.restart_daemon(),
            2 => self.restart_dockerd(),
            _ => {
                self.restart_daemon();
                self.restart_dockerd();
            }
        }
    }

    /// Begins a fault that the daemon cannot notice, or cannot tell from a busy dockerd.
    pub(super) fn begin_fault(&mut self) {
        let until = self.now + self.up_to_millis(20_000);
        let kind = self.below(4);
        let faults = &mut self.faults;
        let (what, end, aftermath) = match kind {
            0 => ("events are dropped", &mut faults.events_dropped_until, Duration::ZERO),
            1 => ("events are held", &mut faults.events_held_until, Duration::ZERO),
            2 => ("answers are slow", &mut faults.slow_until, SLOW_TRANSITS),
            _ => ("requests fail", &mut faults.errors_until, Duration::ZERO),
        };
        *end = until.max(*end);

        faults.settles_at = faults.settles_at.max(until + aftermath + FAULT_DEADLINE);
        faults.locked_settle_at = faults.settles_at + POLL_DEADLINE;
        self.story.push((self.now, what, ContainerId::default()));
    }

    /// Changes a container, and has its lists follow within a second.
    fn change(&mut self, id: &ContainerId, what: &'static str, change: impl FnOnce(&mut Container)) {
        let container = self.dockerd.find_mut(id).unwrap();
        change(container);
        container.settles_at = container.settles_at.max(container.locked_until.max(self.now) + EVENT_DEADLINE);
        self.story.push((self.now, what, id.clone()));

        let (lag, id, changed_at) = (self.up_to_millis(1000), id.clone(), self.now);
        self.after(lag, move |world| {
            let Some(container) = world.dockerd.find_mut(&id) else { return };
            container.replica = container.now.clone();
            // A subscription in between has neither the event, nor the change in its first list.
            if world.subscribed_at >= changed_at {
                container.settles_at = container.settles_at.max(world.now + POLL_DEADLINE);
            }
        });
    }

    fn shown(&self, id: &ContainerId) -> &Shown {
        &self.dockerd.find(id).unwrap().now
    }

    fn create(&mut self) {
        let id = ContainerId::new(format!("c{}", self.next_serial()));
        let mut role =
            [Role::Plain, Role::WithRules, Role::Backend, Role::Backend, Role::Heir, Role::Hook][self.below(6)];
        let labelled = self.dockerd.containers.iter().rfind(|it| has_settings(&it.labels()));
        let volumes_from = labelled.filter(|_| role == Role::Hook).map(|it| it.id.clone());
        if role == Role::Hook && volumes_from.is_none() {
            role = Role::WithRules;
        }

        let health = [Health::NoCheck, Health::Starting, Health::Starting][self.below(3)];
        let networks = [(OUR_NETWORKS[self.below(2)], String::new())].into();
        let shown = Shown { name: id.to_string(), state: State::Created, health, pid: 0, networks };

        let container = Container {
            id: id.clone(),
            role,
            volumes_from,
            restarts: self.below(2) == 0,
            replica: shown.clone(),
            now: shown,
            locked_until: self.now,
            is_busy: false,
            settles_at: self.now + EVENT_DEADLINE,
            was_disturbed: false,
        };
        let has_settings = has_settings(&container.labels());
        self.dockerd.containers.push(container);
        self.story.push((self.now, "create", id.clone()));
        self.emit(&id, ContainerEvent::Created { has_settings });

        // As `docker run`, whose Join may come before the event.
        if self.below(2) == 0 {
            self.start_by_user(&id);
        }
    }

    fn remove(&mut self, id: &ContainerId) {
        // Compose removes a hook before its service's container.
        if self.dockerd.containers.iter().any(|it| it.volumes_from.as_ref() == Some(id)) {
            return;
        }

        self.parked.remove(id);
        self.dockerd.containers.retain(|container| container.id != *id);
        self.story.push((self.now, "remove", id.clone()));
        self.emit(id, ContainerEvent::Removed);
    }

    /// This has no event.
    fn connect_while_stopped(&mut self, id: &ContainerId) {
        let network = [OUR_NETWORKS[0], OUR_NETWORKS[1], BRIDGE_NETWORK][self.below(3)];
        self.change(id, "connect while stopped", |container| {
            container.now.networks.entry(network).or_default();
            container.replica = container.now.clone();
        });
    }

    /// The daemon's request for events waits at a dockerd that starts, so it is answered before any user's.
    fn start_by_user(&mut self, id: &ContainerId) {
        if self.is_subscribed && self.is_restored {
            self.start(id);
        }
    }

    /// Joins the container's networks, and starts its process a while later. It is locked meanwhile.
    fn start(&mut self, id: &ContainerId) {
        let mut networks = self.shown(id).networks.clone();
        for (network, endpoint) in &mut networks {
            *endpoint = format!("e{}", self.next_serial());
            if OUR_NETWORKS.contains(network) {
                self.join(id, network, endpoint);
            }
            self.emit(id, ContainerEvent::Connected);
        }

        // A volume may take long to mount.
        let bound = if self.below(8) == 0 { 40_000 } else { 500 };
        let started_at = self.now + self.up_to_millis(bound);
        self.change(id, "begin to start", |container| (container.is_busy, container.locked_until) = (true, started_at));

        let (id, pid) = (id.clone(), self.next_serial() as i64);
        self.at(started_at, move |world| {
            world.change(&id, "start", |container| {
                let health = if container.now.health == Health::NoCheck { Health::NoCheck } else { Health::Starting };
                container.now = Shown { state: State::Running, health, pid, networks, ..container.now.clone() };
                container.is_busy = false;
            });
            world.emit(&id, ContainerEvent::Started);

            // A crash loop.
            if world.below(5) == 0 {
                world.exit_later(id, 2000);
            }
        });
    }

    /// As the plug-in's Join with a Docker before 28, which cannot tell the containers of a network apart.
    fn join(&mut self, id: &ContainerId, network: &'static str, endpoint: &str) {
        let has_parked_rules = self.parked.values().any(|networks| networks.contains(network));
        let some_candidate_has_settings = has_parked_rules || self.expects_restricted_container(network);
        let facts = JoinFacts { some_candidate_has_settings, ..JoinFacts::default() };

        let has_rules = self.dockerd.find(id).unwrap().role != Role::Plain;
        assert!(!(has_rules && facts.decide_bridge().is_given()), "{id} has rules, and gets the bridge: {self}");
        let joined = Endpoint { is_paused: facts.must_await_labels(), ..Endpoint::default() };
        self.endpoints.insert(endpoint.to_owned(), joined);
    }

    /// As `DockerDriver::expects_restricted_container`.
    fn expects_restricted_container(&mut self, network: &str) -> bool {
        let id = DockerNetworkId::new(network);
        if self.tracker.as_ref().unwrap().is_connected() {
            let unlisted = self.tracker.as_ref().unwrap().unlisted_containers();
            self.list_for_join(unlisted).or_else(|| self.list_for_join(ContainerSelection::NeverStarted));
        }
        if self.tracker.as_ref().unwrap().needs_full_list_for_join(true) {
            self.list_for_join(ContainerSelection::All);
        }

        let tracker = self.tracker.as_ref().unwrap();
        if !tracker.has_all_containers() {
            return tracker.expects_restricted_container(&id, network);
        }
        let candidates = [tracker.labelled_ids(), self.update_stopped_with_rules()].concat();
        let listed = self.list_for_join(ContainerSelection::Ids(candidates)).unwrap();
        listed.iter().any(|container| lists_network(&container.next_networks(), &id, network))
    }

    fn list_for_join(&mut self, selection: ContainerSelection) -> Option<Vec<ContainerInspect>> {
        let listed = self.dockerd.list(&selection)?;
        let request = self.tracker.as_ref()?.list_request(selection, self.now);
        self.tell(TrackerInput::Listed(request, Ok(listed.clone())));
        Some(listed)
    }

    /// Lets the present process exit within `millis`, if it can then.
    fn exit_later(&mut self, id: ContainerId, millis: usize) {
        let (delay, pid) = (self.up_to_millis(millis), self.shown(&id).pid);
        self.after(delay, move |world| {
            let can_exit =
                |it: &Container| it.now.pid == pid && it.now.state == State::Running && !it.is_locked(world.now);
            if world.dockerd.answers && world.dockerd.find(&id).is_some_and(can_exit) {
                world.exit(&id);
            }
        });
    }

    fn exit(&mut self, id: &ContainerId) {
        let restarts = self.dockerd.find(id).unwrap().restarts;
        self.end_process(id, if restarts { State::Restarting } else { State::Exited });
        if restarts {
            let (backoff, id) = (self.up_to_millis(8000), id.clone());
            self.after(backoff, move |world| world.restart_or_give_up(&id));
        }
    }

    fn end_process(&mut self, id: &ContainerId, state: State) {
        for (network, endpoint) in self.shown(id).networks.clone() {
            // Only rules that are not among its labels are parked here, so that those alone must do for the others.
            let has_rules = self.endpoints.remove(&endpoint).is_some_and(|it| it.has_rules);
            if has_rules && self.heirs_with_rules.contains(id) {
                self.parked.entry(id.clone()).or_default().insert(network);
            }
            self.emit(id, ContainerEvent::Disconnected(DockerNetworkId::new(network)));
        }
        self.emit(id, ContainerEvent::Exited);

        self.change(id, "exit", |container| {
            (container.now.state, container.now.pid) = (state, 0);
            container.now.networks.values_mut().for_each(String::clear);
        });
    }

    /// dockerd tries only once, which fails without the daemon, and sends no event for that.
    fn restart_or_give_up(&mut self, id: &ContainerId) {
        if self.dockerd.find(id).is_none_or(|it| it.now.state != State::Restarting || it.is_busy) {
            return;
        }
        if self.is_restored && self.below(6) != 0 {
            return self.start(id);
        }
        let settles_at = self.now + POLL_DEADLINE;
        self.change(id, "give up", |container| {
            (container.now.state, container.settles_at) = (State::Exited, settles_at)
        });
    }

    /// Sends a signal that only reloads, or a stop signal that the container may ignore.
    fn signal(&mut self, id: &ContainerId) {
        if self.below(3) == 0 {
            return self.emit(id, ContainerEvent::Signalled(SIGHUP));
        }

        let settles_at = self.now + DRAIN_DEADLINE;
        self.change(id, "stop signal", |container| {
            (container.was_disturbed, container.settles_at) = (true, settles_at)
        });
        self.emit(id, ContainerEvent::Signalled(SIGTERM));
        if self.below(3) != 0 {
            self.exit_later(id.clone(), 10_000);
        }
    }

    /// The checks come to a result. Only a change of Docker's word has an event.
    fn check_health(&mut self, id: &ContainerId) {
        let Some(before) = self.shown(id).health_word() else { return };
        let health = if self.below(3) == 0 { Health::Unhealthy } else { Health::Healthy };
        self.change(id, if health == Health::Healthy { "healthy" } else { "unhealthy" }, |container| {
            container.now.health = health;
            container.was_disturbed |= health == Health::Unhealthy;
        });

        if self.shown(id).health_word() != Some(before) {
            self.emit(id, ContainerEvent::HealthChanged);
        }
    }

    fn toggle_pause(&mut self, id: &ContainerId) {
        self.change(id, "pause or unpause", |container| {
            let shown = &mut container.now;
            shown.state = if shown.state == State::Paused { State::Running } else { State::Paused };
            if matches!(shown.health, Health::Starting | Health::Healthy) {
                shown.health = Health::Interrupted;
            }
            container.was_disturbed = true;
        });
        self.emit(id, ContainerEvent::Changed);
    }

    fn toggle_bridge_network(&mut self, id: &ContainerId) {
        if self.shown(id).networks.contains_key(BRIDGE_NETWORK) {
            self.change(id, "disconnect", |container| drop(container.now.networks.remove(BRIDGE_NETWORK)));
            self.emit(id, ContainerEvent::Disconnected(DockerNetworkId::new(BRIDGE_NETWORK)));
        } else {
            let endpoint = format!("e{}", self.next_serial());
            self.change(id, "connect", |container| drop(container.now.networks.insert(BRIDGE_NETWORK, endpoint)));
            self.emit(id, ContainerEvent::Connected);
        }
    }

    fn rename(&mut self, id: &ContainerId) {
        let name = format!("name{}", self.next_serial());
        self.change(id, "rename", |container| container.now.name = name);
        self.emit(id, ContainerEvent::Changed);
    }

    /// `docker cp` locks the container, and changes nothing.
    fn copy_files(&mut self, id: &ContainerId) {
        let until = self.now + self.up_to_millis(90_000);
        self.dockerd.find_mut(id).unwrap().locked_until = until;
        self.story.push((self.now, "docker cp", id.clone()));
    }

    fn restart_daemon(&mut self) {
        self.stop_daemon();
        self.story.push((self.now, "the daemon stops", ContainerId::default()));

        let downtime = self.up_to_millis(5000);
        self.faults.settles_at = self.faults.settles_at.max(self.now + downtime + CATCH_UP_DEADLINE);
        self.after(downtime, World::start_daemon);
    }

    /// dockerd waits for the containers that are starting, so it restarts only without any.
    fn restart_dockerd(&mut self) {
        if self.dockerd.containers.iter().any(|container| container.is_busy) {
            return;
        }
        self.dockerd.answers = false;
        self.cut_subscription();

        let has_live_restore = self.below(2) == 0;
        let running = self.dockerd.containers.iter().filter(|container| container.now.runs());
        for (id, restarts) in Vec::from_iter(running.map(|container| (container.id.clone(), container.restarts))) {
            self.dockerd.find_mut(&id).unwrap().locked_until = self.now;
            if has_live_restore {
                self.change(&id, "live-restore", |container| {
                    if container.now.health != Health::NoCheck {
                        container.now.health = Health::Starting;
                    }
                });
                continue;
            }

            // It starts these before it answers any request.
            self.end_process(&id, if restarts { State::Restarting } else { State::Exited });
            self.after(Duration::from_secs(6), move |world| world.restart_or_give_up(&id));
        }

        let downtime = Duration::from_secs(7);
        self.faults.settles_at = self.faults.settles_at.max(self.now + downtime + CATCH_UP_DEADLINE);
        self.after(downtime, |world| world.dockerd.answers = true);
    }
}

impl std::fmt::Display for World {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        writeln!(f, "seed {}", self.seed)?;
        for (at, what, id) in &self.story {
            writeln!(f, "{:8.3} s ago: {what} {id}", (self.now - *at).as_secs_f64())?;
        }
        Ok(())
    }
}
