//! What members say in their [`UnderlayProfile`], and the protection of frames that follows from it.

use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::release::Release;

use super::{ClusterContext, ClusterState};
use crate::cluster::entry::NodeId;
use crate::cluster::extensions::{self, UnderlayProfile};
use crate::cluster::protection::{PathEnd, PathProtection};

impl ClusterContext {
    fn underlay_profile_of(&self, id: &NodeId) -> UnderlayProfile {
        let bytes: Option<&Vec<u8>> = self.replica.content(&UnderlayProfile::key(*id));
        bytes.and_then(|bytes| extensions::read(bytes)).unwrap_or_default()
    }

    /// Also for this node, its entry counts, and not the running program. After an upgrade, the others go on in the old
    /// way until they have the new entry.
    fn path_end(&self, id: NodeId) -> Option<PathEnd> {
        let node = self.replica.node(&id)?;
        Some(PathEnd {
            id,
            vtep: node.vtep,
            release: Release::of(&node.program),
            profile: self.underlay_profile_of(&id),
        })
    }

    /// The protection between this node and each of `members`, if that is another one, and its description is known.
    pub(super) fn protections(&self, members: impl Iterator<Item = NodeId>) -> Vec<(NodeId, PathProtection)> {
        let Some(own) = self.path_end(self.me()) else { return Vec::new() };
        let others = members.filter(|id| *id != own.id).filter_map(|id| self.path_end(id));
        others.map(|other| (other.id, PathProtection::between(&own, &other))).collect()
    }
}

impl ClusterState {
    pub fn underlay_profile_of(&self, id: &NodeId) -> UnderlayProfile {
        self.local.underlay_profile_of(id)
    }

    /// Whether [`ClusterState::set_underlay_profile`] would write.
    ///
    /// The profile belongs with the node's entry, and a restarted host writes that before clone detection lets it take
    /// part. Neither entry leaves the host until then.
    pub fn is_underlay_profile_due(&self, profile: &UnderlayProfile) -> bool {
        let is_described = self.replica().node(&self.me()).is_some_and(|node| node.start == self.local.own.start);
        let may_write = (self.local.takes_part || is_described) && self.may_write();
        may_write && self.underlay_profile_of(&self.me()) != *profile
    }

    /// Tells the others of this node's profile, if that is new and may be written now.
    pub fn set_underlay_profile(&mut self, now: Now, profile: &UnderlayProfile) {
        if self.is_underlay_profile_due(profile) {
            let body = if *profile == UnderlayProfile::default() { None } else { Some(extensions::body(profile)) };
            self.write(now, UnderlayProfile::key(self.me()), body);
        }
    }

    /// The protection of the frames between this node and each other member whose description has arrived.
    pub fn protections(&self) -> Vec<(NodeId, PathProtection)> {
        self.local.protections(self.replica().others())
    }

    pub fn protection_to(&self, id: &NodeId) -> Option<PathProtection> {
        self.local.protections([*id].into_iter()).pop().map(|(_, protection)| protection)
    }

    /// The members that this node's tagged frames do not reach. Without a new result, the announced one stands, so a
    /// restart loses no frames.
    pub(crate) fn members_with_blocked_tags(&self) -> Vec<NodeId> {
        let announced = self.underlay_profile_of(&self.me()).tags_blocked;
        let is_blocked = |id: &NodeId| self.probes.are_tags_blocked(id).unwrap_or_else(|| announced.contains(id));
        self.replica().others().filter(is_blocked).collect()
    }
}
