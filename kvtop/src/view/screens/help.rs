//! The help screen, which explains the key bindings, symbols, table columns and warning thresholds.

use crate::app::App;
use crate::keymap::{BINDINGS, PAGE_BINDINGS};
use crate::state::{
    CHECKED_WARN_AGE, LAG_THRESHOLDS, SHARE_THRESHOLDS, STATS_AGE_MAX, Severity, Thresholds,
};
use crate::view::canvas::Canvas;
use crate::view::number::format_percentage;
use crate::view::text::{draw_text, truncate_to_width};
use crate::view::theme::{Theme, severity_symbol};
use crate::view::widgets::frame;
use ratatui_core::layout::Rect;
use ratatui_core::style::Style;

/// Draws the full-screen help. If the text does not fit on the screen, `from` is the scroll offset
/// in lines.
pub(crate) fn render(app: &App, from: u16, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let lines = build_help_lines(app);
    let framed = area.height >= 10 && area.width >= 30;
    let inside = if framed {
        let band = [frame::PaneRow::single(
            format!("kvtop {} help", env!("CARGO_PKG_VERSION")),
            area.height - 2,
        )];
        frame::draw(area, &band, "↑↓ scroll  ? or Esc close  q quit", theme, buf)[0]
    } else {
        area
    };
    let overflow = lines.len().saturating_sub(usize::from(inside.height));
    let visible = lines.iter().skip(usize::from(from).min(overflow));
    for (y, line) in (inside.y..inside.bottom()).zip(visible) {
        let style = if line.starts_with(' ') { Style::new() } else { theme.bold() };
        draw_text(
            buf,
            inside,
            inside.x,
            y,
            &truncate_to_width(line, usize::from(inside.width)),
            style,
        );
    }
}

fn build_help_lines(app: &App) -> Vec<String> {
    let mut lines = vec!["Keys".to_owned()];
    let bindings = PAGE_BINDINGS.iter().filter(|_| app.is_sparse()).chain(&BINDINGS);
    lines.extend(bindings.map(|binding| format!("  {:<10} {}", binding.keys, binding.description)));
    lines.push("Symbols".into());
    lines.push(format!(
        "  {} ok   {} warning   {} critical   ? unknown (never shown as 0)",
        severity_symbol(Severity::Ok),
        severity_symbol(Severity::Warn),
        severity_symbol(Severity::Critical)
    ));
    lines.push("  » in progress: the node is joining, leaving or transferring replicas".into());
    lines
        .push("  - nothing to measure   52%? last known value   gap in a chart: no samples".into());
    lines.push("Columns and thresholds".into());
    lines.push(format!(
        "  dev      deviation from the node's fair share; {}",
        format_thresholds(SHARE_THRESHOLDS)
    ));
    lines.push(
        "  stop?    safe to stop; \"no: 7\" means that 7 partitions would lose quorum".into(),
    );
    lines.push(format!(
        "  disk     disk usage; {} from the node's threshold, or when it rejects writes",
        severity_symbol(Severity::Warn)
    ));
    lines.push(format!(
        "  lag      age of the oldest write known to be missing; {} from {} s, {} {} s",
        severity_symbol(Severity::Warn),
        LAG_THRESHOLDS.warn / 1000,
        severity_symbol(Severity::Critical),
        LAG_THRESHOLDS.critical / 1000
    ));
    lines.push("           3m12s+ is a lower bound: other missing writes may be older".into());
    lines.push(format!(
        "  checked  time since last verified in sync (worst peer); {} from {} min",
        severity_symbol(Severity::Warn),
        CHECKED_WARN_AGE / 60_000
    ));
    lines.push("  drain    change in missing keys per second, over the last 4 s".into());
    lines.push("  hints    writes that the node holds for replicas that missed them".into());
    lines.push(
        "  syncing  the node lost data and is excluded from read quorums until in sync".into(),
    );
    lines.push(
        "  old, now, new      share of all replicas in % before, during, after a change".into(),
    );
    lines.push(
        "  switched, closed   partitions read from new replicas; old replicas released".into(),
    );
    lines.push("  rtt      round-trip time from the connected node".into());
    lines.push("  put/s    puts and deletes   p50, p99: over 10 s (per node: last sample)".into());
    lines.push(format!(
        "  rates    unknown if a node restarted or its counters are older than {} s",
        STATS_AGE_MAX / 1000
    ));
    lines.push(format!(
        "  samples  taken every {}; all times are in UTC",
        crate::view::number::format_interval(app.interval)
    ));
    lines
}

fn format_thresholds(thresholds: Thresholds<f64>) -> String {
    let whole = |ratio: f64| format_percentage(ratio).replace(".0%", "%");
    format!(
        "{} from {}, {} from {}",
        severity_symbol(Severity::Warn),
        whole(thresholds.warn),
        severity_symbol(Severity::Critical),
        whole(thresholds.critical)
    )
}
