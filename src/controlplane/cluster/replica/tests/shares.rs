//! The members' shares, the common pool, and own writes that do not fit.

use super::super::budget::{BudgetAccount, BudgetBytes};
use super::*;

/// Writes as a command does, and takes the write back if it does not fit.
fn try_write(replica: &mut Replica, key: EntryKey, body: Option<EntryBody>) -> Result<(), String> {
    replica.begin_undo();
    replica.write(key, body);
    let replaced = replica.take_replaced();
    replica.check_room(&replaced).inspect_err(|_| replica.put_back(replaced))
}

/// A network that costs over 600 kB, for its many labels.
fn heavy(n: u8) -> (EntryKey, Option<EntryBody>) {
    let EntryBody::Network(plain) = network(n, "n") else { panic!() };
    let labels = (0..2500).map(|i| (format!("{i:x}"), "x".to_owned())).collect();
    (EntryKey::Network(Id([n; 32])), Some(EntryBody::Network(NetworkBody { labels, ..plain })))
}

/// Fills the tables as members do that have signed nothing: `insert` checks no signature.
fn insert_many(replica: &mut Replica, owner: u8, count: u16, body: &Option<EntryBody>) {
    let sample = identity(owner).sign_entry(endpoint_key(owner, 0), EntryVersion(50), body.clone());
    let EntryKey::Endpoint(node, network, _) = sample.key else { panic!() };
    for n in 0..count {
        let mut id = [9; 32];
        id[..2].copy_from_slice(&n.to_be_bytes());
        replica.insert(SignedEntry { key: EntryKey::Endpoint(node, network, Id(id)), ..sample.clone() });
    }
}

#[test]
fn a_write_that_does_not_fit_is_refused_after_a_warning_and_containers_still_start() {
    let mut replicas = cluster(2);
    let (writer, other) = pair(&mut replicas, 0, 1).unwrap();
    for replica in [&mut *writer, &mut *other] {
        replica.budget.limits[0].pool = 10 << 20;
    }
    let mut warned = Vec::new();
    let mut create = |n| {
        warned.push(writer.room_warnings().count());
        let (key, body) = heavy(n);
        try_write(writer, key, body).err()
    };
    let refusal = (1..100).find_map(&mut create).unwrap();
    assert!(refusal.starts_with("the cluster's tables are full") && refusal.contains("of 8 MB"), "{refusal}");
    let quiet = warned.iter().filter(|warnings| **warnings == 0).count();
    assert!(warned.is_sorted() && (70..=90).contains(&(100 * quiet / warned.len())), "{warned:?}");
    assert_eq!(try_write(writer, endpoint_key(1, 1), Some(endpoint(1))), Ok(()));
    sync(writer, other);
    assert_eq!((all(writer), other.refused().len()), (all(other), 0));
    // What needs no more room is always allowed.
    writer.budget.limits[0].pool = 1 << 20;
    assert_eq!(try_write(writer, heavy(1).0, Some(network(1, "small"))), Ok(()));
    assert_eq!(try_write(writer, heavy(2).0, None), Ok(()));
    // Beyond its share, a host needs the pool for containers too.
    let attached = (2..1000).take_while(|n| try_write(writer, endpoint_key(1, *n), Some(endpoint(1))).is_ok());
    assert!((300..400).contains(&attached.count()));
}

#[test]
fn the_budget_grows_with_the_members() {
    let mut replica = cluster(1).remove(0);
    let EntryBody::Endpoint(body) = endpoint(1) else { panic!() };
    let body = Some(EntryBody::Endpoint(EndpointBody { aliases: vec!["a".repeat(63); 60], ..body }));
    for n in 2..=120 {
        replica.write(EntryKey::Member(id(n)), Some(admitted(n)));
        insert_many(&mut replica, n, 30, &body);
    }
    assert!(replica.budget.used(BudgetAccount::Live).total > 40 << 20);
    let news = identity(2).sign_entry(endpoint_key(2, 1), EntryVersion(200), body);
    assert_eq!((replica.accept(id(2), vec![news]), replica.refused().len()), (1, 0));
    assert_eq!(try_write(&mut replica, endpoint_key(1, 1), Some(endpoint(1))), Ok(()));
    assert_eq!(replica.room_warnings().count(), 0);
}

#[test]
fn tombstones_and_floods_take_no_room_from_a_share() {
    let mut replica = cluster(3).remove(0);
    let live = |owner, n| identity(owner).sign_entry(endpoint_key(owner, n), EntryVersion(60), Some(endpoint(owner)));
    let cost = budget::cost(&live(2, 0));
    replica.budget.share = 20 * cost;
    replica.budget.limits = [BudgetBytes { pool: 10 * cost, total: usize::MAX }; 2];
    replica.accept(id(2), (0..15).map(|n| live(2, n)).collect());
    let dead = |n| identity(2).sign_entry(endpoint_key(2, n), EntryVersion(100 + u64::from(n)), None);
    replica.accept(id(2), (100..200).map(dead).collect());
    assert!(replica.budget.used(BudgetAccount::Tombstones).pool <= 10 * cost);
    assert!(replica.is_deleted(&endpoint_key(2, 199)) && !replica.is_deleted(&endpoint_key(2, 100)));
    replica.accept(id(3), (0..100).map(|n| live(3, n)).collect());
    replica.accept(id(2), (15..18).map(|n| live(2, n)).collect());
    let of = |owner| replica.endpoints().filter(|(node, ..)| *node == id(owner)).count();
    assert!(of(2) == 18 && (20..30).contains(&of(3)), "{} and {}", of(2), of(3));
}

#[test]
fn the_shares_of_made_up_members_have_a_limit_together() {
    let mut replica = cluster(3).remove(0);
    let live = |owner, n| identity(owner).sign_entry(endpoint_key(owner, n), EntryVersion(90), Some(endpoint(owner)));
    let limit = replica.budget.used(BudgetAccount::Live).total + 30 * budget::cost(&live(2, 0));
    replica.budget.limits[0].total = limit;
    for n in 10..30 {
        let admission = identity(2).sign_entry(EntryKey::Member(id(n)), EntryVersion(50), Some(admitted(n)));
        replica.accept(id(2), [admission].into_iter().chain((0..3).map(|which| live(n, which))).collect());
    }
    // The founder has admitted both, so the comparison is between host 3 and host 2 with all its members.
    assert_eq!(replica.accept(id(3), (0..10).map(|n| live(3, n)).collect()), 10);
    assert!(replica.budget.used(BudgetAccount::Live).total <= limit);
    assert_eq!(replica.endpoints().count(), 30);
}

/// With other numbers, the hosts of a mixed cluster would evict different entries.
#[test]
fn entries_cost_as_much_as_in_released_versions() {
    let cost = |(key, body)| budget::cost(&identity(1).sign_entry(key, EntryVersion(60), body));

    assert_eq!(cost((EntryKey::Member(id(2)), Some(admitted(2)))), 0);
    assert_eq!(cost((EntryKey::Node(id(1)), Some(node_of_release("1")))), 1376);
    assert_eq!(cost((EntryKey::Network(Id([1; 32])), Some(network(1, "app")))), 1418);
    assert_eq!(cost((endpoint_key(1, 0), Some(endpoint(1)))), 1456);
    assert_eq!(cost((endpoint_key(1, 0), None)), 1390);
    assert_eq!(cost(heavy(1)), 670_232);
}
