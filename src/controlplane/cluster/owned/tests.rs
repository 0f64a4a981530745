use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

fn r(first: u128, last: u128) -> NumberRange {
    NumberRange { first, last }
}

fn set(ranges: &[(u128, u128)]) -> RangeSet {
    ranges.iter().map(|(first, last)| r(*first, *last)).collect()
}

fn node(n: u8) -> NodeId {
    NodeId([n; 32])
}

fn listed(ranges: &RangeSet) -> Vec<(u128, u128)> {
    ranges.iter().map(|r| (r.first, r.last)).collect()
}

#[test]
fn the_ends_of_the_numbers_do_not_overflow() {
    const MAX: u128 = u128::MAX;
    let mut all = set(&[(0, MAX)]);
    assert_eq!(all.count(), MAX, "saturated");
    assert_eq!(all.blocks(1 << 127), 2);
    assert!(all.covers(r(0, 0)) && all.covers(r(MAX, MAX)));
    all.remove(r(0, 0));
    all.remove(r(MAX, MAX));
    assert_eq!(listed(&all), [(1, MAX - 1)]);
    all.add(r(MAX, MAX));
    all.add(r(0, 0));
    assert_eq!(listed(&all), [(0, MAX)], "what touches becomes one");
    assert!(all.subtract(&all).is_empty());
    assert_eq!(all.iter_blocks(1 << 127).count(), 2);
    assert_eq!(set(&[(MAX - 2, MAX)]).iter_blocks(2).collect::<Vec<_>>(), [r(MAX - 1, MAX)]);
}

#[test]
fn a_range_that_ends_before_it_begins_has_nothing() {
    let mut some = set(&[(3, 9)]);
    some.add(r(6, 1));
    some.remove(r(6, 1));
    assert_eq!(listed(&some), [(3, 9)]);
    assert!(!some.covers(r(6, 5)));
    assert_eq!((r(6, 1).count(), r(6, 1).blocks(1)), (0, 0));
    let mut owned = OwnedRanges { ranges: some, ..OwnedRanges::default() };
    for want in [RangeRequest::Exactly(r(6, 5)), RangeRequest::Within(r(6, 1), 0), RangeRequest::Within(r(0, 9), 200)] {
        assert_eq!(owned.grant(node(1), want, &RangeSet::default()), None, "{want:?}");
    }
}

#[test]
fn what_is_out_of_order_is_no_set_of_ranges() {
    let decode = |ranges: &[(u128, u128)]| postcard::from_bytes::<RangeSet>(&postcard::to_vec(ranges).unwrap()).ok();
    assert_eq!(decode(&[(0, 1), (3, u128::MAX)]), Some(set(&[(0, 1), (3, u128::MAX)])));
    assert_eq!(decode(&[]), Some(RangeSet::default()));
    for wrong in [
        &[(5, 4)][..],
        &[(4, 5), (1, 2)],
        &[(1, 5), (3, 9)],
        &[(1, 5), (6, 9)],
        &[(1, u128::MAX), (u128::MAX, u128::MAX)],
    ] {
        assert_eq!(decode(wrong), None, "{wrong:?}");
    }
    let most: Vec<_> = (0..=RangeSet::MAX as u128).map(|n| (2 * n, 2 * n)).collect();
    assert!(decode(&most[1..]).is_some());
    assert_eq!(decode(&most), None, "too many");
}

proptest! {
    #[test]
    fn sets_of_ranges_are_sets(
        steps in prop::collection::vec((any::<bool>(), 0u128..64, 0u128..12), 0..40),
        other in prop::collection::vec((0u128..64, 0u128..12), 0..12),
        top: bool, size in 1u128..9,
    ) {
        // Both ends of the numbers behave alike.
        let base = if top { u128::MAX - 74 } else { 0 };
        let (mut ranges, mut model) = (RangeSet::default(), BTreeSet::new());
        for (add, first, len) in steps {
            let range = r(base + first, base + first + len);
            if add {
                ranges.add(range);
                model.extend(range.first..=range.last);
            } else {
                ranges.remove(range);
                model.retain(|n| !(range.first..=range.last).contains(n));
            }
        }
        let other: RangeSet =
            other.into_iter().map(|(first, len)| r(base + first, base + first + len)).collect();
        let others: BTreeSet<u128> = numbers(&other);
        prop_assert_eq!(&numbers(&ranges), &model);
        prop_assert_eq!(ranges.count(), model.len() as u128);
        prop_assert_eq!(ranges.iter().next().map(|r| r.first), model.first().copied());
        prop_assert_eq!(&numbers(&ranges.union(&other)), &(&model | &others));
        prop_assert_eq!(&numbers(&ranges.intersect(&other)), &(&model & &others));
        prop_assert_eq!(&numbers(&ranges.subtract(&other)), &(&model - &others));
        for n in base..=base + 74 {
            prop_assert_eq!(ranges.covers(r(n, n)), model.contains(&n));
        }
        let blocks: Vec<NumberRange> = ranges.iter_blocks(size).collect();
        let whole = |n: u128| {
            let block = r(n * size, (n * size).checked_add(size - 1)?);
            (block.first..=block.last).all(|n| model.contains(&n)).then_some(block)
        };
        let expected: Vec<NumberRange> =
            (base / size..=(base + 74) / size).filter_map(whole).collect();
        prop_assert_eq!(&blocks, &expected);
        prop_assert_eq!(ranges.blocks(size), blocks.len() as u128);
        let bytes = postcard::to_vec(&ranges).unwrap();
        prop_assert_eq!(postcard::from_bytes::<RangeSet>(&bytes).unwrap(), ranges);
    }

    #[test]
    fn bytes_of_anyone_make_valid_ranges_or_none(
        bytes in prop::collection::vec(any::<u8>(), 0..200),
    ) {
        if let Ok(ranges) = postcard::from_bytes::<RangeSet>(&bytes) {
            prop_assert!(ranges.len() <= RangeSet::MAX);
            prop_assert_eq!(&ranges.iter().collect::<RangeSet>(), &ranges);
        }
    }
}

fn numbers(ranges: &RangeSet) -> BTreeSet<u128> {
    ranges.iter().flat_map(|r| r.first..=r.last).collect()
}

#[test]
fn gifts_leave_the_giver_its_lowest() {
    let mut giver = OwnedRanges::whole(r(0, 255));
    let used = set(&[(0, 1), (255, 255)]);
    let pool = RangeRequest::Within(r(0, 255), 0);
    assert_eq!(giver.grant(node(1), pool, &used), Some(r(64, 95)), "32 to 63 stay");
    assert_eq!(giver.grant(node(2), pool, &used), Some(r(96, 127)));
    assert_eq!(giver.last_transfer, 2);
    let part = RangeRequest::Within(r(16, 31), 0);
    assert_eq!(giver.grant(node(3), part, &used), Some(r(18, 19)), "an eighth of 16");
    assert_eq!(listed(&giver.ranges), [(0, 17), (20, 63), (128, 255)]);
}

#[test]
fn gifts_are_blocks_and_not_too_many() {
    let mut giver = OwnedRanges::whole(r(0, u128::MAX));
    let ten = r(10 << 24, (11 << 24) - 1);
    let transfer = giver.grant(node(1), RangeRequest::Within(ten, 8), &RangeSet::default());
    assert_eq!(transfer, Some(r((10 << 24) + (1 << 16), (10 << 24) + (2 << 16) - 1)), "256 of /24");
    let all = RangeRequest::Within(r(0, u128::MAX), 127);
    assert_eq!(giver.grant(node(2), all, &RangeSet::default()), Some(r(1 << 127, u128::MAX)));
}

#[test]
fn the_last_blocks_go_one_by_one_and_the_lowest_last() {
    let mut giver = OwnedRanges::whole(r(0, 3));
    let want = RangeRequest::Within(r(0, 3), 0);
    let used = set(&[(1, 1)]);
    let transfers: Vec<_> = (1..=4).map(|n| giver.grant(node(n), want, &used)).collect();
    assert_eq!(transfers, [Some(r(2, 2)), Some(r(3, 3)), Some(r(0, 0)), None]);
}

#[test]
fn who_asks_again_before_it_took_gets_the_same() {
    let mut giver = OwnedRanges::whole(r(0, 255));
    let free = RangeSet::default();
    let want = RangeRequest::Within(r(0, 255), 0);
    let transfer = giver.grant(node(1), want, &free).unwrap();
    let before = giver.clone();
    assert_eq!(giver.grant(node(1), want, &free), Some(transfer));
    let one = RangeRequest::Exactly(r(transfer.first, transfer.first));
    assert_eq!(giver.grant(node(1), one, &free), Some(transfer), "what was asked for is in it");
    assert_eq!(giver, before);
    assert_ne!(giver.grant(node(2), want, &free), Some(transfer));
    assert_eq!(giver.grant(node(2), one, &free), None, "somebody else's by now");
}

#[test]
fn a_gift_of_exactly_this_is_all_of_it_or_nothing() {
    let mut giver = OwnedRanges::whole(r(0, 99));
    let used = set(&[(50, 50)]);
    assert_eq!(giver.grant(node(1), RangeRequest::Exactly(r(45, 55)), &used), None);
    assert_eq!(giver.grant(node(1), RangeRequest::Exactly(r(90, 100)), &used), None);
    assert_eq!(giver.grant(node(1), RangeRequest::Exactly(r(51, 55)), &used), Some(r(51, 55)));
    assert_eq!((giver.ranges.count(), giver.free(&used).count()), (95, 94));
    assert_eq!(giver.given[0].range, r(51, 55));
}

#[test]
fn a_gift_is_taken_once_and_settled_then() {
    let (giver_id, me) = (node(1), node(2));
    let mut giver = OwnedRanges::whole(r(0, 99));
    let mut taker = OwnedRanges::default();
    giver.grant(me, RangeRequest::Exactly(r(10, 19)), &RangeSet::default()).unwrap();
    let old = giver.clone();
    giver.grant(node(3), RangeRequest::Exactly(r(20, 29)), &RangeSet::default()).unwrap();
    assert!(!giver.settle(me, &taker, giver_id));
    assert!(taker.take(me, giver_id, &giver));
    assert_eq!(listed(&taker.ranges), [(10, 19)]);
    taker.grant(node(3), RangeRequest::Exactly(r(10, 19)), &RangeSet::default()).unwrap();
    assert!(!taker.take(me, giver_id, &old), "an old entry");
    assert!(taker.ranges.is_empty());
    assert!(giver.settle(me, &taker, giver_id));
    assert_eq!(giver.given.len(), 1, "the third has not taken yet");
    assert!(!giver.settle(me, &taker, giver_id));
}

#[test]
fn scattering_ends_before_an_entry_gets_too_large() {
    let mut giver = OwnedRanges::whole(r(0, 99_999));
    let mut granted = 0;
    while giver.grant(node(1), RangeRequest::Exactly(r(2 * granted, 2 * granted)), &RangeSet::default()).is_some() {
        granted += 1;
    }
    assert!(giver.ranges.len() <= RangeSet::MAX / 4 && giver.given.len() <= RangeSet::MAX / 4);
    let mut taker = OwnedRanges { ranges: (0..2000).map(|n| r(3 * n, 3 * n)).collect(), ..giver };
    let given = vec![RangeTransfer { number: 1, to: node(2), range: r(500_000, 500_001) }];
    let theirs = OwnedRanges { given, ..OwnedRanges::default() };
    assert!(!taker.take(node(2), node(9), &theirs), "the transfer stays with the giver");
}

/// Node 3 is removed while numbers are on their way to it and from it.
#[test]
fn a_successor_takes_what_nobody_has() {
    let (me, other, removed) = (node(1), node(2), node(3));
    let none = RangeSet::default();
    let (mut mine, mut theirs) = (OwnedRanges::whole(r(0, 99)), OwnedRanges::default());
    let mut gone = OwnedRanges::default();
    mine.grant(removed, RangeRequest::Exactly(r(50, 89)), &none).unwrap();
    gone.take(removed, me, &mine);
    mine.settle(removed, &gone, me);
    mine.grant(removed, RangeRequest::Exactly(r(90, 99)), &none).unwrap();
    gone.grant(other, RangeRequest::Exactly(r(60, 69)), &none).unwrap();
    theirs.take(other, removed, &gone);
    gone.grant(other, RangeRequest::Exactly(r(70, 79)), &none).unwrap();
    mine.grant(other, RangeRequest::Exactly(r(0, 9)), &none).unwrap();

    let is_removed = |node: &NodeId| *node == removed;
    assert!(mine.forget(is_removed) && theirs.forget(is_removed));
    assert!(!mine.forget(is_removed), "once");
    assert_eq!((mine.given.len(), theirs.taken.len()), (1, 0));
    let (before, whole) = (mine.clone(), r(0, 99).into());
    assert!(mine.take_rest(&whole, [&before, &theirs]));
    assert_eq!(listed(&mine.ranges), [(10, 59), (70, 99)], "what is given to node 2 is its own");
    let before = mine.clone();
    assert!(!mine.take_rest(&whole, [&before, &theirs]));
    assert_eq!(mine, before);
}
