//! How far a reader has followed the drains. A drain waits for that, since a proxy uses its old list until then.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use vxmesh_controlplane::tables::Id;

/// From a reader's fetch of a list until it surely uses that. Traefik applies a change up to 2 s late.
const APPLY_TIME: Duration = Duration::from_secs(3);

/// Shared by a reader's listener and its connections.
#[derive(Clone, Default)]
pub(super) struct ReaderProgress(Arc<Mutex<Withdrawals>>);

/// The endpoints that a reader's view shows as out of rotation, each with the time since when.
#[derive(Default)]
struct Withdrawals {
    offered: BTreeMap<Id, Instant>,
    /// In the lists that the reader has fetched.
    fetched: BTreeMap<Id, Instant>,
    event_streams: usize,
}

/// Counts one of the reader's streams with events of health until it is dropped.
pub(super) struct EventSubscription(ReaderProgress);

impl ReaderProgress {
    /// Notes a new view, in which these endpoints are `withdrawn`.
    pub(super) fn on_view(&self, withdrawn: &BTreeSet<Id>, now: Instant) {
        keep_first_times(&mut self.lock().offered, withdrawn, now);
    }

    /// Notes that the reader has fetched the list of such a view.
    pub(super) fn on_list(&self, withdrawn: &BTreeSet<Id>, now: Instant) {
        keep_first_times(&mut self.lock().fetched, withdrawn, now);
    }

    pub(super) fn subscribe(&self) -> EventSubscription {
        self.lock().event_streams += 1;
        EventSubscription(self.clone())
    }

    /// Whether the reader has had time to stop using an endpoint. One that ignores those events need not have fetched
    /// the list: Prometheus does that once a minute, and its idle connection would otherwise fail every drain.
    pub(super) fn has_left(&self, endpoint: &Id, now: Instant) -> bool {
        let withdrawals = self.lock();
        let known = if withdrawals.event_streams > 0 { &withdrawals.fetched } else { &withdrawals.offered };
        withdrawals.offered.contains_key(endpoint)
            && known.get(endpoint).is_some_and(|since| now >= *since + APPLY_TIME)
    }

    fn lock(&self) -> MutexGuard<'_, Withdrawals> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for EventSubscription {
    fn drop(&mut self) {
        self.0.lock().event_streams -= 1;
    }
}

/// Makes `since` have exactly the `present` endpoints. A new one gets the time `now`.
fn keep_first_times(since: &mut BTreeMap<Id, Instant>, present: &BTreeSet<Id>, now: Instant) {
    since.retain(|id, _| present.contains(id));
    for id in present {
        since.entry(*id).or_insert(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: Id = Id([1; 32]);

    #[test]
    fn a_reader_with_events_has_left_some_time_after_its_first_fetch() {
        let (progress, start) = (ReaderProgress::default(), Instant::now());
        let _subscription = progress.subscribe();
        progress.on_view(&[OLD].into(), start);
        let fetched = start + APPLY_TIME * 2;
        assert!(!progress.has_left(&OLD, fetched));

        progress.on_list(&[OLD].into(), fetched);
        progress.on_list(&[OLD].into(), fetched + APPLY_TIME / 2);
        assert!(!progress.has_left(&OLD, fetched + APPLY_TIME / 2));
        assert!(progress.has_left(&OLD, fetched + APPLY_TIME));

        progress.on_view(&BTreeSet::new(), fetched + APPLY_TIME);
        assert!(!progress.has_left(&OLD, fetched + APPLY_TIME), "it is in the rotation again");
    }

    #[test]
    fn a_reader_that_only_polls_is_not_waited_for() {
        let (progress, start) = (ReaderProgress::default(), Instant::now());
        drop(progress.subscribe());
        progress.on_view(&[OLD].into(), start);

        assert!(!progress.has_left(&OLD, start));
        assert!(progress.has_left(&OLD, start + APPLY_TIME));
    }
}
