//! A set of small indexes, used for sets of layouts and sets of replica configurations.

const WORD_BITS: usize = u64::BITS as usize;

/// A growable bit set. The last word is never zero, so equal sets have equal representations, and an
/// empty set does not allocate.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct BitSet(Vec<u64>);

impl BitSet {
    pub(super) fn contains(&self, index: usize) -> bool {
        self.0.get(index / WORD_BITS).is_some_and(|word| word >> (index % WORD_BITS) & 1 == 1)
    }

    /// Adds `index`, and returns whether it was absent.
    pub(super) fn insert(&mut self, index: usize) -> bool {
        let was_absent = !self.contains(index);
        self.grow(index / WORD_BITS + 1);
        self.0[index / WORD_BITS] |= 1 << (index % WORD_BITS);
        was_absent
    }

    /// Adds all elements of `other`, and returns whether any of them was absent.
    pub(super) fn insert_all(&mut self, other: &Self) -> bool {
        self.grow(other.0.len());
        let mut added = 0;
        for (ours, theirs) in self.0.iter_mut().zip(&other.0) {
            added |= theirs & !*ours;
            *ours |= theirs;
        }
        added != 0
    }

    pub(super) fn len(&self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the elements in ascending order.
    pub(super) fn iter(&self) -> impl Iterator<Item = usize> {
        self.0.iter().enumerate().flat_map(|(position, &word)| {
            let remainders =
                std::iter::successors(Some(word), |rest| Some(rest & rest.wrapping_sub(1)));
            let remainders = remainders.take_while(|rest| *rest != 0);
            remainders.map(move |rest| position * WORD_BITS + rest.trailing_zeros() as usize)
        })
    }

    fn grow(&mut self, words: usize) {
        if self.0.len() < words {
            self.0.resize(words, 0);
        }
    }
}

impl FromIterator<usize> for BitSet {
    fn from_iter<I: IntoIterator<Item = usize>>(indexes: I) -> Self {
        let mut set = Self::default();
        indexes.into_iter().for_each(|index| _ = set.insert(index));
        set
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn union_matches_an_ordered_set(
            left in prop::collection::btree_set(0..300_usize, 0..20),
            right in prop::collection::btree_set(0..300_usize, 0..20),
        ) {
            let mut union: BitSet = left.iter().copied().collect();
            let grew = union.insert_all(&right.iter().copied().collect());
            let expected: Vec<usize> = left.union(&right).copied().collect();
            prop_assert_eq!(grew, !right.is_subset(&left));
            prop_assert_eq!((union.len(), union.is_empty()), (expected.len(), expected.is_empty()));
            prop_assert!((0..400).all(|index| union.contains(index) == expected.contains(&index)));
            prop_assert_eq!(union.iter().collect::<Vec<_>>(), expected);
        }
    }
}
