//! Measures a node's load between two of its reports, and merges samples into longer ones.

use crate::failures::add_failures;
use crate::incidents;
use proto::histogram::{BUCKETS, dense, sparse};
use proto::v1::{HintAge, Histogram, NodeStats, Period, Sample};
use std::cmp::Reverse;

/// The length of the samples that a node keeps for longer than an hour.
pub const COARSE_STEP_MS: u64 = 60_000;

/// The number of failure counts in a sample that have the name of their keyspace.
const NAMED_FAILURES_MAX: usize = 32;

/// The maximum number of nodes for which a sample has the age of the oldest hint.
const HINT_AGES_MAX: usize = 8;

/// Returns the sample between two reports of one process. Reports do not have the error codes of
/// failures or the names of other nodes, so the sample has no failures and no hint ages.
pub fn measure(before: &NodeStats, after: &NodeStats, Period { from_ms, to_ms }: Period) -> Sample {
    let growth = |count: fn(&NodeStats) -> u64| count(after).saturating_sub(count(before));
    let resources = before.resources.zip(after.resources);
    let elapsed_us = to_ms.saturating_sub(from_ms).max(1) as f64 * 1e3;
    let (total_bytes, free_bytes) = (after.disk_total_bytes, after.disk_free_bytes);
    Sample {
        from_ms,
        to_ms,
        started_at_ms: after.started_at_ms,
        gets: growth(|stats| stats.gets),
        puts: growth(|stats| stats.puts).saturating_add(growth(|stats| stats.deletes)),
        read_repairs: growth(|stats| stats.read_repairs),
        siblings_seen: growth(|stats| stats.siblings_seen),
        get_latency: combine(&after.get_latency, &before.get_latency, u64::saturating_sub),
        put_latency: combine(&after.put_latency, &before.put_latency, u64::saturating_sub),
        cpu_ratio: resources.map(|(old, new)| {
            let used_us = new.cpu_time_us.saturating_sub(old.cpu_time_us) as f64;
            (used_us / elapsed_us / f64::from(new.cpu_count.max(1))).min(1.0)
        }),
        resident_bytes: after.resources.map_or(0, |resources| resources.resident_bytes),
        disk_latency_us: resources.and_then(|(old, new)| {
            let time_us = new.commit_time_us.saturating_sub(old.commit_time_us);
            time_us.checked_div(new.commits.saturating_sub(old.commits))
        }),
        disk_used_ratio: (total_bytes > 0)
            .then(|| total_bytes.saturating_sub(free_bytes) as f64 / total_bytes as f64),
        hints: after.hints.iter().map(|hints| hints.keys).fold(0, u64::saturating_add),
        ..Sample::default()
    }
}

/// Returns the count of each bucket. An absent histogram is empty.
pub fn count_buckets(histogram: &Option<Histogram>) -> [u64; BUCKETS] {
    histogram.as_ref().map_or([0; BUCKETS], dense)
}

fn combine(
    one: &Option<Histogram>,
    other: &Option<Histogram>,
    operation: fn(u64, u64) -> u64,
) -> Option<Histogram> {
    let (one, other) = (count_buckets(one), count_buckets(other));
    let combined = sparse(&std::array::from_fn(|bucket| operation(one[bucket], other[bucket])));
    (!combined.index.is_empty()).then_some(combined)
}

/// Returns the number of failed requests.
pub fn count_failures(sample: &Sample) -> u64 {
    sample.failures.iter().map(|failures| failures.count).fold(0, u64::saturating_add)
}

/// Extends `sample` by `next`. Counts are added, and gauges keep their peaks.
pub fn merge(sample: &mut Sample, next: Sample) {
    let highest =
        |one: Option<f64>, other: Option<f64>| one.into_iter().chain(other).reduce(f64::max);
    sample.from_ms = sample.from_ms.min(next.from_ms);
    sample.to_ms = sample.to_ms.max(next.to_ms);
    sample.started_at_ms = next.started_at_ms;

    sample.gets = sample.gets.saturating_add(next.gets);
    sample.puts = sample.puts.saturating_add(next.puts);
    sample.read_repairs = sample.read_repairs.saturating_add(next.read_repairs);
    sample.siblings_seen = sample.siblings_seen.saturating_add(next.siblings_seen);
    sample.get_latency = combine(&sample.get_latency, &next.get_latency, u64::saturating_add);
    sample.put_latency = combine(&sample.put_latency, &next.put_latency, u64::saturating_add);
    add_failures(&mut sample.failures, next.failures, NAMED_FAILURES_MAX);

    sample.cpu_ratio = highest(sample.cpu_ratio, next.cpu_ratio);
    sample.resident_bytes = sample.resident_bytes.max(next.resident_bytes);
    sample.disk_latency_us = sample.disk_latency_us.max(next.disk_latency_us);
    sample.disk_used_ratio = highest(sample.disk_used_ratio, next.disk_used_ratio);
    sample.hints = sample.hints.max(next.hints);
    add_hint_ages(sample, next.hint_ages);

    match (&mut sample.incident, next.incident) {
        (Some(incident), Some(next)) => incidents::extend(incident, next),
        (incident @ None, next) => *incident = next,
        (Some(_), None) => {}
    }
}

/// Adds the ages of hints to a sample, which keeps only the oldest.
pub fn add_hint_ages(sample: &mut Sample, ages: impl IntoIterator<Item = HintAge>) {
    let all = &mut sample.hint_ages;
    all.extend(ages);
    all.sort_by(|one, other| (&one.node, other.age_ms).cmp(&(&other.node, one.age_ms)));
    all.dedup_by(|younger, oldest| younger.node == oldest.node);
    all.sort_by_key(|hint| Reverse(hint.age_ms));
    all.truncate(HINT_AGES_MAX);
}

/// Appends `next` to `samples`, or merges it into the last one if both end in the same multiple of
/// `step_ms`.
pub fn append_merged(samples: &mut Vec<Sample>, next: Sample, step_ms: u64) {
    let step_of = |sample: &Sample| sample.to_ms.div_ceil(step_ms);
    match samples.last_mut() {
        Some(last) if step_of(last) == step_of(&next) => merge(last, next),
        _ => samples.push(next),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proto::v1::{FailureCount, ResourceUsage};

    #[test]
    fn sample_has_the_growth_of_the_counters() {
        let report = |requests: u64, cpu_time_us| NodeStats {
            gets: requests,
            puts: 2 * requests,
            deletes: requests,
            get_latency: Some(Histogram { index: vec![3, 9], count: vec![5, requests] }),
            resources: Some(ResourceUsage { cpu_time_us, cpu_count: 4, ..Default::default() }),
            ..NodeStats::default()
        };
        let sample =
            measure(&report(10, 0), &report(17, 2_000_000), Period { from_ms: 0, to_ms: 2_000 });
        assert_eq!((sample.gets, sample.puts, sample.cpu_ratio), (7, 21, Some(0.25)));
        assert_eq!(sample.get_latency, Some(Histogram { index: vec![9], count: vec![7] }));
        assert_eq!((sample.put_latency, sample.disk_latency_us), (None, None));
    }

    proptest! {
        #[test]
        fn merging_keeps_totals_and_peaks(
            seconds in prop::collection::vec((0..1000_u64, 0..100_u8, 1..4_i32, 0..50_u64), 1..400),
            step_ms in 1_000..200_000_u64,
        ) {
            let mut merged = Vec::new();
            for (second, &(gets, keyspace, code, count)) in (0..).zip(&seconds) {
                let (from_ms, to_ms) = (second * 1_000, (second + 1) * 1_000);
                let failures = FailureCount { keyspace: format!("k{keyspace}"), code, count, ..Default::default() };
                let hint_ages = vec![HintAge { node: format!("n{keyspace}"), age_ms: gets }];
                let sample = Sample { from_ms, to_ms, gets, hints: gets, failures: vec![failures], hint_ages, ..Default::default() };
                append_merged(&mut merged, sample, step_ms);
            }

            let gets = seconds.iter().map(|second| second.0);
            prop_assert_eq!(merged.iter().map(|sample| sample.gets).sum::<u64>(), gets.clone().sum::<u64>());
            prop_assert_eq!(merged.iter().map(|sample| sample.hints).max(), gets.clone().max());
            prop_assert_eq!(merged.iter().map(|sample| sample.hint_ages[0].age_ms).max(), gets.max());
            for code in 1..4 {
                let counts = merged.iter().flat_map(|sample| &sample.failures).filter(|count| count.code == code);
                let expected = seconds.iter().filter(|second| second.2 == code).map(|second| second.3);
                prop_assert_eq!(counts.map(|count| count.count).sum::<u64>(), expected.sum::<u64>());
            }
            prop_assert!(merged.iter().all(|sample| sample.failures.len() <= NAMED_FAILURES_MAX + 3));
            prop_assert!(merged.iter().all(|sample| sample.to_ms - sample.from_ms <= step_ms + 1_000));
        }
    }
}
