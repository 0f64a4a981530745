//! Hosts whose groups seal and open side by side.

use std::sync::Arc;

use super::super::{ShardSeal, opener};
use super::*;
use crate::wire::sealed::{DATA, Header};

/// A host's common group, and its other groups if it has several workers.
struct ShardedSealHost {
    common: Seal,
    shards: Vec<ShardSeal>,
}

struct ShardedSealPair {
    now: Now,
    sides: [ShardedSealHost; 2],
}

impl ShardedSealPair {
    fn new(grouped: [bool; 2]) -> ShardedSealPair {
        let now = seconds(1_000);
        let sides = [1, 2].map(|n: u8| {
            let grouped = grouped[usize::from(n) - 1];
            let mut common = Seal::new(now, grouped, offer(CipherBackend::Ring), 1, [n; 32]);
            common.configure(now, config(n, &[1, 2]));
            let shards = ShardId::of_containers().filter(|_| grouped);
            ShardedSealHost { common, shards: shards.map(|shard| ShardSeal::new(shard, 1)).collect() }
        });
        let mut pair = ShardedSealPair { now, sides };
        pair.pass(1);
        pair
    }

    /// Lets some seconds pass.
    fn pass(&mut self, seconds: u32) {
        for side in (0..2).cycle().take(20 * seconds as usize) {
            self.now += millis(50);
            let (now, ShardedSealHost { common, shards }) = (self.now, &mut self.sides[side]);
            let due = shards.iter_mut().filter(|shard| shard.due().is_some_and(|at| at <= now));
            due.for_each(|shard| common.note(now, shard.take_usage()));
            common.tick(now);
            if let Some(keyring) = common.take_keyring().map(Arc::new) {
                shards.iter_mut().for_each(|shard| shard.follow(&keyring));
            }
            while let Some(out) = self.sides[side].common.output() {
                match out.bytes[0] {
                    DATA => self.open(1 - side, &out.bytes).map(|_| ()).unwrap(),
                    _ => self.sides[1 - side].common.handshake(now, at(side), &out.bytes).unwrap(),
                }
            }
        }
    }

    fn seal(&mut self, side: usize, from: usize, to: usize) -> Result<Vec<u8>, DropReason> {
        let (mut bytes, to) = (datagram(b"frame"), (at(1 - side).ip(), ShardId::numbered(to)));
        match from {
            0 => self.sides[side].common.seal(self.now, to, vni(), &mut bytes)?,
            _ => self.sides[side].shards[from - 1].seal(self.now, to, vni(), &mut bytes)?,
        };
        Ok(bytes)
    }

    /// Returns the group that has opened the datagram.
    fn open(&mut self, side: usize, bytes: &[u8]) -> Result<usize, DropReason> {
        let group = opener(&Header::parse(bytes).unwrap()).index();
        let group = if self.sides[side].shards.is_empty() { 0 } else { group };
        self.open_in(side, group, bytes).map(|_| group)
    }

    fn open_in(&mut self, side: usize, group: usize, bytes: &[u8]) -> Result<Option<OpenedFrame>, DropReason> {
        let (header, source) = (Header::parse(bytes).unwrap(), at(1 - side));
        let (ShardedSealHost { common, shards }, bytes) = (&mut self.sides[side], &mut bytes.to_vec());
        match group {
            0 => common.open(self.now, source, bytes),
            _ => shards[group - 1].open(self.now, source, &header, bytes),
        }
    }

    fn report(&self, side: usize) -> SessionReport {
        self.sides[side].common.report(self.now).remove(0)
    }
}

fn at(side: usize) -> SocketAddr {
    address(side as u8 + 1)
}

#[test]
fn each_pair_of_groups_has_a_lane_and_no_group_takes_a_replay() {
    let mut pair = ShardedSealPair::new([true, true]);
    let mut lanes = BTreeSet::new();
    for (from, to) in (0..256).map(|n| (n / 16, n % 16)) {
        let bytes = pair.seal(0, from, to).unwrap();
        assert!(lanes.insert(bytes[1]));
        assert_eq!(pair.open(1, &bytes), Ok(to));
        for group in 0..ShardId::COUNT {
            let reason = if group == to { DropReason::SealedReplay } else { DropReason::SealedLane };
            assert_eq!(pair.open_in(1, group, &bytes), Err(reason));
        }
    }
    pair.pass(1);
    assert_eq!(pair.report(1).drops["sealed-replay"], 256);
    assert_eq!(pair.report(1).opened, pair.report(0).sealed);
}

#[test]
fn a_host_with_one_worker_uses_one_row_and_always_reaches_the_same_group() {
    let mut pair = ShardedSealPair::new([true, false]);
    let mut openers = BTreeSet::new();
    for group in 0..ShardId::COUNT {
        let there = pair.seal(0, group, 7).unwrap();
        assert_eq!((usize::from(there[1]), pair.open(1, &there)), (group, Ok(0)));
        pair.now += millis(1);
        let back = pair.seal(1, 0, group).unwrap();
        openers.insert(pair.open(0, &back).unwrap());
        pair.pass(40);
    }
    assert_eq!(pair.report(0).session.unwrap().handshakes, 6);
    assert_eq!(openers.len(), 1);
}

#[test]
fn new_keys_lose_nothing_and_let_no_replay_in() {
    let mut pair = ShardedSealPair::new([true, true]);
    let mut opened: Vec<Vec<u8>> = Vec::new();
    for second in 0..300 {
        let late = pair.seal(0, 3, 1 + second % 2).unwrap();
        pair.pass(1);
        pair.open(1, &late).unwrap();
        opened.push(late);
        assert!(opened.iter().all(|bytes| pair.open(1, bytes).is_err()), "at {second}");
    }
    // Frames go one way only. Without the groups' reports, the sender would miss the keepalives.
    assert_eq!(pair.report(0).session.unwrap().handshakes, 3);
    assert!(pair.report(0).opened >= 25, "{:?}", pair.report(0));
}

#[test]
fn a_removed_peer_has_no_session_in_any_group() {
    let mut pair = ShardedSealPair::new([true, true]);
    let [first, second] = [(); 2].map(|()| pair.seal(1, 2, 5).unwrap());
    pair.open(0, &first).unwrap();
    pair.sides[0].common.configure(pair.now, config(1, &[1]));
    pair.pass(1);
    assert_eq!(pair.open(0, &second), Err(DropReason::SealedUnknownKey));
    assert_eq!(pair.seal(0, 5, 2), Err(DropReason::NoSession));
}
