//! Time series of one node's metrics. The representation is compact enough to be kept
//! for each of 1,000 nodes.

use super::timeline::{MeasuredInterval, Timeline};
use super::{Load, Millis, Node, Slices};
use proto::v1::Sample;

/// The retention period for full-resolution samples, in milliseconds.
const FINE_SPAN: Millis = 2 * 60_000;

/// A per-node metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeMetric {
    Gets,
    Puts,
    GetP99,
    PutP99,
    Failures,
    Lag,
    Disk,
    Hints,
    Cpu,
    Memory,
    DiskLatency,
}

/// Number of [`NodeMetric`] variants.
const METRIC_COUNT: usize = 11;

/// The time series of one node.
#[derive(Clone, Debug)]
pub struct NodeSeries(Timeline<MetricSums>);

/// The sum of each metric over `samples` consecutive samples. A sum is NaN if the metric was
/// unknown.
#[derive(Clone, Debug)]
struct MetricSums {
    from: Millis,
    to: Millis,
    samples: f32,
    sums: [f32; METRIC_COUNT],
}

/// The metrics of a node that are not part of its load.
struct NodeGauges {
    lag: Option<f64>,
    disk_ratio: Option<f64>,
    hints: Option<f64>,
    memory_bytes: Option<f64>,
}

/// What the nodes recorded about one node during an interval.
pub(super) struct RecordedInterval {
    pub(super) from: Millis,
    pub(super) to: Millis,
    /// `None` if the node was not running, or its history is unavailable.
    pub(super) sample: Option<Sample>,
    /// The age of the oldest hint that another node held for it.
    pub(super) lag: Millis,
}

impl MetricSums {
    fn new(from: Millis, to: Millis, load: Option<&Load>, gauges: NodeGauges) -> Self {
        let of = |value: fn(&Load) -> Option<f64>| load.and_then(value);
        let sums = [
            of(|load| Some(load.rates.gets)),
            of(|load| Some(load.rates.puts)),
            of(|load| load.get_p99().map(|micros| micros as f64)),
            of(|load| load.put_p99().map(|micros| micros as f64)),
            of(|load| Some(load.rates.failures)),
            gauges.lag,
            gauges.disk_ratio.map(|used| used * 100.0),
            gauges.hints,
            of(|load| load.cpu_ratio).map(|used| used * 100.0),
            gauges.memory_bytes,
            of(|load| load.disk_latency_us),
        ];
        Self {
            from,
            to,
            samples: 1.0,
            sums: sums.map(|value| value.map_or(f32::NAN, |value| value as f32)),
        }
    }
}

impl MeasuredInterval for MetricSums {
    fn from(&self) -> Millis {
        self.from
    }

    fn to(&self) -> Millis {
        self.to
    }

    fn merge(&mut self, next: &Self) {
        self.to = next.to;
        self.samples += next.samples;
        for (sum, more) in self.sums.iter_mut().zip(next.sums) {
            *sum += more;
        }
    }
}

impl Default for NodeSeries {
    fn default() -> Self {
        Self(Timeline::new(FINE_SPAN))
    }
}

impl NodeSeries {
    /// Records the node's metrics for the interval between two samples. `observed_at` is the sample
    /// time on the connected node's clock.
    pub(super) fn record(&mut self, node: &Node, from: Millis, to: Millis, observed_at: Millis) {
        let stats = node.current_stats();
        let gauges = NodeGauges {
            lag: node.lag().age(observed_at).map(|age| age as f64),
            disk_ratio: stats.and(node.disk_used_ratio()),
            hints: stats.map(|stats| {
                stats.hints.iter().map(|hints| hints.keys).fold(0, u64::saturating_add) as f64
            }),
            memory_bytes: node.memory_bytes().map(|bytes| bytes as f64),
        };
        self.0.push(MetricSums::new(from, to, node.load.as_ref(), gauges));
    }

    /// Replaces the intervals that were derived from the nodes' history.
    pub(super) fn set_recorded(&mut self, intervals: impl Iterator<Item = RecordedInterval>) {
        let convert = |RecordedInterval { from, to, sample, lag }| {
            let load = sample.as_ref().map(Load::from_sample);
            let gauge = |value: fn(&Sample) -> Option<f64>| sample.as_ref().and_then(value);
            let gauges = NodeGauges {
                lag: Some(lag as f64),
                disk_ratio: gauge(|sample| sample.disk_used_ratio),
                hints: gauge(|sample| Some(sample.hints as f64)),
                memory_bytes: gauge(|sample| {
                    (sample.resident_bytes > 0).then_some(sample.resident_bytes as f64)
                }),
            };
            MetricSums::new(from, to, load.as_ref(), gauges)
        };
        self.0.set_recorded(intervals.map(convert).collect());
    }

    /// Returns the mean of a metric in each time slice, or `None` for a slice without data.
    pub fn mean_per_slice(&self, slices: Slices, metric: NodeMetric) -> Vec<Option<f64>> {
        let mean = |(from, to)| {
            let means =
                self.0.overlapping(from, to).map(|it| it.sums[metric as usize] / it.samples);
            let (sum, count) = means
                .filter(|mean| mean.is_finite())
                .fold((0.0, 0.0), |(sum, count), mean| (sum + f64::from(mean), count + 1.0));
            (count > 0.0).then(|| sum / count)
        };
        slices.time_ranges().map(mean).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn downsampling_preserves_means_and_bounds_memory() {
        let mut series = NodeSeries::default();
        for second in 0..4_000_u64 {
            let mut sums = [f32::NAN; METRIC_COUNT];
            sums[NodeMetric::Puts as usize] = (second % 10) as f32;
            let (from, to) = (second * 1_000, (second + 1) * 1_000);
            series.0.push(MetricSums { from, to, samples: 1.0, sums });
        }
        let slices = Slices { end: 4_000_000, span: 1_800_000, columns: 30 };
        let puts = series.mean_per_slice(slices, NodeMetric::Puts);
        assert!(puts.iter().all(|mean| (mean.unwrap() - 4.5).abs() < 1.0), "{puts:?}");
        assert!(series.mean_per_slice(slices, NodeMetric::Gets).iter().all(Option::is_none));
        let bytes = series.0.iter().count() * size_of::<MetricSums>();
        assert!(bytes < 20_000, "{bytes}");
    }
}
