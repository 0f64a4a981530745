//! Tells the failure detector about new and removed members, and contacts lost members.
//!
//! A node that was removed while it was away learns of the removal when it comes back.

use std::collections::BTreeSet;
use std::time::Duration;

use vxmesh_datapath::core::Now;

use super::seats::CLUSTER_SETUP_PERIOD;
use super::{CallPurpose, ClusterOutput, ClusterState, GossipPacket, ProbeDirection};
use crate::cluster::entry::{EntryKey, NodeId};
use crate::cluster::membership::{SwimOutput, SwimPeer};
use crate::cluster::rpc::RpcRequest;
use crate::cluster::voting::RemovalReason;
use crate::compact::CollectBTree;

/// How long a member that has gone down counts as one that may come back at once.
const RECENTLY_DOWN_WINDOW: Duration = Duration::from_secs(30);

impl ClusterState {
    /// Handles changed entries. A node's admission and its address are two entries, which arrive in any
    /// order. This node contacts a new member as soon as it has both.
    pub(super) fn members_changed(&mut self, now: Now, changed: &BTreeSet<EntryKey>) {
        let mut to_contact = BTreeSet::new();
        for key in changed {
            if let EntryKey::Node(id) = key {
                to_contact.insert(*id);
            }
        }
        if changed.iter().any(|key| matches!(key, EntryKey::Member(_) | EntryKey::Decision(_))) {
            to_contact.extend(self.review_members(now));
        }

        for id in to_contact {
            self.look_for(now, id);
        }
    }

    /// Brings the failure detector and the record of the voters (`seats`) in line with the members that the entries
    /// name. Returns the new members. If this node was removed itself, it goes on alone.
    fn review_members(&mut self, now: Now) -> Vec<NodeId> {
        if self.removed_by().is_some() {
            self.stand_alone(now);
            return Vec::new();
        }

        // Drop what this node has observed of former members, such as their downtimes and replay windows.
        let members: BTreeSet<NodeId> = self.local.replica.members().into_set();
        self.forget_all_but(&members);
        self.seats.update(&self.local, now);

        // A new member must pass a probation before it can become a voter, except while the cluster is being set up.
        // That period begins with the second member. Until then, its end is `Now::MAX`.
        if self.seats.setup_end == Now::MAX && members.len() > 1 {
            self.seats.setup_end = now + CLUSTER_SETUP_PERIOD;
        }

        // Add new members to the failure detector, and take former ones out. `admitted` has those that it knows.
        let mut new_members = Vec::new();
        for &id in &members {
            if id != self.me() && !self.local.admitted.contains_key(&id) {
                self.local.membership.admit(id);
                self.local.admitted.insert(id, now);
                new_members.push(id);
            }
        }
        for (id, _) in self.local.admitted.extract_if(.., |id, _| !members.contains(id)) {
            self.local.round_trips.forget(&id);
            self.local.membership.forget(now, id);
        }

        // Tell the caller to check again which nodes are up, and so whose endpoints belong in the tables.
        self.local.outputs.push_back(ClusterOutput::Visible);
        new_members
    }

    /// Drops what this node has observed of nodes that are no members any more.
    fn forget_all_but(&mut self, members: &BTreeSet<NodeId>) {
        self.local.down.retain(|id, _| members.contains(id));
        self.unanswered_seeks.retain(|id, _| members.contains(id));
        self.differing.retain(|id, _| members.contains(id));
        self.disowners.retain(|id| members.contains(id));
        self.tcp_fallbacks.retain(|id| members.contains(id));
        self.opener.retain(|id| members.contains(id));
    }

    /// Members with this host's VTEP address that are up, or were up a moment ago. Hosts with the same
    /// address receive each other's answers.
    pub fn same_address(&self, now: Now) -> Vec<NodeId> {
        let mut claimants = Vec::new();
        for (id, holder) in &self.probes.claims {
            let was_just_up = self.down_since(id).is_some_and(|at| now.saturating_sub(at) < RECENTLY_DOWN_WINDOW);
            if *holder == self.me() && (self.is_up(id) || was_just_up) {
                claimants.push(*id);
            }
        }
        claimants
    }

    /// Contacts all members that are not up.
    pub(super) fn look_for_all(&mut self, now: Now) {
        let all: Vec<NodeId> = self.local.admitted.keys().copied().collect();
        for id in all {
            self.look_for(now, id);
        }
    }

    /// Contacts a member that is not up, if its address is known.
    fn look_for(&mut self, now: Now, id: NodeId) {
        let lost = self.local.admitted.contains_key(&id) && !self.is_up(&id);
        if let Some(node) = self.local.replica.node(&id).filter(|_| lost) {
            let peer = SwimPeer { id, control: node.control, generation: 0 };
            self.local.membership.announce(now, peer);
            // The address may be a new one.
            self.unanswered_seeks.remove(&id);
        }
    }

    /// Carries out what the failure detector has asked for, and reacts to members that have come up or gone down.
    pub(super) fn apply_failure_detector_outputs(&mut self, now: Now) {
        while let Some(output) = self.local.membership.output() {
            match output {
                SwimOutput::Datagram { to, bytes } => self.send_swim_datagram(now, &to, bytes),
                SwimOutput::Stream { to } => self.probe_over_tcp(now, to.id),
                SwimOutput::RoundTrip { to, time } => self.local.record_round_trip(now, to, time),
                SwimOutput::Up(peer) => self.on_member_up(now, peer.id),
                SwimOutput::Down(peer) => self.on_member_down(now, peer.id),
            }
        }
    }

    fn send_swim_datagram(&mut self, now: Now, to: &SwimPeer, bytes: Vec<u8>) {
        if self.local.idle.is_known_alive(now, &to.id) && self.local.membership.waive_probe(now, &bytes) {
            return;
        }
        self.local.send(to.control, &GossipPacket::Swim(bytes));
        if !self.is_up(&to.id) {
            self.sync_with_lost_member(now, to.id);
        }
    }

    fn probe_over_tcp(&mut self, now: Now, id: NodeId) {
        // The member may only be far away, and SWIM does not time late answers.
        self.probes.ping(&mut self.local, now, &id, ProbeDirection::Control, 0);
        if !self.local.call(id, CallPurpose::Probe, RpcRequest::Ping) {
            self.local.membership.reached(now, id, false);
        }
    }

    fn on_member_up(&mut self, now: Now, id: NodeId) {
        self.local.down.remove(&id);
        self.unanswered_seeks.remove(&id);
        self.probes.member_up(&mut self.local, now, id);
        if self.is_among_first_to_sync() {
            self.sync_soon(now, id);
        }
        self.report_visible();
    }

    fn on_member_down(&mut self, now: Now, id: NodeId) {
        self.local.down.insert(id, now);
        self.expect_silence(now);
        self.report_visible();
    }

    /// One datagram can bring dozens of members up, and the caller reviews all nodes for each output.
    fn report_visible(&mut self) {
        self.may_be_unbalanced = true;
        if !self.local.outputs.contains(&ClusterOutput::Visible) {
            self.local.outputs.push_back(ClusterOutput::Visible);
        }
    }

    /// The node with this X25519 public key: a member, or else a removed node.
    pub fn peer_by_x25519_key(&self, exchange: &[u8; 32]) -> Option<NodeId> {
        // Nearly all members have the key of their admission, which spares a search for each of the others.
        let likely = self.local.replica.admitted().filter(|(_, key)| key == exchange).map(|(id, _)| id);
        let mut members = likely.chain(self.local.replica.members());
        let member = members.find(|id| self.local.replica.x25519_key_of(id).as_ref() == Some(exchange));
        let mut admitted = self.local.replica.admitted();
        member.or_else(|| admitted.find(|(_, key)| key == exchange).map(|(id, _)| id))
    }

    /// A member that says without proof that this node was removed, while no other member answers. After
    /// [`ClusterState::recover`], there is no proof, because the lost voters have not agreed.
    pub fn disowned_by(&self) -> Option<NodeId> {
        self.disowners().next().filter(|_| self.removed_by().is_none() && self.up().is_empty())
    }

    /// Members that are down for this node, and say that it was removed. Hosts that were removed together still answer
    /// each other, and may be the majority of the old voters.
    pub fn disowners(&self) -> impl Iterator<Item = NodeId> {
        self.disowners.iter().copied().filter(|id| self.local.replica.is_member(id) && !self.is_up(id))
    }

    /// Handles this node's own removal: forgets all members, and hides their endpoints. Datagrams that still
    /// wait are not sent.
    fn stand_alone(&mut self, now: Now) {
        let is_new = !self.local.admitted.is_empty();
        let reason = self.local.replica.own_removal().map(|change| change.reason);
        if is_new && reason == Some(RemovalReason::Absent) {
            self.local.outputs.push_back(ClusterOutput::Forgotten);
        }
        for id in std::mem::take(&mut self.local.admitted).into_keys() {
            self.local.membership.forget(now, id);
            // Members that were never up since this node's start count as down, too.
            self.local.down.entry(id).or_insert(now);
        }
        self.apply_failure_detector_outputs(now);
        self.local.outputs.push_back(ClusterOutput::Visible);
    }
}
