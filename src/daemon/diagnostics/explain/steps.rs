//! Collects the findings of an explanation, and puts them into the order in which a packet meets them.

use vxmesh_controlplane::compact::OrderBy;
use vxmesh_controlplane::tables::shell_word;

use super::rule_fix::RuleFix;
use crate::api::{Explanation, Step, StepResult};

/// Further rows of one step with one result are only counted, as for a service with many backends.
const MAX_ROWS_OF_A_KIND: usize = 8;

/// What a row of an explanation is about.
#[derive(Clone, Copy)]
pub(super) enum StepKind {
    Source,
    Name,
    Route,
    Backend,
    Port,
    Path,
    Policy,
    Interface,
    Listener,
    Connect,
}

impl StepKind {
    /// The order in which a packet meets the steps.
    const IN_ORDER: [StepKind; 10] = [
        StepKind::Source,
        StepKind::Name,
        StepKind::Route,
        StepKind::Backend,
        StepKind::Port,
        StepKind::Path,
        StepKind::Policy,
        StepKind::Interface,
        StepKind::Listener,
        StepKind::Connect,
    ];

    /// The value of `step` in JSON.
    pub(super) fn name(self) -> &'static str {
        match self {
            StepKind::Source => "source",
            StepKind::Name => "name",
            StepKind::Route => "route",
            StepKind::Backend => "backend",
            StepKind::Port => "port",
            StepKind::Path => "path",
            StepKind::Policy => "policy",
            StepKind::Interface => "interface",
            StepKind::Listener => "listener",
            StepKind::Connect => "connect",
        }
    }

    pub(super) fn has_row(self, row: &Step) -> bool {
        row.step == self.name()
    }
}

/// Something that is wrong.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Fault {
    /// The text of its row.
    pub(super) found: String,
    /// The cause and its remedy.
    pub(super) problem: String,
}

/// A step has failed, so the later ones are skipped.
#[derive(Debug)]
pub(super) struct StepFailed;

#[derive(Clone, Debug)]
struct Finding {
    row: Step,
    /// The cause and its remedy.
    problem: Option<String>,
    /// The changes of rules that are the remedy, while `problem` has only the cause.
    fix: Option<RuleFix>,
    /// The command in `problem` that makes these changes.
    command: Option<String>,
}

#[derive(Debug)]
pub(super) struct StepLog {
    /// This host's name.
    pub(super) here: String,
    findings: Vec<Finding>,
    /// The host that has the destination, if it does not answer.
    silent_owner: Option<String>,
}

impl StepLog {
    pub(super) fn new(here: &str) -> StepLog {
        StepLog { here: here.to_owned(), findings: Vec::new(), silent_owner: None }
    }

    /// Records a host that has the destination and does not answer. If a step fails, the problem names the first one.
    pub(super) fn record_silent_owner(&mut self, host: Option<String>) {
        self.silent_owner = self.silent_owner.take().or(host);
    }

    /// Adds what `node` has found.
    pub(super) fn add(
        &mut self,
        step: StepKind,
        node: &str,
        result: StepResult,
        found: String,
        problem: Option<String>,
    ) {
        let row = Step { step: step.name().to_owned(), node_name: node.to_owned(), result, found };
        self.add_row(row, problem, None);
    }

    /// Adds a finished row. One from a host with a later release may be of a step that [`StepKind`] lacks.
    pub(super) fn add_row(&mut self, row: Step, problem: Option<String>, command: Option<String>) {
        self.findings.push(Finding { row, problem, fix: None, command });
    }

    /// Fails a step at `node` for a `cause` that `fix` removes. [`StepLog::add_remedy`] completes the problem.
    pub(super) fn refuse(
        &mut self,
        step: StepKind,
        node: &str,
        found: String,
        cause: String,
        fix: Option<RuleFix>,
    ) -> StepFailed {
        let row = Step { step: step.name().to_owned(), node_name: node.to_owned(), result: StepResult::Failed, found };
        self.findings.push(Finding { row, problem: Some(cause), fix, command: None });
        StepFailed
    }

    /// The changes of rules that remove all refusals, as at each address of a name. `None` unless a refusal is the
    /// problem that will be shown.
    pub(super) fn needed_fix(&self) -> Option<RuleFix> {
        let failures = self.findings.iter().filter(|it| it.row.result == StepResult::Failed && it.problem.is_some());
        let mut fix = failures.clone().min_by_key(|finding| rank(&finding.row))?.fix.clone()?;
        for other in failures.filter_map(|finding| finding.fix.as_ref()) {
            fix.include(other);
        }
        Some(fix)
    }

    /// Ends the problem of each refusal with the `remedy` for [`StepLog::needed_fix`].
    pub(super) fn add_remedy(&mut self, remedy: &str, command: Option<&str>) {
        for finding in &mut self.findings {
            if finding.fix.take().is_some()
                && let Some(problem) = &mut finding.problem
            {
                *problem += &format!("; {remedy}");
                finding.command = command.map(str::to_owned);
            }
        }
    }

    /// Adds what this node has found.
    pub(super) fn add_here(&mut self, step: StepKind, result: StepResult, found: String, problem: Option<String>) {
        self.add(step, &self.here.clone(), result, found, problem);
    }

    /// Adds a check that this node could not make.
    pub(super) fn untried(&mut self, step: StepKind, found: impl Into<String>) {
        self.add_here(step, StepResult::Untried, found.into(), None);
    }

    /// Adds a flaw that this node has found, and that does not stop the packets by itself.
    pub(super) fn impaired(&mut self, step: StepKind, found: String) {
        self.add_here(step, StepResult::Impaired, found, None);
    }

    pub(super) fn ok(&mut self, step: StepKind, found: impl Into<String>) {
        self.add_here(step, StepResult::Ok, found.into(), None);
    }

    /// `problem` gives the cause and its remedy.
    pub(super) fn fail(&mut self, step: StepKind, found: impl Into<String>, problem: String) -> StepFailed {
        self.add_here(step, StepResult::Failed, found.into(), Some(problem));
        StepFailed
    }

    /// Fails a step where what was found is the cause itself.
    pub(super) fn fail_with_remedy(&mut self, step: StepKind, found: String, remedy: &str) -> StepFailed {
        let problem = format!("{found}: {remedy}");
        self.fail(step, found, problem)
    }

    pub(super) fn append(&mut self, mut other: StepLog) {
        self.findings.append(&mut other.findings);
        self.record_silent_owner(other.silent_owner);
    }

    /// The rows with this result.
    fn rows(&self, result: StepResult) -> impl Iterator<Item = &Step> {
        self.findings.iter().map(|finding| &finding.row).filter(move |row| row.result == result)
    }

    pub(super) fn has_failures(&self) -> bool {
        self.rows(StepResult::Failed).next().is_some()
    }

    pub(super) fn has_failed(&self, step: StepKind) -> bool {
        self.rows(StepResult::Failed).any(|row| step.has_row(row))
    }

    pub(super) fn has_passed(&self, step: StepKind) -> bool {
        self.rows(StepResult::Ok).any(|row| step.has_row(row))
    }

    /// Turns failures into `result`, without a problem, because of what was observed afterwards.
    pub(super) fn overrule(&mut self, result: StepResult, because: &str) {
        for Finding { row, problem, .. } in &mut self.findings {
            if row.result == StepResult::Failed && problem.is_some() {
                row.result = result;
                row.found += because;
                *problem = None;
            }
        }
    }

    /// The rows up to the first step that fails.
    pub(super) fn up_to_failure(mut self) -> Explanation {
        if let Some(first_failure) = self.rows(StepResult::Failed).map(rank).min() {
            self.findings.retain(|finding| rank(&finding.row) <= first_failure);
        }
        self.finish(|_| true)
    }

    /// All rows. Those about hosts are never left out.
    pub(super) fn into_explanation_of_hosts(self) -> Explanation {
        self.finish(|row| !StepKind::Port.has_row(row) && !StepKind::Connect.has_row(row))
    }

    /// Turns the collected findings into the output of `explain`: a table of rows in the order of a packet's path, and
    /// one problem to show with it.
    ///
    /// A long run of rows with the same step and result is cut short with "and N more", if `may_fold` accepts its first
    /// row.
    fn finish(self, may_fold: fn(&Step) -> bool) -> Explanation {
        let has_failures = self.has_failures();
        let mut findings = without_duplicates(self.findings);
        findings.order_by_key(|finding| (rank(&finding.row), severity(finding.row.result)));

        let mut steps = Vec::new();
        for run in findings.chunk_by(|a, b| a.row.step == b.row.step && a.row.result == b.row.result) {
            // "and 1 more" would take as much room as the row that it stands for.
            let is_folded = run.len() > MAX_ROWS_OF_A_KIND + 1 && may_fold(&run[0].row);
            let (shown, folded) = run.split_at(if is_folded { MAX_ROWS_OF_A_KIND } else { run.len() });

            steps.extend(shown.iter().map(|finding| finding.row.clone()));
            if let Some(first) = folded.first() {
                let found = format!("and {} more", folded.len());
                steps.push(Step { node_name: "-".to_owned(), found, ..first.row.clone() });
            }
        }

        // Show the problem of the first failed row that has one, or else that of any row.
        let failures = findings.iter().filter(|finding| finding.row.result == StepResult::Failed);
        let shown = failures.chain(&findings).find(|finding| finding.problem.is_some());
        let mut problem = shown.and_then(|finding| finding.problem.clone());
        if has_failures && let (Some(problem), Some(host)) = (&mut problem, &self.silent_owner) {
            let word = shell_word(host);
            *problem += &format!(
                "; if host {host} is permanently lost, run `vxmesh node rm {word}` to release its names and ports"
            );
        }
        Explanation { steps, problem, command: shown.and_then(|finding| finding.command.clone()) }
    }
}

/// Of two rows that say the same, the worse one stays.
fn without_duplicates(mut findings: Vec<Finding>) -> Vec<Finding> {
    findings.order_by_key(|finding| std::cmp::Reverse(severity(finding.row.result)));

    let mut unique: Vec<Finding> = Vec::new();
    for finding in findings {
        if !unique.iter().any(|kept| say_the_same(&kept.row, &finding.row)) {
            unique.push(finding);
        }
    }
    unique
}

fn say_the_same(one: &Step, other: &Step) -> bool {
    one.found == other.found && one.step == other.step && one.node_name == other.node_name
}

/// The place of a row's step in a packet's way. An unknown step comes last.
fn rank(row: &Step) -> usize {
    StepKind::IN_ORDER.iter().position(|step| step.has_row(row)).unwrap_or(StepKind::IN_ORDER.len())
}

fn severity(result: StepResult) -> u8 {
    match result {
        StepResult::Ok => 0,
        StepResult::Untried => 1,
        StepResult::Impaired => 2,
        StepResult::Failed => 3,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_failure_among_many_backends_is_shown_and_ends_the_rows() {
        let mut steps = StepLog::new("h1");
        steps.ok(StepKind::Connect, "the virtual IP accepts");
        steps.add(StepKind::Path, "h1", StepResult::Impaired, "narrow".into(), Some("repair the path".into()));
        for n in 0..20 {
            match n {
                17 => drop(steps.fail(StepKind::Listener, "b17 is closed", "start b17".into())),
                _ => steps.ok(StepKind::Listener, format!("b{n} listens")),
            }
        }
        steps.ok(StepKind::Listener, "b0 listens");
        let told = steps.up_to_failure();
        let found: Vec<&str> = told.steps.iter().map(|step| &*step.found).collect();
        assert_eq!((found[0], &found[8..]), ("narrow", &["b7 listens", "and 11 more", "b17 is closed"][..]));
        assert_eq!(told.problem.as_deref(), Some("start b17"));
    }
}
