//! A seeded random number generator and the key distributions based on it.

/// The Zipfian skew constant, as in YCSB.
const SKEW: f64 = 0.99;

/// A SplitMix64 generator, which is fast, deterministic and good enough for choosing keys.
#[derive(Clone, Debug)]
pub(super) struct Rng(u64);

impl Rng {
    pub(super) fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub(super) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a uniformly distributed number in `[0, 1)`.
    pub(super) fn next_fraction(&mut self) -> f64 {
        (self.next() >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// Returns a uniformly distributed integer below `bound`, or 0 if `bound` is 0.
    pub(super) fn next_below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.next()) * u128::from(bound)) >> 64) as u64
    }

    /// Returns a Zipf-distributed integer in `[0, bound)`, with 0 as the most likely value.
    ///
    /// Uses rejection-inversion sampling (Hörmann and Derflinger, 1996). This method needs no
    /// precomputed table, so `bound` may change between calls.
    pub(super) fn next_zipfian(&mut self, bound: u64) -> u64 {
        let most = bound.max(1) as f64;
        let (from, to) = (zipf_integral(1.5) - 1.0, zipf_integral(most + 0.5));
        let near = 2.0 - zipf_inverse_integral(zipf_integral(2.5) - zipf_density(2.0));
        loop {
            let under = to + self.next_fraction() * (from - to);
            let at = zipf_inverse_integral(under);
            let rank = at.round().clamp(1.0, most);
            if rank - at <= near || under >= zipf_integral(rank + 0.5) - zipf_density(rank) {
                return rank as u64 - 1;
            }
        }
    }
}

/// Returns the Zipf probability of rank `x`, relative to the probability of rank 1.
fn zipf_density(x: f64) -> f64 {
    (-SKEW * x.ln()).exp()
}

/// Returns the integral of [`zipf_density`] from 1 to `x`.
fn zipf_integral(x: f64) -> f64 {
    ((1.0 - SKEW) * x.ln()).exp_m1() / (1.0 - SKEW)
}

fn zipf_inverse_integral(area: f64) -> f64 {
    ((area * (1.0 - SKEW)).max(-1.0).ln_1p() / (1.0 - SKEW)).exp()
}

#[cfg(test)]
mod tests {
    use super::{Rng, *};
    use proptest::prelude::*;

    #[test]
    fn key_frequencies_follow_zipfs_law() {
        const KEYS: usize = 1000;
        const DRAWN: usize = 400_000;
        let mut rng = Rng::new(7);
        let mut drawn = [0_u32; KEYS];
        (0..DRAWN).for_each(|_| drawn[rng.next_zipfian(KEYS as u64) as usize] += 1);
        let weight = |rank: usize| (rank as f64 + 1.0).powf(-SKEW);
        let all: f64 = (0..KEYS).map(weight).sum();
        for ranks in [0..1, 1..2, 2..3, 3..10, 10..100, 100..KEYS] {
            let expected = ranks.clone().map(weight).sum::<f64>() / all;
            let found = f64::from(drawn[ranks.clone()].iter().sum::<u32>()) / DRAWN as f64;
            assert!(
                (found / expected - 1.0).abs() < 0.03,
                "{ranks:?}: found {found}, expected {expected}"
            );
        }
    }

    proptest! {
        #[test]
        fn random_numbers_stay_within_bounds(seed: u64, bound in 1_u64..u64::from(u32::MAX)) {
            let mut rng = Rng::new(seed);
            prop_assert!(rng.next_below(bound) < bound);
            prop_assert!(rng.next_zipfian(bound) < bound);
            prop_assert!((0.0..1.0).contains(&rng.next_fraction()));
        }
    }
}
