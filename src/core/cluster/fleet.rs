//! Automatic cluster bootstrap: hosts with the same host list and join token form one cluster, without a command.
//!
//! A host that belongs to no cluster polls every host of the list, and only hosts with the token get an answer.
//! Founding needs a quorum of the list.
//!
//! | answers | the host |
//! | --- | --- |
//! | a member of the cluster answers | joins |
//! | no member answers, a quorum (more than half) of the list waits, this host is the first of the list | founds the
//! cluster | | otherwise | retries with exponential backoff |

use std::collections::BTreeSet;
use std::time::Duration;

use super::entry::NodeId;
use super::rpc::Response;

/// The backoff after the first round. It doubles with each further round.
const FIRST_PAUSE: Duration = Duration::from_millis(500);
const LONGEST_PAUSE: Duration = Duration::from_secs(8);

/// The answer of a listed host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The host is a member, and can admit others.
    Member,
    /// The host with this id belongs to no cluster yet.
    Waiting(NodeId),
    /// The host does not answer, or has another token.
    Nothing,
}

impl Answer {
    /// The answer in a response to [`Request::Ping`](super::rpc::Request::Ping).
    pub fn of(response: &Response) -> Answer {
        match response {
            Response::Done => Answer::Member,
            Response::Waiting(id) => Answer::Waiting(*id),
            _ => Answer::Nothing,
        }
    }
}

/// What to do after polling the list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Join through one of the members.
    Join,
    /// Found the cluster, as its first member.
    Found,
    /// Ask again after a [`pause`].
    Wait,
}

/// Decides by the answers of all hosts of the list, in its order. A host of the list counts
/// itself as waiting.
pub fn decide(me: NodeId, answers: &[Answer]) -> Step {
    if answers.contains(&Answer::Member) {
        return Step::Join;
    }
    let id = |answer: &Answer| if let Answer::Waiting(id) = answer { Some(*id) } else { None };
    // A host that is on the list by two names counts once.
    let waiting: BTreeSet<NodeId> = answers.iter().filter_map(id).collect();
    match answers.first() == Some(&Answer::Waiting(me)) && 2 * waiting.len() > answers.len() {
        true => Step::Found,
        false => Step::Wait,
    }
}

/// Exponential backoff after `rounds` failed rounds. The random `chance` adds ±25 % of jitter, so that hosts do not
/// retry in lockstep.
pub fn pause(rounds: u32, chance: u8) -> Duration {
    let pause = FIRST_PAUSE.saturating_mul(1 << rounds.min(8)).min(LONGEST_PAUSE);
    pause.mul_f64(0.75 + f64::from(chance) / 512.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: Answer = Answer::Waiting(NodeId([1; 32]));
    const OTHER: Answer = Answer::Waiting(NodeId([2; 32]));

    fn step(answers: &[Answer]) -> Step {
        decide(NodeId([1; 32]), answers)
    }

    #[test]
    fn the_first_of_the_list_sets_the_cluster_up_once_more_than_half_wait() {
        assert_eq!(step(&[ME]), Step::Found);
        assert_eq!(step(&[ME, Answer::Nothing]), Step::Wait);
        assert_eq!(step(&[ME, OTHER, Answer::Nothing]), Step::Found);
        assert_eq!(step(&[ME, OTHER, Answer::Nothing, Answer::Nothing]), Step::Wait);
        assert_eq!(step(&[OTHER, ME, ME]), Step::Wait);
        assert_eq!(step(&[Answer::Nothing, ME, OTHER]), Step::Wait);
        assert_eq!(step(&[]), Step::Wait);
    }

    #[test]
    fn a_host_with_two_names_counts_once() {
        assert_eq!(step(&[ME, ME, Answer::Nothing]), Step::Wait);
        assert_eq!(step(&[ME, OTHER, OTHER, Answer::Nothing]), Step::Wait);
    }

    #[test]
    fn nobody_sets_up_a_second_cluster_while_a_member_answers() {
        assert_eq!(step(&[ME, OTHER, Answer::Member]), Step::Join);
        assert_eq!(step(&[Answer::Nothing, Answer::Nothing, Answer::Member]), Step::Join);
    }

    #[test]
    fn pauses_grow_up_to_a_limit() {
        assert_eq!(pause(0, 128), FIRST_PAUSE);
        assert_eq!(pause(1, 128), 2 * FIRST_PAUSE);
        assert_eq!(pause(u32::MAX, 128), LONGEST_PAUSE);
        assert!(pause(0, 0) < pause(0, u8::MAX));
    }
}
