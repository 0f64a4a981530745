//! Tables that are longer than one message.

use super::*;
use crate::cluster::entry::ExtensionKey;
use crate::cluster::entry::NodeSignature;
use crate::cluster::extensions::RULE_PAGE_KIND;
use crate::cluster::rpc::SyncSummaries;

#[test]
fn a_large_sync_ends_when_all_is_equal_or_nothing_helps() {
    let mut replicas = cluster(2);
    for n in 0..900 {
        let aliases = vec!["a".repeat(63); 60];
        let EntryBody::Endpoint(body) = endpoint(1) else { panic!() };
        let body = EntryBody::Endpoint(EndpointBody { aliases, ..body });
        replicas[n as usize % 2].write(endpoint_key(1 + n as u8 % 2, n), Some(body));
    }
    let (a, b) = pair(&mut replicas, 0, 1).unwrap();
    let rounds = sync(b, a);
    assert!((2..6).contains(&rounds), "{rounds}");
    assert_eq!(digests(a), digests(b));
    let same = digests(a);
    let nothing = SyncSummaries { realms: Vec::new(), have: Vec::new(), end: None };
    assert_eq!(b.answer_digests(&same, None), nothing);
}

/// A node of 0.10 asks so while it lacks the other's description.
#[test]
fn a_comparison_by_realms_is_answered_with_the_differing_keys_in_parts() {
    let mut replica = cluster(1).remove(0);
    let without_endpoints = digests(&replica);
    // Only the keys are sent, so the entries need no valid signatures.
    let mut unsigned = identity(1).sign_entry(EntryKey::Token, EntryVersion(9), Some(endpoint(1)));
    let keys: Vec<EntryKey> = (0..8300).map(|n| endpoint_key(1, n)).collect();
    // A digest is the XOR of the signatures' first bytes. That of 1 to 8300 is not zero, so the realm differs.
    for (n, key) in (1_u64..).zip(&keys) {
        unsigned.signature.r[..8].copy_from_slice(&n.to_be_bytes());
        replica.insert(SignedEntry { key: *key, ..unsigned.clone() });
    }

    let first = replica.answer_digests(&without_endpoints, None);
    let second = replica.answer_digests(&without_endpoints, first.end);

    assert!(first.end.is_some() && second.end.is_none());
    assert_eq!(first.realms, [keys[0].realm()]);
    assert!(first.have.iter().chain(&second.have).map(|(key, ..)| key).eq(&keys));
}

/// Both replicas have most of the endpoints, and each has some that the other lacks.
#[test]
#[ignore = "slow: the gate runs it"]
fn a_network_of_a_hundred_thousand_endpoints_converges() {
    let mut replicas = cluster(8);
    replicas.iter_mut().for_each(|replica| replica.budget.limits[0].pool = usize::MAX);
    // Both replicas have the unsigned entries, so these are never sent.
    let unsigned =
        SignedEntry { version: EntryVersion(9), ..identity(1).sign_entry(EntryKey::Token, EntryVersion(0), None) };
    for n in 0..100_000u32 {
        let (owner, which) = (1 + (n % 8) as u8, (n / 8) as u16);
        let mut signature = NodeSignature { r: [owner; 32], s: [owner; 32] };
        signature.r[..4].copy_from_slice(&n.to_be_bytes());
        let key = endpoint_key(owner, which);
        let body = Some(endpoint(owner));
        let entry = match n % 50 {
            0 | 1 => identity(owner).sign_entry(key, EntryVersion(9), body),
            _ => SignedEntry { key, body, author: id(owner), signature, ..unsigned.clone() },
        };
        match n % 50 {
            0 => replicas[0].insert(entry),
            1 => replicas[1].insert(entry),
            _ => [0, 1].iter().for_each(|i| replicas[*i].insert(entry.clone())),
        }
    }
    let (a, b) = pair(&mut replicas, 0, 1).unwrap();
    let rounds = sync(b, a);
    assert!(rounds >= 12, "in parts: {rounds}");
    assert_eq!(digests(a), digests(b));
    assert_eq!(a.entries().count(), b.entries().count());
    assert!(a.entries().count() > 100_000);
    assert!(a.refused().is_empty() && b.refused().is_empty());
}

/// Each replica has more entries than fit into a part, and all differ.
#[test]
#[ignore = "slow: the gate runs it"]
fn a_sync_by_buckets_goes_on_in_parts() {
    let mut replicas = cluster(2);
    for n in 0..4400 {
        replicas[n as usize % 2].write(endpoint_key(1 + (n % 2) as u8, n), Some(endpoint(1)));
    }
    let (a, b) = pair(&mut replicas, 0, 1).unwrap();
    assert_eq!(sync(a, b), 2);
    assert_eq!((a.endpoints().count(), digests(a)), (4400, digests(b)));
}

#[test]
fn an_endpoint_is_gossiped_after_its_rules_and_its_deletion_before_theirs() {
    let mut replica = cluster(1).remove(0);
    let rules = ExtensionKey { owner: None, realm: Realm::Cluster, kind: RULE_PAGE_KIND, id: Id([9; 32]) };
    let (rules, backend) = (EntryKey::Extension(rules), endpoint_key(1, 1));

    for (is_live, expected) in [(true, [rules, backend]), (false, [backend, rules])] {
        replica.write(backend, is_live.then(|| endpoint(1)));
        replica.write(rules, is_live.then(|| EntryBody::Extension(vec![1])));

        let sent = replica.take_gossip(1200, 2, 1).0.concat();
        let order = sent.iter().map(|entry| entry.key).filter(|key| expected.contains(key));
        assert_eq!(Vec::from_iter(order), expected);
    }
}

#[test]
fn rumours_fit_their_datagram_and_end() {
    let mut replica = cluster(1).remove(0);
    for n in 0..40 {
        write_endpoint(&mut replica, n, true);
    }
    let mut long = vec!["a".repeat(60); 30];
    long[0] = "b".into();
    let body = match endpoint(1) {
        EntryBody::Endpoint(body) => EntryBody::Endpoint(EndpointBody { aliases: long, ..body }),
        _ => panic!(),
    };
    replica.write(endpoint_key(1, 99), Some(body));
    let mut told: BTreeMap<EntryKey, usize> = BTreeMap::new();
    let (mut rounds, mut pushed) = (0, Vec::new());
    loop {
        let (packets, long) = replica.take_gossip(1200, 100, 3);
        if packets.is_empty() {
            break;
        }
        rounds += 1;
        pushed.extend(long.iter().map(|e| e.key));
        let mut once = BTreeSet::new();
        for entries in packets {
            assert!(postcard::to_vec(&entries).unwrap().len() <= 1200);
            assert!(entries.iter().all(|e| once.insert(e.key)), "once to each host a round");
        }
        once.iter().for_each(|key| *told.entry(*key).or_default() += 3);
    }
    assert_eq!(pushed, [endpoint_key(1, 99)]);
    assert!(rounds < 12, "several datagrams a round");
    assert_eq!(told.len(), 43, "40 endpoints, the member, the node and the first decision");
    assert!(told.values().all(|n| *n == 15), "five rounds for 100 hosts: {told:?}");
}
