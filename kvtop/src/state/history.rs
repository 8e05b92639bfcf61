//! Cluster-wide metrics over time, used for charts and latency percentiles.

use super::rates::LatencyHistogram;
use super::timeline::{MeasuredInterval, Slices, Timeline};
use super::{Load, Millis, Rates};
use proto::histogram::{BUCKETS, quantile};

/// The retention period for full-resolution samples, in milliseconds.
const FINE_SPAN: Millis = 5 * 60_000;

/// The longest data point that counts toward the latency of a shorter period.
const QUANTILE_INTERVAL_MAX: Millis = 60_000;

/// Cluster-wide gauges. Each is either a sum over all nodes or the value of the worst node.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Gauges {
    /// The highest known replica lag of any node, in milliseconds.
    pub lag: Option<f64>,
    /// Number of pending hints.
    pub hints: Option<f64>,
    /// CPU usage of the busiest node, in percent.
    pub cpu: Option<f64>,
    /// Mean commit latency of the slowest disk, in microseconds.
    pub disk_latency_us: Option<f64>,
    /// Usage of the fullest disk, in percent.
    pub disk: Option<f64>,
    /// Transfer progress in percent, or `None` if no data is being transferred.
    pub transfer_progress: Option<f64>,
}

/// A data point in the metric history. It covers the interval between two consecutive samples, or
/// several such intervals after downsampling.
#[derive(Clone, Debug)]
pub struct Point {
    from: Millis,
    to: Millis,
    rates: Option<Rates>,
    gets: LatencyHistogram,
    puts: LatencyHistogram,
    gauges: Gauges,
}

impl Point {
    pub(super) fn new(from: Millis, to: Millis) -> Self {
        let none = || Box::new([0; BUCKETS]);
        let gauges = Gauges::default();
        Self { from, to, rates: None, gets: none(), puts: none(), gauges }
    }

    /// Adds a node's request load to this data point. Consecutive cluster samples can contain the
    /// same statistics report from a node. The latency histograms are therefore added only if
    /// `is_new_report` is `true`, so that no request is counted twice.
    pub(super) fn add_load(&mut self, load: &Load, is_new_report: bool) {
        self.rates = Some(self.rates.unwrap_or_default() + load.rates);
        if is_new_report {
            merge_histogram(&mut self.gets, &load.gets);
            merge_histogram(&mut self.puts, &load.puts);
        }
    }

    pub(super) fn set_gauges(&mut self, gauges: Gauges) {
        self.gauges = gauges;
    }

    /// Returns the `q` quantile of the latency of puts or gets, in microseconds.
    pub(super) fn latency(&self, of_puts: bool, q: f64) -> Option<u64> {
        quantile(if of_puts { &self.puts } else { &self.gets }, q)
    }

    fn duration_ms(&self) -> f64 {
        self.to.saturating_sub(self.from) as f64
    }
}

impl MeasuredInterval for Point {
    fn from(&self) -> Millis {
        self.from
    }

    fn to(&self) -> Millis {
        self.to
    }

    fn merge(&mut self, next: &Self) {
        let (mine, its) = (self.duration_ms(), next.duration_ms());
        self.rates = match (self.rates, next.rates) {
            (Some(a), Some(b)) => Some((a * mine + b * its) * (1.0 / (mine + its).max(1.0))),
            (a, b) => a.or(b),
        };
        merge_histogram(&mut self.gets, &next.gets);
        merge_histogram(&mut self.puts, &next.puts);
        let worst = |a: Option<f64>, b: Option<f64>| a.into_iter().chain(b).reduce(f64::max);
        self.gauges = Gauges {
            lag: worst(self.gauges.lag, next.gauges.lag),
            hints: worst(self.gauges.hints, next.gauges.hints),
            cpu: worst(self.gauges.cpu, next.gauges.cpu),
            disk_latency_us: worst(self.gauges.disk_latency_us, next.gauges.disk_latency_us),
            disk: worst(self.gauges.disk, next.gauges.disk),
            transfer_progress: worst(self.gauges.transfer_progress, next.gauges.transfer_progress),
        };
        self.to = next.to;
    }
}

/// The history of cluster-wide metrics, as a chronological sequence of data points. The sequence
/// has gaps for periods without data.
#[derive(Clone, Debug)]
pub struct History(Timeline<Point>);

impl Default for History {
    fn default() -> Self {
        Self(Timeline::new(FINE_SPAN))
    }
}

impl History {
    pub(super) fn push(&mut self, point: Point) {
        self.0.push(point);
    }

    /// Replaces the points that were derived from the nodes' history.
    pub(super) fn set_recorded(&mut self, points: Vec<Point>) {
        self.0.set_recorded(points);
    }

    /// Returns the number of data points that contain request rates.
    pub fn count_points_with_rates(&self) -> usize {
        self.0.iter().filter(|point| point.rates.is_some()).count()
    }

    /// Returns the mean of the selected request rate in each time slice, or `None` for a slice
    /// without data.
    pub fn rates_per_slice(&self, slices: Slices, select: fn(&Rates) -> f64) -> Vec<Option<f64>> {
        slices.time_ranges().map(|(from, to)| self.mean_rate(from, to, select)).collect()
    }

    /// Returns the maximum of the selected gauge in each time slice.
    pub fn gauges_per_slice(
        &self,
        slices: Slices,
        select: fn(&Gauges) -> Option<f64>,
    ) -> Vec<Option<f64>> {
        let worst = |(from, to)| {
            self.0.overlapping(from, to).filter_map(|point| select(&point.gauges)).reduce(f64::max)
        };
        slices.time_ranges().map(worst).collect()
    }

    /// Returns the `q` quantile of the latency in each time slice, in microseconds.
    pub fn latencies(&self, slices: Slices, puts: bool, q: f64) -> Vec<Option<f64>> {
        let histograms = self.histograms(slices, puts);
        histograms.iter().map(|counts| quantile(counts, q).map(|micros| micros as f64)).collect()
    }

    /// Returns the latency histogram of each time slice. `puts` selects put latency if `true`, and
    /// get latency if `false`.
    pub fn histograms(&self, slices: Slices, puts: bool) -> Vec<[u64; BUCKETS]> {
        let source: fn(&Point) -> &LatencyHistogram =
            if puts { |point| &point.puts } else { |point| &point.gets };
        slices
            .time_ranges()
            .map(|(from, to)| sum_histograms(self.0.overlapping(from, to).map(source)))
            .collect()
    }

    /// Returns the `q` quantile of get latency between `from` and `to`, in microseconds.
    pub fn get_latency(&self, from: Millis, to: Millis, q: f64) -> Option<u64> {
        self.latency_quantile(from, to, q, |point| &point.gets)
    }

    /// Returns the `q` quantile of put and delete latency between `from` and `to`, in microseconds.
    pub fn put_latency(&self, from: Millis, to: Millis, q: f64) -> Option<u64> {
        self.latency_quantile(from, to, q, |point| &point.puts)
    }

    /// Returns the time of the latest sample.
    pub fn last_sample_time(&self) -> Option<Millis> {
        self.0.iter().next_back().map(|point| point.to)
    }

    fn mean_rate(&self, from: Millis, to: Millis, select: fn(&Rates) -> f64) -> Option<f64> {
        let (mut weighted_sum, mut covered) = (0.0, 0.0);
        for point in self.0.overlapping(from, to) {
            let overlap = point.to.min(to).saturating_sub(point.from.max(from)) as f64;
            if let Some(rates) = &point.rates {
                weighted_sum += select(rates) * overlap;
                covered += overlap;
            }
        }
        (covered > 0.0).then(|| weighted_sum / covered)
    }

    fn latency_quantile(
        &self,
        from: Millis,
        to: Millis,
        q: f64,
        source: fn(&Point) -> &LatencyHistogram,
    ) -> Option<u64> {
        // A recorded point of a zoomed-out chart can cover an hour.
        let longest_ms = to.saturating_sub(from).max(QUANTILE_INTERVAL_MAX) as f64;
        let points = self.0.overlapping(from, to).filter(|point| point.duration_ms() <= longest_ms);
        quantile(&sum_histograms(points.map(source)), q)
    }
}

fn sum_histograms<'a>(histograms: impl Iterator<Item = &'a LatencyHistogram>) -> [u64; BUCKETS] {
    let mut sum = [0; BUCKETS];
    for histogram in histograms {
        merge_histogram(&mut sum, histogram);
    }
    sum
}

fn merge_histogram(into: &mut [u64; BUCKETS], from: &[u64; BUCKETS]) {
    for (sum, count) in into.iter_mut().zip(from) {
        *sum = sum.saturating_add(*count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::timeline::{HISTORY_SPAN, INTERVALS_MAX};

    fn make_point(from: Millis, to: Millis, gets: Option<f64>) -> Point {
        let rates = gets.map(|gets| Rates { gets, ..Default::default() });
        Point { rates, ..Point::new(from, to) }
    }

    fn sliced_get_rates(
        history: &History,
        end: Millis,
        span: Millis,
        columns: usize,
    ) -> Vec<Option<f64>> {
        history.rates_per_slice(Slices { end, span, columns }, |rates| rates.gets)
    }

    #[test]
    fn slices_average_their_points_and_empty_slices_are_none() {
        let mut history = History::default();
        history.push(make_point(0, 1_000, Some(10.0)));
        history.push(make_point(1_000, 2_000, Some(30.0)));
        history.push(make_point(2_000, 3_000, None));
        history.push(make_point(9_000, 10_000, Some(5.0)));
        assert_eq!(
            sliced_get_rates(&history, 10_000, 10_000, 5),
            [Some(20.0), None, None, None, Some(5.0)]
        );
        assert_eq!(sliced_get_rates(&history, 10_000, 10_000, 0), []);
    }

    #[test]
    fn an_interval_longer_than_a_slice_leaves_no_false_gaps() {
        let mut history = History::default();
        history.push(make_point(0, 5_000, Some(10.0)));
        history.push(make_point(5_000, 10_000, Some(20.0)));
        assert!(sliced_get_rates(&history, 10_000, 10_000, 10).iter().all(Option::is_some));
    }

    #[test]
    fn merged_points_preserve_30_minutes_of_history() {
        let mut history = History::default();
        for second in 0..4_000 {
            let mut point = make_point(second * 1_000, (second + 1) * 1_000, Some(second as f64));
            point.set_gauges(Gauges { lag: Some(second as f64), ..Gauges::default() });
            point.gets[7] = 1;
            history.push(point);
        }
        assert!(history.count_points_with_rates() < 500, "{}", history.count_points_with_rates());
        let slices = Slices { end: 4_000_000, span: HISTORY_SPAN, columns: 3 };
        let means = history.rates_per_slice(slices, |rates| rates.gets);
        for (mean, expected) in means.iter().zip([2_499.5, 3_099.5, 3_699.5]) {
            assert!((mean.unwrap() - expected).abs() < 6.0, "{means:?}");
        }
        let worst = history.gauges_per_slice(slices, |gauges| gauges.lag);
        assert_eq!(worst[2], Some(3_999.0));
        assert!(history.latencies(slices, false, 0.5).iter().all(Option::is_some));
        assert!(history.latencies(slices, true, 0.5).iter().all(Option::is_none), "no puts");
        (0..9_000).for_each(|i| history.push(make_point(4_000_000 + i, 4_000_001 + i, Some(1.0))));
        assert!(history.0.iter().count() <= 2 * INTERVALS_MAX);
    }
}
