//! Automatic cluster bootstrap: hosts with the same host list and join token form one cluster, without a command.
//!
//! A host that belongs to no cluster polls every host of the list, and only hosts with the token get an answer.
//! Founding needs a quorum of the list.
//!
//! | answers | the host |
//! | --- | --- |
//! | a member of the cluster answers | joins |
//! | no member answers, a quorum (more than half) of the list waits, this host is its first | founds the cluster |
//! | otherwise | retries with exponential backoff |

use std::collections::BTreeSet;
use std::time::Duration;

use super::entry::NodeId;
use super::rpc::RpcResponse;
use crate::core::compact::CollectBTree;

released_names!(core_cluster_bootstrap);

/// The backoff after the first round. It doubles with each further round.
const INITIAL_BOOTSTRAP_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BOOTSTRAP_BACKOFF: Duration = Duration::from_secs(8);

/// The answer of a listed host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BootstrapAnswer {
    /// The host is a member, and can admit others.
    Member,
    /// The host with this id belongs to no cluster yet.
    Waiting(NodeId),
    /// The host does not answer, or has another token.
    Nothing,
}

impl BootstrapAnswer {
    /// The answer in a response to [`RpcRequest::Ping`](super::rpc::RpcRequest::Ping).
    pub fn of(response: &RpcResponse) -> BootstrapAnswer {
        match response {
            RpcResponse::Done => BootstrapAnswer::Member,
            RpcResponse::Waiting(id) => BootstrapAnswer::Waiting(*id),
            _ => BootstrapAnswer::Nothing,
        }
    }
}

/// What to do after polling the list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BootstrapStep {
    /// Join through one of the members.
    Join,
    /// Found the cluster, as its first member.
    Found,
    /// Ask again after a [`pause`].
    Wait,
}

/// Decides by the answers of all hosts of the list, in its order. A host of the list counts
/// itself as waiting.
pub fn decide(me: NodeId, answers: &[BootstrapAnswer]) -> BootstrapStep {
    if answers.contains(&BootstrapAnswer::Member) {
        return BootstrapStep::Join;
    }
    let id = |answer: &BootstrapAnswer| if let BootstrapAnswer::Waiting(id) = answer { Some(*id) } else { None };
    // A host that is on the list by two names counts once.
    let waiting: BTreeSet<NodeId> = answers.iter().filter_map(id).into_set();
    match answers.first() == Some(&BootstrapAnswer::Waiting(me)) && 2 * waiting.len() > answers.len() {
        true => BootstrapStep::Found,
        false => BootstrapStep::Wait,
    }
}

/// Exponential backoff after `rounds` failed rounds. The random `chance` adds ±25 % of jitter, so that hosts do not
/// retry in lockstep.
pub fn pause(rounds: u32, chance: u8) -> Duration {
    let pause = INITIAL_BOOTSTRAP_BACKOFF.saturating_mul(1 << rounds.min(8)).min(MAX_BOOTSTRAP_BACKOFF);
    pause.mul_f64(0.75 + f64::from(chance) / 512.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: BootstrapAnswer = BootstrapAnswer::Waiting(NodeId([1; 32]));
    const OTHER: BootstrapAnswer = BootstrapAnswer::Waiting(NodeId([2; 32]));

    fn step(answers: &[BootstrapAnswer]) -> BootstrapStep {
        decide(NodeId([1; 32]), answers)
    }

    #[test]
    fn the_first_of_the_list_sets_the_cluster_up_once_more_than_half_wait() {
        assert_eq!(step(&[ME]), BootstrapStep::Found);
        assert_eq!(step(&[ME, BootstrapAnswer::Nothing]), BootstrapStep::Wait);
        assert_eq!(step(&[ME, OTHER, BootstrapAnswer::Nothing]), BootstrapStep::Found);
        assert_eq!(step(&[ME, OTHER, BootstrapAnswer::Nothing, BootstrapAnswer::Nothing]), BootstrapStep::Wait);
        assert_eq!(step(&[OTHER, ME, ME]), BootstrapStep::Wait);
        assert_eq!(step(&[BootstrapAnswer::Nothing, ME, OTHER]), BootstrapStep::Wait);
        assert_eq!(step(&[]), BootstrapStep::Wait);
    }

    #[test]
    fn a_host_with_two_names_counts_once() {
        assert_eq!(step(&[ME, ME, BootstrapAnswer::Nothing]), BootstrapStep::Wait);
        assert_eq!(step(&[ME, OTHER, OTHER, BootstrapAnswer::Nothing]), BootstrapStep::Wait);
    }

    #[test]
    fn nobody_sets_up_a_second_cluster_while_a_member_answers() {
        assert_eq!(step(&[ME, OTHER, BootstrapAnswer::Member]), BootstrapStep::Join);
        assert_eq!(
            step(&[BootstrapAnswer::Nothing, BootstrapAnswer::Nothing, BootstrapAnswer::Member]),
            BootstrapStep::Join
        );
    }

    #[test]
    fn pauses_grow_up_to_a_limit() {
        assert_eq!(pause(0, 128), INITIAL_BOOTSTRAP_BACKOFF);
        assert_eq!(pause(1, 128), 2 * INITIAL_BOOTSTRAP_BACKOFF);
        assert_eq!(pause(u32::MAX, 128), MAX_BOOTSTRAP_BACKOFF);
        assert!(pause(0, 0) < pause(0, u8::MAX));
    }
}
