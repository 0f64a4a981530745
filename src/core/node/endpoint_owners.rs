//! Conflict resolution between entries that name the same endpoint id.
//!
//! An endpoint's key includes its node and network, so any member can write an entry with the id of another node's
//! endpoint. The entry that this host has seen first wins for as long as it lives. Versions cannot decide this
//! alone: an entry gets a higher one with each health change, and its author chooses it. The order is therefore
//! stored.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::core::cluster::entry::{EntryKey, NodeId};
use crate::core::cluster::replica::Replica;
use crate::core::tables::Id;

/// The rest of an endpoint's key. Stored as JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointOwner {
    /// The node that has written the entry.
    pub node: NodeId,
    /// The network that the entry names.
    pub network: Id,
}

impl EndpointOwner {
    /// The key of this owner's entry for an endpoint.
    pub fn key(self, id: Id) -> EntryKey {
        EntryKey::Endpoint(self.node, self.network, id)
    }
}

/// The live entries of each endpoint id, in the order of their arrival.
#[derive(Debug, Default)]
pub struct EndpointOwners(BTreeMap<Id, Vec<EndpointOwner>>);

impl EndpointOwners {
    /// Takes the stored results of [`EndpointOwners::duplicates`]. Call this before the tables are filled.
    pub fn restore(&mut self, stored: impl IntoIterator<Item = (Id, Vec<EndpointOwner>)>) {
        self.0.extend(stored);
    }

    /// The owners of an id, the winner first.
    pub fn of(&self, id: &Id) -> &[EndpointOwner] {
        self.0.get(id).map_or(&[], Vec::as_slice)
    }

    /// The ids that several entries name.
    pub fn duplicates(&self) -> impl Iterator<Item = (Id, &[EndpointOwner])> {
        let several = self.0.iter().filter(|(_, owners)| owners.len() > 1);
        several.map(|(id, owners)| (*id, owners.as_slice()))
    }

    /// The keys of all known entries.
    pub(super) fn keys(&self) -> impl Iterator<Item = EntryKey> {
        self.0.iter().flat_map(|(id, owners)| owners.iter().map(|owner| owner.key(*id)))
    }

    /// Applies changed entries. Returns the ids whose stored order is outdated.
    pub(super) fn update(&mut self, replica: &Replica, changed: &BTreeSet<EntryKey>) -> BTreeSet<Id> {
        let mut endpoints: Vec<&EntryKey> =
            changed.iter().filter(|key| matches!(key, EntryKey::Endpoint(..))).collect();
        // Of entries that arrive together, as at a join, the one with the lower version is most likely the older.
        endpoints.sort_by_cached_key(|key| replica.entry(key).map(|entry| entry.version));
        let mut outdated = BTreeSet::new();
        for key in endpoints {
            let EntryKey::Endpoint(node, network, id) = *key else { continue };
            let (owner, owners) = (EndpointOwner { node, network }, self.0.entry(id).or_default());
            let before = owners.len();
            if replica.get(key).is_none() {
                owners.retain(|other| *other != owner);
            } else if !owners.contains(&owner) {
                // Nearly all ids have one owner, and `push` alone would allocate capacity for four.
                owners.reserve_exact(1);
                owners.push(owner);
            }
            if owners.len() != before && owners.len().max(before) > 1 {
                outdated.insert(id);
            }
            if owners.is_empty() {
                self.0.remove(&id);
            }
        }
        outdated
    }
}
