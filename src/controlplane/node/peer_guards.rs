//! Tells the tables with which members frames are tagged or sealed, and the members what this host knows of that.

use std::collections::BTreeMap;
use std::sync::Arc;

use ipnet::IpNet;
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::peer_guard::{GuardMode, PeerGuard, TagLock};
use vxmesh_datapath::core::policy::LanSubnets;

use super::NodeState;
use crate::cluster::entry::NodeId;
use crate::cluster::extensions::UnderlayProfile;
use crate::cluster::protection::PathProtection;
use crate::compact::CollectBTree;

/// With these limits, a profile fits into an entry.
const MAX_LISTED_MEMBERS: usize = 200;
const MAX_LISTED_LANS: usize = 32;

impl NodeState {
    pub(super) fn apply_peer_guards(&mut self, now: Now) {
        let replica = self.machine.replica();
        let identity = replica.identity();
        let own_key = replica.x25519_key_of(&replica.me()).unwrap_or_default();
        self.tag_locks.retain(|id, (keys, _)| replica.x25519_key_of(id).is_some_and(|key| *keys == [own_key, key]));

        let mut guards = BTreeMap::new();
        for (id, protection) in self.machine.protections() {
            let mode = match protection {
                PathProtection::Nat => continue,
                _ if protection.is_sealed() => GuardMode::Sealed,
                _ if protection.is_tagged() => GuardMode::Tagged,
                _ => GuardMode::Standard,
            };
            let node = replica.node(&id).filter(|_| self.machine.holds_its_vtep(&id));
            let (Some(node), Some(key)) = (node, replica.x25519_key_of(&id)) else { continue };

            let new_lock = || ([own_key, key], Arc::new(TagLock::new(identity.pair_tag(key))));
            let (_, lock) = self.tag_locks.entry(id).or_insert_with(new_lock);
            let is_away = !self.machine.is_visible(now, &id);
            guards.insert(node.vtep, PeerGuard { mode, is_away, lock: lock.clone() });
        }
        self.stale |= self.tables.set_guards(guards);
    }

    /// Lets `policy check` judge other hosts' containers as those hosts do.
    pub(super) fn apply_remote_lans(&mut self) {
        let replica = self.machine.replica();
        let lan_of = |id| Some((replica.node(&id)?.vtep, LanSubnets(self.machine.underlay_profile_of(&id).lan)));
        self.tables.remote_lans = replica.others().filter_map(lan_of).filter(|(_, lan)| !lan.0.is_empty()).into_map();
    }

    /// The members from whose addresses too many wrong tags have come since this daemon's start.
    pub fn members_with_guessed_tags(&self) -> impl Iterator<Item = NodeId> {
        self.tag_locks.iter().filter(|(_, (_, lock))| lock.is_spent()).map(|(id, _)| *id)
    }

    /// This host's profile, given its own settings. See [`UnderlayProfile`] for those.
    pub fn underlay_profile(&self, link: Option<IpNet>, trusted: &[IpNet]) -> UnderlayProfile {
        let tags_guessed = self.members_with_guessed_tags().take(MAX_LISTED_MEMBERS).collect();
        let mut tags_blocked = self.machine.members_with_blocked_tags();
        tags_blocked.truncate(MAX_LISTED_MEMBERS);
        let lan = self.tables.lan().0.iter().copied().take(MAX_LISTED_LANS).collect();
        UnderlayProfile { link, trusted: trusted.to_vec(), tags_guessed, tags_blocked, lan }
    }
}
