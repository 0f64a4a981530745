//! Groups move between workers while their containers send and receive.

use std::sync::atomic::AtomicBool;

use super::sealed::{VTEPS, config};
use super::*;
use support::numbered::Numbered;

const MTU: u16 = 1424;
const STREAM: usize = 200 << 20;

/// Two hosts with three workers each. The lab's first container sends to a local container and to three remote ones.
struct Busy {
    lab: DataplanePair,
    more: [Container; 3],
}

impl Busy {
    fn new(encrypted: Option<Arc<EncryptionCounters>>) -> Busy {
        WORKERS.set(3);
        let suite = encrypted.clone().map(|ledger| (CipherSuite::Aes256Gcm, ledger));
        let lab = DataplanePair::of(VTEPS, [TapKind::Fast; 2], true, MTU, suite);
        let more = [4, 5, 6].map(Container::new);
        let [a, b] = &lab.containers;
        let hosts = [vec![a, &more[0]], vec![b, &more[1], &more[2]]];
        let vteps: [IpAddr; 2] = VTEPS.map(|vtep| vtep.parse().unwrap());
        for me in [0, 1] {
            let ports = (7..).zip(&hosts[me]).map(|(id, container)| container.port(id)).collect();
            let remotes = hosts[1 - me].iter().map(|far| far.remote(vteps[1 - me])).collect();
            let spec = NetworkPlanSpec {
                mtu: MTU,
                ports,
                remotes,
                encrypted: encrypted.clone(),
                ..NetworkPlanSpec::default()
            };
            lab.plans[me].store(plan(vteps[me], spec).load_full());
            for (id, container) in (7..).zip(&hosts[me]).skip(1) {
                let tap = container.tap(TapKind::Fast, MTU);
                lab.planes[me].add_port(PortId(id), ShardId::of(container.mac), tap);
            }
        }
        Busy { lab, more }
    }

    /// Sends numbered datagrams and a stream while all groups move. Calls `meanwhile` with 2 to 9, under the datagrams.
    fn exercise(&self, meanwhile: impl Fn(u32)) {
        let [a, b] = &self.lab.containers;
        let socket = |container: &Container| {
            let ip = container.v4;
            container.netns.enter(move || UdpSocket::bind((ip, 0)).unwrap())
        };
        let numbered = Numbered::start(socket(a), self.more.iter().chain([b]).map(socket).collect(), SHORT_WAIT);
        let (planes, enough) = (&self.lab.planes, AtomicBool::new(false));
        thread::scope(|scope| {
            let _enough = Raise(&enough);
            scope.spawn(|| shuffle(planes, &enough));
            for round in 2..10 {
                let (arrived, moved) = (numbered.arrived(), self.lab.count(1, "groups_moved"));
                meanwhile(round);
                wait_until("datagrams arrive, and groups move", || {
                    numbered.arrived() > arrived + 2000 && self.lab.count(1, "groups_moved") > moved + 100
                });
            }
            transfer(&a.netns, &b.netns, b.v4, STREAM);
        });
        assert_eq!(numbered.finish(), 0, "lost: {:?}", planes.each_ref().map(Dataplane::counters));
        let [here, there] = [0, 1].map(|side| self.lab.count(side, "handed_frames"));
        assert!(here > 0, "the first host's containers are in two groups");
        assert!(there < 100, "the kernel has given {there} datagrams to the wrong group");
    }

    /// Makes this ring key the primary one, and waits until both hosts have a session with it.
    fn use_key(&self, key: u32) {
        let handshakes = |me: usize| self.lab.planes[me].sessions().pop()?.session.map(|s| s.handshakes);
        let before = [0, 1].map(handshakes);
        (0..2).for_each(|me| self.lab.planes[me].set_peers(config(me, key)));
        wait_until("there are new keys", || (0..2).all(|me| handshakes(me) > before[me]));
    }
}

/// Sets a flag when it is dropped, also while a failed test unwinds.
struct Raise<'a>(&'a AtomicBool);

impl Drop for Raise<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Gives each group to the next worker, some hundred times a second.
fn shuffle(planes: &[Dataplane], enough: &AtomicBool) {
    for round in (0..).take_while(|_| !enough.load(Ordering::Relaxed)) {
        for group in ShardId::of_containers() {
            planes.iter().for_each(|plane| plane.assign(group, group.index() + round));
        }
        thread::sleep(Duration::from_millis(3));
    }
}

#[test]
fn no_frame_is_lost_or_overtaken_while_groups_move() {
    need!(support::root());
    Busy::new(None).exercise(drop);
}

#[test]
fn no_sealed_frame_is_lost_or_overtaken_while_groups_move_and_keys_change() {
    need!(support::root());
    let busy = Busy::new(Some(Arc::default()));
    busy.use_key(1);
    busy.exercise(|key| busy.use_key(key));
    for counters in busy.lab.planes.iter().map(Dataplane::counters) {
        let of_keys = |reason: &&DropReason| reason.name().starts_with("sealed") || **reason == DropReason::NoSession;
        for reason in DropReason::ALL.iter().filter(of_keys) {
            assert_eq!(counters.drops(*reason), 0, "{reason:?}");
        }
    }
}
