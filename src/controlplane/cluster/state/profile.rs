//! What members say of themselves in their [`NodeProfile`].

use vxmesh_datapath::core::Now;

use super::ClusterState;
use crate::cluster::entry::NodeId;
use crate::cluster::extensions::{self, NodeProfile};

impl ClusterState {
    pub fn profile_of(&self, id: &NodeId) -> NodeProfile {
        self.local.profile_of(id)
    }

    /// Whether [`ClusterState::set_profile`] would write.
    pub fn is_profile_due(&self, profile: NodeProfile) -> bool {
        self.profile_of(&self.me()) != profile && self.may_describe_itself()
    }

    pub(super) fn may_describe_itself(&self) -> bool {
        self.local.takes_part && self.may_write()
    }

    pub(super) fn may_write(&self) -> bool {
        !self.local.store_failed && self.removed_by().is_none()
    }

    /// Tells the others of this node's profile, if that is new and may be written now.
    pub fn set_profile(&mut self, now: Now, profile: NodeProfile) {
        if self.is_profile_due(profile) {
            let body = if profile == NodeProfile::default() { None } else { Some(extensions::body(&profile)) };
            self.write(now, NodeProfile::key(self.me()), body);
        }
    }

    /// Whether a member is silent, and has said that this is usual. A hidden host misses its last relay all the same.
    pub fn is_excused(&self, id: &NodeId) -> bool {
        if *id == self.me() || self.is_up(id) || !self.profile_of(id).intermittent {
            return false;
        }
        let is_needed_as_relay = self.is_hidden(&self.me()) && !self.is_hidden(id) && self.is_cut_off();
        !is_needed_as_relay
    }

    /// The members for which [`ClusterState::is_excused`] holds.
    pub fn excused(&self) -> impl Iterator<Item = NodeId> {
        self.replica().others().filter(|id| self.is_excused(id))
    }
}
