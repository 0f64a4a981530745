//! Messages of an attacker.

use super::super::gate::RingKey;
use super::super::noise::{COOKIE_REPLY_LEN, HANDSHAKE_MAC_LEN, HANDSHAKE_RESPONSE_LEN, INITIATION_LEN};
use super::super::peer::MAX_FORGED_RESPONSES;
use super::*;
use crate::wire::sealed;

fn ring() -> RingKey {
    RingKey::new(&ClusterSecret([77; 32]))
}

/// One host waits for the response to an initiation that was lost. Returns the world, the two
/// hosts, and the initiation.
fn waiting(backend: CipherBackend) -> (SealTestWorld, u8, u8, SealTestPacket) {
    let mut world = SealTestWorld::pair(backend);
    world.eats.insert(sealed::INITIATION, 1);
    world.run(millis(50));
    let lost = world.last(sealed::INITIATION);
    let (from, to) = if lost.from == address(1) { (1, 2) } else { (2, 1) };
    (world, from, to, lost)
}

/// As above, but the response was lost.
fn answered(backend: CipherBackend) -> (SealTestWorld, u8, u8, SealTestPacket) {
    let (mut world, from, to, initiation) = waiting(backend);
    world.play(to, initiation.from, &initiation.bytes).unwrap();
    world.eats.insert(sealed::RESPONSE, 1);
    world.drain();
    let lost = world.last(sealed::RESPONSE);
    (world, from, to, lost)
}

/// All variants of a message with one changed bit or another length. The last `free` bytes are not
/// changed.
fn changed(bytes: &[u8], free: usize) -> impl Iterator<Item = Vec<u8>> {
    let bits = (0..(bytes.len() - free) * 8).map(|bit| {
        let mut flipped = bytes.to_vec();
        flipped[bit / 8] ^= 1 << (bit % 8);
        flipped
    });
    let cuts = (0..bytes.len()).map(|len| bytes[..len].to_vec());
    bits.chain(cuts).chain([[bytes, &[0]].concat(), [bytes, bytes].concat()])
}

#[test]
fn an_initiation_that_was_changed_is_refused() {
    for backend in BACKENDS {
        let (mut world, _, to, initiation) = waiting(backend);
        // mac2 is only looked at under load.
        for other in changed(&initiation.bytes, HANDSHAKE_MAC_LEN) {
            let refused = world.play(to, initiation.from, &other).unwrap_err();
            let expected = match other.len() {
                INITIATION_LEN if other[0] == sealed::INITIATION => DropReason::HandshakeForged,
                INITIATION_LEN if other[0] == sealed::DATA => DropReason::SealedUnknownKey,
                _ => DropReason::SealedMalformed,
            };
            assert_eq!(refused, expected, "{other:?}");
        }
        assert_eq!(world.host(to).seal.exchanges(), 0);
        assert!(world.host(to).seal.output().is_none());
        world.play(to, initiation.from, &initiation.bytes).unwrap();
        world.run(millis(10));
        assert!(world.talks(1, 2));
    }
}

#[test]
fn a_response_that_was_changed_is_refused() {
    for backend in BACKENDS {
        let (mut world, from, _, response) = answered(backend);
        let before = world.host(from).seal.exchanges();
        for other in changed(&response.bytes, 0) {
            let refused = world.play(from, response.from, &other).unwrap_err();
            let expected = match other.len() {
                HANDSHAKE_RESPONSE_LEN if other[0] == sealed::RESPONSE && other[1..5] == response.bytes[1..5] => {
                    DropReason::HandshakeForged
                }
                HANDSHAKE_RESPONSE_LEN if other[0] == sealed::RESPONSE => DropReason::HandshakeReplay,
                _ => DropReason::SealedMalformed,
            };
            assert_eq!(refused, expected, "{other:?}");
        }
        assert_eq!(world.host(from).seal.exchanges(), before);
        world.play(from, response.from, &response.bytes).unwrap();
        world.run(millis(10));
        assert!(world.talks(1, 2));
    }
}

#[test]
fn nothing_is_taken_twice() {
    for backend in BACKENDS {
        let mut world = SealTestWorld::pair(backend);
        world.run(seconds(1));
        for wait in [0, 10, 400] {
            world.run(seconds(wait));
            let packets: Vec<SealTestPacket> = world.log.clone();
            let settled = world.current(1, 2);
            for packet in packets {
                let to = if packet.to == address(1) { 1 } else { 2 };
                let refused = world.play(to, packet.from, &packet.bytes).unwrap_err();
                assert!(matches!(
                    refused,
                    DropReason::HandshakeReplay | DropReason::SealedReplay | DropReason::SealedUnknownKey
                ));
            }
            assert_eq!(world.current(1, 2), settled);
            world.run(seconds(3));
            assert!(world.is_settled(1, 2) && world.talks(1, 2));
        }
    }
}

#[test]
#[ignore = "slow: the gate runs it"]
fn replays_make_no_more_than_a_handshake_in_five_seconds() {
    for backend in BACKENDS {
        let mut world = SealTestWorld::pair(backend);
        world.run(seconds(100));
        let old = world.last(sealed::INITIATION);
        let to = if old.to == address(1) { 1 } else { 2 };
        let before = world.count(sealed::INITIATION);
        for _ in 0..1_000 {
            assert_eq!(world.play(to, old.from, &old.bytes), Err(DropReason::HandshakeReplay));
            assert!(world.talks(1, 2));
            world.run(millis(50));
        }
        let begun = world.count(sealed::INITIATION) - before;
        assert!(begun <= 1_000 / 10 / 5 + 2, "{begun}");
    }
}

#[test]
fn a_member_cannot_change_what_another_writes() {
    for backend in BACKENDS {
        let (mut world, from, to, initiation) = waiting(backend);
        for at in 9..INITIATION_LEN - 2 * HANDSHAKE_MAC_LEN {
            let mut other = initiation.bytes.clone();
            other[at] ^= 1;
            ring().sign(&public(to), &mut other, INITIATION_LEN - 2 * HANDSHAKE_MAC_LEN);
            let source = address(100 + (at % 100) as u8);
            assert_eq!(world.play(to, source, &other), Err(DropReason::HandshakeForged));
            world.run(millis(10));
        }
        // A key of small order, with which the secret would be known.
        let mut other = initiation.bytes.clone();
        other[9..41].fill(0);
        ring().sign(&public(to), &mut other, INITIATION_LEN - 2 * HANDSHAKE_MAC_LEN);
        assert_eq!(world.play(to, initiation.from, &other), Err(DropReason::HandshakeForged));
        // Hosts that the message was not written to, and its sender.
        let mut other = initiation.bytes.clone();
        assert_eq!(world.play(from, initiation.from, &other), Err(DropReason::HandshakeForged));
        ring().sign(&public(from), &mut other, INITIATION_LEN - 2 * HANDSHAKE_MAC_LEN);
        assert_eq!(world.play(from, initiation.from, &other), Err(DropReason::HandshakeForged));
        world.run(seconds(10));
        assert!(world.talks(1, 2));
    }
}

#[test]
fn a_member_cannot_answer_for_another() {
    for backend in BACKENDS {
        let (mut world, from, to, response) = answered(backend);
        let before = world.host(from).seal.exchanges();
        for n in 0..100 {
            let mut other = response.bytes.clone();
            other[9 + n % 50] ^= 1;
            ring().sign(&public(from), &mut other, HANDSHAKE_RESPONSE_LEN - HANDSHAKE_MAC_LEN);
            let refused = world.play(from, response.from, &other).unwrap_err();
            let looked_at = n < MAX_FORGED_RESPONSES as usize;
            let expected = if looked_at { DropReason::HandshakeForged } else { DropReason::HandshakeFlood };
            assert_eq!(refused, expected);
        }
        assert_eq!(world.host(from).seal.exchanges() - before, u64::from(MAX_FORGED_RESPONSES));
        let trouble = world.report(from, to).trouble.unwrap();
        assert!(trouble.contains("does not have the identity"), "{trouble}");
        world.run(seconds(5));
        assert!(world.talks(1, 2));
    }
}

#[test]
fn one_forged_response_does_not_keep_out_the_right_one() {
    for backend in BACKENDS {
        let (mut world, from, _, response) = answered(backend);
        let mut other = response.bytes.clone();
        other[20] ^= 1;
        ring().sign(&public(from), &mut other, HANDSHAKE_RESPONSE_LEN - HANDSHAKE_MAC_LEN);
        assert!(world.play(from, response.from, &other).is_err());
        world.play(from, response.from, &response.bytes).unwrap();
        world.run(millis(10));
        assert!(world.talks(1, 2));
    }
}

#[test]
fn a_host_with_the_ring_key_and_no_membership_is_a_stranger() {
    for backend in BACKENDS {
        let mut world = SealTestWorld::pair(backend);
        world.run(seconds(1));
        world.add(3, offer(backend), 1);
        world.configure(3, config(3, &[1, 2, 3]));
        world.run(seconds(30));
        for n in [1, 2] {
            assert!(world.host(n).drops.contains(&DropReason::HandshakeStranger));
            assert_eq!(world.report(3, n).session, None);
            assert_eq!(world.report(n, 3 - n).trouble, None, "that one has a session");
        }
        assert!(world.talks(1, 2));
    }
}

#[test]
fn a_forged_cookie_is_nothing() {
    for backend in BACKENDS {
        let (mut world, from, to, initiation) = waiting(backend);
        let mac1 = &initiation.bytes[INITIATION_LEN - 2 * HANDSHAKE_MAC_LEN..][..HANDSHAKE_MAC_LEN];
        let index: [u8; 4] = initiation.bytes[5..9].try_into().unwrap();
        let good = ring().cookie_reply(&[5; 24], mac1, index, [9; HANDSHAKE_MAC_LEN]);
        assert_eq!(good.len(), COOKIE_REPLY_LEN);
        for other in changed(&good, 0) {
            let refused = world.play(from, address(to), &other).unwrap_err();
            let expected = match other.len() {
                COOKIE_REPLY_LEN if other[0] == sealed::COOKIE && other[1..5] == good[1..5] => {
                    DropReason::HandshakeForged
                }
                COOKIE_REPLY_LEN if other[0] == sealed::COOKIE => DropReason::HandshakeReplay,
                _ => DropReason::SealedMalformed,
            };
            assert_eq!(refused, expected, "{other:?}");
        }
        // For another initiation.
        let strange = ring().cookie_reply(&[5; 24], &[1; HANDSHAKE_MAC_LEN], index, [9; HANDSHAKE_MAC_LEN]);
        assert_eq!(world.play(from, address(to), &strange), Err(DropReason::HandshakeForged));
        // A member on the path can make a valid cookie. The two hosts still get a session.
        world.play(from, address(to), &good).unwrap();
        world.run(seconds(5));
        assert!(world.talks(1, 2));
    }
}

#[test]
fn data_before_its_session_is_refused() {
    for backend in BACKENDS {
        let (mut world, from, to, initiation) = waiting(backend);
        let index = u32::from_be_bytes(initiation.bytes[5..9].try_into().unwrap());
        let head = sealed::Header { lane: 0, index, counter: 0 }.bytes();
        let data = [&head[..], &[0; 64]].concat();
        assert_eq!(world.play(from, address(to), &data), Err(DropReason::SealedUnknownKey));
        assert_eq!(world.report(from, to).drops["sealed-unknown-key"], 1);
        for len in 0..HEADROOM + TAG {
            let refused = world.play(from, address(to), &data[..len]).unwrap_err();
            let life = len == sealed::HEADER + TAG;
            let expected = if life { DropReason::SealedUnknownKey } else { DropReason::SealedMalformed };
            assert_eq!(refused, expected);
        }
    }
}

#[test]
fn no_key_is_printed() {
    let mut world = SealTestWorld::pair(CipherBackend::Ring);
    world.run(seconds(1));
    let printed = format!("{:?} {:?}", world.host(1).seal, config(1, &[1, 2]));
    assert!(printed.contains("Config") && printed.contains("Seal"));
    for secret in [*private(1), [77; 32]] {
        assert!(!printed.contains(&format!("{}, {}", secret[0], secret[1])), "{printed}");
        assert!(!printed.to_lowercase().contains(&format!("{:02x}{:02x}", secret[0], secret[1])));
    }
}
