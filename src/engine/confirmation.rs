//! Tells a fault that lasts from a container that is just starting or stopping.

use std::collections::BTreeSet;

use vxmesh_controlplane::compact::CollectBTree;

use crate::daemon::monitor::problem::ActiveProblem;

/// A problem's code and object. Its sentence may change while it lasts, as with the text of an error.
pub(super) type FindingKey = (&'static str, Option<String>);

/// What a periodic check finds.
pub(super) trait Finding {
    fn key(&self) -> FindingKey;
}

impl Finding for ActiveProblem {
    fn key(&self) -> FindingKey {
        (self.code.name, self.object.clone())
    }
}

/// Confirms what two consecutive rounds of a check have found.
#[derive(Default)]
pub(super) struct ProblemConfirmation {
    previous: BTreeSet<FindingKey>,
    has_unconfirmed: bool,
}

impl ProblemConfirmation {
    /// Takes all that this round has `found`, and returns the findings that the previous round had too.
    pub(super) fn confirm<T: Finding>(&mut self, mut found: Vec<T>) -> Vec<T> {
        let current = found.iter().map(Finding::key).into_set();
        self.has_unconfirmed = !current.is_subset(&self.previous);
        found.retain(|finding| self.previous.contains(&finding.key()));
        self.previous = current;
        found
    }

    /// Whether the last round has found something new.
    pub(super) fn has_unconfirmed(&self) -> bool {
        self.has_unconfirmed
    }
}
