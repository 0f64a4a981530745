//! The problems that tasks have reported, the age of all problems, and which of them `status` and the log name.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::codes::ActiveProblem;
use super::wording::{Clause, compose};
use crate::api;

/// How long a problem lasts before it is logged. Shorter problems heal by themselves, such as a
/// service whose only endpoint is replaced.
const PROBLEM_LOG_DELAY: Duration = Duration::from_millis(1500);
/// Further problems are logged by the next scans.
const MAX_LOGGED_PER_SCAN: usize = 100;
/// How many problems of one code `status` names.
const MAX_LISTED_PER_CODE: usize = 10;
/// How long `status` names an incident.
const INCIDENT_LIFETIME: Duration = Duration::from_secs(10);
const MAX_INCIDENTS: usize = 256;

/// A task that reports problems.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ProblemSource {
    Address,
    Config,
    DataDirectory,
    VanishedSandboxes,
    Routes,
    Bypasses,
    DownedLinks,
    Servers,
    Edge,
    Docker,
    DockerReaders,
    Podman,
    Metrics,
    Counters,
    TapQueues,
}

/// The code, the object, and a number that tells problems with the same two apart.
type ProblemKey = (&'static str, Option<String>, usize);

#[derive(Debug)]
struct KnownProblem {
    since: Instant,
    /// The latest sentence, once the log has named the problem.
    logged: Option<String>,
}

/// A problem that `status` and the log may name.
struct VisibleProblem {
    key: ProblemKey,
    problem: ActiveProblem,
    age: Duration,
}

#[derive(Debug, Default)]
pub(in crate::daemon) struct ProblemRegistry {
    reported: BTreeMap<ProblemSource, Vec<ActiveProblem>>,
    /// Each incident, and when it has happened last.
    incidents: BTreeMap<ProblemKey, (ActiveProblem, Instant)>,
    /// What the last scan has found.
    known: BTreeMap<ProblemKey, KnownProblem>,
}

/// What the log says of a problem. Scripts match the code and the object, since the sentence may be reworded.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::daemon) struct LoggedProblem {
    pub(in crate::daemon) code: &'static str,
    pub(in crate::daemon) object: Option<String>,
    pub(in crate::daemon) what: String,
}

impl LoggedProblem {
    fn new((code, object, _): ProblemKey, what: String) -> LoggedProblem {
        LoggedProblem { code, object, what }
    }
}

/// The problems that have begun or ended.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::daemon) struct ProblemChanges {
    pub(in crate::daemon) begun: Vec<LoggedProblem>,
    pub(in crate::daemon) ended: Vec<LoggedProblem>,
}

impl ProblemRegistry {
    /// Replaces the problems of a source.
    pub(in crate::daemon) fn report(&mut self, source: ProblemSource, problems: Vec<ActiveProblem>) {
        self.reported.insert(source, problems);
    }

    pub(in crate::daemon) fn of(&self, source: ProblemSource) -> &[ActiveProblem] {
        self.reported.get(&source).map_or(&[], Vec::as_slice)
    }

    /// Records something that has happened, and whose end nobody will report. Returns whether to log it.
    pub(in crate::daemon) fn record_incident(&mut self, problem: ActiveProblem, now: Instant) -> bool {
        let key = (problem.code.name, problem.object.clone(), 0);
        if self.incidents.len() >= MAX_INCIDENTS && !self.incidents.contains_key(&key) {
            return false;
        }
        let known = self.known.entry(key.clone()).or_insert(KnownProblem { since: now, logged: None });
        let is_new = known.logged.replace(problem.what.clone()).is_none();
        self.incidents.insert(key, (problem, now));
        is_new
    }

    /// Updates the known problems with those that a scan has `found`, so that each has an age and is logged only once.
    /// Returns those that the log should now report as begun or as ended.
    pub(in crate::daemon) fn on_scan(&mut self, found: Vec<ActiveProblem>, now: Instant) -> ProblemChanges {
        // An incident is a problem whose end nobody reports, so it expires. Add the remaining ones, and the problems
        // that tasks have reported.
        self.incidents.retain(|_, (_, at)| now < *at + INCIDENT_LIFETIME);
        let all = self.with_reported(found);

        // Keep a problem that `status` hides behind its cause. Otherwise the log would say that it has ended.
        let mut gone = std::mem::take(&mut self.known);
        for (key, _) in &all {
            let known = gone.remove(key).unwrap_or(KnownProblem { since: now, logged: None });
            self.known.insert(key.clone(), known);
        }
        let ended = gone.into_iter().filter_map(|(key, known)| Some(LoggedProblem::new(key, known.logged?))).collect();

        // Log a problem once it has lasted a while. `logged` follows its latest wording, for the line about its end.
        let mut begun = Vec::new();
        for VisibleProblem { key, problem, age } in self.visible(all, now) {
            let Some(KnownProblem { logged, .. }) = self.known.get_mut(&key) else { continue };
            let is_due = age >= PROBLEM_LOG_DELAY && !problem.code.is_quiet && logged.is_none();
            if is_due && begun.len() < MAX_LOGGED_PER_SCAN {
                begun.push(LoggedProblem::new(key, problem.what.clone()));
                *logged = Some(problem.what);
            } else if logged.is_some() {
                *logged = Some(problem.what);
            }
        }
        ProblemChanges { begun, ended }
    }

    /// Lists the problems that `status` shows: those that the caller has `found` in the present state, and those that
    /// tasks have reported. Problems that are too recent, or that another one explains, are left out.
    ///
    /// A code is a kind of problem. Of each code, the first `MAX_LISTED_PER_CODE` are listed, and one line stands for
    /// the rest.
    pub(in crate::daemon) fn list(&self, found: Vec<ActiveProblem>, now: Instant) -> Vec<api::ProblemDetails> {
        let visible = self.visible(self.with_reported(found), now);
        let mut totals: BTreeMap<&str, usize> = BTreeMap::new();
        for VisibleProblem { problem, .. } in &visible {
            *totals.entry(problem.code.name).or_default() += 1;
        }

        let mut positions: BTreeMap<&str, usize> = BTreeMap::new();
        let mut listed = Vec::new();
        for VisibleProblem { problem, age, .. } in visible {
            let code = problem.code;
            let position = positions.entry(code.name).or_default();
            *position += 1;
            let more = totals[code.name].saturating_sub(MAX_LISTED_PER_CODE);

            // A single further problem needs no more room than the line that would stand for it.
            if *position <= MAX_LISTED_PER_CODE || more == 1 {
                listed.push(problem.into_details(age));
            } else if *position == MAX_LISTED_PER_CODE + 1 {
                let advice = (Clause::Do, format_args!("see the daemon's log for the full list"));
                let (what, parts) = compose(format_args!("{more} more problems like the previous one"), &[advice]);
                listed.push(ActiveProblem { code, object: None, what, parts }.into_details(age));
            }
        }
        listed
    }

    /// Adds what tasks have reported, and gives each problem its key. Repetitions are left out.
    fn with_reported(&self, mut all: Vec<ActiveProblem>) -> Vec<(ProblemKey, ActiveProblem)> {
        all.extend(self.incidents.values().map(|(problem, _)| problem).cloned());
        all.extend(self.reported.values().flatten().cloned());

        let mut sentences: BTreeMap<(&str, Option<String>), BTreeSet<String>> = BTreeMap::new();
        let mut keyed = Vec::new();
        for problem in all {
            let alike = sentences.entry((problem.code.name, problem.object.clone())).or_default();
            let key = (problem.code.name, problem.object.clone(), alike.len());
            if alike.insert(problem.what.clone()) {
                keyed.push((key, problem));
            }
        }
        keyed
    }

    /// The problems that have outlasted their delay, and that no other one explains.
    fn visible(&self, all: Vec<(ProblemKey, ActiveProblem)>, now: Instant) -> Vec<VisibleProblem> {
        let mut lasting = Vec::new();
        for (key, problem) in all {
            let age = self.known.get(&key).map_or(Duration::ZERO, |known| now.saturating_duration_since(known.since));
            if age >= problem.code.delay {
                lasting.push(VisibleProblem { key, problem, age });
            }
        }

        let mut present = ObjectsByCode::new();
        for VisibleProblem { problem: ActiveProblem { code, object, .. }, .. } in &lasting {
            present.entry((code.name, code.object)).or_default().insert(object.clone());
        }

        lasting.retain(|visible| !has_cause(&visible.problem, &present));
        lasting
    }
}

/// The objects that have a problem, by the name of its code and the kind of object that the code is about.
type ObjectsByCode = BTreeMap<(&'static str, &'static str), BTreeSet<Option<String>>>;

/// Whether one of the `present` problems explains `problem`. A cause about the same kind of object does so only for
/// the same object.
fn has_cause(problem: &ActiveProblem, present: &ObjectsByCode) -> bool {
    present.iter().any(|((name, object_kind), objects)| {
        let is_cause = problem.code.causes.iter().any(|cause| name.starts_with(cause));
        is_cause && (*object_kind != problem.code.object || objects.contains(&problem.object))
    })
}
