use std::collections::BTreeSet;

use proptest::prelude::*;

use super::super::ring::KeyRing;
use super::super::testing::assert_hidden;
use super::{DatagramRefusal, ENVELOPE_OVERHEAD, EnvelopeOpener, EnvelopeSealer};
use crate::cluster::entry::{ClusterSecret, NodeId};

const NODE: NodeId = NodeId([1; 32]);

fn ring() -> KeyRing {
    KeyRing::new(7, ClusterSecret([42; 32]))
}

fn sealer() -> EnvelopeSealer {
    EnvelopeSealer::new(NODE, [5; 16])
}

fn open(opener: &mut EnvelopeOpener, ring: &KeyRing, datagram: &[u8]) -> Result<Vec<u8>, DatagramRefusal> {
    let mut datagram = datagram.to_vec();
    let (sender, number, plaintext) = opener.open(ring, &mut datagram)?;
    assert!(ring.keys.contains_key(&number));
    assert_eq!(sender, NODE);
    Ok(plaintext.to_vec())
}

#[test]
fn once_and_not_again_in_any_order() {
    let (mut sealer, mut opener) = (sealer(), EnvelopeOpener::default());
    let mut sent: Vec<_> = (0..1_000u32).map(|n| (n, sealer.seal(&ring(), &n.to_be_bytes()).unwrap())).collect();
    sent.sort_by_key(|(n, _)| n.wrapping_mul(2_654_435_761));
    for (n, datagram) in &sent {
        assert_eq!(open(&mut opener, &ring(), datagram).unwrap(), n.to_be_bytes());
    }
    for (_, datagram) in &sent {
        assert_eq!(open(&mut opener, &ring(), datagram), Err(DatagramRefusal::Replayed));
    }
}

#[test]
fn no_nonce_twice_and_none_after_the_last() {
    let mut sealer = sealer();
    let nonce = |datagram: Vec<u8>| datagram[5..29].to_vec();
    let first = nonce(sealer.seal(&ring(), b"same").unwrap());
    assert_ne!(first, nonce(sealer.seal(&ring(), b"same").unwrap()));
    sealer.counter = u64::MAX - 1;
    assert!(sealer.seal(&ring(), b"the last").is_some());
    assert_eq!(sealer.seal(&ring(), b"one more"), None);
    assert_eq!(sealer.seal(&ring(), b"one more"), None);
}

#[test]
#[ignore = "slow: the gate runs it"]
fn a_machine_that_runs_twice_repeats_no_nonce() {
    let mut copies = [sealer(), sealer()];
    let mut opener = EnvelopeOpener::default();
    let mut nonces = BTreeSet::new();
    for second in 1..100u64 {
        for (copy, random) in copies.iter_mut().zip([0x9e37_79b9_7f4a_7c15, 0xc2b2_ae3d_27d4_eb4f]) {
            copy.skip(second.wrapping_mul(random));
            for _ in 0..100 {
                assert!(nonces.insert(copy.seal(&ring(), b"text").unwrap()[5..29].to_vec()));
            }
        }
        let datagram = copies[0].seal(&ring(), b"later").unwrap();
        assert_eq!(open(&mut opener, &ring(), &datagram).unwrap(), b"later");
        assert_eq!(open(&mut opener, &ring(), &datagram), Err(DatagramRefusal::Replayed));
    }
}

#[test]
fn a_rotation_loses_nothing() {
    // The two hosts are always one step of the rotation apart.
    let mut rings = [ring(), ring()];
    let (mut sealer, mut opener) = (sealer(), EnvelopeOpener::default());
    for number in 8..40 {
        let late = sealer.seal(&rings[0], b"late").unwrap();
        for (step, host) in [(0, 0), (0, 1), (1, 0), (1, 1), (2, 0), (2, 1)] {
            match step {
                0 => drop(rings[host].keys.insert(number, ClusterSecret([number as u8; 32]))),
                1 => rings[host].primary = number,
                _ => rings[host].keys.retain(|n, _| *n >= number - 1),
            }
            for (from, to) in [(0, 1), (1, 0)] {
                let datagram = sealer.seal(&rings[from], b"text").unwrap();
                assert_eq!(open(&mut opener, &rings[to], &datagram).unwrap(), b"text");
            }
        }
        assert_eq!(open(&mut opener, &rings[1], &late).unwrap(), b"late");
    }
}

#[test]
fn only_keys_of_the_ring_open_datagrams() {
    let with = |numbers: std::ops::Range<u32>, primary| KeyRing {
        keys: numbers.map(|n| (n, ClusterSecret([n as u8; 32]))).collect(),
        primary,
    };
    let seal = |number| sealer().seal(&with(9..11, number), b"ahead").unwrap();
    assert_eq!(open(&mut EnvelopeOpener::default(), &with(5..10, 7), &seal(9)).unwrap(), b"ahead");
    assert_eq!(open(&mut EnvelopeOpener::default(), &with(5..10, 7), &seal(10)), Err(DatagramRefusal::UnknownKey));
}

#[test]
fn another_clusters_ring_opens_nothing() {
    let other = KeyRing::new(7, ClusterSecret([43; 32]));
    let datagram = sealer().seal(&ring(), b"ours").unwrap();
    assert_eq!(open(&mut EnvelopeOpener::default(), &other, &datagram), Err(DatagramRefusal::Forged));
}

#[test]
fn a_refused_datagram_leaves_no_trace() {
    let (mut opener, mut forged) = (EnvelopeOpener::default(), sealer().seal(&ring(), b"text").unwrap());
    *forged.last_mut().unwrap() ^= 1;
    let before = forged.clone();
    assert_eq!(opener.open(&ring(), &mut forged), Err(DatagramRefusal::Forged));
    assert_eq!(forged, before);
    // The true datagram can still use the same counter.
    *forged.last_mut().unwrap() ^= 1;
    assert_eq!(open(&mut opener, &ring(), &forged).unwrap(), b"text");
}

#[test]
fn debug_hides_the_keys() {
    let secret: [u8; 32] = std::array::from_fn(|n| 200 - n as u8);
    let ring = KeyRing::new(7, ClusterSecret(secret));
    assert_hidden(&format!("{ring:?} {ring:#?}"), &secret);
    assert!(format!("{ring:?}").contains('7'));
}

proptest! {
    #[test]
    fn sealed_and_opened(plaintext in prop::collection::vec(any::<u8>(), 0..1_400)) {
        let datagram = sealer().seal(&ring(), &plaintext).unwrap();
        prop_assert_eq!(datagram.len(), plaintext.len() + ENVELOPE_OVERHEAD);
        prop_assert_eq!(open(&mut EnvelopeOpener::default(), &ring(), &datagram).unwrap(), plaintext);
    }

    #[test]
    fn a_flipped_bit_or_a_cut_is_refused(
        plaintext in prop::collection::vec(any::<u8>(), 0..200),
        at: prop::sample::Index, bit in 0u8..8,
    ) {
        let mut datagram = sealer().seal(&ring(), &plaintext).unwrap();
        let at = at.index(datagram.len());
        prop_assert!(open(&mut EnvelopeOpener::default(), &ring(), &datagram[..at]).is_err());
        datagram[at] ^= 1 << bit;
        prop_assert!(open(&mut EnvelopeOpener::default(), &ring(), &datagram).is_err());
        datagram[at] ^= 1 << bit;
        datagram.push(0);
        prop_assert!(open(&mut EnvelopeOpener::default(), &ring(), &datagram).is_err());
    }

    #[test]
    fn strangers_bytes(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        prop_assert!(open(&mut EnvelopeOpener::default(), &ring(), &bytes).is_err());
    }
}
