//! Keeps the rules that commands have given to Compose's containers, for the containers that replace them.
//!
//! Rules from labels and options are not kept: the successor has its own, and deleting a label must delete its rule.
//! A rule that a container has by both counts as its label's.

use std::collections::BTreeSet;

use vxmesh_datapath::core::policy::Rule;

use super::NodeState;
use super::compose_table::{ComposeMember, ComposeRole, ComposeRow, Inheritance};
use super::declared_rules::declaration_hash;
use super::parked_rules::row_id;
use super::rule_follower::OwnRuleChange;
use crate::compact::CollectBTree;
use crate::tables::{Id, Refusal};

/// What Docker tells of a container of Compose.
#[derive(Clone, Debug)]
pub struct ComposeContainer<'a> {
    pub id: &'a str,
    pub name: &'a str,
    pub member: &'a ComposeMember,
    /// The rules among its labels, and among the options of all its networks.
    pub declared: Vec<Rule>,
}

impl NodeState {
    /// Whether a new container in this place would inherit rules, also if this version cannot read them.
    pub fn would_inherit_rules(&self, member: &ComposeMember) -> bool {
        !self.compose.inheritance(member).is_ok_and(|inheritance| inheritance.rules.is_empty())
    }

    /// Those of these containers that have yet to inherit. Any other has been described before: it has a row, or since
    /// an earlier version an endpoint or parked rules.
    pub fn new_containers<'a>(&self, engine_ids: Vec<&'a str>) -> BTreeSet<&'a str> {
        let mut unknown = engine_ids;
        unknown.retain(|id| self.compose.row(&row_id(id)).is_none() && !self.has_parked_rules(id));
        if unknown.is_empty() {
            return BTreeSet::new();
        }

        let running = self.running_row_ids();
        unknown.into_iter().filter(|id| !running.contains(&row_id(id))).into_set()
    }

    /// Updates the row of a container that has the rules `own`. Returns those that it inherits, if it is new.
    pub(super) fn record_compose_container(
        &mut self,
        told: &ComposeContainer<'_>,
        own: Vec<Rule>,
    ) -> Result<Vec<Rule>, Refusal> {
        let is_new = !self.new_containers(vec![told.id]).is_empty();
        let Inheritance { rules: mut inherited, withheld_from } =
            if is_new { self.compose.inheritance(told.member)? } else { Inheritance::default() };

        let id = row_id(told.id);
        let mut row = self.compose.row(&id).cloned().unwrap_or_else(|| ComposeRow {
            container: told.id.to_owned(),
            name: String::new(),
            member: told.member.clone(),
            rules: BTreeSet::new(),
            declared: BTreeSet::new(),
            sequence: self.compose.next_sequence(),
            is_removed: false,
            withheld_from,
        });
        row.name = told.name.to_owned();
        row.is_removed = false;
        // An option's rule stays with a container that leaves the option's network, so none is taken out.
        row.declared.extend(told.declared.iter().map(declaration_hash));

        // An inherited dry run must not replace the enforced rule of an option.
        inherited.retain(|rule| !row.declared.contains(&declaration_hash(rule)));
        row.rules = given_by_command(&row, own.iter().chain(&inherited));
        self.update_compose_row(id, row);
        Ok(inherited)
    }

    /// Gives a row to a container that an earlier version has seen stop, so that its successor inherits too.
    pub fn record_stopped_compose_container(&mut self, told: &ComposeContainer<'_>) -> Result<(), Refusal> {
        if self.has_parked_rules(told.id) && !self.has_compose_row(told.id) {
            self.record_compose_container(told, self.parked_rules(told.id)?)?;
        }
        Ok(())
    }

    /// Repeats a change of a container's own rules on its row, if it has one.
    pub(super) fn change_compose_rules(&mut self, engine_id: &str, change: &OwnRuleChange) {
        let id = row_id(engine_id);
        let Some(row) = self.compose.row(&id) else { return };
        let Ok(old) = row.parsed_rules() else { return };

        let rules = given_by_command(row, change.applied_to(old.into_iter().collect()).iter());
        if rules != row.rules {
            self.update_compose_row(id, ComposeRow { rules, withheld_from: None, ..row.clone() });
        }
    }

    /// Notes that Docker has removed a container. A replica's rules stay for its successor.
    pub fn note_container_removal(&mut self, engine_id: &str) {
        let id = row_id(engine_id);
        let Some(row) = self.compose.row(&id).filter(|row| !row.is_removed) else { return };
        if row.member.role != ComposeRole::Replica {
            return self.set_compose_row(id, None);
        }

        let removed = ComposeRow { is_removed: true, sequence: self.compose.next_sequence(), ..row.clone() };
        self.update_compose_row(id, removed);
        for id in self.compose.excess() {
            self.set_compose_row(id, None);
        }
    }

    /// Whether a container has a row, and is not known to be removed.
    pub fn has_compose_row(&self, engine_id: &str) -> bool {
        self.compose.row(&row_id(engine_id)).is_some_and(|row| !row.is_removed)
    }

    /// The notes of `status` on containers that have not inherited a `host` rule.
    pub(super) fn withheld_container_notes(&self) -> Vec<String> {
        let rows = self.compose.rows.values().filter(|row| !row.is_removed);
        rows.filter_map(withheld_rule_note).collect()
    }

    /// Replaces a row, and drops the rows of its service that are no longer needed.
    pub(super) fn update_compose_row(&mut self, id: Id, row: ComposeRow) {
        if self.compose.row(&id) == Some(&row) {
            return;
        }

        let member = row.member.clone();
        self.set_compose_row(id, Some(row));
        for id in self.compose.superseded(&member) {
            self.set_compose_row(id, None);
        }
    }

    /// Replaces or deletes a row, so that the change is stored and can be undone.
    fn set_compose_row(&mut self, id: Id, row: Option<ComposeRow>) {
        let old = self.put_compose_row(id, row);
        self.before.compose.entry(id).or_insert(old);
    }

    /// Returns the former row.
    pub(super) fn put_compose_row(&mut self, id: Id, row: Option<ComposeRow>) -> Option<ComposeRow> {
        self.changes.compose.insert(id);
        match row {
            Some(row) => self.compose.rows.insert(id, row),
            None => self.compose.rows.remove(&id),
        }
    }
}

/// The texts of those `rules` that the container of `row` does not have by a label or an option.
fn given_by_command<'a>(row: &ComposeRow, rules: impl Iterator<Item = &'a Rule>) -> BTreeSet<String> {
    rules.filter(|rule| !row.declared.contains(&declaration_hash(rule))).map(Rule::to_string).into_set()
}

fn withheld_rule_note(row: &ComposeRow) -> Option<String> {
    let ComposeRow { name, member: ComposeMember { project, .. }, .. } = row;
    Some(format!(
        "container {name} has not inherited the rules that open this host, because they were given to a Compose \
         project {project:?} in another directory, {:?}: if it needs them, run `vxmesh policy allow {name} host:PORT`",
        row.withheld_from.as_ref()?
    ))
}
