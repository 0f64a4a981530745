//! Lists of keys in place of tombstones.

use super::super::key_lists::{KeyList, MAX_LISTED_KEYS, live_keys_key};
use super::*;
use crate::cluster::entry::ExtensionKey;

fn tombstones(replica: &Replica) -> usize {
    replica.entries().filter(|entry| entry.body.is_none()).count()
}

fn network_key(n: u16) -> EntryKey {
    let mut id = [7; 32];
    id[..2].copy_from_slice(&n.to_be_bytes());
    EntryKey::Network(Id(id))
}

/// The host that was away has an old version of the endpoint that stays, and all that were deleted.
#[test]
fn a_list_deletes_what_the_tombstones_did_and_nothing_else() {
    for [asks, answers] in [[0, 1], [1, 0]] {
        let mut replicas = cluster(2);
        let (owner, away) = pair(&mut replicas, 0, 1).unwrap();
        (0..=20).for_each(|n| write_endpoint(owner, n, true));
        sync(owner, away);
        let early = all(away);
        owner.write(endpoint_key(1, 0), Some(endpoint(8)));
        (1..=20).for_each(|n| write_endpoint(owner, n, false));
        assert!(owner.list_live_keys());
        assert_eq!((tombstones(owner), owner.accept(id(2), early)), (0, 0));

        let list = owner.entry(&live_keys_key(id(1))).unwrap().clone();
        let mut told = away.clone();
        told.accept(id(1), vec![list]);
        assert_eq!(told.endpoints().count(), 1);
        assert_eq!(told.get(&endpoint_key(1, 0)), Some(&endpoint(7)), "never hidden");

        let (a, b) = pair(&mut replicas, asks, answers).unwrap();
        sync(a, b);
        assert_eq!(all(a), all(b));
        assert_eq!((a.endpoints().count(), a.get(&endpoint_key(1, 0))), (1, Some(&endpoint(8))));
        assert!(a.refused().is_empty() && b.refused().is_empty());
    }
}

#[test]
fn a_burst_of_deletions_is_listed_at_once_and_signs_no_live_entry_again() {
    let mut replica = cluster(1).remove(0);
    write_endpoint(&mut replica, u16::MAX, true);
    let kept = replica.entry(&endpoint_key(1, u16::MAX)).cloned();
    for n in 0..OWN_TOMBSTONE_THRESHOLD as u16 {
        write_endpoint(&mut replica, n, true);
        write_endpoint(&mut replica, n, false);
    }
    assert_eq!((tombstones(&replica), replica.entry(&endpoint_key(1, u16::MAX)).cloned()), (0, kept));
    // A key can be used again.
    write_endpoint(&mut replica, 0, true);
    let mut again = Replica::new(identity(1));
    again.restore(all(&replica));
    assert_eq!((again.endpoints().count(), all(&again)), (2, all(&replica)));
}

#[test]
fn a_deleted_network_stays_away_after_more_deletions_than_there_are_tombstones() {
    let mut replicas = cluster(2);
    let (busy, away) = pair(&mut replicas, 0, 1).unwrap();
    let (gone, kept) = (EntryKey::Network(Id([1; 32])), EntryKey::Network(Id([2; 32])));
    away.write(gone, Some(network(1, "gone")));
    away.write(kept, Some(network(2, "kept")));
    let extension = ExtensionKey { owner: None, realm: Realm::Network(Id([1; 32])), kind: 77, id: Id::FIRST };
    away.write(EntryKey::Extension(extension), Some(EntryBody::Extension(vec![1])));
    sync(busy, away);
    busy.write(gone, None);
    // These are never sent, so they need no signatures of their own.
    let tombstone = busy.entry(&gone).unwrap().clone();
    for n in 0..4200 {
        busy.clock += 1;
        busy.insert(SignedEntry { key: network_key(n), version: busy.newest(), ..tombstone.clone() });
        if busy.has_many_unowned_tombstones() {
            busy.list_deleted_keys();
        }
    }
    busy.list_deleted_keys();
    assert_eq!(tombstones(busy), 0);
    busy.entries().for_each(|entry| assert_eq!(shape(entry), Ok(())));
    sync(away, busy);
    assert_eq!(all(away), all(busy));
    assert!(away.is_deleted(&gone) && away.get(&kept).is_some() && !away.is_deleted(&EntryKey::Network(Id([3; 32]))));
    assert_eq!(away.entry(&EntryKey::Extension(extension)), None);
}

#[test]
fn a_list_deletes_nothing_that_its_author_could_not() {
    let mut replicas = cluster(2);
    write_endpoint(&mut replicas[0], 1, true);
    let before = all(&replicas[0]);
    let list = KeyList::new(EntryVersion(90), before.iter().map(|entry| &entry.key));
    let none = KeyList::new(EntryVersion(90), [].iter());
    let sign = |key, list: &KeyList| identity(2).sign_entry(key, EntryVersion(99), Some(list.body()));
    let lies = vec![
        sign(list.deleted_keys_key(), &list),
        sign(live_keys_key(id(1)), &none),
        sign(live_keys_key(id(2)), &none),
    ];
    assert_eq!(replicas[0].accept(id(2), lies), 2);
    assert!(before.iter().all(|entry| replicas[0].entry(&entry.key) == Some(entry)));
    // Nor what is written later.
    let ahead = KeyList::new(EntryVersion(u64::MAX), [network_key(1)].iter());
    replicas[0].accept(id(2), vec![sign(ahead.deleted_keys_key(), &ahead)]);
    assert!(!replicas[0].is_deleted(&network_key(1)));
}

#[test]
fn what_a_restored_host_writes_outlasts_its_later_list() {
    let mut replicas = cluster(2);
    let (owner, other) = pair(&mut replicas, 0, 1).unwrap();
    write_endpoint(owner, 1, true);
    let backup = all(owner);
    (2..9).for_each(|n| write_endpoint(owner, n, true));
    write_endpoint(owner, 1, false);
    assert!(owner.list_live_keys());
    sync(owner, other);
    let mut restored = Replica::new(identity(1));
    restored.restore(backup);
    write_endpoint(&mut restored, 100, true);
    sync(&mut restored, other);
    assert_eq!(all(&restored), all(other));
    assert!(other.get(&endpoint_key(1, 100)).is_some() && other.get(&endpoint_key(1, 1)).is_none());
}

#[test]
fn the_longest_list_fits_an_entry_and_its_bytes_stay() {
    let keys: Vec<EntryKey> = (0..MAX_LISTED_KEYS as u16).map(network_key).collect();
    let list = KeyList::new(EntryVersion(u64::MAX - 1), keys.iter());
    let entry = identity(1).sign_entry(live_keys_key(id(1)), EntryVersion(u64::MAX), Some(list.body()));
    assert_eq!(shape(&entry), Ok(()));
    // BLAKE2s of the bytes 2 and 1.
    let short = KeyList::new(EntryVersion(5), [EntryKey::Secret(1)].iter());
    assert_eq!(short.body(), EntryBody::Extension(vec![5, 1, 58, 103, 213, 118, 150, 160, 206, 38]));
    assert_eq!(buckets::bucket_of(&EntryKey::Secret(1)), 378);
}

#[test]
fn a_list_of_deleted_keys_outlasts_its_author_as_its_tombstones_do() {
    let mut replica = cluster(1).remove(0);
    let by_forgotten_node = |key, body| identity(9).sign_entry(key, EntryVersion(20), body);
    let list = KeyList::new(EntryVersion(10), [network_key(1)].iter());
    let deleted_keys = by_forgotten_node(list.deleted_keys_key(), Some(list.body()));
    assert!(!replica.outlasts_its_author(&deleted_keys), "no node is forgotten yet");

    // The gap after decision 0 is forgotten history.
    replica.write(EntryKey::Decision(5), Some(founding(1)));
    assert!(replica.outlasts_its_author(&by_forgotten_node(network_key(1), None)));
    assert!(!replica.outlasts_its_author(&by_forgotten_node(live_keys_key(id(9)), Some(list.body()))));
    assert_eq!(replica.accept(id(1), vec![deleted_keys]), 1);
}
