use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use proptest::prelude::*;
use vxmesh_datapath::wire::mac::Mac;
use vxmesh_datapath::wire::vxlan::Vni;

use super::super::testing::{assert_hidden, identity};
use super::{NodeIdentity, verify};
use crate::cluster::entry::{
    ClusterSecret, EndpointBody, EntryBody, EntryKey, EntryVersion, IpamResource, MemberBody, NodeBody, NodeId,
    NodeSignature, SignedEntry,
};
use crate::cluster::owned::OwnedRanges;
use crate::cluster::voting::{AcceptorState, Ballot, MembershipChange, QuorumDecision, RemovalReason};
use crate::tables::{Id, NetworkBody};

fn entries() -> Vec<SignedEntry> {
    let me = identity(1);
    let id = me.id();
    let network = NetworkBody {
        id: Id([4; 32]),
        name: "blue".into(),
        created: "2024-05-01T00:00:00Z".into(),
        vni: Vni::new(4_096).unwrap(),
        mtu: Some(1_400),
        pools: Vec::new(),
        allocator: Default::default(),
        internal: false,
        options: [("encrypted".to_owned(), String::new())].into(),
        labels: Default::default(),
    };
    let ballot = Ballot { round: 1, by: id, nonce: 0 };
    let voters = BTreeSet::from([id]);
    let change =
        MembershipChange { removed: [NodeId([9; 32])].into(), reason: RemovalReason::Command, successor: id, voters };
    let votes = [(id, me.sign_vote(1, ballot, &change))].into();
    let node = NodeBody {
        name: "a".into(),
        vtep: Ipv4Addr::LOCALHOST.into(),
        control: "[::1]:7946".parse().unwrap(),
        mtu: 1_500,
        program: env!("CARGO_PKG_VERSION").into(),
        floor: EntryVersion(3),
        exchange: [0; 32],
        start: 5,
        leaving: false,
        settled: 4,
        vote: Some(Box::new(AcceptorState {
            accepted: Some((ballot, change.clone())),
            ..AcceptorState::new(5, ballot)
        })),
        vouches: [id].into(),
    };
    let endpoint = EndpointBody {
        name: "web".into(),
        mac: Mac([2, 66, 10, 0, 0, 2]),
        addresses: vec![IpAddr::from([10, 0, 0, 2])],
        aliases: vec!["www".into()],
        service: None,
        default_route: true,
        container: Some("3f2a".into()),
        published: Vec::new(),
        created: "2024-05-01T00:00:00Z".into(),
    };
    let admitted = MemberBody { exchange: me.x25519_public() };
    vec![
        (EntryKey::Member(id), Some(EntryBody::Member(admitted))),
        (EntryKey::Decision(1), Some(EntryBody::Decision(QuorumDecision { ballot, change, votes }))),
        (EntryKey::Secret(7), Some(EntryBody::Secret(ClusterSecret([5; 32])))),
        (EntryKey::Node(id), Some(EntryBody::Node(node))),
        (EntryKey::Network(Id([4; 32])), Some(EntryBody::Network(network))),
        (EntryKey::OwnedRanges(id, IpamResource::Ipv6), Some(EntryBody::OwnedRanges(OwnedRanges::default()))),
        (EntryKey::Endpoint(id, Id([4; 32]), Id([6; 32])), Some(EntryBody::Endpoint(endpoint))),
        (EntryKey::Endpoint(id, Id([4; 32]), Id([7; 32])), None),
    ]
    .into_iter()
    .map(|(key, body)| me.sign_entry(key, EntryVersion(12), body))
    .collect()
}

#[test]
fn every_kind_of_entry_survives_the_wire_and_verifies() {
    for entry in entries() {
        let bytes = postcard::to_vec(&entry).unwrap();
        let read: SignedEntry = postcard::from_bytes(&bytes).unwrap();
        assert_eq!(read, entry);
        assert!(verify(&read), "{:?}", read.key);
    }
}

#[test]
fn nothing_in_an_entry_can_be_changed() {
    let entry = entries().remove(0);
    let other = entries().remove(1);
    assert!(!verify(&SignedEntry { key: other.key, ..entry.clone() }));
    assert!(!verify(&SignedEntry { body: other.body, ..entry.clone() }));
    assert!(!verify(&SignedEntry { body: None, ..entry.clone() }));
    assert!(!verify(&SignedEntry { version: EntryVersion(13), ..entry.clone() }));
    assert!(!verify(&SignedEntry { author: identity(2).id(), ..entry.clone() }));
}

#[test]
fn an_author_of_small_order_signs_nothing() {
    // With a lax check, the neutral point has signed everything: R = the neutral point, and S = 0.
    let mut neutral = [0; 32];
    neutral[0] = 1;
    let signature = NodeSignature { r: neutral, s: [0; 32] };
    let entry = entries().remove(0);
    assert!(!verify(&SignedEntry { author: NodeId(neutral), signature, ..entry }));
}

#[test]
fn a_seed_makes_one_identity_and_its_keys_differ() {
    assert_eq!(identity(1).id(), identity(1).id());
    assert_eq!(identity(1).x25519_public(), identity(1).x25519_public());
    assert_ne!(identity(1).id(), identity(2).id());
    assert_ne!(identity(1).x25519_public(), identity(2).x25519_public());
    assert_ne!(identity(1).id().0, identity(1).x25519_public());
}

#[test]
fn debug_hides_the_keys() {
    let seed: [u8; 32] = std::array::from_fn(|n| 200 - n as u8);
    let identity = NodeIdentity::from_seed(&seed);
    let printed = format!("{identity:?} {identity:#?}");
    assert_hidden(&printed, &seed);
    assert_hidden(&printed, identity.signing.as_bytes());
    assert_hidden(&printed, identity.exchange().as_bytes());
    assert_eq!(format!("{:?}", ClusterSecret(seed)), "Secret(..)");
}

proptest! {
    #[test]
    fn a_flipped_bit_is_found(which in 0usize..8, at: prop::sample::Index, bit in 0u8..8) {
        let entry = entries().remove(which);
        let mut bytes = postcard::to_vec(&entry).unwrap();
        let at = at.index(bytes.len());
        bytes[at] ^= 1 << bit;
        // Some changed bytes do not decode, and some decode to the same entry, which is no forgery.
        if let Ok(read) = postcard::from_bytes::<SignedEntry>(&bytes) && read != entry {
            prop_assert!(!verify(&read));
        }
    }
}
