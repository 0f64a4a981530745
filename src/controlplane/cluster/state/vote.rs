//! The Paxos acceptor, and the choice of voters. See [`voting`](crate::cluster::voting).
//!
//! A voter keeps its promises and votes in its own entry, so they outlive a restart.

use std::collections::BTreeSet;
use std::time::Duration;

use vxmesh_datapath::core::Now;

use super::ClusterContext;
use super::seats::{self, VoterSeats};
use crate::cluster::entry::NodeId;
use crate::cluster::rpc::RpcResponse;
use crate::cluster::voting::{AcceptorState, Ballot, MAX_VOTERS, MembershipChange, is_majority, must_repeat};
use crate::compact::{CollectBTree, OrderBy};

/// The most members that a voter vouches for.
const MAX_VOTER_CANDIDATES: usize = 16;
/// After this time, another member takes the place of a voter that is down.
const VOTER_REPLACEMENT_DELAY: Duration = Duration::from_secs(60);

/// Paxos phase 1: answers [`RpcRequest::Promise`](crate::cluster::rpc::RpcRequest::Promise).
pub(super) fn promise(local: &mut ClusterContext, number: u64, ballot: Ballot) -> Result<RpcResponse, String> {
    let mut record = own_record(local, number, ballot)?;
    record.promised = record.promised.max(ballot);
    local.rewrite_node(|node| node.vote = Some(Box::new(record.clone())));
    Ok(RpcResponse::Promise(record))
}

/// Paxos phase 2: answers [`RpcRequest::Vote`](crate::cluster::rpc::RpcRequest::Vote).
pub(super) fn sign(
    local: &mut ClusterContext,
    now: Now,
    number: u64,
    ballot: Ballot,
    change: MembershipChange,
) -> Result<RpcResponse, String> {
    let mut record = own_record(local, number, ballot)?;
    if ballot < record.promised {
        return Ok(RpcResponse::Promise(record));
    }

    // The change may have been decided with this node's vote already.
    let repeated = record.accepted.as_ref().is_some_and(|(_, accepted)| *accepted == change);
    if let Some(why) = veto_reason(local, now, &change).filter(|_| !repeated) {
        return Err(why);
    }

    let vote = local.replica.identity().sign_vote(number, ballot, &change);
    record.promised = ballot;
    record.accepted = Some((ballot, change));
    local.rewrite_node(|node| node.vote = Some(Box::new(record)));
    Ok(RpcResponse::Vote(vote))
}

/// Returns this node's record for the next decision. Fails if the node cannot take part in it.
fn own_record(local: &ClusterContext, number: u64, ballot: Ballot) -> Result<AcceptorState, String> {
    let me = local.me();
    let name = &local.own.name;
    if number > local.replica.next_decision() {
        return Err(format!("{name} has not received the latest decision yet"));
    }
    if !local.voters().contains(&me) {
        return Err(format!("{name} is not a voter"));
    }
    Ok(record_of(local, &me, number).cloned().unwrap_or_else(|| AcceptorState::new(number, ballot)))
}

/// Returns a node's record for a decision, as far as this node has heard.
fn record_of<'a>(local: &'a ClusterContext, id: &NodeId, number: u64) -> Option<&'a AcceptorState> {
    local.replica.node(id)?.vote.as_deref().filter(|record| record.number == number)
}

/// Returns why this node does not vote for a change. Only members that do not answer, or have asked for
/// it, may be removed.
fn veto_reason(local: &ClusterContext, now: Now, change: &MembershipChange) -> Option<String> {
    let me = local.me();
    if !change.removed.iter().chain(&change.voters).all(|id| local.replica.is_member(id)) {
        return Some("a proposed voter or a host to be removed is not a member of the cluster".to_owned());
    }

    for id in &change.removed {
        let is_leaving = local.replica.node(id).is_some_and(|node| node.leaving);
        if is_present(local, now, id) && !is_leaving {
            return Some(format!("{} can still reach {}", local.name_of(&me), local.name_of(id)));
        }
    }

    let doubted = doubted_voter(local, now, change).filter(|_| !is_half_decided(local, now, change));
    let removed_voter = change.voters.intersection(&change.removed).next().copied();
    let disputed = doubted.or(removed_voter)?;
    Some(format!("{} disagrees about whether {} should be a voter", local.name_of(&me), local.name_of(&disputed)))
}

fn is_present(local: &ClusterContext, now: Now, id: &NodeId) -> bool {
    *id == local.me() || local.is_visible(now, id)
}

/// A voter that a change unseats without a reason, or else one that it seats although no quorum vouches for it.
fn doubted_voter(local: &ClusterContext, now: Now, change: &MembershipChange) -> Option<NodeId> {
    let old_voters = local.voters();
    for id in old_voters.difference(&change.voters) {
        if !change.removed.contains(id) && is_present(local, now, id) && !local.abstains(id) {
            return Some(*id);
        }
    }

    // If all voters go, somebody else must vote.
    if old_voters.is_subset(&change.removed) && change.voters == [change.successor].into() {
        return None;
    }
    change.voters.difference(&old_voters).find(|id| !may_vote(local, id)).copied()
}

/// Whether a change may have been decided by voters that are silent now, so that no other can take its place. Its
/// voters then stand, whoever has returned or gone meanwhile. One compromised voter's word is not enough for that.
fn is_half_decided(local: &ClusterContext, now: Now, change: &MembershipChange) -> bool {
    let next = local.replica.next_decision();
    let voters = local.voters();
    let mut signed = 0;
    let mut silent = 0;
    for id in &voters {
        let accepted = record_of(local, id, next).and_then(|record| record.accepted.as_ref());
        if accepted.is_some_and(|(_, accepted)| accepted == change) {
            signed += 1;
        } else if !local.is_visible(now, id) {
            silent += 1;
        }
    }
    signed > 1 && is_majority(signed + silent, &voters)
}

/// Whether a quorum vouches for a member. Their entries prove it, so all nodes come to the same result.
fn may_vote(local: &ClusterContext, id: &NodeId) -> bool {
    let voters = local.voters();
    let vouching =
        voters.iter().filter(|voter| local.replica.node(voter).is_some_and(|node| node.vouches.contains(id)));
    is_majority(vouching.count(), &voters)
}

/// On a voter, updates the list of members that it vouches for as future voters, and publishes the list in its node
/// entry. Returns whether the list has changed.
///
/// Voters are the members whose majority decides on removals, and a member can become one once a majority of them
/// vouches for it. This node vouches for two kinds of members:
/// - *proven* ones have passed the probation, a waiting time that keeps fake members from gaining a quorum;
/// - *stand-ins* fill the seat of a lost voter without that wait.
pub(super) fn vouch(local: &mut ClusterContext, now: Now, seats: &mut VoterSeats) -> bool {
    let me = local.me();
    let voters = local.voters();
    // While all seats are taken by reachable voters, no candidates are needed.
    let has_all_voters = voters.len() == MAX_VOTERS && voters.iter().all(|id| local.is_visible(now, id));
    if !voters.contains(&me) || has_all_voters {
        return false;
    }
    let Some(node) = local.replica.node(&me) else { return false };

    let proven_before = &node.vouches - &seats.stand_ins;
    let proven = proven_candidates(local, now, seats, &voters, &proven_before);
    seats.stand_ins = &seats.choose_stand_ins(local, now) - &proven;

    let vouches = &proven | &seats.stand_ins;
    let changed = vouches != node.vouches;
    if changed {
        local.rewrite_node(|node| node.vouches = vouches);
    }
    changed
}

/// The members that have passed the probation and could become voters. Those in `proven_before` need not pass it again.
fn proven_candidates(
    local: &ClusterContext,
    now: Now,
    seats: &VoterSeats,
    voters: &BTreeSet<NodeId>,
    proven_before: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let mut proven: Vec<NodeId> = proven_before.iter().copied().collect();
    for id in local.up() {
        if !proven_before.contains(&id) && seats.has_passed_probation(local, now, &id) {
            proven.push(id);
        }
    }
    // Drop those that were removed, vote already, or abstain because they are often offline.
    proven.retain(|id| local.replica.is_member(id) && !voters.contains(id) && !local.abstains(id));

    // The list is limited, so members that are up come first: dead ones must not fill it.
    proven.order_by_key(|id| !local.is_up(id));
    proven.into_iter().take(MAX_VOTER_CANDIDATES).into_set()
}

/// Returns the set of voters that this node wants next. Voters are the members whose majority decides on removals, and
/// there should be as many as possible, up to `MAX_VOTERS`.
pub(super) fn next_voters(local: &ClusterContext, now: Now) -> BTreeSet<NodeId> {
    let voters = local.voters();

    // Voters that abstain because they are often offline (laptops) give up their seats, but only if a majority of the
    // remaining, steady voters is up. Until then they stay: a laptop that has founded the cluster must first vote
    // others in.
    let steady: BTreeSet<NodeId> = voters.iter().copied().filter(|id| !local.abstains(id)).into_set();
    let steady_up = steady.iter().filter(|id| **id == local.me() || local.is_up(id));
    if steady != voters && is_majority(steady_up.count(), &steady) {
        return steady;
    }

    // Otherwise, unseat the voters that have long been unreachable and can be replaced, and fill the free seats.
    let electable = electable_members(local, &voters);
    let unseated = replaceable_lost_voters(local, now, &voters, electable.len());
    let mut next = &voters - &unseated;
    let free_seats = MAX_VOTERS - next.len();
    next.extend(electable.into_iter().take(free_seats));
    next
}

/// The members that can take a seat now: they are up, want to vote, and a majority of the voters vouches for them.
fn electable_members(local: &ClusterContext, voters: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let mut electable: Vec<NodeId> = local.replica.members().collect();
    electable.retain(|id| !voters.contains(id) && local.is_up(id) && may_vote(local, id) && !local.abstains(id));
    electable
}

/// The voters that have long been unreachable, but no more of them than there are members to replace them.
///
/// A replacement is one of the `electable` members, or else a stand-in, for which the voters vouch only once a seat is
/// vacant. A stand-in gets its seat by a second decision, so it can never be added beside the voter that it replaces.
fn replaceable_lost_voters(
    local: &ClusterContext,
    now: Now,
    voters: &BTreeSet<NodeId>,
    electable: usize,
) -> BTreeSet<NodeId> {
    let away: BTreeSet<NodeId> = voters.iter().copied().filter(|id| is_long_away(local, now, id)).into_set();
    if away.is_empty() {
        return away;
    }
    let replacements = electable.max(seats::candidates(local, voters).len());
    away.into_iter().take(replacements).into_set()
}

fn is_long_away(local: &ClusterContext, now: Now, voter: &NodeId) -> bool {
    // A voter that was lost before this node's start has never gone down here.
    let silent_since = *local.down.get(voter).unwrap_or(&local.started);
    !local.is_visible(now, voter) && now.saturating_sub(silent_since) >= VOTER_REPLACEMENT_DELAY
}

/// Whether the voters that answer can decide nothing. A change may have been decided already, and they do not
/// agree to it, because a member that it removes has come back. Or a member has used up the ballots.
pub(super) fn is_blocked(local: &ClusterContext, now: Now) -> bool {
    let next = local.replica.next_decision();
    let voters = local.voters();
    let none = AcceptorState::new(next, Ballot { round: 0, by: local.me(), nonce: 0 });
    let heard = voters.iter().filter(|id| local.is_visible(now, id));
    let mut records = heard.map(|id| record_of(local, id, next).unwrap_or(&none));
    let change = must_repeat(&voters, records.clone());
    change.is_some_and(|change| veto_reason(local, now, change).is_some())
        || records.any(|record| record.promised.round == u32::MAX)
}
