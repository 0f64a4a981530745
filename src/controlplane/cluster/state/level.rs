//! Rolling upgrades. The cluster's *level* is the lowest release among its members. An earlier release cannot decode
//! what a later one adds, so extensions wait until the last member is upgraded.

use std::collections::BTreeSet;

use vxmesh_datapath::core::release::Release;

use super::ClusterState;
use crate::cluster::entry::{EntryBody, EntryKey, NodeBody, NodeId};
use crate::cluster::replica::HistoryFloor;
use crate::compact::CollectBTree;

impl ClusterState {
    /// Returns the release that a member runs. A member whose description has not arrived counts as one of
    /// the first release.
    pub fn release_of(&self, id: &NodeId) -> Release {
        self.local.replica.node(id).map_or(Release::FIRST, |node| Release::of(&node.program))
    }

    /// The lowest release among all members, also those that are away. The level does not fall below what the
    /// tables need.
    pub fn level(&self) -> Release {
        let lowest = self.local.replica.members().map(|id| self.release_of(&id)).min();
        let needed = match self.local.replica.has_extensions() {
            true if self.local.replica.get(&HistoryFloor::KEY).is_some() => Release::WITH_HISTORY_FLOOR,
            true => Release::WITH_EXTENSIONS,
            false => Release::FIRST,
        };
        let level = lowest.unwrap_or(Release::FIRST).max(needed);

        // Only a downgrade gets a member below this.
        if level < Release::WITH_HIDDEN_HOSTS && self.local.replica.members().any(|id| self.is_hidden(&id)) {
            return Release::WITH_HIDDEN_HOSTS;
        }
        level
    }

    /// Fails if another member could not reach a hidden host.
    pub fn check_level_for_hidden_host(&self) -> Result<(), String> {
        let described = self.local.replica.others().filter(|id| self.local.replica.node(id).is_some());
        let old: BTreeSet<NodeId> = described.filter(|id| self.release_of(id) < Release::WITH_HIDDEN_HOSTS).into_set();
        if old.is_empty() {
            return Ok(());
        }
        Err(format!(
            "--behind-nat needs vxmesh {} or later on all members: upgrade {}",
            Release::WITH_HIDDEN_HOSTS,
            self.local.names_of(&old)
        ))
    }

    /// The members that run an earlier release than this node.
    pub fn older(&self) -> impl Iterator<Item = NodeId> {
        let own = self.release_of(&self.me());
        self.local.replica.members().filter(move |id| self.release_of(id) < own)
    }

    /// The members that cannot read the tables, since others have written later forms of entries already.
    pub fn too_old(&self) -> impl Iterator<Item = NodeId> {
        let level = self.level();
        let described = self.local.replica.members().filter(|id| self.local.replica.node(id).is_some());
        described.filter(move |id| self.release_of(id) < level)
    }

    /// Fails if a newcomer runs an earlier release than all members.
    pub(super) fn check_release(&self, newcomer: &NodeBody) -> Result<(), String> {
        let level = self.level();
        let theirs = Release::of(&newcomer.program);
        if theirs >= level {
            return Ok(());
        }
        Err(format!(
            "this host runs vxmesh {theirs}, but all hosts in the cluster run {level} or later: install {level} here"
        ))
    }

    /// Writes an extension once all members can read it. `None` deletes the extension. The wait ends with the
    /// process, so a node writes its extensions again at each start.
    pub(super) fn write_extension(&mut self, key: EntryKey, body: Option<EntryBody>) {
        self.held_back.insert(key, body);
        self.write_held_back();
    }

    /// Writes the extensions that were held back, if the members or their releases have changed.
    pub(super) fn review_level(&mut self, changed: &BTreeSet<EntryKey>) {
        if changed.iter().any(|key| matches!(key, EntryKey::Member(_) | EntryKey::Node(_) | EntryKey::Decision(_))) {
            self.write_held_back();
        }
    }

    fn write_held_back(&mut self) {
        if !self.held_back.is_empty() && self.level() >= Release::WITH_EXTENSIONS {
            for (key, body) in std::mem::take(&mut self.held_back) {
                self.local.replica.write(key, body);
            }
        }
    }
}
