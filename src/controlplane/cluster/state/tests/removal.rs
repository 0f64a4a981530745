//! Removals: the votes, and the removed nodes' ranges, networks and services.

use super::*;
use crate::cluster::voting::{AcceptorState, Ballot, MembershipChange, QuorumDecision, RemovalReason};

fn known_to(mesh: &Mesh, n: usize) -> Vec<SignedEntry> {
    mesh.hosts[n].replica().entries().cloned().collect()
}

/// Removes nodes, and returns the result. Waits 20 seconds at most.
fn remove(mesh: &mut Mesh, by: usize, dead: &[usize]) -> Result<(), String> {
    let now = mesh.now;
    mesh.hosts[by].remove(now, dead.iter().map(|n| id(*n)).collect())?;
    for _ in 0..200 {
        if let Some(result) = mesh.removals.pop() {
            return result;
        }
        mesh.run(100);
    }
    panic!("the removal does not end");
}

/// Sends all entries of host `of` to host `to`, in the name of host `by`.
fn tell(mesh: &mut Mesh, of: usize, by: usize, to: usize) {
    let (now, entries) = (mesh.now, known_to(mesh, of));
    mesh.hosts[to].request(now, id(by), RpcRequest::Exchange { entries, want: Vec::new() });
}

#[test]
fn a_removed_hosts_ranges_have_a_successor_and_it_is_shut_out() {
    let mut mesh = Mesh::new(3);
    let now = mesh.now;
    mesh.hosts[2].publish_network(now, &network(1));
    mesh.run(1000);
    // Host 1 gets a part just before host 2 is lost.
    let want = RangeRequest::Exactly(addresses(32, 63));
    let now = mesh.now;
    let transfer = mesh.hosts[2].request(now, id(1), share(POOL, want));
    mesh.hosts[1].merge_entries(now, id(2), transfer).unwrap();
    mesh.cut.insert(2);
    mesh.run(20_000);
    assert!(!mesh.hosts[0].is_up(&id(2)));
    let now = mesh.now;
    mesh.hosts[0].remove(now, vec![id(2)]).unwrap();
    mesh.run(5000);
    assert_eq!(mesh.removals, [Ok(())]);
    for n in 0..2 {
        assert!(mesh.hosts[n].replica().is_removed(&id(2)));
        assert!(mesh.owned(n, 2, POOL).is_none());
        assert_eq!(mesh.hosts[n].unsettled(), []);
        assert_eq!(mesh.hosts[n].networks().collect::<Vec<_>>(), [&network(1)]);
    }
    assert_eq!(mesh.owned(0, 1, POOL).unwrap().ranges.count(), 32);
    assert_eq!(mesh.owned(0, 0, POOL).unwrap().ranges.count(), 224);
    assert_eq!(mesh.check(POOL), 256);
    mesh.run(20_000);
    assert_eq!(mesh.hosts[0].key_number(), 2, "the removed host knows the old key");

    // Host 2 comes back and does not know of its removal.
    let before = mesh.digests(0);
    mesh.cut.clear();
    mesh.run(20_000);
    assert_eq!(mesh.digests(0), before);
    assert!(!mesh.hosts[0].is_up(&id(2)));
    let now = mesh.now;
    for request in [RpcRequest::Ping, mesh.hosts[2].replica().begin_sync(None)] {
        let answer = mesh.hosts[0].request(now, id(2), request);
        assert!(matches!(answer, RpcResponse::Removed(_)), "{answer:?}");
    }
    let own = mesh.hosts[2].replica().entry(&EntryKey::Node(id(2))).cloned();
    let join = RpcRequest::Join { exchange: [1; 32], entries: own.into_iter().collect() };
    let RpcResponse::Refused(why) = mesh.hosts[0].admit(now, id(2), join) else { panic!() };
    assert!(why.contains("run `vxmesh cluster leave`"), "{why}");
}

#[test]
fn a_removal_that_cannot_be_stored_does_not_come_about() {
    let mut mesh = Mesh::new(3);
    mesh.cut.insert(2);
    mesh.run(20_000);
    mesh.hosts[0].set_store_failed(true);
    let now = mesh.now;
    let why = mesh.hosts[0].remove(now, vec![id(2)]).unwrap_err();
    assert!(why.contains("cannot write its state"), "{why}");
    // A voter that cannot store its promise does not vote.
    mesh.hosts[0].set_store_failed(false);
    mesh.hosts[1].set_store_failed(true);
    let why = remove(&mut mesh, 0, &[2]).unwrap_err();
    assert!(why.contains("cannot write its state"), "{why}");
    assert!(mesh.hosts[0].replica().is_member(&id(2)));
    mesh.hosts[1].set_store_failed(false);
    remove(&mut mesh, 0, &[2]).unwrap();
}

/// A dead host does not prevent the removal of another one. The removed host's ranges wait for the dead host.
#[test]
fn more_than_half_of_the_voters_remove_a_node() {
    let mut mesh = Mesh::new(5);
    let now = mesh.now;
    mesh.hosts[4].publish_network(now, &network(1));
    mesh.run(1000);
    mesh.cut.extend([3, 4]);
    mesh.run(20_000);
    assert_eq!(mesh.hosts[0].voters().len(), 5);
    remove(&mut mesh, 0, &[4]).unwrap();
    mesh.run(30_000);
    assert_eq!(mesh.hosts[1].unsettled(), [id(3)]);
    assert!(mesh.owned(0, 0, POOL).is_none());
    mesh.cut.remove(&3);
    mesh.run(30_000);
    assert_eq!(mesh.hosts[1].unsettled(), []);
    assert_eq!(mesh.check(POOL), 256);
    assert_eq!(mesh.digests(0), mesh.digests(3));
}

#[test]
fn half_of_the_voters_remove_nobody() {
    let mut mesh = Mesh::new(4);
    mesh.cut.extend([2, 3]);
    mesh.run(20_000);
    let why = remove(&mut mesh, 0, &[3]).unwrap_err();
    assert!(why.contains("4 voters must agree, and n2, n3 cannot be reached"), "{why}");
    let now = mesh.now;
    let why = mesh.hosts[0].remove(now, vec![id(0)]).unwrap_err();
    assert!(why.contains("not another member"), "{why}");
}

/// The user declares the lost hosts gone for good. Each remaining host must be told to follow.
#[test]
fn a_cluster_that_has_lost_half_of_its_voters_can_be_recovered() {
    let mut mesh = Mesh::new(4);
    mesh.run(10_000);
    let now = mesh.now;
    let why = mesh.hosts[0].recover(now).unwrap_err();
    assert!(why.contains("nothing to recover from"), "{why}");
    mesh.hosts[3].publish_network(now, &network(1));
    mesh.run(1000);
    mesh.cut.insert(3);
    mesh.run(20_000);
    let now = mesh.now;
    let why = mesh.hosts[0].recover(now).unwrap_err();
    assert!(why.contains("vxmesh node rm"), "{why}");
    mesh.cut.insert(2);
    mesh.run(20_000);
    let now = mesh.now;
    assert_eq!(mesh.hosts[0].recover(now), Ok([id(2), id(3)].into()));
    mesh.run(10_000);
    assert!(mesh.hosts[1].replica().is_member(&id(3)), "nobody has told host 1");
    mesh.hosts[1].follow_recovery(true);
    mesh.run(30_000);
    mesh.hosts[1].follow_recovery(false);
    assert!(mesh.hosts[1].replica().is_removed(&id(3)));
    assert_eq!(mesh.digests(0), mesh.digests(1));
    assert_eq!(mesh.hosts[1].networks().count(), 1);
    assert_eq!(mesh.check(POOL), 256);
    assert_eq!(mesh.hosts[0].voters(), [id(0), id(1)].into());

    // A removed host comes back. Too few voters have signed its removal, so it cannot check what the others say.
    mesh.cut.remove(&3);
    mesh.run(20_000);
    assert_eq!(mesh.hosts[3].removed_by(), None);
    assert!([Some(id(0)), Some(id(1))].contains(&mesh.hosts[3].disowned_by()));
    assert_eq!(mesh.hosts[0].disowned_by(), None);
}

/// The two removed hosts are the majority of the old voters.
#[test]
fn hosts_that_return_together_after_a_recovery_know_it_and_remove_nobody() {
    let mut mesh = Mesh::new(3);
    mesh.run(10_000);
    mesh.cut = [1, 2].into();
    mesh.run(20_000);
    let now = mesh.now;
    assert_eq!(mesh.hosts[0].recover(now), Ok([id(1), id(2)].into()));
    mesh.cut.clear();
    mesh.run(30_000);
    for n in [1, 2] {
        assert_eq!(mesh.hosts[n].up(), [id(3 - n)]);
        assert_eq!(mesh.hosts[n].disowners().collect::<Vec<_>>(), [id(0)]);
        let now = mesh.now;
        mesh.hosts[n].remove_absent(now, Duration::from_secs(1));
        mesh.run(10_000);
        assert!(mesh.hosts[n].replica().is_member(&id(0)));
    }
}

/// One voter has agreed to remove host 4, which comes back. Then two voters are lost, and nobody knows whether
/// they agreed, too.
#[test]
fn a_removal_that_may_have_been_decided_blocks_until_the_cluster_is_recovered() {
    let mut mesh = Mesh::new(5);
    mesh.run(10_000);
    assert_eq!(mesh.hosts[0].voters().len(), 5);
    mesh.cut.insert(4);
    mesh.run(20_000);
    let number = mesh.hosts[0].replica().decisions().next().unwrap().0 + 1;
    let ballot = Ballot { round: 1, by: id(2), nonce: 0 };
    let change = Box::new(MembershipChange {
        removed: [id(4)].into(),
        reason: RemovalReason::Command,
        successor: id(2),
        voters: (0..4).map(id).collect(),
    });
    let now = mesh.now;
    let request = RpcRequest::Vote { number, ballot, change, entries: Vec::new() };
    mesh.hosts[1].request(now, id(2), request);
    mesh.cut = [2, 3].into();
    mesh.run(20_000);
    let why = remove(&mut mesh, 0, &[3]).unwrap_err();
    assert!(why.contains("can still reach n4") && why.contains("cluster recover"), "{why}");
    let now = mesh.now;
    assert_eq!(mesh.hosts[0].recover(now), Ok([id(2), id(3)].into()));
}

/// Voters have agreed that host 4 loses its seat, and it comes back. Host 3 is lost, and may have agreed, too.
#[test]
fn a_voter_that_returns_while_it_loses_its_seat_blocks_no_decision() {
    let mut mesh = Mesh::new(5);
    mesh.run(10_000);
    mesh.cut.insert(4);
    mesh.run(20_000);
    let number = mesh.hosts[0].replica().next_decision();
    let ballot = Ballot { round: 1, by: id(3), nonce: 0 };
    let change = Box::new(MembershipChange::of_voters(id(3), (0..4).map(id).collect()));
    let (now, request) = (mesh.now, RpcRequest::Vote { number, ballot, change, entries: Vec::new() });
    for voter in [1, 2] {
        assert!(matches!(mesh.hosts[voter].request(now, id(3), request.clone()), RpcResponse::Vote(_)));
    }
    mesh.cut = [3].into();
    mesh.run(20_000);
    assert!(mesh.hosts[0].can_decide(mesh.now));
    remove(&mut mesh, 0, &[3]).unwrap();
    assert!(mesh.hosts[0].replica().is_member(&id(4)));
}

#[test]
fn a_member_that_stays_away_is_removed_and_may_join_again() {
    let mut mesh = Mesh::new(4);
    mesh.cut.insert(3);
    let limit = Duration::from_secs(60);
    let run = |mesh: &mut Mesh, seconds: u64| {
        for _ in 0..seconds {
            mesh.run(1000);
            let now = mesh.now;
            mesh.hosts[..3].iter_mut().for_each(|host| host.remove_absent(now, limit));
        }
    };
    run(&mut mesh, 50);
    assert!(mesh.hosts[0].replica().is_member(&id(3)));
    run(&mut mesh, 40);
    for host in &mesh.hosts[..3] {
        let (_, removal) = host.replica().latest_removal().unwrap();
        assert_eq!(removal.change.removed, [id(3)].into());
        assert_eq!(removal.change.reason, RemovalReason::Absent);
        assert_eq!(host.up().len(), 2);
    }
    assert!(mesh.forgotten.is_empty());
    mesh.cut.clear();
    mesh.run(20_000);
    assert_eq!(mesh.forgotten, [3]);
    // Without more than half of the voters, nobody is removed.
    mesh.cut.extend([1, 2]);
    run(&mut mesh, 90);
    assert_eq!(mesh.hosts[0].replica().members().count(), 3);
}

/// An attacker with all keys of a member sends any message.
#[test]
fn a_captured_member_removes_nobody() {
    let mut mesh = Mesh::new(3);
    let captured = identity(2);
    let (latest, voters) = (mesh.hosts[0].replica().decisions().next().unwrap().0, mesh.hosts[0].voters());
    let number = latest + 1;
    let ballot = Ballot { round: 9, by: id(2), nonce: 0 };
    let removal = |n: usize| MembershipChange {
        removed: [id(n)].into(),
        reason: RemovalReason::Command,
        successor: id(2),
        voters: [id(2)].into(),
    };
    let members: Vec<NodeId> = voters.into_iter().collect();
    for n in 0..2 {
        // The attacker's own vote, in everybody's name.
        let change = removal(n);
        let vote = captured.sign_vote(number, ballot, &change);
        let votes = members.iter().map(|id| (*id, vote)).collect();
        let decision = EntryBody::Decision(QuorumDecision { ballot, change: change.clone(), votes });
        let entry = captured.sign_entry(EntryKey::Decision(number), EntryVersion(99), Some(decision));
        let now = mesh.now;
        let told = RpcRequest::Exchange { entries: vec![entry], want: Vec::new() };
        mesh.hosts[0].request(now, id(2), told);
        assert!(mesh.hosts[0].replica().refused()[&(id(2), EntryRefusal::TooFewVotes)] > n as u64);
        // The other voters do not vote against a host that answers.
        let entries = known_to(&mesh, 2);
        let ask = RpcRequest::Vote { number, ballot, change: Box::new(change), entries };
        for voter in &mut mesh.hosts[..2] {
            let answer = voter.request(now, id(2), ask.clone());
            assert!(matches!(answer, RpcResponse::Refused(_)), "{answer:?}");
        }
    }
    mesh.run(20_000);
    for host in &mesh.hosts[..3] {
        assert_eq!(host.up().len(), 2);
    }
}

/// The captured voter claims to have accepted another change, which would then have to be proposed again.
#[test]
fn a_captured_voter_does_not_stand_in_the_way_of_a_removal() {
    for captured in 1..4 {
        let mut mesh = Mesh::new(5);
        mesh.cut.insert(4);
        mesh.run(20_000);
        let number = mesh.hosts[0].replica().decisions().next().unwrap().0 + 1;
        let ballot = Ballot { round: 1, by: id(captured), nonce: 0 };
        let lie = MembershipChange {
            removed: [id(0)].into(),
            reason: RemovalReason::Command,
            successor: id(captured),
            voters: [id(captured)].into(),
        };
        let record = AcceptorState { number, promised: ballot, accepted: Some((ballot, lie)) };
        mesh.hosts[captured].local.rewrite_node(|node| node.vote = Some(Box::new(record)));
        remove(&mut mesh, 0, &[4]).unwrap();
        assert!(mesh.hosts[captured].replica().is_member(&id(0)));
    }
}

/// The captured host 2 begins the last possible ballot, and is then cut off.
#[test]
fn a_cluster_can_be_recovered_after_somebody_has_used_up_the_ballots() {
    let mut mesh = Mesh::new(3);
    mesh.run(20_000);
    let number = mesh.hosts[0].replica().next_decision();
    let ballot = Ballot { round: u32::MAX, by: id(2), nonce: u64::MAX };
    for n in 0..2 {
        let begin = RpcRequest::Promise { number, ballot };
        let answer = mesh.hosts[n].request(mesh.now, id(2), begin.clone());
        assert!(matches!(answer, RpcResponse::Promise(_)));
        let answer = mesh.hosts[n].request(mesh.now, id(1 - n), begin);
        assert!(matches!(answer, RpcResponse::Refused(_)), "in the name of another node");
    }
    mesh.cut.insert(2);
    mesh.run(20_000);
    let why = remove(&mut mesh, 0, &[2]).unwrap_err();
    assert!(why.contains("cluster recover"), "{why}");
    let now = mesh.now;
    assert_eq!(mesh.hosts[0].recover(now).unwrap(), [id(2)].into());
}

/// Three of four voters must agree, and the vote of one is false. A host that counted it would go on with a
/// decision that no other host accepts.
#[test]
fn a_false_vote_does_not_count() {
    let mut mesh = Mesh::new(4);
    mesh.run(20_000);
    mesh.liars.insert(2);
    mesh.cut.insert(3);
    mesh.run(20_000);
    remove(&mut mesh, 0, &[3]).unwrap_err();
    assert!((0..3).all(|n| mesh.hosts[n].replica().is_member(&id(3))));
    mesh.liars.clear();
    remove(&mut mesh, 0, &[3]).unwrap();
}

/// Voters have accepted the removal of host 2, and nobody has written the decision. Host 2 must not complete its own
/// removal, because a removed host cannot tell the others.
#[test]
fn a_host_does_not_decide_its_own_removal() {
    let mut mesh = Mesh::new(3);
    mesh.cut.insert(0);
    mesh.run(20_000);
    let number = mesh.hosts[1].replica().decisions().next().unwrap().0 + 1;
    let ballot = Ballot { round: 1, by: id(0), nonce: 0 };
    let voters = [id(1)].into();
    let removed = [id(2)].into();
    let change = MembershipChange { removed, reason: RemovalReason::Left, successor: id(0), voters };
    for n in [1, 2] {
        let accepted = Some((ballot, change.clone()));
        let record = AcceptorState { number, promised: ballot, accepted };
        mesh.hosts[n].local.rewrite_node(|node| node.vote = Some(Box::new(record)));
    }
    let why = remove(&mut mesh, 2, &[0]).unwrap_err();
    assert!(why.contains("run the command on another host"), "{why}");
    assert_eq!(mesh.hosts[2].removed_by(), None);
    remove(&mut mesh, 1, &[0]).unwrap();
    mesh.run(10_000);
    assert_eq!(mesh.hosts[2].removed_by(), Some(id(0)));
    assert_eq!(mesh.hosts[1].replica().members().collect::<Vec<_>>(), [id(1)]);
}

/// Members that a captured member makes up do not vote until the voters have known them for a day. The first
/// hour of the cluster, in which all members vote at once, is over.
#[test]
#[ignore = "slow: the gate runs it"]
fn made_up_members_do_not_vote() {
    let mut mesh = Mesh::new(3);
    mesh.now += Duration::from_secs(2 * 3600);
    mesh.run(60_000);
    for n in 3..9 {
        mesh.join(2, n);
    }
    mesh.run(60_000);
    assert_eq!(mesh.hosts[0].up().len(), 8);
    assert_eq!(mesh.hosts[0].voters(), [id(0), id(1), id(2)].into());
    mesh.now += Duration::from_secs(24 * 3600);
    mesh.run(60_000);
    assert_eq!(mesh.hosts[0].voters().len(), 7);
}

#[test]
#[ignore = "slow: the gate runs it"]
fn another_member_votes_in_the_place_of_one_that_is_away() {
    let mut mesh = Mesh::new(9);
    mesh.run(5000);
    let voters = mesh.hosts[0].voters();
    assert_eq!(voters.len(), 7);
    let away: Vec<usize> = (1..9).filter(|n| voters.contains(&id(*n))).take(2).collect();
    mesh.cut.extend(&away);
    mesh.run(90_000);
    let now = mesh.hosts[0].voters();
    assert_eq!(now.len(), 7);
    assert!(away.iter().all(|n| !now.contains(&id(*n))));
}

#[test]
fn two_hosts_remove_at_once() {
    let mut mesh = Mesh::new(5);
    mesh.cut.extend([3, 4]);
    mesh.run(20_000);
    let now = mesh.now;
    mesh.hosts[0].remove(now, vec![id(3)]).unwrap();
    mesh.hosts[1].remove(now, vec![id(4), id(3)]).unwrap();
    let again = mesh.hosts[1].remove(now, vec![id(4)]).unwrap_err();
    assert!(again.contains("in progress"), "{again}");
    mesh.run(10_000);
    assert_eq!(mesh.removals, [Ok(()), Ok(())]);
    for n in 0..3 {
        assert_eq!(mesh.hosts[n].replica().members().count(), 3);
        assert_eq!(mesh.digests(0), mesh.digests(n));
    }
}

#[test]
fn two_hosts_become_one_when_one_leaves() {
    let mut mesh = Mesh::new(2);
    let now = mesh.now;
    mesh.hosts[1].publish_network(now, &network(1));
    let farewell = mesh.hosts[1].leave_request(now).unwrap();
    assert_eq!(mesh.hosts[0].request(now, id(1), farewell), RpcResponse::Done);
    mesh.run(1000);
    assert_eq!(mesh.removals, [Ok(())]);
    assert!(mesh.hosts[0].replica().decisions().next().unwrap().1.change.reason == RemovalReason::Left);
    assert_eq!(mesh.owned(0, 0, POOL).unwrap().ranges.count(), 256);
}

/// Host 2 is removed by host 3, which joined when host 2 was away.
fn removed_by_a_newcomer() -> Mesh {
    let mut mesh = Mesh::new(3);
    let now = mesh.now;
    mesh.hosts[2].publish_network(now, &network(1));
    mesh.run(10_000);
    mesh.cut.insert(2);
    mesh.run(20_000);
    mesh.join(0, 3);
    mesh.run(5000);
    remove(&mut mesh, 3, &[2]).unwrap();
    mesh.run(5000);
    mesh
}

#[test]
fn a_removed_host_that_comes_back_is_told_and_falls_silent() {
    let mut mesh = removed_by_a_newcomer();
    assert_eq!(mesh.hosts[2].removed_by(), None);
    let before = mesh.digests(2);
    mesh.cut.clear();
    mesh.run(20_000);
    assert_eq!(mesh.hosts[2].removed_by(), Some(id(3)));
    assert_eq!(mesh.hosts[2].up(), []);
    let sees = |host: &ClusterState| (0..2).any(|n| host.is_visible(mesh.now, &id(n)));
    assert!(!sees(&mesh.hosts[2]));
    let kept = |of: &Mesh| of.owned(2, 2, POOL).is_some();
    assert!(kept(&mesh), "what it holds itself it can still take down in order");
    assert_eq!(before.len(), mesh.digests(2).len());
    // Host 2 sends nothing more, and gives no ranges away.
    mesh.sent.clear();
    let refused = mesh.refused(0);
    mesh.run(20_000);
    assert_eq!(mesh.refused(0), refused);
    let now = mesh.now;
    let share = share(POOL, RangeRequest::Within(addresses(0, 255), 0));
    assert!(matches!(mesh.hosts[2].request(now, id(0), share), RpcResponse::Refused(_)));
    // After a restart, host 2 does not know of its removal until it can ask another host.
    mesh.restart(2);
    assert_eq!(mesh.hosts[2].removed_by(), None);
    mesh.run(1000);
    assert_eq!(mesh.hosts[2].removed_by(), Some(id(3)));
    assert!(!mesh.hosts[2].is_visible(mesh.now, &id(0)), "also early after a start");
}

#[test]
fn hosts_are_known_by_their_keys_also_when_removed() {
    let mesh = removed_by_a_newcomer();
    for n in 0..4 {
        let key = identity(n).x25519_public();
        assert_eq!(mesh.hosts[0].peer_by_x25519_key(&key), Some(id(n)), "{n}");
    }
    assert_eq!(mesh.hosts[0].peer_by_x25519_key(&identity(9).x25519_public()), None);
}

/// Hosts 0 to 2, of which host 2 has a network. Host 2 is then cut off, admits host 3 and gives it addresses.
fn with_a_secret_member() -> Mesh {
    let mut mesh = Mesh::new(3);
    let now = mesh.now;
    mesh.hosts[2].publish_network(now, &network(1));
    mesh.run(1000);
    mesh.cut.extend([2, 3]);
    mesh.join(2, 3);
    tell(&mut mesh, 2, 2, 3);
    let want = RangeRequest::Exactly(addresses(32, 63));
    let now = mesh.now;
    let transfer = mesh.hosts[2].request(now, id(3), share(POOL, want));
    mesh.hosts[3].merge_entries(now, id(2), transfer).unwrap();
    assert_eq!(mesh.owned(3, 3, POOL).unwrap().ranges.count(), 32);
    mesh.run(20_000);
    assert!(!mesh.hosts[0].is_up(&id(2)));
    mesh
}

#[test]
fn whom_only_the_removed_one_knew_never_belongs() {
    let mut mesh = with_a_secret_member();
    remove(&mut mesh, 0, &[2]).unwrap();
    // Host 3 finds the others, and joins again.
    mesh.cut.remove(&3);
    mesh.run(20_000);
    assert!(mesh.refused(0) > 0);
    assert_eq!(mesh.check(POOL), 256);
    for (n, host) in mesh.hosts[..2].iter().enumerate() {
        assert!(!host.replica().is_member(&id(3)), "host {n} takes it in");
    }
    assert_eq!(mesh.digests(0), mesh.digests(1));
    assert_eq!(mesh.hosts[3].up(), [], "it is alone, and sees that");
}

/// Only host 1 knows host 3 when host 2, which has admitted host 3, is removed.
#[test]
fn a_member_stays_if_anybody_knows_it() {
    let mut mesh = with_a_secret_member();
    let tables = RpcRequest::Exchange { entries: known_to(&mesh, 3), want: Vec::new() };
    mesh.cut.insert(1);
    let now = mesh.now;
    mesh.hosts[1].request(now, id(0), tables);
    assert!(mesh.hosts[1].replica().is_member(&id(3)));
    mesh.cut.remove(&1);
    remove(&mut mesh, 0, &[2]).unwrap();
    mesh.run(30_000);
    assert!(mesh.hosts[0].replica().is_member(&id(3)));
    assert_eq!(mesh.hosts[0].unsettled(), [id(3)]);
    mesh.cut.remove(&3);
    mesh.run(30_000);
    assert!(mesh.hosts[0].is_up(&id(3)));
    assert_eq!(mesh.owned(0, 3, POOL).unwrap().ranges.count(), 32);
    assert_eq!(mesh.check(POOL), 256);
    assert_eq!(mesh.digests(0), mesh.digests(3));
}

/// Only host 1 knows a network when the network's creator is removed.
#[test]
fn a_network_stays_if_anybody_knows_it() {
    let mut mesh = Mesh::new(3);
    mesh.cut.insert(2);
    mesh.run(20_000);
    let now = mesh.now;
    mesh.hosts[2].publish_network(now, &network(1));
    tell(&mut mesh, 2, 2, 1);
    remove(&mut mesh, 0, &[2]).unwrap();
    mesh.run(30_000);
    for n in 0..2 {
        assert_eq!(mesh.hosts[n].networks().collect::<Vec<_>>(), [&network(1)]);
        assert_eq!(mesh.digests(0), mesh.digests(n));
    }
    assert_eq!(mesh.check(POOL), 256);
    // Members accept no more entries from the removed node.
    let now = mesh.now;
    mesh.hosts[2].write(now, EntryKey::Network(network(1).id), None);
    let entries = known_to(&mesh, 2);
    let answer = mesh.hosts[0].request(now, id(2), RpcRequest::Exchange { entries, want: Vec::new() });
    assert!(matches!(answer, RpcResponse::Removed(_)));
    assert_eq!(mesh.hosts[0].networks().count(), 1);
}

/// The successor is lost before it has taken over the ranges.
#[test]
fn a_successor_can_be_removed_too() {
    let mut mesh = Mesh::new(5);
    let now = mesh.now;
    mesh.hosts[4].publish_network(now, &network(1));
    mesh.run(1000);
    mesh.cut.insert(4);
    mesh.run(20_000);
    let now = mesh.now;
    mesh.hosts[3].remove(now, vec![id(4)]).unwrap();
    while mesh.removals.is_empty() {
        mesh.run(10);
    }
    mesh.cut.insert(3);
    mesh.run(20_000);
    mesh.removals.clear();
    remove(&mut mesh, 0, &[3]).unwrap();
    mesh.run(30_000);
    assert_eq!(mesh.check(POOL), 256);
    for n in 0..3 {
        assert_eq!(mesh.hosts[n].networks().count(), 1);
        assert_eq!(mesh.digests(0), mesh.digests(n));
    }
}

/// People restart the first daemon after they have changed its configuration, and let others join then.
#[test]
fn all_vote_though_the_first_host_has_restarted_before_they_joined() {
    let mut mesh = Mesh::new(1);
    mesh.run(2 * 3600 * 1000);
    mesh.restart(0);
    for n in 1..3 {
        mesh.join(0, n);
    }
    mesh.run(10_000);
    assert_eq!(mesh.hosts[0].voters(), [id(0), id(1), id(2)].into());
}
