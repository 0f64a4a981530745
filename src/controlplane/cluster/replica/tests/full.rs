//! Members that write more than there is room for.

use super::super::budget::{BudgetAccount, BudgetBytes};
use super::*;

/// An endpoint's entry of about a kilobyte.
fn long(owner: u8, which: u16, version: u64) -> SignedEntry {
    let EntryBody::Endpoint(body) = endpoint(owner) else { panic!() };
    let body = EndpointBody { aliases: vec!["a".repeat(50); 15], ..body };
    identity(owner).sign_entry(endpoint_key(owner, which), EntryVersion(version), Some(EntryBody::Endpoint(body)))
}

fn count(replica: &Replica, owner: u8) -> usize {
    replica.entries().filter(|e| e.author == id(owner) && matches!(e.key, EntryKey::Endpoint(..))).count()
}

fn used(replica: &Replica) -> usize {
    replica.budget.used(BudgetAccount::Live).total
}

/// Leaves room for so many more bytes of live entries, and as many of tombstones.
fn leave_room(replica: &mut Replica, bytes: usize) {
    let limit = |account| BudgetBytes { pool: usize::MAX, total: replica.budget.used(account).total + bytes };
    replica.budget.limits = [BudgetAccount::Live, BudgetAccount::Tombstones].map(limit);
}

/// Replicas of hosts 1 to `n`, with room for about a hundred more long entries.
fn small(n: u8) -> Vec<Replica> {
    let mut replicas = cluster(n);
    for replica in &mut replicas {
        leave_room(replica, 100 * budget::cost(&long(1, 0, 1)));
    }
    replicas
}

#[test]
fn whoever_uses_most_gives_way() {
    let mut replicas = small(3);
    for n in 0..300 {
        replicas[0].accept(id(2), vec![long(2, n, 50)]);
    }
    assert_eq!(count(&replicas[0], 2), 100);
    assert!(refusals(&replicas[0], 2, EntryRefusal::TooMuch) >= 200);
    // Host 3 gets as much room as host 2 keeps.
    for n in 0..50 {
        assert_eq!(replicas[0].accept(id(2), vec![long(3, n, 60)]), 1);
    }
    assert_eq!((count(&replicas[0], 2), count(&replicas[0], 3)), (50, 50));
    assert_eq!(refusals(&replicas[0], 3, EntryRefusal::TooMuch), 0);
    // Known entries can change, and this host's own entries always have room.
    assert_eq!(replicas[0].accept(id(2), vec![long(2, 0, 70)]), 1);
    (0..200).for_each(|n| write_endpoint(&mut replicas[0], n, true));
    assert_eq!(count(&replicas[0], 1), 200);
    // A deleted entry leaves its room.
    let before = used(&replicas[0]);
    let deleted = (0..50).map(|n| identity(3).sign_entry(endpoint_key(3, n), EntryVersion(80), None));
    replicas[0].accept(id(3), deleted.collect());
    assert_eq!(used(&replicas[0]), before - 50 * budget::cost(&long(3, 0, 60)));
}

/// Members that the attacker has made up count as the attacker.
#[test]
fn made_up_members_take_no_room_from_others() {
    let mut replicas = small(4);
    let (honest, attacked) = pair(&mut replicas, 2, 0).unwrap();
    for n in 0..10 {
        let entry = long(3, n, 50);
        honest.accept(id(3), vec![entry.clone()]);
        attacked.accept(id(3), vec![entry]);
    }
    // Host 2 admits 100 members in a row, each by the one before, and each writes a little.
    for n in 100..200u8 {
        let by = if n == 100 { 2 } else { n - 1 };
        let admission = identity(by).sign_entry(EntryKey::Member(id(n)), EntryVersion(u64::from(n)), Some(admitted(n)));
        let mut entries = vec![admission];
        entries.extend((0..3).map(|which| long(n, which, 300)));
        attacked.accept(id(2), entries);
    }
    assert_eq!(count(attacked, 3), 10);
    for n in 10..40 {
        assert_eq!(attacked.accept(id(3), vec![long(3, n, 400)]), 1);
    }
    assert_eq!(count(attacked, 3), 40);
    assert_eq!(refusals(attacked, 3, EntryRefusal::TooMuch), 0);
    assert!(used(attacked) <= attacked.budget.limits[0].total);
}

/// A member cannot claim to have admitted another's members.
#[test]
fn the_first_admission_counts() {
    let mut replicas = cluster(3);
    let first = replicas[0].entry(&EntryKey::Member(id(2))).unwrap().clone();
    for version in [0, 1, 50] {
        let claim = identity(3).sign_entry(EntryKey::Member(id(2)), EntryVersion(version), Some(admitted(2)));
        assert_eq!(replicas[0].accept(id(3), vec![claim]), 0);
    }
    assert_eq!(replicas[0].entry(&EntryKey::Member(id(2))), Some(&first));
}

#[test]
fn two_hosts_that_took_different_entries_agree_again() {
    let mut replicas = small(4);
    let (a, b) = pair(&mut replicas, 0, 1).unwrap();
    for n in 0..150 {
        a.accept(id(3), vec![long(3, n, 50)]);
        b.accept(id(3), vec![long(3, 299 - n, 50)]);
    }
    for n in 0..20 {
        a.accept(id(4), vec![long(4, n, 60)]);
        b.accept(id(4), vec![long(4, 20 + n, 60)]);
    }
    assert_ne!(all(a), all(b));
    sync(a, b);
    assert_eq!(all(a), all(b));
    assert_eq!((count(a, 3), count(a, 4)), (60, 40));
}

/// Entries without room on another host do not hold up the rest.
#[test]
fn those_who_say_little_pass_first() {
    let mut replicas = cluster(4);
    let (a, b) = pair(&mut replicas, 0, 1).unwrap();
    leave_room(b, 100 * budget::cost(&long(1, 0, 1)));
    let EntryBody::Endpoint(body) = endpoint(3) else { panic!() };
    let body = EntryBody::Endpoint(EndpointBody { aliases: vec!["a".repeat(63); 60], ..body });
    let longest = |n| identity(3).sign_entry(endpoint_key(3, n), EntryVersion(50), Some(body.clone()));
    // The entries are more than a message has room for.
    a.accept(id(3), (0..300).map(longest).collect());
    a.accept(id(4), (0..40).map(|n| long(4, n, 50)).collect());
    let keys = b.answer_bucket_keys((0..64).flat_map(buckets::buckets_in).collect(), None);
    let step = a.continue_sync(None, &keys);
    let Some(SyncStep::Compared { exchange: Some((RpcRequest::Exchange { entries, want }, _)), .. }) = step else {
        panic!("{step:?}")
    };
    b.answer_exchange(id(1), entries, &want);
    assert_eq!(count(b, 4), 40);
}

#[test]
fn a_host_knows_after_a_restart_what_it_has_stored() {
    let mut replicas = small(2);
    (0..200).for_each(|n| write_endpoint(&mut replicas[0], n, true));
    replicas[0].accept(id(2), (0..100).map(|n| long(2, n, 50)).collect());
    let stored = all(&replicas[0]);
    let mut again = Replica::new(identity(1));
    leave_room(&mut again, 1);
    again.restore(stored.clone());
    assert_eq!(all(&again), stored);
}

#[test]
#[ignore = "slow: the gate runs it"]
fn there_are_only_so_many_members() {
    let mut replicas = cluster(2);
    let made_up = |n: usize, by: u8| {
        let mut id = [7; 32];
        id[..8].copy_from_slice(&n.to_be_bytes());
        identity(by).sign_entry(EntryKey::Member(NodeId(id)), EntryVersion(50), Some(admitted(9)))
    };
    replicas[0].accept(id(2), (0..budget::MAX_CLUSTER_MEMBERS + 10).map(|n| made_up(n, 2)).collect());
    assert_eq!(replicas[0].members().count(), budget::MAX_CLUSTER_MEMBERS);
    assert_eq!(refusals(&replicas[0], 2, EntryRefusal::TooMuch), 12);
    replicas[0].accept(id(1), vec![super::members::decision(1, &[1, 2], &[2])]);
    assert_eq!(replicas[0].members().count(), budget::MAX_CLUSTER_MEMBERS - 1);
    assert_eq!(replicas[0].accept(id(1), vec![made_up(9999, 1)]), 1, "there is room again");
}

/// An attacker cannot write entries whose cost is less than twice their bytes on disk, and the pool is 40 MB.
#[test]
fn a_captured_member_costs_a_bounded_number_of_bytes() {
    assert_eq!(ReplicaBudget::default().limits.map(|limit| limit.pool), [40 << 20; 2]);
    let EntryBody::Network(plain) = network(1, "n") else { panic!() };
    let of = |labels: usize, len: usize| {
        let labels = (0..labels).map(|i| (format!("{i:x}"), "x".repeat(len))).collect();
        Some(EntryBody::Network(NetworkBody { labels, ..plain.clone() }))
    };
    // `measured` is the memory of one entry, estimated from the resident memory of a replica with many such
    // entries. The values are doubled for the tables' copy, which was not measured.
    for (body, measured) in [(None, 900), (of(0, 0), 2 * 700), (of(2500, 0), 2 * 320_000), (of(1, 15_000), 2 * 15_700)]
    {
        let mut replica = cluster(2).remove(0);
        let entry = |n: u8| {
            let body = body.clone().map(|body| match body {
                EntryBody::Network(network) => EntryBody::Network(NetworkBody { id: Id([n; 32]), ..network }),
                other => other,
            });
            identity(2).sign_entry(EntryKey::Network(Id([n; 32])), EntryVersion(50), body)
        };
        assert!(budget::cost(&entry(1)) >= measured, "{} of {measured}", budget::cost(&entry(1)));
        let before = replica.entries().count();
        leave_room(&mut replica, 20 * budget::cost(&entry(1)));
        replica.accept(id(2), (1..40).map(entry).collect());
        assert_eq!(replica.entries().count(), before + 20);
        let encoded: usize = replica.entries().map(crate::cluster::replica::gossip_queue::encoded_len).sum();
        let counted = used(&replica) + replica.budget.used(BudgetAccount::Tombstones).total;
        assert!(2 * encoded <= counted + 2000, "{encoded} bytes on the disk");
    }
}
