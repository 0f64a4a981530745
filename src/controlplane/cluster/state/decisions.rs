//! Drives a Paxos decision: this node proposes a change, collects a quorum of votes, writes the result, and settles a
//! removal.

use std::collections::BTreeSet;
use std::time::Duration;

use vxmesh_datapath::core::Now;

use super::measure::rtt::PeerTimeout;
use super::proposal::{NO_RELAY_ADVICE, ProposerStep};
use super::{CallPurpose, ClusterState, GossipPacket, RemovalAdvice, reclaim, seats, vote};
use crate::cluster::entry::{EntryBody, EntryKey, NodeId};
use crate::cluster::membership::MAX_GOSSIP_PAYLOAD;
use crate::cluster::rpc::{RpcRequest, RpcResponse};
use crate::cluster::voting::{Ballot, MembershipChange, QuorumDecision, RemovalReason, is_majority};
use crate::compact::CollectBTree;

/// How long a removal waits for the removed nodes' ranges before it is reported as done.
const REMOVAL_REPORT_TIMEOUT: PeerTimeout =
    PeerTimeout { floor: Duration::from_secs(5), rtos: 8, ceiling: Duration::from_secs(15) };
/// Staggers automatic removals: a node waits this long for each live node with a lower id.
const AUTO_REMOVAL_STAGGER: Duration = Duration::from_secs(2);
/// The least time that a new member has to come up, however short `forget-after` is.
const NEW_MEMBER_GRACE_PERIOD: Duration = Duration::from_secs(10);

impl ClusterState {
    /// Begins to remove nodes. [`ClusterOutput::Removal`](super::ClusterOutput::Removal) reports the result. Fails if
    /// the removal cannot begin.
    pub fn remove(&mut self, now: Now, nodes: Vec<NodeId>) -> Result<(), String> {
        self.begin_removal(now, nodes.into_iter().into_set(), RemovalReason::Command)
    }

    /// Begins to remove the members that have been silent for `limit`. Live nodes are staggered by id, so usually there
    /// is a single proposer.
    pub fn remove_absent(&mut self, now: Now, limit: Duration) {
        self.remove_silent(now, self.local.replica.others().collect(), limit);
    }

    /// As [`ClusterState::remove_absent`], for some members only.
    pub(super) fn remove_silent(&mut self, now: Now, members: Vec<NodeId>, limit: Duration) {
        let me = self.me();
        let up = self.up();
        let nodes_ahead = up.iter().filter(|id| **id < me).count() as u32;

        let mut absent = BTreeSet::new();
        for id in members {
            let is_absent =
                !self.is_visible(now, &id) && self.silence(now, &id) >= limit + nodes_ahead * AUTO_REMOVAL_STAGGER;
            // Hosts that return after a recovery would remove those that went on, and nobody would hear of the split.
            if is_absent && !self.may_still_come_up(now, &id, limit) && !self.disowners.contains(&id) {
                absent.insert(id);
            }
        }

        let voters = self.voters();
        let voters_up = voters.iter().filter(|id| **id == me || up.contains(id)).count();
        if !absent.is_empty() && is_majority(voters_up, &voters) && self.local.has_relay(now) {
            // If another removal is under way, the next call tries again.
            let _ = self.begin_removal(now, absent, RemovalReason::Absent);
        }
    }

    /// Whether a member is too new to be removed. A member that was never up counts as silent since this node's start,
    /// also one that was admitted just now.
    fn may_still_come_up(&self, now: Now, id: &NodeId, limit: Duration) -> bool {
        let Some(admitted) = self.local.admitted.get(id) else { return false };
        self.down_since(id).is_none() && now < *admitted + limit.max(NEW_MEMBER_GRACE_PERIOD)
    }

    pub(super) fn begin_removal(
        &mut self,
        now: Now,
        nodes: BTreeSet<NodeId>,
        reason: RemovalReason,
    ) -> Result<(), String> {
        self.local.check_disk()?;
        self.check_not_cloned()?;
        // Each removal is reported by itself.
        if self.proposer.is_removing() || self.reclaim.awaited_until.is_some() {
            return Err("another removal is in progress: try again when it has finished".to_owned());
        }
        if let Some(stranger) = nodes.iter().find(|id| **id == self.me() || !self.local.replica.is_member(id)) {
            return Err(format!("{stranger:?} is not another member of the cluster"));
        }

        self.proposer.propose(&self.local, now, nodes, reason);
        self.begin_attempt(now);
        self.after_changes(now);
        Ok(())
    }

    /// Returns this node's request to be removed, with all entries that the node has written. Fails while the
    /// host cannot write its state.
    pub(crate) fn leave_request(&mut self, now: Now) -> Result<RpcRequest, String> {
        self.local.check_disk()?;
        self.local.rewrite_node(|node| node.leaving = true);
        self.after_changes(now);

        let me = self.me();
        let entries = self.local.replica.entries();
        let own_entries = entries.filter(|entry| entry.author == me && !matches!(entry.key, EntryKey::Decision(_)));
        Ok(RpcRequest::Leave(own_entries.cloned().collect()))
    }

    /// Withdraws `ClusterState::leave_request`: this node stays a member.
    pub fn stay(&mut self, now: Now) {
        self.local.rewrite_node(|node| node.leaving = false);
        self.after_changes(now);
    }

    /// Proposes more or other voters if that is due. Only the first voter that is up proposes.
    pub(super) fn review_voters(&mut self, now: Now) {
        if !self.proposer.begin_review(&mut self.local, now) {
            return;
        }
        self.repeat_removal(now);
        self.seats.review_setup(&self.local, now);
        if vote::vouch(&mut self.local, now, &mut self.seats) {
            self.after_changes(now);
        }
        if self.is_first_voter()
            && self.check_not_cloned().is_ok()
            && vote::next_voters(&self.local, now) != self.voters()
        {
            self.proposer.propose(&self.local, now, BTreeSet::new(), RemovalReason::Command);
            self.begin_attempt(now);
        }
    }

    pub(super) fn is_first_voter(&self) -> bool {
        self.voters().into_iter().find(|id| *id == self.me() || self.is_up(id)) == Some(self.me())
    }

    /// Whether a request can reach a member.
    pub fn can_call(&self, now: Now, id: &NodeId) -> bool {
        self.local.can_call(now, id)
    }

    /// Whether the voters that a request can reach can remove a node.
    pub(crate) fn can_decide(&self, now: Now) -> bool {
        let voters = self.voters();
        let here = voters.iter().filter(|id| self.can_call(now, id)).count();
        is_majority(here, &voters) && !vote::is_blocked(&self.local, now)
    }

    /// The next step for a user who wants to remove a silent member.
    pub fn removal_advice(&self, now: Now) -> RemovalAdvice {
        // Even a sole voter would have to invite a host afterwards.
        if !self.local.has_relay(now) {
            return RemovalAdvice::Invite;
        }
        if self.can_decide(now) { RemovalAdvice::Remove } else { RemovalAdvice::Recover(self.local.lost_members(now)) }
    }

    /// Without a relay there is no anti-entropy, and a member takes a recovery only while its user says so. The latest
    /// removal is therefore sent again and again to those that lack it.
    fn repeat_removal(&mut self, now: Now) {
        if self.local.has_relay(now) {
            return;
        }
        let replica = &self.local.replica;
        let Some((number, _)) = replica.latest_removal() else { return };
        let news = GossipPacket::News(replica.entry(&EntryKey::Decision(number)).cloned().into_iter().collect());

        let unsettled = self.up().into_iter().filter(|id| replica.settled_by(id) < number);
        let addresses: Vec<_> = unsettled.filter_map(|id| self.local.control_of(&id)).collect();
        if news.encode().len() <= MAX_GOSSIP_PAYLOAD {
            for address in addresses {
                self.local.send(address, &news);
            }
        }
    }

    /// A member that knows a later removal than this node, and cannot be asked for it.
    pub fn member_ahead(&self, now: Now) -> Option<NodeId> {
        let next = self.local.replica.next_decision();
        self.up().into_iter().find(|id| self.local.replica.settled_by(id) >= next && !self.can_call(now, id))
    }

    /// The members that have been up for a while, and do not vote.
    pub fn on_probation(&self, now: Now) -> Vec<NodeId> {
        let me = self.me();
        let voters = self.voters();
        let mut waiting = seats::candidates(&self.local, &voters);
        if !voters.contains(&me) && !self.local.abstains(&me) {
            waiting.push(me);
        }
        waiting.retain(|id| {
            now >= *self.local.admitted.get(id).unwrap_or(&self.local.started) + seats::VOTE_EXPECTED_WITHIN
        });
        waiting
    }

    pub(super) fn begin_attempt(&mut self, now: Now) {
        let step = self.proposer.next_attempt(&mut self.local, now);
        self.take_step(now, step);
    }

    fn take_step(&mut self, now: Now, step: Option<ProposerStep>) {
        match step {
            Some(ProposerStep::Ask { voters, call, request }) => {
                for to in voters {
                    self.ask_voter(now, to, call, request.clone());
                }
            }
            Some(ProposerStep::Decided { number, decision }) => {
                self.write_decision(now, number, decision);
                self.begin_attempt(now);
            }
            Some(ProposerStep::Fulfilled { removes }) => {
                if removes {
                    self.reclaim.awaited_until = Some(now + self.local.timeout_for_all(REMOVAL_REPORT_TIMEOUT));
                }
                self.settle_removal(now);
            }
            None => {}
        }
    }

    /// Sends a request of a ballot. This node's own answer, and a call that cannot be made, are counted at once.
    fn ask_voter(&mut self, now: Now, voter: NodeId, call: CallPurpose, request: RpcRequest) {
        if voter == self.me() {
            let ready = self.local.check_request(voter, &request);
            let answer = ready.and_then(|()| self.answer_ballot(now, voter, request));
            let response = answer.unwrap_or_else(RpcResponse::Refused);
            self.voter_answered(now, voter, call, Some(response));
        } else if !self.local.call(voter, call, request) {
            self.voter_answered(now, voter, call, None);
        }
    }

    /// Handles a voter's answer. `None` if there was none.
    pub(super) fn voter_answered(&mut self, now: Now, from: NodeId, call: CallPurpose, response: Option<RpcResponse>) {
        if let Some(RpcResponse::Entries(decisions)) = &response {
            self.learn(now, from, decisions.clone());
        }
        let step = self.proposer.count_answer(&mut self.local, now, from, call, response);
        self.take_step(now, step);
    }

    /// The Paxos acceptor: answers a prepare or accept request, also this node's own.
    pub(super) fn answer_ballot(&mut self, now: Now, peer: NodeId, request: RpcRequest) -> Result<RpcResponse, String> {
        let next = self.local.replica.next_decision();
        match request {
            // The proposer has missed decisions, and gets them instead of an answer.
            RpcRequest::Promise { number, .. } | RpcRequest::Vote { number, .. } if number < next => {
                Ok(RpcResponse::Entries(self.local.replica.decisions_until(next - 1)))
            }
            RpcRequest::Promise { ballot, .. } | RpcRequest::Vote { ballot, .. } if ballot.by != peer => {
                Err("this ballot belongs to another host".into())
            }
            RpcRequest::Promise { number, ballot } => vote::promise(&mut self.local, number, ballot),
            RpcRequest::Vote { number, ballot, change, entries } => {
                self.learn(now, peer, entries);
                vote::sign(&mut self.local, now, number, ballot, *change)
            }
            _ => Ok(RpcResponse::Done),
        }
    }

    fn write_decision(&mut self, now: Now, number: u64, decision: QuorumDecision) {
        let removes = !decision.change.removed.is_empty();
        self.local.replica.write(EntryKey::Decision(number), Some(EntryBody::Decision(decision)));
        self.settle_removal(now);
        if removes {
            // Removed nodes know the ring's keys. The first new key is used soon, and the second one
            // retires the keys that they know.
            self.rotate_key(now);
            self.rotate_key(now);
        }
        self.after_changes(now);
    }

    /// Takes the next steps after the latest removal, as far as they are possible now.
    pub(super) fn settle_removal(&mut self, now: Now) {
        let Some((number, removal)) = self.local.replica.latest_removal() else { return };
        if self.local.store_failed || self.removed_by().is_some() {
            return;
        }
        let is_successor = removal.change.successor == self.me();
        if reclaim::settle(&mut self.local, number) {
            self.after_changes(now);
        }
        if is_successor && self.reclaim.advance(&mut self.local, now, number) {
            self.after_changes(now);
        }
        self.reclaim.report(&mut self.local, now, number, is_successor);
    }

    /// Sets whether to accept decisions without a quorum, because another member has recovered the cluster.
    pub fn follow_recovery(&mut self, follow: bool) {
        self.local.replica.follow_recovery(follow);
    }

    /// Recovers from the loss of quorum: removes the members that do not answer, by this node's vote alone. Returns the
    /// removed members. Call this only if the user says that the members are lost for good.
    ///
    /// This also ends a clone check that is stuck: the machine-id has changed, so the data directory may be a copy, and
    /// no member answers who could tell. The host then goes on as the node.
    pub fn recover(&mut self, now: Now) -> Result<BTreeSet<NodeId>, String> {
        self.local.check_disk()?;
        if !self.until_known(now).is_zero() {
            return Err(
                "this daemon has only just started and does not know yet which hosts are reachable: try again in ten \
                 seconds"
                    .to_owned(),
            );
        }
        let removed = self.local.lost_members(now);
        if removed.is_empty() {
            return Err("all other hosts are reachable, so there is nothing to recover from".to_owned());
        }

        // A host that may be a copy needs this command even if it has a quorum, since `node rm` is refused there.
        let may_be_copy = self.clone_detector.is_stuck();
        if may_be_copy && self.can_decide(now) && removed.iter().all(|id| self.profile_of(id).intermittent) {
            // The quorum is intact, and only intermittent hosts such as laptops are away, so nobody needs to be
            // removed.
            self.clone_detector.stop_asking(now);
            return Ok(BTreeSet::new());
        }
        self.check_recovery_is_needed(now, may_be_copy)?;

        self.remove_by_own_vote(now, removed.clone());
        if may_be_copy {
            self.clone_detector.stop_asking(now);
        }
        Ok(removed)
    }

    /// Fails if an ordinary removal would do, or if another member has removed nodes already.
    fn check_recovery_is_needed(&self, now: Now, may_be_copy: bool) -> Result<(), String> {
        if self.can_decide(now) && !may_be_copy {
            let why = "more than half of the voters are reachable: remove the lost hosts with `vxmesh node rm NODE`";
            return Err(why.to_owned());
        }

        // Two recoveries would both claim the lost members' addresses.
        if let Some(ahead) = self.member_ahead(now) {
            let name = self.name_of(&ahead);
            return Err(format!(
                "{name} has removed some hosts, but this host has not received the list yet: try again"
            ));
        }

        let all_voters_answer = self.voters().iter().all(|id| self.is_visible(now, id));
        if all_voters_answer && !vote::is_blocked(&self.local, now) && !may_be_copy {
            return Err(format!("all voters are up, but {}", NO_RELAY_ADVICE));
        }
        Ok(())
    }

    /// Writes a decision without a quorum, which removes these members and leaves this node as the only voter.
    fn remove_by_own_vote(&mut self, now: Now, removed: BTreeSet<NodeId>) {
        let me = self.me();
        let number = self.local.replica.next_decision();
        let ballot = Ballot { round: u32::MAX, by: me, nonce: 0 };
        let change = MembershipChange { removed, ..MembershipChange::of_voters(me, [me].into()) };
        let own_vote = self.local.replica.identity().sign_vote(number, ballot, &change);

        self.proposer.withdraw();
        self.write_decision(now, number, QuorumDecision { ballot, change, votes: [(me, own_vote)].into() });
    }
}
