//! Tells the tables with which members frames are tagged or sealed, and the members what this host knows of that.

use std::collections::BTreeMap;
use std::sync::Arc;

use ipnet::IpNet;
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::peer_guard::{GuardMode, PeerGuard, TagLock};
use vxmesh_datapath::core::policy::LanSubnets;

use super::{MemberTag, NodeState};
use crate::cluster::entry::NodeId;
use crate::cluster::extensions::UnderlayProfile;
use crate::cluster::protection::PathProtection;

/// With these limits, a profile fits into an entry.
const MAX_LISTED_MEMBERS: usize = 200;
const MAX_LISTED_LANS: usize = 32;

impl NodeState {
    pub(super) fn apply_peer_guards(&mut self, now: Now) {
        let replica = self.machine.replica();
        let identity = replica.identity();
        let own_key = replica.x25519_key_of(&replica.me()).unwrap_or_default();
        self.pair_tags.retain(|id, tag| tag.own_key == own_key && replica.x25519_key_of(id) == Some(tag.member_key));

        let mut guards = BTreeMap::new();
        for (id, protection) in self.machine.protections() {
            let mode = match protection {
                PathProtection::Nat => continue,
                _ if protection.is_sealed() => GuardMode::Sealed,
                _ if protection.is_tagged() => GuardMode::Tagged,
                _ => GuardMode::Standard,
            };
            let Some(node) = replica.node(&id).filter(|_| self.machine.holds_its_vtep(&id)) else { continue };
            let Some(member_key) = replica.x25519_key_of(&id) else { continue };

            let tag = self.pair_tags.entry(id).or_insert_with(|| {
                let lock = Arc::new(TagLock::new(identity.pair_tag(member_key)));
                MemberTag { own_key, member_key, lock }
            });
            let is_away = !self.machine.is_visible(now, &id);
            guards.insert(node.vtep, PeerGuard { mode, is_away, lock: tag.lock.clone() });
        }
        self.stale |= self.tables.set_guards(guards);
    }

    /// Lets `policy check` judge other hosts' containers as those hosts do.
    pub(super) fn apply_remote_lans(&mut self) {
        let replica = self.machine.replica();
        self.tables.remote_lans.clear();
        for id in replica.others() {
            let lan = self.machine.underlay_profile_of(&id).lan;
            if let Some(node) = replica.node(&id).filter(|_| !lan.is_empty()) {
                self.tables.remote_lans.insert(node.vtep, LanSubnets(lan));
            }
        }
    }

    /// The members from whose addresses too many wrong tags have come since this daemon's start.
    pub fn members_with_guessed_tags(&self) -> impl Iterator<Item = NodeId> {
        self.pair_tags.iter().filter(|(_, tag)| tag.lock.is_spent()).map(|(id, _)| *id)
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
