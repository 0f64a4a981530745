//! Rules for extensions. The rules need only the keys, because this version may not know an extension's kind.

use std::ops::RangeInclusive;

use super::super::entry::{EntryKey, ExtensionKey, NodeId, Realm};
use super::Replica;
use crate::tables::Id;

/// The keys of all extensions that belong to a node, or to none.
pub(super) fn owned_by(owner: Option<NodeId>) -> RangeInclusive<EntryKey> {
    let first = ExtensionKey { owner, realm: Realm::Cluster, kind: 0, id: Id::FIRST };
    let last = ExtensionKey { owner, realm: Realm::Network(Id::LAST), kind: u16::MAX, id: Id::LAST };
    EntryKey::Extension(first)..=EntryKey::Extension(last)
}

impl Replica {
    /// Whether a key is an extension whose network is deleted. The node that deletes a network may not know
    /// the extension's kind, and so cannot delete the extension with it.
    pub(crate) fn is_orphan(&self, key: &EntryKey) -> bool {
        let EntryKey::Extension(ExtensionKey { realm: Realm::Network(network), .. }) = key else {
            return false;
        };
        self.is_deleted(&EntryKey::Network(*network))
    }

    /// Drops the extensions of a network that has just been deleted.
    pub(super) fn drop_orphans(&mut self, changed: &EntryKey) {
        let EntryKey::Network(network) = changed else { return };
        if self.get(changed).is_some() {
            return;
        }
        let of_network = self.network_extensions.range((*network, EntryKey::FIRST)..);
        let orphans: Vec<EntryKey> = of_network.take_while(|(of, _)| of == network).map(|(_, key)| *key).collect();
        for key in orphans {
            self.record_replaced(key);
            self.drop_entry(&key);
        }
    }

    /// Drops the extensions of all deleted networks.
    pub(super) fn drop_all_orphans(&mut self) {
        let all = self.network_extensions.iter().map(|(_, key)| *key);
        let orphans: Vec<EntryKey> = all.filter(|key| self.is_orphan(key)).collect();
        for key in &orphans {
            self.drop_entry(key);
        }
    }
}
