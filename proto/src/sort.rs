//! Stable sorting of short lists, optimized for compile time.
//!
//! `slice::sort_by` instantiates the whole sorting algorithm for every closure, which is expensive
//! to compile. The functions in this module share one instantiation that sorts indices, and then
//! permute the items.

use std::cmp::Ordering;

/// Sorts `items` like [`slice::sort_by`].
pub fn by<T>(items: &mut [T], compare: impl Fn(&T, &T) -> Ordering) {
    for (a, b) in compute_sort_swaps(items.len(), &|a, b| compare(&items[a], &items[b])) {
        items.swap(a, b);
    }
}

/// Sorts `items` like [`slice::sort_by_key`].
pub fn by_key<T, K: Ord>(items: &mut [T], key: impl Fn(&T) -> K) {
    by(items, |a, b| key(a).cmp(&key(b)));
}

/// Computes the sequence of swaps that sorts a slice of `len` items. `compare` receives the
/// original indices of two items.
fn compute_sort_swaps(
    len: usize,
    compare: &dyn Fn(usize, usize) -> Ordering,
) -> Vec<(usize, usize)> {
    let mut sources: Vec<usize> = (0..len).collect();
    sources.sort_by(|a, b| compare(*a, *b));
    // Follow each cycle of the permutation. A position that is its own source is final.
    let mut swaps = Vec::new();
    for start in 0..len {
        let mut position = start;
        loop {
            let source = std::mem::replace(&mut sources[position], position);
            if source == start {
                break;
            }
            swaps.push((position, source));
            position = source;
        }
    }
    swaps
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn matches_the_standard_stable_sort(mut items in prop::collection::vec((0..8_u8, any::<u8>()), 0..50)) {
            let mut expected = items.clone();
            expected.sort_by_key(|item| item.0);
            by_key(&mut items, |item| item.0);
            prop_assert_eq!(items, expected);
        }
    }
}
