//! What an `apply` changes, in the lines of the file.

use std::collections::BTreeMap;

use anstyle::AnsiColor;
use serde::Serialize;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::listed;
use vxmesh_datapath::core::policy::{Direction, RuleSpec};

use super::write::{self, TomlFields};
use crate::api::{Manifest, ManifestOutcome, ManifestRequest};
use crate::cli::output::escape_control;

/// The keys that `--prune` resets, if the file lacks them.
const PRUNED_KEYS: &[&str] =
    &["labels", "endpoint-mode", "scheduler", "affinity", "health", "drain", "prefer-local", "aliases", "publish"];

/// The result of `vxmesh apply`.
#[derive(Debug, Serialize)]
pub(in crate::cli) struct ManifestDiff {
    dry_run: bool,
    changes: Vec<ObjectChange>,
    /// The number of the file's objects that are as it says.
    unchanged: usize,
    /// What the file does not mention, and `--prune` would remove.
    kept: Vec<String>,
    /// Whether the cluster has more than the file afterwards, also if there are no changes.
    differs: bool,
}

#[derive(Debug, Serialize)]
struct ObjectChange {
    kind: &'static str,
    name: String,
    action: ChangeAction,
    /// The values that differ, by key.
    #[serde(serialize_with = "as_map")]
    before: TomlFields,
    #[serde(serialize_with = "as_map")]
    after: TomlFields,
}

/// Gives scripts lists and numbers, and not their text.
fn as_map<S: serde::Serializer>(fields: &TomlFields, to: S) -> Result<S::Ok, S::Error> {
    let lines: String = fields.iter().map(|(key, value)| format!("{key} = {value}\n")).collect();
    toml::from_str::<serde_json::Value>(&lines).map_err(serde::ser::Error::custom)?.serialize(to)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum ChangeAction {
    Create,
    Change,
    Remove,
}

/// The objects of one kind, by name.
type ObjectsOf = fn(&Manifest) -> BTreeMap<String, TomlFields>;

fn networks_of(manifest: &Manifest) -> BTreeMap<String, TomlFields> {
    manifest.networks.iter().map(|(name, spec)| (name.clone(), write::network(spec))).into_map()
}

fn services_of(manifest: &Manifest) -> BTreeMap<String, TomlFields> {
    manifest.services.iter().map(|(name, spec)| (name.clone(), write::service(spec))).into_map()
}

/// A rule has no fields: its name says all of it.
fn rules_of(manifest: &Manifest) -> BTreeMap<String, TomlFields> {
    let mut rules = BTreeMap::new();
    for (subject, specs) in &manifest.rules {
        for spec in specs {
            rules.insert(rule(subject, spec), TomlFields::new());
        }
    }
    rules
}

impl ManifestDiff {
    /// Compares the cluster's objects before and after an `apply` with each other, and with the file.
    pub(in crate::cli) fn new(request: &ManifestRequest, outcome: &ManifestOutcome, dry_run: bool) -> ManifestDiff {
        let mut file = request.manifest.clone();
        file.rules.clone_from(&outcome.rules);

        let mut diff = ManifestDiff { dry_run, changes: Vec::new(), unchanged: 0, kept: Vec::new(), differs: false };
        let kinds: [(&str, ObjectsOf); 3] = [("network", networks_of), ("service", services_of), ("rule", rules_of)];
        for (kind, objects_of) in kinds {
            let wanted = objects_of(&file);
            let before = objects_of(&outcome.before);
            let after = objects_of(&outcome.after);
            for name in before.keys().chain(after.keys()).into_set() {
                diff.add(kind, name, wanted.get(name), before.get(name), after.get(name));
            }
        }

        diff.differs = !diff.kept.is_empty();
        diff
    }

    /// Records one object as changed, unchanged, or kept although the file lacks it. `wanted` is the file's version of
    /// it; `before` and `after` are the cluster's.
    fn add(
        &mut self,
        kind: &'static str,
        name: &str,
        wanted: Option<&TomlFields>,
        before: Option<&TomlFields>,
        after: Option<&TomlFields>,
    ) {
        // The file has the object, but lacks keys that `--prune` would reset.
        if let (Some(wanted), Some(after)) = (wanted, after) {
            for (key, _) in after {
                let is_in_file = wanted.iter().any(|(wanted_key, _)| wanted_key == key);
                if PRUNED_KEYS.contains(key) && !is_in_file {
                    self.kept.push(format!("`{key}` of {kind} {name}"));
                }
            }
        }

        let action = match (wanted, before, after) {
            (_, _, None) => ChangeAction::Remove,
            (None, _, Some(_)) => {
                self.kept.push(format!("{kind} {name}"));
                return;
            }
            (Some(_), None, Some(_)) => ChangeAction::Create,
            _ if before == after => {
                self.unchanged += 1;
                return;
            }
            _ => ChangeAction::Change,
        };

        self.changes.push(ObjectChange {
            kind,
            name: name.to_owned(),
            action,
            before: fields_not_in(before, after),
            after: fields_not_in(after, before),
        });
    }

    /// The changes as a coloured diff, and a line that counts them.
    pub(in crate::cli) fn text(&self) -> String {
        let mut text: String = self.changes.iter().map(ObjectChange::text).collect();
        if !self.kept.is_empty() {
            text += &format!("Not in the file, but kept without --prune: {}\n", escape_control(&listed(&self.kept)));
        }

        let created = self.count(ChangeAction::Create);
        let changed = self.count(ChangeAction::Change);
        let removed = self.count(ChangeAction::Remove);
        let unchanged = self.unchanged;
        let totals = if self.dry_run {
            format!("Dry run: {created} to create, {changed} to change, {removed} to remove, {unchanged} unchanged\n")
        } else {
            format!("{created} created, {changed} changed, {removed} removed, {unchanged} unchanged\n")
        };
        text + &totals
    }

    fn count(&self, action: ChangeAction) -> usize {
        self.changes.iter().filter(|change| change.action == action).count()
    }
}

impl ObjectChange {
    /// A line for the object, then its old values, then its new ones.
    fn text(&self) -> String {
        let sign = match self.action {
            ChangeAction::Create => '+',
            ChangeAction::Change => '~',
            ChangeAction::Remove => '-',
        };
        let mut text = signed(sign, &format!("{} {}", self.kind, self.name));

        for (sign, fields) in [('-', &self.before), ('+', &self.after)] {
            for (key, value) in fields {
                for line in format!("{key} = {value}").lines() {
                    text += &signed(sign, &format!("  {line}"));
                }
            }
        }
        text
    }
}

/// Those of `fields` that `other` lacks, or has with another value.
fn fields_not_in(fields: Option<&TomlFields>, other: Option<&TomlFields>) -> TomlFields {
    let fields = fields.into_iter().flatten();
    fields.filter(|field| other.is_none_or(|other| !other.contains(field))).cloned().collect()
}

/// Such as `service:db allow ingress shop:5432`.
fn rule(subject: &str, RuleSpec { action, direction, target, dry_run, .. }: &RuleSpec) -> String {
    let direction = if *direction == Direction::Ingress { " ingress" } else { "" };
    format!("{subject} {action}{direction} {target}{}", if *dry_run { " dry-run" } else { "" })
}

fn signed(sign: char, line: &str) -> String {
    let colour = match sign {
        '+' => AnsiColor::Green,
        '-' => AnsiColor::Red,
        _ => AnsiColor::Yellow,
    };
    let style = colour.on_default();
    format!("{style}{sign} {}{style:#}\n", escape_control(line))
}
