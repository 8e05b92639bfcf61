//! A grid of charts of recent metrics. It shows as many charts as fit on the screen.

use super::chart::{Chart, format_chart_title, slice_window};
use super::frame::PaneRow;
use super::request_rates::format_latency_quantile;
use crate::app::App;
use crate::state::{
    Cluster, Gauges, Load, Millis, Node, NodeMetric, NodeSeries, Rates, Severity, Slices, Window,
};
use crate::view::canvas::Canvas;
use crate::view::number::{UNKNOWN, count, format_millis, format_rate_per_s, latency, rate};
use crate::view::theme::{Theme, severity_symbol};
use ratatui_core::layout::Rect;

/// Number of charts per row.
const COLUMNS: usize = 4;

/// Minimum and maximum useful height of a chart, in lines.
const LINES: (u16, u16) = (3, 9);

/// A set of charts that cover the same time window, ordered from most to least important.
pub(crate) struct Trends<'a> {
    cluster: &'a Cluster,
    window: Window,
    marked: (Millis, Millis),
    all: Vec<Trend<'a>>,
}

/// A chart of one metric over time.
struct Trend<'a> {
    name: &'static str,
    now: String,
    severity: Severity,
    source: DataSource<'a>,
    /// The function that formats the maximum value for the chart title.
    format_max: ValueFormatter,
}

/// The source of a chart's values.
enum DataSource<'a> {
    Rate(fn(&Rates) -> f64),
    /// The p99 and p50 request latencies. The field is `true` for put latency and `false` for get
    /// latency.
    Latency(bool),
    Gauge(fn(&Gauges) -> Option<f64>),
    /// A gauge in percent, drawn on a fixed scale from 0 to 100.
    Percentage(fn(&Gauges) -> Option<f64>),
    Node(Option<&'a NodeSeries>, NodeMetric),
}

impl<'a> Trends<'a> {
    /// Creates the chart set. Charts end at the latest sample, even while an earlier cluster state
    /// is displayed.
    fn new(app: &App, cluster: &'a Cluster, all: Vec<Trend<'a>>) -> Self {
        let last = cluster.history.last_sample_time().unwrap_or(0).max(cluster.received_at);
        Self {
            cluster,
            window: app.chart_window(last),
            marked: app.highlighted_range(cluster),
            all,
        }
    }

    /// Returns the cluster-wide charts for the overview.
    pub(crate) fn for_cluster(app: &App, cluster: &'a Cluster) -> Self {
        let slowest = |puts| format_latency_quantile(app, cluster, puts, 0.99);
        let last = cluster.current_gauges();
        let [gets, puts, failures, _] = build_request_trends(cluster);
        let all = vec![
            gets,
            puts,
            Trend::new("Get p99", slowest(false), DataSource::Latency(false), format_latency),
            Trend::new("Put p99", slowest(true), DataSource::Latency(true), format_latency),
            failures,
            build_pending_hints_trend(cluster),
            build_worst_lag_trend(cluster),
            match last.transfer_progress {
                Some(moved) => Trend::new(
                    "Transferred",
                    format_percent(moved),
                    DataSource::Percentage(|it| it.transfer_progress),
                    format_percent,
                ),
                None => build_fullest_disk_trend(cluster),
            },
        ];
        Self::new(app, cluster, all)
    }

    /// Returns the charts for the requests view.
    pub(crate) fn for_requests(app: &App, cluster: &'a Cluster) -> Self {
        Self::new(app, cluster, build_request_trends(cluster).into())
    }

    /// Returns the charts for the lag view.
    pub(crate) fn for_lag(app: &App, cluster: &'a Cluster) -> Self {
        Self::new(
            app,
            cluster,
            vec![build_worst_lag_trend(cluster), build_pending_hints_trend(cluster)],
        )
    }

    /// Returns the charts for one node.
    pub(crate) fn for_node(app: &App, cluster: &'a Cluster, node: &Node) -> Self {
        let series = cluster.series(node);
        let load =
            |text: fn(&Load) -> String| node.load.as_ref().map_or_else(|| UNKNOWN.to_owned(), text);
        let none_or = |micros: Option<u64>| micros.map_or_else(|| "-".into(), latency);
        let p99 = [Load::get_p99, Load::put_p99]
            .map(|of| node.load.as_ref().map_or_else(|| UNKNOWN.into(), |load| none_or(of(load))));
        let [get_p99, put_p99] = p99;
        let stats = node.view.stats.as_ref();
        let hints = stats.map_or_else(|| UNKNOWN.into(), |it| count(super::cells::count_hints(it)));
        let disk = node.disk_percent().map_or_else(|| UNKNOWN.into(), |it| format!("{it}%"));
        let now = cluster.view.observed_at_ms;
        let (lag, lag_level) = super::cells::format_lag_cell(node.lag(), now);
        let trend = |name, now, selector, formatter| {
            Trend::new(name, now, DataSource::Node(series, selector), formatter)
        };
        let mut all = vec![
            trend(
                "Gets",
                load(|it| rate(it.rates.gets) + "/s"),
                NodeMetric::Gets,
                rate as ValueFormatter,
            ),
            trend("Puts", load(|it| rate(it.rates.puts) + "/s"), NodeMetric::Puts, rate),
            trend("Get p99", get_p99, NodeMetric::GetP99, format_latency),
            trend("Put p99", put_p99, NodeMetric::PutP99, format_latency),
            trend(
                "Failures",
                load(|it| rate(it.rates.failures) + "/s"),
                NodeMetric::Failures,
                rate,
            ),
            trend("Lag", lag, NodeMetric::Lag, format_duration),
            trend("Disk", disk, NodeMetric::Disk, format_percent),
            trend("Hints held", hints, NodeMetric::Hints, format_count),
        ];
        all[5].severity = lag_level;
        all[6].severity = node.disk_severity();
        Self::new(app, cluster, all)
    }

    /// Lays out as many rows of chart panes as fit in a height of `lines`, including their borders.
    pub(crate) fn build_pane_rows(&self, width: u16, lines: u16) -> Vec<PaneRow> {
        let columns = self.all.len().clamp(1, COLUMNS);
        let rows = (lines / (LINES.0 + 1)).min(self.all.len().div_ceil(columns) as u16);
        if rows == 0 {
            return Vec::new();
        }
        let height = (lines / rows - 1).min(LINES.1);
        let max_width = (width / columns as u16).saturating_sub(6);
        let slices = slice_window(self.window, max_width);
        let titled = |trend: &Trend<'_>| {
            let most =
                trend.build_chart(self.cluster, slices).max_value().filter(|most| *most > 0.0);
            let most = most.map(trend.format_max);
            format_chart_title(trend.name, &trend.now, most, max_width)
        };
        let rows = self.all.chunks(columns).take(usize::from(rows));
        rows.map(|row| PaneRow::with_equal_widths(row.iter().map(titled).collect(), height))
            .collect()
    }

    /// Draws the charts into the inner areas of their panes.
    pub(crate) fn draw(&self, theme: &Theme, inside: &[Rect], buf: &mut Canvas<'_>) {
        for (trend, area) in self.all.iter().zip(inside) {
            let slices = slice_window(self.window, area.width);
            let chart = trend.build_chart(self.cluster, slices);
            chart.draw(slices, self.marked, theme, *area, buf);
        }
    }
}

impl<'a> Trend<'a> {
    fn new(
        name: &'static str,
        now: String,
        data_source: DataSource<'a>,
        formatter: ValueFormatter,
    ) -> Self {
        Self { name, now, severity: Severity::Ok, source: data_source, format_max: formatter }
    }

    fn build_chart(&self, cluster: &Cluster, slices: Slices) -> Chart {
        let history = &cluster.history;
        let mut chart = Chart {
            values: Vec::new(),
            inner_values: Vec::new(),
            y_max: None,
            severity: self.severity,
        };
        chart.values = match self.source {
            DataSource::Rate(selector) => history.rates_per_slice(slices, selector),
            DataSource::Latency(puts) => {
                let [half, most] = history.latencies(slices, puts, [0.5, 0.99]);
                chart.inner_values = half;
                most
            }
            DataSource::Gauge(selector) => history.gauges_per_slice(slices, selector),
            DataSource::Percentage(selector) => {
                chart.y_max = Some(100.0);
                history.gauges_per_slice(slices, selector)
            }
            DataSource::Node(series, selector) => {
                chart.y_max = (selector == NodeMetric::Disk).then_some(100.0);
                series.map(|series| series.mean_per_slice(slices, selector)).unwrap_or_default()
            }
        };
        chart
    }
}

fn build_request_trends(cluster: &Cluster) -> [Trend<'_>; COLUMNS] {
    let rates = cluster.total_rates().0;
    let trend = |name, selector: fn(&Rates) -> f64| {
        Trend::new(
            name,
            format_rate_per_s(rates.as_ref().map(selector)),
            DataSource::Rate(selector),
            rate,
        )
    };
    let mut failures = trend("Failures", |rates| rates.failures);
    if rates.is_some_and(|rates| rates.failures > 0.0) {
        failures.severity = Severity::Warn;
        failures.now = format!("{} {}", severity_symbol(Severity::Warn), failures.now);
    }
    [
        trend("Gets", |rates| rates.gets),
        trend("Puts", |rates| rates.puts),
        failures,
        trend("Siblings", |rates| rates.siblings),
    ]
}

fn build_worst_lag_trend(cluster: &Cluster) -> Trend<'_> {
    let now = cluster.view.observed_at_ms;
    let known = cluster.nodes.iter().filter_map(|node| Some((node.lag().age(now)?, node)));
    let (text, level) = match known.max_by_key(|(age, _)| *age) {
        Some((0, _)) => ("none".into(), Severity::Ok),
        Some((age, node)) => {
            (format!("{} {}", node.view.name, format_millis(age)), node.lag().severity(now))
        }
        None => (UNKNOWN.into(), Severity::Ok),
    };
    Trend {
        severity: level,
        ..Trend::new("Worst lag", text, DataSource::Gauge(|it| it.lag), format_duration)
    }
}

fn build_pending_hints_trend(cluster: &Cluster) -> Trend<'_> {
    let hints = cluster.current_gauges().hints.map_or_else(|| UNKNOWN.into(), format_count);
    Trend::new("Pending hints", hints, DataSource::Gauge(|it| it.hints), format_count)
}

fn build_fullest_disk_trend(cluster: &Cluster) -> Trend<'_> {
    let used = cluster.nodes.iter().filter_map(|node| Some((node.disk_percent()?, node)));
    let (text, level) = match used.max_by_key(|(used, _)| *used) {
        Some((used, node)) => (format!("{} {used}%", node.view.name), node.disk_severity()),
        None => (UNKNOWN.into(), Severity::Ok),
    };
    Trend {
        severity: level,
        ..Trend::new("Fullest disk", text, DataSource::Percentage(|it| it.disk), format_percent)
    }
}

// === value formatters ===

type ValueFormatter = fn(f64) -> String;

fn format_percent(value: f64) -> String {
    format!("{value:.0}%")
}

fn format_count(value: f64) -> String {
    count(value as u64)
}

fn format_latency(micros: f64) -> String {
    latency(micros as u64)
}

fn format_duration(millis: f64) -> String {
    format_millis(millis as u64)
}
