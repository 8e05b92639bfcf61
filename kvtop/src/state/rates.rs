//! Computes request rates from the change in a node's counters between two statistics reports.

use super::Millis;
use kvd_history::samples;
use proto::histogram::{BUCKETS, quantile};
use proto::v1::{NodeStats, Period, Sample, StorageStats};
use std::ops::{Add, Mul};

/// The minimum interval between two statistics reports that is required to compute a rate. Over a
/// shorter interval, the change in the counters would be mostly noise.
const REPORT_GAP_MIN: Millis = 200;

/// Request and event rates, per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Rates {
    pub gets: f64,
    /// Puts and deletes per second.
    pub puts: f64,
    pub failures: f64,
    pub read_repairs: f64,
    pub siblings: f64,
}

impl Add for Rates {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            gets: self.gets + other.gets,
            puts: self.puts + other.puts,
            failures: self.failures + other.failures,
            read_repairs: self.read_repairs + other.read_repairs,
            siblings: self.siblings + other.siblings,
        }
    }
}

impl Mul<f64> for Rates {
    type Output = Self;

    fn mul(self, by: f64) -> Self {
        Self {
            gets: self.gets * by,
            puts: self.puts * by,
            failures: self.failures * by,
            read_repairs: self.read_repairs * by,
            siblings: self.siblings * by,
        }
    }
}

/// A histogram of request latencies.
pub(super) type LatencyHistogram = Box<[u64; BUCKETS]>;

/// A node's request rates and latencies between its last two reports.
#[derive(Clone, Debug, PartialEq)]
pub struct Load {
    pub rates: Rates,
    pub gets: LatencyHistogram,
    pub puts: LatencyHistogram,
    /// `None` in the nodes' history, which does not record it.
    pub storage: Option<StorageLoad>,
    /// The fraction of the node's CPU cores that it used. `None` if its release does not report that.
    pub cpu_ratio: Option<f64>,
    /// The mean time to write and sync a commit group. `None` if there was none.
    pub disk_latency_us: Option<f64>,
}

/// The activity of a node's storage engine between its last two reports.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct StorageLoad {
    pub merged_bytes_per_s: f64,
    /// The fraction of the time for which writes were stalled.
    pub stall_ratio: f64,
    /// `None` if the page cache was not used.
    pub cache_hit_ratio: Option<f64>,
}

impl Load {
    pub(super) fn from_sample(sample: &Sample) -> Self {
        let rate = |count: u64| {
            count as f64 * 1000.0 / sample.to_ms.saturating_sub(sample.from_ms).max(1) as f64
        };
        Self {
            rates: Rates {
                gets: rate(sample.gets),
                puts: rate(sample.puts),
                failures: rate(samples::count_failures(sample)),
                read_repairs: rate(sample.read_repairs),
                siblings: rate(sample.siblings_seen),
            },
            gets: Box::new(samples::count_buckets(&sample.get_latency)),
            puts: Box::new(samples::count_buckets(&sample.put_latency)),
            storage: None,
            cpu_ratio: sample.cpu_ratio,
            disk_latency_us: sample.disk_latency_us.map(|micros| micros as f64),
        }
    }

    /// Returns the p99 get latency in microseconds.
    pub fn get_p99(&self) -> Option<u64> {
        quantile(&self.gets, 0.99)
    }

    /// Returns the `q` quantile of get latency in microseconds.
    pub fn get_quantile(&self, q: f64) -> Option<u64> {
        quantile(&self.gets, q)
    }

    /// Returns the `q` quantile of put latency in microseconds.
    pub fn put_quantile(&self, q: f64) -> Option<u64> {
        quantile(&self.puts, q)
    }

    /// Returns the p99 put latency in microseconds.
    pub fn put_p99(&self) -> Option<u64> {
        quantile(&self.puts, 0.99)
    }
}

/// A node's most recently reported counters, which are the baseline for computing rates from its
/// next report.
#[derive(Clone, Debug)]
pub(super) struct CounterTracker {
    base: NodeStats,
    base_at: Millis,
    pub(super) load: Option<Load>,
}

impl CounterTracker {
    pub(super) fn new(stats: &NodeStats, at: Millis) -> Self {
        Self { base: stats.clone(), base_at: at, load: None }
    }

    /// Updates the node's request rates from a statistics report taken at time `at`. Returns
    /// whether the rates were recomputed.
    ///
    /// If the node has restarted, or if more than `gap_max` has elapsed since the previous report,
    /// the new report is only stored as the baseline for the next one.
    pub(super) fn update(&mut self, stats: &NodeStats, at: Millis, gap_max: Millis) -> bool {
        let passed = at.saturating_sub(self.base_at);
        if has_restarted(&self.base, stats) || passed > gap_max {
            *self = Self::new(stats, at);
            return false;
        }
        if passed < REPORT_GAP_MIN {
            return false;
        }
        self.load =
            Some(compute_load(&self.base, stats, Period { from_ms: self.base_at, to_ms: at }));
        (self.base, self.base_at) = (stats.clone(), at);
        true
    }
}

fn has_restarted(before: &NodeStats, after: &NodeStats) -> bool {
    let counters =
        |s: &NodeStats| [s.gets, s.puts, s.deletes, s.failures, s.read_repairs, s.siblings_seen];
    before.started_at_ms != after.started_at_ms
        || before.incarnation != after.incarnation
        || counters(before).iter().zip(counters(after)).any(|(b, a)| a < *b)
}

fn compute_load(before: &NodeStats, after: &NodeStats, period: Period) -> Load {
    let seconds = (period.to_ms - period.from_ms) as f64 / 1000.0;
    let [old, new] = [before, after].map(|stats| stats.storage.unwrap_or_default());
    let growth = |count: fn(&StorageStats) -> u64| count(&new).saturating_sub(count(&old)) as f64;
    let (hits, misses) = (growth(|s| s.cache_hits), growth(|s| s.cache_misses));
    let mut load = Load::from_sample(&samples::measure(before, after, period));
    load.rates.failures = (after.failures - before.failures) as f64 / seconds;
    load.storage = Some(StorageLoad {
        merged_bytes_per_s: growth(|s| s.merged_bytes) / seconds,
        stall_ratio: (growth(|s| s.write_stall_ms) / 1000.0 / seconds).min(1.0),
        cache_hit_ratio: (hits + misses > 0.0).then(|| hits / (hits + misses)),
    });
    load
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::Histogram;

    fn make_stats(gets: u64, started_at_ms: u64) -> NodeStats {
        NodeStats { gets, started_at_ms, ..Default::default() }
    }

    fn current_get_rate(track: &CounterTracker) -> Option<f64> {
        track.load.as_ref().map(|load| load.rates.gets)
    }

    #[test]
    fn rate_is_computed_over_interval_between_two_reports() {
        let mut track = CounterTracker::new(&make_stats(100, 1), 1_000);
        assert_eq!(current_get_rate(&track), None);
        assert!(track.update(&make_stats(400, 1), 4_000, 10_000));
        assert_eq!(current_get_rate(&track), Some(100.0));
    }

    #[test]
    fn duplicate_report_does_not_change_rate() {
        let mut track = CounterTracker::new(&make_stats(0, 1), 1_000);
        track.update(&make_stats(50, 1), 2_000, 10_000);
        assert!(!track.update(&make_stats(50, 1), 2_000, 10_000));
        assert_eq!(current_get_rate(&track), Some(50.0));
    }

    #[test]
    fn rate_is_unknown_after_restart_until_next_report() {
        let mut track = CounterTracker::new(&make_stats(1_000, 1), 1_000);
        track.update(&make_stats(1_100, 1), 2_000, 10_000);
        track.update(&make_stats(5_000, 2), 3_000, 10_000);
        assert_eq!(current_get_rate(&track), None, "the node restarted");
        track.update(&make_stats(5_010, 2), 4_000, 10_000);
        assert_eq!(current_get_rate(&track), Some(10.0));
        track.update(&make_stats(3, 2), 5_000, 10_000);
        assert_eq!(current_get_rate(&track), None, "a counter decreased");
    }

    #[test]
    fn reports_too_far_apart_are_not_compared() {
        let mut track = CounterTracker::new(&make_stats(0, 1), 1_000);
        track.update(&make_stats(9_000, 1), 91_000, 10_000);
        assert_eq!(current_get_rate(&track), None);
        track.update(&make_stats(9_010, 1), 92_000, 10_000);
        assert_eq!(current_get_rate(&track), Some(10.0));
    }

    #[test]
    fn latency_counts_only_requests_between_reports() {
        let with = |count: u64| NodeStats {
            get_latency: Some(Histogram { index: vec![40], count: vec![count] }),
            ..Default::default()
        };
        let mut track = CounterTracker::new(&with(7), 1_000);
        track.update(&with(9), 2_000, 10_000);
        let load = track.load.clone().unwrap();
        assert_eq!(load.gets[40], 2);
        assert_eq!(load.put_p99(), None);
        assert!(load.get_p99().is_some());
    }
}
