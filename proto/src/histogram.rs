//! Latency histograms with four buckets per power of two. This resolution limits the relative error
//! of a quantile to 1/8.

use crate::v1::Histogram;

pub use proto_base::buckets::{BUCKETS, bucket, lower_bound};

/// Estimates the quantile `q` (from 0 to 1) in microseconds, using the midpoint of the bucket that
/// contains it. Returns `None` if the histogram is empty.
pub fn quantile(counts: &[u64; BUCKETS], q: f64) -> Option<u64> {
    let total: u64 = counts.iter().sum();
    if total == 0 {
        return None;
    }
    let rank = ((q * total as f64).ceil() as u64).clamp(1, total);
    let mut seen = 0;
    for (index, count) in counts.iter().enumerate() {
        seen += count;
        if seen >= rank {
            return Some(lower_bound(index).midpoint(lower_bound(index + 1).max(1) - 1));
        }
    }
    None
}

/// Expands a histogram from its sparse wire format into one count per bucket. Out-of-range bucket
/// indexes are ignored.
pub fn dense(histogram: &Histogram) -> [u64; BUCKETS] {
    let mut counts = [0; BUCKETS];
    for (index, count) in histogram.index.iter().zip(&histogram.count) {
        if let Some(slot) = counts.get_mut(*index as usize) {
            *slot = *count;
        }
    }
    counts
}

/// Converts bucket counts to the sparse wire format.
pub fn sparse(counts: &[u64; BUCKETS]) -> Histogram {
    let (index, count) =
        counts.iter().enumerate().filter(|(_, n)| **n > 0).map(|(i, n)| (i as u32, *n)).unzip();
    Histogram { index, count }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_latency_lies_between_the_bounds_of_its_bucket() {
        for micros in (0..5_000).chain((12..40).map(|shift| (1 << shift) + 3)) {
            let index = bucket(micros);
            assert!(lower_bound(index) <= micros, "{micros} in bucket {index}");
            assert!(index == BUCKETS - 1 || micros < lower_bound(index + 1), "{micros}");
        }
    }

    #[test]
    fn quantile_error_is_at_most_one_eighth() {
        let mut counts = [0; BUCKETS];
        (1..=10_000).for_each(|micros| counts[bucket(micros)] += 1);
        for (q, exact) in [(0.5, 5_000_f64), (0.99, 9_900.0), (1.0, 10_000.0)] {
            let got = quantile(&counts, q).unwrap() as f64;
            assert!((got - exact).abs() / exact <= 0.125, "q {q}: {got}");
        }
        assert_eq!(quantile(&[0; BUCKETS], 0.5), None);
    }

    #[test]
    fn sparse_format_round_trips() {
        let mut counts = [0; BUCKETS];
        (counts[3], counts[77]) = (5, 9);
        assert_eq!(dense(&sparse(&counts)), counts);
    }
}
