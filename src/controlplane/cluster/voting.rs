//! Paxos decisions, signed by a quorum of voters: they remove members and change the set of voters.
//!
//! Up to seven members vote, and a quorum (more than half of the voters) must sign a decision. A compromised member
//! alone therefore removes nobody, and the two sides of a partition never remove each other. Decisions are numbered,
//! and each names the voters of the next one. Without that order, two removals at once could remove more members than
//! one decision could.
//!
//! Each number is one instance of single-decree Paxos (L. Lamport, "Paxos Made Simple", 2001), with the voters as
//! acceptors. In phase 1, a quorum promises to reject ballots before a new [`Ballot`], and reports the changes that it
//! has accepted. In phase 2, a quorum signs one change for that ballot. Every other node verifies the signatures
//! instead of trusting the proposer.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use vxmesh_datapath::core::node_id::{NodeId, NodeSignature};

pub const MAX_VOTERS: usize = 7;

/// A Paxos ballot (proposal number). The greater of two is the later one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ballot {
    /// Greater than in earlier ballots of the same decision, as far as the proposer knows them.
    pub round: u32,
    pub by: NodeId,
    /// Random, so that a proposer that has restarted and forgotten its ballots does not reuse one.
    pub nonce: u64,
}

/// Why members are removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RemovalReason {
    /// An operator has removed them.
    #[default]
    Command,
    /// They have asked for it.
    Left,
    /// They have been away for too long. They may join again by themselves.
    Absent,
}

/// The effects of a decision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipChange {
    /// Members that do not belong to the cluster any more.
    pub removed: BTreeSet<NodeId>,
    pub reason: RemovalReason,
    /// The node that takes over the removed members' address ranges, networks and services.
    pub successor: NodeId,
    /// The voters of the next decision.
    pub voters: BTreeSet<NodeId>,
}

impl MembershipChange {
    /// Returns a change by `successor` that removes nobody.
    pub(crate) fn of_voters(successor: NodeId, voters: BTreeSet<NodeId>) -> MembershipChange {
        MembershipChange { removed: BTreeSet::new(), reason: RemovalReason::Command, successor, voters }
    }
}

/// A change that a quorum has signed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuorumDecision {
    pub ballot: Ballot,
    pub change: MembershipChange,
    pub votes: BTreeMap<NodeId, NodeSignature>,
}

/// A voter's Paxos acceptor state for one decision. It must survive a restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptorState {
    /// The number of the decision.
    pub number: u64,
    /// The voter rejects earlier ballots.
    pub promised: Ballot,
    /// The change that the voter has signed last.
    pub accepted: Option<(Ballot, MembershipChange)>,
}

impl AcceptorState {
    /// The record of a voter that receives the first ballot for a number.
    pub fn new(number: u64, promised: Ballot) -> AcceptorState {
        AcceptorState { number, promised, accepted: None }
    }
}

/// Whether `count` is a quorum: more than half of the voters.
pub fn is_majority(count: usize, voters: &BTreeSet<NodeId>) -> bool {
    count * 2 > voters.len()
}

/// The change that the proposer must adopt in phase 2, because it may have been chosen already. `None` leaves the
/// proposer free.
///
/// Classic Paxos always adopts the latest accepted value. Here it is dropped if the promises show that no quorum can
/// have accepted it, so that one compromised voter cannot block decisions by claiming a vote.
pub(crate) fn must_repeat<'a>(
    voters: &BTreeSet<NodeId>,
    promises: impl Iterator<Item = &'a AcceptorState> + Clone,
) -> Option<&'a MembershipChange> {
    let accepted = promises.clone().filter_map(|record| record.accepted.as_ref());
    let (_, latest) = accepted.clone().max_by_key(|(ballot, _)| ballot)?;

    // Voters that have not answered may have accepted the change, too.
    let silent_count = voters.len().saturating_sub(promises.count());
    let accepted_count = accepted.filter(|(_, change)| change == latest).count();
    if is_majority(accepted_count + silent_count, voters) { Some(latest) } else { None }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn id(n: usize) -> NodeId {
        NodeId([n as u8; 32])
    }

    fn change(value: usize) -> MembershipChange {
        MembershipChange {
            removed: [id(value)].into(),
            reason: RemovalReason::Command,
            successor: id(0),
            voters: [].into(),
        }
    }

    /// The state of a proposer.
    #[derive(Clone, Debug, Default)]
    struct Attempt {
        ballot: Option<Ballot>,
        promises: BTreeMap<NodeId, AcceptorState>,
        proposed: Option<MembershipChange>,
    }

    #[derive(Clone, Debug)]
    enum Step {
        Begin(usize),
        /// The voter's answer may get lost.
        Promise(usize, usize, bool),
        Propose(usize),
        Accept(usize, usize),
    }

    fn steps() -> impl Strategy<Value = Step> {
        let (proposer, voter) = (|| 0usize..3, || 0usize..7);
        prop_oneof![
            1 => proposer().prop_map(Step::Begin),
            6 => (proposer(), voter(), any::<bool>()).prop_map(|(p, v, lost)| Step::Promise(p, v, lost)),
            2 => proposer().prop_map(Step::Propose),
            6 => (proposer(), voter()).prop_map(|(p, v)| Step::Accept(p, v)),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(3000))]

        /// Three proposers want different changes. Messages get lost, and arrive in any order. No two
        /// changes get the votes of more than half of the voters.
        #[test]
        #[ignore = "slow: the gate runs it"]
        fn only_one_change_is_decided(
            voters in 1usize..=7,
            steps in prop::collection::vec(steps(), 0..120),
        ) {
            let all: BTreeSet<NodeId> = (0..voters).map(id).collect();
            let mut records: Vec<Option<AcceptorState>> = vec![None; voters];
            let mut attempts = vec![Attempt::default(); 3];
            let mut signed: BTreeMap<Ballot, (MembershipChange, BTreeSet<usize>)> = BTreeMap::new();
            let mut round = 0;
            for step in steps {
                match step {
                    Step::Begin(p) => {
                        round += 1;
                        let ballot = Some(Ballot { round, by: id(p), nonce: 0 });
                        attempts[p] = Attempt { ballot, ..Attempt::default() };
                    }
                    Step::Promise(p, v, lost) if v < voters => {
                        let Some(ballot) = attempts[p].ballot else { continue };
                        let record = records[v].get_or_insert_with(|| AcceptorState::new(1, ballot));
                        if ballot >= record.promised {
                            record.promised = ballot;
                            if !lost && attempts[p].proposed.is_none() {
                                attempts[p].promises.insert(id(v), record.clone());
                            }
                        }
                    }
                    Step::Propose(p) if is_majority(attempts[p].promises.len(), &all) => {
                        let repeated = must_repeat(&all, attempts[p].promises.values()).cloned();
                        attempts[p].proposed.get_or_insert(repeated.unwrap_or_else(|| change(p)));
                    }
                    Step::Accept(p, v) if v < voters => {
                        let Attempt { ballot: Some(ballot), proposed: Some(change), .. } = &attempts[p] else {
                            continue;
                        };
                        let record = records[v].get_or_insert_with(|| AcceptorState::new(1, *ballot));
                        if *ballot >= record.promised {
                            record.promised = *ballot;
                            record.accepted = Some((*ballot, change.clone()));
                            signed.entry(*ballot).or_insert((change.clone(), [].into())).1.insert(v);
                        }
                    }
                    _ => {}
                }
                let decided = signed.values().filter(|(_, votes)| is_majority(votes.len(), &all));
                let decided: Vec<&MembershipChange> = decided.map(|(change, _)| change).collect();
                prop_assert!(decided.windows(2).all(|two| two[0] == two[1]), "{decided:?}");
            }
        }
    }

    /// One voter has accepted a change, and its proposer is gone. If all others answer, the change
    /// cannot have been decided.
    #[test]
    fn an_abandoned_change_does_not_stand_in_the_way() {
        let voters: BTreeSet<NodeId> = (0..3).map(id).collect();
        let ballot = |round| Ballot { round, by: id(1), nonce: 0 };
        let empty = AcceptorState::new(1, ballot(2));
        let accepted = AcceptorState { accepted: Some((ballot(1), change(1))), ..empty.clone() };
        assert_eq!(must_repeat(&voters, [&accepted, &empty].into_iter()), Some(&change(1)));
        assert_eq!(must_repeat(&voters, [&accepted, &empty, &empty].into_iter()), None);
    }
}
