//! Propagates changed entries to the other parts of the state machine, and rolls back writes.
//!
//! A node gossips its own entries once they are on its disk. A change that the disk refuses is undone.

use std::collections::BTreeSet;
use std::time::Duration;

use vxmesh_datapath::core::Now;

use super::{ClusterState, upkeep};
use crate::cluster::entry::{EntryBody, EntryKey, EntryVersion, NodeId, SignedEntry};
use crate::cluster::extensions::NodeProfile;
use crate::cluster::replica::ReplacedEntries;
use crate::cluster::rpc::RpcResponse;

/// The minimum gap between gossip rounds that new entries trigger. memberlist has no such trigger: new entries wait for
/// its next periodic round.
pub(super) const MIN_GOSSIP_GAP: Duration = Duration::from_millis(5);

impl ClusterState {
    /// Writes and gossips an entry. `None` writes a tombstone.
    pub fn write(&mut self, now: Now, key: EntryKey, body: Option<EntryBody>) {
        self.local.replica.write(key, body);
        self.after_changes(now);
    }

    /// Merges entries that another node has sent.
    pub(super) fn learn(&mut self, now: Now, from: NodeId, entries: Vec<SignedEntry>) {
        self.local.replica.accept(from, entries);
        self.after_changes(now);
    }

    /// Merges the entries of a response to the daemon's request, such as that of `ClusterState::request_range`.
    pub fn merge_entries(&mut self, now: Now, from: NodeId, response: RpcResponse) -> Result<(), String> {
        match response {
            RpcResponse::Entries(entries) => self.learn(now, from, entries),
            RpcResponse::Removed(entries) => {
                self.learn(now, from, entries);
                return Err("this host was removed from the cluster".into());
            }
            RpcResponse::Refused(why) => return Err(why),
            _ => {}
        }
        Ok(())
    }

    /// Tells each part of the state machine which entries have changed, and queues their keys for the tables. A part
    /// may react by writing further entries, so this loops until nothing changes.
    pub(super) fn after_changes(&mut self, now: Now) {
        loop {
            let changed = self.local.replica.take_changes();
            if changed.is_empty() {
                return;
            }

            self.local.idle.on_change(now);
            self.members_changed(now, &changed);
            self.reclaim.entries_changed(&changed);
            self.local.replica.forget_history(&changed);

            // Note whether free VNIs, subnets or addresses may have to be redistributed among the members.
            self.may_be_unbalanced |= changed.iter().any(|key| {
                matches!(key, EntryKey::Node(_) | EntryKey::Network(_) | EntryKey::OwnedRanges(..))
                    || NodeProfile::is_key(key)
            });
            if changed.iter().any(|key| matches!(key, EntryKey::Secret(_))) {
                self.local.keys.learn(&self.local.replica, now);
            }
            self.paths_changed(now, &changed);
            self.clone_detector.entries_changed(&mut self.local, now, &changed);

            if changed.iter().any(|key| self.local.replica.awaits_gossip(key)) {
                // Users may run the next command on another host, so new entries are gossiped at once, also
                // those of other nodes. Older entries, and those that do not fit, wait for the next round.
                self.gossip_soon(now);
            }
            self.changes.extend(&changed);

            // Take the ranges that peers have handed to this node, and release those of deleted networks.
            upkeep::reconcile_ranges(&mut self.local.replica, &changed);
        }
    }

    fn gossip_soon(&mut self, now: Now) {
        self.next_gossip = self.next_gossip.min(now.max(self.last_gossip + MIN_GOSSIP_GAP));
    }

    /// Returns the keys that have changed since the last call. Store their entries before any
    /// call, result of a removal or response is sent. Gossip may be sent earlier if the caller
    /// reports to [`ClusterState::stored`] what is on the disk.
    pub fn take_changes(&mut self) -> BTreeSet<EntryKey> {
        std::mem::take(&mut self.changes)
    }

    /// Whether the next [`ClusterState::take_changes`] will return this key.
    pub fn has_changed(&self, key: &EntryKey) -> bool {
        self.changes.contains(key)
    }

    /// Reports that this node's entries up to a version ([`Replica::newest`]) are on the disk. The node
    /// gossips them at once, and keeps later ones back. Before the first call, no entries are kept back.
    ///
    /// [`Replica::newest`]: crate::cluster::replica::Replica::newest
    pub fn stored(&mut self, now: Now, version: EntryVersion) {
        self.local.replica.set_stored(version);
        self.gossip_soon(now);
    }

    /// Begins a change that can be undone. [`ClusterState::take_replaced`] ends it.
    pub(crate) fn begin_undo(&mut self) {
        self.local.replica.begin_undo();
    }

    /// Ends the change. Returns the entries that it has replaced, for [`ClusterState::put_back`].
    pub(crate) fn take_replaced(&mut self) -> ReplacedEntries {
        self.local.replica.take_replaced()
    }

    /// Undoes a change that was not gossiped.
    pub fn put_back(&mut self, now: Now, replaced: ReplacedEntries) {
        self.local.replica.put_back(replaced);
        self.after_changes(now);
    }
}
