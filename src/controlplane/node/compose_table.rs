//! The table of this host's Compose containers, which decides what a new one inherits. `compose_rules` fills it.
//!
//! Compose replaces containers all the time, and the user means the replica, not one container. Each container has a
//! row from its first start, and the row follows each change of its rules. So it does not matter whether a predecessor
//! still runs when its successor starts, or whether the daemon has seen its removal.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::policy::{Direction, Rule};

use super::allowlist::{empty_allowlist, is_allowlist, opens_host};
use crate::compact::{CollectBTree, OrderBy};
use crate::tables::{Id, Refusal};

/// A CI runner may use a new project name for each job.
const MAX_REMOVED_REPLICAS: usize = 4096;

/// A container's place in a Compose project, by its labels.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComposeMember {
    pub project: String,
    pub service: String,
    /// Of the replica that it is, or that it works for.
    pub number: Option<u32>,
    /// The project's directory. Empty if the container has no such label.
    pub working_dir: String,
    pub role: ComposeRole,
}

/// Only replicas pass their rules on. The stored names are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ComposeRole {
    Replica,
    /// Of `compose run`.
    OneOff,
    /// A step such as `pre_start`.
    Hook,
}

impl ComposeMember {
    /// Whether this is a replica of the service that `other` belongs to.
    pub fn is_replica_for(&self, other: &ComposeMember) -> bool {
        self.role == ComposeRole::Replica && self.project == other.project && self.service == other.service
    }
}

/// One container. It is stored, so a new field needs a default.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComposeRow {
    /// Docker's id.
    pub(super) container: String,
    pub(super) name: String,
    pub(super) member: ComposeMember,
    /// Those of its own rules that came by command.
    pub(super) rules: BTreeSet<String>,
    /// The hashes of the rules among its labels and options.
    pub(super) declared: BTreeSet<u64>,
    /// Rises with each new row, and when a container is removed.
    pub(super) sequence: u64,
    pub(super) is_removed: bool,
    /// The directory of the project whose `host` rules it has not inherited, until a command changes its rules.
    pub(super) withheld_from: Option<String>,
}

/// What a new container gets from the replicas before it.
#[derive(Debug, Default)]
pub(super) struct Inheritance {
    pub(super) rules: Vec<Rule>,
    /// As in [`ComposeRow`].
    pub(super) withheld_from: Option<String>,
}

/// The containers, by a hash of Docker's id.
#[derive(Debug, Default)]
pub struct ComposeTable {
    pub(super) rows: BTreeMap<Id, ComposeRow>,
}

impl ComposeRow {
    /// Fails if this version cannot read one of the rules.
    pub(super) fn parsed_rules(&self) -> Result<BTreeSet<Rule>, Refusal> {
        let mut rules = BTreeSet::new();
        for text in &self.rules {
            rules.insert(text.parse().map_err(Refusal::Invalid)?);
        }
        Ok(rules)
    }
}

impl ComposeTable {
    /// Takes the stored rows, at the daemon's start.
    pub fn restore(&mut self, rows: impl IntoIterator<Item = (Id, ComposeRow)>) {
        self.rows.extend(rows);
    }

    pub fn row(&self, container: &Id) -> Option<&ComposeRow> {
        self.rows.get(container)
    }

    /// Whether a new container could inherit anything on this host.
    pub fn has_rules(&self) -> bool {
        self.rows.values().any(|row| !row.rules.is_empty())
    }

    /// Docker's ids of the containers that are not known to be removed.
    pub fn containers(&self) -> Vec<String> {
        self.rows.values().filter(|row| !row.is_removed).map(|row| row.container.clone()).collect()
    }

    /// The directory of a project's latest replica.
    pub(super) fn working_dir_of(&self, project: &str) -> Option<&str> {
        let rows =
            self.rows.values().filter(|it| it.member.role == ComposeRole::Replica && it.member.project == project);
        Some(&rows.max_by_key(|row| row.sequence)?.member.working_dir)
    }

    pub(super) fn next_sequence(&self) -> u64 {
        self.rows.values().map(|row| row.sequence + 1).max().unwrap_or_default()
    }

    /// The rules that all predecessors of `heir` have. Fails if this version cannot read one.
    pub(super) fn inheritance(&self, heir: &ComposeMember) -> Result<Inheritance, Refusal> {
        let predecessors = self.predecessors(heir);
        let sets = predecessors.iter().map(|row| row.parsed_rules()).collect::<Result<Vec<_>, _>>()?;
        let Some(first) = sets.first() else { return Ok(Inheritance::default()) };
        let mut rules: Vec<Rule> =
            first.iter().filter(|rule| sets.iter().all(|set| set.contains(rule))).cloned().collect();

        // A project is named after its directory, so a stranger's `app` must not get to the host as one's own did.
        let stranger = predecessors.iter().find(|row| row.member.working_dir != heir.working_dir);
        let withheld_from = stranger.filter(|_| rules.iter().any(opens_host)).map(|it| it.member.working_dir.clone());
        if withheld_from.is_some() {
            rules.retain(|rule| !opens_host(rule));
        }

        // Without its last `allow`, the heir would be open where each predecessor was closed.
        for direction in [Direction::Egress, Direction::Ingress] {
            if sets.iter().all(|set| is_allowlist(set, direction)) && !is_allowlist(&rules, direction) {
                rules.push(empty_allowlist(direction));
            }
        }
        Ok(Inheritance { rules, withheld_from })
    }

    /// The last replica with the number of `heir`, or else all replicas of its service. Removed ones then count only
    /// if none is left, since they have missed the commands since their removal.
    fn predecessors(&self, heir: &ComposeMember) -> Vec<&ComposeRow> {
        let mut replicas: Vec<&ComposeRow> = self.rows.values().filter(|it| it.member.is_replica_for(heir)).collect();
        let namesakes = replicas.iter().filter(|row| heir.number.is_some() && row.member.number == heir.number);
        if let Some(last) = namesakes.max_by_key(|row| (!row.is_removed, row.sequence)) {
            return vec![last];
        }

        if replicas.iter().any(|row| !row.is_removed) {
            replicas.retain(|row| !row.is_removed);
        }
        replicas
    }

    /// The removed replicas of the service of `member` that no heir needs.
    ///
    /// Each rolling update takes new numbers. If the rows of the old ones stayed, `down` and `up` would bring back the
    /// rules that replica 1 had long ago. So they stay only while the replicas differ.
    pub(super) fn superseded(&self, member: &ComposeMember) -> Vec<Id> {
        let mut replicas: Vec<_> = self.rows.iter().filter(|(_, row)| row.member.is_replica_for(member)).collect();
        replicas.order_by_key(|(_, row)| (!row.is_removed, row.sequence));

        let mut superseded = Vec::new();
        let mut current = Vec::new();
        let mut numbers = BTreeSet::new();
        for (&id, row) in replicas.into_iter().rev() {
            let is_last_of_number = numbers.insert(row.member.number);
            if row.is_removed && !is_last_of_number {
                superseded.push(id);
            } else {
                current.push((id, row));
            }
        }

        // The latest stays even without rules, because the rules of the project's networks need its directory.
        if let Some(((_, latest), others)) = current.split_first()
            && others.iter().all(|(_, row)| row.rules == latest.rules)
        {
            superseded.extend(others.iter().filter(|(_, row)| row.is_removed).map(|(id, _)| *id));
        }
        superseded
    }

    /// The removed replicas beyond the limit: first those without rules, and then the oldest.
    pub(super) fn excess(&self) -> Vec<Id> {
        let removed = self.rows.iter().filter(|(_, row)| row.is_removed);
        let oldest_first = removed.map(|(id, row)| (!row.rules.is_empty(), row.sequence, *id)).into_set();
        let excess = oldest_first.len().saturating_sub(MAX_REMOVED_REPLICAS);
        oldest_first.into_iter().take(excess).map(|(.., id)| id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_project_for_each_job_does_not_fill_the_host() {
        let id = |number: usize| {
            let mut id = Id::FIRST;
            id.0[..8].copy_from_slice(&(number as u64).to_be_bytes());
            id
        };
        // This is the stored form.
        let row = |number: usize| {
            let member = r#"{"project":"ci","service":"job","number":1,"working_dir":"/ci","role":"replica"}"#;
            let text = format!(
                r#"{{"container":"c","name":"ci-job-1","member":{member},"rules":["deny any"],"declared":[7],
                "sequence":{number},"is_removed":{},"withheld_from":null}}"#,
                number > 0
            );
            serde_json::from_str(&text).unwrap()
        };

        let mut table = ComposeTable::default();
        table.restore((0..MAX_REMOVED_REPLICAS + 3).map(|number| (id(number), row(number))));

        assert_eq!(table.excess(), [id(1), id(2)]);
    }
}
