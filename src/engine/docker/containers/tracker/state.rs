//! The tracker's state, and the views that are derived from it. Nothing here changes it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use vxmesh_controlplane::compact::CollectBTree;

use super::list_schedule::ListSchedule;
use super::messages::{Generation, ListRequest, TrackerAction};
use super::record::ContainerRecord;
use super::stored::{ContainerKind, facts_by_container};
use crate::daemon::endpoints::engine::labels::StoredLabels;
use crate::daemon::monitor::supervisor::Backoff;
use crate::engine::docker::api::DockerApiError;
use crate::engine::docker::containers::inspect::{ContainerInspect, lists_network};
use crate::engine::docker::containers::list::ContainerSelection;
use crate::engine::docker::containers::summary::ContainerSummary;
use crate::engine::docker::ids::{ContainerId, DockerNetworkId};

const STORE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

#[derive(Debug)]
pub(crate) struct ContainerTracker {
    pub(super) generation: Generation,
    pub(super) records: BTreeMap<ContainerId, ContainerRecord>,
    /// When containers were removed, if that was recently. A list or an event that comes late must not revive them.
    pub(super) removed: BTreeMap<ContainerId, Instant>,
    /// `None` while dockerd is away or starting.
    pub(super) connection: Option<Connection>,
    /// Whether a catch-up has ever ended, also with a dockerd that has gone since.
    pub(super) has_caught_up_once: bool,
    pub(super) is_restored: bool,
    /// The removed containers whose rules the cluster may still keep.
    pub(super) rules_to_forget: Vec<ContainerId>,

    /// The networks of restricted containers, as the previous daemon has stored them. They count until the records
    /// tell which containers those are.
    pub(super) inherited_networks: BTreeSet<String>,
    pub(super) store: StoreState,

    /// Whether a record was changed or removed in this step.
    pub(super) has_changed: bool,
    /// Those of this step.
    pub(super) actions: Vec<TrackerAction>,
    pub(super) next_tick: Option<Instant>,
}

/// What lasts as long as one subscription to dockerd's events.
#[derive(Debug)]
pub(super) struct Connection {
    /// Older answers are from another dockerd, or from before the events that were missed.
    pub(super) generation: Generation,
    pub(super) catch_up: CatchUp,
    /// When dockerd was asked for the last list of all containers that it has given. Only after the first one does
    /// every container have a record.
    pub(super) fully_listed_at: Option<Instant>,
    /// The newest containers of that list, the newest first.
    pub(super) newest_listed: Vec<ContainerId>,
    pub(super) list_failure: Option<DockerApiError>,

    pub(super) schedule: ListSchedule,
    pub(super) asked_lists: Vec<ListRequest>,
    /// When to check next whether a list of all containers is due.
    pub(super) next_round: Instant,
    /// When the stopped containers that are restricted may next be asked for their networks.
    pub(super) next_networks_poll: Instant,
}

/// The first inspections of the running containers after a subscription.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CatchUp {
    AwaitingList,
    Inspecting { awaited: BTreeSet<ContainerId>, last_answer_at: Instant },
    Done,
}

#[derive(Debug)]
pub(super) struct StoreState {
    pub(super) is_outdated: bool,
    /// One write at a time, so that an older state cannot overtake a newer one.
    pub(super) is_writing: bool,
    pub(super) retry_at: Option<Instant>,
    pub(super) backoff: Backoff,
}

impl ContainerTracker {
    /// Begins with what the previous daemon has stored.
    pub(crate) fn new(mut stored: StoredLabels) -> ContainerTracker {
        let inherited_networks = std::mem::take(&mut stored.networks);
        let records = facts_by_container(stored).into_iter().map(|(id, facts)| (id, ContainerRecord::restore(facts)));
        ContainerTracker {
            generation: Generation::default(),
            records: records.into_map(),
            removed: BTreeMap::new(),
            connection: None,
            has_caught_up_once: false,
            is_restored: false,
            rules_to_forget: Vec::new(),
            inherited_networks,
            store: StoreState { is_outdated: false, is_writing: false, retry_at: None, backoff: STORE_BACKOFF },
            has_changed: false,
            actions: Vec::new(),
            next_tick: None,
        }
    }

    /// When the tracker needs a tick, unless another input comes first.
    pub(crate) fn next_tick(&self) -> Option<Instant> {
        self.next_tick
    }

    /// Whether dockerd can be asked. One that is starting answers only after it has started its containers.
    pub(crate) fn is_connected(&self) -> bool {
        self.connection.is_some()
    }

    /// Whether the present dockerd has listed all its containers, so that each has a record.
    pub(crate) fn has_all_containers(&self) -> bool {
        self.connection.as_ref().is_some_and(|connection| connection.fully_listed_at.is_some())
    }

    /// Whether the records have covered all running containers at some time since the daemon's start.
    pub(crate) fn has_caught_up_once(&self) -> bool {
        self.has_caught_up_once
    }

    /// Why the last list of containers has failed.
    pub(crate) fn list_failure(&self) -> Option<&DockerApiError> {
        self.connection.as_ref()?.list_failure.as_ref()
    }

    pub(crate) fn record(&self, id: &ContainerId) -> Option<&ContainerRecord> {
        self.records.get(id)
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = (&ContainerId, &ContainerRecord)> {
        self.records.iter()
    }

    pub(crate) fn ids_where(&self, is_wanted: impl Fn(&ContainerRecord) -> bool) -> Vec<ContainerId> {
        self.records.iter().filter(|(_, record)| is_wanted(record)).map(|(id, _)| id.clone()).collect()
    }

    /// The containers whose processes exist. `None` until the present dockerd has listed them.
    pub(crate) fn running(&self) -> Option<Vec<Arc<ContainerInspect>>> {
        let running = self.records.values().filter(|record| record.runs());
        self.has_running_containers().then(|| running.filter_map(|record| record.last_seen.clone()).collect())
    }

    /// A container's record, if the resolver should have its names: it runs, and dockerd is there.
    pub(crate) fn record_for_resolver(&self, id: &ContainerId) -> Option<&ContainerRecord> {
        self.records.get(id).filter(|record| record.runs() && self.has_running_containers())
    }

    /// Whether the present dockerd has listed its running containers.
    fn has_running_containers(&self) -> bool {
        self.connection.as_ref().is_some_and(|connection| connection.catch_up != CatchUp::AwaitingList)
    }

    /// What readers of Docker's API learn of this host's containers, also of stopped ones.
    pub(crate) fn summaries(&self) -> Vec<Arc<ContainerSummary>> {
        self.records.values().filter_map(|record| record.summary.clone()).collect()
    }

    pub(crate) fn labelled_ids(&self) -> Vec<ContainerId> {
        self.ids_where(|record| record.stored.kind == ContainerKind::Labelled)
    }

    /// Whether the records have a container that must stay off Docker's bridge and may join this network. `id` and
    /// `name` are Docker's.
    pub(crate) fn expects_restricted_container(&self, id: &DockerNetworkId, name: &str) -> bool {
        let mut restricted = self.records.values().map(|record| &record.stored).filter(|facts| facts.is_restricted());
        // Until its networks are known, a container counts for all.
        restricted.any(|facts| facts.next_networks().is_none_or(|networks| lists_network(networks, id, name)))
            || lists_network(&self.inherited_networks, id, name)
    }

    /// Whether Join must list all containers itself, just after a subscription. Some are restricted, and they may have
    /// been connected to other networks while no daemon was listening. Or the host `has_compose_rules`, and any
    /// container may be about to inherit them.
    pub(crate) fn needs_full_list_for_join(&self, has_compose_rules: bool) -> bool {
        let has_restricted = has_compose_rules
            || !self.inherited_networks.is_empty()
            || self.records.values().any(|record| record.stored.is_restricted());
        has_restricted && self.is_connected() && !self.has_all_containers()
    }

    /// Makes the request for a list. Its answer must come back as an input together with it, which tells the list's
    /// age.
    pub(crate) fn list_request(&self, selection: ContainerSelection, now: Instant) -> ListRequest {
        ListRequest { selection, generation: self.generation, asked_at: now }
    }

    /// Selects the containers that may lack a record, because the event of their creation is late or lost. They are
    /// newer than all in the last full list. Without such a list, it selects those that never ran.
    pub(crate) fn unlisted_containers(&self) -> ContainerSelection {
        // dockerd accepts only a container that still exists as the limit.
        let mut newest = self.connection.iter().flat_map(|connection| &connection.newest_listed);
        match newest.find(|id| self.records.contains_key(*id)) {
            Some(id) => ContainerSelection::CreatedAfter(id.clone()),
            None => ContainerSelection::NeverStarted,
        }
    }

    /// What the next daemon must know before dockerd answers.
    pub(crate) fn to_stored(&self) -> StoredLabels {
        let mut stored = StoredLabels { networks: self.inherited_networks.clone(), ..StoredLabels::default() };
        for (id, record) in &self.records {
            record.stored.add_to(id, &mut stored);
        }
        stored
    }
}
