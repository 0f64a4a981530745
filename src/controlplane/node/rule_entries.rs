//! A subject's rules in the cluster's entries.
//!
//! The rules stand as text on *pages*, nearly always on one. The last writer of a page wins, so each change is also an
//! *edit* with all that it adds and removes. The rules are the pages with the latest edits applied: concurrent changes
//! both hold, and no host sees a part of one, such as `allow any` without `deny private`.
//!
//! A rule that this version cannot read closes its subject, as one that has not arrived does.

use std::collections::{BTreeMap, BTreeSet};

use blake2::{Blake2s256, Digest};
use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::collections::work;
use vxmesh_datapath::core::policy::{Labels, Rule, Subject, check_labels};

use super::edits::ids_like;
use crate::cluster::entry::{EntryBody, EntryKey, EntryVersion, ExtensionKey, NodeId, Realm};
use crate::cluster::extensions::{self, ExtensionContent};
use crate::cluster::state::ClusterState;
use crate::compact::CollectBTree;
use crate::tables::{Id, NetworkBody};

pub(super) const MAX_SUBJECT_RULES: usize = 16_384;
const MAX_RULE_PAGES: usize = 64;
/// The text of one page or edit. An entry also has room for a subject that is the longest label.
const RULE_PAGE_BYTES: usize = 14 << 10;
/// So many changes of one subject can be made during a partition.
const MAX_RULE_EDITS: usize = 128;
/// The option of a network that has, or had, rules. Its entry may arrive long before them.
pub(super) const HAS_RULES_OPTION: &str = "vxmesh.rules";

/// The id begins as the subject's digest, and ends in the page's number.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RulePage {
    subject: Subject,
    /// The node of a subject that is an endpoint. It deletes rules that have outlived the endpoint.
    holder: Option<NodeId>,
    /// On the first page, the number of pages. It never falls, so that a missing page is one that will come.
    pages: u16,
    rules: Vec<String>,
}

impl ExtensionContent for RulePage {
    const KIND: u16 = extensions::RULE_PAGE_KIND;
}

/// The id begins as the subject's digest, and ends in a hash of the edit and its writer's version.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RuleEdit {
    subject: Subject,
    holder: Option<NodeId>,
    remove: Vec<String>,
    add: Vec<String>,
}

impl ExtensionContent for RuleEdit {
    const KIND: u16 = extensions::RULE_EDIT_KIND;
}

/// The extension has the endpoint's owner and id.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EndpointLabels {
    labels: Labels,
    /// It shares the labels' entry, so that a host which has it can also tell the rules that select by label.
    first_rules: Option<FirstRules>,
}

/// The own rules that an endpoint had when it could first get clients from other hosts. See `first_rules`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum FirstRules {
    Absent,
    /// They begin on this version of the first page, or a later one.
    Page(EntryVersion),
}

impl ExtensionContent for EndpointLabels {
    const KIND: u16 = 34;
}

impl EndpointLabels {
    pub(super) fn read(machine: &ClusterState, node: NodeId, network: Id, id: Id) -> Labels {
        let labels = EndpointLabels::stored(machine, node, network, id).labels;
        if check_labels(&labels).is_ok() { labels } else { Labels::new() }
    }

    pub(super) fn first_rules(machine: &ClusterState, node: NodeId, network: Id, id: Id) -> Option<FirstRules> {
        EndpointLabels::stored(machine, node, network, id).first_rules
    }

    pub(super) fn write(machine: &mut ClusterState, now: Now, network: Id, id: Id, labels: Labels) {
        let stored = EndpointLabels::stored(machine, machine.me(), network, id);
        EndpointLabels { labels, ..stored }.store(machine, now, network, id);
    }

    pub(super) fn write_first_rules(
        machine: &mut ClusterState,
        now: Now,
        network: Id,
        id: Id,
        first_rules: Option<FirstRules>,
    ) {
        let stored = EndpointLabels::stored(machine, machine.me(), network, id);
        EndpointLabels { first_rules, ..stored }.store(machine, now, network, id);
    }

    pub(super) fn delete(machine: &mut ClusterState, now: Now, network: Id, id: Id) {
        EndpointLabels::default().store(machine, now, network, id);
    }

    fn stored(machine: &ClusterState, node: NodeId, network: Id, id: Id) -> EndpointLabels {
        machine.addition(Some(node), Realm::Network(network), id).unwrap_or_default()
    }

    /// An empty content needs no entry.
    fn store(self, machine: &mut ClusterState, now: Now, network: Id, id: Id) {
        let content = Some(self).filter(|content| *content != EndpointLabels::default());
        machine.write_addition(now, (Some(machine.me()), Realm::Network(network), id), content);
    }
}

/// What the keys of one subject's entries have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RulesKey {
    realm: Realm,
    first: Id,
}

/// What the entries say about one subject.
#[derive(Debug, Default)]
pub(super) struct StoredRules {
    /// `None` if there is no entry.
    pub(super) subject: Option<Subject>,
    pub(super) holder: Option<NodeId>,
    /// Whether each rule is in a dry run, by [`Rule::enforced`].
    rules: BTreeMap<Rule, bool>,
    pub(super) is_pending: bool,
}

impl StoredRules {
    /// Sorted.
    pub(super) fn rules(&self) -> Vec<Rule> {
        self.rules.iter().map(|(rule, dry_run)| Rule { dry_run: *dry_run, ..rule.clone() }).collect()
    }

    fn apply(&mut self, remove: &[String], add: &[String]) {
        for rule in remove.iter().filter_map(|text| text.parse::<Rule>().ok()) {
            self.rules.remove(&rule.enforced());
        }
        work::count(add.len());
        for text in add {
            // Concurrent changes may add up to more than one host can write.
            match text.parse::<Rule>().ok().filter(|_| self.rules.len() < 2 * MAX_SUBJECT_RULES) {
                Some(rule) => _ = self.rules.insert(rule.enforced(), rule.dry_run),
                None => self.is_pending = true,
            }
        }
    }
}

impl RulesKey {
    /// A network's rules are in its realm, and are dropped with it.
    pub(super) fn of(subject: &Subject) -> RulesKey {
        let realm = if let Subject::Network(id) = subject { Realm::Network(*id) } else { Realm::Cluster };
        RulesKey { realm, first: ids_like(Id(subject.digest()))[0] }
    }

    /// `None` for entries that are not about rules.
    pub(super) fn of_entry(key: &EntryKey) -> Option<RulesKey> {
        match *key {
            EntryKey::Extension(ExtensionKey { owner: None, realm, kind: RulePage::KIND | RuleEdit::KIND, id }) => {
                Some(RulesKey { realm, first: ids_like(id)[0] })
            }
            _ => None,
        }
    }

    fn page(self, number: usize) -> EntryKey {
        let mut id = self.first;
        id.0[31] = number as u8;
        extensions::key::<RulePage>(None, self.realm, id)
    }

    /// The keys of the live entries of one kind, the oldest first.
    fn keys<T: ExtensionContent>(self, machine: &ClusterState) -> Vec<EntryKey> {
        let [first, last] = ids_like(self.first).map(|id| extensions::key::<T>(None, self.realm, id));
        let mut keys: Vec<EntryKey> = machine.replica().contents::<Vec<u8>>(first..=last).map(|(key, _)| key).collect();
        keys.sort_by_cached_key(|key| machine.replica().entry(key).map(|entry| entry.version));
        keys
    }

    fn read_page(self, machine: &ClusterState, number: usize) -> Option<RulePage> {
        let page: RulePage = extensions::read(machine.replica().content::<Vec<u8>>(&self.page(number))?)?;
        if self.is_for(&page.subject) { Some(page) } else { None }
    }

    /// The subject, once its first page has arrived.
    pub(super) fn subject(self, machine: &ClusterState) -> Option<Subject> {
        self.read_page(machine, 0).map(|page| page.subject)
    }

    /// `None` if the first page is unknown or deleted.
    pub(super) fn first_page_version(self, machine: &ClusterState) -> Option<EntryVersion> {
        let page = machine.replica().entry(&self.page(0))?;
        page.body.is_some().then_some(page.version)
    }

    /// Subjects appear in messages, so a member's entry must not smuggle any text in.
    fn is_for(self, subject: &Subject) -> bool {
        let is_valid = match subject {
            Subject::Label(key, value) => check_labels(&[(key.clone(), value.clone())].into()).is_ok(),
            _ => true,
        };
        is_valid && RulesKey::of(subject) == self
    }

    /// Whether the first page exists, or the entry of the subject's network says that it does.
    pub(super) fn is_announced(self, machine: &ClusterState) -> bool {
        if machine.replica().get(&self.page(0)).is_some() {
            return true;
        }
        let Realm::Network(id) = self.realm else { return false };
        let network = machine.replica().content::<NetworkBody>(&EntryKey::Network(id));
        network.is_some_and(|network| network.options.contains_key(HAS_RULES_OPTION))
    }

    /// The rules as their last writer has left them.
    pub(super) fn read_pages(self, machine: &ClusterState) -> StoredRules {
        let mut stored = StoredRules::default();
        let mut number = 0;
        let mut pages = usize::from(self.is_announced(machine));
        while number < pages {
            match self.read_page(machine, number) {
                Some(page) => {
                    stored.apply(&[], &page.rules);
                    pages = pages.max(usize::from(page.pages).min(MAX_RULE_PAGES));
                    stored.subject = Some(page.subject);
                    stored.holder = page.holder;
                }
                None => stored.is_pending = true,
            }
            number += 1;
        }
        stored
    }

    pub(super) fn read(self, machine: &ClusterState) -> StoredRules {
        let mut stored = self.read_pages(machine);
        for edit in self.edits(machine) {
            stored.apply(&edit.remove, &edit.add);
            stored.subject = Some(edit.subject);
            stored.holder = stored.holder.or(edit.holder);
        }
        if let (Realm::Network(id), true) = (self.realm, stored.is_pending) {
            stored.subject = Some(Subject::Network(id));
        }
        stored
    }

    /// The oldest first.
    fn edits(self, machine: &ClusterState) -> impl Iterator<Item = RuleEdit> {
        let mut keys = self.keys::<RuleEdit>(machine);
        let latest = keys.split_off(keys.len().saturating_sub(MAX_RULE_EDITS)).into_iter();
        let edits = latest.filter_map(|key| extensions::read::<RuleEdit>(machine.replica().content::<Vec<u8>>(&key)?));
        edits.filter(move |edit| self.is_for(&edit.subject))
    }

    /// What the edits add and remove together, whatever stands on the pages.
    pub(super) fn read_edits(self, machine: &ClusterState) -> (Vec<Rule>, Vec<Rule>) {
        let mut added = StoredRules::default();
        let mut removed = StoredRules::default();
        for edit in self.edits(machine) {
            added.apply(&edit.remove, &edit.add);
            removed.apply(&[], &edit.remove);
        }
        (added.rules(), removed.rules())
    }

    /// Deletes all entries of the subject.
    pub(super) fn delete(self, machine: &mut ClusterState, now: Now) {
        for key in [self.keys::<RulePage>(machine), self.keys::<RuleEdit>(machine)].concat() {
            machine.write(now, key, None);
        }
    }
}

/// Stores `new` in place of `old` as the firewall rules of `subject`, in the cluster's replicated entries. `holder` is
/// the subject's node if it is an endpoint, and `add_and_remove` are the rules that the command has named. Fails,
/// before any write, if the rules are too long.
///
/// The full list is stored as text in entries called pages, of which the last writer wins. So that concurrent changes
/// on two hosts both survive, each change is also stored as edits, which readers apply to the pages.
pub(super) fn write_rules(
    machine: &mut ClusterState,
    now: Now,
    (subject, holder): (&Subject, Option<NodeId>),
    old: &StoredRules,
    new: &[Rule],
    add_and_remove: (&[Rule], &[Rule]),
) -> Result<(), String> {
    let key = RulesKey::of(subject);
    let texts: BTreeSet<String> = new.iter().map(Rule::to_string).into_set();
    let pages = paginate(machine, key, texts.clone());
    if pages.len() > MAX_RULE_PAGES {
        let kib = (MAX_RULE_PAGES * RULE_PAGE_BYTES) >> 10;
        return Err(format!(
            "the rules for one subject are limited to {kib} KiB: use wildcards and subnets to shorten them"
        ));
    }

    let has_peers = machine.replica().others().next().is_some();
    if has_peers {
        // Pending means that a part of `old` is missing or unreadable. An unreadable edit would keep the new rules
        // pending too.
        if old.is_pending {
            delete_all_edits(machine, now, key);
        }
        write_change_as_edits(machine, now, key, (subject, holder), old, &texts, add_and_remove);
    } else {
        // Without other members no change is concurrent, so the pages suffice.
        delete_all_edits(machine, now, key);

        // No rules need no page either, except for a network: its entry says that it has rules, so hosts would wait
        // for the missing page.
        let is_network = key.realm != Realm::Cluster;
        if new.is_empty() && !is_network {
            key.delete(machine, now);
            return Ok(());
        }
    }

    write_pages(machine, now, key, (subject, holder), pages);
    Ok(())
}

fn delete_all_edits(machine: &mut ClusterState, now: Now, key: RulesKey) {
    for edit in key.keys::<RuleEdit>(machine) {
        machine.write(now, edit, None);
    }
}

/// Stores the difference between `old` and the new rules, `texts`. `add` and `remove` are the rules that the command
/// has named. They are included even if they change nothing here, for hosts that have missed an earlier edit.
fn write_change_as_edits(
    machine: &mut ClusterState,
    now: Now,
    key: RulesKey,
    (subject, holder): (&Subject, Option<NodeId>),
    old: &StoredRules,
    texts: &BTreeSet<String>,
    (add, remove): (&[Rule], &[Rule]),
) {
    let old_texts: BTreeSet<String> = old.rules().iter().map(Rule::to_string).into_set();
    let maybe_removed = old_texts.iter().cloned().chain(remove.iter().map(Rule::to_string)).into_set();
    let maybe_added = texts.difference(&old_texts).cloned().chain(add.iter().map(Rule::to_string)).into_set();
    let edits = split_into_edits(subject, holder, maybe_removed.difference(texts), maybe_added.intersection(texts));
    write_edits(machine, now, key, edits);
}

/// Writes the pages that differ. The first one, which has the number of pages, comes last.
fn write_pages(
    machine: &mut ClusterState,
    now: Now,
    key: RulesKey,
    (subject, holder): (&Subject, Option<NodeId>),
    pages: Vec<Vec<String>>,
) {
    debug_assert!(pages.len() <= MAX_RULE_PAGES, "readers ignore further pages");
    let count = pages.len() as u16;
    for (number, rules) in pages.into_iter().enumerate().rev() {
        let page = RulePage { subject: subject.clone(), holder, pages: if number == 0 { count } else { 0 }, rules };
        if key.read_page(machine, number).as_ref() != Some(&page) {
            machine.write(now, key.page(number), Some(extensions::body(&page)));
        }
    }
}

/// Spreads rules over pages. A rule stays on its page, so that pages of different writers never lose it between them.
fn paginate(machine: &ClusterState, key: RulesKey, mut unplaced: BTreeSet<String>) -> Vec<Vec<String>> {
    let count = key.read_page(machine, 0).map_or(1, |page| usize::from(page.pages).clamp(1, MAX_RULE_PAGES));
    let mut pages: Vec<Vec<String>> = Vec::new();
    let mut sizes: Vec<usize> = Vec::new();
    for number in 0..count {
        let mut rules = key.read_page(machine, number).map(|page| page.rules).unwrap_or_default();
        rules.retain(|text| unplaced.remove(text));
        sizes.push(rules.iter().map(|text| stored_len(text)).sum());
        pages.push(rules);
    }

    // A new rule goes on the first page that has room.
    for text in unplaced {
        let with_room = sizes.iter().position(|size| size + stored_len(&text) <= RULE_PAGE_BYTES);
        let number = with_room.unwrap_or(pages.len());
        if number == pages.len() {
            pages.push(Vec::new());
            sizes.push(0);
        }
        sizes[number] += stored_len(&text);
        pages[number].push(text);
    }
    pages
}

/// Packs the texts of the removed and added rules into edits that each fit into an entry. Most changes need only one.
fn split_into_edits<'a>(
    subject: &Subject,
    holder: Option<NodeId>,
    removed: impl Iterator<Item = &'a String>,
    added: impl Iterator<Item = &'a String>,
) -> Vec<RuleEdit> {
    let removed = removed.map(|text| (text, false));
    let added = added.map(|text| (text, true));

    let mut edits = Vec::<RuleEdit>::new();

    // The bytes left in the last edit. It starts at 0, so that the first rule begins an edit.
    let mut room = 0;
    for (text, is_added) in removed.chain(added) {
        if room < stored_len(text) {
            edits.push(RuleEdit { subject: subject.clone(), holder, remove: Vec::new(), add: Vec::new() });
            room = RULE_PAGE_BYTES;
        }

        room -= stored_len(text);
        if let Some(edit) = edits.last_mut() {
            let list = if is_added { &mut edit.add } else { &mut edit.remove };
            list.push(text.clone());
        }
    }
    edits
}

/// Writes a subject's new edits, and deletes its oldest ones beyond [`MAX_RULE_EDITS`].
fn write_edits(machine: &mut ClusterState, now: Now, key: RulesKey, edits: Vec<RuleEdit>) {
    for edit in edits {
        let bytes = postcard::to_vec(&edit).unwrap_or_default();
        // A repeated edit gets a key of its own. Under the earlier one's, it could lose to a concurrent deletion of
        // that key, as when its container restarts.
        let hash = Blake2s256::new_with_prefix(machine.replica().newest().0.to_be_bytes()).chain_update(&bytes);
        let mut id = key.first;
        id.0[24..].copy_from_slice(&hash.finalize()[24..]);
        let entry = extensions::key::<RuleEdit>(None, key.realm, id);
        machine.write(now, entry, Some(EntryBody::Extension(bytes)));
    }

    let oldest_first = key.keys::<RuleEdit>(machine);
    let excess = oldest_first.len().saturating_sub(MAX_RULE_EDITS);
    for edit in &oldest_first[..excess] {
        machine.write(now, *edit, None);
    }
}

/// With postcard's length.
fn stored_len(text: &str) -> usize {
    text.len() + 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_of_each_type_stay() {
        let (subject, rules) = (Subject::Label("a".into(), "b".into()), vec!["x".to_owned()]);
        let page = RulePage { subject: subject.clone(), holder: None, pages: 1, rules: rules.clone() };
        assert_eq!(extensions::body(&page), EntryBody::Extension(vec![3, 1, b'a', 1, b'b', 0, 1, 1, 1, b'x']));
        let edit = RuleEdit { subject, holder: None, remove: Vec::new(), add: rules };
        assert_eq!(extensions::body(&edit), EntryBody::Extension(vec![3, 1, b'a', 1, b'b', 0, 0, 1, 1, b'x']));
        let labels = EndpointLabels { labels: [("a".into(), "b".into())].into(), first_rules: None };
        let of_0_10 = [1, 1, b'a', 1, b'b'];
        assert_eq!(extensions::read(&of_0_10).as_ref(), Some(&labels));
        let labels = EndpointLabels { first_rules: Some(FirstRules::Page(EntryVersion(7))), ..labels };
        assert_eq!(extensions::body(&labels), EntryBody::Extension([&of_0_10[..], &[1, 1, 7]].concat()));
    }
}
