//! Floods of handshakes.

use super::super::gate::{
    COOKIE_LIFETIME, COOKIE_TOTAL_RATE, COOKIELESS_RATE, HandshakeGate, InitiationVerdict, RingKey,
};
use super::super::noise::{HANDSHAKE_MAC_LEN, HandshakeMessage, INITIATION_LEN};
use super::*;
use crate::wire::sealed;

const FLOOD: u64 = 100_000;

fn strange(n: u64) -> SocketAddr {
    let [.., a, b, c] = n.to_be_bytes();
    (Ipv4Addr::new(203, a, b, c), 1_024 + (n % 60_000) as u16).into()
}

#[test]
fn random_datagrams_cost_no_key_exchange() {
    for backend in BACKENDS {
        let mut world = SealTestWorld::pair(backend);
        world.run(seconds(1));
        let before = world.host(1).seal.exchanges();
        let numbers = world.host(1).seal.by_index.len();
        let mut bytes = [0; 200];
        for n in 0..FLOOD {
            let lengths = [INITIATION_LEN, 83, 61, sealed::HEADER + TAG, 100, 5, 0, 200];
            let len = lengths[(n % 8) as usize];
            for chunk in bytes.chunks_mut(8) {
                chunk.copy_from_slice(&world.dice(u64::MAX).to_be_bytes()[..chunk.len()]);
            }
            bytes[0] = (n % 5) as u8;
            // A ring key that exists.
            bytes[1..5].copy_from_slice(&7u32.to_be_bytes());
            assert!(world.play(1, strange(n), &bytes[..len]).is_err());
            if n % 10_000 == 0 {
                assert!(world.talks(1, 2));
            }
        }
        let seal = &mut world.host(1).seal;
        assert_eq!((seal.exchanges(), seal.by_index.len()), (before, numbers));
        assert!(seal.output().is_none());
        assert_eq!(world.report(1, 2).session.unwrap().handshakes, 1);
    }
}

#[test]
#[ignore = "slow: the gate runs it"]
fn played_back_initiations_do_not_stop_a_rekeying() {
    for backend in BACKENDS {
        let mut world = SealTestWorld::pair(backend);
        world.run(seconds(1));
        // A good initiation that never arrived, which is the best that an attacker can replay.
        world.eats.insert(sealed::INITIATION, 2);
        world.run(seconds(120));
        world.run(millis(500));
        let caught = world.last(sealed::INITIATION);
        let to = if caught.to == address(1) { 1 } else { 2 };
        let before = world.host(to).seal.exchanges();
        let rounds = 20_000;
        for round in 0..rounds {
            for n in 0..FLOOD / rounds {
                let _ = world.play(to, strange(round * 5 + n), &caught.bytes);
            }
            assert!(world.host(to).seal.output.len() <= 1_024);
            // Answers to the attacker are lost.
            world.host(to).seal.output.retain(|out| out.to.ip() == address(3 - to).ip());
            if round % 200 == 0 {
                assert!(world.talks(1, 2));
            }
            world.run(millis(1));
        }
        // 20,000 times 1 ms, and 100 times 50 ms more; a response to each.
        let max = 2 * (COOKIELESS_RATE.burst + 25 * 100) + 20;
        let work = world.host(to).seal.exchanges() - before;
        assert!(work <= u64::from(max), "{work}");
        assert!(world.host(to).seal.gate.addresses() <= 1);
        let handshakes = world.report(1, 2).session.unwrap().handshakes;
        assert!((2..=6).contains(&handshakes), "{handshakes}");
        assert!(world.is_settled(1, 2) && world.talks(1, 2));
    }
}

/// The gate alone, and initiations that are nothing but MACs.
struct GateRig {
    gate: HandshakeGate,
    ring: RingKey,
    now: Now,
}

impl GateRig {
    fn new() -> GateRig {
        let gate = HandshakeGate::new(seconds(0), Zeroizing::new([1; 32]));
        GateRig { gate, ring: RingKey::new(&ClusterSecret([77; 32])), now: seconds(0) }
    }

    fn knock(&mut self, source: SocketAddr, initiation: &[u8]) -> InitiationVerdict {
        self.gate.admit(self.now, source, &self.ring, initiation, &[3; 32])
    }

    /// Uses up the rate of initiations without a cookie.
    fn crowd(&mut self) -> usize {
        let bytes = [0; INITIATION_LEN];
        (0..).take_while(|n| matches!(self.knock(strange(*n), &bytes), InitiationVerdict::Admit)).count()
    }

    /// An initiation that proves the address of its sender.
    fn shown(&mut self, source: SocketAddr) -> Vec<u8> {
        let mut bytes = vec![8; INITIATION_LEN];
        let InitiationVerdict::SendCookie(told) = self.knock(source, &bytes) else { panic!("no cookie") };
        assert!(told.len() < bytes.len());
        let Some(HandshakeMessage::Cookie { nonce, sealed, .. }) = HandshakeMessage::parse(&told) else {
            panic!("no cookie");
        };
        let mac1 = &bytes[INITIATION_LEN - 2 * HANDSHAKE_MAC_LEN..][..HANDSHAKE_MAC_LEN];
        self.ring.open(nonce, mac1, sealed).unwrap().sign(&mut bytes);
        bytes
    }
}

#[test]
fn a_crowd_has_to_show_its_addresses() {
    let mut rig = GateRig::new();
    assert_eq!(rig.crowd(), COOKIELESS_RATE.burst as usize);
    let bytes = rig.shown(strange(1));
    assert!(matches!(rig.knock(strange(1), &bytes), InitiationVerdict::Admit));
    // The cookie proves nothing for another address, another port or another message.
    let port = SocketAddr::new(strange(1).ip(), 9);
    let mut other = bytes.clone();
    other[20] ^= 1;
    for (source, bytes) in [(strange(2), &bytes), (port, &bytes), (strange(1), &other)] {
        assert!(matches!(rig.knock(source, bytes), InitiationVerdict::SendCookie(_)));
    }
    // One address has a burst, and then a rate.
    let admitted = (0..100).filter(|_| matches!(rig.knock(strange(1), &bytes), InitiationVerdict::Admit));
    assert_eq!(admitted.count(), 9);
    assert!(matches!(rig.knock(strange(1), &bytes), InitiationVerdict::Refuse));
    rig.now = millis(210);
    assert!(rig.crowd() <= 21);
    assert!(matches!(rig.knock(strange(1), &bytes), InitiationVerdict::Admit));
    assert!(matches!(rig.knock(strange(1), &bytes), InitiationVerdict::Refuse));
    // With another secret, the cookie is invalid.
    assert!(!rig.gate.is_old(COOKIE_LIFETIME - millis(1)) && rig.gate.is_old(COOKIE_LIFETIME));
    rig.gate.renew(COOKIE_LIFETIME, Zeroizing::new([2; 32]));
    assert!(matches!(rig.knock(strange(1), &bytes), InitiationVerdict::SendCookie(_)));
}

#[test]
fn all_shown_addresses_together_have_a_limit() {
    let mut rig = GateRig::new();
    rig.crowd();
    let mut admitted = 0;
    for n in 0..3_000 {
        let bytes = rig.shown(strange(n));
        admitted += usize::from(matches!(rig.knock(strange(n), &bytes), InitiationVerdict::Admit));
    }
    assert_eq!(admitted, COOKIE_TOTAL_RATE.burst as usize);
    assert!(rig.gate.addresses() <= 1_024);
    rig.now = seconds(100);
    rig.crowd();
    let bytes = rig.shown(strange(5_000));
    assert!(matches!(rig.knock(strange(5_000), &bytes), InitiationVerdict::Admit), "the old are forgotten");
    assert!(rig.gate.addresses() <= 1_024);
}

#[test]
fn a_cookie_opens_a_crowded_door_at_once() {
    for backend in BACKENDS {
        let mut world = SealTestWorld::empty();
        for n in [1, 2] {
            world.add(n, offer(backend), 1);
            let now = world.now;
            world.host(n).seal.gate.fill(now);
            world.configure(n, config(n, &[1, 2]));
        }
        // The gates stay crowded.
        for _ in 0..300 {
            world.run(millis(10));
            let now = world.now;
            world.hosts.iter_mut().for_each(|host| host.seal.gate.fill(now));
        }
        assert!(world.talks(1, 2));
        assert!(world.count(sealed::COOKIE) > 0);
    }
}
