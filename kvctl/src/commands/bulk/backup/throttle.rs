//! Adaptive throttle that slows a backup when the latency of other requests rises. It is modelled
//! on LEDBAT (RFC 6817).

use crate::connection::Connection;
use proto::histogram::{BUCKETS, dense, quantile};
use proto::v1::{ClusterView, Histogram};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// Maximum number of partitions read concurrently.
const PARALLEL_MAX: usize = 8;

/// Interval between latency samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum number of requests that must occur between two samples for the measured latency to be
/// meaningful.
const REQUESTS_MIN: u64 = 50;

/// Ratio of sleep time to work time, applied when latency remains high after concurrency has
/// dropped to 1.
const PAUSE_FACTOR: u32 = 3;

/// An adaptive limit on the number of partitions that a backup reads concurrently.
#[derive(Debug)]
pub(super) struct Throttle {
    /// Number of partitions to read concurrently. The special value 0 is the slowest setting, at
    /// which the backup reads one partition at a time and sleeps after each page.
    parallel: AtomicUsize,
    /// Baseline p99 latency of client requests before the backup started, in microseconds. Zero if
    /// the nodes had not recorded any requests.
    before_us: u64,
}

impl Throttle {
    /// Creates a throttle. The initial concurrency is the maximum if the cluster is idle, and 1
    /// otherwise.
    pub(super) fn new(view: &ClusterView) -> Self {
        let hot = view.nodes.iter().filter_map(|node| node.stats.as_ref()?.hot.as_ref());
        let is_idle = hot.map(|hot| hot.requests_per_second).sum::<f64>() < REQUESTS_MIN as f64;
        Self {
            parallel: AtomicUsize::new(if is_idle { PARALLEL_MAX } else { 1 }),
            before_us: quantile(&sum_latency_histograms(view), 0.99).unwrap_or_default(),
        }
    }

    pub(super) fn concurrency(&self) -> usize {
        self.parallel.load(Ordering::Relaxed).max(1)
    }

    /// Returns how long to sleep after reading a page, given the time that the read took.
    pub(super) fn pause_after(&self, took: Duration) -> Duration {
        match self.parallel.load(Ordering::Relaxed) {
            0 => took * PAUSE_FACTOR,
            _ => Duration::ZERO,
        }
    }

    /// Continuously adjusts the backup's concurrency based on the latency of client requests. Never
    /// returns.
    pub(super) async fn run_control_loop<T>(&self, connection: &Connection) -> T {
        let (mut before, mut estimate) =
            (None, LatencyEstimate { recent_us: 0, least_us: self.before_us });
        loop {
            // Ignore errors and retry at the next sample. The copy itself reports a lasting
            // failure.
            if let Ok(view) = connection.fetch_overview().await {
                let now = sum_latency_histograms(&view);
                if let Some(before) = before.replace(now) {
                    let parallel = estimate.next_concurrency(
                        self.parallel.load(Ordering::Relaxed),
                        subtract_histograms(&before, &now),
                    );
                    self.parallel.store(parallel, Ordering::Relaxed);
                }
            }
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    }
}

/// The backup throttle's estimate of client request latency.
#[derive(Debug, Default)]
struct LatencyEstimate {
    /// The exponentially smoothed p99 latency, in microseconds.
    recent_us: u64,
    least_us: u64,
}

impl LatencyEstimate {
    /// Updates the estimate from the latest latency histogram and returns the new concurrency
    /// limit.
    fn next_concurrency(&mut self, parallel: usize, took: [u64; BUCKETS]) -> usize {
        if took.iter().sum::<u64>() < REQUESTS_MIN {
            return PARALLEL_MAX;
        }
        let latest_us = quantile(&took, 0.99).unwrap_or_default();
        self.recent_us = match self.recent_us {
            0 => latest_us,
            recent_us => (recent_us * 3 + latest_us) / 4,
        };
        self.least_us = match self.least_us {
            0 => self.recent_us,
            least_us => least_us.min(self.recent_us),
        };
        match 2 * self.recent_us > 3 * self.least_us {
            true => parallel / 2,
            false => (parallel + 1).min(PARALLEL_MAX),
        }
    }
}

/// Returns the cumulative latency histogram of all client requests.
fn sum_latency_histograms(view: &ClusterView) -> [u64; BUCKETS] {
    let mut all = [0; BUCKETS];
    let stats = view.nodes.iter().filter_map(|node| node.stats.as_ref());
    let histograms = stats.flat_map(|stats| [&stats.get_latency, &stats.put_latency]).flatten();
    histograms.for_each(|it: &Histogram| {
        all.iter_mut().zip(dense(it)).for_each(|(sum, count)| *sum += count);
    });
    all
}

/// Returns the latency histogram of the requests served between two samples. The subtraction
/// saturates because a node resets its counts when it restarts.
fn subtract_histograms(before: &[u64; BUCKETS], now: &[u64; BUCKETS]) -> [u64; BUCKETS] {
    std::array::from_fn(|at| now[at].saturating_sub(before[at]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttle_backs_off_only_while_latency_is_high() {
        let took = |bucket: usize, count| {
            let mut took = [0; BUCKETS];
            took[bucket] = count;
            took
        };
        let (mut estimate, mut parallel) = (LatencyEstimate::default(), 1);
        assert_eq!(
            estimate.next_concurrency(parallel, took(0, 0)),
            PARALLEL_MAX,
            "an idle cluster allows full speed"
        );
        let mut observe = |bucket, times| {
            for _ in 0..times {
                parallel = estimate.next_concurrency(parallel, took(bucket, 1000));
            }
            parallel
        };
        let (quick, slow) = (BUCKETS / 3, BUCKETS / 2);
        assert_eq!(observe(quick, 20), PARALLEL_MAX);
        assert_eq!(observe(slow, 4), 0);
        assert_eq!(observe(quick, 60), PARALLEL_MAX);
    }
}
