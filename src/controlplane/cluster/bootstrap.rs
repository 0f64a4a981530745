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
//!
//! A name may have the addresses of several hosts. Resolvers sort them differently on each host, so the lowest address
//! counts as the first.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use super::entry::NodeId;
use super::rpc::RpcResponse;
use crate::compact::{CollectBTree, OrderBy};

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

/// The answer at one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressAnswer {
    pub at: SocketAddr,
    pub answer: BootstrapAnswer,
}

/// The answers that a waiting host has got in one round.
#[derive(Clone, Debug)]
pub struct BootstrapRound {
    pub me: NodeId,
    /// Whether this host's control address is of IPv4. All members have one family.
    pub is_ipv4: bool,
    /// The addresses of each item of the list. At its own, this host counts as waiting.
    pub listed: Vec<Vec<AddressAnswer>>,
    /// The members of a cluster with this token that have called this host lately.
    pub callers: Vec<AddressAnswer>,
}

impl BootstrapRound {
    pub fn step(&self) -> BootstrapStep {
        if !self.members().is_empty() {
            return BootstrapStep::Join;
        }
        // A caller that does not answer may be behind NAT. Its cluster exists all the same.
        if self.callers.iter().any(|caller| caller.answer == BootstrapAnswer::Nothing) {
            return BootstrapStep::Wait;
        }

        let mut answers = Vec::new();
        for addresses in &self.listed {
            let hosts = self.hosts_among(addresses);
            if hosts.is_empty() {
                answers.push(BootstrapAnswer::Nothing);
            }
            answers.extend(hosts.iter().map(|host| host.answer));
        }
        decide(self.me, &answers)
    }

    /// The addresses at which members have answered, those of this host's family first.
    pub fn members(&self) -> Vec<SocketAddr> {
        let all = self.listed.iter().flatten().chain(&self.callers);
        let members = all.filter(|address| address.answer == BootstrapAnswer::Member).map(|address| address.at);
        let mut members = Vec::from_iter(members.into_set());
        members.order_by_key(|at| at.is_ipv4() != self.is_ipv4);
        members
    }

    /// One address for each host that an item of the list is known to stand for, the lowest first.
    ///
    /// A daemon listens at one address, so a silent one may be a second address of a host that has answered. Only of
    /// its own addresses does this host know that. In its own name, the other silent ones are therefore further hosts.
    pub fn hosts_among(&self, addresses: &[AddressAnswer]) -> Vec<AddressAnswer> {
        let is_own_name = addresses.iter().any(|address| address.answer == BootstrapAnswer::Waiting(self.me));
        let mut addresses = addresses.to_vec();
        addresses.order_by_key(|address| address.at);

        let mut waiting = BTreeSet::new();
        addresses.retain(|address| match address.answer {
            BootstrapAnswer::Member => true,
            BootstrapAnswer::Waiting(id) => waiting.insert(id),
            BootstrapAnswer::Nothing => is_own_name && address.at.is_ipv4() == self.is_ipv4,
        });
        addresses
    }
}

/// Decides by the answers of all hosts of the list, in its order. A host of the list counts
/// itself as waiting.
pub fn decide(me: NodeId, answers: &[BootstrapAnswer]) -> BootstrapStep {
    if answers.contains(&BootstrapAnswer::Member) {
        return BootstrapStep::Join;
    }

    // A host that is on the list by two names counts once.
    let mut waiting = BTreeSet::new();
    for answer in answers {
        if let BootstrapAnswer::Waiting(id) = answer {
            waiting.insert(*id);
        }
    }

    let is_first_of_list = answers.first() == Some(&BootstrapAnswer::Waiting(me));
    match is_first_of_list && 2 * waiting.len() > answers.len() {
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

    /// A round of a host with IPv4, whose list has these names.
    fn round(names: &[&[(&str, BootstrapAnswer)]]) -> BootstrapRound {
        let address = |(ip, answer): &(&str, BootstrapAnswer)| AddressAnswer {
            at: SocketAddr::new(ip.parse().unwrap(), 7946),
            answer: *answer,
        };
        let listed = names.iter().map(|name| name.iter().map(address).collect()).collect();
        BootstrapRound { me: NodeId([1; 32]), is_ipv4: true, listed, callers: Vec::new() }
    }

    #[test]
    fn of_the_hosts_of_one_name_the_lowest_sets_the_cluster_up_once_more_than_half_wait() {
        use BootstrapAnswer::{Member, Nothing};
        let step = |name: &[(&str, BootstrapAnswer)]| round(&[name]).step();
        assert_eq!(step(&[("10.0.0.2", OTHER), ("10.0.0.1", ME), ("10.0.0.3", Nothing)]), BootstrapStep::Found);
        assert_eq!(step(&[("10.0.0.2", ME), ("10.0.0.1", OTHER)]), BootstrapStep::Wait);
        assert_eq!(step(&[("10.0.0.1", ME), ("10.0.0.2", Nothing)]), BootstrapStep::Wait);
        assert_eq!(step(&[("10.0.0.1", ME), ("10.0.0.2", Member)]), BootstrapStep::Join);
    }

    #[test]
    fn a_host_with_several_addresses_counts_once() {
        use BootstrapAnswer::Nothing;
        let own = [("10.0.0.1", ME), ("10.9.0.1", ME), ("fd00::1", Nothing)];
        let other = [("10.0.0.2", OTHER), ("10.9.0.2", Nothing), ("fd00::2", Nothing)];
        assert_eq!(round(&[&own]).step(), BootstrapStep::Found);
        assert_eq!(round(&[&own, &other, &[]]).step(), BootstrapStep::Found);
        assert_eq!(round(&[&own, &[]]).step(), BootstrapStep::Wait);
    }

    #[test]
    fn nobody_sets_up_a_second_cluster_while_a_member_calls() {
        let mut round = round(&[&[("10.0.0.1", ME)]]);
        round.callers.push(AddressAnswer { at: "10.0.0.2:7946".parse().unwrap(), answer: BootstrapAnswer::Nothing });
        assert_eq!(round.step(), BootstrapStep::Wait);
        round.callers[0].answer = BootstrapAnswer::Member;
        assert_eq!(round.step(), BootstrapStep::Join);
    }

    #[test]
    fn pauses_grow_up_to_a_limit() {
        assert_eq!(pause(0, 128), INITIAL_BOOTSTRAP_BACKOFF);
        assert_eq!(pause(1, 128), 2 * INITIAL_BOOTSTRAP_BACKOFF);
        assert_eq!(pause(u32::MAX, 128), MAX_BOOTSTRAP_BACKOFF);
        assert!(pause(0, 0) < pause(0, u8::MAX));
    }
}
