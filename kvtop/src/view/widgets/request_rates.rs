//! Cluster-wide request rates and latencies, with their recent history.

use super::chart::format_window_label;
use crate::app::App;
use crate::state::{Cluster, Millis, Rates, Severity, Slices, Window};
use crate::view::canvas::Canvas;
use crate::view::number::{UNKNOWN, format_rate_per_s, latency};
use crate::view::text::{draw_text, width};
use crate::view::theme::{SPARKS, Theme, severity_symbol};
use ratatui_core::layout::Rect;
use ratatui_core::style::Style;

/// The window over which latency percentiles are computed.
const LATENCY_SPAN: Millis = 10_000;

/// A function that extracts one rate, such as gets per second, from [`Rates`].
type RateSelector = fn(&Rates) -> f64;

/// Width of a formatted rate.
const RATE_WIDTH: usize = 7;

/// Formats the title of the request rates pane. If only some nodes have reported their rates, the
/// title shows the number of reporting nodes.
pub(crate) fn format_title(app: &App, cluster: &Cluster) -> String {
    let (counted, nodes) = (cluster.total_rates().1, cluster.nodes.len());
    let when = format_window_label(app);
    if cluster.view.sparse {
        return format!("Requests on this page, {when}");
    }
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
        ("get", |rates| rates.gets, format_latencies(app, cluster, false, area)),
        ("put", |rates| rates.puts, format_latencies(app, cluster, true, area)),
        ("fail", |rates| rates.failures, String::new()),
    ];
    let tail = lines.iter().map(|(_, _, tail)| width(tail)).max().unwrap_or(0);
    for (line, (label, select_rate, text)) in (0..).zip(&lines) {
        let at = Rect { y: area.y + line, height: 1, ..area }.intersection(area);
        let failing = *label == "fail" && total.is_some_and(|rates| rates.failures > 0.0);
        let style = if failing { theme.severity_style(Severity::Warn) } else { Style::new() };
        let mark = if failing { severity_symbol(Severity::Warn) } else { " " };
        let head = format!(
            " {label:<4}{mark}{:>RATE_WIDTH$} ",
            format_rate_per_s(total.as_ref().map(select_rate))
        );
        let columns = usize::from(at.width).saturating_sub(width(&head) + tail + 2);
        let sparks = format_sparkline(&rate_series(app, cluster, columns, *select_rate));
        draw_text(buf, at, at.x, at.y, &format!("{head}{sparks} {text}"), style);
    }
    let repairs = format_rate_per_s(total.map(|rates| rates.read_repairs));
    let siblings = format_rate_per_s(total.map(|rates| rates.siblings));
    let text = format!(" read repairs {repairs}   siblings {siblings}");
    if width(&text) <= usize::from(area.width) {
        draw_text(buf, area, area.x, area.y + 3, &text, Style::new());
    }
}

/// Formats the request rates on one line, such as `get 1.52k/s  put 516/s`. Parts that do not fit
/// in `max_width` columns are omitted.
pub(crate) fn format_summary_line(app: &App, cluster: &Cluster, max_width: usize) -> String {
    let rates = cluster.total_rates().0;
    let scope = if cluster.view.sparse { "this page: " } else { "" };
    let parts = [
        format!("{scope}get {}", format_rate_per_s(rates.map(|r| r.gets))),
        format!("put {}", format_rate_per_s(rates.map(|r| r.puts))),
        format!("fail {}", format_rate_per_s(rates.map(|r| r.failures))),
        format!("p99 get {}", format_latency_quantile(app, cluster, false, 0.99)),
        format!("p99 put {}", format_latency_quantile(app, cluster, true, 0.99)),
    ];
    let mut line = String::new();
    for part in parts {
        let longer = if line.is_empty() { part } else { format!("{line}  {part}") };
        if width(&longer) > max_width {
            break;
        }
        line = longer;
    }
    line
}

/// Formats latency percentiles, such as `p50 0.9ms  p99 4.1ms`. If the pane is narrow, only the p99
/// is included.
fn format_latencies(app: &App, cluster: &Cluster, puts: bool, area: Rect) -> String {
    let p99 = format!("p99 {:>6}", format_latency_quantile(app, cluster, puts, 0.99));
    if area.width < 48 {
        return p99;
    }
    format!("p50 {:>6}  {p99}", format_latency_quantile(app, cluster, puts, 0.5))
}

pub(crate) fn format_latency_quantile(app: &App, cluster: &Cluster, puts: bool, q: f64) -> String {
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

fn rate_series(
    app: &App,
    cluster: &Cluster,
    columns: usize,
    select_rate: RateSelector,
) -> Vec<Option<f64>> {
    let Window { end, span } = app.chart_window(cluster.received_at);
    let slices = Slices { end, span, columns };
    cluster.history.rates_per_slice(slices, select_rate)
}

/// Formats a sparkline scaled to the largest value. Unknown values are drawn as spaces.
pub(crate) fn format_sparkline(slices: &[Option<f64>]) -> String {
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
