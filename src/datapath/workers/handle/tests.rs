use std::time::Duration;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(20);

fn start(workers: usize) -> Dataplane {
    use seal::cipher::{CipherBackend, CipherSuite};
    let vtep = IpAddr::from([127, 0, 0, 1]);
    let offer = seal::CipherOffer { suites: vec![CipherSuite::ChaCha20Poly1305], backend: CipherBackend::Portable };
    let secret = [1; 32].into();
    let config = DataplaneConfig {
        vtep,
        port: 0,
        no_udp_gso: None,
        seed: 1,
        offer,
        generation: 1,
        secret,
        workers,
        busy_poll: true,
    };
    let plan = Arc::new(ArcSwap::from_pointee(Plan::new(1, vtep, [])));
    Dataplane::start(config, plan).unwrap().0
}

/// Keeps a shard's worker in its turn until the answer is taken.
fn hold_up(plane: &Dataplane, shard: ShardId) -> channel::Receiver<Vec<u8>> {
    let (tell, told) = channel::bounded(0);
    plane.tell(shard, ShardCommand::SaveFlows(usize::MAX, tell));
    let mut waiting = channel::Select::new();
    waiting.recv(&told);
    waiting.ready_timeout(TIMEOUT).unwrap();
    drop(waiting);
    told
}

#[test]
fn a_stalled_worker_holds_up_neither_commands_nor_numbers() {
    let plane = start(1);
    let last = vec![(IpAddr::from([192, 0, 2, 1]), TrafficTotals::default())];
    plane.shards[0].last_traffic.store(Arc::new(last.clone()));
    let held = hold_up(&plane, ShardId::COMMON);
    (0..4).for_each(|_| plane.check_workers());
    assert_eq!(plane.stalled_workers(), [Some(1)]);
    (0..1000).for_each(|_| plane.capture(&[]));
    assert_eq!(plane.sessions(), []);
    assert_eq!(plane.peer_traffic(), BTreeMap::from_iter(last));
    assert_eq!(plane.shards[0].commands.len(), 1000, "a stalled worker is asked nothing");
    held.recv().unwrap();
    let start = plane.now();
    while !plane.stalled_workers().is_empty() {
        assert!(plane.now() < start + TIMEOUT, "the stall does not end");
        std::thread::yield_now();
    }
    assert_eq!(plane.peer_traffic(), BTreeMap::new());
}

#[test]
fn a_group_that_holds_up_its_worker_holds_up_no_other_group() {
    let (plane, slow, timeout) = (start(2), ShardId::numbered(1), TIMEOUT);
    let told = hold_up(&plane, slow);
    for shard in ShardId::all().filter(|shard| *shard != slow) {
        let PendingReply(answer) = plane.ask(shard, |tell| ShardCommand::SaveFlows(usize::MAX, tell));
        assert!(answer.recv_timeout(timeout).is_ok(), "{shard:?} waits");
    }
    told.recv().unwrap();
    let start = plane.shared.now();
    while plane.worker_pool.as_ref().unwrap().shards_by_worker()[0].len() != 8 {
        assert!(plane.shared.now() < start + timeout, "the groups do not return");
        std::thread::yield_now();
    }
}
