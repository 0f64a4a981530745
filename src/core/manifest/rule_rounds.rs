//! The order in which the rules of several subjects change, so that nothing opens in between.
//!
//! A container obeys several subjects, and other hosts hear of their changes one by one. So the changes go in rounds:
//! new denies, new allows, old allows, old denies. Whatever part of a round a host has, it closes all that is closed
//! both before and after.

use crate::core::policy::{Action, Rule};

/// A change of one subject's rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubjectChange {
    /// With its kind, as in `service:db`.
    pub subject: String,
    pub add: Vec<Rule>,
    pub remove: Vec<Rule>,
}

const ROUNDS: u8 = 4;

fn round_of_removal(rule: &Rule) -> u8 {
    if rule.action == Action::Allow { 2 } else { 3 }
}

/// A dry run may take the place of the enforced rule.
fn round_of_addition(rule: &Rule) -> u8 {
    match rule.action {
        _ if rule.dry_run => round_of_removal(rule),
        Action::Deny => 0,
        Action::Allow => 1,
    }
}

/// Each change repeats the subject's earlier ones: a host that is cut off may get the last one first.
pub(super) fn rounds<'a>(changes: impl Iterator<Item = &'a SubjectChange> + Clone) -> Vec<Vec<SubjectChange>> {
    let part = |change: &SubjectChange, round: u8| {
        let SubjectChange { subject, add, remove } = change;
        let is_due = add.iter().map(round_of_addition).chain(remove.iter().map(round_of_removal)).any(|at| at == round);
        let so_far = |rules: &[Rule], round_of: fn(&Rule) -> u8| {
            rules.iter().filter(|rule| round_of(rule) <= round).cloned().collect()
        };
        is_due.then(|| SubjectChange {
            subject: subject.clone(),
            add: so_far(add, round_of_addition),
            remove: so_far(remove, round_of_removal),
        })
    };
    let all = (0..ROUNDS).map(|round| changes.clone().filter_map(|change| part(change, round)).collect::<Vec<_>>());
    all.filter(|round| !round.is_empty()).collect()
}
