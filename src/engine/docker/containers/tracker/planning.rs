//! The actions that the tracker's state calls for. Each step plans all of them, so no input has to remember one.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::heirs::ServiceLookup;
use super::inspection_schedule::Urgency;
use super::messages::{NetworkMix, TrackerAction};
use super::record::ContainerRecord;
use super::state::{CatchUp, Connection, ContainerTracker};
use crate::engine::docker::containers::list::ContainerSelection;
use crate::engine::docker::ids::ContainerId;

/// How often the tracker checks whether a list of all containers is due.
const LIST_ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// How often dockerd is asked about the stopped containers that are restricted, if there are any.
const NETWORKS_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A long list costs dockerd CPU time, so it is asked for less often.
const NETWORKS_POLL_INTERVAL_PER_CONTAINER: Duration = Duration::from_millis(50);
const MAX_NETWORKS_POLL_INTERVAL: Duration = Duration::from_secs(30);

/// How many inspections may be under way before those that no event has caused must wait.
const MAX_PACED_INSPECTIONS: usize = 8;
/// After this time an inspection no longer counts for that limit, because its container is probably locked.
const LOCKED_INSPECTION_TIME: Duration = Duration::from_millis(500);
/// Half of the requests that the root helper takes at once, so that Join's lists always get through.
const MAX_INSPECTIONS: usize = 128;
/// Locked containers do not answer, among them one that waits for our plug-in. The others must be described before
/// their queries give up, after 2 s of silence.
const CATCH_UP_SILENCE_TIMEOUT: Duration = Duration::from_millis(1500);

impl ContainerTracker {
    /// Adds each action that is due, and finds the time of the next tick.
    pub(super) fn plan(&mut self, now: Instant) {
        for record in self.records.values_mut() {
            record.end_overdue_drain(now);
        }

        if self.connection.is_some() {
            self.prepare_service_containers();
            self.plan_inspections(now);
            self.plan_full_list(now);
            self.plan_networks_poll(now);
        }
        if self.is_restored {
            self.plan_writes();
            self.plan_store(now);
        }

        self.plan_names(now);
        if std::mem::take(&mut self.has_changed) {
            self.actions.push(TrackerAction::AnnounceChange);
        }
        self.next_tick = self.find_next_tick(now);
    }

    /// The earliest time at which an action becomes due without any further input.
    fn find_next_tick(&self, now: Instant) -> Option<Instant> {
        let mut times =
            vec![self.store.retry_at, self.records.values().filter_map(ContainerRecord::drained_until).min()];

        if let Some(connection) = &self.connection {
            let schedules = || self.records.values().map(|record| &record.inspection);
            let is_waiting_for_turn = schedules().any(|it| it.urgency(now).is_some());
            let turns = schedules().filter_map(|it| Some(it.asked_at()? + LOCKED_INSPECTION_TIME));
            times.push(turns.filter(|at| is_waiting_for_turn && *at > now).min());
            times.push(schedules().filter_map(|it| it.due_at()).filter(|at| *at > now).min());

            times.push(Some(connection.next_round));
            times.push(connection.catch_up_deadline());
            times.push(self.may_poll_networks().then_some(connection.next_networks_poll));
        }
        times.into_iter().flatten().min()
    }

    /// Begins the inspections that are due, as far as the limits allow, and the reads of images.
    fn plan_inspections(&mut self, now: Instant) {
        let asked = || self.records.values().filter_map(|record| record.inspection.asked_at());
        let mut asked_count = asked().count();
        let mut paced_count = asked().filter(|at| now < *at + LOCKED_INSPECTION_TIME).count();

        // Those after an event come first, and the stopped containers last, since no query waits for them.
        for (urgency, needs_process) in [(Urgency::Now, false), (Urgency::InTurn, true), (Urgency::InTurn, false)] {
            for (id, record) in &mut self.records {
                let is_meant = record.inspection.urgency(now) == Some(urgency) && (record.runs() || !needs_process);
                let has_turn = urgency == Urgency::Now || paced_count < MAX_PACED_INSPECTIONS;
                if is_meant && has_turn && asked_count < MAX_INSPECTIONS {
                    record.inspection.on_asked(now);
                    self.actions.push(TrackerAction::Inspect(id.clone(), self.generation));
                    asked_count += 1;
                    paced_count += 1;
                }
            }
        }

        self.actions.extend(self.records.iter_mut().filter_map(|(id, record)| record.start_image_read(id)));
    }

    /// Lists all containers if the last list is outdated, and otherwise once a minute.
    fn plan_full_list(&mut self, now: Instant) {
        let request = self.list_request(ContainerSelection::All, now);
        let Some(connection) = self.connection.as_mut().filter(|it| it.next_round <= now) else { return };
        connection.next_round = now + LIST_ROUND_INTERVAL;
        if connection.is_listing(|selection| *selection == ContainerSelection::All) {
            return;
        }

        let mut is_due = connection.fully_listed_at.is_none_or(|at| !connection.schedule.is_current(at, now));
        for record in self.records.values_mut() {
            is_due |= record.take_need_for_list(now);
        }

        if is_due {
            connection.asked_lists.push(request.clone());
            self.actions.push(TrackerAction::List(request));
        }
    }

    /// Lists the stopped containers that are restricted. No event tells when one is connected to another network, and
    /// a dockerd that restarts would start it there before it can be asked.
    fn plan_networks_poll(&mut self, now: Instant) {
        let is_due = self.connection.as_ref().is_some_and(|connection| connection.next_networks_poll <= now);
        if !is_due || !self.may_poll_networks() {
            return;
        }

        let ids = self.ids_where(needs_networks_poll);
        let pause = NETWORKS_POLL_INTERVAL_PER_CONTAINER * ids.len() as u32;
        let request = self.list_request(ContainerSelection::Ids(ids), now);
        if let Some(connection) = &mut self.connection {
            connection.next_networks_poll = now + pause.clamp(NETWORKS_POLL_INTERVAL, MAX_NETWORKS_POLL_INTERVAL);
            connection.asked_lists.push(request.clone());
            self.actions.push(TrackerAction::List(request));
        }
    }

    /// Whether some container needs the poll of its networks, and no such poll is under way.
    fn may_poll_networks(&self) -> bool {
        let is_polling = |it: &Connection| it.is_listing(|selection| matches!(selection, ContainerSelection::Ids(_)));
        self.has_all_containers()
            && !self.connection.as_ref().is_some_and(is_polling)
            && self.records.values().any(needs_networks_poll)
    }

    /// Begins each container's next write to the cluster, and drops the rules of removed containers.
    fn plan_writes(&mut self) {
        let mut lookups = self.look_up_service_containers();
        for (id, record) in &mut self.records {
            let service_container = match lookups.remove(id) {
                Some(ServiceLookup::Pending(_)) => continue,
                Some(ServiceLookup::Found(found)) => Some(found),
                None => None,
            };
            self.actions.extend(record.start_write(id, service_container));
        }
        self.actions.extend(self.rules_to_forget.drain(..).map(TrackerAction::ForgetRules));
    }

    /// Begins a write to the disk, if what is stored is outdated and no write is under way.
    fn plan_store(&mut self, now: Instant) {
        self.store.is_outdated |= self.store.retry_at.take_if(|at| *at <= now).is_some();
        if self.store.is_outdated && !self.store.is_writing {
            self.store.is_outdated = false;
            self.store.is_writing = true;
            self.actions.push(TrackerAction::Store(self.to_stored()));
        }
    }

    /// Tells the resolver of the changed containers, except for those that it must not know yet.
    fn plan_names(&mut self, now: Instant) {
        let held = self.held_from_resolver();
        let mut changed = Vec::new();
        for (id, record) in self.records.iter_mut().filter(|(id, record)| record.is_changed && !held.contains(*id)) {
            record.is_changed = false;
            self.has_changed = true;
            changed.push(id.clone());
        }
        if !changed.is_empty() {
            self.actions.push(TrackerAction::UpdateResolver(changed));
        }

        if let Some(connection) = self.connection.as_mut().filter(|connection| connection.has_caught_up(now)) {
            connection.catch_up = CatchUp::Done;
            self.has_caught_up_once = true;
            self.has_changed = true;
            self.actions.push(TrackerAction::FinishResolver(self.ids_where(ContainerRecord::runs)));
        }
    }

    /// The running containers that the resolver must not know yet, just after a subscription.
    ///
    /// A client's queries wait until the resolver knows it. If it is also on a bridge, its neighbours there must be
    /// known first: without the bridge's `app`, it would get another project's `app`.
    fn held_from_resolver(&self) -> BTreeSet<ContainerId> {
        let Some(Connection { catch_up: CatchUp::Inspecting { awaited, .. }, .. }) = &self.connection else {
            return BTreeSet::new();
        };

        let mut clients = Vec::new();
        let mut bridges = BTreeSet::new();
        for (id, record) in self.records.iter().filter(|(_, record)| record.runs()) {
            if let NetworkMix::Mixed { foreign } = &record.networks {
                clients.push(id.clone());
                bridges.extend(foreign);
            }
        }

        let mut uninspected = awaited.iter().filter_map(|id| self.records.get(id)?.last_seen.as_ref());
        let lacks_neighbour = uninspected.any(|container| container.networks().any(|id| bridges.contains(id)));
        let mut held = awaited.clone();
        if lacks_neighbour {
            held.extend(clients);
        }
        held
    }
}

/// Whether a container must stay off Docker's bridge and is stopped, so that its networks can change without an event.
fn needs_networks_poll(record: &ContainerRecord) -> bool {
    record.stored.is_restricted() && !record.runs()
}

impl Connection {
    /// Whether the tracker awaits the answer to a list whose selection `is_meant`.
    fn is_listing(&self, is_meant: impl Fn(&ContainerSelection) -> bool) -> bool {
        self.asked_lists.iter().any(|request| is_meant(&request.selection))
    }

    /// When the catch-up stops waiting for the remaining inspections, because their containers seem to be locked.
    fn catch_up_deadline(&self) -> Option<Instant> {
        let CatchUp::Inspecting { last_answer_at, .. } = &self.catch_up else { return None };
        Some(*last_answer_at + CATCH_UP_SILENCE_TIMEOUT)
    }

    /// Whether a catch-up is under way and can end: all its inspections have answered, or its deadline has passed.
    fn has_caught_up(&self, now: Instant) -> bool {
        let has_all_answers = matches!(&self.catch_up, CatchUp::Inspecting { awaited, .. } if awaited.is_empty());
        has_all_answers || self.catch_up_deadline().is_some_and(|deadline| deadline <= now)
    }
}
