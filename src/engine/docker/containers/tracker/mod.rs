//! The one owner of what the daemon knows of Docker's containers. It does no I/O, and has no clock: inputs go into
//! [`ContainerTracker::step`], and actions come out. `tests` drives it with a model of dockerd.
//!
//! | module | what it has |
//! | --- | --- |
//! | `state` | the tracker's state, and what others may read of it |
//! | `inputs` | how each input changes that state |
//! | `planning` | the actions that the state calls for |
//! | `heirs` | whose rules a container of Compose may get |
//! | `record`, `stored` | one container; the part of it that outlives the daemon |
//! | `inspection_schedule`, `list_schedule` | when to ask dockerd |
//!
//! dockerd's answers come late and in any order, and it drops events without notice. These rules make that harmless:
//!
//! - An inspection that was asked for before the record's last change is dropped, and asked for again.
//! - A list neither removes, revives nor changes a record that has a later event.
//! - A list that differs from a record causes an inspection. Lists come at least once a minute.
//! - Only an inspection is written to the cluster, and each container's writes stay in order.
//! - Nothing waits for another container, except that the resolver gets the first names of a bridge together, and
//!   that a hook of Compose needs its service's container.

mod heirs;
mod inputs;
mod inspection_schedule;
mod list_schedule;
mod messages;
mod planning;
mod record;
mod state;
mod stored;
#[cfg(test)]
mod tests;

use std::time::Instant;

pub(crate) use self::heirs::RuleSource;
pub(crate) use self::messages::{
    DescribedContainer, DescriptionOutcome, ImageLabels, Inspection, NetworkMix, ServiceContainer, TrackerAction,
    TrackerInput,
};
pub(crate) use self::record::ContainerRecord;
pub(crate) use self::state::ContainerTracker;
pub(crate) use self::stored::{ContainerKind, ReaderLabel};

impl ContainerTracker {
    /// Takes an input, and returns what must be done now. Send a tick at [`ContainerTracker::next_tick`].
    pub(crate) fn step(&mut self, input: TrackerInput, now: Instant) -> Vec<TrackerAction> {
        self.generation.0 += 1;
        self.apply(input, now);
        self.plan(now);
        std::mem::take(&mut self.actions)
    }
}
