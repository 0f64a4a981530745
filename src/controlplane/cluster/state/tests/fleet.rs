//! Hosts that come and go: their ranges, their votes, and the records that they leave behind.

use super::super::history::MAX_MISSED_REMOVALS;
use super::*;
use crate::cluster::extensions;
use crate::cluster::replica::{HistoryFloor, MIN_KEPT_DECISIONS};
use crate::cluster::voting::{Ballot, MembershipChange, QuorumDecision};

const HOUR: Duration = Duration::from_secs(3600);

fn start(mesh: &Mesh, n: usize, entries: Vec<SignedEntry>) -> ClusterState {
    let (identity, origin) = (identity(n), IdentityOrigin::Made);
    let start = ClusterStart { identity, origin, node: node(n), generation: 2, entries };
    ClusterState::new(mesh.now, start, [n as u8; 32], [n as u8; 16])
}

/// Hosts that all vote. The first hour, in which new members vote at once, is over.
fn fleet(hosts: usize) -> Mesh {
    let mut mesh = Mesh::new(hosts);
    mesh.run(10_000);
    mesh.now += 2 * HOUR;
    mesh.run(10_000);
    assert_eq!(mesh.hosts[0].voters().len(), hosts);
    mesh
}

/// Lets host 0 admit the next host. Returns the number of entries in the answer.
fn add_host(mesh: &mut Mesh) -> usize {
    let n = mesh.hosts.len();
    let answer = mesh.hosts[0].admit(mesh.now, id(n), RpcRequest::to_join(&identity(n), &node(n)));
    let RpcResponse::Entries(entries) = answer else { panic!("{answer:?}") };
    let count = entries.len();
    mesh.hosts.push(start(mesh, n, entries));
    mesh.run(5000);
    count
}

fn lose(mesh: &mut Mesh, n: usize) {
    mesh.cut.insert(n);
    mesh.run(10_000);
    mesh.hosts[0].remove(mesh.now, vec![id(n)]).unwrap();
    while mesh.removals.is_empty() {
        mesh.run(10);
    }
    assert_eq!(mesh.removals.pop(), Some(Ok(())));
}

/// Lets host 0 write the admissions and removals of nodes that never run, with the votes of hosts 0 to 2.
fn come_and_go(mesh: &mut Mesh, count: usize) {
    let (voters, signers) = (mesh.hosts[0].voters(), [0, 1, 2].map(identity));
    let replica = &mut mesh.hosts[0].local.replica;
    for _ in 0..count {
        let (number, mut node) = (replica.next_decision(), NodeId([0xee; 32]));
        node.0[..8].copy_from_slice(&number.to_be_bytes());
        replica.write(EntryKey::Member(node), Some(EntryBody::Member(MemberBody { exchange: node.0 })));
        let ballot = Ballot { round: 1, by: replica.me(), nonce: 0 };
        let change = MembershipChange::of_voters(replica.me(), voters.clone());
        let change = MembershipChange { removed: [node].into(), ..change };
        let votes = signers.iter().map(|voter| (voter.id(), voter.sign_vote(number, ballot, &change))).collect();
        replica.write(EntryKey::Decision(number), Some(EntryBody::Decision(QuorumDecision { ballot, change, votes })));
    }
    mesh.hosts[0].after_changes(mesh.now);
    mesh.run(100_000);
}

fn give(mesh: &mut Mesh, from: usize, to: usize, range: NumberRange) {
    let answer = mesh.hosts[from].request(mesh.now, id(to), share(POOL, RangeRequest::Exactly(range)));
    mesh.hosts[to].merge_entries(mesh.now, id(from), answer).unwrap();
    mesh.run(2000);
}

fn tell(mesh: &mut Mesh, to: usize, from: usize, entries: Vec<SignedEntry>) {
    mesh.hosts[to].request(mesh.now, id(from), RpcRequest::Exchange { entries, want: Vec::new() });
}

#[test]
fn numbers_in_use_go_only_to_an_heir_that_knows_of_the_use() {
    let mut mesh = fleet(3);
    mesh.hosts[0].publish_network(mesh.now, &network(1));
    mesh.hosts[0].reserve(network(1).id, IpAddr::from([10, 1, 0, 7]), Now::MAX);
    let is_informed = |mesh: &mut Mesh| {
        let answer = mesh.hosts[1].request(mesh.now, id(0), ClusterState::ASK_HEIR);
        matches!(answer, RpcResponse::Ranges(digest) if mesh.hosts[0].is_informed(digest))
    };
    assert!(!is_informed(&mut mesh));
    mesh.hosts[0].hand_over(mesh.now, id(1), false);
    mesh.run(2000);
    let vni = NumberRange { first: 4097, last: 4097 };
    assert_eq!(mesh.owned(0, 0, IpamResource::Vni).unwrap().ranges, vni.into());
    assert!(is_informed(&mut mesh));
    mesh.hosts[0].hand_over(mesh.now, id(1), true);
    mesh.run(2000);
    assert!(mesh.owned(1, 1, IpamResource::Vni).unwrap().ranges.covers(vni));
    assert_eq!(mesh.owned(0, 0, POOL).unwrap().ranges, addresses(7, 7).into(), "an endpoint is to come");
    assert_eq!(mesh.check(POOL), 256);
}

/// Host 4, which had most of a pool, is removed while host 3 is off. Host 1 has 32 addresses.
fn removed_while_one_is_off() -> Mesh {
    let mut mesh = fleet(5);
    mesh.hosts[4].publish_network(mesh.now, &network(1));
    mesh.run(1000);
    give(&mut mesh, 4, 1, addresses(32, 63));
    mesh.cut.insert(3);
    lose(&mut mesh, 4);
    mesh.run(5000);
    assert_eq!(mesh.check(POOL), 32);
    mesh
}

#[test]
fn ranges_come_back_although_the_members_are_never_all_up() {
    let mut mesh = removed_while_one_is_off();
    assert!(mesh.hosts[0].has_ownerless_ranges());
    mesh.cut.insert(2);
    mesh.run(10_000);
    mesh.cut.remove(&3);
    mesh.run(20_000);
    assert_eq!(mesh.check(POOL), 256);
    assert!(!mesh.hosts[0].has_ownerless_ranges());
}

/// The successor hears that host 1 no longer has a range, but not that host 2 has it.
#[test]
fn a_range_that_moves_between_absent_members_is_not_reclaimed() {
    let mut mesh = removed_while_one_is_off();
    mesh.apart.extend([1, 2]);
    give(&mut mesh, 1, 2, addresses(32, 47));
    mesh.run(10_000);
    assert!(mesh.owned(1, 1, POOL).unwrap().given.is_empty());
    let entry = mesh.hosts[1].replica().entry(&EntryKey::OwnedRanges(id(1), POOL)).cloned();
    tell(&mut mesh, 0, 1, entry.into_iter().collect());
    mesh.cut.remove(&3);
    mesh.run(20_000);
    assert_eq!(mesh.check(POOL), 32);
    mesh.apart.clear();
    mesh.run(20_000);
    assert_eq!(mesh.check(POOL), 256);
}

#[test]
#[ignore = "slow: the gate runs it"]
fn the_longest_serving_member_takes_the_seat_of_a_lost_voter() {
    let mut mesh = fleet(3);
    (0..3).for_each(|_| _ = add_host(&mut mesh));
    mesh.run(60_000);
    assert_eq!(mesh.hosts[0].on_probation(mesh.now).len(), 3);
    lose(&mut mesh, 1);
    mesh.run(5000);
    assert_eq!(mesh.hosts[0].voters(), [id(0), id(2), id(3)].into());
    // Nobody removes this one.
    mesh.cut.insert(2);
    mesh.run(80_000);
    assert_eq!(mesh.hosts[0].voters(), [id(0), id(3), id(4)].into());
}

#[test]
fn a_voter_that_leaves_beside_a_dead_one_does_not_end_the_quorum() {
    let mut mesh = fleet(3);
    (0..2).for_each(|_| _ = add_host(&mut mesh));
    mesh.cut.insert(2);
    mesh.run(10_000);
    let farewell = mesh.hosts[1].leave_request(mesh.now).unwrap();
    assert_eq!(mesh.hosts[0].request(mesh.now, id(1), farewell), RpcResponse::Done);
    mesh.run(10_000);
    assert_eq!(mesh.hosts[0].voters(), [id(0), id(3), id(4)].into());
}

/// Host 2 is captured, and has made up the later hosts.
#[test]
#[ignore = "slow: the gate runs it"]
fn a_voter_gains_no_vote_by_falling_silent() {
    let mut mesh = fleet(3);
    mesh.now += 24 * HOUR;
    mesh.run(10_000);
    (0..2).for_each(|_| _ = add_host(&mut mesh));
    for _ in 0..2 {
        mesh.cut.insert(2);
        mesh.run(80_000);
        mesh.cut.clear();
        mesh.run(40_000);
        assert_eq!(mesh.hosts[0].voters(), [id(0), id(1), id(3)].into());
    }
}

#[test]
#[ignore = "slow: the gate runs it"]
fn a_seat_stays_vacant_for_an_hour() {
    let mut mesh = fleet(5);
    (3..5).for_each(|n| lose(&mut mesh, n));
    add_host(&mut mesh);
    assert!(mesh.hosts[0].voters().contains(&id(5)));
    mesh.now += HOUR;
    mesh.run(10_000);
    add_host(&mut mesh);
    assert_eq!(mesh.hosts[0].voters().len(), 4);
}

#[test]
#[ignore = "slow: the gate runs it"]
fn departed_nodes_are_forgotten_and_stay_out() {
    let mut mesh = fleet(5);
    mesh.hosts[3].publish_network(mesh.now, &network(1));
    mesh.hosts[4].publish_network(mesh.now, &network(2));
    mesh.hosts[4].write(mesh.now, EntryKey::Network(network(2).id), None);
    mesh.run(1000);
    let old: Vec<SignedEntry> = mesh.hosts[0].replica().entries().cloned().collect();
    (3..5).for_each(|n| lose(&mut mesh, n));
    come_and_go(&mut mesh, 160);
    let replica = mesh.hosts[1].replica();
    assert!(replica.decisions().count() < 150 && replica.admitted().count() < 150);
    assert!(replica.is_removed(&id(3)), "it has signed a network");
    assert!(replica.entry(&EntryKey::Member(id(4))).is_none());

    // A new member verifies all that is left.
    assert!(add_host(&mut mesh) < 310);
    assert_eq!(mesh.hosts[5].networks().collect::<Vec<_>>(), [&network(1)]);
    assert_eq!(mesh.digests(0), mesh.digests(5));

    // Neither a member's old entries bring the node back, nor its own request with the token.
    tell(&mut mesh, 0, 1, old);
    mesh.cut.remove(&4);
    mesh.run(30_000);
    assert!([0, 1, 2, 5].iter().all(|n| mesh.hosts[*n].replica().members().count() == 4));
    assert!(mesh.hosts[4].disowned_by().is_some());
    assert_eq!(mesh.check(POOL), 256);
}

#[test]
#[ignore = "slow: the gate runs it"]
fn a_member_that_is_off_holds_the_history_and_catches_up() {
    let mut mesh = fleet(4);
    mesh.cut.insert(3);
    mesh.run(10_000);
    come_and_go(&mut mesh, 160);
    assert_eq!(mesh.hosts[0].replica().history_start(), 0);
    mesh.cut.clear();
    mesh.run(120_000);
    assert!(mesh.hosts[3].replica().history_start() > 0);
    assert_eq!(mesh.digests(0), mesh.digests(3));

    mesh.cut.insert(3);
    mesh.run(10_000);
    come_and_go(&mut mesh, MAX_MISSED_REMOVALS);
    assert!(mesh.hosts[0].replica().is_member(&id(3)));
    mesh.now += HOUR;
    mesh.run(120_000);
    assert!(mesh.hosts[0].replica().is_removed(&id(3)));
    assert!(mesh.hosts[0].replica().decisions().count() < 150);
}

#[test]
#[ignore = "slow: the gate runs it"]
fn the_history_survives_false_floors() {
    let mut mesh = fleet(3);
    come_and_go(&mut mesh, 150);
    mesh.run(90_000);
    assert!(mesh.hosts[0].replica().history_start() > 0);
    for decision in [u64::MAX, 0] {
        let floor = HistoryFloor { decision, pinned: [1, u64::MAX].into() };
        mesh.hosts[2].write(mesh.now, HistoryFloor::KEY, Some(extensions::body(&floor)));
        mesh.run(1000);
        assert!(!mesh.hosts[0].has_missed_history());
        mesh.run(30_000);
        let replica = mesh.hosts[0].replica();
        assert!(replica.decisions().count() as u64 >= MIN_KEPT_DECISIONS);
        assert_eq!(replica.history_floor().decision, replica.history_start());
        assert_eq!(mesh.digests(0), mesh.digests(2));
    }
}

/// Host 3 starts from a backup that is older than the floor.
#[test]
#[ignore = "slow: the gate runs it"]
fn a_member_that_cannot_catch_up_knows_it() {
    let mut mesh = fleet(4);
    let backup: Vec<SignedEntry> = mesh.hosts[3].replica().entries().cloned().collect();
    come_and_go(&mut mesh, 150);
    let (identity, origin) = (identity(3), IdentityOrigin::Made);
    let again = ClusterStart { identity, origin, node: node(3), generation: 9, entries: backup };
    mesh.hosts[3] = ClusterState::new(mesh.now, again, [9; 32], [9; 16]);
    mesh.run(30_000);
    assert!(mesh.hosts[3].has_missed_history());
    assert!(!mesh.hosts[0].has_missed_history());
}
