//! Compares two versions of a sorted list.

use std::cmp::Ordering;

/// The items that have come, gone or changed, the latter in both versions. The lists are sorted by `key`.
pub fn differences<'a, T: PartialEq, K: Ord>(mut old: &'a [T], mut new: &'a [T], key: fn(&T) -> &K) -> Vec<&'a T> {
    let mut different = Vec::new();
    while let ([before, old_rest @ ..], [after, new_rest @ ..]) = (old, new) {
        match key(before).cmp(key(after)) {
            Ordering::Less => {
                different.push(before);
                old = old_rest;
            }
            Ordering::Greater => {
                different.push(after);
                new = new_rest;
            }
            Ordering::Equal => {
                if before != after {
                    different.extend([before, after]);
                }
                (old, new) = (old_rest, new_rest);
            }
        }
    }
    different.extend(old.iter().chain(new));
    different
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::btree_map;
    use proptest::proptest;

    use super::*;

    proptest! {
        #[test]
        fn they_are_the_items_of_only_one_list(
            old in btree_map(0..9, 0..2, 0..9),
            new in btree_map(0..9, 0..2, 0..9),
        ) {
            let [old, new] = [old, new].map(Vec::from_iter);
            let [old_set, new_set] = [&old, &new].map(BTreeSet::from_iter);
            let found = BTreeSet::from_iter(differences(&old, &new, |(key, _)| key));
            assert_eq!(found, &old_set ^ &new_set);
        }
    }
}
