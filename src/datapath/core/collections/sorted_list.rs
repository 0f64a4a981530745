//! A sorted list in chunks, for indexes over many records.
//!
//! An index holds pointers to records, and compares the records themselves. A `BTreeMap` would keep a copy of each
//! key, which has 32 to over 100 bytes. Clones of a list share the chunks that neither has changed.

use std::cmp::Ordering;
use std::sync::Arc;

/// A longer chunk is split in two.
const MAX_CHUNK_LEN: usize = 128;

/// Items in an order that the caller knows. Each call takes that order, as `binary_search_by` does.
#[derive(Clone, Debug)]
pub struct SortedList<T> {
    /// No chunk is empty.
    chunks: Vec<Arc<Vec<T>>>,
    len: usize,
}

/// The place of an item, or the end of the list. Valid until the list changes.
#[derive(Clone, Copy, Debug)]
pub struct ListPosition {
    chunk: usize,
    item: usize,
}

impl<T> Default for SortedList<T> {
    fn default() -> Self {
        SortedList { chunks: Vec::new(), len: 0 }
    }
}

impl<T: Clone> SortedList<T> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The place of the first item for which `is_before` is false.
    pub fn partition_point(&self, is_before: impl Fn(&T) -> bool) -> ListPosition {
        count_step();
        let chunk = self.chunks.partition_point(|chunk| chunk.last().is_some_and(&is_before));
        ListPosition { chunk, item: self.chunks.get(chunk).map_or(0, |chunk| chunk.partition_point(&is_before)) }
    }

    fn at(&self, at: ListPosition) -> Option<&T> {
        self.chunks.get(at.chunk)?.get(at.item)
    }

    pub fn get(&self, order: impl Fn(&T) -> Ordering) -> Option<&T> {
        self.at(self.partition_point(|item| order(item).is_lt())).filter(|item| order(item).is_eq())
    }

    /// The items from `start` on, without the one at `end`.
    pub fn between(&self, start: ListPosition, end: ListPosition) -> impl DoubleEndedIterator<Item = &T> {
        let chunks = start.chunk..self.chunks.len().min(end.chunk + 1);
        let items = chunks.flat_map(move |at| {
            let chunk = &self.chunks[at];
            let from = if at == start.chunk { start.item } else { 0 };
            let to = if at == end.chunk { end.item } else { chunk.len() };
            chunk.get(from..to).unwrap_or_default()
        });
        items.inspect(|_| count_step())
    }

    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.equal_range(|_| Ordering::Equal)
    }

    /// The items that `order` calls equal. It may look at less than the list's order does, such as a key's first part.
    pub fn equal_range<F: Fn(&T) -> Ordering>(&self, order: F) -> impl Iterator<Item = &T> + use<'_, T, F> {
        self.between(self.partition_point(|item| order(item).is_lt()), self.partition_point(|item| order(item).is_le()))
    }

    /// Adds an item that the list does not have. `order` compares another item with the new one.
    pub fn insert(&mut self, new: T, order: impl Fn(&T) -> Ordering) {
        let mut at = self.partition_point(|item| order(item).is_lt());
        debug_assert!(self.at(at).is_none_or(|next| order(next).is_gt()), "the list has this item");
        if self.chunks.is_empty() {
            self.chunks.push(Arc::default());
        } else if at.chunk == self.chunks.len() {
            at = ListPosition { chunk: at.chunk - 1, item: self.chunks[at.chunk - 1].len() };
        }

        let chunk = Arc::make_mut(&mut self.chunks[at.chunk]);
        chunk.insert(at.item, new);
        self.len += 1;
        if chunk.len() >= MAX_CHUNK_LEN {
            let upper = chunk.split_off(MAX_CHUNK_LEN / 2);
            // Items that come in their order, as at a start, never fill this chunk again.
            chunk.shrink_to_fit();
            self.chunks.insert(at.chunk + 1, Arc::new(upper));
        }
    }

    pub fn remove(&mut self, order: impl Fn(&T) -> Ordering) -> Option<T> {
        let at = self.partition_point(|item| order(item).is_lt());
        self.at(at).filter(|item| order(item).is_eq())?;
        let chunk = Arc::make_mut(&mut self.chunks[at.chunk]);
        let removed = chunk.remove(at.item);
        self.len -= 1;
        if chunk.is_empty() {
            self.chunks.remove(at.chunk);
        } else if chunk.len() < chunk.capacity() / 4 {
            chunk.shrink_to_fit();
        }
        Some(removed)
    }
}

thread_local! {
    static STEPS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

#[inline]
fn count_step() {
    if super::work::IS_COUNTED {
        STEPS.set(STEPS.get().wrapping_add(1));
    }
}

/// Runs `work`, and returns how often it has searched an index or stepped to the next item of one.
/// Always 0 in a release build.
pub fn steps_of(work: impl FnOnce()) -> usize {
    let before = STEPS.get();
    work();
    STEPS.get().wrapping_sub(before)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn between(list: &SortedList<u16>, from: u16, to: u16) -> impl DoubleEndedIterator<Item = u16> {
        list.between(list.partition_point(|n| *n < from), list.partition_point(|n| *n < to)).copied()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn a_list_is_like_a_set_and_its_clone_stays(
            toggled in proptest::collection::vec(0u16..700, 0..2000),
            (from, to) in (0u16..710, 0u16..710),
        ) {
            let (mut list, mut set) = (SortedList::default(), BTreeSet::new());
            for n in toggled {
                prop_assert_eq!(list.get(|item: &u16| item.cmp(&n)), set.get(&n));
                prop_assert_eq!(list.remove(|item| item.cmp(&n)).is_some(), set.contains(&n));
                if !set.remove(&n) {
                    set.insert(n);
                    list.insert(n, |item| item.cmp(&n));
                }
            }
            let clone = list.clone();
            set.iter().for_each(|n| assert_eq!(list.remove(|item| item.cmp(n)), Some(*n)));
            prop_assert_eq!((list.len(), list.chunks.len(), clone.len()), (0, 0, set.len()));
            let expected = || set.iter().copied().filter(|n| (from..to).contains(n));
            prop_assert!(between(&clone, from, to).eq(expected()));
            prop_assert!(between(&clone, from, to).rev().eq(expected().rev()));
        }
    }
}
