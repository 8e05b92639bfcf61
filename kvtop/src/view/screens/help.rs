//! The help screen, which explains the key bindings, symbols, table columns and warning thresholds.

use crate::app::App;
use crate::keymap::{Action, BINDINGS, PAGE_BINDINGS};
use crate::state::{STATS_AGE_MAX, Severity};
use crate::view::number::format_interval;
use crate::view::text::truncate_to_width;
use crate::view::theme::{Theme, severity_symbol};
use crate::view::widgets::key_hints::KeyHints;
use crate::view::widgets::pane;
use proto::health::{self, Thresholds};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::Style;
use ratatui::text::Line;
use ratatui::widgets::{Paragraph, Widget};

/// Renders the full-screen help, scrolled down by at most `offset` lines.
pub(crate) fn render(app: &App, offset: u16, theme: &Theme, area: Rect, buf: &mut Buffer) {
    let mut inside = area;
    if area.height >= 10 && area.width >= 30 {
        inside =
            pane::render(concat!("kvtop ", env!("CARGO_PKG_VERSION"), " help"), theme, area, buf);
        KeyHints::new("↑↓ scroll  Esc close  q quit", theme).render(pane::footer(area), buf);
    }
    let lines = Vec::from_iter(build_help_lines(app).iter().map(|line| {
        let style = if line.starts_with(' ') { Style::new() } else { theme.bold() };
        Line::styled(truncate_to_width(line, inside.width.into()), style)
    }));
    let overflow = (lines.len() as u16).saturating_sub(inside.height);
    Paragraph::new(lines).scroll((offset.min(overflow), 0)).render(inside, buf);
}

fn build_help_lines(app: &App) -> Vec<String> {
    let applies = |action: Action| {
        app.is_sparse() || !matches!(action, Action::Page(page) if page.needs_sparse_cluster())
    };
    let bindings = BINDINGS.iter().chain(&PAGE_BINDINGS).filter(|binding| applies(binding.action));
    let mut lines = vec!["Keys".to_owned()];
    lines.extend(bindings.map(|binding| format!("  {:<10} {}", binding.keys, binding.description)));

    let [ok, warning, critical] =
        [Severity::Ok, Severity::Warn, Severity::Critical].map(severity_symbol);
    lines.push("Symbols".into());
    lines.push(format!(
        "  {ok} ok   {warning} warning   {critical} critical   » joining, leaving or transferring"
    ));
    lines.push(
        "  ? unknown   - nothing to measure   ≥ at least   gap in a chart: no samples".into(),
    );
    lines.push(
        "  ring: arc size = share; hatched = down or suspect; dotted = joining, leaving".into(),
    );

    let deviation = format_thresholds(health::DEVIATION_PERCENT, 1, "%");
    let lag = format_thresholds(health::LAG_MS, 1_000, " s");
    let checked = health::VERIFICATION_AGE_MS.warning / 60_000;
    let terms = [
        ("suspect", "no member can reach the node, but it has not been declared down".into()),
        ("syncing", "the node lost data and is excluded from read quorums until in sync".into()),
        ("share", "the node's percentage of the replicas of all keyspaces".into()),
        ("vs fair", format!("deviation from the node's fair share; {deviation}")),
        ("lag", format!("age of the oldest write known to be missing; {lag}")),
        ("hints", "missed writes that peers hold, once per key and peer".into()),
        ("trend", "change in the number of hints per second, over the last 4 s".into()),
        (
            "checked",
            format!("time since last verified in sync (worst peer); {warning} from {checked} min"),
        ),
        ("cpu", "CPU time of the process, as a percentage of the available cores".into()),
        ("memory", "resident memory of the process".into()),
        (
            "disk",
            format!("disk usage; {warning} from the node's threshold, or when it rejects writes"),
        ),
        ("fsync", "mean time to write and sync a commit group".into()),
        ("rtt", "recent round-trip time from the connected node".into()),
        ("put/s", "puts and deletes   p50, p99: over 10 s (per node: last sample)".into()),
        (
            "rates",
            format!(
                "unknown if a node restarted or its counters are older than {} s",
                STATS_AGE_MAX / 1000
            ),
        ),
        ("samples", format!("taken every {}; all times are in UTC", format_interval(app.interval))),
    ];
    lines.push("Columns and thresholds".into());
    lines.extend(terms.map(|(term, meaning): (&str, String)| format!("  {term:<8} {meaning}")));
    lines
}

/// Formats thresholds in a unit that is `size` times theirs.
fn format_thresholds(thresholds: Thresholds, size: u64, unit: &str) -> String {
    let [warning, critical] = [Severity::Warn, Severity::Critical].map(severity_symbol);
    format!(
        "{warning} from {}{unit}, {critical} {}{unit}",
        thresholds.warning / size,
        thresholds.critical / size
    )
}
