//! The data plane on an encrypted network, without a cluster. The tests configure the hosts' keys.

use std::collections::BTreeMap;

use vxmesh_controlplane::cluster::entry::{ClusterSecret, NodeId};
use vxmesh_controlplane::cluster::secret::identity::NodeIdentity;
use vxmesh_datapath::core::seal::{self, SealPeer, SessionReport};

use super::*;

pub(super) const VTEPS: [&str; 2] = ["192.0.2.1", "192.0.2.2"];
/// The MTU of an encrypted network on an underlay with an MTU of 1500.
const MTU: u16 = 1424;

struct Sealed {
    lab: DataplanePair,
    ledger: Arc<EncryptionCounters>,
}

/// The configuration of a host, with its own keys and the other host.
pub(super) fn config(me: usize, primary: u32) -> seal::SealConfig {
    let identity = |n: usize| NodeIdentity::from_seed(&[n as u8 + 1; 32]);
    let other = 1 - me;
    let key = |n: u32| (n, ClusterSecret([n as u8; 32]));
    seal::SealConfig {
        private: identity(me).x25519_private(),
        peers: vec![SealPeer {
            node: NodeId([other as u8; 32]),
            public: identity(other).x25519_public(),
            vtep: VTEPS[other].parse().unwrap(),
            listen: None,
            wanted: true,
        }],
        keys: BTreeMap::from([primary.saturating_sub(1), primary, primary + 1].map(key)),
        primary,
        port: 4789,
        name: None,
    }
}

impl Sealed {
    fn new(suite: CipherSuite, kinds: [TapKind; 2], gso: bool) -> Sealed {
        let ledger = Arc::new(EncryptionCounters::default());
        let lab = DataplanePair::of(VTEPS, kinds, gso, MTU, Some((suite, ledger.clone())));
        let sealed = Sealed { lab, ledger };
        sealed.use_key(1);
        sealed.wait("a session", |report| report.session.is_some());
        sealed
    }

    /// Makes this ring key the primary one on both hosts.
    fn use_key(&self, primary: u32) {
        for (me, plane) in self.lab.planes.iter().enumerate() {
            plane.set_peers(config(me, primary));
        }
    }

    fn report(&self, me: usize) -> SessionReport {
        self.lab.planes[me].sessions().remove(0)
    }

    fn wait(&self, what: &str, condition: impl Fn(&SessionReport) -> bool) {
        wait_until(what, || (0..2).all(|me| condition(&self.report(me))));
    }

    /// Waits until some frames have passed, gives both hosts a new key, and waits until
    /// they have made a session with it.
    fn renew(&self, key: u32) {
        let sealed = self.ledger.read().sealed;
        wait_until("frames pass", || self.ledger.read().sealed > sealed + 100);
        let handshakes = [0, 1].map(|me| self.report(me).session.unwrap().handshakes);
        self.use_key(key);
        for me in [0, 1] {
            wait_until(&format!("a session with key {key}"), || {
                self.report(me).session.is_some_and(|s| s.handshakes > handshakes[me])
            });
        }
    }

    /// Returns the number of frames that were dropped because a key was missing. Packets that the
    /// containers' kernels send by themselves are dropped for other reasons, and do not count.
    fn lost(&self) -> u64 {
        let reasons = [
            DropReason::NoSession,
            DropReason::SealedMalformed,
            DropReason::SealedUnknownKey,
            DropReason::SealedLane,
            DropReason::SealedForged,
            DropReason::SealedReplay,
            DropReason::SealedExpired,
        ];
        let of = |plane: &Dataplane| {
            let counters = plane.counters();
            reasons.iter().map(|reason| counters.drops(*reason)).sum::<u64>()
        };
        self.lab.planes.iter().map(of).sum()
    }

    fn assert_sealed(&self) {
        let reading = self.ledger.read();
        assert!(reading.sealed > 0 && reading.opened > 0, "{reading:?}");
        assert_eq!((reading.clear_sent, reading.clear_accepted), (0, 0));
        let [a, b] = [0, 1].map(|me| self.lab.planes[me].counters());
        for reason in [DropReason::ClearOnEncrypted, DropReason::ClearLeaving, DropReason::SealedForged] {
            assert_eq!(a.drops(reason) + b.drops(reason), 0, "{}", reason.name());
        }
    }
}

#[test]
fn all_ciphers_carry_super_frames() {
    need!(support::root());
    for suite in CipherSuite::ALL.iter().copied() {
        let sealed = Sealed::new(suite, [TapKind::Fast, TapKind::Fast], true);
        sealed.lab.exercise();
        sealed.assert_sealed();
        assert_eq!(sealed.report(0).session.unwrap().suite, suite);
        let sent = sealed.lab.mean(0, "udp_gso_send_bytes", "udp_gso_sends");
        let written = sealed.lab.mean(1, "tap_super_write_bytes", "tap_super_writes");
        assert!(sent > 20_000, "bytes per segmented send: {sent}");
        assert!(written > 10_000, "bytes per super-frame written: {written}");
    }
}

#[test]
fn plain_taps_and_no_segmentation_do_too() {
    need!(support::root());
    for (kinds, gso) in [([TapKind::Plain, TapKind::Fast], true), ([TapKind::Fast, TapKind::Fast], false)] {
        let sealed = Sealed::new(CipherSuite::Aes256Gcm, kinds, gso);
        sealed.lab.exercise();
        sealed.assert_sealed();
    }
}

/// A new primary ring key renews all sessions.
#[test]
fn ten_new_keys_under_a_transfer() {
    need!(support::root());
    let sealed = Sealed::new(CipherSuite::Aes256Gcm, [TapKind::Fast, TapKind::Fast], true);
    let [a, b] = &sealed.lab.containers;
    let before = sealed.lost();
    thread::scope(|scope| {
        let keys = scope.spawn(|| (2..12).for_each(|key| sealed.renew(key)));
        // Transfers run until all keys have changed, and a little longer.
        while !keys.is_finished() {
            transfer(&a.netns, &b.netns, b.v4, 64 << 20);
        }
        keys.join().unwrap();
    });
    sealed.assert_sealed();
    assert_eq!(sealed.lost(), before, "datagrams were lost over the new keys");
}

#[test]
fn a_path_too_narrow_is_reported_in_the_size_that_sealing_leaves() {
    need!(support::root());
    let sealed = Sealed::new(CipherSuite::Aes256Gcm, [TapKind::Fast, TapKind::Fast], true);
    let lab = &sealed.lab;
    for host in &lab.hosts {
        host.ip("link set veth0 mtu 1400");
    }
    let [a, b] = &lab.containers;
    transfer(&a.netns, &b.netns, b.v4, 4 << 20);
    let routes = a.netns.run(&format!("ip route get {}", b.v4));
    assert!(routes.contains("mtu 1324"), "{routes}");
}
