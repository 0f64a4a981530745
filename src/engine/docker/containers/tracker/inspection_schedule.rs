//! When one container is inspected next. It has at most one inspection under way, which may take any time: dockerd
//! answers none while the container is locked, as during its start or a `docker cp`.

use std::time::{Duration, Instant};

use crate::daemon::monitor::supervisor::Backoff;
use crate::engine::docker::api::DockerApiError;

const INSPECTION_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));

#[derive(Debug, Default)]
pub(super) struct InspectionSchedule {
    /// A known change that no inspection has been asked about yet.
    wanted: Option<Urgency>,
    /// The time of a retry, or of a poll for a change that has no event.
    due_at: Option<Instant>,
    asked_at: Option<Instant>,
    failure: Option<(DockerApiError, Backoff)>,
    /// An event or a list has shown a change. If no inspection comes, the next list must describe the container.
    needs_list: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Urgency {
    /// A list can concern hundreds of containers, so these are inspected a few at a time.
    InTurn,
    /// After an event. A new container's traffic may be paused until the answer.
    Now,
}

impl InspectionSchedule {
    /// Asks for an inspection at once, or right after the one that is under way.
    pub(super) fn want_now(&mut self) {
        self.wanted = Some(Urgency::Now);
        self.needs_list = true;
    }

    /// Asks for an inspection when it is this container's turn. Does nothing while one is under way, because that is
    /// repeated anyway if its answer is stale.
    pub(super) fn want_in_turn(&mut self) {
        if !self.is_asked() {
            self.wanted = self.wanted.max(Some(Urgency::InTurn));
        }
    }

    /// Asks for a list in the next round, unless an inspection answers first.
    pub(super) fn want_list(&mut self) {
        self.needs_list = true;
    }

    /// Asks for an inspection at this time, or earlier if one is planned already.
    pub(super) fn want_at(&mut self, at: Instant) {
        self.due_at = Some(self.due_at.map_or(at, |due_at| due_at.min(at)));
    }

    /// Whether an inspection is wanted, under way, or has failed, so that the record may be behind dockerd.
    pub(super) fn is_outstanding(&self) -> bool {
        self.wanted.is_some() || self.is_asked() || self.failure.is_some()
    }

    /// Whether an inspection is under way.
    pub(super) fn is_asked(&self) -> bool {
        self.asked_at.is_some()
    }

    pub(super) fn asked_at(&self) -> Option<Instant> {
        self.asked_at
    }

    /// The time of the next planned inspection. `None` while one is under way.
    pub(super) fn due_at(&self) -> Option<Instant> {
        self.due_at.filter(|_| !self.is_asked())
    }

    /// How urgent the next inspection is. `None` if none is due, or one is under way.
    pub(super) fn urgency(&self, now: Instant) -> Option<Urgency> {
        let is_due = self.due_at.is_some_and(|at| at <= now);
        self.wanted.max(is_due.then_some(Urgency::InTurn)).filter(|_| !self.is_asked())
    }

    /// The error of the last inspection. A timeout is none, since the container is only locked. Nor is 404, since it is
    /// being created or removed.
    pub(super) fn error(&self) -> Option<&DockerApiError> {
        let error = self.failure.as_ref().map(|(error, _)| error);
        error.filter(|error| !matches!(error, DockerApiError::Away(..) | DockerApiError::Refused(404, _)))
    }

    /// Whether a list must describe the container, because no inspection has followed its last change. Resets that, so
    /// a container that stays locked causes only one list.
    pub(super) fn take_need_for_list(&mut self) -> bool {
        std::mem::take(&mut self.needs_list)
    }

    /// Notes that an inspection has begun, which satisfies all wishes so far.
    pub(super) fn on_asked(&mut self, now: Instant) {
        (self.wanted, self.due_at, self.asked_at) = (None, None, Some(now));
    }

    /// Ends the inspection that is under way, and the retries.
    pub(super) fn on_answer(&mut self) {
        (self.asked_at, self.failure, self.needs_list) = (None, None, false);
    }

    /// Ends the inspection that is under way, and asks for another.
    pub(super) fn on_stale_answer(&mut self) {
        self.asked_at = None;
        self.want_in_turn();
    }

    /// Gives up after a failed inspection. That suits a stopped container, whose next start causes an inspection
    /// anyway.
    pub(super) fn end_retries(&mut self) {
        if self.failure.take().is_some() {
            self.due_at = None;
        }
    }

    /// Ends the inspection that is under way, and plans a retry. The pause counts from its beginning, so one that has
    /// timed out is repeated at once.
    pub(super) fn on_failure(&mut self, error: DockerApiError) {
        let mut backoff = self.failure.take().map_or(INSPECTION_BACKOFF, |(_, backoff)| backoff);
        if let Some(asked_at) = self.asked_at.take() {
            self.want_at(asked_at + backoff.fail());
        }
        self.failure = Some((error, backoff));
    }
}
