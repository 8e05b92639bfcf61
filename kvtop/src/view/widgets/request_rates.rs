//! Cluster-wide request rates and latencies, with their recent history.

use super::chart::window_label;
use crate::app::App;
use crate::state::{Cluster, Millis, Rates, Severity, Slices, Window};
use crate::view::canvas::Canvas;
use crate::view::number::{UNKNOWN, latency, rate_per_s};
use crate::view::text::{put, width};
use crate::view::theme::{SPARKS, Theme, symbol};
use ratatui_core::layout::Rect;
use ratatui_core::style::Style;

/// The window over which latency percentiles are computed.
const LATENCY_SPAN: Millis = 10_000;

/// A function that selects one of the rates.
type RateSelector = fn(&Rates) -> f64;

/// Width of a formatted rate.
const RATE_WIDTH: usize = 7;

/// Formats the pane title. If some nodes have not reported their rates, the title includes the
/// number of nodes that have.
pub(crate) fn title(app: &App, cluster: &Cluster) -> String {
    let (counted, nodes) = (cluster.total_rates().1, cluster.nodes.len());
    let when = window_label(app);
    if counted == nodes || counted == 0 {
        return format!("Requests, {when}");
    }
    format!("Requests, {when}, {counted}/{nodes} nodes")
}

/// Draws the contents of the request rates pane.
pub(crate) fn render(
    app: &App,
    cluster: &Cluster,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let total = cluster.total_rates().0;
    let lines: [(&str, RateSelector, String); 3] = [
        ("get", |rates| rates.gets, latencies(app, cluster, false, area)),
        ("put", |rates| rates.puts, latencies(app, cluster, true, area)),
        ("fail", |rates| rates.failures, String::new()),
    ];
    let tail = lines.iter().map(|(_, _, tail)| width(tail)).max().unwrap_or(0);
    for (line, (label, what, text)) in (0..).zip(&lines) {
        let at = Rect { y: area.y + line, height: 1, ..area }.intersection(area);
        let failing = *label == "fail" && total.is_some_and(|rates| rates.failures > 0.0);
        let style = if failing { theme.severity_style(Severity::Warn) } else { Style::new() };
        let mark = if failing { symbol(Severity::Warn) } else { " " };
        let head =
            format!(" {label:<4}{mark}{:>RATE_WIDTH$} ", rate_per_s(total.as_ref().map(what)));
        let columns = usize::from(at.width).saturating_sub(width(&head) + tail + 2);
        let sparks = sparkline(&slices(app, cluster, columns, *what));
        put(buf, at, at.x, at.y, &format!("{head}{sparks} {text}"), style);
    }
    let repairs = rate_per_s(total.map(|rates| rates.read_repairs));
    let siblings = rate_per_s(total.map(|rates| rates.siblings));
    let text = format!(" read repairs {repairs}   siblings {siblings}");
    if width(&text) <= usize::from(area.width) {
        put(buf, area, area.x, area.y + 3, &text, Style::new());
    }
}

/// Formats the request rates on one line, such as `get 1.52k/s  put 516/s`. Parts that do not fit
/// in `max_width` columns are omitted.
pub(crate) fn summary_line(app: &App, cluster: &Cluster, room: usize) -> String {
    let rates = cluster.total_rates().0;
    let parts = [
        format!("get {}", rate_per_s(rates.map(|r| r.gets))),
        format!("put {}", rate_per_s(rates.map(|r| r.puts))),
        format!("fail {}", rate_per_s(rates.map(|r| r.failures))),
        format!("p99 get {}", quantile(app, cluster, false, 0.99)),
        format!("p99 put {}", quantile(app, cluster, true, 0.99)),
    ];
    let mut line = String::new();
    for part in parts {
        let longer = if line.is_empty() { part } else { format!("{line}  {part}") };
        if width(&longer) > room {
            break;
        }
        line = longer;
    }
    line
}

/// Formats latencies as `p50 0.9ms  p99 4.1ms`, or only the p99 in a narrow pane.
fn latencies(app: &App, cluster: &Cluster, puts: bool, area: Rect) -> String {
    let p99 = format!("p99 {:>6}", quantile(app, cluster, puts, 0.99));
    if area.width < 48 {
        return p99;
    }
    format!("p50 {:>6}  {p99}", quantile(app, cluster, puts, 0.5))
}

pub(crate) fn quantile(app: &App, cluster: &Cluster, puts: bool, q: f64) -> String {
    let to = cluster.received_at;
    let from = to.saturating_sub(LATENCY_SPAN.max(2 * app.interval));
    let micros = match puts {
        true => cluster.history.put_latency(from, to, q),
        false => cluster.history.get_latency(from, to, q),
    };
    match micros {
        Some(micros) => latency(micros),
        None if cluster.total_rates().0.is_some() => "-".into(),
        None => UNKNOWN.into(),
    }
}

fn slices(app: &App, cluster: &Cluster, columns: usize, what: RateSelector) -> Vec<Option<f64>> {
    let Window { end, span } = app.window(cluster.received_at);
    let slices = Slices { end, span, columns };
    cluster.history.rates(slices, what)
}

/// Formats a sparkline scaled to the largest value. Unknown values are drawn as spaces.
pub(crate) fn sparkline(slices: &[Option<f64>]) -> String {
    let most = slices.iter().flatten().copied().fold(0.0, f64::max);
    let top = (SPARKS.len() - 1) as f64;
    let height = |value: f64| {
        if most > 0.0 { (value / most * top).round() as usize } else { 0 }
    };
    slices
        .iter()
        .map(|slice| slice.map_or(" ", |value| SPARKS[height(value).min(SPARKS.len() - 1)]))
        .collect()
}
