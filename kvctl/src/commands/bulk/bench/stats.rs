//! Latency histograms and outcome counters.

use super::ledger::ReadViolation;
use super::workload::Operation;
use crate::error::Failure;
use crate::exit::Exit;
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum recordable latency. Longer latencies are clamped to it.
const LATENCY_MAX: Duration = Duration::from_secs(3600);
const DIGITS: u8 = 3;

/// Number of independently locked copies of the statistics. Using several reduces lock contention
/// between clients.
const SHARDS: usize = 8;

/// Latency histograms and outcome counts for a set of requests.
#[derive(Clone, Debug)]
pub(super) struct RequestStats {
    latencies: [Histogram<u64>; 3],
    /// Number of failures by operation and error code.
    pub failed: BTreeMap<(Operation, &'static str), (Exit, u64)>,
    pub stale: u64,
    pub corrupt: u64,
    /// Number of gets that returned more than one value.
    pub siblings: u64,
}

impl RequestStats {
    pub(super) fn new() -> Self {
        let most = LATENCY_MAX.as_micros() as u64;
        let latencies =
            || Histogram::new_with_bounds(1, most, DIGITS).expect("the histogram bounds are valid");
        Self {
            latencies: [latencies(), latencies(), latencies()],
            failed: BTreeMap::new(),
            stale: 0,
            corrupt: 0,
            siblings: 0,
        }
    }

    pub(super) fn record_success(&mut self, operation: Operation, took: Duration) {
        self.latencies[operation as usize].saturating_record(took.as_micros() as u64);
    }

    pub(super) fn record_failure(&mut self, operation: Operation, failure: &Failure) {
        self.failed.entry((operation, failure.code())).or_insert((failure.exit, 0)).1 += 1;
    }

    pub(super) fn record_fault(&mut self, fault: ReadViolation) {
        match fault {
            ReadViolation::Stale => self.stale += 1,
            ReadViolation::Corrupt => self.corrupt += 1,
        }
    }

    /// Returns the latency histogram, in microseconds, of one operation's successful requests.
    pub(super) fn histogram(&self, operation: Operation) -> &Histogram<u64> {
        &self.latencies[operation as usize]
    }

    /// Returns the combined latency histogram of all operations.
    pub(super) fn total_histogram(&self) -> Histogram<u64> {
        let [first, rest @ ..] = &self.latencies;
        rest.iter().fold(first.clone(), |mut all, more| {
            all += more;
            all
        })
    }

    /// Returns the number of failed requests for `operation`, or for all operations if `operation`
    /// is `None`.
    pub(super) fn failure_count(&self, operation: Option<Operation>) -> u64 {
        let matching = self
            .failed
            .iter()
            .filter(|((it, _), _)| operation.is_none_or(|operation| operation == *it));
        matching.map(|(_, (_, count))| count).sum()
    }

    /// Adds the counts in `other` to `self` and resets `other`.
    fn merge_from(&mut self, other: &mut Self) {
        for (all, more) in self.latencies.iter_mut().zip(&mut other.latencies) {
            *all += &*more;
            more.reset();
        }
        for (kind, (exit, count)) in std::mem::take(&mut other.failed) {
            self.failed.entry(kind).or_insert((exit, 0)).1 += count;
        }
        self.stale += std::mem::take(&mut other.stale);
        self.corrupt += std::mem::take(&mut other.corrupt);
        self.siblings += std::mem::take(&mut other.siblings);
    }
}

/// Request statistics for all benchmark clients, split into independently locked shards to reduce
/// contention.
pub(super) struct ShardedStats(Vec<Mutex<RequestStats>>);

impl ShardedStats {
    pub(super) fn new() -> Self {
        Self((0..SHARDS).map(|_| Mutex::new(RequestStats::new())).collect())
    }

    /// Locks the statistics shard assigned to `client` and passes it to the `count` closure.
    pub(super) fn record(&self, client: usize, count: impl FnOnce(&mut RequestStats)) {
        count(&mut self.0[client % SHARDS].lock());
    }

    /// Returns and resets the counts recorded since the last call.
    pub(super) fn take(&self) -> RequestStats {
        let mut all = RequestStats::new();
        for shard in &self.0 {
            all.merge_from(&mut shard.lock());
        }
        all
    }

    /// Returns the statistics recorded since the last call and also adds them to the running totals
    /// in `all`.
    pub(super) fn drain(&self, all: &mut RequestStats) -> RequestStats {
        let recent = self.take();
        all.merge_from(&mut recent.clone());
        recent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_from_all_shards_are_drained_exactly_once() {
        let stats = ShardedStats::new();
        for client in 0..20 {
            stats.record(client, |counts| {
                counts.record_success(Operation::Get, Duration::from_millis(5))
            });
        }
        let failure = Failure::new(Exit::QuorumUnmet, "QUORUM_UNMET", "x");
        stats.record(3, |counts| counts.record_failure(Operation::Put, &failure));
        stats.record(4, |counts| counts.record_failure(Operation::Put, &failure));
        let mut all = RequestStats::new();
        let recent = stats.drain(&mut all);
        assert_eq!((recent.total_histogram().len(), all.histogram(Operation::Get).len()), (20, 20));
        assert_eq!((all.failure_count(None), all.failure_count(Some(Operation::Get))), (2, 0));
        stats.record(5, |counts| {
            counts.record_success(Operation::Put, Duration::from_secs(100_000))
        });
        let recent = stats.drain(&mut all);
        assert_eq!(
            (recent.total_histogram().len(), all.total_histogram().len(), all.failure_count(None)),
            (1, 21, 2)
        );
        assert!(
            all.total_histogram().max() >= 3_600_000_000,
            "an excessive latency must be clamped to the maximum"
        );
    }
}
