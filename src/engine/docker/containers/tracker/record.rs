//! What the daemon knows of one of Docker's containers, from its creation to its removal, and how each input changes
//! that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::{ComposeMember, ComposeRole};
use vxmesh_controlplane::tables::{Id, SERVICE_LABEL};

use super::inspection_schedule::InspectionSchedule;
use super::list_schedule::EVENT_SETTLING_TIME;
use super::messages::{
    DescribedContainer, DescriptionOutcome, Generation, ImageLabels, Inspection, ListRequest, NetworkMix,
    ServiceContainer, TrackerAction,
};
use super::stored::{ContainerKind, ReaderLabel, StoredFacts};
use crate::daemon::monitor::problem::ActiveProblem;
use crate::engine::docker::api::DockerApiError;
use crate::engine::docker::containers::compose::compose_member;
use crate::engine::docker::containers::events::{ContainerEvent, signal_number};
use crate::engine::docker::containers::inspect::{ContainerInspect, ReportedHealth, has_settings, service_of_label};
use crate::engine::docker::containers::summary::ContainerSummary;
use crate::engine::docker::ids::ContainerId;
use crate::engine::labels::is_allow;
use crate::engine::settings::{READ_ONLY, READER_LABEL, SettingSource, first_setting};

/// A container that still runs this long after a stop signal, and after its own grace period, has ignored it.
const STOP_SIGNAL_TIMEOUT: Duration = Duration::from_secs(15);
/// Signals that stop most containers: INT, KILL and TERM. An image may name another one. QUIT is not among them,
/// because Java answers it with a thread dump.
const CONTAINER_STOP_SIGNALS: [i32; 3] = [2, 9, 15];
/// How often the backends are inspected that are paused, or have been since their last good health check.
const BACKEND_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The cause of a problem with a description may pass, such as a full disk.
const DESCRIPTION_RETRY_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct ContainerRecord {
    /// Of its last event, or of the last answer that has changed it.
    generation: Generation,
    /// When an event or an inspection has last shown a change.
    changed_at: Option<Instant>,
    /// From the last inspection, with what events and lists have changed since. `None` until an inspection or a list
    /// has shown it.
    pub(crate) last_seen: Option<Arc<ContainerInspect>>,
    /// Whether `last_seen` also has what a list lacks.
    pub(crate) is_inspected: bool,
    /// What readers of Docker's API learn of it.
    pub(crate) summary: Option<Arc<ContainerSummary>>,
    pub(crate) networks: NetworkMix,
    pub(crate) stored: StoredFacts,
    /// From the first list or inspection, however stale: labels never change, and Join cannot wait for a better one.
    pub(super) compose: Option<Arc<ComposeLabels>>,
    /// The aliases of its links, in lower case.
    pub(super) link_aliases: BTreeSet<String>,
    /// Whether the resolver and the jobs have yet to hear of a change.
    pub(super) is_changed: bool,

    pub(super) inspection: InspectionSchedule,
    image: ImageRead,
    writes: PendingWrites,
    shutdown: Shutdown,

    /// Of the last write to the cluster.
    pub(crate) label_problems: BTreeMap<Id, ActiveProblem>,
    /// Why it is stopped, if dockerd has given it up although its restart policy asks for it to run.
    pub(crate) restart_problem: Option<ActiveProblem>,
}

/// What the labels of a container of Compose say about its rules.
#[derive(Debug)]
pub(crate) struct ComposeLabels {
    pub(crate) member: ComposeMember,
    /// Whether they ask for rules or a rate.
    pub(crate) has_settings: bool,
    /// The service of vxmesh that they ask to join.
    pub(crate) joined_service: Option<String>,
}

/// The question which of a container's labels are its image's. An answer with labels goes into [`StoredFacts`].
#[derive(Debug, Default, PartialEq, Eq)]
enum ImageRead {
    #[default]
    Unasked,
    Wanted,
    Asked,
    ImageRemoved,
    Failed(String),
}

/// A container has one write at a time, so that they take effect in order. Of those that wait, only the last counts.
#[derive(Debug, Default)]
struct PendingWrites {
    is_writing: bool,
    must_drain: bool,
    inspected: Option<Arc<ContainerInspect>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Shutdown {
    #[default]
    NotRequested,
    /// Only an inspection tells whether this is the container's stop signal.
    UnknownSignal(i32),
    RequestedAt(Instant),
}

impl ContainerRecord {
    pub(super) fn restore(stored: StoredFacts) -> ContainerRecord {
        ContainerRecord { stored, ..ContainerRecord::default() }
    }

    /// Whether its process is known to exist. That of a paused container does.
    pub(crate) fn runs(&self) -> bool {
        self.last_seen.as_ref().is_some_and(|container| container.runs())
    }

    /// Whether the container is inspected, no change is known since, and the cluster has been told of it.
    pub(crate) fn is_up_to_date(&self) -> bool {
        let is_written = !self.writes.is_writing && self.writes.inspected.is_none();
        self.is_inspected && !self.inspection.is_outstanding() && is_written
    }

    /// The error with which dockerd has refused the last inspection, if it has.
    pub(crate) fn inspection_error(&self) -> Option<&DockerApiError> {
        self.inspection.error()
    }

    /// The service that the container joins by its label. Until its image is read, the label counts as its own.
    pub(crate) fn labelled_service(&self) -> Option<&String> {
        let service = service_of_label(&self.last_seen.as_ref()?.config.labels)?;
        let is_own = match self.image_labels() {
            ImageLabels::Inherited(keys) => !keys.contains(SERVICE_LABEL),
            ImageLabels::ImageRemoved => self.stored.has_own_service_label,
            ImageLabels::Unknown(_) => true,
        };
        is_own.then_some(service)
    }

    /// Asks for an inspection, since an event does not say what a container is like now. An exit and a disconnection
    /// also apply at once: otherwise Docker's resolver would get queries for the lost names, and send them upstream.
    pub(super) fn on_event(&mut self, event: &ContainerEvent, generation: Generation, now: Instant) {
        match event {
            ContainerEvent::Signalled(signal) => return self.on_signal(*signal, now),
            // It is starting, and so locked. The event of its start follows.
            ContainerEvent::Connected if !self.runs() && !self.inspection.is_outstanding() => return,

            ContainerEvent::Created { has_settings: true } => self.stored.kind = ContainerKind::Labelled,
            ContainerEvent::Started => self.shutdown = Shutdown::NotRequested,
            ContainerEvent::Disconnected(network) => self.change_last_seen(|it| it.after_disconnection(network)),
            ContainerEvent::Exited => {
                self.shutdown = Shutdown::NotRequested;
                self.change_last_seen(ContainerInspect::after_exit);
            }
            _ => {}
        }

        self.generation = generation;
        self.changed_at = Some(now);
        self.inspection.want_now();
    }

    /// Begins to drain the container if this signal stops it: it then gets no new clients.
    fn on_signal(&mut self, signal: i32, now: Instant) {
        let own_signal = self.last_seen.as_ref().and_then(|container| signal_number(&container.config.stop_signal));
        if CONTAINER_STOP_SIGNALS.contains(&signal) || own_signal == Some(signal) {
            self.shutdown = Shutdown::RequestedAt(now);
            self.writes.must_drain = true;
        } else if !self.is_inspected && self.shutdown == Shutdown::NotRequested {
            self.shutdown = Shutdown::UnknownSignal(signal);
        }
    }

    /// Makes all answers stale that were asked for before the connection was lost.
    pub(super) fn on_lost_connection(&mut self, generation: Generation) {
        self.generation = generation;
        self.changed_at = None;
    }

    /// Whether a list was asked for after the record's last change, and late enough to show that change.
    pub(super) fn is_older_than(&self, list: &ListRequest) -> bool {
        self.generation <= list.generation && self.has_settled(list.asked_at)
    }

    /// Whether dockerd's lists have had time to show the last change. They are a moment behind events and inspections.
    fn has_settled(&self, now: Instant) -> bool {
        self.changed_at.is_none_or(|at| at + EVENT_SETTLING_TIME <= now)
    }

    /// Whether the container needs a list in this round: it is between two restarts, or has changed and is locked. The
    /// latter is true only once for each change.
    pub(super) fn take_need_for_list(&mut self, now: Instant) -> bool {
        // dockerd sends no event when a restart fails, and it gives the container up.
        let is_restarting = self.last_seen.as_ref().is_some_and(|container| container.is_restarting());
        is_restarting || (self.has_settled(now) && self.inspection.take_need_for_list())
    }

    /// Compares the record with a list's entry. If they differ, an event was lost or this change has none. The record
    /// then takes the entry, or asks for an inspection.
    pub(super) fn on_listed(&mut self, listed: ContainerInspect, list: &ListRequest, generation: Generation) {
        if has_settings(&listed.config.labels) {
            self.stored.kind = ContainerKind::Labelled;
        }
        self.read_compose_labels(&listed.config.labels);

        if !self.is_older_than(list) {
            // Only the next list tells whether this one is behind, or has a change whose event was lost.
            if self.last_seen.as_ref().is_some_and(|known| known.differs_from_listed(&listed)) {
                self.inspection.want_list();
            }
            // Even an outdated list adds networks: one too many only costs a neighbour the bridge after a boot.
            return self.stored.add_networks(listed.next_networks());
        }
        self.stored.set_networks(listed.next_networks());
        if !listed.state.running {
            self.inspection.end_retries();
        }

        let Some(known) = &self.last_seen else {
            if listed.state.running || listed.needs_inspection_before_start() {
                self.inspection.want_in_turn();
            }
            // The inspection that its creation has caused stays valid, since a second one may come too late for Join.
            if !self.inspection.is_asked() {
                self.generation = generation;
            }
            return self.set_last_seen(Arc::new(listed));
        };
        if !known.differs_from_listed(&listed) {
            return;
        }

        // An inspection says more, so the list describes a running container only if that does not come. It is locked
        // then, as during `docker cp`.
        if listed.runs() && !self.inspection.is_outstanding() {
            self.inspection.want_in_turn();
            return self.inspection.want_list();
        }
        let updated = known.updated_by_listed(listed);
        if updated.runs() {
            self.inspection.want_in_turn();
        }
        self.generation = generation;
        self.set_last_seen(Arc::new(updated));
    }

    pub(super) fn read_compose_labels(&mut self, labels: &BTreeMap<String, String>) {
        if self.compose.is_none()
            && let Some(member) = compose_member(labels)
        {
            let has_settings = first_setting(labels.keys()).is_some();
            let joined_service = service_of_label(labels).cloned();
            self.compose = Some(Arc::new(ComposeLabels { member, has_settings, joined_service }));
        }
    }

    /// The place of a hook of Compose whose inspection waits to be written.
    pub(super) fn undescribed_hook(&self) -> Option<(&ComposeMember, &ContainerInspect)> {
        let member = &self.compose.as_ref().filter(|it| it.member.role == ComposeRole::Hook)?.member;
        Some((member, self.writes.inspected.as_deref()?))
    }

    /// The container as its hook needs it. `None` until its labels are known, and which of them are its image's.
    pub(super) fn described_for_hook(&self) -> Option<DescribedContainer> {
        let container = self.last_seen.clone()?;
        let has_answer = matches!(self.image, ImageRead::ImageRemoved | ImageRead::Failed(_));
        let lacks_image = self.stored.image_labels.is_none() && !has_answer;
        (!(lacks_image && depends_on_image(&container.config.labels))).then(|| self.described(container, None))
    }

    /// Asks for what [`ContainerRecord::described_for_hook`] lacks, unless that is under way.
    pub(super) fn prepare_for_hook(&mut self) {
        if !self.inspection.is_outstanding() && self.image == ImageRead::Unasked {
            self.inspection.want_now();
        }
    }

    /// Marks the container as exited, because a list of the running ones lacks it.
    pub(super) fn on_missed_exit(&mut self, generation: Generation) {
        self.generation = generation;
        self.change_last_seen(ContainerInspect::after_exit);
    }

    /// Whether the record has changed since the generation `asked`, which makes an answer from then stale.
    pub(super) fn has_changed_since(&self, asked: Generation) -> bool {
        self.generation > asked
    }

    /// Takes an inspection that is not stale, and queues it for the cluster if the container runs.
    pub(super) fn on_inspection(&mut self, inspection: Inspection, generation: Generation, now: Instant) {
        let Inspection { container, networks } = inspection;
        self.inspection.on_answer();
        self.generation = generation;
        self.is_inspected = true;
        self.networks = networks;
        if self.last_seen.as_ref() != Some(&container) {
            self.changed_at = Some(now);
        }
        self.set_last_seen(container.clone());

        self.stored.set_networks(container.next_networks());
        self.stored.kind = if has_settings(&container.config.labels) || self.stored.kind == ContainerKind::Labelled {
            ContainerKind::Labelled
        } else if container.has_plain_settings() && self.networks != NetworkMix::Foreign {
            ContainerKind::Plain { networks: container.network_settings.networks.keys().cloned().into_set() }
        } else {
            ContainerKind::Unknown
        };

        // Read the image now, since Docker 29 removes it at the next build.
        if self.lacks_image_labels(&container) && self.image != ImageRead::Asked {
            self.image = ImageRead::Wanted;
        }
        if let Shutdown::UnknownSignal(signal) = self.shutdown {
            self.shutdown = Shutdown::NotRequested;
            self.on_signal(signal, now);
        }
        self.writes.inspected = container.runs().then_some(container);
    }

    /// Whether the container has a label that must be compared with its image's, and has not been yet.
    fn lacks_image_labels(&self, container: &ContainerInspect) -> bool {
        let labels = &container.config.labels;
        let lacks_for_settings = has_settings(labels) && self.stored.image_labels.is_none();
        lacks_for_settings || (asks_to_read(labels) && self.stored.reader_label == ReaderLabel::Unchecked)
    }

    /// Records which of the container's labels come from its image. `of_image` has the image's labels, or `None` if it
    /// was removed. After an error, it plans a retry.
    pub(super) fn on_image(
        &mut self,
        of_image: Result<Option<BTreeMap<String, String>>, DockerApiError>,
        now: Instant,
    ) {
        let Some(container) = self.last_seen.clone() else { return };
        let labels = &container.config.labels;
        self.is_changed = true;

        let of_image = match of_image {
            Ok(of_image) => of_image,
            Err(e) => {
                self.image = ImageRead::Failed(e.to_string());
                return self.inspection.want_at(now + DESCRIPTION_RETRY_INTERVAL);
            }
        };
        self.image = if of_image.is_some() { ImageRead::Unasked } else { ImageRead::ImageRemoved };

        if asks_to_read(labels) && self.stored.reader_label == ReaderLabel::Unchecked {
            self.stored.reader_label = match &of_image {
                Some(of_image) if asks_to_read(of_image) => ReaderLabel::OfImage,
                Some(_) => ReaderLabel::Own,
                None => ReaderLabel::ImageRemoved,
            };
        }
        if let Some(of_image) = of_image.filter(|_| has_settings(labels)) {
            let inherited = labels.iter().filter(|(key, value)| of_image.get(*key) == Some(value));
            let is_ours = |key: &String| key == SERVICE_LABEL || SettingSource::Label.setting(key).is_some();
            self.stored.image_labels = Some(inherited.map(|(key, _)| key.clone()).filter(is_ours).into_set());
        }
    }

    /// Keeps why the container stays stopped, unless somebody else has started it meanwhile.
    pub(super) fn on_restart_failure(&mut self, problem: Option<ActiveProblem>) {
        let is_started = self.last_seen.as_ref().is_some_and(|container| container.state.running);
        self.restart_problem = problem.filter(|_| !is_started);
    }

    pub(super) fn on_drained(&mut self) {
        self.writes.is_writing = false;
    }

    /// Ends a write to the cluster, and keeps its problems. Plans another inspection if the container may change
    /// without an event, or if a problem may pass.
    pub(super) fn on_described(&mut self, outcome: DescriptionOutcome, now: Instant) {
        self.writes.is_writing = false;
        let Some(container) = self.last_seen.as_ref().filter(|container| container.runs()) else { return };

        // The state of a paused backend depends on the other backends. And after a pause, Docker sends no event when
        // the checks fail: it says "unhealthy" already.
        let is_unsettled = container.state.paused || container.reported_health() == ReportedHealth::Interrupted;
        if outcome.is_backend && is_unsettled {
            self.inspection.want_at(now + BACKEND_POLL_INTERVAL);
        }
        if !outcome.problems.is_empty() {
            self.inspection.want_at(now + DESCRIPTION_RETRY_INTERVAL);
        }
        self.label_problems = outcome.problems;
    }

    /// When the drain after a stop signal ends. A container that still runs then has ignored the signal.
    pub(super) fn drained_until(&self) -> Option<Instant> {
        let Shutdown::RequestedAt(at) = self.shutdown else { return None };
        let grace_period = self.last_seen.as_ref().and_then(|container| container.grace_period());
        Some(at + STOP_SIGNAL_TIMEOUT + grace_period.unwrap_or_default())
    }

    /// Gives a container new connections again if it has outlived its stop signal. The next write does that.
    pub(super) fn end_overdue_drain(&mut self, now: Instant) {
        if self.drained_until().is_some_and(|until| until <= now) {
            self.shutdown = Shutdown::NotRequested;
            self.inspection.want_now();
        }
    }

    /// The action that reads the container's image, if that is wanted. The read then counts as under way.
    pub(super) fn start_image_read(&mut self, id: &ContainerId) -> Option<TrackerAction> {
        let container = self.last_seen.as_ref().filter(|_| self.image == ImageRead::Wanted)?;
        self.image = ImageRead::Asked;
        Some(TrackerAction::ReadImage(id.clone(), container.image_path()))
    }

    /// The container's next write to the cluster: a drain first, and then its last inspection. `None` if there is none,
    /// one is under way, or the image must be read first. `service_container` is that of a hook.
    pub(super) fn start_write(
        &mut self,
        id: &ContainerId,
        service_container: Option<Box<ServiceContainer>>,
    ) -> Option<TrackerAction> {
        if self.writes.is_writing {
            return None;
        }
        if std::mem::take(&mut self.writes.must_drain) {
            self.writes.is_writing = true;
            return Some(TrackerAction::Drain(id.clone()));
        }

        // Each setting of a hook depends on its image: only its own replaces that of its service's container.
        let needs_image = |labels| depends_on_image(labels) || (service_container.is_some() && has_settings(labels));
        if self.image == ImageRead::Asked && needs_image(&self.writes.inspected.as_ref()?.config.labels) {
            return None;
        }

        let container = self.writes.inspected.take()?;
        self.writes.is_writing = true;
        Some(TrackerAction::Describe(self.described(container, service_container)))
    }

    fn described(
        &self,
        container: Arc<ContainerInspect>,
        service_container: Option<Box<ServiceContainer>>,
    ) -> DescribedContainer {
        DescribedContainer {
            container,
            service_container,
            image: self.image_labels(),
            has_own_service_label: self.stored.has_own_service_label,
            is_stopping: matches!(self.shutdown, Shutdown::RequestedAt(_)),
        }
    }

    /// What is known so far of the labels that the container has from its image.
    fn image_labels(&self) -> ImageLabels {
        match (&self.stored.image_labels, &self.image) {
            (Some(keys), _) => ImageLabels::Inherited(keys.clone()),
            (None, ImageRead::ImageRemoved) => ImageLabels::ImageRemoved,
            (None, ImageRead::Failed(why)) => ImageLabels::Unknown(why.clone()),
            (None, _) => ImageLabels::Unknown("dockerd has not described its image".to_owned()),
        }
    }

    /// Applies a change to what is known of the container, if anything is.
    fn change_last_seen(&mut self, change: impl FnOnce(&ContainerInspect) -> ContainerInspect) {
        if let Some(changed) = self.last_seen.as_deref().map(change) {
            self.set_last_seen(Arc::new(changed));
        }
    }

    /// Replaces what is known of the container, and updates all that follows from it: its drain, summary and problems.
    fn set_last_seen(&mut self, container: Arc<ContainerInspect>) {
        if self.last_seen.as_ref() == Some(&container) {
            return;
        }

        // A stop signal concerns only the process that has got it, and the events of a restart may be lost.
        let old_pid = self.last_seen.as_ref().map(|old| old.pid()).filter(|pid| *pid != 0);
        if old_pid.is_some_and(|pid| pid != container.pid()) {
            self.shutdown = Shutdown::NotRequested;
        }

        // With `live-restore`, a new dockerd calls each container "starting" until its next check.
        let mut summary = container.summary();
        if let Some(old) = self.summary.as_ref().filter(|_| old_pid == Some(container.pid()))
            && container.health_status() == Some("starting")
        {
            Arc::make_mut(&mut summary.details).health.clone_from(&old.details.health);
        }

        if container.state.running {
            self.restart_problem = None;
        }
        if !container.runs() {
            self.label_problems.clear();
        }
        self.summary = Some(Arc::new(summary));
        self.last_seen = Some(container);
        self.is_changed = true;
    }
}

/// Whether these labels ask for the read-only part of Docker's API.
fn asks_to_read(labels: &BTreeMap<String, String>) -> bool {
    labels.get(READER_LABEL).is_some_and(|value| value == READ_ONLY)
}

/// Whether a container has a label that counts only if it is not its image's: an image must not widen its own access,
/// or take a service's clients.
fn depends_on_image(labels: &BTreeMap<String, String>) -> bool {
    service_of_label(labels).is_some() || labels.keys().any(|key| is_allow(key))
}
