//! Changes in the cluster's tables.

use super::*;
use crate::wire::sealed;

fn keys(numbers: &[u32], primary: u32, n: u8) -> SealConfig {
    let secret = |number: &u32| (*number, ClusterSecret([*number as u8; 32]));
    SealConfig { keys: numbers.iter().map(secret).collect(), primary, ..config(n, &[1, 2]) }
}

#[test]
fn a_removed_peer_is_gone_at_once() {
    for backend in BACKENDS {
        let mut world = SealTestWorld::pair(backend);
        world.run(seconds(1));
        world.send(2, 1, b"on its way").unwrap();
        let held = world.last(sealed::DATA);
        world.configure(1, config(1, &[1]));
        assert_eq!(world.send(1, 2, b"more"), Err(DropReason::NoSession));
        assert_eq!(world.play(1, held.from, &held.bytes), Err(DropReason::SealedUnknownKey));
        assert!(world.host(1).seal.by_index.is_empty());
        assert!(world.host(1).seal.report(seconds(0)).is_empty());
        world.run(seconds(200));
        let drops = &world.host(1).drops;
        assert!(drops.contains(&DropReason::HandshakeStranger), "{drops:?}");
        assert_eq!(world.host(1).seal.due(), None);
    }
}

#[test]
fn a_peer_with_another_key_is_another() {
    for backend in BACKENDS {
        let mut world = SealTestWorld::pair(backend);
        world.run(seconds(1));
        let mut changed = config(2, &[1, 2]);
        changed.peers[0].public = public(9);
        world.configure(2, changed);
        assert_eq!(world.send(2, 1, b"more"), Err(DropReason::NoSession));
        world.add(1, offer(backend), 2);
        world.configure(1, config(1, &[1, 2]));
        world.run(seconds(5));
        assert_eq!(world.report(2, 1).session, None, "it is the old one");
        let trouble = world.report(2, 1).trouble.unwrap();
        assert!(trouble.contains("192.0.2.1 does not have the identity"), "{trouble}");

        world.add(1, offer(backend), 3);
        world.configure(1, SealConfig { private: private(9), ..config(1, &[1, 2]) });
        world.run(seconds(5));
        assert!(world.talks(1, 2));
        assert_eq!(world.report(2, 1).trouble, None);
    }
}

#[test]
fn this_hosts_own_key_may_change() {
    for backend in BACKENDS {
        let mut world = SealTestWorld::pair(backend);
        world.run(seconds(1));
        world.configure(1, SealConfig { private: private(9), ..config(1, &[1, 2]) });
        assert_eq!(world.send(1, 2, b"more"), Err(DropReason::NoSession));
        let mut changed = config(2, &[1, 2]);
        changed.peers[0].public = public(9);
        world.configure(2, changed);
        world.run(seconds(5));
        assert!(world.talks(1, 2));
    }
}

#[test]
fn the_ring_turns_without_a_gap() {
    for backend in BACKENDS {
        let rings = [
            (keys(&[6, 7], 7, 1), keys(&[6, 7], 6, 2)),
            (keys(&[6, 7], 7, 1), keys(&[7, 8], 7, 2)),
            (keys(&[7, 8], 7, 1), keys(&[7, 8], 8, 2)),
            (keys(&[6, 7], 6, 1), keys(&[5, 6], 5, 2)),
        ];
        for (a, b) in rings {
            let mut world = SealTestWorld::empty();
            for n in [1, 2] {
                world.add(n, offer(backend), 1);
            }
            world.configure(1, a);
            world.configure(2, b);
            world.run(seconds(5));
            assert!(world.talks(1, 2));
            // Both keys are replaced. Sessions go on, and are renewed with the new key.
            world.configure(1, keys(&[9], 9, 1));
            world.configure(2, keys(&[9], 9, 2));
            for _ in 0..260 {
                assert!(world.talks(1, 2));
                world.run(seconds(1));
            }
            assert!(world.report(1, 2).session.unwrap().handshakes >= 3);
        }
    }
}

#[test]
fn a_ring_key_that_is_not_known_is_named() {
    for backend in BACKENDS {
        let mut world = SealTestWorld::empty();
        for n in [1, 2] {
            world.add(n, offer(backend), 1);
            world.configure(n, keys(&[6 + u32::from(n)], 6 + u32::from(n), n));
        }
        world.run(seconds(5));
        for (a, b, number) in [(1, 2, "key 8 "), (2, 1, "key 7 ")] {
            let report = world.report(a, b);
            assert_eq!(report.session, None);
            assert!(report.trouble.clone().unwrap().contains(number), "{:?}", report.trouble);
            assert!(report.drops["handshake-forged"] > 0);
        }
        world.configure(1, keys(&[7, 8], 7, 1));
        world.run(seconds(10));
        assert!(world.talks(1, 2), "it knows the other's");
        assert_eq!(world.report(2, 1).trouble, None);
    }
}

#[test]
fn a_primary_key_that_is_missing_is_named() {
    let mut world = SealTestWorld::pair(CipherBackend::Ring);
    world.configure(1, keys(&[7], 8, 1));
    world.add(2, offer(CipherBackend::Ring), 1);
    world.run(seconds(1));
    let trouble = world.report(1, 2).trouble.unwrap();
    assert!(trouble.contains("does not have key 8 of the cluster's key ring"), "{trouble}");
}

#[test]
fn another_key_of_the_same_number_is_forged() {
    for backend in BACKENDS {
        let mut world = SealTestWorld::pair(backend);
        let keys = BTreeMap::from([(7, ClusterSecret([78; 32]))]);
        world.configure(1, SealConfig { keys, ..config(1, &[1, 2]) });
        world.run(seconds(5));
        assert_eq!(world.report(1, 2).session, None);
        assert!(world.host(2).drops.iter().all(|reason| *reason == DropReason::HandshakeForged));
        assert!(world.host(2).drops.len() > 1);
    }
}

#[test]
fn a_host_that_was_set_back_is_not_locked_out() {
    for backend in BACKENDS {
        // To an earlier start, and to the same one again.
        for generation in [3, 5] {
            for back in [1, 2] {
                let mut world = SealTestWorld::empty();
                for n in [1, 2] {
                    world.add(n, offer(backend), 5);
                    world.configure(n, config(n, &[1, 2]));
                }
                world.run(seconds(600));
                world.add(back, offer(backend), generation);
                world.configure(back, config(back, &[1, 2]));
                world.run(seconds(1));
                assert!(world.talks(1, 2), "{generation} {back}");
                for _ in 0..30 {
                    world.run(seconds(20));
                    assert!(world.talks(1, 2), "{generation} {back}");
                }
            }
        }
    }
}

/// The ciphers of the two hosts, and the chosen one.
fn agree(ours: &[CipherSuite], theirs: &[CipherSuite]) -> (Option<CipherSuite>, SealTestWorld) {
    let offer = |suites: &[CipherSuite]| CipherOffer { suites: suites.to_vec(), backend: CipherBackend::Ring };
    let mut world = SealTestWorld::new(vec![offer(ours), offer(theirs)]);
    world.run(seconds(2));
    (world.report(1, 2).session.map(|session| session.suite), world)
}

#[test]
fn the_cipher_is_one_that_both_like() {
    const CHACHA: CipherSuite = CipherSuite::ChaCha20Poly1305;
    const AES: CipherSuite = CipherSuite::Aes256Gcm;
    const AEGIS: CipherSuite = CipherSuite::Aegis256X2;
    for (ours, theirs, suite) in [
        (&[AES, CHACHA][..], &[AES, CHACHA][..], AES),
        (&[AES, CHACHA], &[CHACHA], CHACHA),
        (&[AES, CHACHA], &[CHACHA, AES], CHACHA),
        (&[CHACHA, AES], &[AES, CHACHA], CHACHA),
        (&[AES, CHACHA], &[AES], AES),
        (&[AES], &[CHACHA, AES], AES),
        (&[CHACHA], &[CHACHA], CHACHA),
        (&[AEGIS, AES, CHACHA], &[AEGIS, AES, CHACHA], AEGIS),
        (&[AEGIS, AES, CHACHA], &[AES, AEGIS, CHACHA], AES),
        (&[AEGIS, AES, CHACHA], &[AES, CHACHA], AES),
        // Only common ciphers count, so the first list is [AES, CHACHA].
        (&[AES, AEGIS, CHACHA], &[CHACHA, AES], CHACHA),
    ] {
        let (got, mut world) = agree(ours, theirs);
        assert_eq!(got, Some(suite), "{ours:?} {theirs:?}");
        assert!(world.talks(1, 2));
    }
}

#[test]
fn without_a_common_cipher_both_say_so() {
    let (suite, mut world) = agree(&[CipherSuite::Aes256Gcm], &[CipherSuite::ChaCha20Poly1305]);
    assert_eq!(suite, None);
    assert_eq!(world.send(1, 2, b"more"), Err(DropReason::NoSession));
    for (n, other, sentence) in [
        (1, 2, "192.0.2.2 supports ChaCha20-Poly1305 and this host supports AES-256-GCM"),
        (2, 1, "192.0.2.1 supports AES-256-GCM and this host supports ChaCha20-Poly1305"),
    ] {
        let report = world.report(n, other);
        let trouble = report.trouble.unwrap();
        assert!(trouble.starts_with(sentence), "{trouble}");
        assert!(report.drops["handshake-cipher"] > 0);
        assert_eq!(world.host(n).drops[0], DropReason::HandshakeCipher);
    }
    let before = world.count(sealed::INITIATION);
    world.run(seconds(600));
    assert!(world.count(sealed::INITIATION) - before < 100, "at a slow pace");
    assert!(world.report(1, 2).trouble.unwrap().contains("supports"), "and it is still said");
}

#[test]
fn what_the_library_lacks_is_not_offered() {
    let all = vec![CipherSuite::Aes256Gcm, CipherSuite::ChaCha20Poly1305];
    let portable = CipherOffer { suites: all.clone(), backend: CipherBackend::Portable };
    let mut world = SealTestWorld::new(vec![portable, CipherOffer { suites: all, backend: CipherBackend::Ring }]);
    world.run(seconds(1));
    assert_eq!(world.report(2, 1).session.unwrap().suite, CipherSuite::ChaCha20Poly1305);
    assert!(world.talks(1, 2), "and the two libraries understand each other");
}

#[test]
fn of_two_with_one_vtep_none_is_sealed_for() {
    let mut world = SealTestWorld::new(vec![offer(CipherBackend::Ring), offer(CipherBackend::Ring)]);
    world.run(seconds(1));
    let double = SealPeer { vtep: address(2).ip(), ..peer(3) };
    let mut with = config(1, &[1, 2]);
    with.peers.push(double.clone());
    world.configure(1, with.clone());
    assert_eq!(world.send(1, 2, b"whose"), Err(DropReason::NoSession));
    for n in [2, 3] {
        let trouble = world.report(1, n).trouble.unwrap();
        assert!(trouble.contains("two members claim the same VTEP (192.0.2.2)"), "{trouble}");
    }
    world.run(seconds(30));
    assert_eq!(world.send(1, 2, b"whose"), Err(DropReason::NoSession), "nor when it begins");

    // Only one of the two shares an encrypted network with this host.
    with.peers[1].wanted = false;
    world.configure(1, with.clone());
    world.run(seconds(20));
    assert!(world.talks(1, 2));
    world.host(2).drops.clear();
    // The other member gets no session if it starts a handshake.
    world.add(3, offer(CipherBackend::Ring), 1);
    world.configure(3, config(3, &[1, 3]));
    world.host(3).outside = address(3);
    world.run(seconds(5));
    assert!(world.host(1).drops.contains(&DropReason::HandshakeStranger));
    assert_eq!(world.report(3, 1).session, None);
}

#[test]
fn of_two_with_one_key_none_is_sealed_for() {
    let mut world = SealTestWorld::pair(CipherBackend::Ring);
    let mut with = config(1, &[1, 2]);
    with.peers.push(SealPeer { public: public(2), ..peer(3) });
    with.peers.push(SealPeer { public: public(1), ..peer(4) });
    world.configure(1, with);
    world.run(seconds(5));
    for n in [2, 3, 4] {
        assert_eq!(world.report(1, n).session, None);
        assert!(world.report(1, n).trouble.unwrap().contains("two members claim"));
        assert_eq!(world.send(1, n, b"whose"), Err(DropReason::NoSession));
    }
}

#[test]
fn a_key_that_is_none_is_named() {
    let mut world = SealTestWorld::pair(CipherBackend::Ring);
    let mut with = config(1, &[1, 2]);
    with.peers[0].public = [0; 32];
    world.configure(1, with);
    world.run(seconds(1));
    assert!(world.report(1, 2).trouble.unwrap().contains("public key"));
}
