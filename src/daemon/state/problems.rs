//! Problems that `status` and the log have named, and since when.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use crate::core::tables::Id;

/// The time between two scans for problems to log.
const PROBLEM_SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// How long a problem lasts before it is logged. Shorter problems heal by themselves, such as a
/// service whose only endpoint is replaced.
pub(in crate::daemon) const PROBLEM_LOG_DELAY: Duration = Duration::from_millis(1500);

/// How long `status` names a fault that the daemons have resolved themselves.
const RESOLVED_FAULT_LIFETIME: Duration = Duration::from_secs(10);
/// The most such faults that are remembered.
const MAX_RESOLVED_FAULTS: usize = 16;

/// A problem of this moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::daemon) struct ActiveProblem {
    /// What the problem is about, as in [`Problem::kind`](crate::api::Problem::kind).
    pub(in crate::daemon) kind: &'static str,
    /// The name of the object, if there is one.
    pub(in crate::daemon) object: Option<String>,
    /// The problem, and what to do: one sentence.
    pub(in crate::daemon) what: String,
}

impl ActiveProblem {
    /// How many objects `status` names for one kind of problem.
    pub(in crate::daemon) const MAX_LISTED_OBJECTS: usize = 10;

    pub(in crate::daemon) fn of(kind: &'static str, object: &str, what: String) -> ActiveProblem {
        ActiveProblem { kind, object: Some(object.to_owned()), what }
    }

    /// Keeps the first problems of many. A last sentence counts the rest: "3 more", followed by `others`.
    pub(in crate::daemon) fn few(
        kind: &'static str,
        mut all: impl Iterator<Item = ActiveProblem>,
        others: &str,
    ) -> Vec<ActiveProblem> {
        let mut named: Vec<ActiveProblem> = all.by_ref().take(ActiveProblem::MAX_LISTED_OBJECTS).collect();
        let more = all.count();
        named.extend(ActiveProblem::about(kind, (more > 0).then(|| format!("{more} more {others}"))));
        named
    }

    /// Problems without a single object.
    pub(in crate::daemon) fn about(
        kind: &'static str,
        sentences: impl IntoIterator<Item = String>,
    ) -> impl Iterator<Item = ActiveProblem> {
        sentences.into_iter().map(move |what| ActiveProblem { kind, object: None, what })
    }
}

/// The problems that tasks have reported, and those that the last scan has found.
#[derive(Debug, Default)]
pub(in crate::daemon) struct ProblemTracker {
    /// The reason why other hosts cannot reach this host.
    pub(in crate::daemon) address: Option<String>,
    /// Whether the disk has no space for changes.
    pub(in crate::daemon) is_disk_full: bool,
    /// The command that keeps other users from writing to the data directory, if they can.
    pub(in crate::daemon) exposure: Option<String>,
    /// Problems between this host's container engine and the daemon, a sentence each.
    pub(in crate::daemon) engine: Vec<String>,
    /// The reason why metrics cannot be read over TCP.
    pub(in crate::daemon) metrics: Option<String>,
    /// Limits and errors that cost traffic at present.
    pub(in crate::daemon) losses: Vec<ActiveProblem>,
    /// Containers that send more than their worker reads.
    pub(in crate::daemon) tap_queue_losses: Vec<ActiveProblem>,
    /// Endpoints whose namespaces this daemon cannot see.
    pub(in crate::daemon) unseen: Vec<ActiveProblem>,
    /// Containers in which routes to the other subnets of their networks cannot be added.
    pub(in crate::daemon) subnet_routes: Vec<ActiveProblem>,
    /// Containers with an interface that their rules or their rate cannot cover.
    pub(in crate::daemon) other_interfaces: Vec<ActiveProblem>,
    /// Why the last SIGHUP has kept the old settings.
    pub(in crate::daemon) config: Option<String>,
    /// Resolved faults, with the time of each, the latest last.
    resolved: VecDeque<(Instant, String)>,
    /// The time when each problem began, and whether it was logged, by sentence.
    known: BTreeMap<String, (Instant, bool)>,
    looked: Option<Instant>,
    /// Services that have had an endpoint since this daemon's start. A new service waits for its first one.
    pub(in crate::daemon) served: BTreeSet<Id>,
}

/// Problems that have begun or ended, for the log.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::daemon) struct ProblemChanges {
    pub(in crate::daemon) begun: Vec<String>,
    pub(in crate::daemon) ended: Vec<String>,
}

impl ProblemTracker {
    pub(in crate::daemon) fn is_due(&self, now: Instant) -> bool {
        self.looked.is_none_or(|looked| now.saturating_duration_since(looked) >= PROBLEM_SCAN_INTERVAL)
    }

    pub(in crate::daemon) fn follow(&mut self, found: Vec<String>, now: Instant) -> ProblemChanges {
        let mut before = std::mem::take(&mut self.known);
        let mut news = ProblemChanges::default();
        for sentence in found {
            let since = match before.remove(&sentence) {
                Some((since, told)) => {
                    let lasts = now.saturating_duration_since(since) >= PROBLEM_LOG_DELAY;
                    if lasts && !told {
                        news.begun.push(sentence.clone());
                    }
                    (since, told || lasts)
                }
                None => (now, false),
            };
            self.known.insert(sentence, since);
        }
        news.ended = before.into_iter().filter(|(_, (_, told))| *told).map(|(s, _)| s).collect();
        self.looked = Some(now);
        news
    }

    /// Notes a fault that was already logged.
    pub(in crate::daemon) fn note_resolved(&mut self, sentence: String, now: Instant) {
        if self.resolved.len() >= MAX_RESOLVED_FAULTS {
            self.resolved.pop_front();
        }
        self.known.insert(sentence.clone(), (now, true));
        self.resolved.push_back((now, sentence));
    }

    pub(in crate::daemon) fn resolved(&self, now: Instant) -> impl Iterator<Item = String> {
        let recent = move |at: &Instant| now.saturating_duration_since(*at) < RESOLVED_FAULT_LIFETIME;
        self.resolved.iter().filter(move |(at, _)| recent(at)).map(|(_, sentence)| sentence.clone())
    }

    pub(in crate::daemon) fn seconds(&self, sentence: &str, now: Instant) -> u64 {
        let known = self.known.get(sentence);
        known.map_or(0, |(since, _)| now.saturating_duration_since(*since).as_secs())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_tells_what_lasts_and_when_it_is_over() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let found = |sentences: &[&str]| sentences.iter().map(|s| (*s).to_owned()).collect();
        let news = |begun: &[&str], ended: &[&str]| ProblemChanges { begun: found(begun), ended: found(ended) };
        let mut problems = ProblemTracker::default();
        assert!(problems.is_due(start));
        assert_eq!(problems.follow(found(&["short", "long"]), at(0)), ProblemChanges::default());
        assert!(!problems.is_due(start) && problems.is_due(at(1)));
        assert_eq!(problems.follow(found(&["short", "long"]), at(1)), ProblemChanges::default());
        assert_eq!(problems.follow(found(&["long"]), at(2)), news(&["long"], &[]));
        assert_eq!(problems.follow(found(&["long"]), at(6)), ProblemChanges::default());
        assert_eq!((problems.seconds("long", at(7)), problems.seconds("short", at(7))), (7, 0));
        assert_eq!(problems.follow(found(&[]), at(9)), news(&[], &["long"]));
        problems.note_resolved("mended".to_owned(), at(10));
        assert_eq!(problems.resolved(at(19)).collect::<Vec<_>>(), ["mended"]);
        assert_eq!(problems.follow(found(&["mended"]), at(19)), ProblemChanges::default());
        assert_eq!(problems.resolved(at(20)).count(), 0);
    }
}
