//! A model of dockerd's containers: what it answers, and which events it sends. Its rules are those of moby's
//! `daemon/monitor.go`, `health.go` and `list.go`:
//!
//! - An inspection waits for the container's lock, which a start, an exit and `docker cp` hold.
//! - A list reads a copy without the lock. That copy follows a moment after the event.
//! - A container between two restarts counts as running. No event tells when dockerd gives it up.
//! - A pause makes the health "unhealthy" until a check passes, and `live-restore` makes it "starting".

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use crate::engine::docker::containers::inspect::{ContainerHealth, ContainerInspect, DockerEndpointSettings};
use crate::engine::docker::containers::list::{ContainerSelection, ListedContainer};
use crate::engine::docker::ids::{ContainerId, DockerNetworkId};

pub(super) const OUR_NETWORKS: [&str; 2] = ["shop", "jobs"];
/// One of Docker's own networks.
pub(super) const BRIDGE_NETWORK: &str = "cloud";
/// The Compose service that has rules by command.
pub(super) const HEIRS_SERVICE: &str = "db";
const HEALTH_RETRIES: i64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Plain,
    WithRules,
    /// It has rules too.
    Backend,
    /// A replica of Compose without labels. Its service has rules by command, which it inherits.
    Heir,
    /// A `pre_start` step for a container of the second or third kind.
    Hook,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Created,
    Running,
    Paused,
    Restarting,
    Exited,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Health {
    NoCheck,
    Starting,
    Healthy,
    Unhealthy,
    /// By a pause.
    Interrupted,
}

/// What dockerd shows of a container.
#[derive(Clone, Debug)]
pub(super) struct Shown {
    pub(super) name: String,
    pub(super) state: State,
    pub(super) health: Health,
    pub(super) pid: i64,
    /// Its networks, each with its endpoint, which is empty while it is stopped.
    pub(super) networks: BTreeMap<&'static str, String>,
}

#[derive(Debug)]
pub(super) struct Container {
    pub(super) id: ContainerId,
    pub(super) role: Role,
    /// For a hook, its service's container.
    pub(super) volumes_from: Option<ContainerId>,
    pub(super) restarts: bool,
    pub(super) now: Shown,
    /// What lists show.
    pub(super) replica: Shown,
    pub(super) locked_until: Instant,
    /// Whether it is starting or exiting, and so takes no other command.
    pub(super) is_busy: bool,

    /// By this time the daemon must have caught up with its last change, unless there are faults.
    pub(super) settles_at: Instant,
    /// Whether it has ever been sick, paused or signalled. Otherwise nothing may take its clients away.
    pub(super) was_disturbed: bool,
}

#[derive(Debug, Default)]
pub(super) struct Dockerd {
    /// The oldest first.
    pub(super) containers: Vec<Container>,
    /// False while it is down or starting.
    pub(super) answers: bool,
}

impl Shown {
    pub(super) fn runs(&self) -> bool {
        matches!(self.state, State::Running | State::Paused)
    }

    pub(super) fn state_word(&self) -> &'static str {
        match self.state {
            State::Created => "created",
            State::Running => "running",
            State::Paused => "paused",
            State::Restarting => "restarting",
            State::Exited => "exited",
        }
    }

    pub(super) fn health_word(&self) -> Option<&'static str> {
        match self.health {
            Health::NoCheck => None,
            Health::Starting => Some("starting"),
            Health::Healthy => Some("healthy"),
            Health::Unhealthy | Health::Interrupted => Some("unhealthy"),
        }
    }

    pub(super) fn endpoints(&self) -> BTreeSet<String> {
        self.networks.values().filter(|endpoint| !endpoint.is_empty()).cloned().collect()
    }

    fn network_settings(&self) -> BTreeMap<String, DockerEndpointSettings> {
        let settings = |(name, endpoint): (&&str, &String)| {
            let (network, endpoint) = (DockerNetworkId::new(*name), endpoint.clone());
            (name.to_string(), DockerEndpointSettings { network, endpoint, ..Default::default() })
        };
        self.networks.iter().map(settings).collect()
    }
}

impl Container {
    pub(super) fn is_locked(&self, now: Instant) -> bool {
        now < self.locked_until
    }

    pub(super) fn labels(&self) -> BTreeMap<String, String> {
        let (rule, service) = (("vxmesh.deny-ingress", "internet"), ("vxmesh.service", "web"));
        let project = ("com.docker.compose.project", "shop");
        let [web, db] = ["web", HEIRS_SERVICE].map(|name| ("com.docker.compose.service", name));
        let (replica, hook) = (("com.docker.compose.config-hash", "1f"), ("com.docker.compose.hook", "pre_start"));
        let labels = match self.role {
            Role::Plain => &[][..],
            Role::WithRules => &[project, web, replica, rule],
            Role::Backend => &[project, web, replica, rule, service],
            Role::Heir => &[project, db, replica],
            Role::Hook => &[project, web, hook, service],
        };
        labels.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect()
    }

    pub(super) fn inspect(&self) -> ContainerInspect {
        let shown = &self.now;
        let mut inspected = ContainerInspect { id: self.id.clone(), name: shown.name.clone(), ..Default::default() };
        inspected.config.labels = self.labels();
        inspected.host_config.volumes_from = self.volumes_from.as_ref().map(|id| vec![id.to_string()]);
        inspected.network_settings.networks = shown.network_settings();

        let failing_streak = if shown.health == Health::Unhealthy { HEALTH_RETRIES } else { 0 };
        let state = &mut inspected.state;
        state.status = shown.state_word().to_owned();
        state.running = shown.runs() || shown.state == State::Restarting;
        state.paused = shown.state == State::Paused;
        state.pid = shown.pid;
        state.health = shown.health_word().map(|status| ContainerHealth { status: status.to_owned(), failing_streak });
        inspected
    }

    fn list_entry(&self) -> ContainerInspect {
        let shown = &self.replica;
        let status = match (shown.state, shown.health_word()) {
            (State::Running, Some("starting")) => "Up 1 second (health: starting)".to_owned(),
            (State::Running, Some(health)) => format!("Up 1 second ({health})"),
            _ => String::new(),
        };

        let mut entry = ListedContainer {
            id: self.id.clone(),
            names: vec![shown.name.clone()],
            state: shown.state_word().to_owned(),
            status,
            labels: self.labels(),
            ..Default::default()
        };
        entry.network_settings.networks = shown.network_settings();
        entry.into()
    }
}

impl Dockerd {
    pub(super) fn find(&self, id: &ContainerId) -> Option<&Container> {
        self.containers.iter().find(|container| container.id == *id)
    }

    pub(super) fn find_mut(&mut self, id: &ContainerId) -> Option<&mut Container> {
        self.containers.iter_mut().find(|container| container.id == *id)
    }

    /// `None` if the selection names a container that is gone.
    pub(super) fn list(&self, selection: &ContainerSelection) -> Option<Vec<ContainerInspect>> {
        let newest_first = self.containers.iter().rev();
        Some(match selection {
            ContainerSelection::All => newest_first.map(Container::list_entry).collect(),
            ContainerSelection::Running => {
                newest_first.map(Container::list_entry).filter(|it| it.state.running).collect()
            }
            ContainerSelection::Ids(ids) => {
                newest_first.filter(|it| ids.contains(&it.id)).map(Container::list_entry).collect()
            }
            ContainerSelection::NeverStarted => {
                newest_first.filter(|it| it.replica.state == State::Created).map(Container::list_entry).collect()
            }
            ContainerSelection::CreatedAfter(id) => {
                self.find(id)?;
                newest_first.take_while(|it| it.id != *id).map(Container::list_entry).collect()
            }
        })
    }
}
