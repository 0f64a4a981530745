//! Tells the tables with which members frames are tagged or sealed, and the members what this host knows of that.

use std::collections::BTreeMap;
use std::sync::Arc;

use ipnet::IpNet;
use vxmesh_datapath::core::peer_guard::{PeerGuard, TagLock};

use super::NodeState;
use crate::cluster::entry::NodeId;
use crate::cluster::extensions::UnderlayProfile;
use crate::cluster::protection::PathProtection;

/// Two such lists fit into an entry.
const MAX_LISTED_MEMBERS: usize = 200;

/// The tag of each member that has needed one, by this node's X25519 key and the member's. Its count of wrong tags must
/// outlast each plan.
pub(super) type TagLocks = BTreeMap<NodeId, ([[u8; 32]; 2], Arc<TagLock>)>;

impl NodeState {
    pub(super) fn apply_peer_guards(&mut self) {
        let replica = self.machine.replica();
        let identity = replica.identity();
        let own_key = replica.x25519_key_of(&replica.me()).unwrap_or_default();
        self.tag_locks.retain(|id, (keys, _)| replica.x25519_key_of(id).is_some_and(|key| *keys == [own_key, key]));

        let mut guards = BTreeMap::new();
        for (id, protection) in self.machine.protections() {
            let needs_guard = protection.is_tagged() || protection.is_sealed() && protection != PathProtection::Nat;
            if !needs_guard || !self.machine.holds_its_vtep(&id) {
                continue;
            }
            let (Some(node), Some(key)) = (replica.node(&id), replica.x25519_key_of(&id)) else { continue };

            let new_lock = || ([own_key, key], Arc::new(TagLock::new(identity.pair_tag(key))));
            let (_, lock) = self.tag_locks.entry(id).or_insert_with(new_lock);
            guards.insert(node.vtep, PeerGuard { seals_all: protection.is_sealed(), lock: lock.clone() });
        }
        self.stale |= self.tables.set_guards(guards);
    }

    /// This host's profile, given its own settings. See [`UnderlayProfile`] for those.
    pub fn underlay_profile(&self, link: Option<IpNet>, trusted: &[IpNet]) -> UnderlayProfile {
        let spent = self.tag_locks.iter().filter(|(_, (_, lock))| lock.is_spent());
        let tags_guessed = spent.map(|(id, _)| *id).take(MAX_LISTED_MEMBERS).collect();
        let mut tags_blocked = self.machine.members_with_blocked_tags();
        tags_blocked.truncate(MAX_LISTED_MEMBERS);
        UnderlayProfile { link, trusted: trusted.to_vec(), tags_guessed, tags_blocked }
    }
}
