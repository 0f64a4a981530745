//! How each input changes the tracker. What concerns only one container is in [`super::record`].

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use vxmesh_controlplane::compact::CollectBTree;

use super::list_schedule::ListSchedule;
use super::messages::{Generation, Inspection, ListRequest, TrackerAction, TrackerInput};
use super::record::ContainerRecord;
use super::state::{CatchUp, Connection, ContainerTracker};
use super::stored::ContainerKind;
use crate::daemon::endpoints::engine::labels::StoredLabels;
use crate::engine::docker::api::DockerApiError;
use crate::engine::docker::containers::events::ContainerEvent;
use crate::engine::docker::containers::inspect::ContainerInspect;
use crate::engine::docker::containers::list::ContainerSelection;
use crate::engine::docker::ids::ContainerId;

/// Longer than any request to dockerd may take.
const REMOVAL_MEMORY: Duration = Duration::from_secs(120);
const LIST_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Join lists the containers that are newer than one of these. If all are removed, it lists those never started.
const NEWEST_LISTED_COUNT: usize = 64;

impl ContainerTracker {
    /// Changes the state according to one input.
    pub(super) fn apply(&mut self, input: TrackerInput, now: Instant) {
        match input {
            TrackerInput::Restored => self.is_restored = true,
            TrackerInput::Subscribed => self.on_subscription(now),
            TrackerInput::ConnectionLost => self.on_lost_connection(),
            TrackerInput::Tick => self.removed.retain(|_, at| now < *at + REMOVAL_MEMORY),
            TrackerInput::Event(id, event) => self.on_event(&id, &event, now),

            TrackerInput::Listed(request, listed) => self.on_list(&request, listed, now),
            TrackerInput::Inspected(id, asked, inspection) => self.on_inspection(&id, asked, inspection, now),
            TrackerInput::ImageRead(id, labels) => self.update(&id, |record| record.on_image(labels, now)),
            TrackerInput::Drained(id) => self.update(&id, ContainerRecord::on_drained),
            TrackerInput::Described(id, outcome) => self.update(&id, |record| record.on_described(outcome, now)),
            TrackerInput::Stored { has_failed } => self.on_stored(has_failed, now),

            TrackerInput::StoppedWithRules(ids) => self.on_stopped_with_rules(&ids),
            TrackerInput::NotPlain(id) => self.update(&id, |record| {
                if record.stored.kind != ContainerKind::Labelled {
                    record.stored.kind = ContainerKind::Unknown;
                }
            }),
            TrackerInput::Incomplete(id) => self.update(&id, |record| record.inspection.want_in_turn()),
            TrackerInput::ListDoubted => self.outdate_lists(now),
            TrackerInput::RestartFailed(id, problem) => self.update(&id, |record| record.on_restart_failure(problem)),
        }
    }

    /// Changes a container's record, if it has one, and notes whether that must be stored.
    fn update(&mut self, id: &ContainerId, change: impl FnOnce(&mut ContainerRecord)) {
        let Some(record) = self.records.get_mut(id) else { return };
        let before = record.stored.to_stored(id);
        change(record);
        self.store.is_outdated |= record.stored.to_stored(id) != before;
    }

    /// Gives a container a record, unless it has one or has been removed.
    fn add(&mut self, id: &ContainerId) {
        if !self.removed.contains_key(id) && !self.records.contains_key(id) {
            self.records.insert(id.clone(), ContainerRecord::default());
        }
    }

    /// Drops a container's record and names, and remembers its id for a while, so that no late input revives it.
    fn remove(&mut self, id: &ContainerId, now: Instant) {
        self.removed.insert(id.clone(), now);
        let Some(record) = self.records.remove(id) else { return };

        self.store.is_outdated |= record.stored.to_stored(id) != StoredLabels::default();
        self.has_changed = true;
        self.actions.push(TrackerAction::UpdateResolver(vec![id.clone()]));
        self.stop_awaiting(id, now);
    }

    fn outdate_lists(&mut self, now: Instant) {
        if let Some(connection) = &mut self.connection {
            connection.schedule.outdate_lists(now);
        }
    }

    /// Begins a connection, and asks for lists to learn what has happened without one. The subscription comes first, so
    /// a container that starts now appears in a list or in an event.
    fn on_subscription(&mut self, now: Instant) {
        let mut schedule = ListSchedule::default();
        schedule.on_dockerd_start(now);

        // Queries wait for the running containers, so those do not wait for thousands of stopped ones.
        let running = self.list_request(ContainerSelection::Running, now);
        self.actions.push(TrackerAction::List(running.clone()));
        self.connection = Some(Connection {
            generation: self.generation,
            catch_up: CatchUp::AwaitingList,
            fully_listed_at: None,
            newest_listed: Vec::new(),
            list_failure: None,
            schedule,
            asked_lists: vec![running],
            next_round: now,
            next_networks_poll: now,
        });
    }

    /// Ends the connection, and clears the resolver's names, since Docker's resolver is gone too. The records stay,
    /// because the containers may go on running.
    fn on_lost_connection(&mut self) {
        self.actions.push(TrackerAction::ClearResolver);
        if self.connection.take().is_none() {
            return;
        }

        // The next dockerd may have another image store, and with it containers that this one has lacked.
        self.removed.clear();
        for record in self.records.values_mut() {
            record.on_lost_connection(self.generation);
        }
    }

    /// Creates, changes or removes a container's record after its event, and plans a list if the event may change one.
    fn on_event(&mut self, id: &ContainerId, event: &ContainerEvent, now: Instant) {
        // No list follows these, because they would keep a host with a flapping container listing.
        if !matches!(event, ContainerEvent::HealthChanged | ContainerEvent::Signalled(_)) {
            self.outdate_lists(now);
        }

        match event {
            // Only this event proves that the container will not be back, as it can with another image store.
            ContainerEvent::Removed => {
                self.rules_to_forget.push(id.clone());
                return self.remove(id, now);
            }
            // Swarm also connects sandboxes that are no containers.
            ContainerEvent::Connected | ContainerEvent::Disconnected(_) => {}
            _ => self.add(id),
        }

        let generation = self.generation;
        self.update(id, |record| record.on_event(event, generation, now));
    }

    /// Compares each listed container with its record. A list of all containers, or of all running ones, also shows
    /// which are missing. A list from an earlier connection is ignored.
    fn on_list(&mut self, list: &ListRequest, answer: Result<Vec<ContainerInspect>, DockerApiError>, now: Instant) {
        let Some(connection) = self.connection.as_mut().filter(|it| it.generation <= list.generation) else { return };
        let is_own_request = connection.asked_lists.extract_if(.., |asked| asked == list).count() > 0;
        let has_all_running = matches!(list.selection, ContainerSelection::All | ContainerSelection::Running);

        let containers = match answer {
            Ok(containers) => containers,
            Err(e) => {
                if is_own_request && has_all_running {
                    connection.list_failure = Some(e);
                    connection.next_round = now + LIST_RETRY_PAUSE;
                }
                return;
            }
        };

        let listed: Vec<ContainerId> = containers.iter().map(|container| container.id.clone()).collect();
        let running = containers.iter().filter(|container| container.runs()).map(|it| it.id.clone()).into_set();
        if has_all_running {
            self.begin_catch_up(&running, now);
        }

        let generation = self.generation;
        for container in containers {
            let id = container.id.clone();
            self.add(&id);
            self.update(&id, |record| record.on_listed(container, list, generation));
        }

        match list.selection {
            ContainerSelection::All => self.on_all_containers(list, listed, now),
            ContainerSelection::Running => self.note_missed_exits(list, &listed.into_iter().into_set()),
            ContainerSelection::Ids(_) | ContainerSelection::CreatedAfter(_) | ContainerSelection::NeverStarted => {}
        }
    }

    /// Has each `running` container inspected, if this is the first list after a subscription. A list alone does not
    /// show all that may have changed without one.
    fn begin_catch_up(&mut self, running: &BTreeSet<ContainerId>, now: Instant) {
        if self.connection.as_ref().is_none_or(|connection| connection.catch_up != CatchUp::AwaitingList) {
            return;
        }

        let awaited = running.iter().filter(|id| !self.removed.contains_key(*id)).cloned().into_set();
        for id in &awaited {
            self.add(id);
            self.update(id, |record| record.inspection.want_in_turn());
        }
        if let Some(connection) = &mut self.connection {
            connection.catch_up = CatchUp::Inspecting { awaited, last_answer_at: now };
        }
    }

    /// Marks the containers as exited that a list of the running ones lacks, unless their record is newer than the
    /// list.
    fn note_missed_exits(&mut self, list: &ListRequest, listed: &BTreeSet<ContainerId>) {
        for (id, record) in &mut self.records {
            if record.runs() && !listed.contains(id) && record.is_older_than(list) {
                record.on_missed_exit(self.generation);
            }
        }
    }

    /// Takes the ids in a list of all containers, the newest first, and drops the records of those that it lacks.
    fn on_all_containers(&mut self, list: &ListRequest, listed: Vec<ContainerId>, now: Instant) {
        let existing: BTreeSet<&ContainerId> = listed.iter().into_set();
        let mut gone = self.ids_where(|record| record.is_older_than(list));
        gone.retain(|id| !existing.contains(id));
        for id in &gone {
            self.remove(id, now);
        }

        // A stopped container may have been connected to another network while no daemon was listening.
        if !self.has_all_containers() {
            for record in self.records.values_mut() {
                if record.last_seen.as_ref().is_some_and(|container| container.needs_inspection_before_start()) {
                    record.inspection.want_in_turn();
                }
            }
            self.has_changed = true;
            self.actions.push(TrackerAction::AnnounceReconnection);
        }

        if let Some(connection) = self.connection.as_mut().filter(|it| it.fully_listed_at < Some(list.asked_at)) {
            connection.fully_listed_at = Some(list.asked_at);
            connection.newest_listed = listed.into_iter().take(NEWEST_LISTED_COUNT).collect();
        }
        if let Some(connection) = &mut self.connection {
            connection.list_failure = None;
        }
    }

    /// Takes the answer to an inspection that was asked for at the generation `asked`. If the container has changed
    /// since, the answer is dropped and asked for again.
    fn on_inspection(
        &mut self,
        id: &ContainerId,
        asked: Generation,
        answer: Result<Inspection, DockerApiError>,
        now: Instant,
    ) {
        // Even a stale answer has the links in time for a new container's first query, which its description is not.
        if let Ok(inspection) = &answer {
            self.expect_links(id, &inspection.container);
            self.update(id, |record| record.read_compose_labels(&inspection.container.config.labels));
        }

        let Some(record) = self.records.get_mut(id) else { return };
        if record.has_changed_since(asked) {
            return record.inspection.on_stale_answer();
        }

        let generation = self.generation;
        match answer {
            Ok(inspection) => self.update(id, |record| record.on_inspection(inspection, generation, now)),
            // Even 404 is no proof of a removal: Docker 20.10 lists a new container before it can inspect it.
            Err(e) => record.inspection.on_failure(e),
        }
        self.stop_awaiting(id, now);
    }

    /// Tells the resolver the aliases of all links, if this container has any. A removed container's alias stays until
    /// then, which only delays a first query for that name.
    fn expect_links(&mut self, id: &ContainerId, container: &ContainerInspect) {
        let Some(record) = self.records.get_mut(id) else { return };
        let networks = container.network_settings.networks.values();
        record.link_aliases = networks.flat_map(|settings| settings.link_targets().into_keys()).into_set();

        if !record.link_aliases.is_empty() {
            let all = self.records.values().flat_map(|record| record.link_aliases.iter().cloned()).into_set();
            self.actions.push(TrackerAction::ExpectLinks(all));
        }
    }

    /// Notes that the catch-up after a subscription no longer waits for this container's inspection.
    fn stop_awaiting(&mut self, id: &ContainerId, now: Instant) {
        if let Some(Connection { catch_up: CatchUp::Inspecting { awaited, last_answer_at }, .. }) = &mut self.connection
            && awaited.remove(id)
        {
            *last_answer_at = now;
            // The resolver has lost its names with the last connection, also if nothing has changed.
            self.update(id, |record| record.is_changed = true);
        }
    }

    /// Ends a write to the disk, and plans a retry if it has failed.
    fn on_stored(&mut self, has_failed: bool, now: Instant) {
        self.store.is_writing = false;
        if has_failed {
            self.store.retry_at = Some(now + self.store.backoff.fail());
        } else {
            self.store.backoff.reset();
        }
    }

    /// Marks exactly the containers with these `ids` as stopped with rules. From then on the records have the networks
    /// of all restricted containers, so the previous daemon's list of them is dropped.
    fn on_stopped_with_rules(&mut self, ids: &BTreeSet<ContainerId>) {
        // If dockerd has gone down meanwhile, what is known must stay for its next start.
        if !self.has_all_containers() {
            return;
        }

        self.store.is_outdated |= !self.inherited_networks.is_empty();
        self.inherited_networks.clear();
        for (id, record) in &mut self.records {
            let has_rules = ids.contains(id);
            self.store.is_outdated |= record.stored.is_stopped_with_rules != has_rules;
            record.stored.is_stopped_with_rules = has_rules;
        }
    }
}
