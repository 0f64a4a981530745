//! Adds and removes rules, and says what follows from it.

use std::collections::{BTreeMap, BTreeSet};

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::{KeptRules, NodeState};
use vxmesh_controlplane::tables::{Id, Refusal};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::policy::{
    Action, Direction, HOST_WORD, Peer, Rule, Subject, Target, WrittenTarget, parse_rule_targets,
};

use crate::api;
use crate::daemon::Control;
use crate::daemon::shared::policy_view;
use crate::host::error::Error;

/// A shorter word is a name.
const MIN_RULE_ID_DIGITS: usize = 4;

/// The rules to remove from each subject of a change.
type Removals = BTreeMap<Subject, Vec<Rule>>;

/// A rule in the tables, with the subject that has it.
type SubjectRule<'a> = (&'a Subject, &'a Rule);

/// Rules by their direction and the [`spelling`] of their target.
type RulesByTarget<'a> = BTreeMap<(Direction, String), Vec<SubjectRule<'a>>>;

impl Control {
    /// A subject may be new on another host, so an unknown one is looked for there first.
    pub(super) fn find_subjects(&self, text: &str) -> Result<Vec<Subject>, Error> {
        let state = self
            .lock_caught_up(|state| !matches!(state.node.find_subjects(self.now(), text), Err(Refusal::NotFound(_))));
        Ok(state.node.find_subjects(self.now(), text)?)
    }

    /// As [`Control::find_subjects`]. If nothing has the name, it may be that of rules which are kept for Compose.
    pub(super) fn find_subjects_or_kept(&self, text: &str) -> Result<Vec<Subject>, Error> {
        let found = self.find_subjects(text);
        let node = &self.lock().node;
        if !matches!(node.find_subjects(self.now(), text), Err(Refusal::NotFound(_))) {
            return found;
        }

        let kept = node.kept_rules().into_iter().filter(|kept| kept.is_named(text));
        let subjects: Vec<Subject> = kept.map(|kept| kept.subject).collect();
        if subjects.is_empty() { found } else { Ok(subjects) }
    }

    pub(in crate::daemon) fn change_policy(&self, change: &api::PolicyChange) -> Result<api::PolicyChanged, Error> {
        if !change.add.is_empty() {
            self.lock().node.check_can_add_rules()?;
        }
        let subjects = match &change.subject {
            Some(text) if change.add.is_empty() => self.find_subjects_or_kept(text)?,
            Some(text) => self.find_subjects(text)?,
            None if change.add.is_empty() && !change.replace => Vec::new(),
            None => return Err(Error::invalid("rules need a subject: specify a container, service, network or label")),
        };

        // A rule to remove may be new on another host, and a replacement must know all that it replaces.
        drop(self.lock_caught_up(|state| {
            !change.replace
                && !subjects.iter().any(|subject| state.node.tables.awaits_rules(subject))
                && !matches!(removals(&state.node, self.now(), &subjects, change), Err(Refusal::NotFound(_)))
        }));

        let before = self.lock().node.rules_snapshot();
        let mut changed = self.change(|state| Ok(apply(&mut state.node, self.now(), &subjects, change)?))?;
        changed.notes.extend(self.lock().node.rule_difference(&before));
        changed.notes.extend(self.spread_rules());
        changed.warnings.extend(self.await_enforcement(&subjects));
        Ok(changed)
    }

    /// The notes on rules that were given with a new network or container.
    pub(in crate::daemon) fn notes_on_specs(&self, subject: &Subject, specs: &[api::RuleSpec]) -> Vec<String> {
        let node = &self.lock().node;
        let rules = node.resolve_rules(specs).unwrap_or_default();
        let mut notes = node.notes_on_rules(&rules);
        notes.extend(node.warnings_on_other_family(subject, &Vec::from_iter(&rules)));
        notes
    }

    /// An engine shows its user nothing of a call that succeeds, so the notes go into the log and `vxmesh events`.
    pub(in crate::daemon) fn log_notes_on_specs(&self, subject: &Subject, specs: &[api::RuleSpec]) {
        for note in self.notes_on_specs(subject, specs) {
            tracing::info!("{note}");
        }
    }

    /// Whether a new container of an engine must wait until its id and its service are known.
    pub(crate) fn awaits_description(&self, network: &Id) -> bool {
        let node = &self.lock().node;
        node.rules_depend_on_engine(network) || node.awaits_host_rules(*network)
    }
}

/// Adds, removes or replaces the firewall rules of `subjects`, and returns what has changed. A subject is what a rule
/// is attached to: an endpoint, a service, a network or a label.
fn apply(
    node: &mut NodeState,
    now: Now,
    subjects: &[Subject],
    change: &api::PolicyChange,
) -> Result<api::PolicyChanged, Refusal> {
    let distinct: BTreeSet<Rule> = node.resolve_rules(&change.add)?.into_iter().into_set();
    let add: Vec<Rule> = distinct.into_iter().collect();
    let mut report = api::PolicyChanged { notes: node.notes_on_rules(&add), ..Default::default() };
    report.warnings.extend(subjects.iter().flat_map(|subject| node.warnings_on_rules(subject, &add)).into_set());

    let all_kept = node.kept_rules();
    // `removals` yields each of `subjects`, even with nothing to remove.
    for (subject, remove) in removals(node, now, subjects, change)? {
        if let Some(kept) = all_kept.iter().find(|kept| kept.subject == subject) {
            let (removed, remaining): (Vec<Rule>, Vec<Rule>) =
                kept.rules.iter().cloned().partition(|rule| change.replace || remove.contains(rule));
            node.reduce_kept_rules(now, kept, &remaining);
            report.removed.extend(policy_view::kept_rules(kept, &removed));
        } else if !subjects.contains(&subject) {
            // The user has not named this subject, so it only loses rules: it is another endpoint of the same
            // container, or has a rule that was named by its id.
            node.change_rules(now, &subject, &[], &remove)?;
            report_change(&mut report, node, &subject, &[], &remove);
        } else if change.replace {
            let removed = replace_rules(node, now, &subject, &add)?;
            report_change(&mut report, node, &subject, &add, &removed);
        } else {
            node.change_rules(now, &subject, &add, &remove)?;
            report_change(&mut report, node, &subject, &add, &remove);
        }
    }
    Ok(report)
}

/// Makes `sorted_rules` the only rules of `subject`. Returns those that it has lost.
fn replace_rules(
    node: &mut NodeState,
    now: Now,
    subject: &Subject,
    sorted_rules: &[Rule],
) -> Result<Vec<Rule>, Refusal> {
    let old = node.tables.rules_of(subject);
    let lost: Vec<Rule> = old.iter().filter(|rule| sorted_rules.binary_search(rule).is_err()).cloned().collect();
    node.set_rules(now, subject, sorted_rules)?;
    Ok(lost)
}

/// Lists in `report` the rules that `subject` has gained and lost.
fn report_change(
    report: &mut api::PolicyChanged,
    node: &NodeState,
    subject: &Subject,
    added: &[Rule],
    removed: &[Rule],
) {
    let name = node.tables.subject_name(subject);
    let digest = subject.digest();
    report.added.extend(added.iter().map(|rule| policy_view::rule(&name, rule.id(&digest), rule)));
    report.removed.extend(removed.iter().map(|rule| policy_view::rule(&name, rule.id(&digest), rule)));
}

/// Finds the firewall rules that the user wants to remove, grouped by subject: the endpoint, service, network or label
/// that a rule is attached to. The result has an entry for each of `subjects`, even if it is empty.
fn removals(node: &NodeState, now: Now, subjects: &[Subject], change: &api::PolicyChange) -> Result<Removals, Refusal> {
    let mut removals: Removals = subjects.iter().map(|subject| (subject.clone(), Vec::new())).into_map();
    if change.remove.is_empty() {
        return Ok(removals);
    }

    let kept = node.kept_rules();
    for (subject, rule) in rules_named_for_removal(node, &kept, subjects, change)? {
        removals.entry(subject.clone()).or_default().push(rule.clone());
    }
    // A rule that one endpoint loses is also removed from the other endpoints of its container.
    add_siblings(node, now, &mut removals);
    for rules in removals.values_mut() {
        rules.sort_unstable();
        rules.dedup();
    }
    Ok(removals)
}

/// The rules that the words of `change.remove` name. Each word is a prefix of a rule's id, or else a list of targets
/// such as `db:80,443`. The rules of `subjects` are searched. Without subjects all rules are, but only by their ids.
fn rules_named_for_removal<'a>(
    node: &'a NodeState,
    kept: &'a [KeptRules],
    subjects: &[Subject],
    change: &api::PolicyChange,
) -> Result<Vec<SubjectRule<'a>>, Refusal> {
    let by_id = rules_by_id(node, kept, subjects);
    let mut found = Vec::new();
    let mut targets = Vec::new();
    for word in &change.remove {
        match rule_with_id_prefix(&by_id, word)? {
            Some(rule) => found.push(rule),
            None if subjects.is_empty() => {
                return Err(Refusal::NotFound(format!(
                    "there is no rule {word:?}: specify an id from `vxmesh policy ls`, a subject and its targets, or a \
                     subject and --all"
                )));
            }
            // The word does not say whether its rule allows or denies. Parse it as a deny, which accepts every target
            // that an allow does, and more.
            None => targets.extend(parse_rule_targets(Action::Deny, word).map_err(Refusal::Invalid)?),
        }
    }

    found.extend(rules_for_written_targets(node, &by_id, targets, change)?);
    Ok(found)
}

/// Those of the rules in `by_id` that are about one of `targets`. Fails if a target has none.
fn rules_for_written_targets<'a>(
    node: &NodeState,
    by_id: &BTreeMap<String, SubjectRule<'a>>,
    targets: Vec<WrittenTarget>,
    change: &api::PolicyChange,
) -> Result<Vec<SubjectRule<'a>>, Refusal> {
    let by_target = rules_by_target(by_id);
    let names = node.peer_names();
    let mut found = Vec::new();
    for written in targets {
        // With a kind, as in `service:db`, the target must match exactly. Without one, its spelling is enough.
        let has_kind = written.has_kind;
        // `rules_for_target` looks among the ingress rules too, if no egress rule matches or the user asks for it.
        let target = names.resolve(Direction::Egress, written);
        found.extend(rules_for_target(&by_target, &target, has_kind, change)?);
    }
    Ok(found)
}

/// The rules of `subjects`, or all rules if there are no subjects.
fn rules_by_id<'a>(
    node: &'a NodeState,
    kept: &'a [KeptRules],
    subjects: &[Subject],
) -> BTreeMap<String, SubjectRule<'a>> {
    let mut by_id = BTreeMap::new();
    for (subject, set) in node.tables.rule_sets() {
        if subjects.is_empty() || subjects.contains(subject) {
            for (id, rule) in set.with_ids() {
                by_id.insert(id.to_string(), (subject, rule));
            }
        }
    }

    for KeptRules { subject, rules, .. } in kept {
        if subjects.is_empty() || subjects.contains(subject) {
            let digest = subject.digest();
            by_id.extend(rules.iter().map(|rule| (rule.id(&digest).to_string(), (subject, rule))));
        }
    }
    by_id
}

/// The rule whose id begins with `word`. Fails if there are several.
fn rule_with_id_prefix<'a>(
    by_id: &BTreeMap<String, SubjectRule<'a>>,
    word: &str,
) -> Result<Option<SubjectRule<'a>>, Refusal> {
    if word.len() < MIN_RULE_ID_DIGITS {
        return Ok(None);
    }

    let mut matching = by_id.range(word.to_owned()..).take_while(|(id, _)| id.starts_with(word));
    let Some((_, first)) = matching.next() else { return Ok(None) };
    if matching.next().is_some() {
        return Err(Refusal::Conflict(format!("the id prefix {word:?} matches several rules: use a longer prefix")));
    }
    Ok(Some(*first))
}

fn rules_by_target<'a>(by_id: &BTreeMap<String, SubjectRule<'a>>) -> RulesByTarget<'a> {
    let mut by_target = RulesByTarget::new();
    for &(subject, rule) in by_id.values() {
        by_target.entry((rule.direction, spelling(&rule.target))).or_default().push((subject, rule));
    }
    by_target
}

/// The egress rules for `target`. The ingress rules instead, if there are none or `change` asks for those. A target
/// that was written with its kind must match exactly, any other only in its spelling.
fn rules_for_target<'a>(
    by_target: &RulesByTarget<'a>,
    target: &Target,
    has_kind: bool,
    change: &api::PolicyChange,
) -> Result<Vec<SubjectRule<'a>>, Refusal> {
    let directions: &[Direction] =
        if change.remove_ingress { &[Direction::Ingress] } else { &[Direction::Egress, Direction::Ingress] };

    for direction in directions {
        let alike = by_target.get(&(*direction, spelling(target))).into_iter().flatten();
        let found: Vec<_> = alike.filter(|(_, rule)| !has_kind || rule.target == *target).copied().collect();
        if !found.is_empty() {
            return Ok(found);
        }
    }

    let name = change.subject.as_deref().unwrap_or_default();
    Err(Refusal::NotFound(format!("{name} has no rule of its own for {target}: see `vxmesh policy ls {name}`")))
}

/// A container's rule leaves all its endpoints in one change, since its host may be gone without anybody knowing yet.
fn add_siblings(node: &NodeState, now: Now, removals: &mut Removals) {
    for (subject, rules) in removals.clone() {
        for sibling in node.sibling_subjects(now, &subject) {
            for rule in rules.iter().filter(|rule| node.tables.rules_of(&sibling).contains(rule)) {
                removals.entry(sibling.clone()).or_default().push(rule.clone());
            }
        }
    }
}

/// A target as it was typed. What a word resolves to may have changed since its rule was added.
fn spelling(target: &Target) -> String {
    let peer = match &target.peer {
        Peer::Name(name) if name.contains('.') => Peer::Domain(name.clone()),
        Peer::Network(name) => Peer::Name(name.clone()),
        Peer::Host => Peer::Name(HOST_WORD.to_owned()),
        peer => peer.clone(),
    };
    Target { peer, ports: target.ports }.to_string()
}
