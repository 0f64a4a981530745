//! The Paxos proposer: collects a quorum for changes that this node wants. See
//! [`voting`](crate::cluster::voting).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand_core::Rng;
use vxmesh_datapath::core::Now;

use super::measure::rtt::PeerTimeout;
use super::{CallPurpose, ClusterContext, ClusterOutput, seats, vote};
use crate::cluster::entry::{EntryKey, NodeId, NodeSignature};
use crate::cluster::rpc::{RpcRequest, RpcResponse};
use crate::cluster::secret::identity::verify_vote;
use crate::cluster::voting::{
    AcceptorState, Ballot, MembershipChange, QuorumDecision, RemovalReason, is_majority, must_repeat,
};
use crate::compact::CollectBTree;

/// How long a removal is retried. Some voters notice later than others that a node is down.
const REMOVAL_PROPOSAL_TIMEOUT: PeerTimeout =
    PeerTimeout { floor: Duration::from_secs(15), rtos: 16, ceiling: Duration::from_secs(30) };
/// The backoff after a failed ballot. It is jittered, so that competing proposers do not preempt each other forever.
const BALLOT_BACKOFF: PeerTimeout =
    PeerTimeout { floor: Duration::from_millis(400), rtos: 4, ceiling: Duration::from_secs(5) };
/// How often the voters are reviewed.
const VOTER_REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// The backoff after a change of voters was refused.
const VOTER_CHANGE_BACKOFF: Duration = Duration::from_secs(30);
/// The limit of entries that accompany an accept request as evidence.
const MAX_BALLOT_ENTRIES: usize = 64;
/// Why a hidden host cannot ask the voters, and the remedy.
pub(super) const NO_RELAY_ADVICE: &str = "no public member is available to relay the request to the voters: bring one \
    back online or add one with `vxmesh cluster invite HOST`, then run `vxmesh node rm NODE` again";

/// This node's state as a proposer.
#[derive(Debug, Default)]
pub(super) struct PaxosProposer {
    proposal: Option<Proposal>,
    /// When to review the voters next.
    next_review: Now,
}

/// What the state machine must do next for the proposal.
pub(super) enum ProposerStep {
    /// Send the request to all voters, and pass each answer to [`PaxosProposer::count_answer`].
    Ask { voters: BTreeSet<NodeId>, call: CallPurpose, request: RpcRequest },
    /// Write the decision, and begin the next attempt: the voters may have decided an earlier change.
    Decided { number: u64, decision: QuorumDecision },
    /// The proposal has ended, since the cluster is as wanted.
    Fulfilled { removes: bool },
}

/// A change that this node wants.
#[derive(Debug)]
struct Proposal {
    /// The members to remove. If there are none, other members are to vote.
    nodes: BTreeSet<NodeId>,
    reason: RemovalReason,
    /// When to give up.
    end: Now,
    /// When to begin the next attempt.
    next: Now,
    /// The round of the next attempt.
    round: u32,
    attempt: Option<BallotAttempt>,
}

/// One ballot: phase 1 collects promises, and phase 2 signatures.
#[derive(Debug)]
struct BallotAttempt {
    number: u64,
    ballot: Ballot,
    voters: BTreeSet<NodeId>,
    /// The change to sign. `None` until a quorum has promised.
    change: Option<MembershipChange>,
    /// The responses in the current phase. `None` if a voter could not be reached.
    answers: BTreeMap<NodeId, Option<RpcResponse>>,
}

impl BallotAttempt {
    fn call(&self) -> CallPurpose {
        CallPurpose::Voter { ballot: self.ballot, signs: self.change.is_some() }
    }

    fn promises(&self) -> impl Iterator<Item = &AcceptorState> + Clone {
        self.answers.values().filter_map(|answer| match answer {
            Some(RpcResponse::Promise(record)) if record.promised == self.ballot => Some(record),
            _ => None,
        })
    }

    fn votes(&self) -> BTreeMap<NodeId, NodeSignature> {
        let mut votes = BTreeMap::new();
        for (id, answer) in &self.answers {
            if let Some(RpcResponse::Vote(vote)) = answer {
                votes.insert(*id, *vote);
            }
        }
        votes
    }

    /// Records a voter's answer. A vote with a bad signature counts as silence, since other nodes would not count it.
    fn record_answer(&mut self, voter: NodeId, response: Option<RpcResponse>) {
        let is_forged = match (&response, &self.change) {
            (Some(RpcResponse::Vote(vote)), Some(change)) => {
                !verify_vote(voter, vote, self.number, self.ballot, change)
            }
            _ => false,
        };
        self.answers.insert(voter, if is_forged { None } else { response });
    }

    /// The voters whose calls have not ended in the current phase.
    fn awaited_voters(&self) -> impl Iterator<Item = &NodeId> {
        self.voters.iter().filter(|id| !self.answers.contains_key(id))
    }

    /// Whether phase 2 can begin.
    fn has_enough_promises(&self, local: &ClusterContext) -> bool {
        if !is_majority(self.promises().count(), &self.voters) {
            return false;
        }
        // A compromised voter could block the decision with a change that it claims to have accepted. The other voters'
        // answers show whether the change can have been decided.
        let is_any_accepted = self.promises().any(|record| record.accepted.is_some());
        !is_any_accepted || !self.awaited_voters().any(|id| local.is_up(id))
    }

    /// The decision, once a quorum has signed the change.
    fn decision(&self) -> Option<QuorumDecision> {
        let change = self.change.as_ref()?;
        let votes = self.votes();
        if !is_majority(votes.len(), &self.voters) {
            return None;
        }
        Some(QuorumDecision { ballot: self.ballot, change: change.clone(), votes })
    }

    fn unreachable_voters(&self) -> BTreeSet<NodeId> {
        self.answers.iter().filter(|(_, answer)| answer.is_none()).map(|(id, _)| *id).into_set()
    }

    fn has_reached_quorum(&self) -> bool {
        is_majority(self.voters.len() - self.unreachable_voters().len(), &self.voters)
    }

    /// Tells the user why the last attempt has failed, and what to do.
    fn explain_failure(&self, local: &ClusterContext, now: Now) -> String {
        let lost = local.lost_members(now);
        let recovery = match lost.is_empty() {
            true => "run `vxmesh cluster recover` if they are permanently lost".to_owned(),
            false => {
                format!("run `vxmesh cluster recover` to remove {} if they are permanently lost", local.names_of(&lost))
            }
        };

        // A refusal is the cause only if enough voters could be reached.
        match self.refusal().filter(|_| self.has_reached_quorum()) {
            Some(why) if vote::is_blocked(local, now) => {
                format!(
                    "{why}, but unreachable voters may already have agreed to the removal: bring them back online, or \
                     {recovery}"
                )
            }
            Some(why) => why,
            None if !local.has_relay(now) => NO_RELAY_ADVICE.to_owned(),
            None => format!(
                "more than half of the cluster's {} voters must agree, and {} cannot be reached: bring enough of them \
                 back online, or {recovery}",
                self.voters.len(),
                local.names_of(&self.unreachable_voters())
            ),
        }
    }

    /// The next round that a quorum will accept. Takes the median of the promised rounds and not the maximum, because
    /// one compromised voter can claim any round.
    fn next_round(&self) -> Option<u32> {
        let mut rounds = Vec::new();
        for answer in self.answers.values().flatten() {
            rounds.push(match answer {
                RpcResponse::Promise(record) => record.promised.round,
                _ => self.ballot.round,
            });
        }
        rounds.sort_unstable();

        let median = rounds.get(self.voters.len() / 2).or(rounds.last()).copied().unwrap_or(0);
        median.max(self.ballot.round).checked_add(1)
    }

    /// Returns why a voter has refused.
    fn refusal(&self) -> Option<String> {
        self.answers.values().flatten().find_map(|answer| match answer {
            RpcResponse::Refused(why) => Some(why.clone()),
            RpcResponse::Promise(record) if record.promised != self.ballot => {
                Some("another cluster decision is in progress".to_owned())
            }
            RpcResponse::Entries(_) => Some("another cluster decision was made first".to_owned()),
            _ => None,
        })
    }
}

impl PaxosProposer {
    pub(super) fn is_removing(&self) -> bool {
        self.proposal.as_ref().is_some_and(|p| !p.nodes.is_empty())
    }

    /// Whether to review the voters now. Schedules the next review if so.
    pub(super) fn begin_review(&mut self, local: &mut ClusterContext, now: Now) -> bool {
        let is_due = self.proposal.is_none() && !local.store_failed && now >= self.next_review;
        if is_due {
            self.next_review = now + local.jittered(VOTER_REVIEW_INTERVAL);
        }
        is_due
    }

    /// Proposes to remove members, or other voters if `nodes` is empty. The first attempt is due at once.
    pub(super) fn propose(&mut self, local: &ClusterContext, now: Now, nodes: BTreeSet<NodeId>, reason: RemovalReason) {
        let end = now
            + if nodes.is_empty() { VOTER_REVIEW_INTERVAL } else { local.timeout_for_all(REMOVAL_PROPOSAL_TIMEOUT) };
        let proposal = Proposal { nodes, reason, end, next: now, round: 1, attempt: None };
        self.proposal = Some(proposal);
    }

    pub(super) fn withdraw(&mut self) {
        self.proposal = None;
    }

    pub(super) fn due(&self) -> Option<Now> {
        self.proposal.as_ref().filter(|p| p.attempt.is_none()).map(|p| p.next)
    }

    /// Begins an attempt, unless the proposal is fulfilled.
    pub(super) fn next_attempt(&mut self, local: &mut ClusterContext, now: Now) -> Option<ProposerStep> {
        let proposal = self.proposal.as_ref()?;
        let is_fulfilled = match proposal.nodes.is_empty() {
            true => vote::next_voters(local, now) == local.voters(),
            false => proposal.nodes.iter().all(|id| local.replica.is_removed(id)),
        };
        if is_fulfilled {
            let removes = !proposal.nodes.is_empty();
            self.proposal = None;
            return Some(ProposerStep::Fulfilled { removes });
        }

        let number = local.replica.next_decision();
        let ballot = Ballot { round: proposal.round, by: local.me(), nonce: local.rng.next_u64() };
        let attempt = BallotAttempt { number, ballot, voters: local.voters(), change: None, answers: BTreeMap::new() };
        self.ask_voters(attempt, RpcRequest::Promise { number, ballot })
    }

    /// Asks all voters for a promise, or to sign the attempt's change.
    fn ask_voters(&mut self, attempt: BallotAttempt, request: RpcRequest) -> Option<ProposerStep> {
        let attempt = self.proposal.as_mut()?.attempt.insert(attempt);
        Some(ProposerStep::Ask { voters: attempt.voters.clone(), call: attempt.call(), request })
    }

    /// Counts a voter's answer, or its silence. Returns the next step if that completes a phase of the ballot.
    pub(super) fn count_answer(
        &mut self,
        local: &mut ClusterContext,
        now: Now,
        from: NodeId,
        call: CallPurpose,
        response: Option<RpcResponse>,
    ) -> Option<ProposerStep> {
        let proposal = self.proposal.as_mut()?;
        // A late answer to an earlier ballot or phase does not count.
        let mut attempt = proposal.attempt.take_if(|attempt| attempt.call() == call)?;
        attempt.record_answer(from, response);

        if let Some(decision) = attempt.decision() {
            return Some(ProposerStep::Decided { number: attempt.number, decision });
        }

        // A ballot has no change yet in phase 1 of Paxos. With enough promises, phase 2 begins.
        if attempt.change.is_none() && attempt.has_enough_promises(local) {
            return self.ask_for_votes(local, now, attempt);
        }

        // Wait for the other voters. If none is left, the attempt has failed.
        if attempt.awaited_voters().next().is_some() {
            proposal.attempt = Some(attempt);
        } else {
            self.end_attempt(local, now, &attempt);
        }
        None
    }

    /// Begins phase 2 of Paxos: asks the voters to sign a change. If their promises show that an earlier ballot may
    /// have been decided, its change must be repeated. Otherwise it is the one that this node wants.
    fn ask_for_votes(
        &mut self,
        local: &mut ClusterContext,
        now: Now,
        mut attempt: BallotAttempt,
    ) -> Option<ProposerStep> {
        debug_assert!(attempt.change.is_none(), "a ballot has one change");
        let repeated = must_repeat(&attempt.voters, attempt.promises()).cloned();
        let change = repeated.unwrap_or_else(|| self.wanted_change(local, now));
        attempt.change = Some(change.clone());
        attempt.answers.clear();

        let me = local.me();
        if change.removed.contains(&me) {
            // This node must not propose its own removal: once removed, it could tell nobody of the decision.
            let why = "this host may already have been removed: run the command on another host";
            attempt.answers.insert(me, Some(RpcResponse::Refused(why.to_owned())));
            self.end_attempt(local, now, &attempt);
            return None;
        }

        // A voter may not know yet that a member wants to leave, or that others vouch for a new voter.
        let involved = attempt.voters.iter().chain(&change.removed);
        let descriptions = involved.filter_map(|id| local.replica.entry(&EntryKey::Node(*id)));
        let entries = descriptions.take(MAX_BALLOT_ENTRIES).cloned().collect();

        let request =
            RpcRequest::Vote { number: attempt.number, ballot: attempt.ballot, change: Box::new(change), entries };
        self.ask_voters(attempt, request)
    }

    /// The change that fulfils the proposal: a removal with the voters that remain, or only other voters.
    fn wanted_change(&self, local: &ClusterContext, now: Now) -> MembershipChange {
        let me = local.me();
        let Some(removal) = self.proposal.as_ref().filter(|proposal| !proposal.nodes.is_empty()) else {
            return MembershipChange::of_voters(me, vote::next_voters(local, now));
        };
        let removed = removal.nodes.iter().filter(|id| local.replica.is_member(id)).copied().into_set();

        // New voters need another decision, since a voter's doubts about them must not stop the removal.
        let old_voters = local.voters();
        let mut voters = &old_voters - &removed;

        // If voters leave faster than their seats are filled, the silent ones must not end up as half of the rest.
        let voters_up: BTreeSet<NodeId> = voters.iter().copied().filter(|id| *id == me || local.is_up(id)).into_set();
        let would_lack_quorum = !voters_up.is_empty() && !is_majority(voters_up.len(), &voters);
        let has_candidates = !old_voters.contains(&me) || !seats::candidates(local, &old_voters).is_empty();
        if would_lack_quorum && has_candidates {
            voters = voters_up;
        }

        if voters.is_empty() {
            voters.insert(me);
        }
        MembershipChange { removed, reason: removal.reason, ..MembershipChange::of_voters(me, voters) }
    }

    /// Ends a ballot that has found no quorum. Another follows, unless too few voters are reachable or time is up.
    fn end_attempt(&mut self, local: &mut ClusterContext, now: Now, attempt: &BallotAttempt) {
        let retry_at = now + local.jittered(local.timeout_for_all(BALLOT_BACKOFF));
        let Some(proposal) = &mut self.proposal else { return };
        proposal.next = retry_at;

        let Some(round) = attempt.next_round() else {
            let why = "a member has used up all ballot numbers for the next decision: disconnect that member, and run \
                `vxmesh cluster recover`";
            return self.give_up(local, now, why.to_owned());
        };
        proposal.round = round;

        if retry_at >= proposal.end || !attempt.has_reached_quorum() {
            let why = attempt.explain_failure(local, now);
            self.give_up(local, now, why);
        }
    }

    fn give_up(&mut self, local: &mut ClusterContext, now: Now, why: String) {
        let Some(proposal) = self.proposal.take() else { return };
        match proposal.nodes.is_empty() {
            // Other voters do not know the new ones for long enough yet.
            true => self.next_review = now + VOTER_CHANGE_BACKOFF,
            false => local.outputs.push_back(ClusterOutput::Removal(Err(why))),
        }
    }
}
