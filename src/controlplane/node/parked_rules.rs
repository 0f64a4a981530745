//! Keeps the rules of an engine's container while it is stopped. `docker restart` gives the container a new endpoint,
//! which would be open without them.
//!
//! They go by the engine's id, so no other container gets them from here: see `compose_rules`. Only Docker tells when
//! a stopped container is removed, so the oldest give way.
//!
//! The rules are read from `parked_table`, which outlives the networks. Each network that a container has left also has
//! a copy among its entries. States up to 0.6 have only those, and peers return them to a host that is restored from
//! a backup. So the table follows the copies for as long as there are any.

use std::collections::BTreeSet;

use blake2::{Blake2s256, Digest};
use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::policy::{Rule, Subject};

use super::NodeState;
use super::edits::ids_like;
use super::parked_table::{MAX_PARKED_PER_NETWORK, ParkedContainer};
use crate::cluster::entry::{EntryBody, EntryKey, ExtensionKey, Realm};
use crate::cluster::extensions::{self, ExtensionContent};
use crate::compact::CollectBTree;
use crate::tables::{Id, Refusal};

const PARKED_ENTRY_BYTES: usize = 14 << 10;

/// The extension has the container's node as its owner. Its id begins as a hash of the container's, and ends in a
/// running number.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ParkedRules {
    rules: Vec<String>,
}

impl ExtensionContent for ParkedRules {
    const KIND: u16 = 35;
}

impl NodeState {
    /// The rules that a container has left on any network. Fails if this version cannot read one.
    pub(super) fn parked_rules(&self, engine_id: &str) -> Result<Vec<Rule>, Refusal> {
        let row = self.parked.rows.get(&row_id(engine_id));
        row.iter().flat_map(|row| &row.rules).map(|text| text.parse().map_err(Refusal::Invalid)).collect()
    }

    /// Whether this host keeps rules for a container.
    pub fn has_parked_rules(&self, engine_id: &str) -> bool {
        self.parked.rows.contains_key(&row_id(engine_id))
    }

    /// Replaces a container's parked rules. One that has none gets them only if it has `left` a network.
    pub fn park_rules(&mut self, now: Now, engine_id: &str, left: Option<Id>, rules: &[Rule]) {
        let id = row_id(engine_id);
        let old = self.parked.rows.get(&id);
        let Some(last_left) = left.or(old.map(|old| old.left)) else { return };

        let mut copies = old.map(|old| old.copies.clone()).unwrap_or_default();
        copies.extend(left.filter(|network| self.tables.get_network(network).is_some()));
        for network in &copies {
            self.write_parked(now, *network, engine_id, rules);
        }

        let rules = rules.iter().map(Rule::to_string).into_set();
        let row = ParkedContainer { rules, left: last_left, number: self.parked.next_number(), copies };
        self.set_parked(id, Some(row).filter(|row| !row.rules.is_empty()));
        self.evict_excess_rows();
    }

    /// Deletes what was parked for a container's return to `network`, where its endpoint has the rules now.
    pub(super) fn unpark_rules(&mut self, now: Now, network: Id, engine_id: &str) {
        self.write_parked(now, network, engine_id, &[]);

        let id = row_id(engine_id);
        if let Some(mut row) = self.parked.rows.get(&id).cloned() {
            row.copies.remove(&network);
            self.set_parked(id, Some(row).filter(|row| !row.copies.is_empty()));
        }
    }

    /// Updates the table after entries have changed, or were loaded.
    pub(super) fn apply_parked(&mut self, changed: &BTreeSet<EntryKey>) {
        let me = self.machine.me();
        let mut needs_review = false;
        for key in changed {
            match *key {
                EntryKey::Extension(ExtensionKey { owner, realm: Realm::Network(network), kind, id })
                    if kind == ParkedRules::KIND && owner == Some(me) =>
                {
                    self.import_copies(ids_like(id)[0], network, self.machine.replica().is_deleted(key));
                }
                EntryKey::Network(_) => needs_review |= self.machine.replica().get(key).is_none(),
                EntryKey::Endpoint(node, ..) => needs_review |= node == me,
                _ => {}
            }
        }
        if needs_review {
            self.review_parked();
        }
    }

    /// Reads a container's row from its copies, after the one on `network` has changed. A copy that goes with its
    /// network leaves no tombstone, and so does not take the row along.
    fn import_copies(&mut self, id: Id, network: Id, is_tombstone: bool) {
        let old = self.parked.rows.get(&id);
        let mut copies = old.map(|old| old.copies.clone()).unwrap_or_default();
        let was_known = !copies.insert(network);
        copies.retain(|network| self.has_copy(*network, id));
        if copies.is_empty() {
            if is_tombstone && was_known {
                self.set_parked(id, None);
            }
            return;
        }

        let keys = copies.iter().flat_map(|network| self.parked_keys(*network, ids_like(id)));
        let rules = keys.filter_map(|key| self.read_parked(&key)).flat_map(|copy| copy.rules).into_set();
        let left = old.map_or(network, |old| old.left);
        let number = old.map_or_else(|| self.parked.next_number(), |old| old.number);
        self.set_parked(id, Some(ParkedContainer { rules, left, number, copies }));
    }

    /// Notes which copies have gone with their networks. A running container keeps no row without a copy: its endpoints
    /// have the rules, and a stored row could become outdated beside them.
    pub(super) fn review_parked(&mut self) {
        if self.parked.rows.is_empty() {
            return;
        }
        let running = self.running_row_ids();

        let mut outdated = Vec::new();
        for (&id, row) in &self.parked.rows {
            let copies = row.copies.iter().copied().filter(|network| self.has_copy(*network, id)).into_set();
            if copies.is_empty() && running.contains(&id) {
                outdated.push((id, None));
            } else if copies != row.copies {
                outdated.push((id, Some(ParkedContainer { copies, ..row.clone() })));
            }
        }

        for (id, row) in outdated {
            self.set_parked(id, row);
        }
        self.evict_excess_rows();
    }

    fn evict_excess_rows(&mut self) {
        for id in self.parked.excess() {
            self.set_parked(id, None);
        }
    }

    fn has_copy(&self, network: Id, id: Id) -> bool {
        !self.parked_keys(network, ids_like(id)).is_empty()
    }

    /// The [`row_id`] of each container that has an endpoint on this node.
    pub(super) fn running_row_ids(&self) -> BTreeSet<Id> {
        let endpoints = self.machine.endpoints_at(self.machine.me());
        endpoints.filter_map(|(.., body)| body.container.as_deref().map(row_id)).into_set()
    }

    /// Those of these containers that have rules and no endpoint.
    pub fn stopped_with_rules(&self, engine_ids: &BTreeSet<String>) -> Vec<String> {
        let mut parked = engine_ids.iter().filter(|id| self.has_parked_rules(id)).peekable();
        if parked.peek().is_none() {
            return Vec::new();
        }
        let running = self.running_row_ids();
        parked.filter(|id| !running.contains(&row_id(id))).cloned().collect()
    }

    /// Replaces or deletes a row, so that the change is stored and can be undone.
    fn set_parked(&mut self, id: Id, row: Option<ParkedContainer>) {
        let old = self.put_parked(id, row);
        self.before.parked.entry(id).or_insert(old);
    }

    /// Returns the former row.
    pub(super) fn put_parked(&mut self, id: Id, row: Option<ParkedContainer>) -> Option<ParkedContainer> {
        let was_stored = self.parked.stored(&id).is_some();
        let old = match row {
            Some(row) => self.parked.rows.insert(id, row),
            None => self.parked.rows.remove(&id),
        };
        if was_stored || self.parked.stored(&id).is_some() {
            self.changes.parked.insert(id);
        }
        old
    }

    /// Replaces the rules that are parked for a container on one network.
    fn write_parked(&mut self, now: Now, network: Id, engine_id: &str, rules: &[Rule]) {
        let [mut id, last] = parked_ids(engine_id);
        let old_keys = self.parked_keys(network, [id, last]);
        let pages = split_into_pages(rules.iter().map(Rule::to_string).into_set());
        let entries = Vec::from_iter(pages.into_iter().map(|rules| ParkedRules { rules }));
        if entries == Vec::from_iter(old_keys.iter().filter_map(|key| self.read_parked(key))) {
            return;
        }
        self.delete_entries(now, old_keys);

        let me = self.machine.me();
        for (number, entry) in (0..=u8::MAX).zip(entries) {
            id.0[31] = number;
            self.machine.write_addition(now, (Some(me), Realm::Network(network), id), Some(entry));
        }

        self.evict_oldest_parked(now, network);
    }

    /// This node's entries with parked rules, the oldest of each network first.
    pub fn parked_entries(&self) -> Vec<(ExtensionKey, EntryBody)> {
        let keys = self.tables.networks().flat_map(|network| self.oldest_parked_first(network.id));
        let entries = keys.filter_map(|key| match key {
            EntryKey::Extension(extension) => Some((extension, self.machine.replica().get(&key)?.clone())),
            _ => None,
        });
        entries.collect()
    }

    /// Takes over the [`NodeState::parked_entries`] of the node that this host was. Peers drop them with that node.
    pub fn adopt_parked(&mut self, now: Now, entries: Vec<(ExtensionKey, EntryBody)>) {
        for (key, body) in entries {
            let key = EntryKey::Extension(ExtensionKey { owner: Some(self.machine.me()), ..key });
            if !self.machine.replica().is_orphan(&key) {
                self.machine.write(now, key, Some(body));
            }
        }
    }

    fn oldest_parked_first(&self, network: Id) -> Vec<EntryKey> {
        let mut keys = self.parked_keys(network, [Id::FIRST, Id::LAST]);
        keys.sort_by_cached_key(|key| self.machine.replica().entry(key).map(|entry| entry.version));
        keys
    }

    fn evict_oldest_parked(&mut self, now: Now, network: Id) {
        let mut oldest_first = self.oldest_parked_first(network);
        let excess = oldest_first.len().saturating_sub(MAX_PARKED_PER_NETWORK);
        oldest_first.truncate(excess);
        self.delete_entries(now, oldest_first);
    }

    fn read_parked(&self, key: &EntryKey) -> Option<ParkedRules> {
        extensions::read(self.machine.replica().content::<Vec<u8>>(key)?)
    }

    /// Whether a new container on a network may turn out to have rules, once its engine tells its id and its service.
    pub fn rules_depend_on_engine(&self, network: &Id) -> bool {
        !self.parked_keys(*network, [Id::FIRST, Id::LAST]).is_empty() || self.service_with_rules_on(network).is_some()
    }

    /// The name of a service that is on this network and has rules.
    pub fn service_with_rules_on(&self, network: &Id) -> Option<&str> {
        self.tables.rule_sets().find_map(|(subject, _)| match subject {
            Subject::Service(id) => Some(self.tables.get_service(id).filter(|it| it.is_on(network))?.name.as_str()),
            _ => None,
        })
    }

    fn parked_keys(&self, network: Id, ids: [Id; 2]) -> Vec<EntryKey> {
        let owner = Some(self.machine.me());
        let [first, last] = ids.map(|id| extensions::key::<ParkedRules>(owner, Realm::Network(network), id));
        self.machine.replica().contents::<Vec<u8>>(first..=last).map(|(key, _)| key).collect()
    }

    fn delete_entries(&mut self, now: Now, keys: Vec<EntryKey>) {
        for key in keys {
            self.machine.write(now, key, None);
        }
    }
}

/// Splits the texts of rules into lists that each fit in one entry.
pub(super) fn split_into_pages(rules: BTreeSet<String>) -> Vec<Vec<String>> {
    let mut pages = Vec::<Vec<String>>::new();
    let mut room = 0;
    for text in rules {
        // With postcard's length prefix.
        let stored_len = text.len() + 2;
        if room < stored_len {
            pages.push(Vec::new());
            room = PARKED_ENTRY_BYTES;
        }

        room -= stored_len;
        if let Some(page) = pages.last_mut() {
            page.push(text);
        }
    }
    pages
}

/// A container's key in the table.
pub(super) fn row_id(engine_id: &str) -> Id {
    parked_ids(engine_id)[0]
}

fn parked_ids(engine_id: &str) -> [Id; 2] {
    ids_like(Id(Blake2s256::digest(engine_id).into()))
}
