//! Interval sets: sorted, disjoint ranges of numbers.

use std::cmp::Reverse;
use std::fmt;
use std::iter;

use ipnet::IpNet;
use serde::de::{self, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use vxmesh_datapath::core::ipam;

use crate::compact::OrderBy;

/// The numbers from `first` to `last`, including both: VNIs, or addresses as numbers. A range whose `last` is
/// below its `first` is empty, and cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "(u128, u128)")]
pub struct NumberRange {
    pub first: u128,
    pub last: u128,
}

impl TryFrom<(u128, u128)> for NumberRange {
    type Error = String;

    fn try_from((first, last): (u128, u128)) -> Result<NumberRange, String> {
        if first > last {
            return Err(format!("a range ends at {last}, which is before its start at {first}"));
        }
        Ok(NumberRange { first, last })
    }
}

impl NumberRange {
    /// Whether the range has all numbers of `other`. `false` if `other` is empty.
    pub fn covers(&self, other: NumberRange) -> bool {
        self.first <= other.first && other.first <= other.last && other.last <= self.last
    }

    /// Returns how many numbers the range has, or `u128::MAX` if it has all 2^128.
    pub fn count(&self) -> u128 {
        self.last.checked_sub(self.first).map_or(0, |span| span.saturating_add(1))
    }

    /// Returns how many whole blocks of `size` numbers the range has. Blocks begin at a multiple of `size`.
    pub fn blocks(&self, size: u128) -> u128 {
        let span = self.block(self.first, size).and_then(|b| self.last.checked_sub(b.last));
        span.map_or(0, |rest| (rest / size).saturating_add(1))
    }

    /// Returns the first whole block of `size` numbers at or after `from`.
    fn block(&self, from: u128, size: u128) -> Option<NumberRange> {
        let first = from.checked_next_multiple_of(size)?;
        let last = first.checked_add(size - 1)?;
        if last <= self.last { Some(NumberRange { first, last }) } else { None }
    }
}

/// All addresses of a subnet.
impl From<IpNet> for NumberRange {
    fn from(net: IpNet) -> NumberRange {
        NumberRange { first: ipam::number(net.network()), last: ipam::number(net.broadcast()) }
    }
}

/// A set of numbers, stored as ordered ranges that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct RangeSet(Vec<NumberRange>);

impl RangeSet {
    /// The most ranges that can be decoded.
    pub const MAX: usize = 4096;

    pub fn add(&mut self, range: NumberRange) {
        if range.first > range.last {
            return;
        }
        let start = self.0.partition_point(|r| r.last.saturating_add(1) < range.first);
        let end = self.0.partition_point(|r| r.first <= range.last.saturating_add(1));
        let merged = self.0[start..end]
            .iter()
            .fold(range, |all, r| NumberRange { first: all.first.min(r.first), last: all.last.max(r.last) });
        self.0.splice(start..end, [merged]);
    }

    pub fn remove(&mut self, range: NumberRange) {
        *self = self.subtract(&range.into());
    }

    pub fn union(&self, other: &RangeSet) -> RangeSet {
        self.iter().chain(other.iter()).collect()
    }

    pub fn intersect(&self, other: &RangeSet) -> RangeSet {
        let mut a = self.0.as_slice();
        let mut b = other.0.as_slice();
        let mut both = Vec::new();
        while let ([x, rest_a @ ..], [y, rest_b @ ..]) = (a, b) {
            let first = x.first.max(y.first);
            let last = x.last.min(y.last);
            if first <= last {
                both.push(NumberRange { first, last });
            }
            if x.last < y.last {
                a = rest_a;
            } else {
                b = rest_b;
            }
        }
        RangeSet(both)
    }

    /// Returns the numbers that are only in this set.
    pub fn subtract(&self, other: &RangeSet) -> RangeSet {
        self.intersect(&other.complement())
    }

    fn complement(&self) -> RangeSet {
        let mut gaps = Vec::new();
        let mut next = Some(0);
        for range in self.iter() {
            if let Some(first) = next
                && first < range.first
            {
                gaps.push(NumberRange { first, last: range.first - 1 });
            }
            next = range.last.checked_add(1);
        }
        gaps.extend(next.map(|first| NumberRange { first, last: u128::MAX }));
        RangeSet(gaps)
    }

    /// Whether all numbers of `range` are in the set. `false` if `range` is empty.
    pub fn covers(&self, range: NumberRange) -> bool {
        let at = self.0.partition_point(|r| r.last < range.first);
        self.0.get(at).is_some_and(|r| r.covers(range))
    }

    /// Returns how many numbers the set has, or `u128::MAX` if there are more.
    pub fn count(&self) -> u128 {
        self.blocks(1)
    }

    /// Returns how many whole blocks of `size` numbers the set has. Blocks begin at a multiple of `size`.
    pub fn blocks(&self, size: u128) -> u128 {
        self.iter().fold(0, |sum, r| sum.saturating_add(r.blocks(size)))
    }

    /// Returns the whole blocks of `size` numbers, lowest first.
    pub(crate) fn iter_blocks(&self, size: u128) -> impl Iterator<Item = NumberRange> {
        self.iter().flat_map(move |range| {
            iter::successors(range.block(range.first, size), move |b| range.block(b.last.checked_add(1)?, size))
        })
    }

    /// The ranges, lowest first.
    pub fn iter(&self) -> impl Iterator<Item = NumberRange> {
        self.0.iter().copied()
    }

    /// How many ranges there are.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the `most` longest ranges.
    pub(super) fn largest(mut self, max: usize) -> RangeSet {
        self.0.order_by_key(|r| Reverse(r.count()));
        self.0.truncate(max);
        self.0.sort();
        self
    }
}

impl From<NumberRange> for RangeSet {
    fn from(range: NumberRange) -> RangeSet {
        [range].into_iter().collect()
    }
}

impl FromIterator<NumberRange> for RangeSet {
    fn from_iter<I: IntoIterator<Item = NumberRange>>(ranges: I) -> RangeSet {
        let mut all = RangeSet::default();
        for range in ranges {
            all.add(range);
        }
        all
    }
}

/// Checks the order of the ranges during decoding, and stops at the first mistake, because the bytes come
/// from other nodes.
impl<'de> Deserialize<'de> for RangeSet {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<RangeSet, D::Error> {
        from.deserialize_seq(RangeSetVisitor)
    }
}

struct RangeSetVisitor;

impl<'de> Visitor<'de> for RangeSetVisitor {
    type Value = RangeSet;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at most {} sorted ranges that are neither overlapping nor adjacent", RangeSet::MAX)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<RangeSet, A::Error> {
        let mut ranges: Vec<NumberRange> = Vec::new();
        while let Some(range) = seq.next_element::<NumberRange>()? {
            let apart = ranges.last().is_none_or(|r| r.last.saturating_add(1) < range.first);
            if !apart || ranges.len() == RangeSet::MAX {
                return Err(de::Error::invalid_length(ranges.len() + 1, &self));
            }
            ranges.push(range);
        }
        Ok(RangeSet(ranges))
    }
}
