//! Keeps the rules of an engine's container while it is stopped. `docker restart` gives the container a new endpoint,
//! which would be open without them.
//!
//! They go by the engine's id, so no other container gets them. Engines do not tell when a stopped container is
//! removed, so the oldest give way. Each network that a container has left has an equal copy: 0.5 looks only there.

use blake2::{Blake2s256, Digest};
use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::policy::{Rule, Subject};

use super::NodeState;
use super::edits::ids_like;
use crate::cluster::entry::{EntryBody, EntryKey, ExtensionKey, Realm};
use crate::cluster::extensions::{self, ExtensionContent};
use crate::compact::CollectBTree;
use crate::tables::{Id, Refusal};

/// The most entries of one node on one network. Nearly every container needs only one.
const MAX_PARKED_ENTRIES: usize = 1024;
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
        let ids = parked_ids(engine_id);
        let keys = self.tables.networks().flat_map(|network| self.parked_keys(network.id, ids));
        let texts = keys.filter_map(|key| self.read_parked(&key)).flat_map(|parked| parked.rules).into_set();
        texts.iter().map(|text| text.parse().map_err(Refusal::Invalid)).collect()
    }

    /// Replaces a container's parked rules, on the networks that have some and on the one that it has `left`.
    pub fn park_rules(&mut self, now: Now, engine_id: &str, left: Option<Id>, rules: &[Rule]) {
        let ids = parked_ids(engine_id);
        for network in Vec::from_iter(self.tables.networks().map(|network| network.id)) {
            if left == Some(network) || !self.parked_keys(network, ids).is_empty() {
                self.write_parked(now, network, engine_id, rules);
            }
        }
    }

    /// Replaces the rules that are parked for a container on one network.
    pub(super) fn write_parked(&mut self, now: Now, network: Id, engine_id: &str, rules: &[Rule]) {
        let [mut id, last] = parked_ids(engine_id);
        let old_keys = self.parked_keys(network, [id, last]);
        let entries = split_into_entries(rules);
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
        let excess = oldest_first.len().saturating_sub(MAX_PARKED_ENTRIES);
        oldest_first.truncate(excess);
        self.delete_entries(now, oldest_first);
    }

    fn read_parked(&self, key: &EntryKey) -> Option<ParkedRules> {
        extensions::read(self.machine.replica().content::<Vec<u8>>(key)?)
    }

    /// Whether a new container on a network may turn out to have rules, once its engine tells its id and its service.
    pub fn rules_depend_on_engine(&self, network: &Id) -> bool {
        if !self.parked_keys(*network, [Id::FIRST, Id::LAST]).is_empty() {
            return true;
        }
        self.tables.rule_sets().any(|(subject, _)| match subject {
            Subject::Service(id) => self.tables.get_service(id).is_some_and(|service| service.is_on(network)),
            _ => false,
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

/// The rules as text, in as many entries as they need.
fn split_into_entries(rules: &[Rule]) -> Vec<ParkedRules> {
    let mut entries = Vec::<ParkedRules>::new();
    let mut room = 0;
    for text in rules.iter().map(Rule::to_string).into_set() {
        // With postcard's length prefix.
        let stored_len = text.len() + 2;
        if room < stored_len {
            entries.push(ParkedRules { rules: Vec::new() });
            room = PARKED_ENTRY_BYTES;
        }

        room -= stored_len;
        if let Some(entry) = entries.last_mut() {
            entry.rules.push(text);
        }
    }
    entries
}

fn parked_ids(engine_id: &str) -> [Id; 2] {
    ids_like(Id(Blake2s256::digest(engine_id).into()))
}
