//! Words the changes of rules that end a refusal: as a command, or as the labels to edit.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::{listed, shell_word};
use vxmesh_datapath::core::policy::{Action, Direction};

use super::rule_fix::{RuleChange, RuleFix};
use super::steps::StepLog;
use crate::api::probe::ProbeQuery;
use crate::daemon::Control;

/// If rules are the problem in `steps`, ends it with what to do.
pub(super) async fn add(control: &Arc<Control>, steps: &mut StepLog) {
    let Some(fix) = steps.needed_fix() else { return };
    let labels = join_all(fix.changes.iter().map(|change| label_of(control, change))).await;

    let (remedy, command) = word(&fix, &labels);
    steps.add_remedy(&remedy, command.as_deref());
}

/// The key of the container's label that the change belongs into. Only the container's host knows. If that does not
/// tell, the command is advised, which works as well but leaves the label as it is.
async fn label_of(control: &Arc<Control>, change: &RuleChange) -> Option<String> {
    let container = change.container.as_ref()?;
    let query = ProbeQuery::LabelOfRule { endpoint: container.endpoint, rule: change.rule.to_string() };
    control.ask_about_probes(container.node, query).await.ok()?
}

/// The remedy as a clause, and the command if that is all it takes. `labels` has the [`label_of`] each change.
fn word(fix: &RuleFix, labels: &[Option<String>]) -> (String, Option<String>) {
    let mut by_command = Vec::new();
    let mut containers_by_edit = BTreeMap::<String, Vec<&str>>::new();
    for (change, label) in fix.changes.iter().zip(labels) {
        match (label, &change.container) {
            (Some(key), Some(container)) => {
                containers_by_edit.entry(label_edit(change, key)).or_default().push(&container.name);
            }
            _ => by_command.push(change),
        }
    }

    let mut actions = Vec::new();
    for (edit, containers) in &containers_by_edit {
        actions.push(format!("{edit} of {}", listed(containers)));
    }
    if !containers_by_edit.is_empty() {
        let containers = containers_by_edit.values().flatten().into_set();
        actions.push(format!("recreate {}", listed(containers)));
    }
    let command = (!by_command.is_empty()).then(|| command_line(&by_command));
    actions.extend(command.iter().map(|command| format!("run `{command}`")));

    let mut remedy = String::new();
    if !fix.closed_elsewhere.is_empty() {
        let containers = listed(&fix.closed_elsewhere);
        remedy += &format!("an allow rule of {containers} will also limit it on its other networks; ");
    }
    remedy += if fix.opens_more { "to allow it, and all else that the rule denies, " } else { "to allow it, " };
    remedy += &actions.join(", then ");
    (remedy, command.filter(|_| containers_by_edit.is_empty()))
}

fn label_edit(change: &RuleChange, key: &str) -> String {
    let kind = if key.contains('/') { "annotation" } else { "label" };
    match change.rule.action {
        Action::Allow => format!("add `{}` to the {kind} `{key}`", change.target),
        Action::Deny => format!("remove `{}` from the {kind} `{key}`", change.target),
    }
}

/// One `policy allow` for each subject and direction, and then one `policy rm`.
fn command_line(changes: &[&RuleChange]) -> String {
    let mut targets = BTreeMap::<(Direction, &str), Vec<String>>::new();
    let mut ids = Vec::new();
    for change in changes {
        match change.rule.action {
            Action::Allow => {
                targets.entry((change.rule.direction, &change.subject)).or_default().push(shell_word(&change.target));
            }
            Action::Deny => ids.push(change.id.to_string()),
        }
    }

    let mut commands = Vec::new();
    for ((direction, subject), targets) in targets {
        let (subject, targets) = (shell_word(subject), targets.join(" "));
        commands.push(match direction {
            Direction::Egress => format!("vxmesh policy allow {subject} {targets}"),
            Direction::Ingress => format!("vxmesh policy allow --ingress {subject} {targets}"),
        });
    }
    if !ids.is_empty() {
        commands.push(format!("vxmesh policy rm {}", ids.join(" ")));
    }
    commands.join(" && ")
}
