//! The members of the cluster: nodes that a member has admitted, and that no decision has removed.

use std::collections::BTreeSet;

use super::super::entry::{EntryKey, IpamResource, MemberBody, NodeId, SignedEntry};
use super::super::owned::OwnedRanges;
use super::super::voting::QuorumDecision;
use super::Replica;

impl Replica {
    /// Whether a node belongs to the cluster.
    pub fn is_member(&self, id: &NodeId) -> bool {
        self.entries.contains_key(&EntryKey::Member(*id)) && !self.is_removed(id)
    }

    /// Whether a decision has removed a node, which is for good. Nodes below the floor of the history are unknown.
    pub(crate) fn is_removed(&self, id: &NodeId) -> bool {
        self.removed.contains(id)
    }

    /// Returns a node, the member that has admitted the node, the admitter of that member, and so on.
    pub fn admission(&self, id: NodeId) -> impl Iterator<Item = NodeId> {
        let mut seen = BTreeSet::new();
        let chain = std::iter::successors(Some(id), |id| Some(self.entries.get(&EntryKey::Member(*id))?.author));
        // A founder has admitted itself.
        chain.take_while(move |id| seen.insert(*id))
    }

    /// The members, by id.
    pub fn members(&self) -> impl Iterator<Item = NodeId> {
        self.admitted().map(|(id, _)| id).filter(|id| !self.is_removed(id))
    }

    /// The members without this node.
    pub fn others(&self) -> impl Iterator<Item = NodeId> {
        self.members().filter(|id| *id != self.me())
    }

    /// Returns a member's X25519 public key.
    pub fn x25519_key_of(&self, id: &NodeId) -> Option<[u8; 32]> {
        let member: &MemberBody = self.content(&EntryKey::Member(*id)).filter(|_| self.is_member(id))?;
        Some(self.node(id).map_or(member.exchange, |node| node.exchange))
    }

    /// Returns the members and the removed nodes, with the X25519 public keys in their admissions.
    pub fn admitted(&self) -> impl Iterator<Item = (NodeId, [u8; 32])> {
        self.contents(..=EntryKey::LAST_MEMBER).filter_map(|(key, member): (_, &MemberBody)| match key {
            EntryKey::Member(id) => Some((id, member.exchange)),
            _ => None,
        })
    }

    pub fn decision(&self, number: u64) -> Option<&QuorumDecision> {
        self.content(&EntryKey::Decision(number))
    }

    /// All decisions, the latest first, with their numbers.
    pub fn decisions(&self) -> impl Iterator<Item = (u64, &QuorumDecision)> {
        let all = self.contents(EntryKey::Decision(0)..=EntryKey::Decision(u64::MAX)).rev();
        all.filter_map(|(key, decision)| match key {
            EntryKey::Decision(number) => Some((number, decision)),
            _ => None,
        })
    }

    /// The number of the next decision.
    pub fn next_decision(&self) -> u64 {
        self.decisions().next().map_or(0, |(latest, _)| latest + 1)
    }

    /// Returns the latest decision that has removed a node.
    pub fn latest_removal(&self) -> Option<(u64, &QuorumDecision)> {
        self.decisions().find(|(_, decision)| !decision.change.removed.is_empty())
    }

    /// Sets whether decisions without a quorum count. Only a user can set this, after the quorum is lost.
    pub fn follow_recovery(&mut self, follow: bool) {
        self.recovering = follow;
    }

    /// Returns the last 64 decisions up to a number, as proof that they were made.
    pub fn decisions_until(&self, number: u64) -> Vec<SignedEntry> {
        let numbers = number.saturating_sub(63)..=number;
        numbers.filter_map(|n| self.entry(&EntryKey::Decision(n)).cloned()).collect()
    }

    /// Members that have not settled the latest removal. Until then, nobody can use the removed nodes'
    /// address ranges.
    pub fn unsettled(&self) -> Vec<NodeId> {
        let Some((number, _)) = self.latest_removal() else { return Vec::new() };
        self.members().filter(|id| self.settled_by(id) < number).collect()
    }

    /// The number of the latest removal that a node has settled.
    pub(crate) fn settled_by(&self, id: &NodeId) -> u64 {
        self.node(id).map_or(0, |node| node.settled)
    }

    /// The members' ranges of a resource.
    pub fn owned_ranges(&self, resource: IpamResource) -> impl Iterator<Item = (NodeId, &OwnedRanges)> {
        self.members().filter_map(move |id| Some((id, self.content(&EntryKey::OwnedRanges(id, resource))?)))
    }
}
