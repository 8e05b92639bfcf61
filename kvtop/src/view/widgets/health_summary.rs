//! The health summary widget, which shows the cluster's current state, the impact of any problems
//! and a suggested action.

use crate::app::{App, ConnectionState};
use crate::state::{Cluster, Node, Severity};
use crate::view::canvas::Canvas;
use crate::view::number::{UNKNOWN, format_millis, format_millis_short};
use crate::view::text::{draw_text, width, wrap};
use crate::view::theme::{Theme, severity_symbol};
use proto::v1::NodeState;
use ratatui_core::layout::Rect;
use ratatui_core::style::Style;

const IMPACT: &str = "  impact  ";
const WHY: &str = "  why     ";

/// A line of text with its style.
pub(crate) struct StyledLine {
    text: String,
    style: Style,
}

/// Builds the lines of the health summary, wrapped to `max_width` columns. `lines` gives the
/// maximum line count for each of its three parts: the headline, the impact and the suggested next
/// step.
pub(crate) fn build_lines(
    app: &App,
    theme: &Theme,
    max_width: usize,
    lines: [usize; 3],
) -> Vec<StyledLine> {
    let health = build_health_text(app);
    let head = format!("{} {}", severity_symbol(health.severity), health.headline);
    let mut out = Vec::new();
    let mut add = |text: &str, label: &str, most: usize, style: Style| {
        let label = if max_width >= 50 { label } else { "" };
        let indent = " ".repeat(label.len());
        for (position, part) in
            wrap(text, max_width.saturating_sub(label.len()), most).into_iter().enumerate()
        {
            let lead = if position == 0 { label } else { &indent };
            out.push(StyledLine { text: format!("{lead}{part}"), style });
        }
    };
    let bold = theme.severity_style(health.severity).patch(theme.bold());
    add(&head, "", lines[0], if health.severity == Severity::Ok { Style::new() } else { bold });
    add(&health.impact, health.label, lines[1], Style::new());
    add(&health.next, "  next    ", lines[2], Style::new());
    out
}

/// Draws `lines` from the top of `area` and returns the number of lines drawn.
pub(crate) fn draw(lines: &[StyledLine], area: Rect, buf: &mut Canvas<'_>) -> u16 {
    let mut drawn = 0;
    for line in lines.iter().take(usize::from(area.height)) {
        draw_text(buf, area, area.x, area.y + drawn, &line.text, line.style);
        drawn += 1;
    }
    drawn
}

struct HealthText {
    severity: Severity,
    headline: String,
    /// The label of the health summary's second line. The label is `impact` while kvtop is
    /// connected. While kvtop is disconnected, the label is `why` and the line explains the
    /// connection failure.
    label: &'static str,
    impact: String,
    next: String,
}

fn build_health_text(app: &App) -> HealthText {
    if let Some(reason) = &app.denial {
        return HealthText {
            severity: Severity::Unknown,
            headline: "UNKNOWN  access denied".into(),
            label: WHY,
            impact: reason.clone(),
            next: "replace the token or the client certificate".into(),
        };
    }
    match (app.cluster(), &app.connection) {
        (None, _) => build_connecting_text(app),
        (Some(cluster), ConnectionState::Lost { endpoint, reason: why }) => {
            build_disconnected_text(app, cluster, endpoint, why)
        }
        (Some(cluster), _) => build_connected_text(cluster),
    }
}

fn build_connected_text(cluster: &Cluster) -> HealthText {
    let verdict = cluster.view.verdict.clone().unwrap_or_default();
    let level = cluster.severity();
    let headline = format!("{}  {}", health_name(level), text_or_unknown(&verdict.headline));
    HealthText {
        severity: level,
        headline,
        label: IMPACT,
        impact: verdict.impact,
        next: verdict.next,
    }
}

/// Builds the health summary to show after the connection is lost. The summary includes the last
/// known health status and marks it as outdated.
fn build_disconnected_text(
    app: &App,
    cluster: &Cluster,
    endpoint: &str,
    reason: &str,
) -> HealthText {
    let was = cluster.view.verdict.clone().unwrap_or_default();
    let age = format_millis(app.last_sample_age().unwrap_or(0));
    HealthText {
        severity: Severity::Unknown,
        headline: format!(
            "UNKNOWN  no data for {age}; last status {}, {}",
            health_name(cluster.severity()),
            text_or_unknown(&was.headline)
        ),
        label: WHY,
        impact: format!("lost connection to {}: {reason}", app.endpoint_display_name(endpoint)),
        next: "kvtop keeps retrying all known nodes".into(),
    }
}

fn build_connecting_text(app: &App) -> HealthText {
    let at = |endpoint: &str| format!("connecting to {endpoint}");
    let headline = match (&app.attempt, &app.failure) {
        (Some(attempt), _) => {
            format!("{} ({} of {})", at(&attempt.endpoint), attempt.position, attempt.total)
        }
        (None, Some((endpoint, _))) => format!("{}, retrying", at(endpoint)),
        (None, None) => "connecting".into(),
    };
    let (impact, next) = match &app.failure {
        Some((endpoint, reason)) => {
            (format!("{endpoint}: {reason}"), "kvtop --endpoint HOST:PORT".into())
        }
        None => (String::new(), String::new()),
    };
    HealthText { severity: Severity::Unknown, headline, label: WHY, impact, next }
}

/// Returns the name of a cluster health level.
pub fn health_name(level: Severity) -> &'static str {
    match level {
        Severity::Ok => "OK",
        Severity::Unknown => "UNKNOWN",
        Severity::Warn => "DEGRADED",
        Severity::Critical => "CRITICAL",
    }
}

fn text_or_unknown(text: &str) -> &str {
    if text.is_empty() { UNKNOWN } else { text }
}

/// Formats a minimal health summary that fits in `max_width` columns. It consists of the health
/// symbol and the main problem, such as `▲ n7 3m`.
pub(crate) fn format_short_summary(app: &App, max_width: usize) -> (Severity, String) {
    let (level, forms) = build_short_summary_candidates(app);
    let forms = forms.into_iter().map(|form| format!("{} {form}", severity_symbol(level)));
    let fits = forms.into_iter().find(|form| width(form) <= max_width);
    (level, fits.unwrap_or_else(|| severity_symbol(level).to_owned()))
}

fn build_short_summary_candidates(app: &App) -> (Severity, Vec<String>) {
    let Some(cluster) = app.cluster() else {
        return (Severity::Unknown, vec!["connecting".into(), "connect".into()]);
    };
    if app.is_stale() {
        let age = app.last_sample_age().unwrap_or(0);
        let short = format_millis_short(age);
        return (
            Severity::Unknown,
            vec![format!("STALE {}", format_millis(age)), format!("STALE {short}"), short],
        );
    }
    let level = cluster.severity();
    let not_up: Vec<&Node> =
        cluster.nodes.iter().filter(|node| node.state() != NodeState::Up).collect();
    let now = cluster.connected_node_time(app.displayed_time());
    let down = cluster.node_count().saturating_sub(cluster.up_count());
    let forms = match not_up[..] {
        _ if down == 0 => vec![
            format!("{}  {} up", health_name(level), cluster.up_count()),
            format!("{} up", cluster.up_count()),
        ],
        [node] if down == 1 => {
            let (name, age) = (&node.view.name, now.saturating_sub(node.view.since_ms));
            let long = match node.state() {
                NodeState::Down => format!("{name} down {}", format_millis(age)),
                NodeState::Suspect => format!("{name} suspect"),
                _ => format!("{name} unknown"),
            };
            vec![
                long,
                format!("{name} {}", format_millis_short(age)),
                name.clone(),
                "1 down".into(),
            ]
        }
        _ => vec![format!("{down} of {} down", cluster.node_count()), format!("{down} down")],
    };
    (level, forms)
}
