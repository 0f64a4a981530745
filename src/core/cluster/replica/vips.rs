//! Virtual IPs. A virtual IP stays when its node is removed.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::super::entry::{Body, Entry, Key, NodeId};
use super::Replica;
use crate::core::tables::Id;

impl Replica {
    /// All virtual IPs: the node that has given them, their network, their service.
    pub fn vips(&self) -> impl Iterator<Item = (NodeId, Id, Id, &BTreeSet<IpAddr>)> {
        let (first, last) = (NodeId([0; 32]), NodeId([0xff; 32]));
        let all = Key::Vips(first, Id::FIRST, Id::FIRST)..=Key::Vips(last, Id::LAST, Id::LAST);
        self.contents(all).filter_map(|(key, vips)| match key {
            Key::Vips(node, network, service) => Some((node, network, service, vips)),
            _ => None,
        })
    }

    /// Whether a key has virtual IPs of a removed node that are not used any more. The node cannot delete
    /// the entry itself.
    pub(super) fn is_unused(&self, key: &Key) -> bool {
        let Key::Vips(node, network, service) = *key else { return false };
        self.is_removed(&node) && (self.is_deleted(&Key::Network(network)) || self.is_deleted(&Key::Service(service)))
    }

    /// Whether an entry has a removed node's virtual IP that was given away again later. The node had deleted the
    /// entry before, and the deletion was lost with the node.
    pub(super) fn is_given_again(&self, entry: &Entry) -> bool {
        matches!(entry.key, Key::Vips(node, ..) if self.is_removed(&node))
            && self.entries.values().any(|later| gives_again(later, entry))
    }

    /// Drops virtual IPs of nodes that were just removed, if they are not used any more.
    pub(super) fn review_vips(&mut self, removed: &[NodeId]) {
        for node in removed {
            let all = Key::Vips(*node, Id::FIRST, Id::FIRST)..=Key::Vips(*node, Id::LAST, Id::LAST);
            self.left_vips.extend(self.entries.range(all).map(|(key, _)| *key));
        }
        self.drop_vips(|replica, entry| replica.is_unused(&entry.key) || replica.is_given_again(entry));
    }

    /// Drops removed nodes' virtual IPs that a new entry shows to be out of use.
    pub(super) fn follow_vips(&mut self, key: &Key) {
        match key {
            Key::Vips(node, ..) if self.is_removed(node) => {
                self.left_vips.insert(*key);
            }
            Key::Network(_) | Key::Service(_) => {
                self.drop_vips(|replica, entry| replica.is_unused(&entry.key));
            }
            Key::Endpoint(..) | Key::Vips(..) => {
                self.drop_vips(|replica, entry| replica.entry(key).is_some_and(|later| gives_again(later, entry)))
            }
            _ => {}
        }
    }

    fn drop_vips(&mut self, is_void: impl Fn(&Replica, &Entry) -> bool) {
        let left = self.left_vips.iter().filter_map(|key| self.entry(key));
        let void: Vec<Key> = left.filter(|e| is_void(self, e)).map(|e| e.key).collect();
        for key in void {
            self.note_replaced(key);
            self.drop_entry(&key);
        }
    }
}

/// Whether a later entry gives one of these virtual IPs to an endpoint or another service.
fn gives_again(later: &Entry, entry: &Entry) -> bool {
    let (Key::Vips(_, network, _), Some(Body::Vips(vips))) = (entry.key, &entry.body) else {
        return false;
    };
    if later.version <= entry.version {
        return false;
    }
    match (later.key, &later.body) {
        (Key::Endpoint(_, of, _), Some(Body::Endpoint(endpoint))) => {
            of == network && endpoint.addresses.iter().any(|ip| vips.contains(ip))
        }
        (Key::Vips(_, of, _), Some(Body::Vips(others))) => {
            of == network && later.key != entry.key && !vips.is_disjoint(others)
        }
        _ => false,
    }
}
