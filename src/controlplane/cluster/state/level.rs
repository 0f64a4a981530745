//! Mixed versions. The cluster's *level* is the lowest release among its members, and a feature that all members must
//! obey waits for it.
//!
//! Releases before [`Release::OLDEST_SUPPORTED`] get no consideration, and do not lower the level. A node still starts
//! and gossips beside such a member: a stored description cannot tell an old host from an upgraded one that is still
//! off.

use std::collections::BTreeSet;

use vxmesh_datapath::core::release::Release;

use super::ClusterState;
use crate::cluster::entry::{NodeBody, NodeId};
use crate::compact::CollectBTree;

impl ClusterState {
    /// Returns the release that a member has last announced. A member whose description has not arrived counts as one
    /// of the oldest supported release.
    pub fn release_of(&self, id: &NodeId) -> Release {
        // This node's entry is that of its previous run until clone detection lets it take part.
        let node = if *id == self.me() { Some(self.own()) } else { self.local.replica.node(id) };
        node.map_or(Release::OLDEST_SUPPORTED, |node| Release::of(&node.program))
    }

    /// The lowest release among all members, also those that are away, but at least the oldest supported one.
    pub fn level(&self) -> Release {
        let lowest = self.local.replica.members().map(|id| self.release_of(&id)).min();
        lowest.unwrap_or(Release::OLDEST_SUPPORTED).max(Release::OLDEST_SUPPORTED)
    }

    /// The members that run an earlier release than this node.
    pub fn older(&self) -> impl Iterator<Item = NodeId> {
        let own = self.release_of(&self.me());
        self.local.replica.members().filter(move |id| self.release_of(id) < own)
    }

    /// The members that have last announced an unsupported release. One that is not up may have been upgraded since.
    pub fn too_old(&self) -> impl Iterator<Item = NodeId> {
        self.local.replica.members().filter(|id| self.release_of(id) < Release::OLDEST_SUPPORTED)
    }

    /// Fails while a member of an unsupported release is up, since it might not enforce a new rule. An absent one does
    /// not count: after an upgrade with all daemons stopped, a host that stays off would block rules on all others.
    pub(crate) fn check_members_enforce_rules(&self) -> Result<(), String> {
        let running: BTreeSet<NodeId> = self.too_old().filter(|id| self.local.is_up(id)).into_set();
        if running.is_empty() {
            return Ok(());
        }
        Err(format!(
            "new rules need vxmesh {} or later on all running hosts: upgrade {} first",
            Release::OLDEST_SUPPORTED,
            self.local.names_of(&running)
        ))
    }

    /// Fails if a newcomer's release is below the level.
    pub(super) fn check_release(&self, newcomer: &NodeBody) -> Result<(), String> {
        let level = self.level();
        let theirs = Release::of(&newcomer.program);
        if theirs >= level {
            return Ok(());
        }
        Err(format!("this host runs vxmesh {theirs}, but the cluster needs {level} or later: install {level} here"))
    }
}
