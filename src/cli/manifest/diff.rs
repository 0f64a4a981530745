//! What an `apply` changes, in the lines of the file.

use std::collections::BTreeMap;

use anstyle::AnsiColor;
use serde::Serialize;

use super::write::{self, TomlFields};
use crate::api::{Manifest, ManifestOutcome, ManifestRequest};
use crate::cli::output::escape_control;
use crate::core::compact::CollectBTree;
use crate::core::policy::{Direction, RuleSpec};
use crate::core::tables::listed;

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

impl ManifestDiff {
    pub(in crate::cli) fn new(request: &ManifestRequest, outcome: &ManifestOutcome, dry_run: bool) -> ManifestDiff {
        let mut diff = ManifestDiff { dry_run, changes: Vec::new(), unchanged: 0, kept: Vec::new(), differs: false };
        let kinds: [(&str, ObjectsOf); 3] = [
            ("network", |all| all.networks.iter().map(|(name, spec)| (name.clone(), write::network(spec))).into_map()),
            ("service", |all| all.services.iter().map(|(name, spec)| (name.clone(), write::service(spec))).into_map()),
            ("rule", |all| {
                let of_subject = all.rules.iter().map(|(subject, specs)| specs.iter().map(|spec| rule(subject, spec)));
                of_subject.flatten().map(|name| (name, TomlFields::new())).into_map()
            }),
        ];
        let mut wanted = request.manifest.clone();
        wanted.rules.clone_from(&outcome.rules);
        for (kind, objects_of) in kinds {
            let [wanted, before, after] = [&wanted, &outcome.before, &outcome.after].map(objects_of);
            for name in before.keys().chain(after.keys()).into_set() {
                diff.add(kind, name, wanted.get(name), before.get(name), after.get(name));
            }
        }
        ManifestDiff { differs: !diff.kept.is_empty(), ..diff }
    }

    fn add(
        &mut self,
        kind: &'static str,
        name: &str,
        wanted: Option<&TomlFields>,
        before: Option<&TomlFields>,
        after: Option<&TomlFields>,
    ) {
        if let (Some(wanted), Some(after)) = (wanted, after) {
            let is_kept = |key: &&str| PRUNED_KEYS.contains(key) && wanted.iter().all(|(other, _)| other != key);
            let kept = after.iter().map(|(key, _)| *key).filter(is_kept);
            self.kept.extend(kept.map(|key| format!("`{key}` of {kind} {name}")));
        }
        let action = match (wanted, before, after) {
            (_, _, None) => ChangeAction::Remove,
            (None, _, Some(_)) => return self.kept.push(format!("{kind} {name}")),
            (Some(_), None, Some(_)) => ChangeAction::Create,
            _ if before == after => return self.unchanged += 1,
            _ => ChangeAction::Change,
        };
        let only = |one: Option<&TomlFields>, other: Option<&TomlFields>| -> TomlFields {
            let differs = |field: &&(&'static str, String)| other.is_none_or(|other| !other.contains(field));
            one.into_iter().flatten().filter(differs).cloned().collect()
        };
        let (before, after) = (only(before, after), only(after, before));
        self.changes.push(ObjectChange { kind, name: name.to_owned(), action, before, after });
    }

    pub(in crate::cli) fn text(&self) -> String {
        let mut text = String::new();
        for change in &self.changes {
            let sign = match change.action {
                ChangeAction::Create => '+',
                ChangeAction::Change => '~',
                ChangeAction::Remove => '-',
            };
            text += &signed(sign, &format!("{} {}", change.kind, change.name));
            for (sign, fields) in [('-', &change.before), ('+', &change.after)] {
                for field in fields.iter().map(|(key, value)| format!("{key} = {value}")) {
                    text.extend(field.lines().map(|line| signed(sign, &format!("  {line}"))));
                }
            }
        }
        if !self.kept.is_empty() {
            text += &format!("Not in the file, and kept without --prune: {}\n", escape_control(&listed(&self.kept)));
        }
        let count = |action| self.changes.iter().filter(|change| change.action == action).count();
        let [created, changed, removed] = [ChangeAction::Create, ChangeAction::Change, ChangeAction::Remove].map(count);
        let unchanged = self.unchanged;
        text + &match self.dry_run {
            true => format!(
                "Dry run: {created} to create, {changed} to change, {removed} to remove, {unchanged} unchanged\n"
            ),
            false => format!("{created} created, {changed} changed, {removed} removed, {unchanged} unchanged\n"),
        }
    }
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
