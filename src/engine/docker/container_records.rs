//! What the daemon knows of Docker's containers: one record for each, from its creation to its removal.
//!
//! A part of it is stored, because a dockerd that is starting runs its containers before it answers any question about
//! them. Networks are listed as the user has typed them: see [`super::labelled::lists_network`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use vxmesh_controlplane::tables::Id;

use super::ids::ContainerId;
use super::list_schedule::EVENT_SETTLING_TIME;
use super::summary::ContainerSummary;
use crate::daemon::endpoints::engine::labels::StoredLabels;
use crate::daemon::monitor::problem::ActiveProblem;

#[derive(Debug, Default)]
pub(super) struct DockerContainers {
    pub(super) dockerd: DockerdState,
    records: BTreeMap<ContainerId, ContainerRecord>,
    /// The networks of the stopped containers that have rules, as dockerd has last listed them. After the daemon's
    /// start, those of the labelled containers are among them, since both are stored as one list.
    pub(super) networks_of_stopped_with_rules: BTreeSet<String>,
    /// Whether this daemon has ever inspected all running containers.
    pub(super) are_summarized: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum DockerdState {
    /// Its stream of events has ended, or could not be opened.
    #[default]
    Away,
    /// It has been asked for its containers. If it is starting, it answers only after it has started them.
    Booting,
    /// It has listed its containers, and reports each change. Only now does every container have a record.
    Listed,
}

#[derive(Debug, Default)]
pub(super) struct ContainerRecord {
    pub(super) kind: ContainerKind,
    /// Only that of a labelled container is read.
    pub(super) networks_poll: NetworksPoll,
    /// The keys of the settings and the service among its labels that are its image's, once the image has been read.
    pub(super) image_labels: Option<BTreeSet<String>>,
    /// Whether [`StoredLabels::own_service_labels`] lists it.
    pub(super) has_own_service_label: bool,
    /// Whether its state as a backend can change without an event: see [`super::backend_health`].
    pub(super) is_polled_backend: bool,
    /// The aliases of its links, in lower case.
    pub(super) link_aliases: BTreeSet<String>,
    /// The aliases that its user has chosen, by its endpoints on our networks. dockerd's lists lack them.
    pub(super) chosen_aliases: BTreeMap<Id, Vec<String>>,
    pub(super) inspection: InspectionState,
    /// Of its endpoints whose labels do not hold as they are written.
    pub(super) label_problems: BTreeMap<Id, ActiveProblem>,
    /// Why it is stopped, if dockerd has given it up although its restart policy asks for it to run.
    pub(super) restart_problem: Option<ActiveProblem>,
    /// What readers of Docker's API learn of it.
    pub(super) summary: Option<Arc<ContainerSummary>>,
    pub(super) reader_label: ReaderLabel,
}

/// Who has given a container the label `vxmesh.docker-api=read-only`. Only its own makes it a reader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ReaderLabel {
    /// Also for a container without the label.
    #[default]
    Unchecked,
    Own,
    OfImage,
    /// The label may be the image's.
    ImageRemoved,
}

/// Whether dockerd's description of a container could be read.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum InspectionState {
    #[default]
    NoRetryNeeded,
    /// No problem yet: the container may have been locked for a moment.
    FailedOnce,
    FailedAgain(ActiveProblem),
}

impl InspectionState {
    pub(super) fn problem(&self) -> Option<&ActiveProblem> {
        if let InspectionState::FailedAgain(problem) = self { Some(problem) } else { None }
    }
}

/// Whether a container asks for rules, a rate or a service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum ContainerKind {
    /// Not by its labels. It is not inspected yet, or not on our networks, or has settings in a `driver-opt`.
    #[default]
    Unknown,
    /// Neither by its labels nor by the options of the `networks` that it had when it was last inspected.
    Plain { networks: BTreeSet<String> },
    /// By its labels. `networks` are those of its next start, once they are known.
    Labelled { networks: Option<BTreeSet<String>> },
}

/// Whether dockerd must be polled for a container's networks. It sends no event when a stopped container is connected
/// or disconnected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum NetworksPoll {
    /// Until a list shows the container as running.
    #[default]
    Needed,
    /// The same, with a list from this time or later. An earlier one may lack the last change.
    NeededUntil(Instant),
    /// The container runs, so events tell of each change.
    Needless,
}

impl NetworksPoll {
    pub(super) fn after_change(now: Instant) -> NetworksPoll {
        NetworksPoll::NeededUntil(now + EVENT_SETTLING_TIME)
    }

    /// Takes a list, asked for at `asked_at`, that shows the container as running.
    pub(super) fn on_running(&mut self, asked_at: Instant) {
        if !matches!(*self, NetworksPoll::NeededUntil(settled_at) if asked_at < settled_at) {
            *self = NetworksPoll::Needless;
        }
    }
}

impl ContainerKind {
    /// `None` unless the container is plain.
    pub(super) fn plain_networks(&self) -> Option<&BTreeSet<String>> {
        if let ContainerKind::Plain { networks } = self { Some(networks) } else { None }
    }
}

impl DockerContainers {
    /// The records as the previous daemon has stored them, with [`DockerContainers::to_stored`].
    pub(super) fn restore(stored: StoredLabels) -> DockerContainers {
        let mut records: BTreeMap<ContainerId, ContainerRecord> = BTreeMap::new();
        for id in stored.own_service_labels {
            records.entry(ContainerId::new(id)).or_default().has_own_service_label = true;
        }
        for (id, networks) in stored.plain_containers {
            records.entry(ContainerId::new(id)).or_default().kind = ContainerKind::Plain { networks };
        }
        for (id, keys) in stored.image_labels {
            records.entry(ContainerId::new(id)).or_default().image_labels = Some(keys);
        }
        for id in stored.api_readers {
            records.entry(ContainerId::new(id)).or_default().reader_label = ReaderLabel::Own;
        }
        DockerContainers { records, networks_of_stopped_with_rules: stored.networks, ..DockerContainers::default() }
    }

    /// What the next daemon must know before dockerd answers: which containers are plain, which networks have a
    /// container with settings, and which labels come from images.
    pub(super) fn to_stored(&self) -> StoredLabels {
        let mut stored =
            StoredLabels { networks: self.networks_of_stopped_with_rules.clone(), ..StoredLabels::default() };
        for (id, record) in &self.records {
            match &record.kind {
                ContainerKind::Plain { networks } => {
                    stored.plain_containers.insert(id.to_string(), networks.clone());
                }
                ContainerKind::Labelled { networks } => stored.networks.extend(networks.iter().flatten().cloned()),
                ContainerKind::Unknown => {}
            }

            if let Some(keys) = &record.image_labels {
                stored.image_labels.insert(id.to_string(), keys.clone());
            }
            if record.reader_label == ReaderLabel::Own {
                stored.api_readers.insert(id.to_string());
            }
            // For a container from 0.8 whose image is gone, nothing else tells that the label is its own.
            if record.has_own_service_label {
                stored.own_service_labels.insert(id.to_string());
            }
        }
        stored
    }

    /// Makes the records match dockerd's list of all containers, each `listed` with the kind that its labels show. The
    /// record of a container that is not listed is dropped.
    pub(super) fn match_list(&mut self, listed: impl IntoIterator<Item = (ContainerId, ContainerKind)>) {
        let mut before = std::mem::take(&mut self.records);
        for (id, kind) in listed {
            let mut record = before.remove(&id).unwrap_or_default();
            // The list does not show that a container is plain, so what an inspection has found stays.
            if kind != ContainerKind::Unknown {
                record.kind = kind;
            }
            // Events may have been missed.
            record.networks_poll = NetworksPoll::Needed;
            self.records.insert(id, record);
        }
        self.dockerd = DockerdState::Listed;
    }

    /// Whether dockerd can be asked about its containers.
    pub(super) fn are_listed(&self) -> bool {
        self.dockerd == DockerdState::Listed
    }

    /// All of dockerd's containers, also stopped ones. `None` until it has listed them.
    pub(super) fn listed_ids(&self) -> Option<impl Iterator<Item = &ContainerId>> {
        self.are_listed().then(|| self.records.keys())
    }

    /// Gives a container a record, unless it has one. Returns whether it is new.
    pub(super) fn add(&mut self, id: &ContainerId) -> bool {
        let is_new = !self.records.contains_key(id);
        self.records.entry(id.clone()).or_default();
        is_new
    }

    pub(super) fn remove(&mut self, id: &ContainerId) -> Option<ContainerRecord> {
        self.records.remove(id)
    }

    pub(super) fn get(&self, id: &ContainerId) -> Option<&ContainerRecord> {
        self.records.get(id)
    }

    pub(super) fn get_mut(&mut self, id: &ContainerId) -> Option<&mut ContainerRecord> {
        self.records.get_mut(id)
    }

    pub(super) fn records(&self) -> impl Iterator<Item = &ContainerRecord> {
        self.records.values()
    }

    pub(super) fn records_mut(&mut self) -> impl Iterator<Item = &mut ContainerRecord> {
        self.records.values_mut()
    }

    pub(super) fn ids_where(&self, is_wanted: impl Fn(&ContainerRecord) -> bool) -> Vec<ContainerId> {
        self.records.iter().filter(|(_, record)| is_wanted(record)).map(|(id, _)| id.clone()).collect()
    }
}
