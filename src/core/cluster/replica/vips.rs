//! Virtual IPs. A virtual IP stays when its node is removed.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::super::entry::{EntryBody, EntryKey, NodeId, SignedEntry};
use super::Replica;
use crate::core::tables::Id;

impl Replica {
    /// All virtual IPs: the node that has given them, their network, their service.
    pub fn vips(&self) -> impl Iterator<Item = (NodeId, Id, Id, &BTreeSet<IpAddr>)> {
        let (first, last) = (NodeId([0; 32]), NodeId([0xff; 32]));
        let all = EntryKey::Vips(first, Id::FIRST, Id::FIRST)..=EntryKey::Vips(last, Id::LAST, Id::LAST);
        self.contents(all).filter_map(|(key, vips)| match key {
            EntryKey::Vips(node, network, service) => Some((node, network, service, vips)),
            _ => None,
        })
    }

    /// Whether a key has virtual IPs of a removed node that are not used any more. The node cannot delete
    /// the entry itself.
    pub(super) fn is_unused(&self, key: &EntryKey) -> bool {
        let EntryKey::Vips(node, network, service) = *key else { return false };
        self.is_removed(&node)
            && (self.is_deleted(&EntryKey::Network(network)) || self.is_deleted(&EntryKey::Service(service)))
    }

    /// Whether an entry has a removed node's virtual IP that was given away again later. The node had deleted the
    /// entry before, and the deletion was lost with the node.
    pub(super) fn is_given_again(&self, entry: &SignedEntry) -> bool {
        matches!(entry.key, EntryKey::Vips(node, ..) if self.is_removed(&node))
            && self.entries.values().any(|later| gives_again(later, entry))
    }

    /// Drops virtual IPs of nodes that were just removed, if they are not used any more.
    pub(super) fn review_vips(&mut self, removed: &[NodeId]) {
        for node in removed {
            let all = EntryKey::Vips(*node, Id::FIRST, Id::FIRST)..=EntryKey::Vips(*node, Id::LAST, Id::LAST);
            self.left_vips.extend(self.entries.range(all).map(|(key, _)| *key));
        }
        self.drop_vips(|replica, entry| replica.is_unused(&entry.key) || replica.is_given_again(entry));
    }

    /// Drops removed nodes' virtual IPs that a new entry shows to be out of use.
    pub(super) fn follow_vips(&mut self, key: &EntryKey) {
        match key {
            EntryKey::Vips(node, ..) if self.is_removed(node) => {
                self.left_vips.insert(*key);
            }
            EntryKey::Network(_) | EntryKey::Service(_) => {
                self.drop_vips(|replica, entry| replica.is_unused(&entry.key));
            }
            EntryKey::Endpoint(..) | EntryKey::Vips(..) => {
                self.drop_vips(|replica, entry| replica.entry(key).is_some_and(|later| gives_again(later, entry)))
            }
            _ => {}
        }
    }

    fn drop_vips(&mut self, is_void: impl Fn(&Replica, &SignedEntry) -> bool) {
        let left = self.left_vips.iter().filter_map(|key| self.entry(key));
        let void: Vec<EntryKey> = left.filter(|e| is_void(self, e)).map(|e| e.key).collect();
        for key in void {
            self.note_replaced(key);
            self.drop_entry(&key);
        }
    }
}

/// Whether a later entry gives one of these virtual IPs to an endpoint or another service.
fn gives_again(later: &SignedEntry, entry: &SignedEntry) -> bool {
    let (EntryKey::Vips(_, network, _), Some(EntryBody::Vips(vips))) = (entry.key, &entry.body) else {
        return false;
    };
    if later.version <= entry.version {
        return false;
    }
    match (later.key, &later.body) {
        (EntryKey::Endpoint(_, of, _), Some(EntryBody::Endpoint(endpoint))) => {
            of == network && endpoint.addresses.iter().any(|ip| vips.contains(ip))
        }
        (EntryKey::Vips(_, of, _), Some(EntryBody::Vips(others))) => {
            of == network && later.key != entry.key && !vips.is_disjoint(others)
        }
        _ => false,
    }
}
