//! A grid of charts of recent metrics. It shows as many charts as fit in its pane.

use super::cells::count_hints;
use super::chart::{TimeAxis, TimeChart, slice_window};
use super::pane;
use super::request_rates::find_latency_quantile;
use super::scale::Unit;
use crate::app::App;
use crate::state::{Cluster, Gauges, Load, Node, NodeMetric, NodeSeries, Rates, Severity, Slices};
use crate::view::context::RenderContext;
use crate::view::number::UNKNOWN;
use crate::view::theme::{Hue, severity_symbol};
use ratatui::buffer::Buffer;
use ratatui::layout::{Direction, Rect};
use ratatui::text::Span;
use ratatui::widgets::Widget;

/// The height of the smallest useful chart: three lines and the time axis.
pub(crate) const HEIGHT_MIN: u16 = 4;

/// The size that a chart must have before the grid gains another column or row, including a border.
const COLUMN_WIDTH: u16 = 38;
const ROW_HEIGHT: u16 = 7;

/// A set of charts that cover the same time window, ordered from most to least important.
pub(crate) struct Trends<'a> {
    context: &'a RenderContext<'a>,
    all: Vec<Trend<'a>>,
}

/// A chart of one metric over time.
struct Trend<'a> {
    title: String,
    source: DataSource<'a>,
    unit: Unit,
    hue: Hue,
    current: Option<f64>,
    /// The text to show if there is no current value.
    placeholder: &'static str,
    severity: Severity,
}

/// The source of a chart's values.
enum DataSource<'a> {
    Rate(fn(&Rates) -> f64),
    P99 { of_puts: bool },
    Gauge(fn(&Gauges) -> Option<f64>),
    Node(Option<&'a NodeSeries>, NodeMetric),
}

impl<'a> Trends<'a> {
    /// Returns the charts for the overview. One of them depends on the cluster's state.
    pub(crate) fn for_overview(context: &'a RenderContext<'a>, area: Rect) -> Self {
        let (app, cluster) = (context.app, context.cluster);
        let mut concerns = Vec::new();
        concerns.extend(Some(failures(cluster)).filter(|trend| trend.severity > Severity::Ok));
        concerns.extend(is_missing_writes(cluster).then(|| pending_hints(cluster)));
        concerns.extend(Some(transfer(cluster)).filter(|trend| trend.current.is_some()));
        concerns.extend([busiest_cpu(cluster), slowest_disk(cluster)]);
        let focus = concerns.remove(0);

        let (columns, rows) = count_columns_and_rows(area);
        let mut all = match columns * rows {
            ..=2 => vec![requests(cluster), focus],
            3 => vec![gets(cluster), puts(cluster), focus],
            _ => vec![gets(cluster), puts(cluster), p99(app, cluster, true), focus],
        };
        all.push(p99(app, cluster, false));
        all.extend(concerns);
        all.truncate(6);
        Self { context, all }
    }

    /// Returns the charts of the requests to all keyspaces.
    pub(crate) fn for_requests(context: &'a RenderContext<'a>) -> Self {
        let cluster = context.cluster;
        let siblings =
            Trend::rate(cluster, "Gets with siblings", |rates| rates.siblings, Hue::Teal);
        Self { context, all: vec![gets(cluster), puts(cluster), failures(cluster), siblings] }
    }

    /// Returns the charts for the lag view.
    pub(crate) fn for_lag(context: &'a RenderContext<'a>) -> Self {
        let cluster = context.cluster;
        Self { context, all: vec![worst_lag(cluster), pending_hints(cluster)] }
    }

    /// Returns the charts that show the progress of an operation and its effect on clients.
    pub(crate) fn for_moves(context: &'a RenderContext<'a>) -> Self {
        let (app, cluster) = (context.app, context.cluster);
        let mut all =
            Vec::from_iter(Some(transfer(cluster)).filter(|trend| trend.current.is_some()));
        all.extend([p99(app, cluster, true), requests(cluster)]);
        Self { context, all }
    }

    /// Returns the charts for one node.
    pub(crate) fn for_node(context: &'a RenderContext<'a>, node: &Node) -> Self {
        let cluster = context.cluster;
        let trend = |title: &str, metric, unit, hue, current| {
            let source = DataSource::Node(cluster.series(node), metric);
            Trend::new(format!("{} {title}", node.view.name), source, unit, hue, current)
        };
        let load = node.load.as_ref();
        let rate = |select: fn(&Rates) -> f64| load.map(|load| select(&load.rates));
        let p99 = |title, metric, select: fn(&Load) -> Option<u64>| {
            let micros = load.and_then(select).map(|micros| micros as f64);
            trend(title, metric, Unit::Microseconds, Hue::Teal, micros).idle_if(load.is_some())
        };
        let (now, stats) = (cluster.view.observed_at_ms, node.current_stats());
        let cpu = node.cpu_ratio().map(|used| used * 100.0);
        let memory = node.memory_bytes().map(|bytes| bytes as f64);
        let disk = stats.and(node.disk_percent()).map(|percent| percent as f64);
        let lag = node.lag().age(now).map(|age| age as f64);
        let hints = stats.map(|stats| count_hints(stats) as f64);

        let all = vec![
            trend("CPU", NodeMetric::Cpu, Unit::Usage, Hue::Green, cpu),
            trend(
                "fsync latency",
                NodeMetric::DiskLatency,
                Unit::Microseconds,
                Hue::Teal,
                node.disk_latency_us(),
            )
            .idle_if(cpu.is_some()),
            trend("memory", NodeMetric::Memory, Unit::Bytes, Hue::Violet, memory),
            trend("lag", NodeMetric::Lag, Unit::Milliseconds, Hue::Green, lag)
                .with_severity(Severity::from_proto(node.lag().level(now))),
            trend("gets", NodeMetric::Gets, Unit::PerSecond, Hue::Blue, rate(|rates| rates.gets)),
            trend("puts", NodeMetric::Puts, Unit::PerSecond, Hue::Violet, rate(|rates| rates.puts)),
            p99("get p99", NodeMetric::GetP99, Load::get_p99),
            p99("put p99", NodeMetric::PutP99, Load::put_p99),
            trend("disk usage", NodeMetric::Disk, Unit::Progress, Hue::Teal, disk)
                .with_severity(node.disk_severity()),
            trend(
                "failures",
                NodeMetric::Failures,
                Unit::PerSecond,
                Hue::Green,
                rate(|rates| rates.failures),
            )
            .with_severity(if node.is_failing() {
                Severity::Warn
            } else {
                Severity::Ok
            }),
            trend("hints held", NodeMetric::Hints, Unit::Count, Hue::Blue, hints),
        ];
        Self { context, all }
    }

    fn render_trend(&self, trend: &Trend<'_>, area: Rect, buf: &mut Buffer) {
        let (context, theme) = (self.context, self.context.theme);
        let hue = Hue::for_severity(trend.severity, trend.hue);
        let mut badge = trend
            .current
            .map_or_else(|| trend.placeholder.into(), |value| trend.unit.format(value));
        if trend.severity > Severity::Unknown {
            badge = format!("{} {badge}", severity_symbol(trend.severity));
        }
        let badge = Span::styled(badge, theme.text(hue));
        let inside = pane::render_with_badge(&trend.title, badge, theme, area, buf);

        let axis = TimeAxis::new(context);
        let values = trend.source.read(context.cluster, slice_window(axis.window, inside));
        TimeChart { context, axis, values, current: trend.current, unit: trend.unit, hue }
            .render(inside, buf);
    }
}

/// Divides its area into a grid of panes, and renders a chart in each.
impl Widget for Trends<'_> {
    fn render(self, area: Rect, buf: &mut Buffer) {
        if area.is_empty() {
            return;
        }
        let (columns_max, rows_max) = count_columns_and_rows(area);
        let count = self.all.len() as u16;
        let rows = rows_max.min(count.div_ceil(columns_max));
        let columns = columns_max.min(count.div_ceil(rows));

        let rows = pane::split_evenly(area, Direction::Vertical, rows);
        for (row, trends) in rows.iter().zip(self.all.chunks(columns.into())) {
            let panes = pane::split_evenly(*row, Direction::Horizontal, trends.len() as u16);
            for (trend, area) in trends.iter().zip(panes.iter()) {
                self.render_trend(trend, *area, buf);
            }
        }
    }
}

fn count_columns_and_rows(area: Rect) -> (u16, u16) {
    let (width, height) = (area.width.saturating_sub(1), area.height.saturating_sub(1));
    ((width / COLUMN_WIDTH).clamp(2, 4), (height / ROW_HEIGHT).clamp(1, 3))
}

impl<'a> Trend<'a> {
    fn new(
        title: String,
        source: DataSource<'a>,
        unit: Unit,
        hue: Hue,
        current: Option<f64>,
    ) -> Self {
        Self { title, source, unit, hue, current, placeholder: UNKNOWN, severity: Severity::Ok }
    }

    /// Creates the chart of a cluster-wide rate. The title indicates whether the rates of some live nodes are missing.
    fn rate(cluster: &Cluster, name: &str, select: fn(&Rates) -> f64, hue: Hue) -> Self {
        let (total, counted) = cluster.total_rates();
        let title = match cluster.up_count() {
            up if (1..up).contains(&counted) => format!("{name} ({counted}/{up} reporting)"),
            _ => name.to_owned(),
        };
        Self::new(title, DataSource::Rate(select), Unit::PerSecond, hue, total.as_ref().map(select))
    }

    fn gauge(
        cluster: &Cluster,
        title: String,
        select: fn(&Gauges) -> Option<f64>,
        unit: Unit,
        hue: Hue,
    ) -> Self {
        Self::new(title, DataSource::Gauge(select), unit, hue, select(&cluster.current_gauges()))
    }

    fn with_severity(self, severity: Severity) -> Self {
        Self { severity, ..self }
    }

    /// If `is_reported`, a missing value means that there was nothing to measure.
    fn idle_if(self, is_reported: bool) -> Self {
        Self { placeholder: if is_reported { "idle" } else { UNKNOWN }, ..self }
    }
}

impl DataSource<'_> {
    fn read(&self, cluster: &Cluster, slices: Slices) -> Vec<Option<f64>> {
        match *self {
            Self::Rate(select) => cluster.history.rates_per_slice(slices, select),
            Self::P99 { of_puts } => cluster.history.latencies(slices, of_puts, 0.99),
            Self::Gauge(select) => cluster.history.gauges_per_slice(slices, select),
            Self::Node(series, metric) => {
                series.map(|series| series.mean_per_slice(slices, metric)).unwrap_or_default()
            }
        }
    }
}

// === cluster-wide charts ===

fn requests(cluster: &Cluster) -> Trend<'_> {
    Trend::rate(cluster, "Requests", |rates| rates.gets + rates.puts, Hue::Blue)
}

fn gets(cluster: &Cluster) -> Trend<'_> {
    Trend::rate(cluster, "Gets", |rates| rates.gets, Hue::Blue)
}

fn puts(cluster: &Cluster) -> Trend<'_> {
    Trend::rate(cluster, "Puts", |rates| rates.puts, Hue::Violet)
}

fn failures(cluster: &Cluster) -> Trend<'_> {
    let trend = Trend::rate(cluster, "Failed requests", |rates| rates.failures, Hue::Green);
    let severity = if trend.current > Some(0.0) { Severity::Warn } else { Severity::Ok };
    trend.with_severity(severity)
}

fn p99<'a>(app: &App, cluster: &'a Cluster, of_puts: bool) -> Trend<'a> {
    let title = if of_puts { "Put latency, p99" } else { "Get latency, p99" };
    let current = find_latency_quantile(app, cluster, of_puts, 0.99).map(|micros| micros as f64);
    Trend::new(title.into(), DataSource::P99 { of_puts }, Unit::Microseconds, Hue::Teal, current)
        .idle_if(cluster.total_rates().0.is_some())
}

/// Returns whether a node is down or still has hints waiting, apart from those of the latest writes.
fn is_missing_writes(cluster: &Cluster) -> bool {
    let now = cluster.view.observed_at_ms;
    cluster.up_count() < cluster.node_count()
        || cluster.nodes.iter().any(|node| node.lag().age(now) >= Some(2_000))
}

fn pending_hints(cluster: &Cluster) -> Trend<'_> {
    let has_hints = |node: &&Node| node.view.lag.as_ref().is_some_and(|lag| lag.keys > 0);
    let title = match Vec::from_iter(cluster.nodes.iter().filter(has_hints))[..] {
        [node] => format!("Hints waiting for {}", node.view.name),
        _ => "Hints waiting".to_owned(),
    };
    let trend = Trend::gauge(cluster, title, |gauges| gauges.hints, Unit::Count, Hue::Green);
    let severity = if trend.current > Some(0.0) { Severity::Warn } else { Severity::Ok };
    trend.with_severity(severity)
}

fn worst_lag(cluster: &Cluster) -> Trend<'_> {
    let now = cluster.view.observed_at_ms;
    let worst = cluster.nodes.iter().max_by_key(|node| node.lag().age(now));
    let worst = worst.filter(|node| node.lag().age(now) > Some(0));
    let title = worst
        .map_or_else(|| "Worst lag".to_owned(), |node| format!("Worst lag: {}", node.view.name));
    Trend::gauge(cluster, title, |gauges| gauges.lag, Unit::Milliseconds, Hue::Green).with_severity(
        worst.map_or(Severity::Ok, |node| Severity::from_proto(node.lag().level(now))),
    )
}

fn transfer(cluster: &Cluster) -> Trend<'_> {
    let title = "Rebalancing progress".to_owned();
    Trend::gauge(cluster, title, |gauges| gauges.transfer_progress, Unit::Progress, Hue::Green)
}

fn busiest_cpu(cluster: &Cluster) -> Trend<'_> {
    Trend::gauge(cluster, "CPU, busiest node".into(), |gauges| gauges.cpu, Unit::Usage, Hue::Green)
}

fn slowest_disk(cluster: &Cluster) -> Trend<'_> {
    let title = "fsync, slowest disk".to_owned();
    Trend::gauge(cluster, title, |gauges| gauges.disk_latency_us, Unit::Microseconds, Hue::Violet)
        .idle_if(cluster.nodes.iter().any(|node| node.cpu_ratio().is_some()))
}
