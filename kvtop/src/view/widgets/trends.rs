//! Charts of recent metrics, as many as fit.

use super::chart::{Chart, slices, title};
use super::frame::Band;
use super::request_rates::quantile;
use crate::app::App;
use crate::state::{
    Cluster, Gauges, Level, Load, Measure, Millis, Node, NodeSeries, Rates, Slices, Window,
};
use crate::view::canvas::Canvas;
use crate::view::number::{UNKNOWN, count, duration, latency, rate, rate_per_s};
use crate::view::theme::{Theme, sign};
use ratatui_core::layout::Rect;

/// Number of charts per row.
const COLUMNS: usize = 4;

/// Minimum and maximum useful height of a chart, in lines.
const LINES: (u16, u16) = (3, 9);

/// A set of charts for the same time window, most important first.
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
    level: Level,
    shows: Shows<'a>,
    /// The formatter for the maximum value.
    words: Words,
}

/// The source of a chart's values.
enum Shows<'a> {
    Rate(fn(&Rates) -> f64),
    /// The p99 and p50 latency of puts if true, otherwise of gets.
    Latency(bool),
    Gauge(fn(&Gauges) -> Option<f64>),
    /// A gauge in percent, drawn on a fixed scale from 0 to 100.
    Part(fn(&Gauges) -> Option<f64>),
    Node(Option<&'a NodeSeries>, Measure),
}

impl<'a> Trends<'a> {
    /// Creates the chart set. Charts end at the latest sample, even while an earlier cluster state
    /// is displayed.
    fn new(app: &App, cluster: &'a Cluster, all: Vec<Trend<'a>>) -> Self {
        let last = cluster.history.end().unwrap_or(0).max(cluster.received_at);
        Self { cluster, window: app.window(last), marked: app.marked(cluster), all }
    }

    /// Returns the cluster-wide charts for the overview.
    pub(crate) fn of_cluster(app: &App, cluster: &'a Cluster) -> Self {
        let slowest = |puts| quantile(app, cluster, puts, 0.99);
        let last = cluster.measured();
        let [gets, puts, failures, _] = requests(cluster);
        let all = vec![
            gets,
            puts,
            Trend::new("Get p99", slowest(false), Shows::Latency(false), as_latency),
            Trend::new("Put p99", slowest(true), Shows::Latency(true), as_latency),
            failures,
            kept_for_others(cluster),
            worst_lag(cluster),
            match last.moved {
                Some(moved) => {
                    Trend::new("Transferred", as_percent(moved), Shows::Part(|it| it.moved), as_percent)
                }
                None => fullest_disk(cluster),
            },
        ];
        Self::new(app, cluster, all)
    }

    /// Returns the charts for the requests view.
    pub(crate) fn of_requests(app: &App, cluster: &'a Cluster) -> Self {
        Self::new(app, cluster, requests(cluster).into())
    }

    /// Returns the charts for the lag view.
    pub(crate) fn of_lag(app: &App, cluster: &'a Cluster) -> Self {
        Self::new(app, cluster, vec![worst_lag(cluster), kept_for_others(cluster)])
    }

    /// Returns the charts for one node.
    pub(crate) fn of_node(app: &App, cluster: &'a Cluster, node: &Node) -> Self {
        let series = cluster.series(node);
        let load =
            |text: fn(&Load) -> String| node.load.as_ref().map_or_else(|| UNKNOWN.to_owned(), text);
        let none_or = |micros: Option<u64>| micros.map_or_else(|| "-".into(), latency);
        let p99 = [Load::get_p99, Load::put_p99]
            .map(|of| node.load.as_ref().map_or_else(|| UNKNOWN.into(), |load| none_or(of(load))));
        let [get_p99, put_p99] = p99;
        let stats = node.seen.stats.as_ref();
        let kept = stats.map_or_else(|| UNKNOWN.into(), |it| count(super::cells::kept(it)));
        let disk = node.disk_percent().map_or_else(|| UNKNOWN.into(), |it| format!("{it}%"));
        let now = cluster.view.observed_at_ms;
        let (lag, lag_level) = super::cells::lag_cell(node.lag(), now);
        let trend =
            |name, now, what, words| Trend::new(name, now, Shows::Node(series, what), words);
        let mut all = vec![
            trend("Gets", load(|it| rate(it.rates.gets) + "/s"), Measure::Gets, rate as Words),
            trend("Puts", load(|it| rate(it.rates.puts) + "/s"), Measure::Puts, rate),
            trend("Get p99", get_p99, Measure::GetP99, as_latency),
            trend("Put p99", put_p99, Measure::PutP99, as_latency),
            trend("Failures", load(|it| rate(it.rates.failures) + "/s"), Measure::Failures, rate),
            trend("Lag", lag, Measure::Lag, as_duration),
            trend("Disk", disk, Measure::Disk, as_percent),
            trend("Hints held", kept, Measure::Kept, as_count),
        ];
        all[5].level = lag_level;
        all[6].level = node.disk_level();
        Self::new(app, cluster, all)
    }

    /// Returns the rows of chart panes that fit in `lines` lines, including borders.
    pub(crate) fn bands(&self, width: u16, lines: u16) -> Vec<Band> {
        let columns = self.all.len().clamp(1, COLUMNS);
        let rows = (lines / (LINES.0 + 1)).min(self.all.len().div_ceil(columns) as u16);
        if rows == 0 {
            return Vec::new();
        }
        let height = (lines / rows - 1).min(LINES.1);
        let room = (width / columns as u16).saturating_sub(6);
        let slices = slices(self.window, room);
        let titled = |trend: &Trend<'_>| {
            let most = trend.chart(self.cluster, slices).most().filter(|most| *most > 0.0);
            let most = most.map(trend.words);
            title(trend.name, &trend.now, most, room)
        };
        let rows = self.all.chunks(columns).take(usize::from(rows));
        rows.map(|row| Band::row(row.iter().map(titled).collect(), height)).collect()
    }

    /// Draws the charts into the inner areas of their panes.
    pub(crate) fn draw(&self, theme: &Theme, inside: &[Rect], buf: &mut Canvas<'_>) {
        for (trend, area) in self.all.iter().zip(inside) {
            let slices = slices(self.window, area.width);
            let chart = trend.chart(self.cluster, slices);
            chart.draw(slices, self.marked, theme, *area, buf);
        }
    }
}

impl<'a> Trend<'a> {
    fn new(name: &'static str, now: String, shows: Shows<'a>, words: Words) -> Self {
        Self { name, now, level: Level::Ok, shows, words }
    }

    fn chart(&self, cluster: &Cluster, slices: Slices) -> Chart {
        let history = &cluster.history;
        let mut chart =
            Chart { values: Vec::new(), within: Vec::new(), top: None, level: self.level };
        chart.values = match self.shows {
            Shows::Rate(what) => history.rates(slices, what),
            Shows::Latency(puts) => {
                let [half, most] = history.latencies(slices, puts, [0.5, 0.99]);
                chart.within = half;
                most
            }
            Shows::Gauge(what) => history.gauges(slices, what),
            Shows::Part(what) => {
                chart.top = Some(100.0);
                history.gauges(slices, what)
            }
            Shows::Node(series, what) => {
                chart.top = (what == Measure::Disk).then_some(100.0);
                series.map(|series| series.slices(slices, what)).unwrap_or_default()
            }
        };
        chart
    }
}

fn requests(cluster: &Cluster) -> [Trend<'_>; COLUMNS] {
    let rates = cluster.totals().0;
    let trend = |name, what: fn(&Rates) -> f64| {
        Trend::new(name, rate_per_s(rates.as_ref().map(what)), Shows::Rate(what), rate)
    };
    let mut failures = trend("Failures", |rates| rates.failures);
    if rates.is_some_and(|rates| rates.failures > 0.0) {
        failures.level = Level::Warn;
        failures.now = format!("{} {}", sign(Level::Warn), failures.now);
    }
    [
        trend("Gets", |rates| rates.gets),
        trend("Puts", |rates| rates.puts),
        failures,
        trend("Siblings", |rates| rates.siblings),
    ]
}

fn worst_lag(cluster: &Cluster) -> Trend<'_> {
    let now = cluster.view.observed_at_ms;
    let known = cluster.nodes.iter().filter_map(|node| Some((node.lag().age(now)?, node)));
    let (text, level) = match known.max_by_key(|(age, _)| *age) {
        Some((0, _)) => ("none".into(), Level::Ok),
        Some((age, node)) => {
            (format!("{} {}", node.seen.name, duration(age)), node.lag().level(now))
        }
        None => (UNKNOWN.into(), Level::Ok),
    };
    Trend { level, ..Trend::new("Worst lag", text, Shows::Gauge(|it| it.lag), as_duration) }
}

fn kept_for_others(cluster: &Cluster) -> Trend<'_> {
    let kept = cluster.measured().kept.map_or_else(|| UNKNOWN.into(), as_count);
    Trend::new("Pending hints", kept, Shows::Gauge(|it| it.kept), as_count)
}

fn fullest_disk(cluster: &Cluster) -> Trend<'_> {
    let used = cluster.nodes.iter().filter_map(|node| Some((node.disk_percent()?, node)));
    let (text, level) = match used.max_by_key(|(used, _)| *used) {
        Some((used, node)) => (format!("{} {used}%", node.seen.name), node.disk_level()),
        None => (UNKNOWN.into(), Level::Ok),
    };
    Trend { level, ..Trend::new("Fullest disk", text, Shows::Part(|it| it.disk), as_percent) }
}

// === value formatters ===

type Words = fn(f64) -> String;

fn as_percent(value: f64) -> String {
    format!("{value:.0}%")
}

fn as_count(value: f64) -> String {
    count(value as u64)
}

fn as_latency(micros: f64) -> String {
    latency(micros as u64)
}

fn as_duration(millis: f64) -> String {
    duration(millis as u64)
}
