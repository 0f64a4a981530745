//! Applies the entries of rules to the tables, records each change, and deletes rules whose subject is gone.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::policy::{Rule, Subject};

use super::rule_entries::{RulesKey, StoredRules};
use crate::cluster::entry::{EntryKey, NodeId};
use crate::cluster::state::ClusterState;
use crate::compact::CollectBTree;
use crate::tables::{EndpointLocation, Id, Tables};

/// More changes between two looks of the daemon come only when a host joins.
const MAX_UNREPORTED_RULE_CHANGES: usize = 256;

#[derive(Debug, Default)]
pub(super) struct RuleFollower {
    /// The subjects that have entries, each with the node of its endpoint. A tombstone does not tell its subject.
    subjects: BTreeMap<RulesKey, (Subject, Option<NodeId>)>,
    /// Subjects that may be gone.
    maybe_gone: BTreeSet<RulesKey>,
    /// Those that are looked at again after this start's first sync.
    postponed: BTreeSet<RulesKey>,
    pub(super) changes: Vec<RuleChange>,
    /// What the other endpoints of the same containers have yet to get.
    pub(super) own_changes: Vec<OwnRuleChange>,
    /// Departed endpoints for which entries have arrived.
    pub(super) late: BTreeSet<Id>,
}

/// A change of a subject's rules, for the event log.
#[derive(Debug, PartialEq, Eq)]
pub struct RuleChange {
    /// The subject, as people write it.
    pub name: String,
    /// The nodes that have signed it.
    pub authors: BTreeSet<NodeId>,
    pub added: Vec<Rule>,
    pub removed: Vec<Rule>,
}

/// A change of the own rules of one of this host's endpoints.
#[derive(Debug, PartialEq, Eq)]
pub struct OwnRuleChange {
    pub endpoint: Id,
    pub add: Vec<Rule>,
    pub remove: Vec<Rule>,
}

impl OwnRuleChange {
    /// A new rule replaces its own form in or outside a dry run.
    pub fn applied_to(&self, rules: Vec<Rule>) -> Vec<Rule> {
        let gone = self.remove.iter().chain(&self.add).map(Rule::enforced).into_set();
        rules.into_iter().filter(|rule| !gone.contains(&rule.enforced())).chain(self.add.clone()).collect()
    }
}

/// A former endpoint of this host, whose container may come back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DepartedEndpoint {
    pub network: Id,
    pub name: String,
    /// The engine's id. A container without one is known by its name.
    pub(super) container: Option<String>,
    /// Rises with each departure.
    pub(super) number: u64,
}

/// The changed entries of one subject.
#[derive(Default)]
struct EntryNews {
    authors: BTreeSet<NodeId>,
    /// Whether any is no tombstone.
    has_content: bool,
}

impl RuleFollower {
    /// Updates the rules of each subject that the `changed` entries concern. Returns whether the tables have changed.
    /// Also notes the subjects that may be gone, whose rules `sweep` then looks at.
    pub(super) fn apply(&mut self, machine: &ClusterState, tables: &mut Tables, changed: &BTreeSet<EntryKey>) -> bool {
        // A subject's rules span several entries. Group the changes, so that each subject is read once.
        let mut touched = BTreeMap::<RulesKey, EntryNews>::new();
        for key in changed {
            if let Some(rules) = RulesKey::of_entry(key) {
                let news = touched.entry(rules).or_default();
                if let Some(entry) = machine.replica().entry(key) {
                    news.authors.insert(entry.author);
                    news.has_content |= entry.body.is_some();
                }
                continue;
            }

            match *key {
                // A network's entry says whether it has rules, which may have changed. Its deletion also deletes them.
                EntryKey::Network(id) => {
                    touched.entry(RulesKey::of(&Subject::Network(id))).or_default().has_content = true
                }
                // Without any rules, none can be left behind.
                _ if self.subjects.is_empty() => {}
                // The service may have been deleted. `doubt` adds it to `maybe_gone` if it has rules.
                EntryKey::Service(id) => self.doubt(&Subject::Service(id)),
                // A decision may have removed the node of any endpoint.
                EntryKey::Decision(_) => self.maybe_gone.extend(self.subjects.keys()),
                _ => {}
            }
        }

        let mut has_changed = false;
        for (key, news) in touched {
            has_changed |= self.apply_subject(machine, tables, key, news);
        }
        has_changed
    }

    /// Updates the firewall rules of one subject (an endpoint, service, network or label) in `tables`, after the
    /// replicated entries that store them have changed. Returns whether the tables have changed.
    fn apply_subject(&mut self, machine: &ClusterState, tables: &mut Tables, key: RulesKey, news: EntryNews) -> bool {
        let stored = key.read(machine);
        let Some(subject) = self.track_subject(key, &stored) else { return false };

        let old = tables.rules_of(&subject);
        let mut new = stored.rules();
        // Deletions arrive one by one, and the entries that are left meanwhile may bring a removed rule back.
        let are_only_deletions = !news.has_content;
        let has_readable_entries = stored.subject.is_some() && !stored.is_pending;
        if are_only_deletions && has_readable_entries {
            new = after_deletions(old, new, &key.read_pages(machine));
        }

        if old != new {
            self.queue_for_event_log(machine, tables, &subject, news.authors, old, &new);
            self.queue_for_sibling_endpoints(tables, &subject, old, &new, stored.is_pending);
        }
        tables.put_rule_set(subject, new, stored.is_pending)
    }

    /// `authors` are the nodes that have changed the subject's rules from `old` to `new`.
    fn queue_for_event_log(
        &mut self,
        machine: &ClusterState,
        tables: &Tables,
        subject: &Subject,
        authors: BTreeSet<NodeId>,
        old: &[Rule],
        new: &[Rule],
    ) {
        let is_reported = !authors.is_empty() && concerns_this_node(machine, tables, subject, &authors);
        if is_reported && self.changes.len() < MAX_UNREPORTED_RULE_CHANGES {
            let name = tables.subject_name(subject);
            let added = difference(new, old);
            let removed = difference(old, new);
            self.changes.push(RuleChange { name, authors, added, removed });
        }
    }

    /// A container has one endpoint on each of its networks. If `subject` is an endpoint on this host, queues the
    /// change of its rules for the others.
    fn queue_for_sibling_endpoints(
        &mut self,
        tables: &Tables,
        subject: &Subject,
        old: &[Rule],
        new: &[Rule],
        is_pending: bool,
    ) {
        if let Subject::Endpoint(endpoint) = subject
            && tables.get_endpoint(endpoint).is_some_and(|known| known.holder == EndpointLocation::Here)
        {
            // While the rules are pending, one that is absent may only have failed to arrive yet.
            let remove = if is_pending { Vec::new() } else { difference(old, new) };
            self.own_changes.push(OwnRuleChange { endpoint: *endpoint, add: difference(new, old), remove });
        }
    }

    /// Remembers a subject for as long as it has entries. Returns it, also if its last entry has just gone.
    fn track_subject(&mut self, key: RulesKey, stored: &StoredRules) -> Option<Subject> {
        let known = self.subjects.remove(&key).map(|(subject, _)| subject);
        let subject = stored.subject.clone().or(known)?;

        if stored.subject.is_some() || stored.is_pending {
            self.subjects.insert(key, (subject.clone(), stored.holder));
            self.maybe_gone.insert(key);
        } else if let Subject::Endpoint(id) = &subject {
            self.late.remove(id);
        }
        Some(subject)
    }

    /// Forgets all rules, before the tables are built anew.
    pub(super) fn clear(&mut self, tables: &mut Tables) {
        self.late.clear();
        for (subject, _) in std::mem::take(&mut self.subjects).into_values() {
            tables.put_rule_set(subject, Vec::new(), false);
        }
    }

    pub(super) fn doubt(&mut self, subject: &Subject) {
        let key = RulesKey::of(subject);
        if self.subjects.contains_key(&key) {
            self.maybe_gone.insert(key);
        }
    }

    pub(super) fn doubt_postponed(&mut self, machine: &ClusterState) {
        if !awaits_first_sync(machine) {
            self.maybe_gone.append(&mut self.postponed);
        }
    }

    pub(super) fn is_settled(&self) -> bool {
        self.maybe_gone.is_empty() && self.own_changes.is_empty()
    }

    /// Deletes firewall rules whose subject, an endpoint or a service, no longer exists. They are left behind if
    /// another host writes them while the subject is being deleted, or if an endpoint's node is removed.
    ///
    /// `departed` has this host's former endpoints whose containers may come back.
    pub(super) fn sweep(
        &mut self,
        machine: &mut ClusterState,
        tables: &Tables,
        now: Now,
        departed: &BTreeMap<Id, DepartedEndpoint>,
        has_endpoint: impl Fn(&Id) -> bool,
    ) {
        let maybe_gone = std::mem::take(&mut self.maybe_gone);
        for (key, (subject, holder)) in maybe_gone.iter().filter_map(|key| self.subjects.get_key_value(key)) {
            if !is_gone_and_ours_to_sweep(machine, subject, *holder, &has_endpoint) {
                continue;
            }

            let was_on_this_host = *holder == Some(machine.replica().me());
            match subject {
                // The rules were changed after the container left. Keep the change, to pass it on to the container.
                Subject::Endpoint(id) if departed.contains_key(id) => {
                    self.late.insert(*id);
                }
                // After a restore from a backup, gossip can bring the rules back before their endpoint. Look again
                // after the first sync.
                Subject::Endpoint(id) if was_on_this_host && may_come_back(machine, tables, *id) => {
                    self.postponed.insert(*key);
                }
                _ => key.delete(machine, now),
            }
        }
    }
}

/// Whether this node logs a change of a subject's rules. Containers come and go by the thousand, so only the two hosts
/// that are concerned report their rules.
fn concerns_this_node(machine: &ClusterState, tables: &Tables, subject: &Subject, authors: &BTreeSet<NodeId>) -> bool {
    let Subject::Endpoint(id) = subject else { return true };
    let Some(endpoint) = tables.get_endpoint(id) else { return false };
    endpoint.holder == EndpointLocation::Here || authors.contains(&machine.me())
}

/// Whether `subject` is known to be gone, and it falls to this node to delete its rules. A subject that is merely
/// unknown may still arrive by gossip, and would then be unprotected. `holder` is the node of an endpoint.
fn is_gone_and_ours_to_sweep(
    machine: &ClusterState,
    subject: &Subject,
    holder: Option<NodeId>,
    has_endpoint: &dyn Fn(&Id) -> bool,
) -> bool {
    let replica = machine.replica();
    match (subject, holder) {
        (Subject::Endpoint(id), Some(node)) => {
            // Each node cleans up after its own endpoints, unless it was removed.
            let is_own = node == replica.me();
            !has_endpoint(id) && (is_own || (replica.is_removed(&node) && sweeps_for_all(machine)))
        }
        (Subject::Service(id), _) => replica.is_deleted(&EntryKey::Service(*id)) && sweeps_for_all(machine),
        _ => false,
    }
}

/// One node, the first member, deletes the rules that are left of services and of removed nodes.
fn sweeps_for_all(machine: &ClusterState) -> bool {
    let replica = machine.replica();
    replica.members().next() == Some(replica.me())
}

/// After a restore, gossip can bring the rules of this node's endpoint back before the endpoint's entry.
fn may_come_back(machine: &ClusterState, tables: &Tables, endpoint: Id) -> bool {
    let replica = machine.replica();
    let mut keys = tables.networks().map(|network| EntryKey::Endpoint(replica.me(), network.id, endpoint));
    awaits_first_sync(machine) && !keys.any(|key| replica.is_deleted(&key))
}

/// The `rules` that are not among the sorted `others`.
fn difference(rules: &[Rule], others: &[Rule]) -> Vec<Rule> {
    rules.iter().filter(|rule| !has_rule(others, rule)).cloned().collect()
}

fn has_rule(sorted: &[Rule], rule: &Rule) -> bool {
    sorted.binary_search(rule).is_ok()
}

pub(super) fn awaits_first_sync(machine: &ClusterState) -> bool {
    machine.counters().syncs == 0 && machine.replica().others().next().is_some()
}

/// The rules after some of a subject's entries were deleted. Tombstones arrive one by one, and the edits that are left
/// may add what a deleted one has removed. So only the differences count that the pages bear out.
fn after_deletions(old: &[Rule], read: Vec<Rule>, pages: &StoredRules) -> Vec<Rule> {
    if pages.subject.is_none() {
        return old.to_vec();
    }

    let paged = pages.rules();
    let kept = old.iter().filter(|rule| has_rule(&read, rule) || has_rule(&paged, rule));
    let confirmed = read.iter().filter(|rule| has_rule(&paged, rule));
    let all: BTreeSet<&Rule> = kept.chain(confirmed).into_set();
    all.into_iter().cloned().collect()
}
