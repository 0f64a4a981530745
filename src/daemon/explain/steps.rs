//! Collects the steps of an explanation.

use crate::api::{Explanation, Step, StepResult};

/// A step has failed, so the later ones are skipped.
#[derive(Debug)]
pub(super) struct StepFailed;

#[derive(Debug)]
pub(super) struct StepLog {
    /// This host's name.
    pub(super) here: String,
    pub(super) explanation: Explanation,
}

impl StepLog {
    /// Adds a step that `node` has performed.
    pub(super) fn add(&mut self, step: &str, node: &str, result: StepResult, found: String) {
        let (step, node_name) = (step.to_owned(), node.to_owned());
        self.explanation.steps.push(Step { step, node_name, result, found });
    }

    /// Adds a step that this node has performed.
    pub(super) fn note(&mut self, step: &str, result: StepResult, found: impl Into<String>) {
        self.add(step, &self.here.clone(), result, found.into());
    }

    pub(super) fn ok(&mut self, step: &str, found: impl Into<String>) {
        self.note(step, StepResult::Ok, found);
    }

    /// Adds a failed step, which ends the explanation. `problem` gives the cause and its remedy.
    pub(super) fn fail(&mut self, step: &str, found: impl Into<String>, problem: String) -> StepFailed {
        self.note(step, StepResult::Failed, found);
        self.explanation.problem = Some(problem);
        StepFailed
    }
}
