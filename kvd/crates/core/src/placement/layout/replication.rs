//! Decides how a keyspace's N, R and W follow the size of its regions and each other.

use super::Keyspace;
use super::limits::REPLICAS_MAX;
use crate::placement::region::RegionId;
use std::collections::BTreeMap;

/// The number of replicas that a keyspace gets in each region by default, given enough nodes.
pub const DEFAULT_N: u8 = 3;

/// The reason why a keyspace has fewer than [`DEFAULT_N`] replicas in some region.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum NOrigin {
    /// No reason is recorded, so the operator must confirm or raise N. Keyspaces with enough
    /// replicas also have this value, which keeps their layouts in an older encoding.
    #[default]
    Unconfirmed,
    /// The operator chose N.
    Explicit,
    /// N was limited by the number of nodes, and the operator chose neither R nor W.
    Automatic,
}

impl Keyspace {
    /// Returns whether some region has fewer than [`DEFAULT_N`] replicas.
    pub fn has_low_n(&self) -> bool {
        self.region_counts().any(|(_, n)| n < DEFAULT_N)
    }

    /// Records the reason for a low N. Clears it if N is not low.
    pub fn set_n_origin(&mut self, origin: NOrigin) {
        self.n_origin = if self.has_low_n() { origin } else { NOrigin::default() };
    }

    /// Returns the origin that N has once it is lowered because too few nodes remain. It is automatic
    /// only if raising N again would not override a low N or a quorum that the operator chose.
    pub fn n_origin_after_reduction(&self) -> NOrigin {
        let majority = self.quorum_n() / 2 + 1;
        let has_defaults = !self.has_low_n() && (self.r, self.w) == (majority, majority);
        if has_defaults || self.n_origin == NOrigin::Automatic {
            NOrigin::Automatic
        } else {
            NOrigin::Unconfirmed
        }
    }

    /// Raises an automatic N to [`DEFAULT_N`], with majority quorums, in each region that has enough
    /// nodes. `sizes` is the number of replicas that each region can hold.
    ///
    /// N is never raised to 2, because a majority of two replicas tolerates no failure.
    pub fn raise_automatic_n(&mut self, sizes: &BTreeMap<RegionId, u8>) {
        if self.n_origin != NOrigin::Automatic {
            return;
        }
        let mut counts =
            Vec::from_iter(self.region_counts().map(|(region, n)| (region.clone(), n)));
        let mut total = self.n;
        for (region, n) in &mut counts {
            let missing = DEFAULT_N.saturating_sub(*n);
            let has_enough_nodes = sizes.get(region).is_some_and(|size| *size >= DEFAULT_N);
            if has_enough_nodes && total + missing <= REPLICAS_MAX {
                *n += missing;
                total += missing;
            }
        }
        if total > self.n {
            self.set_regions(counts, self.is_global);
            let majority = self.quorum_n() / 2 + 1;
            (self.r, self.w) = (majority, majority);
            self.set_n_origin(NOrigin::Automatic);
        }
    }

    /// Sets R and W after the replicas have changed from those of `before`. A requested value is used
    /// as it is. An omitted one keeps its value, unless it must change to fit N, or to keep R + W > N
    /// where that held.
    pub fn set_quorums(&mut self, before: &Self, r: Option<u8>, w: Option<u8>) {
        let n = self.quorum_n();
        let majority = n / 2 + 1;
        let (kept_r, kept_w) = (before.r.min(n), before.w.min(n));
        // The old quorums mean something else once they span a different set of regions.
        let is_rescoped =
            before.is_global != self.is_global || (self.is_global && self.n != before.n);
        let keeps_overlap = n != before.quorum_n() && before.r >= before.overlapping_r();
        let complement = |other: u8| (n.saturating_sub(other).saturating_add(1)).min(n);

        (self.r, self.w) = match (r, w) {
            _ if before.is_linearizable() || is_rescoped => {
                (r.unwrap_or(majority), w.unwrap_or(majority))
            }
            (Some(r), None) if keeps_overlap => (r, kept_w.max(complement(r))),
            (None, Some(w)) if keeps_overlap => (kept_r.max(complement(w)), w),
            (None, None) if keeps_overlap && kept_r < complement(kept_w) => {
                (kept_r.max(majority), kept_w.max(majority))
            }
            _ => (r.unwrap_or(kept_r), w.unwrap_or(kept_w)),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::super::samples::{sample_keyspace, sample_members};
    use super::super::{Layout, N_MAX};
    use super::*;

    fn resize(before: &Keyspace, n: u8, r: Option<u8>, w: Option<u8>) -> (u8, u8) {
        let mut after = Keyspace { n, ..before.clone() };
        after.set_quorums(before, r, w);
        (after.r, after.w)
    }

    #[test]
    fn omitted_quorums_keep_their_overlap_and_change_only_if_necessary() {
        for old_n in 1..=N_MAX {
            for (r, w) in (1..=old_n).flat_map(|r| (1..=old_n).map(move |w| (r, w))) {
                let before = Keyspace { r, w, ..sample_keyspace("k", old_n) };
                for n in (1..=N_MAX).filter(|n| *n != old_n) {
                    let (new_r, new_w) = resize(&before, n, None, None);
                    if r + w <= old_n || r + w > n {
                        assert_eq!((new_r, new_w), (r.min(n), w.min(n)));
                    } else {
                        assert!(new_r + new_w > n && new_r.max(new_w) <= n);
                    }
                    if r + w > old_n {
                        assert_eq!(resize(&before, n, Some(1), None), (1, n));
                        assert_eq!(resize(&before, n, None, Some(1)), (n, 1));
                    }
                    assert_eq!(resize(&before, n, Some(1), Some(1)), (1, 1));
                }
                assert_eq!(resize(&before, old_n, Some(1), None), (1, w));
            }
        }
    }

    #[test]
    fn automatic_n_is_raised_only_in_regions_with_three_nodes_and_within_the_limit() {
        let raise = |n_origin, counts: &[u8], sizes: &[u8]| {
            let by_region = |values: &[u8]| {
                let regions = ["a", "b", "c", "d", "e"].into_iter().map(RegionId::new);
                Vec::from_iter(regions.zip(values.iter().copied()))
            };
            let mut keyspace = Keyspace { n_origin, ..sample_keyspace("k", 1) };
            keyspace.set_regions(by_region(counts), false);
            keyspace.raise_automatic_n(&BTreeMap::from_iter(by_region(sizes)));
            (Vec::from_iter(keyspace.region_counts().map(|(_, n)| n)), keyspace.r, keyspace.w)
        };
        assert_eq!(raise(NOrigin::Automatic, &[1], &[2]), (vec![1], 1, 1));
        assert_eq!(raise(NOrigin::Automatic, &[1, 1], &[2, 5]), (vec![1, 3], 2, 2));
        assert_eq!(raise(NOrigin::Automatic, &[1; 5], &[3; 5]), (vec![3, 3, 3, 1, 1], 2, 2));
        for origin in [NOrigin::Explicit, NOrigin::Unconfirmed] {
            assert_eq!(raise(origin, &[1], &[3]), (vec![1], 1, 1));
        }
    }

    #[test]
    fn only_a_recorded_origin_needs_the_newest_encoding() {
        let unrecorded_len = sample_keyspace("default", 1).to_bytes().len();
        for n_origin in [NOrigin::Unconfirmed, NOrigin::Explicit, NOrigin::Automatic] {
            let is_recorded = n_origin != NOrigin::Unconfirmed;
            let keyspace = Keyspace { n_origin, ..sample_keyspace("default", 1) };
            let bytes = keyspace.to_bytes();
            assert_eq!(bytes.len(), unrecorded_len + usize::from(is_recorded));
            assert_eq!(Keyspace::from_bytes(&bytes).unwrap(), keyspace);

            let layout = Layout::genesis("test", sample_members(&[1], 1, 0), keyspace).unwrap();
            assert_eq!(layout.encode()[4] == 11, is_recorded);
            assert_eq!(Layout::decode(&layout.encode()).unwrap(), layout);
        }
    }
}
